"""Runs a function under a lock."""

import asyncio
import inspect
import math
import os
import secrets
import socket
import time
from collections.abc import Awaitable, Callable
from typing import TypeVar

from .errors import FolkmootError, LockLost, Refused
from .nodes import Nodes, Request, segment
from .retry import log

# The longest time that a node waits for a lock, in seconds.
WAIT_MAX = 30.0
# The longest time that the client tries to release a lock, in seconds. The end of the lease also frees the lock.
RELEASE_MAX = 5.0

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
        """Acquires the lock, calls `handler` with the fencing token, and releases the lock. Returns its result.

        Raises `Refused` with the code `held` if somebody else still has the lock after `wait` seconds. If the client
        cannot renew the lease, it cancels the handler and raises `LockLost`. The handler must not block the event loop.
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
        deadline = time.monotonic() + wait
        while True:
            left = max(deadline - time.monotonic(), 0)
            turn = min(left, WAIT_MAX)
            request = Request.of("POST", self._path, {**body, "wait_ms": round(turn * 1000)})
            try:
                return int((await self._nodes.insist(request, turn + self._nodes.timeout))["token"])
            except Refused as error:
                if error.code != "held" or left <= WAIT_MAX:
                    raise


class _Lease:
    def __init__(self, nodes: Nodes, name: str, path: str, token: int, length: float) -> None:
        self._nodes, self._name, self._path, self._token, self._length = nodes, name, path, token, length
        self._start = time.monotonic()

    async def guard(self, handler: Callable[[int], Awaitable[T]]) -> T:
        async def handle() -> T:
            work = handler(self._token)
            if not inspect.isawaitable(work):
                raise TypeError("the handler must be `async def`. Run blocking code with `await asyncio.to_thread(…)`")
            return await work

        working, keeping = asyncio.create_task(handle()), asyncio.create_task(self._keep())
        try:
            done, _ = await asyncio.wait([working, keeping], return_when=asyncio.FIRST_COMPLETED)
            is_late = self._until(1) < 0
        finally:
            working.cancel()
            keeping.cancel()
            await asyncio.gather(working, keeping, return_exceptions=True)
        if keeping in done:
            keeping.result()
        result = working.result()
        if is_late:
            raise LockLost(f"the lease of the lock {self._name} ended before the handler. Did it block the event loop?")
        return result

    async def renew(self) -> None:
        asked = time.monotonic()
        try:
            # The handler gets the last fifth of the lease to stop.
            await self._call("PUT", self._until(4 / 5))
        except (FolkmootError, TimeoutError) as error:
            raise LockLost(f"lost the lock {self._name}: {str(error) or 'no node renewed it in time'}") from error
        self._start = asked

    async def release(self) -> None:
        try:
            await self._call("DELETE", min(self._until(1), RELEASE_MAX))
        except (FolkmootError, TimeoutError):
            log.warning("could not release the lock %s: it is free when its lease has ended", self._name)

    async def _keep(self) -> None:
        while True:
            await asyncio.sleep(self._until(1 / 3))
            await self.renew()

    async def _call(self, method: str, seconds: float) -> None:
        request = Request.of(method, self._path, {"token": self._token})
        async with asyncio.timeout(seconds):
            # A node that hangs must leave enough of the lease to ask another node.
            await self._nodes.insist(request, min(self._nodes.timeout, max(self._length / 5, 1.0)))

    def _until(self, share: float) -> float:
        """The seconds until this share of the lease has passed."""
        return self._start + self._length * share - time.monotonic()
