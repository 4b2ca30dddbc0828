"""Converts between the fields of a document and a dataclass or a pydantic model. It does not import pydantic."""

import dataclasses
import json
from collections.abc import Mapping
from datetime import date, datetime
from enum import Enum
from types import NoneType, UnionType
from typing import (
    Any,
    ClassVar,
    Protocol,
    TypeVar,
    Union,
    cast,
    get_args,
    get_origin,
    get_type_hints,
    runtime_checkable,
)

T = TypeVar("T")


@runtime_checkable
class Dataclass(Protocol):
    """An instance of a dataclass."""

    __dataclass_fields__: ClassVar[dict[str, Any]]


@runtime_checkable
class Model(Protocol):
    """An instance of a pydantic model."""

    def model_dump(self) -> dict[str, Any]: ...


def is_typed(value: object) -> bool:
    return not isinstance(value, type) and (dataclasses.is_dataclass(value) or hasattr(value, "model_dump"))


def fields_of(document: Any) -> dict[str, Any]:
    """The fields of a mapping, a dataclass or a model."""
    return cast(dict[str, Any], _dump(document)) if is_typed(document) else dict(document)


def parse(kind: type[T], fields: Mapping[str, Any]) -> T:
    """Makes a dataclass or a model of the fields that it knows."""
    if not dataclasses.is_dataclass(kind) and not hasattr(kind, "model_validate"):
        raise TypeError(f"{kind!r} is neither a dataclass nor a pydantic model")
    return cast(T, _load(kind, fields))


def with_changes(stored: dict[str, Any], before: dict[str, Any], after: dict[str, Any]) -> dict[str, Any]:
    """Makes the changes from `before` to `after` in a copy of `stored`.

    So a field that the type does not know stays, and a default that nobody has changed is not written.
    """
    changed = {key: value for key, value in stored.items() if key in after or key not in before}
    for key, value in after.items():
        if all(isinstance(it.get(key), dict) for it in (stored, before, after)):
            changed[key] = with_changes(stored[key], before[key], value)
        elif key not in before or repr(before[key]) != repr(value):
            changed[key] = value
    return changed


def _dump(value: Any) -> Any:
    if hasattr(value, "model_dump"):
        return _dump_model(value)
    if dataclasses.is_dataclass(value):
        return {field.name: _dump(getattr(value, field.name)) for field in dataclasses.fields(value)}
    if isinstance(value, Mapping):
        return {key: _dump(member) for key, member in value.items()}
    if isinstance(value, list | tuple):
        return [_dump(element) for element in value]
    if isinstance(value, set | frozenset):
        return sorted(map(_dump, value), key=repr)
    if isinstance(value, Enum):
        return value.value
    return value.isoformat() if isinstance(value, date) else value


def _dump_model(model: Any) -> Any:
    text = model.model_dump_json(by_alias=True, round_trip=True)
    written, read = model.model_dump(round_trip=True), model.model_validate_json(text).model_dump(round_trip=True)
    if changed := [name for name in written if written[name] != read.get(name)]:
        raise TypeError(
            f"`{changed[0]}` of {type(model).__name__} would read back as another value, so nothing was written. That "
            "happens with a secret that has no serializer, and with an alias for only one direction"
        )
    return json.loads(text)


def _load(hint: Any, value: Any) -> Any:
    kind, inner = get_origin(hint) or hint, get_args(hint)
    if kind in (Union, UnionType):
        choices = [it for it in inner if it is not NoneType]
        return _load(choices[0], value) if len(choices) == 1 and value is not None else value
    if hasattr(kind, "model_validate"):
        return kind.model_validate_json(json.dumps(value))
    if isinstance(kind, type) and dataclasses.is_dataclass(kind):
        if not isinstance(value, Mapping):
            raise TypeError(f"a {kind.__name__} needs an object, and the document has {value!r}")
        hints = get_type_hints(kind)
        names = [field.name for field in dataclasses.fields(kind) if field.init and field.name in value]
        return kind(**{name: _load(hints[name], value[name]) for name in names})
    if kind is dict and inner and isinstance(value, dict):
        # JSON has only texts as keys.
        return {int(key) if inner[0] is int else key: _load(inner[1], member) for key, member in value.items()}
    if kind is tuple and inner and ... not in inner and isinstance(value, list):
        return tuple(_load(it, element) for it, element in zip(inner, value, strict=True))
    if kind in (list, tuple, set, frozenset) and isinstance(value, list):
        return kind(_load(inner[0] if inner else Any, element) for element in value)
    if kind in (date, datetime):
        return kind.fromisoformat(value)
    return kind(value) if isinstance(kind, type) and issubclass(kind, Enum) else value
