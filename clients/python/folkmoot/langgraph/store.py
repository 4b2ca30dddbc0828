"""The store. Calls that an event loop makes at the same moment share their embeddings and their requests."""

import asyncio
import copy
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

from langgraph.store.base import (
    BaseStore,
    GetOp,
    IndexConfig,
    Item,
    ListNamespacesOp,
    Op,
    PutOp,
    Result,
    SearchOp,
    TTLConfig,
    ensure_embeddings,
    get_text_at_path,
    validate_op_namespace,
)

from .. import marks
from ..documents import pack
from ..drivers import BLOCKING, Flag, run
from . import layout
from .connection import Connected, Source
from .items import Found, Items

Vectors = Mapping[str, Sequence[float]]


class FolkmootStore(Connected, BaseStore):
    """Keeps the items of LangGraph in a Folkmoot cluster. Use it with `with`, or call `close`.

    Args:
        nodes: The result of `start` or `connect`, or the first argument of `connect`.
        collection: The collection for the items. It must have no other documents.
        index: Turns on the search by meaning, as for the stores of LangGraph.
        ttl: The default time to live of items, and the time between two sweeps.
        options: The other arguments of `connect`, such as `token` and `ca_file`.
    """

    supports_ttl = True

    def __init__(
        self,
        nodes: Source = None,
        *,
        collection: str = "langgraph",
        index: IndexConfig | None = None,
        ttl: TTLConfig | None = None,
        **options: Any,
    ) -> None:
        self.index_config, self.ttl_config = index, ttl
        self.embeddings = ensure_embeddings(index.get("embed")) if index else None
        self._items = items = self._connect(nodes, options, lambda it: Items(it, collection))
        self._waiting: dict[object, dict[_Batch, asyncio.Future[Sequence[Result]]]] = {}
        self._senders: set[asyncio.Task[Any]] = set()
        self._sweep_every((ttl or {}).get("sweep_interval_minutes"), lambda: items().sweep())

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        """All reads see the state before the writes. If an item has several writes, the last one counts."""
        batch = _Batch(ops, self.index_config)
        if self.embeddings:
            documents = self.embeddings.embed_documents(list(batch.texts)) if batch.texts else []
            queries = {query: self.embeddings.embed_query(query) for query in batch.queries}
            batch.set_vectors(dict(zip(batch.texts, documents, strict=True)), queries)
        run(self._run_all([batch]))
        if batch.error:
            raise batch.error
        return list(batch.results)

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        batch, loop = _Batch(ops, self.index_config), asyncio.get_running_loop()
        # The calls of a group are sent in the context of the first one, so they must hold the same locks.
        if (group := (loop, marks.current())) not in self._waiting:
            self._waiting[group] = {}
            loop.call_soon(self._send_waiting, *group)
        self._waiting[group][batch] = result = loop.create_future()
        try:
            self._running.add(result)
            return list(await result)
        finally:
            self._running.discard(result)

    def sweep_ttl(self) -> int:
        """Deletes the expired items, and returns their number. Reads never return an expired item."""
        return run(self._items().sweep())

    async def asweep_ttl(self) -> int:
        return await self._arun(self._items().sweep)

    def _send_waiting(self, loop: asyncio.AbstractEventLoop, held: marks.Marks) -> None:
        calls = {batch: result for batch, result in self._waiting.pop((loop, held)).items() if not result.done()}

        def answer(sender: asyncio.Task[None]) -> None:
            self._senders.discard(sender)
            for batch, result in calls.items():
                if sender.cancelled() or result.done():
                    result.cancel()
                elif error := batch.error or sender.exception():
                    result.set_exception(error)
                else:
                    result.set_result(batch.results)

        self._senders.add(sender := loop.create_task(self._send(list(calls))))
        sender.add_done_callback(answer)

    async def _send(self, batches: list["_Batch"]) -> None:
        if self.embeddings:
            texts = list({text: None for batch in batches for text in batch.texts})
            queries = list({query for batch in batches for query in batch.queries})
            of_texts = dict(zip(texts, await self.embeddings.aembed_documents(texts) if texts else [], strict=True))
            of_queries = dict(zip(queries, await asyncio.gather(*map(self.embeddings.aembed_query, queries))))
            for batch in batches:
                batch.set_vectors(of_texts, of_queries)
        await self._arun(lambda: self._run_all(batches))

    async def _run_all(self, batches: list["_Batch"]) -> None:
        """Gives each batch its results or its error."""
        items, gets = self._items(), dict[tuple[str, ...], list[GetOp]]()
        puts = [batch for batch in batches if batch.is_one_put and not batch.error]
        batches = [batch for batch in batches if not batch.is_one_put and not batch.error]
        for op in (op for batch in batches for op in batch.ops if isinstance(op, GetOp)):
            gets.setdefault(tuple(op.namespace), []).append(op)
        got = {namespace: Flag[dict[str, Found]]() for namespace in gets}

        async def get(namespace: tuple[str, ...]) -> None:
            try:
                got[namespace].set(await items.get(namespace, gets[namespace]))
            except Exception as error:
                got[namespace].set(error=error)

        await BLOCKING.gather(partial(get, it) for it in gets)
        await BLOCKING.gather(marks.carried(partial(it.run, items, got)) for it in batches)
        for batch, error in zip(puts, await items.write_each([batch.writes()[0] for batch in puts])):
            batch.error = error


