"""Task queues, and the loop of a worker."""

import inspect
import os
import signal
import socket
from asyncio import Future
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any

from . import leases
from .arguments import checked
from .drivers import Flag, watching
from .errors import FolkmootError, LeaseEnded, Refused, Unavailable, WrongHandler, is_temporary
from .leases import Holding
from .nodes import RELEASE_MAX, WITHDRAWAL_WAIT
from .offline import SEARCH_INTERVAL, Offline, OnFailure, Route
from .request import Request, encode, segment
from .resources import given
from .session import log
from .signals import awaits_workers, delaying_sigterm, is_signalled
from .writes import Writes

# The longest time that a node waits for a task, in seconds.
CLAIM_WAIT_MAX = 30.0
# A worker reports at most this many characters of an error. Each takes up to 4 bytes.
ERROR_LEN_MAX = 1_000
# After SIGTERM, a handler has this many seconds to finish. Docker kills a program after 10 s.
FINISH_TIME = 5.0
# A worker that stops waits this many seconds for the queued writes.
FLUSH_TIME = 2.0
# A service stops its processes one by one. So after a failure, a worker waits this many seconds for its own signal.
# It waits longer if the error has the exit code of a process that was told to stop.
SIGNAL_LAG, SIGNAL_LAG_MAX = 0.05, 2.0
STOP_CODES = [code for number in (signal.SIGTERM, signal.SIGINT) for code in (-number, 128 + number)]


class _TaskLease(leases.Lease):
    """All requests about a claim name its attempt, and take its route."""

    def __init__(self, writes: Writes, route: Route, path: str, claim: Any, length: float, asked: float) -> None:
        super().__init__(writes, path, claim, length, LeaseEnded, asked)
        self._route, self._attempt_id = route, claim["task"].get("attempt_id")
        self.is_offline = bool(claim["task"].get("offline"))
        self.is_provisional = bool(claim["task"].get("provisional"))

    async def send(self, method: str, path: str, members: dict[str, Any], timeout: float, seconds: float) -> Any:
        # A node of version 0.5 gives no `attempt_id`, and would refuse the member.
        request = Request.of(method, path, {"token": self.token, **given(attempt_id=self._attempt_id), **members})
        # A progress report hands nothing over, and is not worth the wait for a repair.
        is_needed = not path.endswith("/progress")
        clock, pause_max = self.clock if is_needed else None, self.length / 10
        answer = await self._route.insist(lambda _: request, timeout, seconds, pause_max, clock, is_patient=is_needed)
        self.is_provisional = self._route.is_provisional
        return answer

    async def _insist(self, method: str, members: dict[str, Any], timeout: float, seconds: float) -> Any:
        answer = await self.send(method, self.path, members, timeout, seconds)
        # An attempt that began without a quorum gets its token after the partition.
        self.token = answer.get("token") or self.token
        return answer


