"""Packs several writes into one request, and unpacks their results."""

import re
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from . import marks
from .errors import FolkmootError, refusal
from .request import Request, encode

PATH = "/v1/writes"
# The limits of a node for a shared request, and for each of its writes.
WRITES_MAX, BYTES_MAX, WRITE_BYTES_MAX = 256, 64 << 10, 16 << 10

# Any other parameter or header may make a write wait for something that the others do not need.
_HEADERS = {"content-type", "if-match", "if-none-match", marks.HEADER}
_route = re.compile(
    r"POST /v1/(?:queues|tasks)/[\w.~%-]+|"
    r"(?:(?:PUT|PATCH|DELETE) /v1/docs/[\w.~/%-]+|POST /v1/(?:batch|messages))"
    r"(?:[?&](?:durability=(memory|local|replicas%3A\d+)|upsert=true|diff=true))*",
    re.ASCII,
).fullmatch

# The body of a receipt, or an error. None means that the write was not applied, and needs a request of its own.
Result = dict[str, Any] | FolkmootError | None


@dataclass(slots=True)
class Part:
    """A write, as two lines of a shared request. Only writes with the same durability and locks can share one."""

    durability: str
    locks: str | None
    lines: bytes

    @staticmethod
    def of(request: Request) -> "Part | None":
        route = _route(f"{request.method} {request.path}")
        if not route or len(request.body) >= WRITE_BYTES_MAX or not _HEADERS.issuperset(request.headers):
            return None
        head = {"method": request.method, "path": request.path, **request.headers}
        locks = head.pop(marks.HEADER, None)
        return Part(route[1] or "local", locks, b"%b\n%b\n" % (encode(head), request.body))


def request_of(parts: Sequence[Part]) -> Request:
    body = b"".join([part.lines for part in parts])
    headers = {"content-type": "application/x-ndjson"}
    if parts[0].locks:
        headers[marks.HEADER] = parts[0].locks
    return Request("POST", f"{PATH}?durability={parts[0].durability}", body, headers)


def results_of(body: dict[str, Any]) -> list[Result]:
    """The results of the first writes. The node has not tried the others."""

    def result_of(result: dict[str, Any]) -> Result:
        if problem := result.get("problem"):
            return refusal(problem["status"], encode(problem))
        return {**result, "clock": body["clock"], "durability": body["durability"]}

    return [None if it is None else result_of(it) for it in body["results"]]


class Sharing:
    """Decides whether the next request is shared."""

    def __init__(self) -> None:
        # True if the node of the ticket takes shared requests.
        self.is_offered = False
        # This many writes must first travel alone.
        self.alone = 0
        # It grows while shared requests achieve no more than separate ones, for example because all writes are slow.
        self._backoff = 0

    def note(self, results: list[Result]) -> None:
        has_paid_off = len(results) - results.count(None) > 1
        self._backoff = 0 if has_paid_off else min(2 * self._backoff + 1, WRITES_MAX)
        self.alone = max(self._backoff, None in results)
