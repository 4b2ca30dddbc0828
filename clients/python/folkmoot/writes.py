"""Sends one request at a time, with as many waiting writes as fit. Each write is applied at most once.

A node recognises the repeat of a write by its ticket and its number, but only if it has the first write. So after a
lost answer, the write is repeated only at the same node. Any other node could be on the other side of a partition.

A caller that blocks makes the first attempt on its own thread, if no other write waits. The event loop does all else.
"""

import asyncio
import os
import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple, TypeVar, cast

from . import batches
from .backlog import PRIORITIES, Backlog, Priority, Write
from .errors import FolkmootError, NodeGone, OutcomeUnknown, Refused, Unavailable, is_full, is_lasting, is_temporary
from .nodes import CLOCK, Nodes
from .request import Answer, Request
from .retry import Session
from .runner import loop, mode, run, submit
from .wire import SILENCE_MAX

T = TypeVar("T")

# A write is never repeated later than this, in seconds. It may have an idempotency key of the caller, and by default,
# the nodes forget a key after twice this time.
REPEAT_AGE_MAX = 12 * 3600
# One write gets at most this many new tickets. Only a load balancer makes so many stale.
RENEWALS_MAX = 8
# `flush` looks this often whether another thread has ended its attempt, in seconds.
LOOK = 0.005


class _Attempt(NamedTuple):
    node: int
    request: Request
    # The wall clock also runs while the host is suspended.
    since: float


