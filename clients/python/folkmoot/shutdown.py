"""Keeps leases alive while a program cancels all its tasks, or leaves the `async with` block of its client."""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Any

from .errors import Unavailable

# The time limit for releasing a lease, in seconds. If the release fails, the lease expires by itself.
RELEASE_MAX = 5.0

Work = Callable[[], Coroutine[Any, Any, None]]


class Restarting:
    """Runs `work` until it ends, or until `stop`. If anybody else cancels it, it starts again.

    At its end, `asyncio.run` cancels all tasks, also shielded ones. A handler still needs its lease for its cleanup.
    """

    def __init__(self, work: Work) -> None:
        self.ended: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        self._work, self._is_stopped = work, False
        self._start()

    def stop(self) -> asyncio.Task[None]:
        self._is_stopped = True
        self._task.cancel()
        return self._task

    def _start(self) -> None:
        self._task = asyncio.create_task(self._work())
        self._task.add_done_callback(self._on_end)

    def _on_end(self, task: asyncio.Task[None]) -> None:
        # A signal handler can raise `SystemExit` inside any task. That is no failure of the work.
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if isinstance(error, Exception | None):
            self.ended.set_result(error)
        elif not self._is_stopped:
            self._start()


class Holders:
    """The running calls that hold a lease. The client must stay open until these calls end."""

    def __init__(self) -> None:
        self.is_closing = False
        self._stops: list[asyncio.Future[None]] = []
        self._idle = asyncio.Event()
        self._jobs: set[Restarting] = set()
        self._close: Work | None = None
        self._closing: asyncio.Task[None] | None = None

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[asyncio.Future[None]]:
        """Yields a future that is done when the holder must stop."""
        stop = self._enter()
        try:
            yield stop
        finally:
            if closing := self._leave(stop):
                await closing

    async def finish(self, work: Work, patience: float = RELEASE_MAX, is_awaited: bool = True) -> None:
        """Runs `work` to its end, whoever is cancelled.

        The caller waits for at most `patience` seconds if it is cancelled, or if `is_awaited` is false.
        """
        stop, job, caller = self._enter(), Restarting(work), asyncio.current_task()
        self._jobs.add(job)
        job.ended.add_done_callback(lambda _: self._jobs.remove(job))
        job.ended.add_done_callback(lambda _: self._leave(stop))
        try:
            if is_awaited and caller and not caller.cancelling():
                await asyncio.wait([job.ended])
                if error := job.ended.result():
                    raise error
        finally:
            if not job.ended.done():
                await asyncio.wait([job.ended], timeout=patience)

    async def settle(self, seconds: float) -> None:
        """Waits for the work of `finish` that cancelled callers have left behind."""
        if self._jobs:
            await asyncio.wait([job.ended for job in self._jobs], timeout=seconds)

    async def stop(self, seconds: float) -> None:
        """Tells the holders to stop, and waits for them for at most `seconds`."""
        self.is_closing = True
        for stop in self._stops:
            fire(stop)
        if self._stops and seconds:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._idle.wait()

    async def close_after_last(self, close: Work) -> None:
        """Calls `close` now if there is no holder. Otherwise the last holder calls it."""
        if self._stops:
            self._close = close
        else:
            await close()

    def _enter(self) -> asyncio.Future[None]:
        stop = asyncio.get_running_loop().create_future()
        if self.is_closing:
            fire(stop)
        self._stops.append(stop)
        self._idle.clear()
        return stop

    def _leave(self, stop: asyncio.Future[None]) -> asyncio.Task[None] | None:
        """Returns the task that closes the client, if this was the last holder of a client that must close."""
        self._stops.remove(stop)
        if self._stops:
            return None
        self._idle.set()
        close, self._close = self._close, None
        if not close:
            return None
        self._closing = asyncio.create_task(close())
        return self._closing


def fire(event: asyncio.Future[None]) -> None:
    if not event.done():
        event.set_result(None)


@asynccontextmanager
async def until(stop: asyncio.Future[None], grace: Callable[[], float] = float) -> AsyncIterator[None]:
    """Cancels the block `grace` seconds after `stop` is done, and raises `Unavailable`."""
    is_running = True

    def end(_: object) -> None:
        if is_running:
            limit.reschedule(stop.get_loop().time() + grace())

    try:
        async with asyncio.timeout(None) as limit:
            stop.add_done_callback(end)
            yield
    except TimeoutError:
        raise Unavailable("the client is closing") from None
    finally:
        is_running = False
        stop.remove_done_callback(end)
