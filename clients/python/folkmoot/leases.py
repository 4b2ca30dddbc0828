"""Keeps the lease of a lock or task while its handler runs."""

import asyncio
import contextvars
import inspect
import math
import sys
import threading
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

from .errors import FolkmootError, LeaseEnded, WrongHandler
from .nodes import Nodes
from .request import Request
from .shutdown import RELEASE_MAX, Restarting

# The client renews the lease when this share of it has passed.
RENEW = 1 / 3
# The handler must stop when this share of the lease has passed. It can clean up in the remaining time.
STOP = 4 / 5
# The time limit of one decision, in seconds. A node waits 5 s for the voters, and then answers with an error.
DECISION_TIME = 6.0
# Timers stop while the host is suspended. So a lease reads the clock at least this often, in seconds.
LOOK = 0.1

T = TypeVar("T")
Check = Callable[[], None]

# `asyncio.to_thread` copies this variable to its thread.
current = contextvars.ContextVar[Check | None]("folkmoot_lease", default=None)


def check_lease() -> None:
    """Raises `LeaseEnded` if the handler of this lock or task has lost its lease, was cancelled, or has ended.

    Python cannot cancel a thread. So call this before each step of blocking work. It does not block.
    """
    if (check := current.get()) is None:
        raise RuntimeError("call `check_lease` in the handler of a lock or task, or in its `asyncio.to_thread`")
    check()


@contextmanager
def checked_by(check: Check | None) -> Iterator[None]:
    """Lets `check_lease` work in a block that runs outside of the handler's task."""
    outer = current.get()
    current.set(check)
    try:
        yield
    finally:
        current.set(outer)


