"""Keeps the lease of a lock or task while its handler runs."""

import contextvars
import os
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from math import inf
from typing import Any, Generic, TypeVar

from . import ordering
from .drivers import BLOCKING, Flag, Work, watching
from .errors import FolkmootError, LeaseEnded, Unavailable
from .marks import Mark
from .nodes import DECISION_TIME, RELEASE_MAX, WITHDRAWAL_WAIT, Nodes
from .request import Request
from .session import EMPTY, INCOMPLETE, log, merge
from .writes import Writes

# The client renews the lease when this share of it has passed.
RENEW = 1 / 3
# The handler must stop when this share of the lease has passed. It can clean up in the remaining time.
STOP = 4 / 5
# Timers stop while the host is suspended. So a lease reads the clock at least this often, in seconds.
LOOK = 0.1

G = TypeVar("G")
T = TypeVar("T")

# The leases of the running handlers, the innermost last. `asyncio.to_thread` copies this variable to its thread.
current = contextvars.ContextVar[tuple["Lease", ...]]("folkmoot_leases", default=())


def check_lease() -> None:
    """Raises `LeaseEnded` if the handler of this lock or task has lost its lease, was cancelled, or has ended.

    Python cannot cancel a thread. So call this before each step of blocking work. It does not block.
    """
    if not (leases := current.get()):
        raise RuntimeError("call `check_lease` in the handler of a lock or task, or in its `asyncio.to_thread`")
    leases[-1].check()


class Holding(Generic[G]):
    """Gets a grant and keeps it in the background, so that no cancel or Ctrl-C of the caller can lose it.

    `keep` sets `ready`, and releases the grant once the caller has `left`. `stop` ends the wait for a grant.
    """

    def __init__(
        self, nodes: Nodes, acquire: Work[G], keep: Callable[[G, "Holding[G]"], Awaitable[None]] | None, stop: Flag[Any]
    ) -> None:
        self._nodes, self._acquire, self._keep, self._stop, self._pid = nodes, acquire, keep, stop, os.getpid()
        self.grant, self.ready, self.left, self._job = Flag[G](), Flag[None](), Flag[None](), Flag[None]()
        # A caller that leaves without a grant waits this long for the withdrawal of its request.
        self.undo_wait = WITHDRAWAL_WAIT
        # Why the last attempt has failed, if `acquire` notes that.
        self.failure: FolkmootError | None = None

    async def run(self, use: Callable[[G], Awaitable[T]], wait: float = inf) -> T:
        try:
            result = await use(await self.enter(wait))
            await self.leave()
            return result
        except BaseException:
            await self.leave(2 * RELEASE_MAX)
            raise

    async def enter(self, wait: float) -> G:
        self._job = self._nodes.hold(self._serve)
        if not await self._nodes.within(wait, self.ready, self._job):
            self.undo_wait = 0
            why = self.failure or "check the nodes with `folkmoot status`"
            raise Unavailable(f"no node has decided within {wait} s (`wait`): {why}") from self.failure
        if not self.grant:
            raise self._job.error or Unavailable("the client is closing")
        return self.grant.result()

    async def leave(self, patience: float = inf) -> None:
        # The grant belongs to the parent of a forked process.
        if self._pid == os.getpid():
            self.left.set()
            await self._nodes.driver.wait(self._job, seconds=patience if self.grant else self.undo_wait)
            if not self.grant:
                await self._nodes.settle(self.undo_wait)
            elif patience == inf:
                self._job.result()

    async def _serve(self) -> None:
        if not (self.grant or self.left or self._stop):
            with self._nodes.driver.until(self.left, self._stop):
                self.grant.set(await self._acquire())
        if self.grant and self._keep:
            await self._keep(self.grant.result(), self)