@checked
class AsyncTask:
    """A task that this worker has claimed. It has its `id`, its `payload`, and the number of this `attempt`. The dict
    `results` has the result of each prerequisite, by its id.

    Pass the fencing token `token` to every system that the work writes to. Your reads show what the pusher and the
    earlier attempts wrote, unless `writes_may_be_missing`.

    An `offline` task also runs without a quorum. The list `attempts` tells who has tried the task up to this claim,
    where, when, and with what outcome.
    """

    def __init__(self, writes: Writes, route: Route, claim: dict[str, Any], lease: float, asked: float) -> None:
        self.id: str = claim["task"]["id"]
        self.payload: Any = claim["task"]["payload"]
        self.attempt: int = claim["task"]["attempt"]
        self.attempts: list[dict[str, Any]] = claim["task"].get("attempts", [])
        self.results: dict[str, Any] = claim.get("results", {})
        self._nodes, self._path, self._is_reported = writes.nodes, f"/v1/tasks/{segment(self.id)}", False
        self._lease = _TaskLease(writes, route, f"{self._path}/claim", claim, lease, asked)
        self.offline, self.writes_may_be_missing = self._lease.is_offline, self._lease.writes_may_be_missing

    @property
    def token(self) -> int:
        """The fencing token. It is 0 if the task was claimed without a quorum, until a renewal reaches the voters."""
        return self._lease.token

    @property
    def provisional(self) -> bool:
        """True if no quorum has confirmed the claim, its last renewal, or its report."""
        return self._lease.is_provisional

    async def progress(self, progress: Any) -> None:
        """Reports any JSON value. Drops the report if the task is lost, or if a third of the lease passes first."""
        seconds = min(self._lease.until(1), self._lease.length / 3)
        try:
            await self._call("POST", "progress", {"progress": progress}, seconds)
        except FolkmootError as error:
            if not is_temporary(error) and not (isinstance(error, Refused) and error.code == "not-holder"):
                raise
            log.warning("dropped a progress report: %s", error)

    async def renew(self) -> bool:
        """Renews the lease. Returns True if somebody has cancelled the task."""
        return await self._lease.renew()

    async def complete(self, result: Any = None) -> None:
        """Waits for the queued writes, and reports that the task is done. Tries until a node accepts or refuses it.

        Without a quorum, a node saves the report until the voters can decide on it, and `provisional` becomes true.
        """
        await self._report("POST", "complete", inf, result=result)

    async def fail(self, error: str, *, retry: bool = True) -> None:
        """Ends this attempt. With `retry`, the task returns to its queue if it has attempts left."""
        # A node refuses a lone surrogate. Python puts one into a file name that is not UTF-8.
        error = error[:ERROR_LEN_MAX].encode(errors="replace").decode()
        await self._report("POST", "fail", RELEASE_MAX, error=error, retry=retry)

    async def give_back(self, *, cancelled: bool = False) -> None:
        """Returns the task to its queue, and the attempt does not count. With `cancelled`, the task ends instead."""
        await self._report("DELETE", "claim", FLUSH_TIME, cancelled=cancelled)

    async def _report(self, method: str, action: str, flush_time: float | None, **body: Any) -> None:
        if flush_time:
            await self._lease.flush(flush_time)
        await self._call(method, action, body, inf)
        self._is_reported = True

    async def _call(self, method: str, action: str, body: Any, seconds: float) -> Any:
        # A node that hangs must leave enough of the lease to ask another node.
        timeout = min(self._nodes.timeout, max(self._lease.length / 4, 1.0))
        return await self._lease.send(method, f"{self._path}/{action}", body, timeout, seconds)


Handler = Callable[[AsyncTask], Awaitable[Any]]


