"""Sends one request at a time, with as many waiting writes as fit. Each write is applied at most once.

A node recognises the repeat of a write by its ticket and its number, but only if it has the first write. So after a
lost answer, the write is repeated only at the same node. Any other node could be on the other side of a partition.

A caller that blocks makes the first attempt on its own thread, if no other write waits. A sender in the background does
all else. It can take over that attempt at any moment, as if its answer was lost. So a signal handler can write,
although it has interrupted a write.
"""

import asyncio
import os
import re
import threading
import time
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import islice
from math import inf
from typing import Any, TypeVar, cast
from weakref import WeakSet

from . import marks, shared
from .backlog import BYTES_MAX, PRIORITIES, Backlog, Priority, Write, documents_of
from .closing import drain_at_end
from .drivers import BLOCKING, AsyncioDriver, Flag, in_thread
from .errors import FolkmootError, NodeGone, OutcomeUnknown, QueueFull, Refused, TimedOut, Unavailable
from .errors import is_full, is_lasting, is_temporary
from .nodes import DECISION_TIME, Nodes, is_read
from .ordering import DocumentQueues, QueuedCall
from .request import Answer, Request
from .session import log
from .wire import SILENCE_MAX

T = TypeVar("T")

# A write is never repeated later than this, in seconds. It may have an idempotency key of the caller, and by default,
# the nodes forget a key after twice this time.
REPEAT_AGE_MAX = 12 * 3600
# One write gets at most this many new tickets. Only a load balancer makes so many stale.
RENEWALS_MAX = 8
# A write under a lock waits this many seconds for a quorum, which is enough for a node that has just restarted. It
# must not wait through a partition, because the writes behind it need no quorum.
QUORUM_WAIT = 5.0
# These routes are about the nodes. They must answer at once, because they tell why writes are stuck.
NODE_ROUTES = re.compile(r"/(?!v1/)|/v1/(alerts|chaos|cluster|lag|locks|peers|ticket|voters)\b")


@dataclass(slots=True)
class _Attempt:
    node: int
    request: Request
    # The wall clock also runs while the host is suspended.
    since: float


class _Arrival(Flag[None]):
    """The write of a caller that blocks. The flag is set once the sender need not wait for that caller."""

    is_first = False
    failure: FolkmootError | None = None

    def __init__(self, write: Write) -> None:
        Flag.__init__(self)
        self.write, self.thread = write, threading.get_ident()
        # The caller sends only if it fills this slot before the sender does.
        self.attempt: dict[int, _Attempt | None] = {}


