"""The client: documents, subscriptions, queues, messages, and all other requests."""

import os
from asyncio import CancelledError, Future
from collections.abc import AsyncGenerator, Callable, Iterable, Mapping, Sequence
from math import inf
from typing import Any, Self, TypedDict, Unpack

from . import batches, closing, leases
from .arguments import checked
from .backlog import Priority
from .cache import AsyncCache, Waiters
from .delivery import Delivery, wait_for_delivery
from .documents import Document, Neighbour, Receipt, check_condition, path_of
from .drivers import BLOCKING, AsyncioDriver
from .errors import FolkmootError, OutcomeUnknown, Refused
from .fleet import AsyncCapacity, AsyncTasks, AsyncVms, AsyncWorkers
from .locks import AsyncLock, LockOptions
from .messages import AsyncInbox, Sent
from .nodes import RELEASE_MAX, Nodes
from .offline import Offline
from .queues import AsyncQueue
from .request import Request, encode, segment
from .resources import (
    AsyncConflicts,
    AsyncHistory,
    AsyncKnowledge,
    AsyncSchemas,
    Object,
    check_coverage,
    given,
    packed,
    pages,
)
from .retry import Backoff
from .session import Session, log
from .subscription import Change, changes, events
from .target import Target
from .typed import Dataclass, Model, fields_of
from .updates import Updater
from .writes import Writes


class Options(TypedDict, total=False):
    """The further arguments of `connect`."""

    queue_max: int
    failover_wait: float
    stale_reads: bool
    timeout: float | None
    write_wait: float | None
    backoff: Backoff


