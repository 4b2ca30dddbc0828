"""Runs the operations of LangGraph on one collection. The caller has already computed the embeddings."""

import asyncio
import json
import time
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from itertools import takewhile
from typing import Any

from langgraph.store.base import GetOp, Item, ListNamespacesOp, PutOp, SearchItem, SearchOp

from ..client import Client
from ..errors import FolkmootError, Refused
from ..nodes import segment
from ..retry import log
from . import layout

# The limit of a node for the documents on one page, the results of one search, and the writes in one batch.
PAGE_LEN_MAX = 1_000
# A request can have 8 MiB. A larger batch is split.
BATCH_BYTES_MAX = 4 << 20
# Reads leave out the embeddings, which are the largest part of most documents.
SELECT = "doc.item"

Found = dict[str, Any]


class Items:
    def __init__(self, client: Client, collection: str) -> None:
        self._client, self._collection = client, collection
        # Writers wait here, because the client refuses a write if its queue is full.
        self._writing = asyncio.Lock()

    async def get(self, op: GetOp) -> Item | None:
        # The id is the first one that starts with itself. Unlike a read, a list can filter and select.
        id = layout.id_of(op.namespace, op.key)
        found = [it for it in await self._list(id, layout.is_live(), 1) if it["id"] == id]
        await self._renew(found if op.refresh_ttl else [])
        return Item(**layout.arguments_of(found[0])) if found else None

    async def search(self, op: SearchOp, vector: str | None) -> list[SearchItem]:
        prefix, where, end = layout.prefix_of(op.namespace_prefix), layout.filter_of(op.filter), op.offset + op.limit
        found: list[Found] = []
        if vector is not None and op.limit > 0:
            limit = min(end, PAGE_LEN_MAX)
            query = {"vector": vector, "prefix": prefix, "where": where, "select": SELECT, "limit": limit}
            found = (await self._client.request("POST", f"/v1/nearest/{segment(self._collection)}", query))["items"]
            if len(found) == PAGE_LEN_MAX < end:
                raise ValueError(f"a query can return only the best {PAGE_LEN_MAX} items: lower `offset` or `limit`")
            # Items without an embedding fill the remaining places.
            where += " && doc.embedding == null"
        scored = {it["id"] for it in found}
        found += [it for it in await self._list(prefix, where, end - len(found)) if it["id"] not in scored]
        found = found[op.offset : end]
        await self._renew(found if op.refresh_ttl else [])
        return [SearchItem(**layout.arguments_of(it), score=it.get("score")) for it in found]

    async def namespaces(self, op: ListNamespacesOp) -> list[tuple[str, ...]]:
        conditions = op.match_conditions or ()
        start = next((it.path for it in conditions if it.match_type == "prefix"), ())
        prefix = layout.prefix_of(tuple(takewhile(lambda label: label != "*", start)))
        found = {it async for it in self._namespaces(prefix) if all(layout.matches(it, one) for one in conditions)}
        return sorted({namespace[: op.max_depth] for namespace in found})[op.offset : op.offset + op.limit]

    async def write(self, puts: Sequence[tuple[PutOp, list[str]]]) -> None:
        """Writes each item with its embeddings. If a value is not JSON, it writes nothing."""
        for batch in list(_batches([self._writes(op, embeddings) for op, embeddings in puts])):
            async with self._writing:
                await self._client.write("POST", "/v1/batch", {"writes": batch})

    async def sweep(self) -> int:
        """Deletes the expired items, unless somebody has renewed or replaced them meanwhile."""
        deleted, where, after = 0, layout.is_expired(), None
        while True:
            page = await self._page(where=where, select="id", limit=PAGE_LEN_MAX, after=after)
            deleted += await self._if_unchanged(page["items"], op="delete")
            if (after := page["next"]) is None:
                return deleted

    def _writes(self, op: PutOp, embeddings: list[str]) -> list[dict[str, Any]]:
        # The first write empties the document. A put alone would skip unchanged fields, so concurrent puts could
        # combine the value of one with the embedding of the other. A delete alone would fail for a missing item.
        empty = {"op": "put", "collection": self._collection, "id": layout.id_of(op.namespace, op.key), "fields": {}}
        if op.value is None:
            return [empty, {**empty, "op": "delete", "fields": None}]
        return [empty, {**empty, "fields": layout.fields_of(op, embeddings)}]

    async def _renew(self, found: list[Found]) -> None:
        expiring = [it for it in found if it["fields"][SELECT]["ttl"] is not None]
        try:
            await self._if_unchanged(expiring, op="patch", fields={"renewed_at": time.time()})
        except FolkmootError as error:
            log.warning("cannot renew the items of %s: %s", self._collection, error)

    async def _if_unchanged(self, found: list[Found], **write: Any) -> int:
        """Applies a write to each document that has not changed since it was read. Returns their number.

        The condition makes a repeat harmless. So these writes need no idempotency key, and skip the queue.
        """
        if not found:
            return 0
        if len(found) <= PAGE_LEN_MAX:
            writes = [{**write, "collection": self._collection, "id": it["id"], "if_match": it["etag"]} for it in found]
            try:
                await self._client.request("POST", "/v1/batch", {"writes": writes})
                return len(found)
            except Refused as error:
                if error.code not in ("precondition-failed", "not-found"):
                    raise
        if len(found) == 1:
            return 0
        # The batch is too long, or a changed document made it fail. Try each half.
        half = len(found) // 2
        return await self._if_unchanged(found[:half], **write) + await self._if_unchanged(found[half:], **write)

    async def _namespaces(self, prefix: str) -> AsyncIterator[tuple[str, ...]]:
        select, after = "doc.item.namespace", None
        while True:
            page = await self._page(prefix=prefix, where=layout.is_live(), select=select, after=after, limit=100)
            for it in page["items"]:
                yield (last := tuple(it["fields"][select]))
            if page["next"] is None:
                return
            after = max(page["next"], layout.end_of(last))

    async def _list(self, prefix: str, where: str, limit: int) -> list[Found]:
        found: list[Found] = []
        after = None
        while len(found) < limit:
            wanted = min(limit - len(found), PAGE_LEN_MAX)
            page = await self._page(prefix=prefix, where=where, select=SELECT, limit=wanted, after=after)
            found += page["items"]
            if (after := page["next"]) is None:
                break
        return found

    async def _page(self, **params: Any) -> Any:
        return await self._client.request("GET", f"/v1/docs/{segment(self._collection)}", params=params)


def _batches(groups: Sequence[Sequence[Mapping[str, Any]]]) -> Iterator[list[Mapping[str, Any]]]:
    """Fills each batch with as many whole groups of writes as fit."""
    batch: list[Mapping[str, Any]] = []
    size = 0
    for group in groups:
        group_size = len(json.dumps(group, allow_nan=False))
        if batch and (len(batch) + len(group) > PAGE_LEN_MAX or size + group_size > BATCH_BYTES_MAX):
            yield batch
            batch, size = [], 0
        batch += group
        size += group_size
    if batch:
        yield batch
