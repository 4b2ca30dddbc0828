"""Runs a function or a block under a lock."""

import os
import secrets
import socket
from asyncio import CancelledError
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from functools import partial
from math import inf
from typing import Any, TypedDict, TypeVar, Unpack

from . import leases, marks
from .arguments import checked
from .drivers import Flag, watching
from .errors import FolkmootError, LockLost, OutcomeUnknown, Refused, is_temporary
from .leases import Holding, Lease
from .marks import Mark
from .nodes import DECISION_TIME, RELEASE_MAX
from .request import Request, segment
from .session import log
from .writes import Writes

T = TypeVar("T")


class Grant(int):
    """The fencing token of a lock. Your reads show each write that was acknowledged under it."""

    writes_may_be_missing: bool = False
    """True if other writes of an earlier holder may not have arrived, such as one with an unknown outcome."""
    protects_writes: bool = False
    """False for a VM, with `protect_writes=False`, and while the cluster has a member of an older version."""
    held_locks: str = ""
    """Pass it to a child process as `FOLKMOOT_HELD_LOCKS`, to protect its writes too."""
    _marks: marks.Marks = ()
    _release_members: dict[str, Any]

    @contextmanager
    def protecting(self) -> Iterator[None]:
        """Protects the writes of a `with` block in another thread, which does not inherit your lock."""
        # The caller has named the grant, so these marks never expire.
        with marks.marking(tuple(Mark(it.text, it.lock, it.pending) for it in self._marks)):
            yield

    def dismiss_warning(self) -> None:
        """Call this once you have checked the data. After the release, no holder is told of the same writes again."""
        self._release_members["dismiss_warning"] = True


class LockOptions(TypedDict, total=False):
    """The options of a lock."""

    holder: str | None
    """The default is `HOST-PID`."""
    lease: float
    """In seconds. The default is 30."""
    wait: float
    """In seconds. By default, there is no limit."""
    protect_writes: bool
    """With False, the writes of the handler do not wait for the voters, and the next holder can miss them."""


