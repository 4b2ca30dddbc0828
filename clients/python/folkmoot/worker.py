"""The loop of a worker."""

import inspect
import signal
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any

from .drivers import Flag, Work, watching
from .errors import FolkmootError, LeaseEnded, Refused, Unavailable, WrongHandler
from .leases import Holding
from .nodes import RELEASE_MAX
from .request import encode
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
    """Has one claim under way at a time. The node answers it when a task fits, so free capacity costs no requests."""

    def __init__(
        self, writes: Writes, claim: Work[AsyncTask | None], handler: Handler, concurrency: int | None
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
        self._running = dict[Flag[None], AsyncTask]()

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
            self._running = {job: task for job, task in self._running.items() if not job or job.error}
            if self._idle or self._is_full():
                await self._nodes.driver.wait(self._idle, *self._running)
                continue
            try:
                await self._take_next()
            except FolkmootError:
                if not self._withdrawal:
                    raise
        for job in self._running:
            await self._nodes.driver.join(job)

    def _is_full(self) -> bool:
        # The node frees the resources of an attempt with its lease, even if the handler has not stopped yet.
        is_overdue = any(_must_stop(task) for task in self._running.values())
        return is_overdue or len(self._running) >= (self._concurrency or RUNNING_MAX)

    async def _take_next(self) -> None:
        attempt = _Attempt(self._handler, self._idle, self._stop)
        holding = Holding(self._nodes, self._claim, attempt.keep, self._withdrawal)
        try:
            task = await holding.enter(inf)
            if task and self._runs_beside(task):
                task._lease.stop.then(lambda: self._withdrawal.set() if _must_stop(task) else None)
                self._running[self._nodes.driver.branch(partial(self._finish, attempt, holding, task))] = task
                return
            await attempt.run(task)
            await holding.leave()
        except BaseException:
            await holding.leave(2 * RELEASE_MAX)
            raise

    def _runs_beside(self, task: AsyncTask) -> bool:
        """No capacity limits the tasks that need nothing. So by default, the loop runs such a task itself."""
        return bool(task.requires.get("needs")) if self._concurrency is None else self._concurrency > 1

    async def _finish(self, attempt: "_Attempt", holding: Holding[AsyncTask | None], task: AsyncTask) -> None:
        try:
            await attempt.run(task)
            await holding.leave()
        except BaseException:
            self._stop.set()
            await holding.leave(2 * RELEASE_MAX)
            raise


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

    def __init__(self, handler: Handler, idle: Flag[None], stop: Flag[None]) -> None:
        self._handler, self._idle, self._stop, self._outcome, self._is_stopped = handler, idle, stop, Flag[Any](), True
        self._overrun: LeaseEnded | None = None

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
        # The outcome must not depend on whether the language could stop the handler.
        if self._overrun and not lease.is_cancelled:
            log.warning("attempt %d of the task %s failed: %s", task.attempt, task.id, self._overrun)
            return await task.fail(str(self._overrun))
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


def _describe(error: BaseException | None) -> str:
    try:
        return repr(error)
    except Exception:
        return type(error).__name__
