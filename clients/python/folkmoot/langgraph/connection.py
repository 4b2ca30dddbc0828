"""The client of a store or a checkpointer. It blocks, so any thread can use it, and any loop through a thread."""

import asyncio
import math
import time
import weakref
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from typing import Any, Self, TypeVar, cast

from .. import batches, marks
from ..blocking import Client
from ..client import AsyncClient
from ..drivers import BLOCKING, AsyncioDriver, Flag, Places, Work
from ..errors import FolkmootError, Refused, Unavailable
from ..nodes import RELEASE_MAX
from ..request import encode
from ..runner import PerProcess
from ..session import log

T = TypeVar("T")
Source = Client | AsyncClient | str | Sequence[str] | None
# Writes that must be in the same batch.
Group = Sequence[Mapping[str, Any]]

# A request can have 8 MiB. A larger batch is split.
BATCH_BYTES_MAX = 4 << 20
# Further calls of an event loop wait for a thread.
THREADS_MAX = 32
_ANY_LOOP = AsyncioDriver()


class Connected:
    def _connect(self, nodes: Source, options: Mapping[str, Any], make: Callable[[AsyncClient], T]) -> Callable[[], T]:
        """Makes a client of its own, which ends with the given one."""
        given = nodes._inner() if isinstance(nodes, Client) else nodes
        self._client = own = Client(given._nodes.target if isinstance(given, AsyncClient) else given, **options)
        self._places = PerProcess(lambda: Places(_ANY_LOOP, THREADS_MAX))
        # One value for each asynchronous operation that is under way.
        self._running = set[object]()
        if isinstance(given, AsyncClient):
            given._writes.adopt(own._inner()._writes)
        return PerProcess(lambda: make(own._inner()))

    async def _arun(self, work: Work[T]) -> T:
        async def call() -> T:
            with BLOCKING.until(left):
                return await work()

        left = Flag[None]()
        work = marks.carried(work)
        try:
            self._running.add(left)
            return cast(T, await self._places().run(lambda: _ANY_LOOP.join(BLOCKING.spawn(call))))
        finally:
            self._running.discard(left)
            left.set()

    def _sweep_every(self, minutes: float | None, sweep: Work[int]) -> None:
        async def repeat(seconds: float) -> None:
            while not await BLOCKING.wait(closed, dropped, seconds=seconds):
                try:
                    await sweep()
                except FolkmootError as error:
                    log.warning("cannot delete the expired data of LangGraph: %s", error)

        if minutes:
            closed, dropped = self._client._inner()._nodes.closed, Flag[None]()
            weakref.finalize(self, dropped.set)
            BLOCKING.spawn(lambda: repeat(minutes * 60), is_lasting=True)

    def close(self) -> None:
        """Sends the queued writes, as `Client.close` does. A node that you have passed keeps running."""
        self._client.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: Any) -> None:
        self._client.__exit__(*error)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *error: Any) -> None:
        """An operation may not have queued its writes yet, so it gets as much time as a handler does in `close`."""
        deadline = time.monotonic() + RELEASE_MAX
        try:
            # This lets the tasks start that the block has just created.
            await asyncio.sleep(0)
            while self._running and time.monotonic() < deadline:
                await asyncio.sleep(0.01)
        finally:
            await _ANY_LOOP.offload(lambda: self.__exit__(*error))


@contextmanager
def at_one_node(client: AsyncClient) -> Iterator[AsyncClient]:
    """A client that fails instead of moving on. The result of `lag_of` says nothing about the next node."""
    nodes = client._nodes
    if len(nodes.urls) == 1:
        yield client
        return
    one = Client(replace(nodes.target, urls=[nodes.urls[nodes.current]]), timeout=nodes.timeout)._inner()
    try:
        nodes.dependents.add(one._nodes)
        one._nodes.session.advance(nodes.session.clock)
        yield one
    except Unavailable:
        nodes.leave(nodes.urls.index(one._nodes.urls[0]))
        raise
    finally:
        nodes.session.advance(one._nodes.session.clock)
        one._nodes.close()


async def lag_of(client: AsyncClient) -> float:
    """The seconds for which the node may lack the writes of another host, which could have used what looks expired."""
    try:
        lag_ms: int | None = (await client.request("GET", "/v1/horizon"))["lag_ms"]
    except Refused as error:
        log.warning("deleting no expired data, because the node is busy or needs an upgrade: %s", error)
        lag_ms = None
    return math.inf if lag_ms is None else lag_ms / 1000


class Writer:
    def __init__(self, client: AsyncClient, bytes_max: int = BATCH_BYTES_MAX) -> None:
        self._client, self._bytes_max = client, bytes_max

    async def write(self, groups: Sequence[Group], durability: str | None = None) -> None:
        """Writes the groups in order, in as few batches as possible. If a value is not JSON, it writes nothing."""
        for batch in groups if len(groups) == 1 else list(self._batches(groups)):
            await self._client._writes.add(batches.request_of(batch, durability), dict)

    async def write_each(self, groups: Sequence[Group]) -> list[Exception | None]:
        """Returns the error of each group. It is like one `write` for each, without the cost of a task for each."""
        try:
            request = batches.request_of([write for group in groups for write in group])
            if len(groups) == 1 or len(request.body) <= batches.BYTES_MAX:
                await self._client._writes.add(request, dict)
                return [None] * len(groups)
        except (Refused, TypeError, ValueError) as error:
            if len(groups) == 1:
                return [error]
        except FolkmootError as error:
            return [error] * len(groups)
        half = len(groups) // 2
        return await self.write_each(groups[:half]) + await self.write_each(groups[half:])

    def _batches(self, groups: Sequence[Group]) -> Iterator[Group]:
        batch, size = list[Mapping[str, Any]](), 0
        for group in groups:
            group_size = len(encode(group))
            if batch and (len(batch) + len(group) > batches.WRITES_MAX or size + group_size > self._bytes_max):
                yield batch
                batch, size = [], 0
            batch += group
            size += group_size
        if batch:
            yield batch