class Writes:
    def __init__(self, nodes: Nodes, queue_max: int, wait: float) -> None:
        self.nodes, self._driver, self._session, self.wait = nodes, nodes.driver, nodes.session, wait
        # The main thread never takes the mutex of the backlog, because a signal can suspend it anywhere.
        self._backlog = Backlog(queue_max, inf if nodes.driver is BLOCKING else BYTES_MAX)
        self.queues = DocumentQueues(nodes, queue_max)
        self._mutex, self._is_sending = threading.RLock(), False
        # Whoever removes an arrival from this list is responsible for its write.
        self._arrivals = list[_Arrival]()
        self._ticket: str | None = None
        self._number, self._sharing = 0, shared.Sharing()
        # The node that has confirmed the last write at its first attempt, and the time of that answer.
        self._confirmed: tuple[int, float] | None = None
        # The sender continues after this attempt or this failure, if it has taken over or was cancelled.
        self._attempt: _Attempt | None = None
        self._failure: FolkmootError | None = None
        # The calls that wait for earlier writes. They are told when no node has answered.
        self._followers = set[Flag[FolkmootError]]()
        # The queues of the clients that close with this one.
        self.dependents = WeakSet[Writes]()
        self._is_sealed = False
        self._inherited = marks.inherited()
        # The locks of the last write that has found no quorum, and the time of their first such refusal.
        self._outage: tuple[str, float] | None = None

    def __len__(self) -> int:
        return len(self._arrivals) + len(self._backlog) + self.queues.count_waiting()

    def __del__(self) -> None:
        if self._driver is not BLOCKING and (count := len(self)):
            advice = "await `flush` before the end, which waits through an outage"
            log.error("the event loop has ended with %d queued writes, which may be lost: %s", count, advice)

    def add(self, request: Request, parse: Callable[[Any], T], priority: Priority = "normal") -> asyncio.Future[T]:
        self._check_accepts(priority)
        if (size := len(request.body)) > BYTES_MAX:
            detail = f"this write has {size} bytes, and a node accepts at most {BYTES_MAX // 2}: split the data"
            raise Refused(413, {"type": "urn:folkmoot:problem:body-too-large", "detail": detail})
        held = marks.current()
        write = Write(self.marked(request, held), priority)
        if type(self._driver) is not AsyncioDriver:
            # A caller that blocks only awaits the result.
            block = self._block_in_order if self.wait == inf else self._block_in_time
            blocked = _tracked(held, partial(block, write, parse)) if held else block(write, parse)
            return cast("asyncio.Future[T]", blocked)
        result: asyncio.Future[T] = self._driver.loop().create_future()

        def settle() -> None:
            write.callbacks.clear()
            if not result.done():
                try:
                    result.set_result(parse(write.result()))
                except Exception as error:
                    result.set_exception(error)

        write.then(settle)
        if call := self.queues.call_for(request):
            self.queues.add(call)
            self._driver.spawn(partial(self._enqueue_later, write, call), is_lasting=True)
        else:
            self._enqueue(write)
        if held:
            marks.track(held, write)
        return result

    def add_update(
        self, path: str, priority: Priority, update: Callable[[QueuedCall], Awaitable[T]]
    ) -> asyncio.Future[T]:
        """Runs `update` after the earlier updates of its document. Later writes of the document wait for its end."""
        self._check_accepts(priority)
        call = QueuedCall(documents_of(Request("PATCH", path)), is_update=True)
        outcome = Flag[None]()

        async def run(is_queued: bool) -> T:
            with marks.reporting(outcome), self.queues.running(call):
                if not is_queued:
                    self.queues.add(call)
                    marks.track(call.marks, outcome)
                self.take_over()
                await self.queues.await_earlier(call, self.wait)
                return await update(call)

        if type(self._driver) is not AsyncioDriver:
            # A signal handler must know that it is inside this call before it can find the call in a queue.
            return cast("asyncio.Future[T]", run(is_queued=False))
        loop = self._driver.loop()
        self.queues.add(call)
        marks.track(call.marks, outcome)
        call.task = task = loop.create_task(run(is_queued=True))
        # A task that is cancelled before its start runs none of its code.
        task.add_done_callback(lambda _: self.queues.end(call))
        task.add_done_callback(lambda _: outcome.set())
        # Otherwise `asyncio.run` would cancel the update before `drain_at_end` can wait for it.
        asyncio.tasks._unregister_task(task)
        setattr(task, "_log_destroy_pending", False)
        drain_at_end(self)
        return task

    def marked(self, request: Request, held: marks.Marks) -> Request:
        return marks.marked(request, self._inherited + held)

    async def ask(self, request: Request) -> Answer:
        """Sends a request that is not queued itself, after the writes that can change its answer."""
        request = self.marked(request, marks.current())
        await self.await_earlier(request)
        return await self.nodes.ask(request)

    async def call(self, method: str, path: str, body: Any = None, params: Mapping[str, Any] | None = None) -> Any:
        return (await self.ask(Request.of(method, path, body, params))).body

    async def await_earlier(self, request: Request) -> None:
        """Waits for the queued writes that can change the answer to `request`, but not through an outage."""
        # A caller that blocks has waited for each of its writes already.
        if self._driver is BLOCKING or not (self._backlog or self.queues.calls) or NODE_ROUTES.match(request.path):
            return
        is_affected = _affected_by(request)
        calls = [it for it in self.queues.pending() if is_affected(it.documents)]
        # A function that is running already may wait for this very caller, and holds up all writes of its document.
        changing = {document for it in calls if it.is_changing for document in it.documents}
        outage = Flag[FolkmootError]()
        self._followers.add(outage)
        try:
            with self._driver.until(outage, seconds=self.nodes.timeout):
                await self.queues.await_all([it for it in calls if not it.documents & changing])
                for write in [it for it in self._backlog if is_affected(it.documents)]:
                    await self._driver.wait(write)
                return
        finally:
            self._followers.discard(outage)
        cause = outage.result() if outage else f"they have no result after {self.nodes.timeout} s (`timeout`)"
        raise Unavailable(f"this call must follow earlier writes of the client, which are still queued: {cause}")

    async def flush(self, seconds: float = inf, calls: list[QueuedCall] | None = None) -> bool:
        """Ignores later writes, or a task that keeps writing would block it forever. Returns False after `seconds`.

        It waits for the backlog, and for `calls`. By default, these are all updates and the writes behind them.
        """
        calls = self.queues.pending() if calls is None else calls
        if not (calls or self._arrivals or self._is_sending):
            return True
        with self._driver.until(seconds=seconds):
            self.take_over()
            await self.queues.await_all(calls)
            await self._await_callers()
            if self._arrivals or self._is_sending:
                for write in await self._guarded(lambda: list(self._collect())):
                    await self._driver.wait(write)
            return True
        return False

    async def flush_or_raise(self) -> None:
        if not await self.flush(self.wait):
            raise TimedOut(f"{len(self)} writes still wait for a node after {self.wait} s")

    def adopt(self, dependent: "Writes") -> None:
        """Makes the client of `dependent` close with this one."""
        self.dependents.add(dependent)
        self.nodes.dependents.add(dependent.nodes)

    def seal(self) -> None:
        """Refuses new writes, except those of the queued updates, and begins to count the losses."""
        if not self._is_sealed:
            self._is_sealed = True
            self._backlog.unsent = self._backlog.unknown = 0

    def losses(self) -> tuple[int, int]:
        """The numbers of writes since `seal` that were not sent, and that have an unknown outcome."""
        backlog, sent = self._backlog, len(self._backlog.sent)
        return backlog.unsent + len(backlog) - sent, backlog.unknown + sent + len(self._arrivals)

    def take_over(self) -> None:
        """If this thread is in the middle of a write, we are in a signal handler, and must not wait for that call."""
        for arrival in self._arrivals[:]:
            if arrival.thread == threading.get_ident():
                arrival.set()

    def _check_accepts(self, priority: Priority) -> None:
        if self.nodes.closed or (self._is_sealed and not self.queues.is_inside_call()):
            raise Unavailable("the client is closed")
        if priority not in PRIORITIES:
            raise ValueError(f"{priority!r} is not a priority: choose 'low', 'normal', 'high' or 'urgent'")

    def _tell_followers(self, outage: FolkmootError) -> None:
        for follower in self._followers.copy():
            follower.set(outage)

    def _enqueue(self, write: Write) -> None:
        self._backlog.add(write, 0)
        if not self._is_sending:
            self._collect()

    async def _enqueue_later(self, write: Write, call: QueuedCall) -> None:
        try:
            await self.queues.await_earlier(call)
            self._enqueue(write)
        except FolkmootError as error:
            write.set(error=error)
        self.queues.end(call)

    async def _block_in_time(self, write: Write, parse: Callable[[Any], T]) -> T:
        def give_up() -> None:
            if write in self._collect().sent:
                raise OutcomeUnknown(f"no node has confirmed this write within {self.wait} s. It may still be applied")
            error = Unavailable(f"no node has taken this write within {self.wait} s: check {self.nodes.urls}")
            self._backlog.finish(write, error) if write in self._backlog else write.set(error=error)

        with self._driver.until(seconds=self.wait):
            return await self._block_in_order(write, parse)
        await self._guarded(give_up)
        return parse(write.result())

    async def _block_in_order(self, write: Write, parse: Callable[[Any], T]) -> T:
        call = self.queues.call_for(write.request)
        if not call and self._has_room(write):
            return await self._block(write, parse)
        # While the write waits outside the backlog, its call lets `flush` and `close` wait for it, and count it.
        call = call or QueuedCall(write.documents)
        with self.queues.running(call):
            self.queues.add(call)
            self.take_over()
            await self.queues.await_earlier(call)
            if not self._has_room(write):
                await self.flush(calls=[])
            self.queues.check_open()
            return await self._block(write, parse, call)

    def _has_room(self, write: Write) -> bool:
        return self._backlog.bytes + len(write.request.body) <= BYTES_MAX

    async def _block(self, write: Write, parse: Callable[[Any], T], call: QueuedCall | None = None) -> T:
        """Ends `call` as soon as the write has its place, so that the writes behind it can share a request."""
        arrival, node, answer = _Arrival(write), self.nodes.current, None
        try:
            self._arrivals.append(arrival)
            if call:
                self.queues.end(call)
            if self._arrivals[:1] == [arrival] and not self._is_sending and not _is_vote(write.request):
                arrival.is_first = True
                ticket = await self._prepare(node)
                if attempt := arrival.attempt.setdefault(0, self._new_attempt(node, ticket, write.request)):
                    answer = await self._send(attempt)
                    self._take(arrival)
            arrival.set()
            if not answer:
                self.take_over()
                await self._guarded(self._collect)
        except BaseException as error:
            arrival.failure = error if isinstance(error, FolkmootError) else None
            is_over = not arrival.failure or (_is_final(arrival.failure) and self._take(arrival))
            arrival.set()
            # The write stays in the queue also after Ctrl-C, as it does after a cancel.
            if arrival in self._arrivals:
                in_thread(self._collect)
            if is_over:
                raise
        return parse(answer.body if answer else await self._driver.join(write))

    def _take(self, arrival: _Arrival) -> bool:
        try:
            self._arrivals.remove(arrival)
        except ValueError:
            return False
        return True

    async def _guarded(self, change: Callable[[], T]) -> T:
        def locked() -> T:
            with self._mutex:
                return change()

        is_main = self._driver is BLOCKING and threading.get_ident() == threading.main_thread().ident
        return await self._driver.offload(locked) if is_main else locked()

    async def _await_callers(self) -> None:
        for arrival in self._arrivals[:]:
            # A signal handler may wait for another thread, whose write waits for the main thread.
            is_main = arrival.thread == threading.main_thread().ident
            await self._driver.wait(arrival, seconds=DECISION_TIME if is_main else inf)
            arrival.set()

    def _collect(self) -> Backlog:
        """Queues the writes that their callers do not send, and starts the sender."""
        with self._mutex:
            was_sending, self._is_sending = self._is_sending, True
            for arrival in filter(self._take, [it for it in self._arrivals[:] if it]):
                self._queue(arrival)
            if not was_sending:
                self._driver.spawn(self._send_all, is_lasting=self._driver is not BLOCKING)
                if self._driver is not BLOCKING:
                    drain_at_end(self)
        return self._backlog

    def _queue(self, arrival: _Arrival) -> None:
        write, attempt, failure = arrival.write, arrival.attempt.setdefault(0, None), arrival.failure
        try:
            if not arrival.is_first:
                return self._backlog.add(write, len(self._arrivals))
        except QueueFull as error:
            return write.set(error=error)
        self._backlog.adopt(write)
        if attempt and not isinstance(failure, Refused | Unavailable):
            self._attempt, self._backlog.sent = attempt, {write: None}
            if failure and _ends_repeats(failure, is_repeat=False):
                self._finish(failure)
        elif failure and not _is_stale(failure):
            self._failure = failure

    def _finish(self, error: Exception | None, body: Any = None) -> None:
        with self._mutex:
            self._attempt = None
            self._session.gaps += isinstance(error, OutcomeUnknown)
            self._sharing.alone = max(self._sharing.alone - 1, 0)
            for write in list(self._backlog.sent) or list(islice(self._backlog, 1)):
                self._backlog.finish(write, error, body)

    def _finish_each(self, results: list[shared.Result]) -> None:
        """Ends a shared request. A write without a result stays in the queue."""
        with self._mutex:
            self._sharing.note(results)
            self._session.gaps += any(isinstance(it, OutcomeUnknown) for it in results)
            sent, self._backlog.sent, self._attempt = self._backlog.sent, {}, None
            for write, result in zip(sent, results):
                if isinstance(result, FolkmootError):
                    self._backlog.finish(write, result)
                elif result:
                    self._backlog.finish(write, None, result)

    async def _send_all(self) -> None:
        while True:
            await self._await_callers()
            with self._mutex:
                if not (backlog := self._collect() if self._arrivals else self._backlog):
                    self._is_sending = False
                    return
            try:
                if self.nodes.closed:
                    raise Unavailable("the client is closed")
                if answer := await (self._repeat(self._attempt) if backlog.sent else self._deliver()):
                    if len(backlog.sent) > 1:
                        self._finish_each(shared.results_of(answer.body))
                    else:
                        self._finish(None, answer.body)
                    if self._driver is not BLOCKING:
                        # The caller often has its next write ready, which then needs no new sender.
                        await asyncio.sleep(0)
            except Exception as error:
                if self.nodes.closed and backlog.sent:
                    self._finish(OutcomeUnknown("the client was closed while it tried to send this write"))
                elif self.nodes.closed:
                    self._finish(Unavailable("the client was closed before it sent this write"))
                elif isinstance(error, Refused) and len(backlog.sent) > 1:
                    # Nothing was written. Each write gets its own error when it travels alone.
                    self._finish_each([])
                else:
                    self._finish(error)

    async def _deliver(self) -> Answer | None:
        """Tries the nodes in turn, until one may have received a write. Returns None if all callers have given up."""
        node, retry, renewals = self.nodes.current, self.nodes.retry(self._session), 0
        failure, self._failure = self._failure, None
        unanswered = without_quorum = 0
        if failure:
            node = self.nodes.leave(node)
            await retry.after(failure)
        while self._backlog and not self.nodes.closed:
            try:
                ticket = await self._prepare(node)
                # Choose the write only now, because a more urgent one may have come meanwhile.
                with self._mutex:
                    if not self._backlog:
                        break
                    group = self._backlog.next_group(self._sharing.is_offered and not self._sharing.alone)
                    self._backlog.sent, self._attempt, request = dict.fromkeys(group), None, group[0].request
                if _is_vote(request):
                    break
                if len(group) > 1:
                    request = shared.request_of([write.part for write in group if write.part])
                self._attempt = self._new_attempt(node, ticket, request)
                return await self._send(self._attempt)
            except OutcomeUnknown as error:
                if _ends_repeats(error, is_repeat=False):
                    raise
                return await self._repeat(self._attempt)
            except FolkmootError as error:
                if _is_final(error):
                    raise
                if isinstance(error, Refused) and error.code == "no-quorum" and self._has_waited_for_quorum():
                    if (without_quorum := without_quorum + 1) >= len(self.nodes.urls):
                        error._lacked_quorum_for_mark = True
                        raise
                self._backlog.sent = {}
                if not _is_stale(error):
                    unanswered = 0 if isinstance(error, Refused) else unanswered + 1
                    # As in a read, one failure does not count, because it may come from a broken idle connection.
                    if unanswered > len(self.nodes.urls):
                        self._tell_followers(error)
                    node = self.nodes.leave(node)
                    await retry.after(error)
                elif (renewals := renewals + 1) > RENEWALS_MAX:
                    why = "refuses its own tickets, so nothing was written: each URL must lead to exactly one node"
                    raise Unavailable(f"{self.nodes.urls[node]} {why}") from error
        return await self.nodes.ask(request) if self._backlog.sent else None

    def _has_waited_for_quorum(self) -> bool:
        """Call this after the refusal `no-quorum`. All writes under the same locks share one wait."""
        if not (locks := self._attempt and self._attempt.request.headers.get(marks.HEADER)):
            return False
        if not self._outage or self._outage[0] != locks:
            self._outage = locks, time.monotonic()
        return time.monotonic() - self._outage[1] >= QUORUM_WAIT

    def _new_attempt(self, node: int, ticket: str, request: Request) -> _Attempt:
        self._number += 1
        id = f"{ticket}:{self._number}:{os.urandom(8).hex()}"
        return _Attempt(node, request.with_header("folkmoot-write", id), time.time())

    async def _send(self, attempt: _Attempt) -> Answer:
        try:
            answer = await self.nodes.send_in_session(attempt.node, attempt.request)
        except Refused as error:
            if _is_stale(error):
                # Take a new id, because a copy of this process may use the old one.
                self._ticket = None
            raise
        self._confirmed = (attempt.node, time.monotonic())
        if self._outage and marks.HEADER in attempt.request.headers:
            self._outage = None
        return answer

    async def _prepare(self, node: int) -> str:
        """Gets a ticket, unless the node has just answered. If the node hangs, the write stays unsent and can move."""
        # Read the ticket only once: the late refusal of an interrupted attempt can drop it at any moment.
        ticket, last, self._confirmed = self._ticket, self._confirmed, None
        if ticket and last and last[0] == node and time.monotonic() - last[1] < SILENCE_MAX:
            return ticket
        request = Request.of("GET", "/v1/ticket", params={"previous": ticket})
        try:
            issued = (await self.nodes.send(node, request, None)).body
            self._ticket, self._sharing.is_offered = issued["ticket"], issued.get("shared_writes", False)
            return str(issued["ticket"])
        except OutcomeUnknown as error:
            raise Unavailable(str(error)) from error

    async def _repeat(self, attempt: _Attempt | None) -> Answer:
        if not attempt:
            raise OutcomeUnknown("the program was stopped during the vote on this write")
        node, retry, cause = attempt.node, self.nodes.retry(), "it is too old to repeat"
        while time.time() - attempt.since < REPEAT_AGE_MAX and not self.nodes.closed:
            try:
                # Send a clock, even an empty one. A restarted node then first fetches the writes that it lost.
                return await self.nodes.send_in_session(node, attempt.request, blank="")
            except FolkmootError as error:
                cause = str(error)
                # The writes of a refused shared request would be sent again, while its first attempt may still arrive.
                is_shared = attempt.request.path.startswith(shared.PATH)
                if isinstance(error, Refused) and _covers_first_attempt(error) and not is_shared:
                    raise
                if _ends_repeats(error, is_repeat=True):
                    break
                # Giving up early helps only if the next write has another node to go to.
                age = time.time() - attempt.since
                besides = node if age < self.nodes.timeout else None
                if age >= self._session.failover_wait and await self.nodes.any_answers(besides):
                    break
                if self._followers and not await self.nodes.any_answers(None):
                    self._tell_followers(error)
                await retry.pause(error)
        self.nodes.leave(node)
        raise OutcomeUnknown(
            f"{self.nodes.urls[node]} may have applied this write, but has not confirmed it. Read the state before "
            f"you repeat the write. The cause: {cause}"
        )


async def _tracked(held: marks.Marks, block: Callable[[], Awaitable[T]]) -> T:
    outcome = Flag[None]()
    with marks.reporting(outcome):
        marks.track(held, outcome)
        return await block()


def _affected_by(request: Request) -> Callable[[set[str]], bool]:
    """Returns a test of the documents of a write. A write without any, such as a push, can affect every request."""
    if not (match := re.match(r"/v1/(?:docs|nearest)/([^/?]+)(/)?", request.path)):
        # Other reads, such as that of a task, can show any document. Other calls, like heartbeats, must not be held up.
        shows_any = is_read(request) and not request.path.startswith("/v1/cache/")
        return lambda documents: shows_any or not documents
    if match[2]:
        wanted = documents_of(request)
        return lambda documents: not documents or wanted <= documents
    prefix = f"{match[1]}/"
    return lambda documents: not documents or any(it.startswith(prefix) for it in documents)


def _is_vote(request: Request) -> bool:
    """The voters cannot recognise a repeat. So such a write has no ticket, and is never repeated."""
    return "durability=quorum" in request.path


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
