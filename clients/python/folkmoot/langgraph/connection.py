"""The client of a store or a checkpointer. It runs in the loop of `runner`, so any thread and any loop can use it."""

import asyncio
import math
import os
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, Self

from .. import batches
from ..blocking import Client
from ..client import AsyncClient
from ..documents import Receipt
from ..errors import FolkmootError, QueueFull, Refused
from ..request import encode
from ..retry import log
from ..runner import submit

Source = Client | AsyncClient | str | Sequence[str] | None
# Writes that must be in the same batch.
Group = Sequence[Mapping[str, Any]]

# A request can have 8 MiB. A larger batch is split.
BATCH_BYTES_MAX = 4 << 20


class Connected:
    _sweeper: Future[None] | None

    def _connect(self, nodes: Source, options: Mapping[str, Any]) -> None:
        """Makes a client of its own, which ends with the given one."""
        self._given, self._sweeper, self._pid = nodes, None, os.getpid()
        given = nodes._inner() if isinstance(nodes, Client) else nodes
        self._client = Client(given._nodes.target if isinstance(given, AsyncClient) else given, **options)
        if isinstance(given, AsyncClient):
            own = self._client
            self._close_with_given = lambda: submit(own._inner().close)
            given._on_close.add(self._close_with_given)

    def _inner(self) -> AsyncClient:
        if isinstance(self._given, Client):
            # After a fork, this makes the child a user of a started node.
            self._given._inner()
        return self._client._inner()

    def _sweep_every(self, minutes: float | None, sweep: Callable[[], Awaitable[int]]) -> None:
        async def repeat(seconds: float) -> None:
            while not self._client._inner()._nodes.is_closed:
                await asyncio.sleep(seconds)
                try:
                    await sweep()
                except FolkmootError as error:
                    log.warning("cannot delete the expired data of LangGraph: %s", error)

        self._sweeper = submit(lambda: repeat(minutes * 60)) if minutes else None

    def close(self) -> None:
        """Closes the connections now. Running operations fail. A node that you have passed keeps running."""
        if self._sweeper and os.getpid() == self._pid:
            self._sweeper.cancel()
        self._client.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.to_thread(self.close)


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
        self._client, self._bytes_max, self._queuing = client, bytes_max, asyncio.Lock()

    async def write(self, groups: Sequence[Group], durability: str | None = None) -> None:
        """Writes the groups in order, in as few batches as possible. If a value is not JSON, it writes nothing."""
        for batch in groups if len(groups) == 1 else list(self._batches(groups)):
            await (await self._enqueue(batches.Part.of(batch, durability)))

    async def write_each(self, groups: Sequence[Group]) -> list[Exception | None]:
        """Returns the error of each group. It is like one `write` for each, without the cost of a task for each."""
        try:
            part = batches.Part.of([write for group in groups for write in group], None)
            if len(groups) == 1 or len(part.text) <= batches.BYTES_MAX:
                await (await self._enqueue(part))
                return [None] * len(groups)
        except (Refused, TypeError, ValueError) as error:
            if len(groups) == 1:
                return [error]
        except FolkmootError as error:
            return [error] * len(groups)
        half = len(groups) // 2
        return await self.write_each(groups[:half]) + await self.write_each(groups[half:])

    async def _enqueue(self, part: batches.Part) -> asyncio.Future[Receipt]:
        """Waits for room, because the client refuses a write if its queue is full."""
        async with self._queuing:
            try:
                return self._client._add_batch(part)
            except QueueFull:
                await self._client.flush()
                return self._client._add_batch(part)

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
