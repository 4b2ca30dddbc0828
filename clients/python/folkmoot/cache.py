"""The cache of a node: the results of slow tools."""

import json
import random
from asyncio import Future
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any, TypedDict, TypeVar, cast
from weakref import WeakValueDictionary

from .arguments import checked
from .drivers import Driver, Places, Work
from .errors import FolkmootError, Refused, is_crowded
from .leases import Holding
from .nodes import RELEASE_MAX
from .request import Request, encode, segment
from .session import log
from .writes import Writes

T = TypeVar("T")

# The lease for a computation, and the longest wait of one lookup, in seconds.
LEASE = 10.0
# At most this many lookups of a client wait at a node. Each occupies one of the client's 100 connections.
WAITING_MAX = 32
# If a node is too busy for a lookup, the next lookup follows after a random pause from this range, in seconds.
PAUSE = (0.2, 1.0)


@dataclass(frozen=True)
class Hit:
    """An entry of the cache."""

    value: Any
    tags: list[str]
    age_ms: int
    expires_in_ms: int


class ComputeOptions(TypedDict, total=False):
    ttl: float | None
    tags: Sequence[str]
    replicate: bool
    wait: float


class Waiters:
    """Limits the waiting lookups of one client. Otherwise they could leave no connection to store their value."""

    def __init__(self, driver: Driver) -> None:
        self._driver, self._places = driver, Places(driver, WAITING_MAX)
        self._locks = WeakValueDictionary[str, Places]()

    async def run(self, key: str, look_up: Work[Any], deadline: float) -> Any:
        """Each key takes at most one place, so that a popular key does not delay the others."""
        lock = self._locks.setdefault(key, Places(self._driver, 1))
        answer = await lock.run(lambda: self._places.run(look_up, deadline - monotonic()), deadline - monotonic())
        # At the deadline, a lookup needs no place, because it does not wait.
        return answer or await look_up()


