"""Runs asynchronous code for callers that block.

The code runs in an event loop on another thread. So leases are renewed while the caller works, and the caller may have
an event loop of its own, as a notebook does.
"""

import asyncio
import functools
import os
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Generator, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from queue import SimpleQueue
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from . import leases

P = ParamSpec("P")
T = TypeVar("T")
Handler = Callable[..., Awaitable[Any]]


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
    """Waits for `work`. Ctrl-C cancels it."""
    future = submit(work)
    try:
        return future.result()
    finally:
        future.cancel()


async def arun(work: Callable[[], Awaitable[T]]) -> T:
    """Like `run`, for a caller in another event loop."""
    return await asyncio.wrap_future(submit(work))


def iterate(source: AsyncIterator[T]) -> Generator[T, None, None]:
    """The event loop closes `source` when the caller drops or closes the result."""
    try:
        while True:
            yield run(source.__anext__)
    except StopAsyncIteration:
        return


class Blocking(Generic[T]):
    """The blocking form of an asynchronous object."""

    def __init__(self, make: Callable[[], T]) -> None:
        self._inner = PerProcess(make)
        # Report wrong arguments now.
        self._inner()


def blocking(method: Callable[Concatenate[Any, P], Awaitable[T]]) -> Callable[Concatenate[Any, P], T]:
    """Makes a method of a `Blocking`, with the arguments and the documentation of `method`."""

    @functools.wraps(method)
    def call(self: Blocking[Any], /, *args: P.args, **options: P.kwargs) -> T:
        return run(lambda: method(self._inner(), *args, **options))

    return call


def iterating(
    method: Callable[Concatenate[Any, P], AsyncIterator[T]],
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


class Callbacks(Generic[T]):
    """Runs `work` in the event loop, and its handler on the caller's thread, where Ctrl-C can interrupt it.

    Use it with `with`. The end of the block cancels unfinished work, and waits until it has released its leases.
    """

    def __init__(self, work: Callable[[Handler], Awaitable[T]]) -> None:
        self._work, self._pid = work, os.getpid()
        # The arguments and the lease of each call of the handler. None follows when the work has ended.
        self._calls = SimpleQueue[tuple[tuple[Any, ...], leases.Check | None] | None]()
        self._reply: asyncio.Future[Future[Any]] | None = None
        self._ended, self._is_left = threading.Event(), False

    def __enter__(self) -> "Callbacks[T]":
        loop().call_soon_threadsafe(self._start)
        return self

    def __exit__(self, *_: object) -> None:
        if self._pid == os.getpid():
            loop().call_soon_threadsafe(self._leave)
            self._ended.wait()

    def serve(self, handler: Callable[..., Any]) -> T:
        """Answers each call with `handler`, and returns the result of the work."""
        with self:
            while call := self._calls.get():
                outcome = Future[Any]()
                try:
                    with leases.checked_by(call[1]):
                        outcome.set_result(_not_async(handler(*call[0])))
                except Exception as error:
                    outcome.set_exception(error)
                loop().call_soon_threadsafe(self._answer, outcome)
            return self._task.result()

    @contextmanager
    def block(self) -> Iterator[Any]:
        """The caller's block takes the place of a handler that has one argument and is called once."""
        with self:
            if call := self._calls.get():
                with leases.checked_by(call[1]):
                    yield call[0][0]
                # The lease belongs to the parent of a forked process.
                if self._pid != os.getpid():
                    return
                (outcome := Future[None]()).set_result(None)
                loop().call_soon_threadsafe(self._answer, outcome)
                self._ended.wait()
            self._task.result()

    def _start(self) -> None:
        self._task: asyncio.Task[T] = asyncio.create_task(_call(lambda: self._work(self._handle)))
        self._task.add_done_callback(self._on_end)

    def _on_end(self, task: asyncio.Task[T]) -> None:
        # Otherwise asyncio logs this error if the caller has left with an error of its own.
        if not task.cancelled():
            task.exception()
        self._calls.put(None)
        self._ended.set()

    async def _handle(self, *arguments: Any) -> Any:
        if self._is_left:
            raise asyncio.CancelledError
        self._reply = reply = loop().create_future()
        self._calls.put((arguments, leases.current.get()))
        try:
            return (await asyncio.shield(reply)).result()
        finally:
            # Python cannot cancel a thread. So keep the lease until the handler has ended.
            await asyncio.wait([reply])

    def _answer(self, outcome: Future[Any]) -> None:
        if self._reply:
            self._reply.set_result(outcome)

    def _leave(self) -> None:
        self._is_left = True
        self._task.cancel()
        if self._reply:
            self._reply.cancel()


async def _call(work: Callable[[], Awaitable[T]]) -> T:
    return await work()


def _not_async(result: T) -> T:
    if asyncio.iscoroutine(result):
        result.close()
        raise TypeError("this client needs a plain function. For `async def`, open the client with `async with`")
    return result
