"""Runs a function under a lock."""

import math
import os
import secrets
import socket
from collections.abc import Awaitable, Callable
from typing import TypeVar

from . import leases
from .errors import FolkmootError, LockLost, Refused, Unavailable, is_temporary
from .nodes import Nodes, Request, segment
from .retry import log

# The longest time that a node waits for a lock, in seconds.
WAIT_MAX = 30.0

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

        Raises `Unavailable` after the client's `async with` block has ended. This also holds during a cleanup.
        """
        if self._nodes.holders.is_closing:
            raise Unavailable("the client is closing")
        token = await self._acquire(holder or f"{socket.gethostname()}-{os.getpid()}", lease, wait)
        held = leases.Lease(self._nodes, self._path, token, lease, self._lost)
        # The release also needs an open client.
        async with self._nodes.holders.hold():
            try:
                working = await held.guard(lambda: handler(token))
                assert working, "only a task can be cancelled"
                result = working.result()
                if held.until(1) < 0:
                    raise self._lost("the lease ended before the handler. Did it block the event loop?")
                return result
            finally:
                await self._release(held)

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
                timeout = turn + min(nodes.timeout, leases.DECISION_TIME)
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

    async def _release(self, held: leases.Lease) -> None:
        try:
            await held.call("DELETE", min(held.until(1), leases.RELEASE_MAX))
        except FolkmootError as error:
            # A repeat gets `not-holder` if the first attempt succeeded and the lock has a new holder.
            if not (isinstance(error, Refused) and error.code == "not-holder"):
                log.warning("could not release the lock %s: it is free when its lease has ended", self._name)

    def _lost(self, reason: str) -> LockLost:
        return LockLost(f"lost the lock {self._name}: {reason}")
