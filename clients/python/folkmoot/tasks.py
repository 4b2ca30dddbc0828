"""Task queues, and the loop of a worker."""

import asyncio
import inspect
import os
import socket
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any

from . import leases
from .errors import FolkmootError, LeaseEnded, Refused, Unavailable, WrongHandler, is_temporary
from .nodes import Nodes
from .request import Request, encode, segment
from .retry import log
from .shutdown import RELEASE_MAX, fire, until
from .signals import await_other_workers, delaying_sigterm, is_signalled
from .writes import Writes

# The longest time that a node waits for a task, in seconds.
CLAIM_WAIT_MAX = 30.0
# A worker reports at most this many characters of an error. Each takes up to 4 bytes.
ERROR_LEN_MAX = 1_000
# After SIGTERM, a handler has this many seconds to finish. Docker kills a program after 10 s.
FINISH_TIME = 5.0
# A worker that stops waits this many seconds for the queued writes.
FLUSH_TIME = 2.0


class AsyncTask:
    """A task that this worker has claimed. Pass `token` to every system that the work writes to."""

    def __init__(self, nodes: Nodes, writes: Writes, claim: dict[str, Any], lease: float, asked: float) -> None:
        self.id: str = claim["task"]["id"]
        self.payload: Any = claim["task"]["payload"]
        self.attempt: int = claim["task"]["attempt"]
        self.token: int = claim["token"]
        self._nodes, self._writes, self._path = nodes, writes, f"/v1/tasks/{segment(self.id)}"
        self._lease = leases.Lease(nodes, f"{self._path}/claim", self.token, lease, LeaseEnded, asked)
        self._is_reported = False

    async def progress(self, progress: Any) -> None:
        """Reports any JSON value. The client drops the report if no node accepts it within a third of the lease."""
        seconds = min(self._lease.until(1), self._lease.length / 3)
        try:
            await self._call("POST", "progress", {"progress": progress}, seconds)
        except FolkmootError as error:
            if not is_temporary(error):
                raise
            log.warning("dropped a progress report: %s", error)

    async def renew(self) -> bool:
        """Renews the lease. Returns True if somebody has cancelled the task."""
        return await self._lease.renew()

    async def complete(self, result: Any = None) -> None:
        """Waits for the queued writes, and reports that the task is done. Tries until a node accepts or refuses it."""
        await self._await_writes()
        await self._report_done(result)

    async def fail(self, error: str, *, retry: bool = True) -> None:
        """Ends this attempt. With `retry`, the task returns to its queue if it has attempts left."""
        # A node refuses a lone surrogate. Python puts one into a file name that is not UTF-8.
        error = error[:ERROR_LEN_MAX].encode(errors="replace").decode()
        await self._report("POST", "fail", {"token": self.token, "error": error, "retry": retry})

    async def give_back(self, *, cancelled: bool = False) -> None:
        """Returns the task to its queue, and the attempt does not count. With `cancelled`, the task ends instead."""
        await self._report("DELETE", "claim", {"token": self.token, "cancelled": cancelled})

    async def _await_writes(self) -> None:
        """A report skips the write queue. A task that is done never runs again, so its writes must arrive first."""
        if len(self._writes):
            await self._lease.keep_during(self._writes.flush())
        if self._writes.is_closed:
            raise Unavailable("the client is closed")

    async def _report_done(self, result: Any) -> None:
        await self._report("POST", "complete", {"token": self.token, "result": result})

    async def _report(self, method: str, action: str, body: Any) -> None:
        await self._call(method, action, body)
        self._is_reported = True

    async def _call(self, method: str, action: str, body: Any, seconds: float | None = None) -> Any:
        # A node that hangs must leave enough of the lease to ask another node.
        timeout = min(self._nodes.timeout, max(self._lease.length / 4, 1.0))
        request = Request.of(method, f"{self._path}/{action}", body)
        return await self._nodes.insist(request, timeout, seconds, self._lease.length / 10, is_patient=seconds is None)


