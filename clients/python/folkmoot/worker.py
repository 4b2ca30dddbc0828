"""The loop of a worker."""

import inspect
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any

from .claims import return_unused
from .drivers import Flag, Work, watching
from .errors import FolkmootError, LeaseEnded, Refused, Unavailable, WrongHandler
from .leases import Holding
from .nodes import RELEASE_MAX, Nodes
from .request import encode
from .resources import Object
from .session import log
from .signals import awaits_workers, delaying_sigterm, is_signalled
from .tasks import FLUSH_TIME, AsyncTask
from .writes import Writes

# After SIGTERM, a handler has this many seconds to finish. Docker kills a program after 10 s.
FINISH_TIME = 5.0
# A service stops its processes one by one. So after a failure, a worker waits this many seconds for its own signal.
# It waits longer if the error has the exit code of a process that was told to stop.
SIGNAL_LAG, SIGNAL_LAG_MAX = 0.05, 2.0
STOP_CODES = [code for number in (signal.SIGTERM, signal.SIGINT) for code in (-number, 128 + number)]
# Without a `concurrency`, a worker runs at most this many tasks, however little they need. Each may take threads.
RUNNING_MAX = 512

Handler = Callable[[AsyncTask], Awaitable[Any]]


class Worker:
    """Has one waiting claim at a time. The node answers it when a task fits, so free capacity costs no requests.

    While the queue has more tasks, each report takes the next one with `next_claim`, so a task costs one request.
    """

    def __init__(
        self,
        writes: Writes,
        claim: Work[AsyncTask | None],
        next_claim: Object,
        handler: Handler,
        concurrency: int | None,
    ) -> None:
        if concurrency is not None and concurrency < 1:
            raise ValueError(f"`concurrency` must be 1 or more, and not {concurrency}")
        self._nodes, self._writes, self._claim = writes.nodes, writes, claim
        self._handler, self._concurrency = handler, concurrency
        # The worker claims tasks until `idle` is set. Its handlers run until `stop` is set.
        self._idle, self._stop = Flag[None](), Flag[None]()
        # Ends the claim that is under way.
        self._withdrawal = Flag[None]()
        # The attempts that run beside the loop. One that has raised an error stays.
        self._running = list[Flag[None]]()
        # The tasks that they have now.
        self._beside = set[AsyncTask]()
        self._spares = _Spares(self._nodes, next_claim, self._takes_tasks)

    async def run(self) -> None:
        nodes, idle, stop = self._nodes, self._idle, self._stop
        stop.then(idle.set)
        idle.then(lambda: self._withdrawal.set())
        with delaying_sigterm(lambda: (stop if idle else idle).set()), watching((nodes.closing,), stop.set):
            try:
                nodes.driver.spawn(self._stop_later, is_lasting=True)
                await self._serve()
            except FolkmootError:
                if not idle:
                    raise
            finally:
                stop.set()
                for job in self._running:
                    await nodes.driver.wait(job)
                await self._spares.give_all_back()
            await nodes.settle(RELEASE_MAX)
            if is_signalled() and not await self._writes.flush(FLUSH_TIME):
                log.warning("%d writes are still queued: the signal will drop them", len(self._writes))
        # The last worker ends the program. The caller of an idle one would close the client of the busy ones.
        while awaits_workers():
            await nodes.driver.wait(seconds=SIGNAL_LAG)

    async def _stop_later(self) -> None:
        await self._nodes.driver.wait(self._idle)
        await self._nodes.driver.wait(self._stop, seconds=FINISH_TIME)
        self._stop.set()

    async def _serve(self) -> None:
        while not self._idle:
            self._withdrawal = Flag()
            self._running = [job for job in self._running if not job or job.error]
            if not self._takes_tasks() or len(self._running) >= (self._concurrency or RUNNING_MAX):
                await self._nodes.driver.wait(self._idle, *self._running)
                continue
            try:
                await self._take_next()
            except FolkmootError:
                if not self._withdrawal:
                    raise
        for job in self._running:
            await self._nodes.driver.join(job)

    def _takes_tasks(self) -> bool:
        # The node frees the resources of an attempt with its lease, even if the handler has not stopped yet.
        return not self._idle and not any(map(_must_stop, self._beside.copy()))

    async def _take_next(self) -> None:
        """Claims a task. Runs it and those that follow from its report, unless they belong beside the loop."""
        attempt: _Attempt | None = self._new_attempt(self._claim, self._withdrawal)
        while attempt:
            try:
                task = await attempt.holding.enter(inf)
                if task and self._runs_beside(task):
                    self._watch(task)
                    self._running.append(self._nodes.driver.branch(partial(self._finish, attempt, task)))
                    return
                await attempt.run(task)
                await attempt.holding.leave()
            except BaseException:
                await attempt.holding.leave(2 * RELEASE_MAX)
                raise
            attempt = self._attempt_after(attempt)

    def _runs_beside(self, task: AsyncTask) -> bool:
        """No capacity limits the tasks that need nothing. So by default, the loop runs such a task itself."""
        return bool(task.requires.get("needs")) if self._concurrency is None else self._concurrency > 1

    async def _finish(self, attempt: "_Attempt", task: AsyncTask | None) -> None:
        """Runs a task beside the loop, and then those that follow from its report."""
        try:
            while True:
                await attempt.run(task)
                await attempt.holding.leave()
                self._beside.difference_update([task])
                if not (following := self._attempt_after(attempt)):
                    return
                attempt = following
                if task := await attempt.holding.enter(inf):
                    self._watch(task)
        except BaseException:
            self._stop.set()
            await attempt.holding.leave(2 * RELEASE_MAX)
            raise

    def _watch(self, task: AsyncTask) -> None:
        """Takes no new task from the moment at which the handler of this one must stop."""
        self._beside.add(task)
        task._lease.stop.then(lambda: self._withdrawal.set() if _must_stop(task) else None)

    def _new_attempt(self, claim: Work[AsyncTask | None], withdrawal: Flag[None]) -> "_Attempt":
        return _Attempt(self._nodes, claim, withdrawal, self._handler, self._idle, self._stop, self._spares)

    def _attempt_after(self, last: "_Attempt") -> "_Attempt | None":
        # The task is here already, so there is no wait to withdraw.
        return self._new_attempt(partial(self._spares.take, last), Flag()) if last in self._spares.tasks else None


