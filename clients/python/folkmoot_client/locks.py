"""Runs a function under a lock."""

import asyncio
import inspect
import math
import os
import secrets
import socket
from collections.abc import Awaitable, Callable
from typing import TypeVar

from . import leases
from .errors import FolkmootError, LockLost, Refused, is_temporary
from .nodes import Nodes, Request, segment
from .retry import log

# The longest time that a node waits for a lock, in seconds.
WAIT_MAX = 30.0
# The longest time that the client tries to release a lock, in seconds. The end of the lease also frees the lock.
RELEASE_MAX = 5.0
# The time limit of one decision, in seconds. A node waits 5 s for the voters, and then answers with an error.
DECISION_TIME = 6.0
# The handler must stop when this share of the lease has passed. It can clean up in the remaining time.
STOP = 4 / 5

T = TypeVar("T")


class Lock:
    """A lock of the cluster. `Client.lock` returns one."""

    def __init__(self, nodes: Nodes, name: str) -> None:
        self._nodes, self._name, self._path = nodes, name, f"/v1/locks/{segment(name)}"

    async def run(
        self,
        handler: Callable[[int], Awaitable[T]],
        *,
        holder: str | None = None,
        lease: float = 30,
        wait: float = math.inf,
    ) -> T:
        """Acquires the lock, calls `handler` with the fencing token, releases the lock, and returns the result.

        Raises `Refused` with the code `held` if somebody else still has the lock after `wait` seconds. If no node has
        decided by then, it raises the last error. If the client cannot renew the lease, it cancels the handler and
        raises `LockLost`. The handler must not block the event loop. Its threads must call `check_lease`.
        """
        token = await self._acquire(holder or f"{socket.gethostname()}-{os.getpid()}", lease, wait)
        held = _Lease(self._nodes, self._name, self._path, token, lease)
        try:
            # The client does not know how long the grant was in transit. A renewal gives the lease a known start.
            await held.renew()
            return await held.guard(handler)
        finally:
            await held.release()

    async def _acquire(self, holder: str, lease: float, wait: float) -> int:
        # With the request id, a repeat at any node keeps the place in the queue, or gets the same grant.
        body = {"holder": holder, "lease_ms": round(lease * 1000), "request": secrets.token_hex(16)}
        deadline, nodes = leases.now() + wait, self._nodes
        node, retry, late_failures = nodes.current, nodes.retry(), 0
        while True:
            left = max(deadline - leases.now(), 0)
            turn = min(left, WAIT_MAX)
            request = Request.of("POST", self._path, {**body, "wait_ms": round(turn * 1000)})
            try:
                timeout = turn + min(nodes.timeout, DECISION_TIME)
                return int((await nodes.send(node, request, timeout=timeout, is_urgent=True)).body["token"])
            except FolkmootError as error:
                if isinstance(error, Refused) and error.code == "held" and left > WAIT_MAX:
                    retry = nodes.retry()
                    continue
                # After the deadline, each node gets one more attempt. The first may fail on a broken connection.
                late_failures += left == 0
                if not is_temporary(error) or nodes.is_closed or late_failures > len(nodes.urls):
                    raise
                node = nodes.leave(node)
                await retry.after(error, max(deadline - leases.now(), 0))


class _Lease:
    def __init__(self, nodes: Nodes, name: str, path: str, token: int, length: float) -> None:
        self._nodes, self._name, self._path, self._token, self._length = nodes, name, path, token, length
        self._start = leases.now()

    async def guard(self, handler: Callable[[int], Awaitable[T]]) -> T:
        async def handle() -> T:
            self._check()
            work = handler(self._token)
            if not inspect.isawaitable(work):
                raise TypeError("the handler must be `async def`")
            return await work

        working = leases.Work(handle(), self._check)
        keeping, watching = asyncio.create_task(self._keep()), asyncio.create_task(self._watch())
        # Cancel the handler only once for a lost lease. A second cancellation would interrupt its cleanup.
        keeping.add_done_callback(lambda _: watching.cancel())
        watching.add_done_callback(lambda _: working.stop())
        try:
            await asyncio.wait([working.task])
            is_late = self._until(1) < 0
        finally:
            working.stop()
            try:
                # If the caller is cancelled, the renewals continue during the handler's cleanup.
                await asyncio.gather(working.task, return_exceptions=True)
            finally:
                keeping.cancel()
                watching.cancel()
                ends = await asyncio.gather(keeping, watching, return_exceptions=True)
        for end in ends:
            if isinstance(end, Exception):
                raise end
        result = working.task.result()
        if is_late:
            raise LockLost(f"the lease of the lock {self._name} ended before the handler. Did it block the event loop?")
        return result

    async def renew(self) -> None:
        self._check()
        asked = leases.now()
        try:
            await self._call("PUT", self._until(STOP))
        except (FolkmootError, TimeoutError) as error:
            raise LockLost(f"lost the lock {self._name}: {str(error) or 'no node renewed it in time'}") from error
        self._start = asked

    async def release(self) -> None:
        try:
            await self._call("DELETE", min(self._until(1), RELEASE_MAX))
        except (FolkmootError, TimeoutError) as error:
            # A repeat gets `not-holder` if the first attempt succeeded and the lock has a new holder.
            if not (isinstance(error, Refused) and error.code == "not-holder"):
                log.warning("could not release the lock %s: it is free when its lease has ended", self._name)

    async def _keep(self) -> None:
        while True:
            await leases.sleep_until(lambda: self._until(1 / 3))
            await self.renew()

    async def _watch(self) -> None:
        while True:
            self._check()
            await leases.sleep_until(lambda: self._until(STOP))

    def _check(self) -> None:
        if self._until(STOP) <= 0:
            raise LockLost(f"lost the lock {self._name}: no node renewed it in time")

    async def _call(self, method: str, seconds: float) -> None:
        request = Request.of(method, self._path, {"token": self._token})
        # Limit each attempt and each pause, so that there is time for further attempts.
        timeout = min(self._nodes.timeout, DECISION_TIME, max(seconds / 3, 1.0))
        async with asyncio.timeout(seconds):
            await self._nodes.insist(request, timeout, pause_max=self._length / 10)

    def _until(self, share: float) -> float:
        """The seconds until this share of the lease has passed."""
        return self._start + self._length * share - leases.now()
