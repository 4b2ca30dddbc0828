"""Keeps leases alive while a program cancels all its tasks, or leaves the `async with` block of its client."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from typing import Any


class Restarting:
    """Runs `work` until it fails, or until `stop`. If anybody else cancels it, it starts again.

    At its end, `asyncio.run` cancels all tasks, also shielded ones. A handler still needs its lease for its cleanup.
    """

    def __init__(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        self.failure: asyncio.Future[Exception] = asyncio.get_running_loop().create_future()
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
        if isinstance(error, Exception):
            self.failure.set_result(error)
        elif error and not self._is_stopped:
            self._start()


class Holders:
    """The running calls that hold a lease. The client must stay open until these calls end."""

    def __init__(self) -> None:
        self.is_closing = False
        self._stops: list[asyncio.Future[None]] = []
        self._idle = asyncio.Event()
        self._close: Callable[[], Awaitable[None]] | None = None

    @asynccontextmanager
    async def hold(self) -> AsyncIterator[asyncio.Future[None]]:
        """Yields a future that is done when the holder must stop."""
        stop = asyncio.get_running_loop().create_future()
        if self.is_closing:
            stop.set_result(None)
        self._stops.append(stop)
        self._idle.clear()
        try:
            yield stop
        finally:
            self._stops.remove(stop)
            if not self._stops:
                self._idle.set()
                if self._close:
                    await self._close()

    async def stop(self, seconds: float) -> None:
        """Tells the holders to stop, and waits for them for at most `seconds`."""
        self.is_closing = True
        for stop in self._stops:
            if not stop.done():
                stop.set_result(None)
        if self._stops:
            with suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._idle.wait()

    async def close_after_last(self, close: Callable[[], Awaitable[None]]) -> None:
        """Calls `close` now if there is no holder. Otherwise the last holder calls it."""
        self._close = close
        if not self._stops:
            await close()
