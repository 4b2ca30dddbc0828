"""Checks the arguments of public methods against their annotations, so that a mistake is reported where it is made."""

import functools
import inspect
from collections.abc import Callable, Iterable, Sequence
from numbers import Integral, Real
from types import UnionType
from typing import Any, Literal, TypeVar, Union, Unpack, cast, get_args, get_origin

F = TypeVar("F", bound=Callable[..., Any])
# Each `float` of the API is a duration.
_DURATIONS = (float, float | None)
_WORDS = {"float": "a number of seconds, such as 30", "Mapping": "a dict", "Sequence": "a list", "Iterable": "a list"}
_WORDS |= {"Callable": "a function", "NoneType": "None", "int": "an int", "PathLike": "a path"}


def checked(target: F) -> F:
    """Decorates a function, or all public methods of a class."""
    if isinstance(target, type):
        for name, method in list(vars(target).items()):
            if inspect.isfunction(method) and name[0] != "_":
                setattr(target, name, checked(method))
        return cast(F, target)
    hints, names = dict(target.__annotations__), target.__code__.co_varnames[: target.__code__.co_argcount]
    if is_closed := get_origin(hints.get("options")) is Unpack:
        hints |= get_args(hints.pop("options"))[0].__annotations__
    # The names and types of the arguments of calls that have passed, if their values do not matter.
    passed = set[tuple[object, ...]]()

    def check(arguments: dict[str, Any]) -> bool:
        for name, value in arguments.items():
            if is_closed and name not in hints and name not in names:
                raise TypeError(f"{target.__name__}() has no argument `{name}`")
            if not _fits(value, hint := hints.get(name, Any)):
                raise TypeError(f"`{name}` must be {_describe(hint)}, but its type is {type(value).__name__}")
            if value is not None and hint in _DURATIONS and not value >= 0:
                raise ValueError(f"`{name}` must be 0 or more seconds, and not {value}")
        return len(passed) < 100 and all(hints.get(name) not in _DURATIONS for name in arguments)

    def call(*arguments: Any, **options: Any) -> Any:
        shape: tuple[object, ...] = tuple(map(type, arguments))
        if options:
            shape += (*options, *map(type, options.values()))
        if shape not in passed and check(dict(zip(names, arguments)) | options):
            passed.add(shape)
        return target(*arguments, **options)

    async def call_later(*arguments: Any, **options: Any) -> Any:
        return await call(*arguments, **options)

    return cast(F, functools.wraps(target)(call_later if inspect.iscoroutinefunction(target) else call))


def _fits(value: Any, hint: Any) -> bool:
    if (kind := get_origin(hint) or hint) in (Union, UnionType):
        return any(_fits(value, it) for it in get_args(hint))
    if kind in (Sequence, Iterable):
        return isinstance(value, Iterable) and not isinstance(value, str | bytes | dict)
    if kind in (int, float):
        return isinstance(value, Integral if kind is int else Real) and not isinstance(value, bool)
    return kind in (Any, Literal) or isinstance(value, kind)


def _describe(hint: Any) -> str:
    if (kind := get_origin(hint) or hint) in (Union, UnionType):
        return " or ".join(map(_describe, get_args(hint)))
    return _WORDS.get(kind.__name__, f"a {kind.__name__}")
