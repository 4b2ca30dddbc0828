"""The clock of leases, and the handler that runs under a lease."""

import asyncio
import contextvars
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from typing import Any, Generic, TypeVar

from .errors import LeaseEnded

# Timers stop while the host is suspended. So `sleep_until` reads the clock at least this often, in seconds.
LOOK = 0.1

T = TypeVar("T")

# `asyncio.to_thread` copies this variable to its thread.
_check: contextvars.ContextVar[Callable[[], None]] = contextvars.ContextVar("folkmoot_lease")


def check_lease() -> None:
    """Raises `LeaseEnded` if the handler of this lock or task has lost its lease, was cancelled, or has ended.

    Python cannot cancel a thread. So call this before each step of the work in `asyncio.to_thread`. It does not block.
    """
    if (check := _check.get(None)) is None:
        raise RuntimeError("call `check_lease` in the handler of a lock or task, or in its `asyncio.to_thread`")
    check()


class Work(Generic[T]):
    """Runs a handler. `check` raises if its lease has ended, and must be safe to call from any thread."""

    def __init__(self, handler: Coroutine[Any, Any, T], check: Callable[[], None]) -> None:
        self._check_time, self._stopped = check, threading.Event()
        context = contextvars.copy_context()
        context.run(_check.set, self._check)
        self.task = asyncio.create_task(handler, context=context)

    def stop(self) -> None:
        """Cancels the handler, and tells its threads to stop. Also call this after the handler has ended."""
        self._stopped.set()
        self.task.cancel()

    def _check(self) -> None:
        # The thread reads the clock itself, because the event loop may be late or blocked.
        self._check_time()
        if self._stopped.is_set():
            raise LeaseEnded("the handler was cancelled or has ended")


def now() -> float:
    """A monotonic clock that includes the time in which the host was suspended."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    # On macOS, `time.monotonic` stops during a suspend, but this clock does not.
    if sys.platform == "darwin":
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.monotonic()


async def sleep_until(left: Callable[[], float]) -> None:
    """Waits until `left` returns 0 or less."""
    while (seconds := left()) > 0:
        await asyncio.sleep(min(seconds, LOOK))