class Writes:
    def __init__(self, nodes: Nodes, session: Session, queue_max: int, failover_wait: float) -> None:
        self._nodes, self._session, self._failover_wait = nodes, session, failover_wait
        self._backlog, self._is_closed = Backlog(queue_max), False
        self._sender: asyncio.Task[None] | None = None
        self._ticket: str | None = None
        self._number = 0
        # The node that has confirmed the last write at its first attempt, and the time of that answer.
        self._confirmed: tuple[int, float] | None = None
        # After a cancel, the next sender repeats this attempt.
        self._attempt: _Attempt | None = None
        # The failure of a direct attempt. It counts as the first of the sender.
        self._failure: FolkmootError | None = None
        self._group_max = batches.WRITES_MAX
        # Only the owner of the key 0 may send: this object for the event loop, or the write of a caller that blocks.
        # Unlike a lock, this shows after Ctrl-C whether the interrupted thread has got its turn.
        self._turn: dict[int, object] = {}

    def __len__(self) -> int:
        return len(self._backlog) + self._has_direct_write()

    @property
    def is_closed(self) -> bool:
        return self._is_closed

    def add(
        self,
        request: Request,
        parse: Callable[[Any], T],
        priority: Priority = "normal",
        part: Callable[[], batches.Part] | None = None,
    ) -> asyncio.Future[T]:
        """`part` makes the form in which the write can travel with others. It may be called later."""
        if self._is_closed:
            raise Unavailable("the client is closed")
        if priority not in PRIORITIES:
            raise ValueError(f"{priority!r} is not a priority: choose 'low', 'normal', 'high' or 'urgent'")
        if mode.is_direct:
            # A direct caller only awaits the result.
            return cast("asyncio.Future[T]", self._add_directly(request, parse, priority, part))
        self._nodes.check_loop()
        write = Write(request, parse, asyncio.get_running_loop().create_future(), priority, part)
        self._backlog.add(write, self._has_direct_write())
        self._start_sender()
        return write.result

    async def flush(self) -> None:
        direct = self._turn.get(0, self)
        while direct is not self and self._turn.get(0) is direct:
            await asyncio.sleep(LOOK)
        # Do not wait for later writes. Otherwise a task that keeps writing would block this call forever.
        for write in list(self._backlog):
            self._nodes.check_loop()
            await write.ended.wait()

    async def close(self) -> None:
        self._is_closed = True
        if self._sender:
            self._sender.cancel()
        self._fail_all()
        if self._sender:
            await asyncio.wait([self._sender])

    def _fail_all(self) -> None:
        for sent in list(self._backlog.sent):
            self._backlog.finish(sent, OutcomeUnknown("the client was closed while it tried to send this write"))
        for write in list(self._backlog):
            self._backlog.finish(write, Unavailable("the client was closed before it sent this write"))

    def _has_direct_write(self) -> bool:
        return self._turn.get(0, self) is not self

    async def _add_directly(
        self, request: Request, parse: Callable[[Any], T], priority: Priority, part: Callable[[], batches.Part] | None
    ) -> T:
        turn, node, adoption, answer = object(), self._nodes.current, None, None
        try:
            if self._backlog.takes_first(request) and self._turn.setdefault(0, turn) is turn:
                self._attempt = None
                await self._prepare(node)
                answer = await self._send(node, request)
        except BaseException as error:
            if answer or self._turn.get(0) is not turn or (isinstance(error, FolkmootError) and _is_final(error)):
                raise
            if isinstance(error, Refused | Unavailable) and not _is_stale(error):
                self._nodes.leave(node)
            # The write stays in the queue also after Ctrl-C, as it does after a cancel.
            adoption = submit(partial(self._adopt, turn, request, parse, priority, error))
            if not isinstance(error, FolkmootError):
                raise
        finally:
            if not adoption and self._turn.get(0) is turn:
                del self._turn[0]
                if self._backlog:
                    loop().call_soon_threadsafe(self._start_sender)
        if answer:
            return parse(answer.body)
        return adoption.result() if adoption else run(partial(self.add, request, parse, priority, part))

    async def _adopt(
        self, turn: object, request: Request, parse: Callable[[Any], T], priority: Priority, error: BaseException
    ) -> T:
        """Continues a write whose direct attempt has failed, and ends the turn of its thread."""
        if self._turn.get(0) is not turn:
            raise OutcomeUnknown("the caller was interrupted")
        result: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._backlog.adopt(write := Write(request, parse, result, priority, None))
        if self._attempt:
            self._backlog.sent = {write: None}
        elif isinstance(error, FolkmootError) and not _is_stale(error):
            self._failure = error
        del self._turn[0]
        if self._is_closed:
            self._fail_all()
        elif _ends_repeats(error, is_repeat=False):
            self._backlog.finish(write, cast(Exception, error))
        self._start_sender()
        return await result

    def _start_sender(self) -> None:
        if self._backlog and not self._sender and self._turn.setdefault(0, self) is self:
            self._sender = asyncio.create_task(self._send_all())
            self._sender.add_done_callback(self._on_sender_end)

    def _on_sender_end(self, _: object) -> None:
        self._sender = None
        if not self._backlog:
            del self._turn[0]
        # Restart a cancelled sender. A program that stops cancels all tasks, but a cleanup may wait for a write.
        self._start_sender()

    async def _send_all(self) -> None:
        while backlog := self._backlog:
            try:
                answer = await (self._repeat(self._attempt) if backlog.sent and self._attempt else self._deliver())
                self._group_max = min(2 * self._group_max, batches.WRITES_MAX)
                for write in list(backlog.sent):
                    backlog.finish(write, None, write.parse(answer.body))
            except Exception as error:
                if isinstance(error, Refused) and len(backlog.sent) > 1:
                    # Nothing was written. Halve the group until the refused write is alone, and gets its own error.
                    self._group_max, backlog.sent = len(backlog.sent) // 2, {}
                elif not self._is_closed:
                    for write in list(backlog.sent) or backlog.next_group(1):
                        backlog.finish(write, error)
            self._attempt = None

    async def _deliver(self) -> Answer:
        """Tries the nodes in turn, until one may have received a write."""
        node, retry, renewals = self._nodes.current, self._nodes.retry(self._session), 0
        failure, self._failure = self._failure, None
        if failure:
            await retry.after(failure)
        while True:
            try:
                await self._prepare(node)
                # Choose the write only now, because a more urgent one may have come meanwhile.
                group = self._backlog.next_group(self._group_max)
                self._backlog.sent, request = dict.fromkeys(group), group[0].request
                if len(group) > 1:
                    request = batches.request_of([write.part for write in group if write.part])
                return await self._send(node, request)
            except OutcomeUnknown as error:
                if not self._attempt or _ends_repeats(error, is_repeat=False):
                    raise
                return await self._repeat(self._attempt)
            except FolkmootError as error:
                # A full node may still take a part of a group, such as its deletions.
                if _is_final(error) or (is_full(error) and len(self._backlog.sent) > 1):
                    raise
                self._backlog.sent = {}
                if not _is_stale(error):
                    node = self._nodes.leave(node)
                    await retry.after(error)
                elif (renewals := renewals + 1) > RENEWALS_MAX:
                    why = "refuses its own tickets, so nothing was written: each URL must lead to exactly one node"
                    raise Unavailable(f"{self._nodes.urls[node]} {why}") from error

    async def _send(self, node: int, request: Request) -> Answer:
        """The first attempt. Unless the node has refused it, it stays in `_attempt`."""
        self._number += 1
        request = request.with_header("folkmoot-write", f"{self._ticket}:{self._number}:{os.urandom(8).hex()}")
        self._attempt = _Attempt(node, request, time.time())
        try:
            answer = await self._nodes.send(node, request, self._session.clock)
        except (Refused, Unavailable) as error:
            self._attempt = None
            if _is_stale(error):
                # Take a new id, because a copy of this process may use the old one.
                self._ticket = None
            raise
        self._session.succeeded(answer.headers.get(CLOCK))
        self._confirmed = (node, time.monotonic())
        return answer

    async def _prepare(self, node: int) -> None:
        """Gets a ticket, unless the node has just answered. If the node hangs, the write stays unsent and can move."""
        last, self._confirmed = self._confirmed, None
        if last and last[0] == node and time.monotonic() - last[1] < SILENCE_MAX:
            return
        request = Request.of("GET", "/v1/ticket", params={"previous": self._ticket})
        try:
            self._ticket = (await self._nodes.send(node, request, None)).body["ticket"]
        except OutcomeUnknown as error:
            raise Unavailable(str(error)) from error
        except (KeyError, TypeError) as error:
            raise Unavailable(f"{self._nodes.urls[node]} returned no ticket: is it a Folkmoot node?") from error

    async def _repeat(self, attempt: _Attempt) -> Answer:
        node, retry, cause = attempt.node, self._nodes.retry(), "it is too old to repeat"
        while time.time() - attempt.since < REPEAT_AGE_MAX:
            try:
                # Send a clock, even an empty one. A restarted node then first fetches the writes that it lost.
                answer = await self._nodes.send(node, attempt.request, self._session.clock or "")
                self._session.succeeded(answer.headers.get(CLOCK))
                return answer
            except FolkmootError as error:
                cause = str(error)
                if isinstance(error, Refused) and _covers_first_attempt(error):
                    raise
                if _ends_repeats(error, is_repeat=True):
                    break
                # Giving up early helps only if the next write has another node to go to.
                age = time.time() - attempt.since
                besides = node if age < self._nodes.timeout else None
                if age >= self._failover_wait and await self._nodes.any_answers(besides):
                    break
                await retry.pause(error)
        self._nodes.leave(node)
        raise OutcomeUnknown(
            f"{self._nodes.urls[node]} may have applied this write, but has not confirmed it. Read the state before "
            f"you repeat the write. The cause: {cause}"
        )


def _is_stale(error: FolkmootError) -> bool:
    return isinstance(error, Refused) and error.code == "stale-ticket"


def _is_final(error: FolkmootError) -> bool:
    return not is_temporary(error) and not _is_stale(error)


def _covers_first_attempt(refusal: Refused) -> bool:
    """A refusal of the token or of the ticket says nothing about the first attempt. Nor does that of a proxy."""
    is_about_write = is_full(refusal) or not (is_temporary(refusal) or refusal.status in (401, 403, 410))
    return is_about_write and str(refusal.problem.get("type")).startswith("urn:folkmoot:")


def _ends_repeats(error: BaseException, is_repeat: bool) -> bool:
    """True if the node would give each further repeat the same answer. The later writes must not wait for that."""
    if isinstance(error, Refused | NodeGone):
        return is_repeat and (is_lasting(error) or not is_temporary(error))
    if not isinstance(error, OutcomeUnknown) or not isinstance(cause := error.__cause__, Refused):
        return False
    is_applied = cause.problem.get("applied") or cause.code == "not-replicated"
    return bool(is_applied or (is_repeat and cause.code in ("internal", "storage", "storage-full")))