@checked
class AsyncQueue:
    """A queue of tasks. `client.queue` returns one."""

    def __init__(self, writes: Writes, offline: Offline, name: str) -> None:
        self._nodes, self._writes, self._path = writes.nodes, writes, f"/v1/queues/{segment(name)}"
        self._name, self._offline = name, offline
        self._drained: set[str] = set()

    def push(
        self,
        payload: Any,
        *,
        id: str | None = None,
        priority: int | None = None,
        max_attempts: int | None = None,
        backoff: float | None = None,
        delay: float | None = None,
        after: Sequence[str] = (),
        offline: bool | None = None,
    ) -> Future[str]:
        """Adds a task, and returns its id. The write is queued like any other.

        `backoff` is the pause before the second attempt, and `delay` is the pause before the first, in seconds. A
        worker gets the task only when the tasks with the ids in `after` are done. The `id` is random by default. With
        your own, the call raises `Refused` with the code `precondition-failed` if the node has that task already.

        An `offline` task also runs without a quorum, and so it may run on each side of a partition. By default, the
        queue decides that.
        """
        backoff_ms, delay_ms = (None if seconds is None else round(seconds * 1000) for seconds in (backoff, delay))
        options = given(priority=priority, max_attempts=max_attempts, backoff_ms=backoff_ms, delay_ms=delay_ms)
        spec = {"queue": self._name, "payload": payload, **options, **given(after=list(after) or None, offline=offline)}
        request = Request.of("POST", self._path if id is None else f"/v1/tasks/{segment(id)}", spec)
        return self._writes.add(request, lambda body: id or str(body["id"]))

    def set_offline(self, offline: bool = True) -> Future[None]:
        """Says whether new tasks of this queue are offline tasks by default. The existing tasks do not change."""
        return self._writes.add(Request.of("PATCH", self._path, {"offline": offline}), lambda _: None)

    async def claim(
        self, *, worker: str | None = None, lease: float = 30, wait: float | None = None
    ) -> AsyncTask | None:
        """Returns a task, or None if none has come within `wait` seconds. You must renew its lease.

        Without `wait`, it waits through any outage, and then up to 30 s. A drained worker gets no task. The default
        name is `HOST-PID`. A drain of the host also drains its workers.
        """
        claiming = self._claiming(worker, lease, wait)
        try:
            return await self._take(claiming, wait)
        except BaseException:
            await self._undo(claiming)
            raise

    async def work(self, handler: Handler, *, worker: str | None = None, lease: float = 30) -> None:
        """Runs `handler` for one task at a time, and renews the lease meanwhile.

        The value that the handler returns completes the task. An exception fails the attempt. An `async` handler is
        cancelled if the task is cancelled or the lease is lost. Blocking code must call `check_lease` before each step,
        and must not run in the event loop.

        Without a quorum, the worker goes on with offline tasks, and the result of any task is saved for later.

        The worker stops if you cancel it or close the client, at the end of `with`, and 5 s after SIGTERM. It then
        stops the handler, and gives the task back. That attempt does not count.
        """
        check_handler(handler)
        # The worker claims tasks until `idle` is set. Its handler runs until `stop` is set.
        nodes, idle, stop = self._nodes, Flag[None](), Flag[None]()
        stop.then(idle.set)

        async def stop_later() -> None:
            await nodes.driver.wait(idle)
            await nodes.driver.wait(stop, seconds=FINISH_TIME)
            stop.set()

        with delaying_sigterm(lambda: (stop if idle else idle).set()), watching((nodes.closing,), stop.set):
            try:
                nodes.driver.spawn(stop_later, is_lasting=True)
                while not idle:
                    attempt = _Attempt(handler, idle, stop)
                    await Holding(nodes, partial(self._claim, worker, lease), attempt.keep, idle).run(attempt.run)
            except FolkmootError:
                if not idle:
                    raise
            finally:
                stop.set()
            await nodes.settle(RELEASE_MAX)
            if is_signalled() and not await self._writes.flush(FLUSH_TIME):
                log.warning("%d writes are still queued: the signal will drop them", len(self._writes))
        # The last worker ends the program. The caller of an idle one would close the client of the busy ones.
        while awaits_workers():
            await nodes.driver.wait(seconds=SIGNAL_LAG)

    @checked
    def _claiming(self, worker: str | None, lease: float, wait: float | None) -> Holding[AsyncTask | None]:
        def note(failure: FolkmootError) -> None:
            holding.failure = failure

        async def claim() -> AsyncTask | None:
            deadline = leases.now() + (left := CLAIM_WAIT_MAX if wait is None else wait)
            while True:
                task = await self._claim(worker, lease, min(left, CLAIM_WAIT_MAX), note)
                if task or left <= CLAIM_WAIT_MAX:
                    return task
                holding.failure = None
                left = max(deadline - leases.now(), 0)

        holding = Holding(self._nodes, claim, None, self._nodes.closing)
        return holding

    async def _take(self, claiming: Holding[AsyncTask | None], wait: float | None) -> AsyncTask | None:
        if task := await claiming.enter(inf if wait is None else wait):
            task._lease.hand_over()
        return task

    async def _undo(self, claiming: Holding[AsyncTask | None]) -> None:
        claiming.grant.then(lambda: self._nodes.hold(lambda: _return(claiming.grant.result()), undoes=True))
        await claiming.leave(WITHDRAWAL_WAIT)
        await self._nodes.settle(claiming.undo_wait)

    async def _claim(
        self, worker: str | None, lease: float, wait: float = CLAIM_WAIT_MAX, on_failure: OnFailure | None = None
    ) -> AsyncTask | None:
        host, asked, turn = socket.gethostname(), leases.now(), wait
        worker = worker or f"{host}-{os.getpid()}"

        def task_of(claim: Any) -> AsyncTask | None:
            return AsyncTask(self._writes, route, claim, lease, asked) if claim is not None and claim["task"] else None

        def request_of(is_provisional: bool) -> Request:
            nonlocal turn
            # A long wait at a node without a quorum would hide that another node has one again.
            turn = min(wait, SEARCH_INTERVAL) if is_provisional or self._offline.node is not None else wait
            body = {"worker": worker, "host": host, "lease_ms": round(lease * 1000), "wait_ms": round(turn * 1000)}
            return Request.of("POST", f"{self._path}/claim", body, undo=lambda it: _return(task_of(it)))

        while True:
            route = self._offline.route_of_claim()
            claim = await route.insist(request_of, wait + self._nodes.timeout, on_failure=on_failure)
            self._warn_of_drain(worker, claim.get("drained"))
            if claim["task"] or turn == wait:
                return task_of(claim)
            wait -= turn

    def _warn_of_drain(self, worker: str, reason: str | None) -> None:
        if not reason:
            self._drained.discard(worker)
        elif worker not in self._drained:
            self._drained.add(worker)
            log.warning("%s", reason)