Handler = Callable[[AsyncTask], Awaitable[Any]]


class AsyncQueue:
    """A queue of tasks. `AsyncClient.queue` returns one."""

    def __init__(self, nodes: Nodes, writes: Writes, name: str) -> None:
        self._nodes, self._writes, self._path = nodes, writes, f"/v1/queues/{segment(name)}"
        self._drained: set[str] = set()

    def push(
        self,
        payload: Any,
        *,
        priority: int | None = None,
        max_attempts: int | None = None,
        backoff: float | None = None,
        delay: float | None = None,
    ) -> asyncio.Future[str]:
        """Adds a task, and returns its id. The write is queued like any other.

        `backoff` is the pause before the second attempt, and `delay` is the pause before the first, in seconds.
        """
        backoff_ms, delay_ms = (None if seconds is None else round(seconds * 1000) for seconds in (backoff, delay))
        options = {"priority": priority, "max_attempts": max_attempts, "backoff_ms": backoff_ms, "delay_ms": delay_ms}
        options = {name: value for name, value in options.items() if value is not None}
        request = Request.of("POST", self._path, {"payload": payload, **options})
        return self._writes.add(request, lambda body: str(body["id"]))

    async def claim(
        self, *, worker: str | None = None, lease: float = 30, wait: float = CLAIM_WAIT_MAX
    ) -> AsyncTask | None:
        """Waits for a node with a quorum, and then up to `wait` seconds for a task. You must renew its lease.

        A drained worker gets no task. The default name is `HOST-PID`. A drain of the host also drains its workers.
        """
        host = socket.gethostname()
        worker = worker or f"{host}-{os.getpid()}"
        body = {"worker": worker, "host": host, "lease_ms": round(lease * 1000), "wait_ms": round(wait * 1000)}
        asked = leases.now()

        async def undo(claim: Any) -> None:
            if claim and claim["task"]:
                await return_task(AsyncTask(self._nodes, self._writes, claim, lease, asked))

        request = Request.of("POST", f"{self._path}/claim", body)._replace(undo=undo)
        claim = await self._nodes.insist(request, wait + self._nodes.timeout)
        if not claim.get("drained"):
            self._drained.discard(worker)
        elif worker not in self._drained:
            self._drained.add(worker)
            log.warning("%s", claim["drained"])
        return AsyncTask(self._nodes, self._writes, claim, lease, asked) if claim["task"] else None

    async def work(self, handler: Handler, *, worker: str | None = None, lease: float = 30) -> None:
        """Runs `handler` for one task at a time, and renews the lease meanwhile.

        The value that the handler returns completes the task. An exception fails the attempt. The handler is
        cancelled if the task is cancelled or the lease is lost. It must not block the event loop. Its threads must
        call `check_lease`.

        The worker stops if you cancel it or close the client, at the end of `async with`, and 5 s after SIGTERM. It
        then cancels the handler, and gives the task back. That attempt does not count.
        """
        check_handler(handler)
        loop, holders = asyncio.get_running_loop(), self._nodes.holders
        async with holders.hold() as stop:
            # The worker claims tasks until this future is done. Its handler runs until `stop` is done.
            idle = loop.create_future()
            stop.add_done_callback(lambda _: fire(idle))

            def on_sigterm() -> None:
                loop.call_later(0 if idle.done() else FINISH_TIME, fire, stop)
                fire(idle)

            with delaying_sigterm(lambda: loop.is_closed() or loop.call_soon_threadsafe(on_sigterm)):
                while not (idle.done() or stop.done()):
                    if task := await self._claim_until(idle, worker, lease):
                        await _work_on(task, handler, stop)
                await holders.settle(RELEASE_MAX)
                if is_signalled():
                    await self._flush_before_exit()
        await await_other_workers()

    async def _flush_before_exit(self) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(FLUSH_TIME):
                await self._writes.flush()
        if count := len(self._writes):
            log.warning("%d writes are still queued: the signal will drop them", count)

    async def _claim_until(self, end: asyncio.Future[None], worker: str | None, lease: float) -> AsyncTask | None:
        try:
            async with until(end):
                return await self.claim(worker=worker, lease=lease)
        except FolkmootError:
            if end.done() or self._nodes.is_closed:
                return None
            raise


