"""Keeps the checkpoints of LangGraph as documents. It handles only bytes, and never runs a serializer.

    THREAD/c/NAMESPACE/CHECKPOINT               a checkpoint. Its id is inverted, so that the newest comes first
    THREAD/w/NAMESPACE/CHECKPOINT/TASK/SLOT     writes of a task
    THREAD/b/NAMESPACE/CHECKPOINT/HASH          a chunk of a large value, under the checkpoint that first needed it

A record is written after its chunks, and deleted before them. Every node applies writes in this order. A checkpoint
shares chunks only with its parent. So a prune, which keeps the newest checkpoint, cannot harm a running graph.
"""

import asyncio
import base64
import hashlib
import json
import zlib
from collections.abc import AsyncIterator, Collection, Iterable, Mapping, Sequence
from typing import Any

from .. import batches
from ..client import AsyncClient
from ..errors import FolkmootError
from ..nodes import segment
from ..resources import pages
from .connection import Writer
from .layout import part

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
        return dict(json.loads(document.fields["checkpoint"])) if document else None

    async def checkpoints(
        self, thread: str | None, ns: str | None, before: str | None = None, page: int = 100
    ) -> AsyncIterator[Record]:
        """Yields the newest first."""
        if thread is not None and ns is not None:
            prefix = _folder("c", {"thread": thread, "ns": ns})
            async for it in self._list(prefix, after=prefix + _inverted(before) if before else None, limit=page):
                yield json.loads(it["fields"]["checkpoint"])
            return
        found = self._list("" if thread is None else f"{_part(thread)}/c/", where='doc["checkpoint"] != null')
        records = [json.loads(it["fields"]["checkpoint"]) async for it in found]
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
            values[name] = type, await asyncio.to_thread(_unpack, texts) if len(texts) > 1 else _unpack(texts)
        return values

    async def delete(self, thread: str) -> None:
        for kind in "cwb":
            await self._delete(await self._ids(f"{_part(thread)}/{kind}/"))

    async def prune(self, thread: str) -> None:
        """Keeps the newest checkpoint of each namespace, and all that it needs."""
        by_ns: dict[str, dict[str, Record]] = {}
        async for record in self.checkpoints(thread, None):
            by_ns.setdefault(record["ns"], {})[record["id"]] = record
        for records in by_ns.values():
            kept = [newest := records[max(records)]]
            # A `DeltaChannel` is rebuilt from the writes since its last snapshot.
            lacking = set(newest["deltas"])
            while (lacking := lacking - set(kept[-1]["values"])) and kept[-1]["parent"] in records:
                kept.append(records.pop(kept[-1]["parent"]))
            writes = [it for record in kept for it in await self.writes(record)]
            chunks = {name for record in kept + writes for name in _chunks_of(record)}
            owners, last = {_inverted(it["id"]) for it in kept}, _inverted(newest["id"])
            for kind in "cwb":
                folder, unused = _folder(kind, newest), []
                for id in await self._ids(folder):
                    owner = (name := id.removeprefix(folder)).partition("/")[0]
                    # A running graph may have written parts of a newer checkpoint.
                    if owner > last and owner not in owners and name not in chunks:
                        unused.append(id)
                await self._delete(unused)

    async def _put(self, field: str, record: Record, documents: Mapping[str, Values], shared: Iterable[str]) -> None:
        packer = _Packer(_inverted(record["id"]), shared)

        def pack() -> dict[str, str]:
            return {id: json.dumps({**record, "values": packer.pack(values)}) for id, values in documents.items()}

        # This event loop also renews leases, so it must not compress megabytes.
        is_large = sum(len(data) for values in documents.values() for _, data in values.values()) > CHUNK_BYTES
        texts = await asyncio.to_thread(pack) if is_large else pack()
        chunks = [[self._write(_folder("b", record) + name, {"chunk": text})] for name, text in packer.new.items()]
        records = [self._write(id, {field: text}) for id, text in texts.items()]
        await self._writer.write([*chunks, records], self._durability)

    async def _read_chunks(self, record: Record, names: Sequence[str]) -> list[str]:
        folder, texts = f"{self._collection}/{_folder('b', record)}", []
        for at in range(0, len(names), READS_MAX):
            for chunk in await asyncio.gather(*(self._client.get(folder + it) for it in names[at : at + READS_MAX])):
                if not chunk:
                    raise FolkmootError(
                        f"a part of the checkpoint {record['id']} of the thread {record['thread']} was deleted or "
                        "pruned meanwhile: continue from another checkpoint"
                    )
                texts.append(chunk.fields["chunk"])
        return texts

    async def _delete(self, ids: Iterable[str]) -> None:
        # A delete alone would fail if somebody else has just deleted the document.
        await self._writer.write([[self._write(id, {}), self._write(id, None)] for id in ids], self._durability)

    def _write(self, id: str, fields: Mapping[str, str] | None) -> dict[str, Any]:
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