class _Batch:
    """The operations of one call, their embeddings, and their outcome."""

    # Thousands of calls can wait at once. They share these defaults, because the garbage collector visits each list.
    texts: Sequence[str] = ()
    queries: Sequence[str] = ()
    _of_text: Mapping[str, str] = {}
    _of_query: Mapping[str, str] = {}
    # The result of one put.
    results: Sequence[Result] = (None,)
    error: Exception | None = None

    def __init__(self, ops: Iterable[Op], index: IndexConfig | None) -> None:
        self.ops, self._index = list(ops), index
        for op in self.ops:
            if not isinstance(op, Op):
                raise ValueError(f"Unknown operation type: {type(op)}")
            if isinstance(op, (SearchOp, ListNamespacesOp)) and min(op.limit, op.offset) < 0:
                raise ValueError("`limit` and `offset` cannot be negative")
            # Such a mistake would otherwise fail the calls that travel with this one.
            if isinstance(op, PutOp) and not (op.value is None or isinstance(op.value, Mapping)):
                raise TypeError(f"the value of an item must be a dict, and not {type(op.value).__name__}")
            validate_op_namespace(op)
        self._puts = list({(op.namespace, op.key): op for op in self.ops if isinstance(op, PutOp)}.values())
        self.is_one_put = len(self.ops) == len(self._puts) == 1
        if index:
            self.texts = list(dict.fromkeys(text for op in self._puts for text in self._texts_of(op)))
            self.queries = list({op.query for op in self.ops if isinstance(op, SearchOp) and op.query})

    def set_vectors(self, of_texts: Vectors, of_queries: Vectors) -> None:
        try:
            self._of_text, self._of_query = self._pack(self.texts, of_texts), self._pack(self.queries, of_queries)
        except ValueError as error:
            self.error = error

    async def run(self, items: Items, got: Mapping[tuple[str, ...], Flag[dict[str, Found]]]) -> None:
        self.results = results = list[Result]()
        try:
            for op in self.ops:
                if isinstance(op, GetOp):
                    # Several callers can get the same document, and each may change its value.
                    found = copy.deepcopy(got[tuple(op.namespace)].result().get(op.key))
                    results.append(Item(**layout.arguments_of(found)) if found else None)
                elif isinstance(op, SearchOp):
                    results.append(await items.search(op, self._of_query.get(op.query or "")))
                else:
                    results.append(await items.namespaces(op) if isinstance(op, ListNamespacesOp) else None)
            await items.write(self.writes())
        except Exception as error:
            self.error = error

    def writes(self) -> list[tuple[PutOp, list[str]]]:
        return [(op, [self._of_text[it] for it in self._texts_of(op) if it in self._of_text]) for op in self._puts]

    def _pack(self, texts: Sequence[str], vectors: Vectors) -> dict[str, str]:
        dimensions = (self._index or {}).get("dims")
        for size in (len(vectors[text]) for text in texts):
            if dimensions not in (None, size):
                raise ValueError(f"the model returned {size} dimensions, but `dims` is {dimensions}: correct it")
        # A vector of zeros is similar to nothing. Its text counts as a text without an embedding.
        return {text: pack(vectors[text]) for text in texts if any(vectors[text])}

    def _texts_of(self, op: PutOp) -> list[str]:
        if not self._index or op.value is None or op.index is False:
            return []
        paths = (self._index.get("fields") or ["$"]) if op.index is None else op.index
        return list(dict.fromkeys(text for path in paths for text in get_text_at_path(dict(op.value), path)))