class Lease:
    """The lease of a lock or task. A PUT to `path` renews it. `lost` turns a reason into an error.

    `asked` is the time just before the request that got the grant.
    """

    def __init__(
        self, writes: Writes, path: str, grant: Any, length: float, lost: Callable[[str], LeaseEnded], asked: float
    ) -> None:
        self.nodes, self._writes, self.path, self._lost = writes.nodes, writes, path, lost
        self.token, self.length, self._asked, self._start = int(grant["token"]), length, asked, now()
        self.writes_may_be_missing = bool(grant.get("writes_may_be_missing"))
        self.nodes.session.advance(grant.get("clock"))
        self._gaps = self.nodes.session.gaps
        # A release does not wait for an update from before the grant, whose function may be the holder.
        self._granted = next(ordering.numbers)
        # The reason why the handler must stop, or None once it has ended without one.
        self.stop = Flag[LeaseEnded | None]()
        # Only a lock that protects its writes has a mark.
        self.mark: Mark | None = None
        # The results of the marked writes that the handler has left behind.
        self.queued: dict[Flag[Any], None] = {}
        # The further members of a release.
        self.members: dict[str, Any] = {}
        # The process, and the thread or task, that have received the grant.
        self.owner: object = None
        # Whether somebody has cancelled the task, and whether the handler learns of a stop.
        self.is_cancelled, self.is_heeded = False, self.nodes.driver is not BLOCKING
        # An offline task may run twice. So only a node can stop its handler, and the clock cannot.
        self.is_offline = False

    @property
    def clock(self) -> str | None:
        """Tells the next holder which writes to wait for, or that some may be missing."""
        has_gap = self.nodes.session.gaps != self._gaps or (self.writes_may_be_missing and not self.owner)
        return merge(INCOMPLETE if has_gap else None, self.nodes.session.clock or EMPTY)

    def hand_over(self) -> None:
        """Call this just before the user's code gets the grant."""
        self.owner = os.getpid(), self.nodes.driver.caller()
        if self.writes_may_be_missing:
            cause = "because a holder has died or its node is cut off: check what you read"
            log.warning("%s: earlier writes may be missing, %s", self.path.removeprefix("/v1/"), cause)

    @contextmanager
    def guarding(self, closing: Flag[Any]) -> Iterator[None]:
        """Surrounds the handler. Raises if it must not start."""
        try:
            current.set((*current.get(), self))
            with watching((closing,), lambda: self.stop.set(self._lost("the client is closing"))):
                self.check()
                if self.is_heeded:
                    self.nodes.driver.spawn(self._watch, is_lasting=True)
                yield
        finally:
            # The garbage collector or another thread can end a block, in a context that has other leases.
            current.set(tuple(it for it in current.get() if it is not self))
            self._look()
            self.stop.set(None)
            self._writes.take_over()

    def check(self) -> None:
        # The thread reads the clock itself, because the renewals may be late or blocked.
        if self._look():
            self.is_heeded = True
            raise self.stop.result() or LeaseEnded("the handler has ended")

    async def keep(self, ready: Flag[None], end: Flag[Any]) -> None:
        """Renews the lease until `end`, also during the cleanup of a handler."""
        with self.nodes.driver.until(end):
            # The lease began at some point after `asked`. If that was long ago, a renewal gives it a known start.
            if not (is_due := self._start - self._asked > self.length / 10):
                self._start = self._asked
            try:
                while not end:
                    if not is_due:
                        ready.set()
                        await self._sleep_until(RENEW)
                    if await self._renew_or_go_on():
                        self.is_cancelled = True
                        self.stop.set(self._lost("somebody has stopped or migrated it"))
                    is_due = False
            except FolkmootError as error:
                self.stop.set(self._lost(str(error)))
                ready.set()
                await self.nodes.driver.wait(end)

    async def renew(self) -> bool:
        """Returns True if somebody has cancelled the task."""
        asked = now()
        answer = await self._call("PUT", self.until(1), {})
        self._start = self._asked = asked
        return bool(answer.get("cancel"))

    async def flush(self, seconds: float) -> bool:
        """A release skips the write queue. So it first waits for the queued writes. Returns False if that fails."""
        if self.owner and len(self._writes):
            self._writes.take_over()
            calls = self._writes.queues.pending(since=self._granted)
            await self.keep(Flag(), done := self.nodes.driver.spawn(lambda: self._writes.flush(seconds, calls)))
            if done.error or not done.result():
                self._gaps = -1
                return False
        return True

    async def release(self) -> None:
        await self.flush(RELEASE_MAX)
        await self._call("DELETE", min(self.until(1), RELEASE_MAX), self.members)

    def until(self, share: float) -> float:
        """The seconds until this share of the lease has passed. Offline, time stands still once a renewal is due."""
        left = self._start + self.length * share - now()
        return max(left, self.length * (share - RENEW)) if self.is_offline else left

    async def _renew_or_go_on(self) -> bool:
        try:
            return await self.renew()
        except Unavailable:
            if not self.is_offline or self.nodes.closed:
                raise
        await self.nodes.driver.wait(seconds=self.length / 10)
        return False

    async def _call(self, method: str, seconds: float, members: dict[str, Any]) -> Any:
        """Sends the token to any node, for at most `seconds`."""
        # Limit each attempt and each pause, so that there is time for further attempts.
        timeout = min(self.nodes.timeout, DECISION_TIME, max(seconds / 4, 1.0))
        return await self._insist(method, members, timeout, seconds)

    async def _insist(self, method: str, members: dict[str, Any], timeout: float, seconds: float) -> Any:
        request = Request.of(method, self.path, {"token": self.token, **members})
        return await self.nodes.insist(request, timeout, seconds, self.length / 10, clock=self.clock)

    async def _watch(self) -> None:
        """The time limit of a renewal does not count a suspend. So this method watches the clock meanwhile."""
        while not self._look():
            await self.nodes.driver.wait(self.stop, seconds=min(self.until(STOP), LOOK))

    async def _sleep_until(self, share: float) -> None:
        while (seconds := self.until(share)) > 0:
            await self.nodes.driver.wait(seconds=min(seconds, LOOK))

    def _look(self) -> bool:
        if self.until(STOP) <= 0:
            self.stop.set(self._lost("no node renewed the lease in time"))
        return bool(self.stop)


def now() -> float:
    """A monotonic clock that includes the time in which the host was suspended."""
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    # On macOS, `time.monotonic` stops during a suspend, but this clock does not.
    if sys.platform == "darwin":
        return time.clock_gettime(time.CLOCK_MONOTONIC_RAW)
    return time.monotonic()