class Lease:
    """The lease of a lock or task. A PUT to `path` renews it. `lost` turns a reason into an error.

    `asked` is the time just before the request that got the token. Without it, `guard` starts with a renewal.
    """

    def __init__(
        self,
        nodes: Nodes,
        path: str,
        token: int,
        length: float,
        lost: Callable[[str], LeaseEnded],
        asked: float = -math.inf,
    ) -> None:
        self._nodes, self._path, self._token, self._lost = nodes, path, token, lost
        self.length, self._asked, self._start = length, asked, now()
        self._stopped = threading.Event()
        # The further members of a release.
        self.members: dict[str, Any] = {}
        # The handler, once it has started.
        self.working: asyncio.Task[Any] | None = None
        # Whether somebody has cancelled the task, and whether `check_lease` has raised.
        self.is_cancelled = self._has_stopped_thread = False

    @property
    def has_interrupted(self) -> bool:
        """True if the handler has learned that it must stop."""
        return self._has_stopped_thread or bool(self.working and self.working.cancelling())

    async def guard(self, handler: Callable[[], Awaitable[T]], stop: asyncio.Future[None]) -> asyncio.Task[T] | None:
        """Runs `handler`, and renews the lease until the handler has ended, also during its cleanup.

        Returns the ended handler, or None if somebody has cancelled the task. Raises if the lease is lost, or if the
        handler had to end because `stop` is done.
        """
        if not stop.done() and await self._begin():
            return None
        if stop.done():
            raise self._lost("the client is closing")
        return await self._guard(handler, stop)

    async def renew(self) -> bool:
        """Returns True if somebody has cancelled the task."""
        asked = now()
        answer = await self._call("PUT", self.until(1), {})
        self._start = asked
        return bool(answer.get("cancel"))

    async def keep_during(self, work: Awaitable[None]) -> None:
        """Renews the lease until `work` has ended. A loss of the lease does not stop it."""
        keeper = Restarting(lambda: self._keep(asyncio.Event()))
        try:
            await work
        finally:
            keeper.stop()

    async def release(self) -> None:
        await self._call("DELETE", min(self.until(1), RELEASE_MAX), self.members)

    async def _call(self, method: str, seconds: float, members: dict[str, Any]) -> Any:
        """Sends the token to any node, for at most `seconds`."""
        # Limit each attempt and each pause, so that there is time for further attempts.
        timeout = min(self._nodes.timeout, DECISION_TIME, max(seconds / 4, 1.0))
        request = Request.of(method, self._path, {"token": self._token, **members})
        return await self._nodes.insist(request, timeout, seconds, self.length / 10)

    def until(self, share: float) -> float:
        """The seconds until this share of the lease has passed."""
        return self._start + self.length * share - now()

    async def _begin(self) -> bool:
        # The lease began at some point after `asked`. If that was long ago, a renewal gives it a known start.
        if self._start - self._asked > self.length / 10:
            await self._renew_or_lose()
        else:
            self._start = self._asked
        self._check(STOP)
        return self.is_cancelled

    async def _guard(
        self, handler: Callable[[], Awaitable[T]], closing: asyncio.Future[None]
    ) -> asyncio.Task[T] | None:
        context, cancelled = contextvars.copy_context(), asyncio.Event()
        context.run(current.set, self._check_thread)
        self.working = working = asyncio.create_task(self._handle(handler), context=context)
        keepers = [Restarting(lambda: self._keep(cancelled)), Restarting(self._watch)]
        failures, waiting = [keeper.ended for keeper in keepers], asyncio.create_task(cancelled.wait())
        ends: list[asyncio.Future[Any]] = [working, waiting, closing, *failures]
        try:
            done, _ = await asyncio.wait(ends, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self._stopped.set()
            # `waiting` is cancelled only if the program cancels all tasks. That also cancels the handler, and a second
            # cancel would interrupt its cleanup.
            if not (waiting.cancelling() and working.cancelling()):
                working.cancel()
            waiting.cancel()
            try:
                await _await_cleanup(working)
            finally:
                await asyncio.gather(waiting, *(keeper.stop() for keeper in keepers), return_exceptions=True)
        if working in done:
            return working
        for failure in failures:
            if failure.done() and (error := failure.result()):
                raise error
        if cancelled.is_set():
            return None
        raise self._lost("the client is closing" if closing.done() else "the handler was cancelled")

    async def _handle(self, handler: Callable[[], Awaitable[T]]) -> T:
        self._check(STOP)
        work = handler()
        if not inspect.isawaitable(work):
            advice = "the handler must be `async def`. Run blocking code with `await asyncio.to_thread(…)`"
            raise WrongHandler(advice, work)
        return await work

    async def _keep(self, cancelled: asyncio.Event) -> None:
        while True:
            await self._sleep_until(RENEW)
            if await self._renew_or_lose():
                cancelled.set()

    async def _watch(self) -> None:
        """The time limit of a renewal does not count a suspend. So this method watches the clock meanwhile."""
        while True:
            await self._sleep_until(STOP)
            self._check(STOP)

    async def _renew_or_lose(self) -> bool:
        self._check(1)
        try:
            self.is_cancelled |= await self.renew()
            return self.is_cancelled
        except FolkmootError as error:
            raise self._lost(str(error)) from error

    async def _sleep_until(self, share: float) -> None:
        while (seconds := self.until(share)) > 0:
            await asyncio.sleep(min(seconds, LOOK))

    def _check(self, share: float) -> None:
        if self.until(share) <= 0:
            raise self._lost("no node renewed the lease in time")

    def _check_thread(self) -> None:
        # The thread reads the clock itself, because the event loop may be late or blocked.
        if self._stopped.is_set() or self.until(STOP) <= 0:
            self._has_stopped_thread = True
            self._check(STOP)
            raise LeaseEnded("the handler was cancelled or has ended")


async def _await_cleanup(working: asyncio.Task[T]) -> None:
    """Waits for the cleanup of a handler. The cleanup is interrupted only if the calling task is cancelled twice."""
    caller = asyncio.current_task()
    try:
        if caller and not caller.cancelling():
            # Unlike `gather`, `wait` does not pass a cancel on.
            await asyncio.wait([working])
    finally:
        await asyncio.gather(working, return_exceptions=True)


def now() -> float:
    """A monotonic clock that includes the time in which the host was suspended."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    # On macOS, `time.monotonic` stops during a suspend, but this clock does not.
    if sys.platform == "darwin":
        return time.clock_gettime(time.CLOCK_MONOTONIC)
    return time.monotonic()
