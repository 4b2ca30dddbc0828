"""Runs a function or a block under a lock."""

import asyncio
import math
import os
import secrets
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from typing import Any, TypedDict, TypeVar, Unpack

from . import leases
from .errors import FolkmootError, LockLost, OutcomeUnknown, Refused, Unavailable, is_temporary
from .nodes import WITHDRAWAL_WAIT, Nodes
from .request import Request, segment
from .retry import log
from .shutdown import RELEASE_MAX, until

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

    _KIND, _PATH = "lock", "/v1/locks/{}"
    # The longest time that one request waits at a node, in seconds.
    _TURN_MAX = 30.0

    def __init__(self, nodes: Nodes, name: str, options: LockOptions) -> None:
        self._nodes, self._name, self._path = nodes, name, self._PATH.format(segment(name))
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
        async with self._nodes.holders.hold() as closing:
            async with until(closing):
                held, token = await self._acquire({**self._body(holder), "lease_ms": round(lease * 1000)}, wait)
            try:
                if not (working := await held.guard(lambda: handler(token), closing)):
                    raise self._lost("somebody has stopped or migrated it")
                result = working.result()
                if held.until(1) < 0:
                    raise self._lost("the lease ended before the handler. Did it block the event loop?")
                return result
            finally:
                await self._nodes.holders.finish(partial(self._release, held))

    def _body(self, holder: str | None) -> dict[str, Any]:
        # With the request id, a repeat at any node keeps the place in the queue, or gets the same grant.
        return {"holder": holder or f"{socket.gethostname()}-{os.getpid()}", "request": secrets.token_hex(16)}

    def _lease(self, body: dict[str, Any], token: int, asked: float = -math.inf) -> leases.Lease:
        return leases.Lease(self._nodes, self._path, token, body["lease_ms"] / 1000, self._lost, asked)

    async def _acquire(self, body: dict[str, Any], wait: float) -> tuple[leases.Lease, int]:
        # A repeat can get the grant of the first attempt.
        asked = leases.now()
        deadline, nodes, is_unsure = asked + wait, self._nodes, False
        node, retry, late_failures = nodes.current, nodes.retry(), 0
        try:
            while True:
                left = max(deadline - leases.now(), 0)
                try:
                    token = await self._ask(node, body, min(left, self._TURN_MAX))
                    return self._lease(body, token, asked), token
                except FolkmootError as error:
                    is_held = isinstance(error, Refused) and error.code == "held"
                    is_unsure = (is_unsure or isinstance(error, OutcomeUnknown)) and not is_held
                    if is_held and left > self._TURN_MAX:
                        retry = nodes.retry()
                        continue
                    # After the deadline, each node gets one more attempt. The first may fail on a broken connection.
                    late_failures += left == 0
                    if not is_temporary(error) or nodes.is_closed or late_failures > len(nodes.urls):
                        raise
                    node = nodes.leave(node)
                    await retry.after(error, max(deadline - leases.now(), 0))
        except (FolkmootError, asyncio.CancelledError):
            if is_unsure:
                await nodes.holders.finish(partial(self._undo, body, None), WITHDRAWAL_WAIT, is_awaited=False)
            raise

    async def _ask(self, node: int, body: dict[str, Any], wait: float) -> int:
        request = Request.of("POST", self._path, {**body, "wait_ms": round(wait * 1000)})
        timeout, undo = wait + min(self._nodes.timeout, leases.DECISION_TIME), partial(self._undo, body)
        answer = await self._nodes.send(node, request._replace(undo=undo), timeout=timeout, is_urgent=True)
        return int(answer.body["token"])

    async def _undo(self, body: dict[str, Any], grant: Any) -> None:
        if grant := grant or await self._fetch_grant(body):
            await self._release(self._lease(body, grant["token"]))

    async def _fetch_grant(self, body: dict[str, Any]) -> Any:
        """Repeats a request whose answer was lost. If it has no grant, it leaves the queue after its short wait."""
        with suppress(FolkmootError):
            request = Request.of("POST", self._path, {**body, "wait_ms": 1})
            return await self._nodes.insist(request, RELEASE_MAX / 4, RELEASE_MAX)

    async def _release(self, held: leases.Lease) -> None:
        try:
            await held.release()
        except FolkmootError as error:
            # A repeat gets `not-holder` if the first attempt succeeded and the lock has a new holder.
            if not (isinstance(error, Refused) and error.code == "not-holder"):
                log.warning("could not release the %s %s: it is free when its lease has ended", self._KIND, self._name)

    def _lost(self, reason: str) -> LockLost:
        return LockLost(f"lost the {self._KIND} {self._name}: {reason}")