@checked
class AsyncClient:
    """A client of one cluster. Its attributes `tasks`, `workers`, `vms`, `conflicts`, `history`, `knowledge` and
    `schemas` have further methods.

    A write returns when a node has saved it. With asyncio, it is queued at once, or raises `QueueFull`, and you await
    its result. If you stop waiting, the write stays in the queue. Writes of a higher `priority` are sent first, but
    the writes of one document keep their order. With `durability="replicas:2"`, a write waits for a second node.

    Args:
        nodes: A client string, a URL, `unix:PATH`, or a list of URLs. The default is `FOLKMOOT_API`,
            `FOLKMOOT_CONNECT`, or else the node on this host.
        token: The default is `FOLKMOOT_TOKEN`.
        ca_file: A file that `folkmoot keys show --ca` wrote. The default is `FOLKMOOT_CA_FILE`, or the system's CAs.
        queue_max: The number of writes that can wait for a node.
        failover_wait: The seconds to wait for a node that has everything that the client has read or written, while
            other nodes answer.
        stale_reads: After `failover_wait`, continue with older data and log a warning, instead of raising `Behind`.
        timeout: The seconds to wait for one answer. The default of 45 is longer than the timeouts of a node.
        write_wait: The seconds after which a blocking write or `flush` fails. The default is the `timeout` that you
            have passed, or else no limit. With asyncio, use `asyncio.timeout`.
    """

    _BLOCKS = False

    @checked
    def __init__(
        self,
        nodes: str | Sequence[str] | Target | None = None,
        *,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        queue_max: int = 100_000,
        failover_wait: float = 5,
        stale_reads: bool = False,
        timeout: float | None = None,
        write_wait: float | None = None,
        backoff: Backoff = Backoff(),
    ) -> None:
        target = nodes if isinstance(nodes, Target) else Target.of(nodes, token, ca_file)
        driver = BLOCKING if self._BLOCKS else AsyncioDriver()
        self._nodes = Nodes(driver, target, backoff, timeout or 45, Session(failover_wait, stale_reads))
        wait = (timeout or inf) if write_wait is None else write_wait
        self._writes = writes = Writes(self._nodes, queue_max, wait if self._BLOCKS else inf)
        self._waiters, self.knowledge = Waiters(driver), AsyncKnowledge(writes)
        self.conflicts, self.history = AsyncConflicts(writes), AsyncHistory(writes)
        self.schemas, self._offline = AsyncSchemas(writes), Offline(self._nodes)
        self.tasks, self.capacity = AsyncTasks(writes, self._offline), AsyncCapacity(writes)
        self.workers, self.vms = AsyncWorkers(writes), AsyncVms(writes)

    async def get(self, name: str, *, at: str | None = None, consistency: str | None = None) -> Document | None:
        """Returns the `Document` with the name `collection/id`, or None. Its values are in its attribute `fields`.

        `at` is a past time, as in `-2h`. With `consistency="quorum"`, the quorum fields have their latest values.
        A read normally waits until your earlier writes have reached the node. With `"local"`, it does not.
        """
        request = Request("GET", path_of(name))
        if at is not None or consistency is not None:
            request = Request.of("GET", request.path, params={"at": at, "consistency": consistency})
        try:
            answer = await (self._nodes if consistency == "local" else self._writes).ask(request)
        except Refused as error:
            if error.code == "not-found":
                return None
            raise
        check_coverage(answer.body.get("coverage"))
        return Document.of(answer.body, answer.headers.get("etag"))

    async def find(
        self, collection: str, where: str | None = None, *, prefix: str | None = None, sort: str | None = None
    ) -> AsyncGenerator[Document, None]:
        """Reads the documents that match a filter, such as `host == "ash"`, page by page.

        It logs a warning if the node has left out a document, because the filter failed for it.
        """
        params = {"where": where, "prefix": prefix, "sort": sort}
        async for item in pages(self._writes.call, f"/v1/docs/{segment(collection)}", params):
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
        found = await self._writes.call("POST", f"/v1/nearest/{segment(collection)}", query)
        if "warning" in found:
            log.warning("%s", found["warning"])
        return [Neighbour(item["score"], Document.of({**item, "collection": collection})) for item in found["items"]]

    def create(
        self,
        name: str,
        fields: Mapping[str, Any] | Dataclass | Model,
        *,
        durability: str | None = None,
        priority: Priority = "normal",
    ) -> Future[Receipt]:
        """Creates a document. Raises `Refused` with the code `precondition-failed` if the node has it already."""
        params, headers = {"durability": durability}, {"if-none-match": "*"}
        request = Request.of("PUT", path_of(name), fields_of(fields), params, headers)
        return self._writes.add(request, Receipt.of, priority)

    def update(
        self,
        name: str,
        change: Callable[[Any], Any],
        *,
        model: type[Any] | None = None,
        durability: str | None = None,
        priority: Priority = "normal",
    ) -> Future[Any]:
        """Reads a document, lets `change` edit its fields or return all of them, and writes only what has changed.

        Returns the new fields. If the document has changed at the node meanwhile, it starts again, so `change` can run
        several times. Only that node checks this: updates at two nodes can both succeed, and then merge. Later writes
        of the document wait for the update.

        `model` is a dataclass or a pydantic model. With it, `change` gets such an instance, and `update` returns one.
        Fields that the type does not know keep their values, also if `change` merely returns an instance.

        Raises `Refused` with the code `not-found` if the document does not exist, and with `does-not-fit` if `change`
        changes a counter: use `incr` for that. Raises `TypeError` if a returned document lacks a field.
        """
        path = path_of(name)
        updater = Updater(self._writes, path, change, model, durability, priority)
        return self._writes.add_update(path, priority, updater.run)

    def put(
        self,
        name: str,
        fields: Mapping[str, Any] | Dataclass | Model,
        *,
        diff: bool = False,
        if_match: str | None = None,
        durability: str | None = None,
        priority: Priority = "normal",
    ) -> Future[Receipt]:
        """Writes every field of a document, and removes the others. To change some fields, use `update` or `patch`.

        With `diff`, it writes only the values that differ from those of the node. `if_match` is an `etag`. `fields`
        can also be a dataclass or a pydantic model.
        """
        params = {} if durability is None and not diff else given(durability=durability, diff=diff or None)
        return self._change("PUT", name, fields_of(fields), "json", if_match, priority, params)

    def patch(
        self,
        name: str,
        patch: Mapping[str, Any] | Sequence[Mapping[str, Any]],
        *,
        upsert: bool = False,
        diff: bool = False,
        if_match: str | None = None,
        durability: str | None = None,
        token: int | None = None,
        priority: Priority = "normal",
    ) -> Future[Receipt]:
        """Changes some fields, as in `{"owner": "ada"}`. A list has operations, as in `[{"field": "n", "incr": 1}]`.

        A list can also be a JSON Patch. If its `test` fails, the code of `Refused` is `patch-conflict`. Quorum fields
        need `durability="quorum"`, which makes that a compare-and-set in the whole cluster. `token` is a fencing token.
        """
        media = "merge-patch+json"
        if not isinstance(patch, Mapping):
            media = "json-patch+json" if any("op" in it for it in patch) else "vnd.folkmoot.ops+json"
        params = given(durability=durability, upsert=upsert or None, diff=diff or None, token=token)
        return self._change("PATCH", name, patch, media, if_match, priority, params)

    def incr(
        self,
        name: str,
        field: str,
        by: int = 1,
        *,
        key: str | None = None,
        if_match: str | None = None,
        durability: str | None = None,
        priority: Priority = "normal",
    ) -> Future[Receipt]:
        """Adds `by` to a counter. Concurrent increments add up. Creates the document and the counter if needed.

        With `key`, the counter is that key of the map in `field`.
        """
        operation = given(field=field, key=key) | {"incr": by}
        return self.patch(name, [operation], upsert=True, if_match=if_match, durability=durability, priority=priority)

    def add(
        self,
        name: str,
        field: str,
        element: Any,
        *,
        if_match: str | None = None,
        durability: str | None = None,
        priority: Priority = "normal",
    ) -> Future[Receipt]:
        """Adds one element to a set. Concurrent additions all stay. Creates the document and the set if needed."""
        operation = {"field": field, "add": element}
        return self.patch(name, [operation], upsert=True, if_match=if_match, durability=durability, priority=priority)

    def remove(
        self,
        name: str,
        field: str,
        element: Any,
        *,
        if_match: str | None = None,
        durability: str | None = None,
        priority: Priority = "normal",
    ) -> Future[Receipt]:
        """Removes one element from a set. The element stays if somebody adds it concurrently.

        Raises `Refused` with the code `not-found` if the document does not exist.
        """
        operation = {"field": field, "remove": element}
        return self.patch(name, [operation], if_match=if_match, durability=durability, priority=priority)

    def splice(
        self,
        name: str,
        field: str,
        at: int,
        delete: int = 0,
        insert: str = "",
        *,
        if_match: str | None = None,
        durability: str | None = None,
        priority: Priority = "normal",
    ) -> Future[Receipt]:
        """Replaces `text[at : at + delete]` with `insert` in a `text` field. Concurrent edits of the text all stay.

        The positions refer to the text that the node has now. Raises `Refused` with the code `does-not-fit` if they
        are outside that text, and with `not-found` if the document does not exist.
        """
        operation = {"field": field, "splice": {"at": at, "delete": delete, "insert": insert}}
        return self.patch(name, [operation], if_match=if_match, durability=durability, priority=priority)

    def delete(
        self, name: str, *, if_match: str | None = None, durability: str | None = None, priority: Priority = "normal"
    ) -> Future[Receipt]:
        """Deletes a document. Raises `Refused` with the code `not-found` if it does not exist."""
        return self._change("DELETE", name, None, "json", if_match, priority, given(durability=durability))

    def batch(
        self, writes: Sequence[Mapping[str, Any]], *, durability: str | None = None, priority: Priority = "normal"
    ) -> Future[Receipt]:
        """Applies all writes or none. A write looks like `{"op": "put", "collection": …, "id": …, "fields": {…}}`.

        The `op` can also be `delete`, or `patch` with the `fields` to change or with `ops` such as
        `[{"field": "n", "incr": 1}]`. Each write can have `if_match`, and a patch can have `upsert`.
        """
        return self._writes.add(batches.request_of(list(writes), durability), Receipt.of, priority)

    def subscribe(self, prefix: str, where: str | None = None, *, marks: bool = False) -> AsyncGenerator[Change, None]:
        """Yields `Enter` for each document under `prefix`, such as `vms` or `vms/eu-`, then `Synced`, then each change.

        At `Synced`, your documents show one state of a node. With `marks`, it comes again after each group of changes.

        It continues after a broken connection, also at another node. It ends when the client is closed.
        """
        return changes(self.events({"kind": "docs", "prefix": prefix, "where": where, "marks": marks or None}))

    def events(self, options: Mapping[str, Any]) -> AsyncGenerator[dict[str, Any], None]:
        """Yields the raw events of any subscription, such as `{"kind": "conflicts"}`. You must handle `gap`."""
        return events(self._nodes, options)

    def queue(self, name: str) -> AsyncQueue:
        """A queue of tasks. It exists as soon as you use it."""
        return AsyncQueue(self._writes, self._offline, name)

    def lock(self, name: str, **options: Unpack[LockOptions]) -> AsyncLock:
        """A lock of the cluster. Hold it with `with`, or with its method `run`."""
        return AsyncLock(self._writes, name, options)

    def cache(self, tool: str) -> AsyncCache:
        """The cached results of one tool."""
        return AsyncCache(self._writes, self._waiters, tool)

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
        """Sends any request of the HTTP API, and returns the answer. It is not queued, and is applied at most once."""
        return (await self._writes.ask(Request.of(method, path, body, params, headers, is_raw=True))).body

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
        return self._writes.add(Request.of(method, path, body, params, headers, is_raw=True), lambda it: it, priority)

    @property
    def queued(self) -> int:
        """The number of writes that have no result yet."""
        return len(self._writes)

    def reset_session(self) -> None:
        """Forgets what the client has read and written, so that any node can answer again.

        Call this after `Behind` if older data is better than none. Later reads may miss your earlier writes.
        """
        self._nodes.session.reset()

    async def flush(self) -> None:
        """Waits until each write that is queued now has its result."""
        await self._writes.flush_or_raise()

    async def delivery(self, *, wait: float = 0) -> Delivery:
        """Tells whether the work so far has reached the rest of the cluster, and waits up to `wait` seconds for that.

        It covers the writes and the reports of this client, and all that its nodes have acknowledged, also before a
        restart. Of several nodes, it leaves out those that do not answer. So before you wipe a host, ask with a client
        of only its node. Raises `Unavailable` if no node answers. **Check the result:** it is false if time runs out.
        """
        return await wait_for_delivery(self._writes, wait)

    async def close(self) -> None:
        """Sends the queued writes, and closes the client. Workers give their tasks back, and locks are released.

        It gives up when no write has got its result for 10 s, or for `timeout` if that is shorter. To wait through any
        outage, call `flush` first. It raises `Unavailable` if some writes were not sent, and `OutcomeUnknown` if some
        may have been applied. A write that a node refuses has that error as its own result.

        It waits up to 5 s for the running handlers. If they take longer, the client stays open until they have ended.
        """
        await self._stop(min(RELEASE_MAX, self._nodes.timeout), closing.CLOSE_WAIT)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, *_: object) -> None:
        """Like `close`, but waits up to `timeout` for the handlers. It does not replace the block's own exception."""
        is_interrupted = isinstance(error, KeyboardInterrupt | CancelledError)
        try:
            await self._stop(self._nodes.timeout, closing.INTERRUPTED_WAIT if is_interrupted else closing.CLOSE_WAIT)
        except FolkmootError as loss:
            # `sys.exit(0)` would report a success.
            if error is None or (isinstance(error, SystemExit) and not error.code):
                raise
            log.error("%s", loss)

    async def _stop(self, seconds: float, patience: float) -> None:
        """Waits `seconds` for the handlers, and then `patience` for each further result of a write."""
        nodes, patience = self._nodes, min(patience, self._nodes.timeout)

        async def close_after_last() -> None:
            await nodes.settle(inf, only_undoing=False)
            try:
                await self._close(patience)
            except FolkmootError as loss:
                log.error("%s", loss)

        try:
            nodes.closing.set()
            # A handler would wait for itself.
            is_handler = any(it.nodes is nodes for it in leases.current.get())
            has_settled = await nodes.settle(0 if is_handler else seconds, only_undoing=False)
            is_stuck = not has_settled and not await self._writes.flush(patience)
        except BaseException:
            nodes.driver.spawn(close_after_last, is_lasting=True)
            raise
        if await nodes.settle(0, only_undoing=False):
            return await self._close(0 if is_stuck else patience)
        nodes.driver.spawn(close_after_last, is_lasting=True)
        if is_stuck:
            count = len(self._writes)
            raise OutcomeUnknown(f"a handler still runs, and {count} writes still wait for a node. {closing.ADVICE}")

    async def _close(self, patience: float) -> None:
        await closing.close(self._writes, patience)

    def _change(
        self, method: str, name: str, body: Any, media: str, if_match: str | None, priority: Priority, params: Object
    ) -> Future[Receipt]:
        headers = {} if body is None else {"content-type": "application/" + media}
        if params or if_match is not None:
            check_condition(if_match)
            request = Request.of(method, path_of(name), body, params, headers | given(**{"if-match": if_match}))
        else:
            request = Request(method, path_of(name), b"" if body is None else encode(body), headers)
        return self._writes.add(request, Receipt.of, priority)
