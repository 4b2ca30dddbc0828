"""Runs the function of an update, and writes only what it has changed.

The comparison happens here, and not at the node, because only the client knows which differences come from its language
and which from the function.
"""

import json
import random
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from . import marks, typed
from .backlog import Priority
from .errors import Refused
from .ordering import QueuedCall
from .request import Request, encode
from .resources import Object
from .writes import Writes

# An update fails if other writers get in its way this many times.
ATTEMPTS_MAX = 100


@dataclass
class Updater:
    writes: Writes
    path: str
    change: Callable[[Any], Any]
    model: type[Any] | None
    durability: str | None
    priority: Priority

    async def run(self, call: QueuedCall) -> Any:
        nodes = self.writes.nodes
        await self.writes.flush_or_raise()
        attempts = 0
        while True:
            read = await nodes.ask(self.writes.marked(Request.of("GET", self.path), call.marks))
            fields = read.body["fields"]
            before = _as_json(fields)
            parts = _dicts_in(fields)
            argument = fields if self.model is None else typed.parse(self.model, fields)
            call.is_changing = True
            returned = await nodes.driver.result_of(self.change(argument))
            call.is_changing = False
            if self.model is None and not typed.is_typed(returned):
                new, steps = _outcome(before, fields, returned, parts)
            else:
                new, steps = _typed_outcome(before, argument, returned, self.model)
            try:
                if steps:
                    await self._write(call, steps, read.headers.get("etag") or read.body["etag"])
                return new
            except Refused as error:
                attempts += 1
                if error.code != "precondition-failed" or attempts == ATTEMPTS_MAX:
                    raise
            await nodes.driver.wait(seconds=random.uniform(0, min(2**attempts, 200)) / 1000)

    async def _write(self, call: QueuedCall, steps: list[Object], etag: str) -> None:
        headers = {"content-type": "application/vnd.folkmoot.update+json", "if-match": etag}
        request = Request.of("PATCH", self.path, steps, {"durability": self.durability}, headers)
        call.is_writing = True
        try:
            await self.writes.add(marks.marked(request, call.marks), lambda it: it, self.priority)
        finally:
            call.is_writing = False


def _outcome(before: Object, argument: Object, returned: Any, parts: list[Any]) -> tuple[Object, list[Object]]:
    """The new fields, and the steps that lead to them. `parts` are the dicts that the argument had at first."""
    edits = list(_steps(before, _as_json(argument)))
    # A lambda that calls `setdefault` or `pop` returns a part of the document without meaning to.
    if not isinstance(returned, Mapping) or any(returned is it for it in parts + _dicts_in(argument)):
        return argument, edits
    after = _as_json(dict(returned))
    for field in before:
        if field not in after:
            raise TypeError(
                f"`change` has returned a document without the field `{field}`, so nothing was written. Return all "
                "fields, or edit the argument and return nothing. To remove a field, delete it from the argument"
            )
    steps = list(_steps(before, after))
    # A shallow copy shares its nested values with the argument, so an edit can show in both.
    if not set(map(_text, edits)) <= set(map(_text, steps)):
        raise TypeError("`change` has edited its argument, and returned other fields: do only one of these")
    return dict(returned), steps


def _typed_outcome(stored: Object, argument: Any, returned: Any, model: type[Any] | None) -> tuple[Any, list[Object]]:
    """Like `_outcome`, for a dataclass or a model."""
    if model is not None and isinstance(returned, Mapping):
        raise TypeError(f"`change` has returned a dict, so nothing was written. Return a {model.__name__}, or nothing")
    new = returned if model is None or isinstance(returned, model) else argument
    try:
        before = _as_json(typed.fields_of(typed.parse(type(new), stored)))
    except (TypeError, ValueError):
        # The function has built a valid instance from a document that was none.
        before = {}
    after = typed.with_changes(stored, before, _as_json(typed.fields_of(new)))
    return after if model is None else new, list(_steps(stored, after))


def _steps(before: Object, after: Object, pointer: str = "") -> Iterator[Object]:
    """The difference as a JSON Patch. Only objects are compared key by key."""
    for key in before | after:
        path = f"{pointer}/{key.replace('~', '~0').replace('/', '~1')}"
        if key not in after:
            yield {"op": "remove", "path": path}
        elif isinstance(before.get(key), dict) and isinstance(after[key], dict):
            yield from _steps(before[key], after[key], path)
        elif key not in before or _text(before[key]) != _text(after[key]):
            yield {"op": "add", "path": path, "value": after[key]}


def _as_json(value: Any) -> Any:
    """A deep copy, as a reader would get it: with lists for tuples, and strings for keys. Raises for NaN."""
    return json.loads(encode(value))


def _text(value: Any) -> str:
    """Values are compared as text, because `==` takes `True`, `1` and `1.0` for the same."""
    return json.dumps(value, sort_keys=True)


def _dicts_in(value: Any) -> list[Any]:
    inner = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ()
    return [value] * isinstance(value, dict) + [found for it in inner for found in _dicts_in(it)]
