"""Lets several writes travel in one request."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from .request import Request, encode

# The limit of a node for the writes in one batch.
WRITES_MAX = 1_000
# A combined request stays below 1 MiB, which is the default limit of nginx.
BYTES_MAX = 1_000_000
# These documents change how a node handles the next write.
DEFINITIONS = ("schemas/", "policies/")


@dataclass(slots=True)
class Part:
    """The writes of one call, as a part of the body of `POST /v1/batch`."""

    names: list[str]
    text: bytes
    durability: str | None

    @staticmethod
    def of(writes: Sequence[Mapping[str, Any]], durability: str | None) -> "Part":
        return Part([f"{it.get('collection')}/{it.get('id')}" for it in writes], encode(writes)[1:-1], durability)

    @property
    def travels_alone(self) -> bool:
        return self.durability == "quorum" or not self.names or any(it.startswith(DEFINITIONS) for it in self.names)


def request_of(parts: Sequence[Part]) -> Request:
    path = "/v1/batch"
    if durability := parts[0].durability:
        path = Request.of("POST", path, params={"durability": durability}).path
    body = b'{"writes":[%b]}' % b",".join([part.text for part in parts])
    return Request("POST", path, body, {"content-type": "application/json"})
