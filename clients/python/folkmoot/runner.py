"""Runs asynchronous code for callers that block.

A plain request runs `directly` on the caller's thread. All other code runs in an event loop on another thread, which
starts at its first use. So leases are renewed while the caller works, and the caller may have an event loop of its own,
as a notebook does.

gevent may patch `queue` and `threading` after this package is imported. So look up their names only at their use.
"""

import asyncio
import functools
import os
import queue
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Generator
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")


class PerProcess(Generic[T]):
    """Makes a value at its first use in each process. After a fork, a child cannot use the threads of its parent."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._make, self._locks = make, dict[int, threading.Lock]()
        # A child keeps the parent's value. Its destructors would disturb the sockets that both processes share.
        self._values: dict[int, T] = {}

    def __call__(self) -> T:
        if (pid := os.getpid()) not in self._values:
            with self._locks.setdefault(pid, threading.Lock()):
                if pid not in self._values:
                    self._values[pid] = self._make()
        return self._values[pid]


class _Executor(ThreadPoolExecutor):
    """Python closes all pools when the main thread ends. Other threads go on, and still need to resolve host names."""

    def submit(self, work: Callable[P, T], /, *args: P.args, **options: P.kwargs) -> Future[T]:
        try:
            return super().submit(work, *args, **options)
        except RuntimeError:
            (future := Future[T]()).set_running_or_notify_cancel()

        def complete() -> None:
            try:
                future.set_result(work(*args, **options))
            except Exception as error:
                future.set_exception(error)

        threading.Thread(target=complete, daemon=True).start()
        return future


@PerProcess
def loop() -> asyncio.AbstractEventLoop:
    new = asyncio.new_event_loop()
    new.set_default_executor(_Executor())
    threading.Thread(target=new.run_forever, name="folkmoot", daemon=True).start()
    return new


def submit(work: Callable[[], Awaitable[T]]) -> Future[T]:
    return asyncio.run_coroutine_threadsafe(_call(work), loop())


def run(work: Callable[[], Awaitable[T]]) -> T:
    """Waits for `work`. Ctrl-C cancels it, at any moment. It could interrupt a `Future` while that holds its lock."""
    started = list[asyncio.Task[T]]()
    ended: queue.SimpleQueue[asyncio.Task[T]] = queue.SimpleQueue()

    def start() -> None:
        started.append(task := asyncio.create_task(_call(work)))
        task.add_done_callback(ended.put)
        # Otherwise asyncio logs the error if the caller has left.
        task.add_done_callback(lambda _: task.cancelled() or task.exception())

    try:
        loop().call_soon_threadsafe(start)
        task = ended.get()
    except BaseException:
        loop().call_soon_threadsafe(lambda: started and started[0].cancel())
        raise
    return task.result()


async def arun(work: Callable[[], Awaitable[T]]) -> T:
    """Like `run`, for a caller in another event loop."""
    return await asyncio.wrap_future(submit(work))


class _Mode:
    def __init__(self) -> None:
        # The threads that run `directly`. All greenlets would share a `threading.local` that is older than the patch.
        self.threads = set[int]()

    @property
    def is_direct(self) -> bool:
        return threading.get_ident() in self.threads


mode = _Mode()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=mode.threads.clear)


def directly(work: Callable[[], Awaitable[T]]) -> T:
    """Runs `work` on this thread. It may await only `Nodes.ask` and `Writes.add`, which then block instead."""
    thread, is_nested = threading.get_ident(), mode.is_direct
    try:
        mode.threads.add(thread)
        work().__await__().send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    finally:
        if not is_nested:
            mode.threads.discard(thread)
    raise RuntimeError("a direct call needs an event loop: this is a bug")


def iterate(source: AsyncIterator[T], drive: Callable[[Any], Any] = run) -> Generator[T, None, None]:
    """The event loop closes `source` when the caller drops or closes the result."""
    try:
        while True:
            yield drive(source.__anext__)
    except StopAsyncIteration:
        return


class Blocking(Generic[T]):
    """The blocking form of an asynchronous object."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._inner = PerProcess(make)
        # Report wrong arguments now.
        self._inner()


def blocking(
    method: Callable[Concatenate[Any, P], Awaitable[T]], drive: Callable[[Any], Any] = run
) -> Callable[Concatenate[Any, P], T]:
    """Makes a method of a `Blocking`, with the arguments and the documentation of `method`."""

    @functools.wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **options: P.kwargs) -> T:
        result: T = drive(functools.partial(method, self._inner(), *args, **options))
        return result

    return call


def direct(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    """Like `blocking`, for a method that can run `directly`."""
    return blocking(method, directly)


def iterating(
    method: Callable[Concatenate[Any, P], AsyncIterator[T]], drive: Callable[[Any], Any] = run
) -> Callable[Concatenate[Any, P], Generator[T, None, None]]:
    @functools.wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **options: P.kwargs) -> Generator[T, None, None]:
        return iterate(method(self._inner(), *args, **options), drive)

    return call


def wrapping(
    method: Callable[Concatenate[Any, P], Any], wrap: Callable[[Callable[[], Any]], T]
) -> Callable[Concatenate[Any, P], T]:
    """For a method that returns another asynchronous object."""

    @functools.wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **options: P.kwargs) -> T:
        return wrap(lambda: method(self._inner(), *args, **options))

    return call


async def _call(work: Callable[[], Awaitable[T]]) -> T:
    return await work()
