"""The writes that have no result yet, in the order in which they are sent."""

import json
from collections import deque
from collections.abc import Iterator
from functools import cached_property
from itertools import chain, islice
from typing import Any, Literal
from urllib.parse import unquote

from . import shared
from .drivers import Flag
from .errors import OutcomeUnknown, QueueFull, Refused, is_temporary
from .request import Request

Priority = Literal["low", "normal", "high", "urgent"]
PRIORITIES = ("urgent", "high", "normal", "low")

# The size limit for the bodies of all queued writes. It is twice the largest request that a node accepts.
BYTES_MAX = 16 << 20


class Write(Flag[Any]):
    """Its value is the body of the answer."""

    def __init__(self, request: Request, priority: Priority) -> None:
        Flag.__init__(self)
        self.request, self.priority = request, priority

    @cached_property
    def part(self) -> shared.Part | None:
        return shared.Part.of(self.request)

    @cached_property
    def documents(self) -> set[str]:
        return documents_of(self.request)

    def shares_document(self, other: "Write") -> bool:
        path = self.request.path.partition("?")[0]
        return path.startswith("/v1/docs/") and path == other.request.path.partition("?")[0]


class Backlog:
    def __init__(self, writes_max: int, bytes_max: float) -> None:
        # The writes that a node may have received. No other write can overtake or displace them.
        self.sent: dict[Write, None] = {}
        self._lanes = {priority: deque[Write]() for priority in PRIORITIES}
        self._writes_max, self._bytes_max, self._count, self.bytes = writes_max, bytes_max, 0, 0
        # These count the writes that have failed, except those that a node has refused for good.
        self.unsent = self.unknown = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Write]:
        return chain(*self._lanes.values())

    def add(self, write: Write, others: int) -> None:
        """`others` is the number of further writes that count towards the limit."""
        if not self._count and others < self._writes_max:
            return self.adopt(write)
        self._make_room(write, others)
        # Earlier writes of the same document go first. Otherwise the older value would win.
        for lower in PRIORITIES[PRIORITIES.index(write.priority) + 1 :]:
            for earlier in list(filter(write.shares_document, self._lanes[lower])):
                self._lanes[lower].remove(earlier)
                earlier.priority = write.priority
                self._lanes[write.priority].append(earlier)
        self._lanes[write.priority].append(write)
        self._count, self.bytes = self._count + 1, self.bytes + len(write.request.body)

    def adopt(self, write: Write) -> None:
        """Takes a write that came when no other was waiting."""
        self._lanes[write.priority].appendleft(write)
        self._count, self.bytes = self._count + 1, self.bytes + len(write.request.body)

    def next_group(self, may_share: bool) -> list[Write]:
        """The first write, and the following ones that can share its request."""
        first = next(iter(self))
        if not may_share or len(self._lanes[first.priority]) == 1 or not first.part:
            return [first]
        group, size = list[Write](), 0
        for write in islice(self._lanes[first.priority], shared.WRITES_MAX):
            part = write.part
            if not part or part.durability != first.part.durability or part.locks != first.part.locks:
                break
            if (size := size + len(part.lines)) > shared.BYTES_MAX:
                break
            group.append(write)
        return group or [first]

    def finish(self, write: Write, error: Exception | None, value: Any = None) -> None:
        self._lanes[write.priority].remove(write)
        self._count, self.bytes = self._count - 1, self.bytes - len(write.request.body)
        self.sent.pop(write, None)
        if isinstance(error, OutcomeUnknown):
            self.unknown += 1
        elif error and (not isinstance(error, Refused) or is_temporary(error)):
            self.unsent += 1
        write.set(value, error)

    def _make_room(self, write: Write, others: int) -> None:
        """Displaces the newest writes of the priority `low`, but only if that makes enough room."""
        low = () if write.priority == "low" else reversed(self._lanes["low"])
        spare = (it for it in low if it not in self.sent and not write.shares_document(it))
        displaced, size = list[Write](), self.bytes + len(write.request.body)
        while len(self) + others - len(displaced) >= self._writes_max or size > self._bytes_max:
            if (other := next(spare, None)) is None:
                raise QueueFull(
                    f"{len(self)} writes with {self.bytes} bytes wait for a node, and the limits are "
                    f"{self._writes_max} writes and {BYTES_MAX} bytes. This write was not queued: call flush() first"
                )
            displaced.append(other)
            size -= len(other.request.body)
        for other in displaced:
            self.finish(other, QueueFull("this write was not sent: a write of a higher priority took its place"))


def documents_of(request: Request) -> set[str]:
    """The names of the documents that a write changes, as far as the client can tell."""
    path = request.path.partition("?")[0]
    if path.startswith("/v1/docs/"):
        return {unquote(path.removeprefix("/v1/docs/"))}
    try:
        writes = json.loads(request.body)["writes"] if path == "/v1/batch" else []
        return {f"{it['collection']}/{it['id']}" for it in writes}
    except (ValueError, LookupError, TypeError):
        # The node refuses such a batch.
        return set()