class _Spares:
    """The tasks that reports have claimed, until their attempts begin. Whoever removes one is responsible for it."""

    def __init__(self, nodes: Nodes, claim: Object, is_wanted: Callable[[], bool]) -> None:
        self._nodes, self._claim, self._is_wanted = nodes, claim, is_wanted
        # Each task is under the attempt whose report has claimed it.
        self.tasks = dict[_Attempt, AsyncTask]()

    def claim_after(self, task: AsyncTask) -> Object | None:
        """The claim for the report of this task. The resources that a task frees are for the claim that waits."""
        return self._claim if self._is_wanted() and not task.requires.get("needs") else None

    async def add(self, last: "_Attempt", task: AsyncTask) -> None:
        # Check only afterwards. A worker that ends at this moment then either finds the task, or is noticed here.
        self.tasks[last] = task
        if not self._is_wanted():
            await self._give_back(last)

    async def take(self, last: "_Attempt") -> AsyncTask | None:
        if not self._is_wanted():
            await self._give_back(last)
        return self.tasks.pop(last, None)

    async def give_all_back(self) -> None:
        for last in self.tasks.copy():
            await self._give_back(last)

    async def _give_back(self, last: "_Attempt") -> None:
        if task := self.tasks.pop(last, None):
            await self._nodes.driver.wait(self._nodes.hold(partial(return_unused, task), undoes=True))


