"""The client: documents, subscriptions, queues, messages, and all other requests."""

from asyncio import Future
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from typing import Any, Self, TypedDict, Unpack
from weakref import WeakSet

from . import leases
from .backlog import Priority
from .batches import Part, request_of
from .cache import AsyncCache, Waiters
from .documents import Document, Neighbour, Receipt, path_of
from .errors import Refused
from .fleet import AsyncTasks, AsyncVms, AsyncWorkers
from .locks import AsyncLock, LockOptions
from .messages import AsyncInbox, Sent
from .nodes import Nodes
from .request import Request, encode, segment
from .resources import AsyncConflicts, AsyncHistory, AsyncKnowledge, check_coverage, given, packed, pages
from .retry import Backoff, Session, log
from .shutdown import RELEASE_MAX
from .subscription import Change, changes, events
from .target import Target
from .tasks import AsyncQueue
from .writes import Writes


class Options(TypedDict, total=False):
    queue_max: int
    failover_wait: float
    timeout: float
    backoff: Backoff


class AsyncClient:
    """A client of one cluster. It connects when it needs to. Use it with `async with`.

    Each write method adds the write to a queue at once, or raises `QueueFull`. Await its result to learn that a
    node has saved the write. If you stop waiting, the write stays in the queue. Writes of a higher `priority` are sent
    first, but the writes of one document keep their order. Waiting writes of documents travel in one request.

    Args:
        nodes: A client string, a URL, `unix:PATH`, or a list of URLs. The default is `FOLKMOOT_API`,
            `FOLKMOOT_CONNECT`, or else the node on this host.
        token: The default is `FOLKMOOT_TOKEN`.
        ca_file: A file with the output of `folkmoot keys ca`. The default is `FOLKMOOT_CA_FILE`, or the system's CAs.
        queue_max: The number of writes that can wait for a node.
        failover_wait: The seconds to wait for the only node that has the latest write, while other nodes answer.
        timeout: The seconds to wait for one answer. The default is longer than the timeouts of a node.
    """

    def __init__(
        self,
        nodes: str | Sequence[str] | Target | None = None,
        *,
        token: str | None = None,
        ca_file: str | None = None,
        queue_max: int = 100_000,
        failover_wait: float = 5,
        timeout: float = 45,
        backoff: Backoff = Backoff(),
    ) -> None:
        self._nodes = Nodes(nodes if isinstance(nodes, Target) else Target.of(nodes, token, ca_file), backoff, timeout)
        self._session, self._failover_wait = Session(failover_wait), failover_wait
        self._writes = Writes(self._nodes, self._session, queue_max, failover_wait)
        self._waiters = Waiters()
        self._on_close = WeakSet[Callable[[], object]]()
        self.conflicts = AsyncConflicts(self.request)
        self.history = AsyncHistory(self.request)
        self.knowledge = AsyncKnowledge(self.request, self._writes)
        self.tasks = AsyncTasks(self._nodes, self.request, self._writes)
        self.workers = AsyncWorkers(self._nodes, self.request, self._writes)
        self.vms = AsyncVms(self._nodes, self.request, self._writes)

    async def get(self, name: str, *, at: str | None = None) -> Document | None:
        """Reads the document `collection/id`. Returns None if it does not exist. `at` is a past time, as in `-2h`."""
        request = Request.of("GET", path_of(name), params=None if at is None else {"at": at})
        try:
            answer = await self._nodes.ask(request, self._session)
        except Refused as error:
            if error.code == "not-found":
                return None
            raise
        check_coverage(answer.body.get("coverage"))
        return Document.of(answer.body, answer.headers.get("etag"))

    async def find(
        self, collection: str, where: str | None = None, *, prefix: str | None = None, sort: str | None = None
    ) -> AsyncGenerator[Document, None]:
        """Reads the documents that match a filter, such as `host == "ash"`, page by page."""
        params = {"where": where, "prefix": prefix, "sort": sort}
        async for item in pages(self.request, f"/v1/docs/{segment(collection)}", params):
            yield Document.of({**item, "collection": collection})

    async def nearest(
        self,
        collection: str,
        vector: Iterable[float] | str | None = None,
        where: str | None = None,
        *,
        text: str | None = None,
        field: str = "embedding",
        limit: int = 10,
        prefix: str = "",
        select: str | None = None,
    ) -> list[Neighbour]:
        """Finds the documents whose embeddings are most similar to `vector`. Logs the warning of the node, if any.

        If the node has an embedding model, you can pass a `text` instead.
        """
        query = {"field": field, "limit": limit, "prefix": prefix, "where": where, "select": select}
        query |= given(vector=packed(vector), text=text)
        found = await self.request("POST", f"/v1/nearest/{segment(collection)}", query)
        if "warning" in found:
            log.warning("%s", found["warning"])
        return [Neighbour(item["score"], Document.of({**item, "collection": collection})) for item in found["items"]]

    def put(
        self,
        name: str,
        fields: Mapping[str, Any],
        *,
        diff: bool = False,
        if_match: str | None = None,
        durability: str | None = None,
        priority: Priority = "normal",
    ) -> Future[Receipt]:
        """Creates or replaces a document. With `diff`, it writes only the values that differ from those of the node."""
        params = {"durability": durability, "diff": diff or None}
        return self._change("PUT", name, dict(fields), "json", if_match, priority, **params)

    def patch(
        self,
        name: str,
        patch: Mapping[str, Any] | Sequence[Mapping[str, Any]],
        *,
        upsert: bool = False,
        diff: bool = False,
        if_match: str | None = None,
        durability: str | None = None,
        priority: Priority = "normal",
    ) -> Future[Receipt]:
        """Changes some fields, as in `{"owner": "ada"}`. A list has operations, as in `[{"field": "n", "incr": 1}]`."""
        media = "merge-patch+json" if isinstance(patch, Mapping) else "vnd.folkmoot.ops+json"
        params = {"durability": durability, "upsert": upsert or None, "diff": diff or None}
        return self._change("PATCH", name, patch, media, if_match, priority, **params)

    def delete(
        self, name: str, *, if_match: str | None = None, durability: str | None = None, priority: Priority = "normal"
    ) -> Future[Receipt]:
        return self._change("DELETE", name, None, "json", if_match, priority, durability=durability)

    def batch(
        self, writes: Sequence[Mapping[str, Any]], *, durability: str | None = None, priority: Priority = "normal"
    ) -> Future[Receipt]:
        """Applies all writes or none. A write looks like `{"op": "put", "collection": …, "id": …, "fields": {…}}`."""
        return self._add_batch(Part.of(list(writes), durability), priority)

    def subscribe(self, prefix: str, where: str | None = None) -> AsyncGenerator[Change, None]:
        """Yields `Enter` for each document under `prefix`, such as `vms` or `vms/eu-`, then `Synced`, then each change.

        It continues after a broken connection, also at another node. It ends when the client is closed.
        """
        return changes(self.events({"kind": "docs", "prefix": prefix, "where": where}))

    def events(self, options: Mapping[str, Any]) -> AsyncGenerator[dict[str, Any], None]:
        """Yields the raw events of any subscription, such as `{"kind": "conflicts"}`. You must handle `gap`."""
        return events(self._nodes, Session(self._failover_wait, self._session.clock), options)

    def queue(self, name: str) -> AsyncQueue:
        return AsyncQueue(self._nodes, self._writes, name)

    def lock(self, name: str, **options: Unpack[LockOptions]) -> AsyncLock:
        return AsyncLock(self._nodes, name, options)

    def cache(self, tool: str) -> AsyncCache:
        return AsyncCache(self._nodes, self._session, self._writes, self._waiters, tool)

    def send(
        self,
        to: str,
        body: Any,
        *,
        from_: str | None = None,
        priority: Priority = "normal",
        ttl: float | None = None,
        id: str | None = None,
        task: str | None = None,
    ) -> Future[Sent]:
        """Sends a message to a name, to `group:NAME`, or to `all`. It expires after `ttl` seconds, or after 7 days."""
        if not isinstance(to, str):
            raise TypeError("`to` is one name, `group:NAME`, or `all`: send one message to each receiver")
        if not isinstance(ttl, int | float | None):
            raise TypeError("`ttl` is a number of seconds: write ttl=600 for ten minutes")
        message = {"to": to, "body": body, "from": from_, "priority": priority, "id": id, "task": task}
        message["ttl_ms"] = None if ttl is None else round(ttl * 1000)
        return self._writes.add(Request.of("POST", "/v1/messages", message), Sent.of, priority)

    def inbox(self, name: str, *, groups: Sequence[str] = (), task: str | None = None) -> AsyncInbox:
        """The messages to `name`, to its groups, and to all."""
        return AsyncInbox(self.events, self._writes, name, groups, task)

    async def request(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        params: Mapping[str, Any] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> Any:
        """Sends any request of the HTTP API now, and returns the answer. It is applied at most once."""
        return (await self._nodes.ask(Request.of(method, path, body, params, headers), self._session)).body

    def write(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        params: Mapping[str, Any] | None = None,
        headers: Mapping[str, str] | None = None,
        priority: Priority = "normal",
    ) -> Future[Any]:
        """Queues any request that takes an idempotency key."""
        return self._writes.add(Request.of(method, path, body, params, headers), lambda answer: answer, priority)

    @property
    def queued(self) -> int:
        """The number of writes that have no result yet."""
        return len(self._writes)

    async def flush(self) -> None:
        """Waits until each write that is queued now has its result."""
        await self._writes.flush()

    async def close(self) -> None:
        """Closes the client. Queued writes fail. Workers give their tasks back, and locks are released.

        It waits up to 5 s for the running handlers. If they take longer, the client stays open until they have ended.
        """
        # A handler would wait for itself.
        await self._nodes.holders.stop(0 if leases.current.get() else RELEASE_MAX)
        await self._nodes.holders.close_after_last(self._close)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error: type[BaseException] | None, *_: object) -> None:
        """Cancels the running handlers, and waits for their cleanup for at most `timeout`."""
        try:
            await self._nodes.holders.stop(self._nodes.timeout)
            if error is None:
                await self.flush()
        finally:
            await self._nodes.holders.close_after_last(self._close)

    async def _close(self) -> None:
        """Closes the client now. Running handlers lose their leases."""
        await self._nodes.holders.stop(0)
        while self._on_close:
            self._on_close.pop()()
        await self._writes.close()
        await self._nodes.close()

    def _add_batch(self, part: Part, priority: Priority = "normal") -> Future[Receipt]:
        return self._writes.add(request_of([part]), Receipt.of, priority, lambda: part)

    def _change(
        self, method: str, name: str, body: Any, media: str, if_match: str | None, priority: Priority, **params: Any
    ) -> Future[Receipt]:
        headers = {} if body is None or media == "json" else {"content-type": f"application/{media}"}
        if if_match is not None:
            headers["if-match"] = if_match
        request = Request.of(method, path_of(name), body, params, headers)

        def part() -> Part:
            collection, _, id = name.partition("/")
            write = {"op": method.lower(), "collection": collection, "id": id, "upsert": params.get("upsert")}
            write |= given(diff=params.get("diff"))
            text = encode(write)
            if request.body:
                # The caller may have changed `body` meanwhile.
                text = b'%b,"%b":%b}' % (text[:-1], b"ops" if "ops" in media else b"fields", request.body)
            return Part([name], text, params["durability"])

        # A conditional write often fails, and the others would then have to travel again.
        return self._writes.add(request, Receipt.of, priority, part if if_match is None else None)
