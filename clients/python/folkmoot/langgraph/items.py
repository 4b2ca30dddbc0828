"""Runs the operations of LangGraph on one collection. The caller has already computed the embeddings."""

import time
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import takewhile
from os.path import commonprefix
from typing import Any

from langgraph.store.base import GetOp, ListNamespacesOp, PutOp, SearchItem, SearchOp

from ..client import AsyncClient
from ..drivers import Places
from ..errors import FolkmootError, Refused
from ..request import segment
from ..session import log
from . import layout
from .connection import Writer, at_one_node, lag_of

# The limit of a node for the documents on one page, the results of one search, and the writes in one batch.
PAGE_LEN_MAX = 1_000
# A node of version 0.5 takes a filter of 1,024 bytes. The rest is for the expiry.
IDS_BYTES_MAX = 820
# A page of namespaces is this short if most of them may be cut to the same one.
CUT_PAGE_LEN = 100
# More reads at once would only wait at the node, which allows a token 64 searches.
READS_MAX = 8
# Reads leave out the embeddings, which are the largest part of most documents.
SELECT = "doc.item"
NAMESPACE = "doc.item.namespace"

Found = dict[str, Any]


class Items:
    def __init__(self, client: AsyncClient, collection: str) -> None:
        self._client, self._collection = client, collection
        self._writer, self._reading = Writer(client), Places(client._nodes.driver, READS_MAX)

    async def get(self, namespace: tuple[str, ...], ops: Sequence[GetOp]) -> dict[str, Found]:
        """Returns the documents of one namespace by their keys."""
        keys = {layout.id_of(namespace, op.key): op.key for op in ops}
        pages = await self._client._nodes.driver.gather(partial(self._get, it) for it in _id_groups(sorted(keys)))
        found = {keys[it["id"]]: it for some in pages for it in some}
        await self._renew([found[key] for key in {op.key for op in ops if op.refresh_ttl} & found.keys()])
        return found

    async def search(self, op: SearchOp, vector: str | None) -> list[SearchItem]:
        prefix = layout.prefix_of(tuple(op.namespace_prefix))
        where, end = layout.filter_of(op.filter), op.offset + op.limit
        found: list[Found] = []
        if vector is not None and op.limit > 0:
            limit = min(end, PAGE_LEN_MAX)
            query = {"vector": vector, "prefix": prefix, "where": where, "select": SELECT, "limit": limit}
            found = (await self._read("POST", "nearest", query))["items"]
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
        """Reads at most one item of each namespace. The ids have another order, so `limit` cannot end the search."""
        conditions, depth = op.match_conditions or (), op.max_depth
        start = next((it.path for it in conditions if it.match_type == "prefix"), ())
        fixed = tuple(takewhile(lambda label: label != "*", start))
        all_match = all(it.match_type == "prefix" and tuple(it.path) == fixed for it in conditions)
        # If only the next label counts, one item can stand for all namespaces with that label.
        is_shallow = all_match and depth in range(len(fixed) + 2)
        query = {
            "prefix": layout.prefix_of(fixed),
            "delimiters": layout.END_OF_LABEL if is_shallow else layout.END_OF_NAMESPACE,
            "where": layout.is_live(),
            "select": NAMESPACE,
            "limit": PAGE_LEN_MAX if is_shallow or depth is None else CUT_PAGE_LEN,
        }
        found, after = set[tuple[str, ...]](), None
        while True:
            page = await self._page(**query, after=after)
            listed = [tuple(it["fields"][NAMESPACE]) for it in page["items"]]
            found.update(it[:depth] for it in listed if all(layout.matches(it, one) for one in conditions))
            if (after := page["next"]) is None:
                return sorted(found)[op.offset : op.offset + op.limit]
            if depth and listed and len(cut := listed[-1][:depth]) == depth and cut in found:
                after = max(after, layout.end_of(cut))

    async def write(self, puts: Sequence[tuple[PutOp, list[str]]]) -> None:
        """Writes each item with its embeddings. If a value is not JSON, it writes nothing."""
        await self._writer.write([self._writes(op, embeddings) for op, embeddings in puts])

    async def write_each(self, puts: Sequence[tuple[PutOp, list[str]]]) -> list[Exception | None]:
        """Writes the items of independent calls together, and returns the error of each."""
        errors, step = list[Exception | None](), PAGE_LEN_MAX // 2
        for at in range(0, len(puts), step):
            errors += await self._writer.write_each([self._writes(*put) for put in puts[at : at + step]])
        return errors

    async def sweep(self) -> int:
        """Deletes the expired items, unless somebody has renewed or replaced them meanwhile."""
        with at_one_node(self._client) as client:
            items, horizon = Items(client, self._collection), max(time.time() - await lag_of(client), 0)
            deleted, where, after = 0, f"!{layout.is_live(horizon)}", None
            while True:
                page = await items._page(where=where, select="id", limit=PAGE_LEN_MAX, after=after)
                deleted += await items._if_unchanged(page["items"], op="delete")
                if (after := page["next"]) is None:
                    return deleted

    async def _get(self, ids: list[str]) -> list[Found]:
        # Unlike a read, a list can filter and select. An id is the first one that starts with itself.
        where = layout.is_live() if len(ids) == 1 else f"id in {layout.literal(ids)} && {layout.is_live()}"
        return [it for it in await self._list(commonprefix(ids), where, len(ids)) if it["id"] in ids]

    def _writes(self, op: PutOp, embeddings: list[str]) -> list[dict[str, Any]]:
        put = {"op": "put", "collection": self._collection, "id": layout.id_of(op.namespace, op.key)}
        if op.value is None:
            # A delete alone would fail for a missing item.
            return [{**put, "fields": {}}, {**put, "op": "delete"}]
        return [{**put, "fields": layout.fields_of(op, embeddings)}]

    async def _renew(self, found: list[Found]) -> None:
        expiring = [it for it in found if it["fields"][SELECT]["ttl"] is not None]
        try:
            renewal = {"field": "read_at", "set": layout.renewal(time.time())}
            await self._if_unchanged(expiring, op="patch", ops=[renewal])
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

    async def _list(self, prefix: str, where: str, limit: int) -> list[Found]:
        found, after = list[Found](), None
        while len(found) < limit:
            wanted = min(limit - len(found), PAGE_LEN_MAX)
            page = await self._page(prefix=prefix, where=where, select=SELECT, limit=wanted, after=after)
            found += page["items"]
            if (after := page["next"]) is None:
                break
        return found

    async def _page(self, **params: Any) -> Any:
        return await self._read("GET", "docs", None, params)

    async def _read(self, method: str, route: str, body: Any, params: Any = None) -> Any:
        path = f"/v1/{route}/{segment(self._collection)}"
        return await self._reading.run(lambda: self._client.request(method, path, body, params=params))


def _id_groups(ids: Sequence[str]) -> Iterator[list[str]]:
    """Fills each filter with as many ids as fit."""
    group, size = list[str](), 0
    for id in ids:
        id_size = len(layout.literal(id).encode()) + 1
        if group and size + id_size > IDS_BYTES_MAX:
            yield group
            group, size = [], 0
        group.append(id)
        size += id_size
    yield group