@checked
class AsyncCache:
    """The entries of one tool. `client.cache` returns one. A `ttl` is in seconds, and the node has a default."""

    def __init__(self, writes: Writes, waiters: Waiters, tool: str) -> None:
        self._nodes, self._writes, self._waiters = writes.nodes, writes, waiters
        self._path = f"/v1/cache/{segment(tool)}"

    async def get(self, key: str) -> Hit | None:
        """Returns None if the node has no value. It does not wait for a running computation."""
        await self._await_invalidations()
        try:
            hit = await self._ask(Request.of("GET", f"{self._path}/entry", params={"key": key}))
        except Refused as error:
            if error.code == "not-found":
                return None
            raise
        return Hit(hit["value"], hit["tags"], hit["age_ms"], hit["expires_in_ms"])

    async def put(
        self, key: str, value: Any, *, ttl: float | None = None, tags: Sequence[str] = (), replicate: bool = False
    ) -> None:
        """Stores a JSON value at the current node. With `replicate`, all nodes get a copy."""
        value = _as_hit(value)
        await self._await_invalidations()
        await self._ask(Request.of("PUT", f"{self._path}/entry", {**_entry(key, ttl, tags, replicate), "value": value}))

    async def get_or_compute(
        self,
        key: str,
        compute: Callable[[], Awaitable[T]],
        *,
        ttl: float | None = None,
        tags: Sequence[str] = (),
        replicate: bool = False,
        wait: float = 600.0,
    ) -> T:
        """Returns the cached value, or computes and stores it. Other callers at this node wait for the computation.

        A caller waits for `wait` seconds. Then it computes the value for itself, and does not store it.
        If the node has no lease left, each caller does that at once.
        The value must be JSON, and each caller gets it as the cache has it: a tuple as a list, and the keys of a dict
        as sorted strings. If the request to store it fails, the client logs a warning and returns the value.
        """
        await self._await_invalidations()
        entry, deadline = _entry(key, ttl, tags, replicate), monotonic() + wait
        nodes, due, store = self._nodes, 0.0, None

        async def look_up() -> Any:
            nonlocal due
            answer = await self._look_up(key, wait=0)
            while answer["state"] == "busy" and monotonic() < deadline:
                answer = await self._waiters.run(self._path + key, partial(self._wait_for, key, deadline), deadline)
            due = monotonic() + LEASE / 3
            return answer

        async def keep(answer: Any, holding: Holding[Any]) -> None:
            nonlocal due
            if answer["state"] == "fill":
                lease = {"key": key, "lease": answer["lease"]}
                holding.ready.set()
                with nodes.driver.until(holding.left):
                    while not await nodes.driver.wait(nodes.closed, seconds=due - monotonic()):
                        await self._try(Request.of("PUT", f"{self._path}/lease", lease))
                        due = monotonic() + LEASE / 3
                await self._end_lease(lease, store)

        async def use(answer: Any) -> T:
            nonlocal store
            if answer["state"] == "hit":
                return cast(T, answer["value"])
            value = _as_hit(await nodes.driver.result_of(compute()))
            if answer["state"] == "fill":
                store = Request.of("PUT", f"{self._path}/entry", {**entry, "lease": answer["lease"], "value": value})
            return cast(T, value)

        # The cleanup of a handler may use the cache while the client is closing.
        return await Holding(nodes, look_up, keep, nodes.closed if nodes.closing else nodes.closing).run(use, wait)

    def invalidate(self, key: str | None = None, *, tag: str | None = None) -> Future[int]:
        """Invalidates one key, or the entries with a tag, on all nodes.

        The request is queued behind your earlier writes. Its result counts the entries that the current node removed.
        """
        if (key is None) == (tag is None):
            raise TypeError("`invalidate` needs either a key or a tag. For the whole tool, call `invalidate_all`")
        return self._invalidate({"tag": tag} if key is None else {"key": key})

    def invalidate_all(self) -> Future[int]:
        """Like `invalidate`, for all entries of the tool."""
        return self._invalidate({})

    def _invalidate(self, selection: dict[str, Any]) -> Future[int]:
        return self._writes.add(Request.of("DELETE", self._path, selection), lambda body: int(body["removed"]))

    async def _wait_for(self, key: str, deadline: float) -> Any:
        """Sends one lookup that waits. If the node is too busy, it answers at once, and this call pauses instead."""
        until = min(deadline, monotonic() + min(LEASE, self._nodes.timeout / 2))
        try:
            answer = await self._look_up(key, wait=max(0, until - monotonic()))
        except Refused as error:
            if not is_crowded(error):
                raise
            answer = {"state": "busy"}
        if answer["state"] == "busy":
            await self._nodes.driver.wait(seconds=min(random.uniform(*PAUSE), until - monotonic()))
        return answer

    async def _look_up(self, key: str, wait: float) -> Any:
        lookup = {"key": key, "lease_ms": round(LEASE * 1000), "wait_ms": round(wait * 1000)}

        async def undo(answer: Any) -> None:
            if answer and answer["state"] == "fill":
                await self._end_lease({"key": key, "lease": answer["lease"]}, None)

        request = Request.of("POST", f"{self._path}/lookup", lookup, undo=undo)
        # Only this node knows the running computation. Another node would start a second one.
        return (await self._nodes.ask(request, stays_if_crowded=wait > 0)).body

    async def _end_lease(self, lease: dict[str, str], store: Request | None) -> None:
        if store and await self._try(store):
            return
        # Make one short attempt, because the caller may be cancelled, and no other node knows the lease.
        node, request = self._nodes.current, Request.of("DELETE", f"{self._path}/lease", lease)
        try:
            await self._nodes.send(node, request, timeout=min(self._nodes.timeout, RELEASE_MAX), is_urgent=True)
        except FolkmootError as error:
            log.warning("DELETE %s failed: %s", request.path, error)
            if not isinstance(error, Refused):
                self._nodes.leave(node)

    async def _try(self, request: Request) -> bool:
        try:
            await self._ask(request)
        except FolkmootError as error:
            log.warning("%s %s failed: %s", request.method, request.path, error)
            return False
        return True

    async def _await_invalidations(self) -> None:
        await self._writes.await_earlier(Request("GET", self._path))

    async def _ask(self, request: Request) -> Any:
        return (await self._nodes.ask(request)).body


def _as_hit(value: Any) -> Any:
    """Returns the value as a node will, so that a program behaves the same after a miss and after a hit."""

    def exact(digits: str) -> int:
        if not -(1 << 63) <= (number := int(digits)) < 1 << 64:
            raise ValueError("the cache would round an integer of more than 64 bits: store it as a string")
        return number

    return json.loads(encode(value), parse_int=exact, object_pairs_hook=lambda it: dict(sorted(dict(it).items())))


def _entry(key: str, ttl: float | None, tags: Sequence[str], replicate: bool) -> dict[str, Any]:
    return {"key": key, "ttl_ms": None if ttl is None else round(ttl * 1000), "tags": [*tags], "replicate": replicate}
