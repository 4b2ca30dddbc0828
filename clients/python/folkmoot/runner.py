"""Makes the methods of the blocking client from those of the asynchronous one."""

import functools
import os
import sys
import threading
from collections.abc import AsyncGenerator, Awaitable, Callable, Generator
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from .drivers import run

P = ParamSpec("P")
T = TypeVar("T")


class PerProcess(Generic[T]):
    """Makes a value at its first use in each process. After a fork, a child cannot use the threads of its parent."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make, self._locks = make, dict[int, threading.RLock]()
        # A child keeps the parent's value. Its destructors would disturb the sockets that both processes share.
        self._values: dict[int, T] = {}

    def __call__(self) -> T:
        if (pid := os.getpid()) not in self._values:
            with self._locks.setdefault(pid, threading.RLock()):
                if pid not in self._values:
                    self._values[pid] = self._make()
        return self._values[pid]


def iterate(source: AsyncGenerator[T, None]) -> Generator[T, None, None]:
    """Closes `source` when the caller drops or closes the result."""
    owner = os.getpid()
    try:
        while owner == os.getpid():
            # An event loop on this thread would close the generators at its end.
            hooks = sys.get_asyncgen_hooks()
            try:
                sys.set_asyncgen_hooks(None, None)
                item = run(anext(source))
            except StopAsyncIteration:
                return
            finally:
                sys.set_asyncgen_hooks(*hooks)
            yield item
        raise RuntimeError("this iterator belongs to the parent process: call its method again after the fork")
    finally:
        run(source.aclose())


class Blocking(Generic[T]):
    """The blocking form of an object that has the blocking driver."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._inner = PerProcess(make)
        # Report wrong arguments now.
        self._inner()


def blocking(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    """Makes a method of a `Blocking`, with the arguments and the documentation of `method`."""

    @functools.wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **options: P.kwargs) -> T:
        return run(method(self._inner(), *args, **options))

    return call


def iterating(
    method: Callable[Concatenate[Any, P], AsyncGenerator[T, None]],
) -> Callable[Concatenate[Any, P], Generator[T, None, None]]:
    @functools.wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **options: P.kwargs) -> Generator[T, None, None]:
        return iterate(method(self._inner(), *args, **options))

    return call


def wrapping(
    method: Callable[Concatenate[Any, P], Any], wrap: Callable[[Callable[[], Any]], T]
) -> Callable[Concatenate[Any, P], T]:
    """For a method that returns another asynchronous object."""

    @functools.wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **options: P.kwargs) -> T:
        return wrap(lambda: method(self._inner(), *args, **options))

    return call
