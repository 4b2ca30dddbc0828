"""Sends writes one at a time, in order. Each is applied at most once.

A node recognises the repeat of a write by its idempotency key, but only if it has the first write. So after a lost
answer, the write is repeated only at the same node. Any other node could be on the other side of a partition.
"""

import asyncio
import time
import uuid
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from .errors import FolkmootError, OutcomeUnknown, QueueFull, Refused, Unavailable, is_temporary
from .nodes import CLOCK, Answer, Nodes, Request
from .retry import Session

T = TypeVar("T")

# The size limit for the bodies of all queued writes. It is twice the largest request that a node accepts.
QUEUE_BYTES_MAX = 16 << 20
# A write is never repeated later than this, in seconds. By default, the nodes forget its key after twice this time.
REPEAT_AGE_MAX = 12 * 3600


@dataclass
class _Write:
    request: Request
    parse: Callable[[Any], Any]
    result: asyncio.Future[Any]
    # The caller can cancel `result`, so `flush` waits for this event.
    ended: asyncio.Event = field(default_factory=asyncio.Event)
    # The node that may have received this write. After a cancel, the next sender repeats it only at this node.
    node: int | None = None


class Writes:
    def __init__(self, nodes: Nodes, session: Session, queue_max: int, failover_wait: float) -> None:
        self._nodes, self._session = nodes, session
        self._queue_max, self._failover_wait = queue_max, failover_wait
        self._queue: deque[_Write] = deque()
        self._bytes, self._is_closed = 0, False
        self._sender: asyncio.Task[None] | None = None

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, request: Request, parse: Callable[[Any], T]) -> asyncio.Future[T]:
        if self._is_closed:
            raise Unavailable("the client is closed")
        if len(self._queue) >= self._queue_max or self._bytes + len(request.body) > QUEUE_BYTES_MAX:
            raise QueueFull(
                f"{len(self._queue)} writes with {self._bytes} bytes wait for a node, and the limits are "
                f"{self._queue_max} writes and {QUEUE_BYTES_MAX} bytes. This write was not queued: call flush() first"
            )
        keyed = replace(request, headers={"idempotency-key": uuid.uuid4().hex, **request.headers})
        write = _Write(keyed, parse, asyncio.get_running_loop().create_future())
        self._queue.append(write)
        self._bytes += len(request.body)
        self._start_sender()
        return write.result

    async def flush(self) -> None:
        # Do not wait for later writes. Otherwise a task that keeps writing would block this call forever.
        if self._queue:
            await self._queue[-1].ended.wait()

    async def close(self) -> None:
        self._is_closed = True
        if self._sender:
            self._sender.cancel()
        if self._queue:
            self._finish(OutcomeUnknown("the client was closed while it tried to send this write"))
        while self._queue:
            self._finish(Unavailable("the client was closed before it sent this write"))
        if self._sender:
            await asyncio.wait([self._sender])

    def _start_sender(self) -> None:
        if self._queue and (not self._sender or self._sender.done()):
            self._sender = asyncio.create_task(self._send_all())
            # Restart a cancelled sender. A program that stops cancels all tasks, but a cleanup may wait for a write.
            self._sender.add_done_callback(lambda _: self._start_sender())

    async def _send_all(self) -> None:
        while self._queue:
            write = self._queue[0]
            try:
                answer = await self._deliver(write)
                self._session.succeeded(answer.headers.get(CLOCK))
                self._finish(None, write.parse(answer.body))
            except Exception as error:
                self._finish(error)

    def _finish(self, error: Exception | None, value: Any = None) -> None:
        write = self._queue.popleft()
        self._bytes -= len(write.request.body)
        write.ended.set()
        if write.result.cancelled():
            return
        if error:
            write.result.set_exception(error)
        else:
            write.result.set_result(value)

    async def _deliver(self, write: _Write) -> Answer:
        """Tries the nodes in turn, until one may have received the write."""
        request = write.request
        if write.node is not None:
            return await self._repeat(write.node, request)
        node, retry = self._nodes.current, self._nodes.retry(self._session)
        while True:
            try:
                write.node = node
                return await self._nodes.send(node, request, self._session.clock)
            except OutcomeUnknown:
                return await self._repeat(node, request)
            except FolkmootError as error:
                if not is_temporary(error):
                    raise
                write.node, node = None, self._nodes.leave(node)
                await retry.after(error)

    async def _repeat(self, node: int, request: Request) -> Answer:
        # The wall clock also runs while the host is suspended.
        since, retry = time.time(), self._nodes.retry()
        cause = "the node may have forgotten its idempotency key"
        while time.time() - since < REPEAT_AGE_MAX:
            try:
                # Send a clock, even an empty one. A restarted node then first fetches the writes that it lost.
                return await self._nodes.send(node, request, self._session.clock or "")
            except FolkmootError as error:
                cause = str(error)
                # The node checks the token before the key, so this refusal says nothing about the first attempt.
                if isinstance(error, Refused) and error.status in (401, 403):
                    break
                if not is_temporary(error):
                    raise
                if time.time() - since >= self._failover_wait and await self._nodes.any_answers():
                    break
                await retry.pause(error)
        self._nodes.leave(node)
        raise OutcomeUnknown(
            f"{self._nodes.urls[node]} may have applied this write, but has not confirmed it. Read the state before "
            f"you repeat the write. The cause: {cause}"
        )
