"""Keeps the checkpoints of LangGraph as documents. It handles only bytes, and never runs a serializer.

    THREAD/c/NAMESPACE/CHECKPOINT               a checkpoint. Its id is inverted, so that the newest comes first
    THREAD/w/NAMESPACE/CHECKPOINT/TASK/SLOT     writes of a task
    THREAD/b/NAMESPACE/CHECKPOINT/HASH          a chunk of a large value, under the checkpoint that first needed it
    THREAD/r                                    has `read_at`, if a read has renewed the thread

Checkpoints and writes have `used_at`, in seconds since 1970. A thread expires as a whole, after its latest time.

A record is written after its chunks, and deleted before them. Every node applies writes in this order. A checkpoint
shares chunks only with its parent. So a prune, which keeps the newest checkpoint, cannot harm a running graph.
"""

import base64
import hashlib
import json
import time
import zlib
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

from .. import batches
from ..client import AsyncClient
from ..errors import FolkmootError, Refused
from ..request import segment
from ..resources import pages
from ..session import log
from .connection import Writer, at_one_node, lag_of
from .layout import part, renewal

# A list that grows rewrites its first and its last chunk. Smaller chunks would need more requests for a read.
CHUNK_BYTES = 64 << 10
# A value up to this size is part of its record, until the record has the size of a chunk.
INLINE_BYTES_MAX = 4 << 10
# The number of chunks that a read fetches at once.
READS_MAX = 8

# The type and the bytes of each value, as a serializer returns them.
Values = dict[str, tuple[str, bytes]]
# It has `thread`, `ns`, `id` and `values`. A value is its type, and either its packed bytes or the names of its chunks.
Record = dict[str, Any]
# The time of the last use of each document, by its id. Chunks, and records that were stored without one, have 0.
Uses = dict[str, float]
# A checkpoint and its writes, each with its values.
Loaded = list[tuple[Record, Values]]


class Incomplete(FolkmootError):
    def __init__(self, record: Record) -> None:
        name = f"the checkpoint {record['id']} of the thread {record['thread']}"
        super().__init__(f"a part of {name} was just pruned, or has not reached this node yet: try again")


