"""Runs the handlers of locks, tasks and the cache on the thread of a caller that blocks."""

import asyncio
import os
import queue
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from typing import Any, Generic, TypeVar

from . import leases
from .errors import WrongHandler
from .runner import loop

T = TypeVar("T")
Handler = Callable[..., Awaitable[Any]]


class Callbacks(Generic[T]):
    """Runs `work` in the event loop, and its handler on the caller's thread, where Ctrl-C can interrupt it.

    Use it with `with`. The end of the block cancels unfinished work, and waits until it has released its leases.
    """

    def __init__(self, work: Callable[[Handler], Awaitable[T]]) -> None:
        self._work, self._pid = work, os.getpid()
        # The arguments and the lease of each call of the handler. None follows when the work has ended.
        self._calls: queue.SimpleQueue[tuple[tuple[Any, ...], leases.Check | None] | None] = queue.SimpleQueue()
        self._reply: asyncio.Future[Future[Any]] | None = None
        self._task: asyncio.Task[T]
        # It is locked until the work has ended. Ctrl-C could interrupt an `Event` while that holds its own lock.
        self._running, self._is_started, self._is_left = threading.Lock(), False, False
        self._running.acquire()

    def __enter__(self) -> "Callbacks[T]":
        try:
            loop().call_soon_threadsafe(self._start)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        if self._pid == os.getpid():
            loop().call_soon_threadsafe(self._leave)
            self._await_end()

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
                self._await_end()
            self._task.result()

    def _await_end(self) -> None:
        with self._running:
            pass

    def _start(self) -> None:
        self._task, self._is_started = asyncio.create_task(self._run()), True
        self._task.add_done_callback(self._on_end)

    async def _run(self) -> T:
        return await self._work(self._handle)

    def _on_end(self, task: asyncio.Task[T]) -> None:
        # Otherwise asyncio logs this error if the caller has left with an error of its own.
        if not task.cancelled():
            task.exception()
        self._calls.put(None)
        self._running.release()

    async def _handle(self, *arguments: Any) -> Any:
        if self._is_left:
            raise asyncio.CancelledError
        self._reply = reply = loop().create_future()
        self._calls.put((arguments, leases.current.get()))
        task = asyncio.current_task()
        # Python cannot cancel a thread. So keep the lease until the handler has ended, and use its outcome.
        while not reply.done():
            try:
                await asyncio.wait([reply])
            except asyncio.CancelledError:
                assert task
                task.uncancel()
        return reply.result().result()

    def _answer(self, outcome: Future[Any]) -> None:
        if self._reply:
            self._reply.set_result(outcome)

    def _leave(self) -> None:
        if not self._is_started:
            return self._running.release()
        self._is_left = True
        self._task.cancel()
        if self._reply:
            self._reply.cancel()


def _not_async(result: T) -> T:
    if asyncio.iscoroutine(result):
        result.close()
        raise WrongHandler("this client needs a plain function. For `async def`, open the client with `async with`")
    return result
