"""The store. Its client runs on its own thread, so that any thread and any event loop can use the store."""

import asyncio
import os
import threading
from collections.abc import Callable, Coroutine, Iterable, Sequence
from concurrent.futures import Future
from typing import Any, Self, TypeVar

from langgraph.store.base import (
    BaseStore,
    GetOp,
    IndexConfig,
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

from ..client import Client
from ..documents import pack
from ..errors import FolkmootError, Unavailable
from ..retry import log
from .items import Items

T = TypeVar("T")


class FolkmootStore(BaseStore):
    """Keeps the items of LangGraph in a Folkmoot cluster. Use it with `with`, or call `close`.

    Args:
        nodes: The URLs of the nodes. The default is `FOLKMOOT_API`, or else the node on this host.
        collection: The collection for the items. It must have no other documents.
        index: Turns on the search by meaning, as for the stores of LangGraph.
        ttl: The default time to live of items, and the time between two sweeps.
        options: The other arguments of `Client`, such as `token` and `ca_file`.
    """

    supports_ttl = True

    def __init__(
        self,
        nodes: str | Sequence[str] | None = None,
        *,
        collection: str = "langgraph",
        index: IndexConfig | None = None,
        ttl: TTLConfig | None = None,
        **options: Any,
    ) -> None:
        self.index_config, self.ttl_config = index, ttl
        self.embeddings = ensure_embeddings(index.get("embed")) if index else None
        self._client = Client(nodes, **options)
        self._items = Items(self._client, collection)
        self._loop, self._lock, self._is_closed = asyncio.new_event_loop(), threading.Lock(), False
        self._thread = threading.Thread(target=self._loop.run_forever, name="folkmoot-store", daemon=True)
        self._thread.start()
        self._pid = os.getpid()
        minutes = (ttl or {}).get("sweep_interval_minutes")
        self._sweeper = self._start(self._sweep_every, minutes * 60) if minutes else None

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        """All reads see the state before the writes. If an item has several writes, the last one counts."""
        batch = _Batch(ops, self.index_config)
        if self.embeddings:
            documents = self.embeddings.embed_documents(batch.texts) if batch.texts else []
            batch.set_vectors(documents, [self.embeddings.embed_query(query) for query in batch.queries])
        return self._start(self._run, batch).result()

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        batch = _Batch(ops, self.index_config)
        if self.embeddings:
            documents = await self.embeddings.aembed_documents(batch.texts) if batch.texts else []
            batch.set_vectors(documents, await asyncio.gather(*map(self.embeddings.aembed_query, batch.queries)))
        return await asyncio.wrap_future(self._start(self._run, batch))

    def sweep_ttl(self) -> int:
        """Deletes the expired items, and returns their number. Reads never return an expired item."""
        return self._start(self._items.sweep).result()

    async def asweep_ttl(self) -> int:
        return await asyncio.wrap_future(self._start(self._items.sweep))

    def close(self) -> None:
        """Closes the store now. Running operations fail."""
        if os.getpid() != self._pid:
            return
        with self._lock:
            if self._is_closed:
                return
            self._is_closed = True
        if self._sweeper:
            self._sweeper.cancel()
        asyncio.run_coroutine_threadsafe(self._finish(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await asyncio.to_thread(self.close)

    def _start(self, work: Callable[..., Coroutine[Any, Any, T]], *arguments: Any) -> Future[T]:
        # A child process has no copy of the thread, so it would wait forever.
        if os.getpid() != self._pid:
            raise RuntimeError("the store belongs to the parent process: create a new store after a fork")
        with self._lock:
            if self._is_closed:
                raise Unavailable("the store is closed")
            return asyncio.run_coroutine_threadsafe(work(*arguments), self._loop)

    async def _run(self, batch: "_Batch") -> list[Result]:
        results: list[Result] = []
        for op in batch.ops:
            if isinstance(op, GetOp):
                results.append(await self._items.get(op))
            elif isinstance(op, SearchOp):
                results.append(await self._items.search(op, batch.of_query.get(op.query or "")))
            elif isinstance(op, ListNamespacesOp):
                results.append(await self._items.namespaces(op))
            else:
                results.append(None)
        await self._items.write(batch.writes())
        return results

    async def _sweep_every(self, seconds: float) -> None:
        while True:
            await asyncio.sleep(seconds)
            try:
                await self._items.sweep()
            except FolkmootError as error:
                log.warning("cannot delete the expired items: %s", error)

    async def _finish(self) -> None:
        await self._client.close()
        await asyncio.gather(*asyncio.all_tasks() - {asyncio.current_task()}, return_exceptions=True)
        await self._loop.shutdown_asyncgens()


class _Batch:
    """The operations of one call, the texts that need embeddings, and then these embeddings."""

    def __init__(self, ops: Iterable[Op], index: IndexConfig | None) -> None:
        self.ops, self._index = list(ops), index
        for op in self.ops:
            if not isinstance(op, Op):
                raise ValueError(f"Unknown operation type: {type(op)}")
            if isinstance(op, SearchOp | ListNamespacesOp) and min(op.limit, op.offset) < 0:
                raise ValueError("`limit` and `offset` cannot be negative")
            validate_op_namespace(op)
        last_puts = {(op.namespace, op.key): op for op in self.ops if isinstance(op, PutOp)}
        self._puts = [(op, self._texts_of(op)) for op in last_puts.values()]
        self.texts = list(dict.fromkeys(text for _, texts in self._puts for text in texts))
        self.queries = list({op.query for op in self.ops if isinstance(op, SearchOp) and op.query})
        self._of_text: dict[str, str] = {}
        self.of_query: dict[str, str] = {}

    def set_vectors(self, of_texts: Sequence[Sequence[float]], of_queries: Sequence[Sequence[float]]) -> None:
        dimensions = (self._index or {}).get("dims")
        for vector in [*of_texts, *of_queries]:
            if dimensions not in (None, len(vector)):
                raise ValueError(f"the model returned {len(vector)} dimensions, but `dims` is {dimensions}: correct it")
        # A vector of zeros is similar to nothing. Its text counts as a text without an embedding.
        self._of_text = {text: pack(it) for text, it in zip(self.texts, of_texts, strict=True) if any(it)}
        self.of_query = {text: pack(it) for text, it in zip(self.queries, of_queries, strict=True) if any(it)}

    def writes(self) -> list[tuple[PutOp, list[str]]]:
        return [(op, [self._of_text[text] for text in texts if text in self._of_text]) for op, texts in self._puts]

    def _texts_of(self, op: PutOp) -> list[str]:
        if not self._index or op.value is None or op.index is False:
            return []
        paths = (self._index.get("fields") or ["$"]) if op.index is None else op.index
        return list(dict.fromkeys(text for path in paths for text in get_text_at_path(dict(op.value), path)))