class Threads:
    def __init__(self, client: AsyncClient, collection: str, durability: str | None) -> None:
        self._client, self._collection, self._durability = client, collection, durability
        self._writer = Writer(client, batches.BYTES_MAX)

    async def put_checkpoint(self, record: Record, values: Values) -> None:
        is_large = any(len(data) > INLINE_BYTES_MAX for _, data in values.values())
        parent = await self.checkpoint({**record, "id": record["parent"]}) if is_large and record["parent"] else None
        await self._put("checkpoint", record, {_id("c", record): values}, _chunks_of(parent) if parent else [])

    async def put_writes(self, record: Record, slots: Mapping[str, Values]) -> None:
        prefix = f"{_id('w', record)}/{part(record['task'])}"
        await self._put("writes", record, {f"{prefix}/{slot}": values for slot, values in slots.items()}, [])

    async def checkpoint(self, key: Record) -> Record | None:
        document = await self._client.get(f"{self._collection}/{_id('c', key)}")
        return _checkpoint(document.fields) if document else None

    async def checkpoints(
        self, thread: str | None, ns: str | None, before: str | None = None, page: int = 100
    ) -> AsyncIterator[Record]:
        """Yields the newest first."""
        if thread is not None and ns is not None:
            prefix = _folder("c", {"thread": thread, "ns": ns})
            async for it in self._list(prefix, after=prefix + _inverted(before) if before else None, limit=page):
                yield _checkpoint(it["fields"])
            return
        found = self._list("" if thread is None else f"{_part(thread)}/c/", where='doc["checkpoint"] != null')
        records = [_checkpoint(it["fields"]) async for it in found]
        for record in sorted(records, key=lambda it: it["id"], reverse=True):
            if ns in (None, record["ns"]) and (not before or record["id"] < before):
                yield record

    async def writes(self, checkpoint: Record) -> list[Record]:
        """In the order of their tasks and slots."""
        return [json.loads(it["fields"]["writes"]) async for it in self._list(f"{_id('w', checkpoint)}/")]

    async def values(self, record: Record, names: Collection[str] | None = None) -> Values:
        values = {}
        for name in names or record["values"]:
            type, content = record["values"][name]
            texts = [content] if isinstance(content, str) else await self._read_chunks(record, content)
            values[name] = type, _unpack(texts)
        return values

    async def load(self, checkpoint: Record, continues: bool) -> Loaded | None:
        """Returns None if a part is gone for good. A graph that `continues` also needs the ancestors of its deltas.

        That happens if a host has continued a thread offline until it expired, and the others have swept the thread.
        """
        try:
            return await self._load(checkpoint, continues)
        except Incomplete:
            async with self._pinned() as (threads, complete_until):
                try:
                    return await threads._load(checkpoint, continues)
                except Incomplete:
                    # A prune deletes a checkpoint before its parts.
                    if complete_until <= checkpoint["used_at"] or not await threads.checkpoint(checkpoint):
                        raise
        log.warning("the thread %s has expired while a host continued it offline", checkpoint["thread"])
        return None

    async def delete(self, thread: str) -> None:
        await self._delete(await self._ids(f"{_part(thread)}/"), self._durability)

    async def prune(self, thread: str, callers_of: Callable[[Values], Mapping[str, str]]) -> None:
        """Keeps the newest checkpoint of each namespace that can continue, and all that it needs.

        `callers_of` reads from the metadata of a subgraph the checkpoint of each graph around it, by namespace.
        """
        by_ns: dict[str, dict[str, Record]] = {}
        async for record in self.checkpoints(thread, None):
            by_ns.setdefault(record["ns"], {})[record["id"]] = record
        newest = {ns: max(records) for ns, records in by_ns.items()}
        # A running graph may have written parts of a newer checkpoint. So these are the limits of the deletion.
        limits, needed = dict[str, str](), set[str]()
        for ns, records in by_ns.items():
            last = records[newest[ns]]
            if _has_returned(ns, callers_of(await self.values(last, ["metadata"])), newest):
                limits[_part(ns)] = ""
                continue
            limits[_part(ns)], kept = _inverted(last["id"]), _with_ancestors(last, records)
            writes = [it for record in kept for it in await self.writes(record)]
            needed |= {f"{_part(ns)}/{name}" for record in kept + writes for name in _chunks_of(record)}
            needed |= {f"{_part(ns)}/{_inverted(it['id'])}" for it in kept}
        for kind in "cwb":
            folder, unused = f"{_part(thread)}/{kind}/", []
            for id in await self._ids(folder):
                ns, owner, *_ = (name := id.removeprefix(folder)).split("/")
                # A namespace without checkpoints has just begun, or a prune was interrupted there.
                limit = limits.get(ns, _inverted(newest.get("", "")))
                if owner > limit and name not in needed and f"{ns}/{owner}" not in needed:
                    unused.append(id)
            await self._delete(unused, self._durability)

    async def renew(self, thread: str) -> None:
        try:
            await self._renew(_part(thread))
        except FolkmootError as error:
            log.warning("cannot renew the thread %s: %s", thread, error)

    async def expire(self, thread: str, ttl: float) -> bool:
        """Returns True if the thread has expired. Deletes it, so that a new conversation inherits nothing."""
        # Most threads that get here were renewed by a read, and need no question to the other members.
        if not await self._unused(folder := _part(thread), time.time() - ttl):
            return False
        async with self._pinned() as (threads, complete_until):
            ids = await threads._unused(folder, complete_until - ttl)
            try:
                await threads._delete(ids, None)
            except Refused as error:
                log.warning("cannot delete the expired thread %s: %s", thread, error)
        return bool(ids)

    async def sweep(self, ttl: float) -> int:
        """Deletes the expired threads, and returns their number. A thread without a time of use gets one now."""
        async with self._pinned() as (threads, complete_until):
            count, since = 0, complete_until - ttl
            async for uses in threads._uses(""):
                folder = next(iter(uses)).partition("/")[0]
                if not any(uses.values()):
                    await threads._renew(folder)
                # A graph may have used the thread while this sweep read its pages.
                elif max(uses.values()) <= since and (ids := await threads._unused(folder, since)):
                    await threads._delete(ids, None)
                    count += 1
        return count

    @asynccontextmanager
    async def _pinned(self) -> AsyncIterator[tuple["Threads", float]]:
        """The threads at one node, and the time up to which that node has the writes of all members."""
        with at_one_node(self._client) as client:
            yield Threads(client, self._collection, self._durability), time.time() - await lag_of(client)

    async def _load(self, checkpoint: Record, continues: bool) -> Loaded:
        # A `DeltaChannel` would silently begin with the oldest write that is left.
        oldest, lacking = checkpoint, set(checkpoint["deltas"] if continues else ())
        while (lacking := lacking - set(oldest["values"])) and oldest["parent"]:
            if not (parent := await self.checkpoint({**oldest, "id": oldest["parent"]})):
                # A sweep leaves nothing older. Otherwise a caller has named a checkpoint that does not exist.
                if [it async for it in self.checkpoints(oldest["thread"], oldest["ns"], oldest["id"])]:
                    break
                raise Incomplete(checkpoint)
            oldest = parent
        return [(it, await self.values(it)) for it in [checkpoint, *await self.writes(checkpoint)]]

    async def _unused(self, folder: str, since: float) -> list[str]:
        """The documents of a thread, unless it was used after this time."""
        return [id async for uses in self._uses(f"{folder}/") if 0 < max(uses.values()) <= since for id in uses]

    async def _uses(self, prefix: str) -> AsyncIterator[Uses]:
        """Yields the documents of one thread at a time."""
        uses, folder = Uses(), ""
        async for it in self._list(prefix, select="doc.used_at,doc.read_at", limit=1_000):
            if uses and not it["id"].startswith(folder):
                yield uses
                uses = {}
            times = [it["fields"]["doc.used_at"] or 0, *map(float, it["fields"]["doc.read_at"] or ())]
            uses[it["id"]], folder = max(times), it["id"].partition("/")[0] + "/"
        if uses:
            yield uses

    async def _renew(self, folder: str) -> None:
        """Skips the queue, where a read would wait behind the writes that need another node."""
        write = self._write(f"{folder}/r", {"read_at": renewal(time.time())})
        await self._client.request("POST", "/v1/batch", {"writes": [write]})

    async def _put(self, field: str, record: Record, documents: Mapping[str, Values], shared: Iterable[str]) -> None:
        packer = _Packer(_inverted(record["id"]), shared)
        texts = {id: json.dumps({**record, "values": packer.pack(values)}) for id, values in documents.items()}
        chunks = [[self._write(_folder("b", record) + name, {"chunk": text})] for name, text in packer.new.items()]
        records = [self._write(id, {field: text, "used_at": time.time()}) for id, text in texts.items()]
        await self._writer.write([*chunks, records], self._durability)

    async def _read_chunks(self, record: Record, names: Sequence[str]) -> list[str]:
        reads = [partial(self._client.get, f"{self._collection}/{_folder('b', record)}{it}") for it in names]
        if not all(chunks := await self._client._nodes.driver.gather(reads, READS_MAX)):
            raise Incomplete(record)
        return [it.fields["chunk"] for it in chunks if it]

    async def _delete(self, ids: Iterable[str], durability: str | None) -> None:
        ids = sorted(ids, key=lambda id: "cwbr".find(id.split("/")[1]))
        # A delete alone would fail if somebody else has just deleted the document.
        await self._writer.write([[self._write(id, {}), self._write(id, None)] for id in ids], durability)

    def _write(self, id: str, fields: Mapping[str, Any] | None) -> dict[str, Any]:
        return {"op": "delete" if fields is None else "put", "collection": self._collection, "id": id, "fields": fields}

    async def _ids(self, prefix: str) -> list[str]:
        return [it["id"] async for it in self._list(prefix, select="id", limit=1_000)]

    def _list(self, prefix: str, **params: Any) -> AsyncIterator[dict[str, Any]]:
        return pages(self._client.request, f"/v1/docs/{segment(self._collection)}", {"prefix": prefix, **params})