def _must_stop(task: AsyncTask) -> bool:
    return bool(task._lease.stop and task._lease.stop.result())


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

    def __init__(
        self,
        nodes: Nodes,
        claim: Work[AsyncTask | None],
        withdrawal: Flag[None],
        handler: Handler,
        idle: Flag[None],
        stop: Flag[None],
        spares: _Spares,
    ) -> None:
        self.holding, self._spares = Holding(nodes, claim, self.keep, withdrawal), spares
        self._handler, self._idle, self._stop, self._outcome, self._is_stopped = handler, idle, stop, Flag[Any](), True
        self._overrun: LeaseEnded | None = None
        self._next_claim: Object | None = None

    async def run(self, task: AsyncTask | None) -> None:
        if not task:
            return

        def call() -> Any:
            task._lease.hand_over()
            return self._handler(task)

        try:
            with suppress(LeaseEnded), task._lease.guarding(self._stop):
                await task._nodes.driver.handle(call, self._outcome, task._lease.stop)
            self._overrun = task._lease.overrun()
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
        try:
            if following := await self._report_in_time(task):
                await self._spares.add(self, following)
        except FolkmootError as error:
            log.warning("lost the task %s, so it may run again: %s", task.id, error)

    async def _report_in_time(self, task: AsyncTask) -> AsyncTask | None:
        """A node accepts a report until another worker has the task, so also after the end of the lease."""
        if not self._stop:
            with task._nodes.driver.until(self._stop):
                return await self._report(task, inf)
        with task._nodes.driver.until(seconds=min(max(task._lease.until(1), RELEASE_MAX), task._nodes.timeout)):
            return await self._report(task, FLUSH_TIME)
        raise Unavailable("the worker stops")

    async def _report(self, task: AsyncTask, flush_time: float) -> AsyncTask | None:
        """Returns the task that the report has claimed, if any."""
        lease, error = task._lease, self._outcome.error
        if task._is_reported:
            return None
        if isinstance(error, WrongHandler) and error.results:
            return await self._complete(task, flush_time, *error.results)
        loss = lease.stop.result() if lease.stop else None
        # The outcome must not depend on whether the language could stop the handler.
        if self._overrun and not lease.is_cancelled:
            log.warning("attempt %d of the task %s failed: %s", task.attempt, task.id, self._overrun)
            return await task._fail(str(self._overrun), True, self._claim_after(task))
        if self._outcome and error is None:
            # A handler that was told to stop may have returned early. Only a result shows that it has finished.
            if not (loss and lease.is_heeded) or (self._outcome.result() is not None and not lease.is_cancelled):
                return await self._complete(task, flush_time, self._outcome.result())
        if lease.is_cancelled or self._is_stopped or not self._outcome:
            await task.give_back(cancelled=lease.is_cancelled)
            return None
        if loss:
            # A laptop that wakes up often finds its task gone. A traceback would look like a bug in the handler.
            log.warning("attempt %d of the task %s has stopped: %s", task.attempt, task.id, loss)
        else:
            log.warning("attempt %d of the task %s failed", task.attempt, task.id, exc_info=error)
        return await task._fail(_describe(loss or error), True, self._claim_after(task))

    async def _complete(self, task: AsyncTask, flush_time: float, result: Any) -> AsyncTask | None:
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
                return await task._report("POST", "complete", None, self._claim_after(task), result=result)
            except Refused as error:
                if error.status not in (400, 413, 422):
                    raise
                cause = str(error)
        log.warning("cannot store the result of the task %s: %s", task.id, cause)
        why = f"the work is done, but its result cannot be stored: {cause}"
        return await task._fail(why, False, self._claim_after(task))

    def _claim_after(self, task: AsyncTask) -> Object | None:
        """A report that a stop has interrupted may have claimed a task. Only a repeat with the claim tells which."""
        self._next_claim = self._next_claim or self._spares.claim_after(task)
        return self._next_claim


def _describe(error: BaseException | None) -> str:
    try:
        return repr(error)
    except Exception:
        return type(error).__name__