def check_handler(handler: Callable[..., Any]) -> None:
    """Such a mistake would otherwise fail each task of the queue."""
    try:
        # Some built-in functions have no signature.
        with suppress(ValueError):
            inspect.signature(handler).bind(None)
    except TypeError as error:
        raise TypeError(f"the handler must be a function that takes the task as its only argument: {error}") from None


async def _work_on(task: AsyncTask, handler: Handler, stop: asyncio.Future[None]) -> None:
    loss = None
    try:
        await task._lease.guard(lambda: handler(task), stop)
    except LeaseEnded as error:
        loss = error
    except asyncio.CancelledError:
        fire(stop)
        raise
    finally:
        try:
            await task._nodes.holders.finish(partial(_report, task, loss, stop, stop.done()))
        except asyncio.CancelledError:
            fire(stop)
            raise
    working = task._lease.working
    if working and not working.cancelled() and isinstance(mistake := working.exception(), WrongHandler):
        raise mistake


async def _report(task: AsyncTask, loss: LeaseEnded | None, stop: asyncio.Future[None], is_stopped: bool) -> None:
    """A node accepts a report until another worker has the task, so also after the end of the lease."""
    try:
        async with until(stop, lambda: min(max(task._lease.until(1), RELEASE_MAX), task._nodes.timeout)):
            if not task._is_reported:
                await _report_outcome(task, loss, stop, is_stopped)
    except FolkmootError as error:
        log.warning("lost the task %s, so it may run again: %s", task.id, error)


async def _report_outcome(
    task: AsyncTask, loss: LeaseEnded | None, stop: asyncio.Future[None], is_stopped: bool
) -> None:
    lease, working = task._lease, task._lease.working
    if not (working and working.done()):
        return await task.give_back(cancelled=lease.is_cancelled)
    error = asyncio.CancelledError() if working.cancelled() else working.exception()
    if isinstance(error, WrongHandler):
        return await (_complete(task, stop, *error.results) if error.results else task.give_back())
    # A handler that was told to stop may have returned early. Only a result shows that it has finished.
    is_interrupted = lease.has_interrupted and (is_stopped or loss or lease.is_cancelled)
    if not error and (not is_interrupted or (working.result() is not None and not lease.is_cancelled)):
        return await _complete(task, stop, working.result())
    if lease.is_cancelled or is_stopped:
        return await task.give_back(cancelled=lease.is_cancelled)
    log.warning("attempt %d of the task %s failed", task.attempt, task.id, exc_info=loss or error)
    await task.fail(_describe(loss or error))


async def _complete(task: AsyncTask, stop: asyncio.Future[None], result: Any) -> None:
    """If the result cannot be stored, the task fails for good. Another attempt would only repeat the work."""
    try:
        async with until(stop, lambda: FLUSH_TIME):
            await task._await_writes()
    except Unavailable:
        log.warning("giving the task %s back, because the worker stops before its writes are sent", task.id)
        return await task.give_back()
    try:
        encode(result)
    except Exception as error:
        cause = _describe(error)
    else:
        try:
            return await task._report_done(result)
        except Refused as error:
            if error.status not in (400, 413, 422):
                raise
            cause = str(error)
    log.warning("cannot store the result of the task %s: %s", task.id, cause)
    await task.fail(f"the work is done, but its result cannot be stored: {cause}", retry=False)


async def return_task(task: AsyncTask) -> None:
    """Gives back a task whose claimant has stopped waiting."""
    try:
        async with asyncio.timeout(RELEASE_MAX):
            await task.give_back()
    except (FolkmootError, TimeoutError):
        log.warning("could not give the task %s back: it returns to its queue when its lease has ended", task.id)


def _describe(error: BaseException | None) -> str:
    try:
        return repr(error)
    except Exception:
        return type(error).__name__