class _Packer:
    def __init__(self, owner: str, shared: Iterable[str]) -> None:
        self._owner, self._names = owner, {name.partition("/")[2]: name for name in shared}
        self.new: dict[str, str] = {}

    def pack(self, values: Values) -> dict[str, Any]:
        packed, room = dict[str, Any](), CHUNK_BYTES
        for name, (type, data) in values.items():
            if len(data) <= min(INLINE_BYTES_MAX, room):
                packed[name], room = (type, _pack(data)), room - len(data)
            else:
                starts = range(0, len(data), CHUNK_BYTES)
                packed[name] = type, [self._name(data[at : at + CHUNK_BYTES]) for at in starts]
        return packed

    def _name(self, chunk: bytes) -> str:
        if (hash := hashlib.sha256(chunk).hexdigest()[:32]) not in self._names:
            self._names[hash] = f"{self._owner}/{hash}"
            self.new[self._names[hash]] = _pack(chunk)
        return self._names[hash]


def _checkpoint(fields: Mapping[str, Any]) -> Record:
    return {**json.loads(fields["checkpoint"]), "used_at": fields.get("used_at", 0)}


def _has_returned(ns: str, callers: Mapping[str, str], newest: Mapping[str, str]) -> bool:
    """True for a run of a subgraph whose caller has reached a later checkpoint. No graph reads it again.

    The namespace of a run has parts such as `agent:TASK|tool:TASK`. A subgraph with `checkpointer=True` has no `:TASK`.
    It keeps its state from one call to the next, with the runs that it has not finished.
    """
    lasting = ns.partition(":")[0].rpartition("|")[0]
    around = (it for it in callers if it != ns and ns.startswith(it) and it.startswith(lasting))
    return ":" in ns and any(newest.get(it, "") > callers[it] for it in around)


def _with_ancestors(newest: Record, records: dict[str, Record]) -> list[Record]:
    """A `DeltaChannel` is rebuilt from the writes since its last snapshot."""
    kept, lacking = [newest], set(newest["deltas"])
    while (lacking := lacking - set(kept[-1]["values"])) and kept[-1]["parent"] in records:
        kept.append(records.pop(kept[-1]["parent"]))
    return kept


def _chunks_of(record: Record) -> list[str]:
    return [name for _, content in record["values"].values() if isinstance(content, list) for name in content]


def _pack(data: bytes) -> str:
    return base64.b64encode(zlib.compress(data, 1)).decode()


def _unpack(texts: Iterable[str]) -> bytes:
    return b"".join(zlib.decompress(base64.b64decode(text)) for text in texts)


def _id(kind: str, record: Record) -> str:
    return _folder(kind, record) + _inverted(record["id"])


def _folder(kind: str, record: Record) -> str:
    return f"{_part(record['thread'])}/{kind}/{_part(record['ns'])}/"


def _part(text: str) -> str:
    """An id cannot have `.` or `..` between slashes, and proxies merge two slashes."""
    return part(text) if text.strip(".") else f"={part(text)}"


def _inverted(id: str) -> str:
    return bytes(255 - byte for byte in id.encode()).hex() + "z"
