"""The checkpointer. States are serialized on the caller's thread."""

import base64
import json
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from langchain_core.runnables import RunnableConfig
from langgraph.checkpoint.base import (
    WRITES_IDX_MAP,
    BaseCheckpointSaver,
    ChannelVersions,
    Checkpoint,
    CheckpointMetadata,
    CheckpointTuple,
    get_checkpoint_id,
    get_checkpoint_metadata,
    writes_sort_key,
)
from langgraph.checkpoint.base import id as ids
from langgraph.checkpoint.serde.base import SerializerProtocol
from langgraph.store.base import TTLConfig

from ..drivers import run
from ..runner import iterate
from .connection import Connected, Source
from .threads import Loaded, Record, Threads, Values

# The names of a checkpoint's values are `checkpoint`, `metadata`, and the name of each channel after this prefix.
CHANNEL = "channel:"
# By default, a saver with a `ttl` sweeps at least this often.
SWEEP_MINUTES_MAX = 60

Work = Callable[[], Awaitable[None]]


class FolkmootSaver(Connected, BaseCheckpointSaver[int]):
    """Keeps the checkpoints of LangGraph in a Folkmoot cluster, so that a graph can continue on any host.

    Args:
        nodes: The result of `start` or `connect`, or the first argument of `connect`.
        collection: The collection for the checkpoints. It must have no other documents.
        durability: With `replicas:2`, each write waits until a second node has saved it.
        serde: The serializer, as for the checkpointers of LangGraph.
        ttl: Lets a thread expire `default_ttl` minutes after its last use. It has the keys of the store's `ttl`.
        options: The other arguments of `connect`.
    """

    def __init__(
        self,
        nodes: Source = None,
        *,
        collection: str = "langgraph-threads",
        durability: str | None = None,
        serde: SerializerProtocol | None = None,
        ttl: TTLConfig | None = None,
        **options: Any,
    ) -> None:
        super().__init__(serde=serde)
        given = ttl or {}
        minutes = given.get("default_ttl")
        if ttl and not (minutes and minutes > 0):
            raise ValueError("`ttl` needs a number of minutes above 0, such as {'default_ttl': 24 * 60}")
        self._ttl, self._renews = (minutes or 0) * 60, bool(minutes) and given.get("refresh_on_read", True)
        self._threads = threads = self._connect(nodes, options, lambda it: Threads(it, collection, durability))
        if minutes:
            interval = given.get("sweep_interval_minutes", min(minutes, SWEEP_MINUTES_MAX))
            self._sweep_every(interval, lambda: threads().sweep(minutes * 60))

    def get_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return self._decode(loaded) if (loaded := run(self._get(config))) else None

    async def aget_tuple(self, config: RunnableConfig) -> CheckpointTuple | None:
        return self._decode(loaded) if (loaded := await self._arun(lambda: self._get(config))) else None

    def list(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> Iterator[CheckpointTuple]:
        return map(self._decode, iterate(self._find(config, filter, before, limit)))

    async def alist(
        self,
        config: RunnableConfig | None,
        *,
        filter: dict[str, Any] | None = None,
        before: RunnableConfig | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[CheckpointTuple]:
        found = self._find(config, filter, before, limit)
        while loaded := await self._arun(lambda: anext(found, None)):
            yield self._decode(loaded)

    def put(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        run(self._put(config, checkpoint, metadata)())
        return _config({**_key(config), "id": checkpoint["id"]})

    async def aput(
        self,
        config: RunnableConfig,
        checkpoint: Checkpoint,
        metadata: CheckpointMetadata,
        new_versions: ChannelVersions,
    ) -> RunnableConfig:
        await self._arun(self._put(config, checkpoint, metadata))
        return _config({**_key(config), "id": checkpoint["id"]})

    def put_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        if writes:
            run(self._put_writes(config, writes, task_id, task_path)())

    async def aput_writes(
        self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task_id: str, task_path: str = ""
    ) -> None:
        if writes:
            await self._arun(self._put_writes(config, writes, task_id, task_path))

    def delete_thread(self, thread_id: str) -> None:
        self.prune([thread_id], strategy="delete")

    async def adelete_thread(self, thread_id: str) -> None:
        await self.aprune([thread_id], strategy="delete")

    def prune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        """`keep_latest` keeps the newest checkpoint of the graph, and of each subgraph that can still continue."""
        run(self._prune(thread_ids, strategy))

    async def aprune(self, thread_ids: Sequence[str], *, strategy: str = "keep_latest") -> None:
        await self._arun(lambda: self._prune(thread_ids, strategy))

    def sweep_ttl(self) -> int:
        """Deletes the expired threads, and returns their number. A thread stays while an absent host may use it."""
        return run(self._sweep())

    async def asweep_ttl(self) -> int:
        return await self._arun(self._sweep)

    async def _sweep(self) -> int:
        if not self._ttl:
            raise ValueError("this saver has no `ttl`: pass one, such as ttl={'default_ttl': 24 * 60}")
        return await self._threads().sweep(self._ttl)

    async def _prune(self, thread_ids: Sequence[str], strategy: str) -> None:
        if isinstance(thread_ids, str):
            raise TypeError(f"`thread_ids` is a list: write [{thread_ids!r}]")
        if strategy not in ("keep_latest", "delete"):
            raise ValueError(f"{strategy!r} is not a strategy: choose 'keep_latest' or 'delete'")
        for thread in map(str, thread_ids):
            if strategy == "delete":
                await self._threads().delete(thread)
            else:
                await self._threads().prune(thread, lambda it: self._metadata(it).get("parents") or {})

    def _metadata(self, values: Values) -> Mapping[str, Any]:
        return dict(self.serde.loads_typed(values["metadata"]))

    def _put(self, config: RunnableConfig, checkpoint: Checkpoint, metadata: CheckpointMetadata) -> Work:
        plain = {CHANNEL + name: value for name, value in checkpoint["channel_values"].items()}
        plain["checkpoint"] = {**checkpoint, "channel_values": {}}
        plain["metadata"] = get_checkpoint_metadata(config, metadata)
        values = {name: self.serde.dumps_typed(value) for name, value in plain.items()}
        deltas = [CHANNEL + name for name in metadata.get("counters_since_delta_snapshot") or ()]
        record = {**_key(config), "id": checkpoint["id"], "parent": get_checkpoint_id(config), "deltas": deltas}
        return lambda: self._threads().put_checkpoint(record, values)

    def _put_writes(self, config: RunnableConfig, writes: Sequence[tuple[str, Any]], task: str, path: str) -> Work:
        """A special write, such as an interrupt, replaces the earlier one. Of the other writes, the first counts."""
        slots, now = dict[str, Any](), str(time.time_ns())
        for index, (channel, value) in enumerate(writes):
            index, (type, data) = WRITES_IDX_MAP.get(channel, index), self.serde.dumps_typed(value)
            rows = slots.setdefault(str(index) if index < 0 else now, {})
            rows[index] = channel, type, base64.b64encode(data).decode()
        values = {slot: {"writes": ("json", json.dumps(rows).encode())} for slot, rows in slots.items()}
        return lambda: self._threads().put_writes({**_key(config), "task": task, "path": path}, values)

    async def _get(self, config: RunnableConfig) -> Loaded | None:
        key = _key(config)
        found = [it async for it in self._find(_config(key), None, None, 1, continues=not key["id"])]
        if found and self._renews:
            await self._threads().renew(key["thread"])
        return found[0] if found else None

    async def _find(
        self,
        config: RunnableConfig | None,
        filter: Mapping[str, Any] | None,
        before: RunnableConfig | None,
        limit: int | None,
        continues: bool = False,
    ) -> AsyncGenerator[Loaded, None]:
        threads, count, page = self._threads(), 0, 100 if filter else min(limit or 100, 100)
        if limit is not None and limit <= 0:
            return
        expired = dict[str, bool]()
        async for record in self._candidates(config, get_checkpoint_id(before) if before else None, page):
            if self._ttl and (thread := record["thread"]) not in expired:
                is_recent = record["used_at"] + self._ttl > time.time()
                expired[thread] = not is_recent and await threads.expire(thread, self._ttl)
            if expired.get(record["thread"]):
                continue
            if filter:
                metadata = self._metadata(await threads.values(record, ["metadata"]))
                if any(metadata.get(name) != value for name, value in filter.items()):
                    continue
            if loaded := await threads.load(record, continues):
                yield loaded
            if (count := count + bool(loaded or continues)) == limit:
                return

    async def _candidates(self, config: RunnableConfig | None, before: str | None, page: int) -> AsyncIterator[Record]:
        given = config.get("configurable", {}) if config else {}
        thread, ns, id = (given.get(name) for name in ("thread_id", "checkpoint_ns", "checkpoint_id"))
        if config and id and None not in (thread, ns) and not before:
            if record := await self._threads().checkpoint(_key(config)):
                yield record
            return
        async for record in self._threads().checkpoints(None if thread is None else str(thread), ns, before, page):
            if not id or id == record["id"]:
                yield record

    def _decode(self, loaded: Loaded) -> CheckpointTuple:
        (record, values), writes = loaded[0], dict[tuple[str, int], Any]()
        _advance_ids_past(record["id"])
        plain = {name: self.serde.loads_typed(value) for name, value in values.items()}
        checkpoint, metadata = plain.pop("checkpoint"), plain.pop("metadata")
        checkpoint["channel_values"] = {name.removeprefix(CHANNEL): value for name, value in plain.items()}
        for it, values in loaded[1:]:
            for index, (channel, type, text) in json.loads(values["writes"][1]).items():
                key, value = (it["task"], int(index)), self.serde.loads_typed((type, base64.b64decode(text)))
                writes.setdefault(key, (writes_sort_key(it["path"], *key), (it["task"], channel, value)))
        parent = _config({**record, "id": record["parent"]}) if record["parent"] else None
        return CheckpointTuple(_config(record), checkpoint, metadata, parent, [it for _, it in sorted(writes.values())])


def _advance_ids_past(seen: str) -> None:
    """The highest id is the newest checkpoint, and LangGraph takes ids from the clock of its host.

    On a host whose clock is behind, new steps would count as older than their parent: a read would miss them, and a
    prune would delete them. LangGraph keeps its ids above this variable, and has no public way to set it.
    """
    with suppress(ValueError):
        if (id := ids.UUID(seen)).version == 6:
            vars(ids)["_last_v6_timestamp"] = max(id.time, vars(ids).get("_last_v6_timestamp") or 0)


def _key(config: RunnableConfig) -> Record:
    given = config["configurable"]
    return {"thread": str(given["thread_id"]), "ns": given.get("checkpoint_ns") or "", "id": get_checkpoint_id(config)}


def _config(key: Record) -> RunnableConfig:
    return {"configurable": {"thread_id": key["thread"], "checkpoint_ns": key["ns"], "checkpoint_id": key["id"]}}
