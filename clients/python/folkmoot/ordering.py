"""Keeps an update in its place among the writes of its document.

An update cannot enter the backlog at once, because its function must first see the result of the earlier writes. So it
waits in a queue of its document, and the later writes of that document wait behind it. Other documents are not held up.

The function of an update can call the client, and so can a signal handler that has interrupted a blocking call. Neither
must wait for the call that it runs inside. So the calls inside another call have their own queues.

Nothing here has a mutex, because of signal handlers. A race can only change the order of two blocking calls that run at
the same time, and the condition of an update keeps that safe.
"""

import itertools
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from math import inf

from . import marks
from .backlog import BYTES_MAX, documents_of
from .drivers import BLOCKING, Flag
from .errors import QueueFull, Unavailable
from .nodes import Nodes
from .request import Request

# A later call has a higher number.
numbers = itertools.count(1)
_current = ContextVar["QueuedCall | None"]("folkmoot_call", default=None)


class QueuedCall:
    """An update, or a write that waits behind one or for room. `size` is the size of the body that it keeps in memory."""

    def __init__(self, documents: set[str], size: int = 0, is_update: bool = False) -> None:
        self.documents = documents
        self.size = size
        self.is_update = is_update
        self.outer = _enclosing_call()
        self.number = next(numbers)
        # An update can write after the end of the block that has queued it.
        self.marks = marks.current()
        self.ended = Flag[None]()
        # True while an update has a write in the backlog, where it must not be counted again.
        self.is_writing = False
        # True while the function of an update runs.
        self.is_changing = False
        # asyncio keeps no reference to a waiting task.
        self.task: object = None


class DocumentQueues:
    def __init__(self, nodes: Nodes, calls_max: int) -> None:
        self._nodes = nodes
        self._calls_max = calls_max
        self._bytes = 0
        self.calls = dict[QueuedCall, None]()
        self._queues = dict[tuple[QueuedCall | None, str], list[QueuedCall]]()

    def call_for(self, request: Request) -> QueuedCall | None:
        """Returns a new call if this write must wait behind an update."""
        if not self.calls:
            return None
        documents = documents_of(request)
        outer = _enclosing_call()
        must_wait = any(self._queues.get((outer, it)) for it in documents)
        # A blocking caller has only one write at a time, so only those of asyncio can fill the memory.
        size = 0 if self._nodes.driver is BLOCKING else len(request.body)
        return QueuedCall(documents, size) if must_wait else None

    def add(self, call: QueuedCall) -> None:
        if len(self.calls) >= self._calls_max or self._bytes + call.size > BYTES_MAX:
            raise QueueFull(
                f"{len(self.calls)} writes are updates or wait for one, and the limits are {self._calls_max} writes "
                f"and {BYTES_MAX} bytes. This write was not queued: call flush() first"
            )
        self.calls[call] = None
        self._bytes += call.size
        for document in call.documents:
            self._queues.setdefault((call.outer, document), []).append(call)

    def end(self, call: QueuedCall) -> None:
        for document in call.documents:
            if call in (queue := self._queues.get(key := (call.outer, document), [])):
                queue.remove(call)
                if not queue:
                    self._queues.pop(key, None)
        if call in self.calls:
            del self.calls[call]
            self._bytes -= call.size
        call.ended.set()

    @contextmanager
    def running(self, call: QueuedCall) -> Iterator[None]:
        """The calls in this block are inside `call`, which ends with the block."""
        previous = _current.get()
        try:
            _current.set(call)
            yield
        finally:
            self.end(call)
            _current.set(previous)

    async def await_earlier(self, call: QueuedCall, seconds: float = inf) -> None:
        closed = self._nodes.closed
        with self._nodes.driver.until(seconds=seconds):
            while not closed and (earlier := self._last_before(call)):
                await self._nodes.driver.wait(earlier.ended, closed)
            return self.check_open()
        raise Unavailable(f"an earlier update of this document still runs after {seconds} s, so nothing was written")

    def check_open(self) -> None:
        if self._nodes.closed:
            raise Unavailable("the client was closed before it sent this write")

    def pending(self, since: int = 0) -> list[QueuedCall]:
        """The calls after the number `since` that the current code can wait for without a deadlock."""
        outer = _enclosing_call()
        return [it for it in self.calls.copy() if it.number > since and outer in (None, it.outer)]

    def count_waiting(self) -> int:
        """The number of calls that have no write in the backlog."""
        return sum(not it.is_writing for it in self.calls.copy())

    def is_inside_call(self) -> bool:
        return _enclosing_call() in self.calls

    async def await_all(self, calls: list[QueuedCall]) -> None:
        for call in calls:
            # Nothing interrupts the function of an update, but it cannot write once the client is closed.
            await self._nodes.driver.wait(call.ended, *([self._nodes.closed] if call.is_update else []))

    def _last_before(self, call: QueuedCall) -> QueuedCall | None:
        for document in call.documents:
            queue = self._queues.get((call.outer, document), []).copy()
            for other in reversed(queue[: queue.index(call)] if call in queue else []):
                # Two threads can enter several queues in different orders. The numbers rule out a cycle.
                if other.number < call.number:
                    return other
        return None


def _enclosing_call() -> QueuedCall | None:
    """A task that the function of an update has started can outlive that update."""
    call = _current.get()
    while call and call.ended:
        call = call.outer
    return call
