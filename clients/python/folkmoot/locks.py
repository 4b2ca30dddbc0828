"""Runs a function or a block under a lock."""

import asyncio
import math
import os
import secrets
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Any, TypedDict, TypeVar, Unpack

from . import leases
from .errors import FolkmootError, LockLost, Refused, Unavailable, is_temporary
from .nodes import Nodes, Request, segment
from .retry import log

# The longest time that a node waits for a lock, in seconds.
WAIT_MAX = 30.0

T = TypeVar("T")


class LockOptions(TypedDict, total=False):
    holder: str | None
    """The default is `HOST-PID`."""
    lease: float
    """In seconds. The default is 30."""
    wait: float
    """In seconds. By default, there is no limit."""


class AsyncLock:
    """A lock of the cluster. `async with` holds it, and treats your block as `run` treats a handler."""

    def __init__(self, nodes: Nodes, name: str, options: LockOptions) -> None:
        self._nodes, self._name, self._path = nodes, name, f"/v1/locks/{segment(name)}"
        self._options = options
        self._blocks: dict[object, AbstractAsyncContextManager[int]] = {}

    async def run(self, handler: Callable[[int], Awaitable[T]], **options: Unpack[LockOptions]) -> T:
        """Acquires the lock, calls `handler` with the fencing token, releases the lock, and returns the result.

        Raises `Refused` with the code `held` if somebody else still has the lock after `wait` seconds. If no node has
        decided by then, it raises the last error. If the client cannot renew the lease, it cancels the handler and
        raises `LockLost`. The handler must not block the event loop. Its threads must call `check_lease`.

        Raises `Unavailable` after the client's `async with` block has ended. This also holds during a cleanup.
        """
        return await self._run(handler, **(self._options | options))

    async def __aenter__(self) -> int:
        if asyncio.current_task() in self._blocks:
            raise RuntimeError("this task holds the lock already, and would wait for itself")
        token = await (block := self._block()).__aenter__()
        self._blocks[asyncio.current_task()] = block
        return token

    async def __aexit__(self, *error: Any) -> None:
        await self._blocks.pop(asyncio.current_task()).__aexit__(*error)

    @asynccontextmanager
    async def _block(self) -> AsyncIterator[int]:
        owner, left, is_interrupted = asyncio.current_task(), asyncio.Event(), False
        granted = asyncio.Future[tuple[int, leases.Check | None]]()
        assert owner

        async def handler(token: int) -> None:
            nonlocal is_interrupted
            granted.set_result((token, leases.current.get()))
            try:
                await left.wait()
            finally:
                # A second cancel would interrupt the cleanup of the block.
                if not left.is_set() and owner.cancelling() <= cancels:
                    is_interrupted = owner.cancel()
                await left.wait()

        running, cancels = asyncio.create_task(self.run(handler)), owner.cancelling()
        try:
            either: list[asyncio.Future[Any]] = [running, granted]
            await asyncio.wait(either, return_when=asyncio.FIRST_COMPLETED)
            if granted.done():
                token, check = granted.result()
                with leases.checked_by(check):
                    yield token
        except asyncio.CancelledError:
            if not is_interrupted or owner.cancelling() > cancels + 1:
                raise
        finally:
            if is_interrupted:
                owner.uncancel()
            if not granted.done():
                running.cancel()
            left.set()
            await asyncio.gather(running, return_exceptions=True)
        running.result()

    async def _run(
        self,
        handler: Callable[[int], Awaitable[T]],
        holder: str | None = None,
        lease: float = 30,
        wait: float = math.inf,
    ) -> T:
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
