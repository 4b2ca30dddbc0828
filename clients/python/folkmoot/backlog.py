"""The writes that have no result yet, in the order in which they are sent."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from itertools import chain, islice
from typing import Any, Literal

from . import batches
from .errors import QueueFull, Refused
from .request import Request

Priority = Literal["low", "normal", "high", "urgent"]
PRIORITIES = ("urgent", "high", "normal", "low")

# The size limit for the bodies of all queued writes. It is twice the largest request that a node accepts.
BYTES_MAX = 16 << 20


@dataclass(eq=False)
class Write:
    request: Request
    parse: Callable[[Any], Any]
    result: asyncio.Future[Any]
    priority: Priority
    # Set if the write can travel with others.
    make_part: Callable[[], batches.Part] | None
    # The caller can cancel `result`, so `flush` waits for this event.
    ended: asyncio.Event = field(default_factory=asyncio.Event)

    @cached_property
    def part(self) -> batches.Part | None:
        return part if self.make_part and not (part := self.make_part()).travels_alone else None

    def shares_document(self, other: "Write") -> bool:
        path = self.request.path.partition("?")[0]
        return path.startswith("/v1/docs/") and path == other.request.path.partition("?")[0]


class Backlog:
    def __init__(self, writes_max: int) -> None:
        # The writes that a node may have received. No other write can overtake or displace them.
        self.sent: dict[Write, None] = {}
        self._lanes = {priority: deque[Write]() for priority in PRIORITIES}
        self._writes_max, self._bytes = writes_max, 0

    def __len__(self) -> int:
        return sum(map(len, self._lanes.values()))

    def __bool__(self) -> bool:
        return any(self._lanes.values())

    def __iter__(self) -> Iterator[Write]:
        return chain(*self._lanes.values())

    def add(self, write: Write, others: int) -> None:
        """`others` is the number of further writes that count towards the limit."""
        if self.takes_first(write.request) and not others:
            return self.adopt(write)
        if (size := len(write.request.body)) > BYTES_MAX:
            detail = f"this write has {size} bytes, and a node accepts at most {BYTES_MAX // 2}: split the data"
            raise Refused(413, {"type": "urn:folkmoot:problem:body-too-large", "detail": detail})
        self._make_room(write, others)
        # Earlier writes of the same document go first. Otherwise the older value would win.
        for lower in PRIORITIES[PRIORITIES.index(write.priority) + 1 :]:
            for earlier in list(filter(write.shares_document, self._lanes[lower])):
                self._lanes[lower].remove(earlier)
                earlier.priority = write.priority
                self._lanes[write.priority].append(earlier)
        self._lanes[write.priority].append(write)
        self._bytes += len(write.request.body)

    def adopt(self, write: Write) -> None:
        """Takes a write for which `takes_first` was true. So it is the oldest, and had room."""
        self._lanes[write.priority].appendleft(write)
        self._bytes += len(write.request.body)

    def takes_first(self, request: Request) -> bool:
        """True if no write waits, and the request has room."""
        return not self and self._writes_max > 0 and len(request.body) <= BYTES_MAX

    def next_group(self, calls_max: int) -> list[Write]:
        """The first write, and the following ones that can share its request."""
        first = next(iter(self))
        if len(self._lanes[first.priority]) == 1 or not first.part:
            return [first]
        group, names, count, size = list[Write](), set[str](), 0, 0
        for write in islice(self._lanes[first.priority], calls_max):
            part = write.part
            # Each write of a document gets its own request, so that the history has each version.
            if not part or part.durability != first.part.durability or not names.isdisjoint(part.names):
                break
            count, size = count + len(part.names), size + len(part.text)
            if count > batches.WRITES_MAX or size > batches.BYTES_MAX:
                break
            group.append(write)
            names.update(part.names)
        return group or [first]

    def finish(self, write: Write, error: Exception | None, value: Any = None) -> None:
        self._lanes[write.priority].remove(write)
        self._bytes -= len(write.request.body)
        self.sent.pop(write, None)
        write.ended.set()
        if write.result.cancelled():
            return
        if error:
            write.result.set_exception(error)
        else:
            write.result.set_result(value)

    def _make_room(self, write: Write, others: int) -> None:
        """Displaces the newest writes of the priority `low`, but only if that makes enough room."""
        low = () if write.priority == "low" else reversed(self._lanes["low"])
        spare = (it for it in low if it not in self.sent and not write.shares_document(it))
        displaced, size = list[Write](), self._bytes + len(write.request.body)
        while len(self) + others - len(displaced) >= self._writes_max or size > BYTES_MAX:
            if not (other := next(spare, None)):
                raise QueueFull(
                    f"{len(self)} writes with {self._bytes} bytes wait for a node, and the limits are "
                    f"{self._writes_max} writes and {BYTES_MAX} bytes. This write was not queued: call flush() first"
                )
            displaced.append(other)
            size -= len(other.request.body)
        for other in displaced:
            self.finish(other, QueueFull("this write was not sent: a write of a higher priority took its place"))