def check_handler(handler: Callable[..., Any]) -> None:
    """Such a mistake would otherwise fail each task of the queue."""
    try:
        # Some built-in functions have no signature.
        with suppress(ValueError):
            inspect.signature(handler).bind(None)
    except TypeError as error:
        raise TypeError(f"the handler must be a function that takes the task as its only argument: {error}") from None


class _Attempt:
    """`run` calls the handler. Meanwhile `keep` renews the lease, and then reports the outcome."""

    def __init__(self, handler: Handler, idle: Flag[None], stop: Flag[None]) -> None:
        self._handler, self._idle, self._stop, self._outcome, self._is_stopped = handler, idle, stop, Flag[Any](), True

    async def run(self, task: AsyncTask | None) -> None:
        if not task:
            return

        def call() -> Any:
            task._lease.hand_over()
            return self._handler(task)

        try:
            with suppress(LeaseEnded), task._lease.guarding(self._stop):
                await task._nodes.driver.handle(call, self._outcome, task._lease.stop)
            if isinstance(error := self._outcome.error, WrongHandler):
                raise error
            if error is not None:
                is_killed = any(getattr(it, "returncode", None) in STOP_CODES for it in (error, error.__context__))
                await task._nodes.driver.wait(self._idle, seconds=SIGNAL_LAG_MAX if is_killed else SIGNAL_LAG)
            self._is_stopped = bool(self._idle)
        except BaseException:
            self._stop.set()
            raise

    async def keep(self, task: AsyncTask | None, holding: Holding[AsyncTask | None]) -> None:
        if not task:
            return
        await task._lease.keep(holding.ready, holding.left)
        # A node accepts a report until another worker has the task, so also after the end of the lease.
        try:
            if not self._stop:
                with task._nodes.driver.until(self._stop):
                    return await self._report(task, inf)
            with task._nodes.driver.until(seconds=min(max(task._lease.until(1), RELEASE_MAX), task._nodes.timeout)):
                return await self._report(task, FLUSH_TIME)
            raise Unavailable("the worker stops")
        except FolkmootError as error:
            log.warning("lost the task %s, so it may run again: %s", task.id, error)

    async def _report(self, task: AsyncTask, flush_time: float) -> None:
        lease, error = task._lease, self._outcome.error
        if task._is_reported:
            return
        if isinstance(error, WrongHandler) and error.results:
            return await _complete(task, flush_time, *error.results)
        loss = lease.stop.result() if lease.stop else None
        if self._outcome and error is None:
            # A handler that was told to stop may have returned early. Only a result shows that it has finished.
            if not (loss and lease.is_heeded) or (self._outcome.result() is not None and not lease.is_cancelled):
                return await _complete(task, flush_time, self._outcome.result())
        if lease.is_cancelled or self._is_stopped or not self._outcome:
            return await task.give_back(cancelled=lease.is_cancelled)
        log.warning("attempt %d of the task %s failed", task.attempt, task.id, exc_info=loss or error)
        await task.fail(_describe(loss or error))


async def _complete(task: AsyncTask, flush_time: float, result: Any) -> None:
    """If the result cannot be stored, the task fails for good. Another attempt would only repeat the work."""
    # A task that is done never runs again, so its writes must arrive first.
    if not await task._lease.flush(flush_time):
        log.warning("giving the task %s back, because the worker stops before its writes are sent", task.id)
        return await task._report("DELETE", "claim", None)
    try:
        encode(result)
    except Exception as error:
        cause = _describe(error)
    else:
        try:
            return await task._report("POST", "complete", None, result=result)
        except Refused as error:
            if error.status not in (400, 413, 422):
                raise
            cause = str(error)
    log.warning("cannot store the result of the task %s: %s", task.id, cause)
    await task.fail(f"the work is done, but its result cannot be stored: {cause}", retry=False)


async def _return(task: AsyncTask | None) -> None:
    """Gives back a task whose claimant has stopped waiting."""
    if task:
        with suppress(FolkmootError), task._nodes.driver.until(seconds=RELEASE_MAX):
            return await task.give_back()
        log.warning("could not give the task %s back: it returns to its queue when its lease has ended", task.id)


def _describe(error: BaseException | None) -> str:
    try:
        return repr(error)
    except Exception:
        return type(error).__name__
