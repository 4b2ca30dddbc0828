"""Conflicts, history, knowledge and schemas. The results are the objects that `/openapi.json` describes."""

from asyncio import Future
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Mapping
from typing import Any

from .arguments import checked
from .documents import Receipt, pack, path_of
from .request import Request, segment
from .session import log
from .writes import Writes

Ask = Callable[..., Awaitable[Any]]
Object = dict[str, Any]


class Part:
    def __init__(self, writes: Writes) -> None:
        self._writes, self._ask = writes, writes.call


@checked
class AsyncConflicts(Part):
    """The conflicts between concurrent writes."""

    def find(
        self, *, collection: str | None = None, status: str | None = None, severity: str | None = None
    ) -> AsyncGenerator[Object, None]:
        """Yields each conflict with its `id`, `document` and `siblings`. A conflict in one field also has `field`."""
        return pages(self._ask, "/v1/conflicts", {"collection": collection, "status": status, "severity": severity})

    async def get(self, id: str) -> Object:
        """Raises `Refused` if the conflict is over. The error says how it ended."""
        return dict(await self._ask("GET", f"/v1/conflicts/{segment(id)}"))

    async def resolve(
        self,
        /,
        id: str,
        *,
        choose: str | None = None,
        value: Any = ...,
        resolver: str | None = None,
        by: str | None = None,
        dry_run: bool = False,
        **options: Any,
    ) -> Object:
        """Writes the sibling with the dot `choose`, a new `value`, or the result of a `resolver` with `options`."""
        body = given(choose=choose, resolver=resolver, by=by, **options) | ({} if value is ... else {"value": value})
        return await self._decide(id, "resolve", body, dry_run=dry_run or None)

    async def reopen(self, id: str, *, by: str | None = None) -> Object:
        """Undoes a decision, so that the conflict is open again."""
        return await self._decide(id, "reopen", given(by=by))

    async def undo(self, id: str, *, dot: str | None = None, by: str | None = None) -> Object:
        """Writes an overruled value again."""
        return await self._decide(id, "undo", given(dot=dot, by=by))

    async def _decide(self, id: str, action: str, body: Object, **params: Any) -> Object:
        return dict(await self._ask("POST", f"/v1/conflicts/{segment(id)}/{action}", body, params=params))


@checked
class AsyncHistory(Part):
    """The past states of documents. A time is an age such as `-2h`, an ISO time, or the `dot` of a receipt."""

    def versions(self, name: str) -> AsyncGenerator[Object, None]:
        """Yields the versions of a document, the newest first. Each has `at`, `by`, `fields` and `complete`."""
        return pages(self._ask, path_of(name).replace("docs", "history", 1), {}, cursor="before")

    def diff(self, documents: str, from_: str, to: str = "now") -> AsyncGenerator[Object, None]:
        """Yields the documents that differ between two times. `documents` is `vms/vm-1`, `vms/`, `vms/eu-*` or `*`."""
        return pages(self._ask, "/v1/diff", {"documents": documents, "from": from_, "to": to})

    async def restore(self, documents: str, at: str, *, dry_run: bool = False, force: bool = False) -> Object:
        """Writes the past values again, and deletes documents that were created since. Check `left_alone`."""
        body = {"documents": documents, "at": at, "dry_run": dry_run, "force": force}
        return dict(await self._ask("POST", "/v1/restore", body))


@checked
class AsyncKnowledge(Part):
    """The statements that agents share. docs/fleet/knowledge.md lists the further fields and options."""

    def add(
        self, /, type: str, content: str, *, embedding: Iterable[float] | str | None = None, **fields: Any
    ) -> Future[Object]:
        """Adds an item, with fields such as `source` and `confidence`. The result has its `id` and the `findings`."""
        item = given(type=type, content=content, embedding=packed(embedding), **fields)
        return self._writes.add(Request.of("POST", "/v1/knowledge", item), dict)

    def find(self, /, **filters: Any) -> AsyncGenerator[Object, None]:
        """Yields the items that match filters such as `type`, `source` and `text`."""
        return pages(self._ask, "/v1/knowledge", filters)

    async def similar(
        self, /, type: str, content: str, *, embedding: Iterable[float] | str | None = None, **options: Any
    ) -> Object:
        """Compares a text with the items of its type, and adds nothing. The result has the `findings`."""
        question = given(type=type, content=content, embedding=packed(embedding), **options)
        return dict(await self._ask("POST", "/v1/knowledge/similar", question))


@checked
class AsyncSchemas(Part):
    """The types of the fields of each collection. These calls need the role `admin`."""

    async def get(self, collection: str) -> Object:
        """Returns the `fields` and `rules` of a collection, and their `origin`: `declared`, `builtin` or `inferred`."""
        return dict(await self._ask("GET", f"/v1/schemas/{segment(collection)}"))

    async def find(self) -> AsyncGenerator[Object, None]:
        """Yields the declared and the built-in schemas, each with its `collection`."""
        for schema in (await self._ask("GET", "/v1/schemas"))["items"]:
            yield schema

    def put(
        self, collection: str, schema: Mapping[str, Any], *, force: bool = False, durability: str | None = None
    ) -> Future[Receipt]:
        """Declares a schema, such as `{"fields": {"visits": {"type": "counter"}}}`. The write is queued like any other.

        Without `force`, it is refused if it would delete documents, or if many would begin to break a rule.
        """
        params = given(force=force or None, durability=durability)
        request = Request.of("PUT", f"/v1/schemas/{segment(collection)}", dict(schema), params)
        return self._writes.add(request, Receipt.of)

    async def check(self, collection: str, schema: Mapping[str, Any]) -> Object:
        """Counts the documents that a schema would leave `deleted` or `broken`, and changes nothing."""
        return dict(await self._ask("POST", f"/v1/schemas/{segment(collection)}/check", dict(schema)))


async def pages(ask: Ask, path: str, params: Mapping[str, Any], cursor: str = "after") -> AsyncGenerator[Object, None]:
    """Yields the items of all pages of a list."""
    params = dict(params)
    while True:
        page = await ask("GET", path, params=params)
        if page.get("warning"):
            log.warning("%s", page["warning"])
        # An age would mean another time for each page.
        for name in ("from", "to"):
            if name in page and params[name] != "now" and cursor not in params:
                check_coverage(page[name])
                params[name] = page[name]["at"]
        for item in page["items"]:
            yield item
        if page["next"] is None:
            return
        params[cursor] = page["next"]


def check_coverage(coverage: Object | None) -> None:
    if coverage and not coverage["complete"]:
        log.warning("the history of this node is incomplete at %s, so the answer may be wrong", coverage["at"])


def given(**members: Any) -> Object:
    return {name: value for name, value in members.items() if value is not None}


def packed(embedding: Iterable[float] | str | None) -> str | None:
    return embedding if embedding is None or isinstance(embedding, str) else pack(embedding)