@checked
class AsyncLock:
    """A lock of the cluster. `with` holds it, gives you the `Grant`, and treats your block as a handler of `run`."""

    _KIND, _PATH = "lock", "/v1/locks/{}"
    # The longest time that one request waits at a node, in seconds.
    _TURN_MAX = 30.0

    def __init__(self, writes: Writes, name: str, options: LockOptions) -> None:
        self._nodes, self._name, self._path = writes.nodes, name, self._PATH.format(segment(name))
        self._writes, self._options, self._driver = writes, options, writes.nodes.driver
        self._blocks: dict[object, AbstractAsyncContextManager[Grant]] = {}

    async def run(self, handler: Callable[[Grant], Awaitable[T]], **options: Unpack[LockOptions]) -> T:
        """Acquires the lock, calls `handler` with the fencing token, releases the lock, and returns the result.

        Raises `Refused` with the code `held` if somebody else still has the lock after `wait` seconds. If no node has
        decided by then, it raises the last error. If the client cannot renew the lease, it raises `LockLost`, and
        cancels an `async` handler. Blocking code must call `check_lease`, and must not run in the event loop.

        The writes of the handler wait until the voters have confirmed them. If the handler ends with the error of a
        write that they could not confirm, it raises `LockLost` too.

        Raises `Unavailable` once the client is closing. This also holds during a cleanup.
        """

        async def use(lease: Lease) -> T:
            outcome = Flag[T]()
            with self._protecting(lease):
                with lease.guarding(self._nodes.closing):
                    await self._driver.handle(lambda: handler(_grant(lease)), outcome, lease.stop)
                if not isinstance(outcome.error, Exception) or lease.stop.result():
                    self._check_end(lease, outcome.error)
                return outcome.result()

        options = self._options | options
        return await self._holding(**options).run(use, options.get("wait", inf))

    async def __aenter__(self) -> Grant:
        if self._driver.caller() in self._blocks:
            raise RuntimeError(f"this code holds the {self._KIND} {self._name} already, and would wait for itself")
        token = await (block := self._block()).__aenter__()
        self._blocks[self._driver.caller()] = block
        return token

    async def __aexit__(self, *error: Any) -> None:
        # A web framework can end a block on another thread. The child of a fork has no block.
        if self._blocks:
            await (self._blocks.pop(self._driver.caller(), None) or self._blocks.popitem()[1]).__aexit__(*error)

    @asynccontextmanager
    async def _block(self) -> AsyncIterator[Grant]:
        holding = self._holding(**self._options)
        try:
            lease = await holding.enter(self._options.get("wait", inf))
            with self._protecting(lease):
                with lease.guarding(self._nodes.closing), self._driver.interrupting(lease.stop):
                    yield _grant(lease)
                self._check_end(lease, None)
            await holding.leave()
        except BaseException:
            await holding.leave(2 * RELEASE_MAX)
            raise

    @contextmanager
    def _protecting(self, lease: Lease) -> Iterator[None]:
        """Surrounds the handler, and marks its writes."""
        if not (mark := lease.mark):
            yield
            return
        try:
            # The end of the handler sets `stop`. A write that is queued then may have failed before the release.
            with marks.marking((mark,)), watching((lease.stop,), lambda: lease.queued.update(mark.pending.copy())):
                yield
            mark.has_expired = True
        except GeneratorExit:
            # The code that has used the generator goes on, and its context may still have the mark.
            mark.has_expired = True
            raise
        except FolkmootError as error:
            raise self._explain(error)

    def _explain(self, error: FolkmootError) -> FolkmootError:
        """A leader handles one error, whether a renewal or a write is the first to notice a partition."""
        if not marks.is_about_lock(error):
            return error
        loss = self._lost(f"a write was not confirmed: {error}")
        loss.__cause__ = error
        return loss

    def _holding(
        self, holder: str | None = None, lease: float = 30, wait: float = inf, protect_writes: bool = True
    ) -> Holding[Lease]:
        for outer in leases.current.get():
            if (outer.path, outer.nodes.urls) == (self._path, self._nodes.urls) and wait == inf and not outer.stop:
                if outer.owner == (os.getpid(), self._driver.caller()):
                    raise RuntimeError(f"this code holds the {self._KIND} {self._name} already: take it only once")
                log.warning("waiting for the %s %s, which the surrounding code holds", self._KIND, self._name)
        body = {**self._body(holder), "lease_ms": round(lease * 1000)}
        acquire = partial(self._acquire, body, wait, protect_writes)
        return Holding(self._nodes, acquire, self._keep, self._nodes.closing)

    async def _keep(self, lease: Lease, holding: Holding[Lease]) -> None:
        await lease.keep(holding.ready, holding.left)
        lease.stop.set(None)
        queued = list(lease.queued.copy())
        if not all(queued):
            await lease.keep(Flag(), self._driver.spawn(partial(self._await_results, lease, queued)))
        failure = self._failure_of(queued)
        await self._release(lease)
        if failure:
            raise failure

    async def _await_results(self, lease: Lease, queued: list[Flag[Any]]) -> None:
        """The nodes would refuse these writes after the release. The timeout ends a deadlock with an update."""
        for result in queued:
            deadline = leases.now() + self._nodes.timeout
            while not result:
                if (seconds := min(lease.until(1), deadline - leases.now())) <= 0:
                    return
                await self._driver.wait(result, seconds=seconds)

    def _failure_of(self, queued: list[Flag[Any]]) -> FolkmootError | None:
        """Nobody may await these writes, so the block reports them. A refusal such as `not-found` is not its matter."""
        for result in queued:
            if not result:
                return self._lost("no node confirmed its queued writes in time")
            error = result.error
            if isinstance(error, FolkmootError) and (marks.is_about_lock(error) or not isinstance(error, Refused)):
                return self._explain(error)
        return None

    def _check_end(self, lease: Lease, cause: BaseException | None) -> None:
        if loss := lease.stop.result():
            raise loss from None if cause is loss else cause
        if lease.until(1) < 0:
            raise self._lost("the lease ended before the handler. Did it block the event loop?")

    def _body(self, holder: str | None) -> dict[str, Any]:
        # With the request id, a repeat at any node keeps the place in the queue, or gets the same grant.
        return {"holder": holder or f"{socket.gethostname()}-{os.getpid()}", "request": secrets.token_hex(16)}

    def _lease(self, body: dict[str, Any], grant: Any, asked: float = -inf) -> Lease:
        return Lease(self._writes, self._path, grant, body["lease_ms"] / 1000, self._lost, asked)

    async def _acquire(self, body: dict[str, Any], wait: float, protect_writes: bool) -> Lease:
        # A repeat can get the grant of the first attempt.
        asked = leases.now()
        deadline, nodes, is_unsure = asked + wait, self._nodes, False
        node, retry, late_failures = nodes.current, nodes.retry(), 0
        try:
            while True:
                left = max(deadline - leases.now(), 0)
                try:
                    grant = await self._ask(node, body, min(left, self._TURN_MAX))
                    lease = self._lease(body, grant, asked)
                    if protect_writes and grant.get("mark"):
                        lease.mark = Mark(grant["mark"], (*nodes.urls, self._path))
                    return lease
                except FolkmootError as error:
                    is_held = isinstance(error, Refused) and error.code == "held"
                    is_unsure = (is_unsure or isinstance(error, OutcomeUnknown)) and not is_held
                    if is_held and left > self._TURN_MAX:
                        retry = nodes.retry()
                        continue
                    # After the deadline, each node gets one more attempt. The first may fail on a broken connection.
                    late_failures += left == 0
                    if not is_temporary(error) or nodes.closed or late_failures > len(nodes.urls):
                        raise
                    node = nodes.leave(node)
                    await retry.after(error, max(deadline - leases.now(), 0))
        except (FolkmootError, CancelledError):
            if is_unsure:
                nodes.hold(partial(self._undo, body, None), undoes=True)
            raise

    async def _ask(self, node: int, body: dict[str, Any], wait: float) -> Any:
        request = Request.of("POST", self._path, {**body, "wait_ms": round(wait * 1000)})
        request.undo, timeout = partial(self._undo, body), wait + min(self._nodes.timeout, DECISION_TIME)
        return (await self._nodes.send(node, request, timeout=timeout, is_urgent=True)).body

    async def _undo(self, body: dict[str, Any], grant: Any) -> None:
        if grant := grant or await self._fetch_grant(body):
            await self._release(self._lease(body, grant))

    async def _fetch_grant(self, body: dict[str, Any]) -> Any:
        """Repeats a request whose answer was lost. If it has no grant, it leaves the queue after its short wait."""
        with suppress(FolkmootError):
            request = Request.of("POST", self._path, {**body, "wait_ms": 1})
            return await self._nodes.insist(request, RELEASE_MAX / 4, RELEASE_MAX)

    async def _release(self, held: Lease) -> None:
        try:
            await held.release()
        except FolkmootError as error:
            # A repeat gets `not-holder` if the first attempt succeeded and the lock has a new holder.
            if not (isinstance(error, Refused) and error.code == "not-holder"):
                log.warning("could not release the %s %s: it is free when its lease has ended", self._KIND, self._name)

    def _lost(self, reason: str) -> LockLost:
        return LockLost(f"lost the {self._KIND} {self._name}: {reason}")


def _grant(lease: Lease) -> Grant:
    lease.hand_over()
    grant = Grant(lease.token)
    grant.writes_may_be_missing = lease.writes_may_be_missing
    grant.protects_writes = lease.mark is not None
    grant._marks = marks.current()
    grant.held_locks = marks.header_of(marks.inherited() + grant._marks)
    # A VM has no warning, and its release takes other members.
    grant._release_members = lease.members if lease.path.startswith("/v1/locks/") else {}
    return grant
