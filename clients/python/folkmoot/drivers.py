"""The two ways to wait.

All logic of the client is written once, as coroutines that await nothing but a `Driver`. The driver for asyncio
suspends them. The blocking driver blocks the thread instead, so they run to their end without any event loop.

A signal handler can call the client between any two steps of the main thread. So nothing here has a mutex.
gevent may patch `_thread` and `select` after this package is imported. So look up their names only at their use.
"""

import _thread
import asyncio
import os
import select
import socket
import threading
from abc import ABC, abstractmethod
from asyncio import CancelledError
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from contextvars import ContextVar, copy_context
from math import inf
from time import monotonic
from typing import Any, Generic, TypeVar, cast

from .errors import LeaseEnded, Unavailable, WrongHandler

T = TypeVar("T")
Work = Callable[[], Awaitable[T]]


class Flag(Generic[T]):
    """Is true once it has a value or an error. The first one counts. A callback may be called more than once."""

    def __init__(self) -> None:
        self._outcome: dict[int, tuple[Any, BaseException | None]] = {}
        self.callbacks: dict[Callable[[], object], None] = {}

    def __bool__(self) -> bool:
        return bool(self._outcome)

    def set(self, value: T | None = None, error: BaseException | None = None) -> None:
        self._outcome.setdefault(0, (value, error))
        for callback in self.callbacks.copy():
            callback()

    def then(self, callback: Callable[[], object]) -> None:
        self.callbacks[callback] = None
        if self._outcome:
            callback()

    @property
    def error(self) -> BaseException | None:
        return self._outcome[0][1] if self._outcome else None

    def result(self) -> T:
        if self.error is not None:
            raise self.error
        return cast(T, self._outcome[0][0])


@contextmanager
def watching(flags: tuple[Flag[Any], ...], callback: Callable[[], object]) -> Iterator[None]:
    try:
        for flag in flags:
            flag.then(callback)
        yield
    finally:
        for flag in flags:
            flag.callbacks.pop(callback, None)


class Driver(ABC):
    @abstractmethod
    async def wait(self, *flags: Flag[Any], seconds: float = inf) -> bool:
        """Returns True as soon as one of the flags is set, or False after `seconds`."""

    @abstractmethod
    async def ready(self, link: socket.socket, sends: bool, seconds: float) -> bool:
        """Waits until the socket has data, or until it has room if the caller `sends`."""

    @abstractmethod
    def until(self, *flags: Flag[Any], seconds: float = inf) -> AbstractContextManager[None]:
        """Leaves the block at its current wait, without an error, when a flag is set or the time is up."""

    @abstractmethod
    def spawn(self, work: Work[T], is_lasting: bool = False) -> Flag[T]:
        """Runs `work` in the background. Lasting work starts again if the program cancels all its tasks."""

    @abstractmethod
    async def handle(self, handler: Callable[[], Any], outcome: Flag[Any], stop: Flag[Any]) -> None:
        """Runs a function of the user to its end. With asyncio, `stop` cancels it, and a cancel sets `stop`."""

    def branch(self, work: Work[T]) -> Flag[T]:
        """Like `spawn`, for the user's code. It gets the context variables of the caller, such as its locks."""
        return self.spawn(work)

    def interrupting(self, stop: Flag[Any]) -> AbstractContextManager[None]:
        """Like `until`, for the user's code. Nothing can interrupt a thread."""
        return suppress()

    def caller(self) -> object:
        """The current thread or task."""
        return threading.get_ident()

    async def result_of(self, returned: Any) -> Any:
        """The result of a function of the user."""
        if self is BLOCKING and isinstance(returned, Coroutine):
            returned.close()
            raise WrongHandler("this client needs a plain function. For `async def`, open the client with `async with`")
        return await returned if self is not BLOCKING and isinstance(returned, Awaitable) else returned

    async def join(self, flag: Flag[T]) -> T:
        await self.wait(flag)
        return flag.result()

    async def offload(self, function: Callable[[], T]) -> T:
        """Runs a function that blocks on another thread, so that the caller can stop waiting for it."""
        return await self.join(in_thread(function))

    async def gather(self, works: Iterable[Work[T]], at_once: int = 8) -> list[T]:
        rest, results = iter(numbered := list(enumerate(works))), dict[int, T]()

        async def serve() -> None:
            for number, work in rest:
                results[number] = await work()

        helpers = [self.spawn(serve) for _ in numbered[1:at_once]]
        await serve()
        for helper in helpers:
            await self.join(helper)
        return [results[number] for number, _ in numbered]


class Places:
    """A fair semaphore."""

    def __init__(self, driver: Driver, count: int) -> None:
        self._driver, self._count, self._line = driver, count, list[Flag[None]]()

    async def run(self, work: Work[T], seconds: float = inf) -> T | None:
        """Returns None if no place is free within `seconds`."""
        line = self._line
        turn: Flag[None] = Flag()
        try:
            line.append(turn)
            if len(line) <= self._count or turn in line[: self._count]:
                return await work()
            return await work() if await self._driver.wait(turn, seconds=seconds) else None
        finally:
            if turn in line:
                line.remove(turn)
            for other in line[: self._count]:
                if not other._outcome:
                    other.set()


# The flags and the deadline of all `until` blocks around the code that blocks.
_UNLIMITED: tuple[tuple[Flag[Any], ...], float] = ((), inf)
_limits = ContextVar("folkmoot_limits", default=_UNLIMITED)


class BlockingDriver(Driver):
    async def wait(self, *flags: Flag[Any], seconds: float = inf) -> bool:
        (stops, deadline), lock = _limits.get(), _thread.allocate_lock()

        def wake() -> None:
            with suppress(RuntimeError):
                lock.release()

        end, watched = min(monotonic() + seconds, deadline), flags + stops
        lock.acquire()
        with watching(watched, wake):
            # Python notices a signal that another thread has received only when the main thread wakes up.
            while not any(watched) and (left := end - monotonic()) > 0:
                lock.acquire(timeout=min(left, 1))
        if any(stops) or monotonic() >= deadline:
            raise CancelledError
        return any(flags)

    async def ready(self, link: socket.socket, sends: bool, seconds: float) -> bool:
        stops, deadline = limits = _limits.get()
        if limits is _UNLIMITED:
            return is_ready(link, sends, seconds)
        with watching(stops, lambda: interrupt(link)):
            result = is_ready(link, sends, min(seconds, deadline - monotonic()))
        if any(stops) or monotonic() >= deadline:
            raise CancelledError
        return result

    @contextmanager
    def until(self, *flags: Flag[Any], seconds: float = inf) -> Iterator[None]:
        outer, deadline = _limits.get(), monotonic() + seconds
        try:
            _limits.set((outer[0] + flags, min(outer[1], deadline)))
            yield
        except CancelledError:
            if not any(flags) and monotonic() < deadline:
                raise
        finally:
            _limits.set(outer)

    def spawn(self, work: Work[T], is_lasting: bool = False) -> Flag[T]:
        return in_thread(lambda: run(work()), is_lasting)

    def branch(self, work: Work[T]) -> Flag[T]:
        context = copy_context()
        return in_thread(lambda: context.run(run, work()), is_lasting=True)

    async def handle(self, handler: Callable[[], Any], outcome: Flag[Any], stop: Flag[Any]) -> None:
        try:
            outcome.set(await self.result_of(handler()))
        except Exception as error:
            outcome.set(error=error)


BLOCKING = BlockingDriver()


def run(work: Awaitable[T]) -> T:
    """Runs a coroutine of the blocking driver."""
    # The limits of an interrupted call do not hold for a signal handler.
    outer = None if _limits.get() is _UNLIMITED else _limits.set(_UNLIMITED)
    try:
        work.__await__().send(None)
    except StopIteration as end:
        return cast(T, end.value)
    finally:
        if outer:
            _limits.reset(outer)
    raise RuntimeError("a blocking call has waited for an event loop: this is a bug")


# On a busy host, a new thread starts late. So each thread waits a second for more work, with a lock and an inbox.
# Those from before a fork, or before the patch of gevent, are of no use.
_idle = dict[object, list[tuple[Any, list[Callable[[], None]]]]]()


def _serve(idle: list[Any], calls: list[Callable[[], None]]) -> None:
    (lock := _thread.allocate_lock()).acquire()
    while True:
        calls.pop()()
        idle.append((lock, calls))
        if not lock.acquire(timeout=1):
            with suppress(ValueError):
                return idle.remove((lock, calls))
            lock.acquire()


def in_thread(function: Callable[[], T], is_lasting: bool = False) -> Flag[T]:
    done = Flag[T]()

    def call() -> None:
        try:
            done.set(function())
        except BaseException as error:
            done.set(error=error)

    idle = _idle.setdefault((os.getpid(), _thread.start_new_thread), [])
    with suppress(IndexError):
        lock, calls = idle.pop()
        calls.append(call)
        lock.release()
        return done
    try:
        # `threading.Thread` takes a mutex, which the code below a signal handler may hold.
        _thread.start_new_thread(_serve, (idle, [call]))
    except RuntimeError as error:
        # Since Python 3.12, an exit handler cannot start a thread.
        if is_lasting:
            raise Unavailable(f"this call needs a thread: {error}") from None
        call()
    return done


class AsyncioDriver(Driver):
    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._tasks = set[asyncio.Task[Any]]()

    def loop(self) -> asyncio.AbstractEventLoop:
        """Queued writes and leases belong to the event loop of the first call."""
        if (running := asyncio.get_running_loop()) is not self._loop and self._loop:
            raise RuntimeError(
                "this client belongs to another event loop, so nothing was sent: create an `AsyncClient` inside "
                "each `asyncio.run`, or use the blocking methods of `folkmoot.connect`"
            )
        self._loop = running
        return running

    async def wait(self, *flags: Flag[Any], seconds: float = inf) -> bool:
        if not any(flags):
            woken = asyncio.get_running_loop().create_future()
            with _alarm(flags, seconds, lambda: _resolve(woken, True)):
                await woken
        return any(flags)

    async def ready(self, link: socket.socket, sends: bool, seconds: float) -> bool:
        loop, file = asyncio.get_running_loop(), link.fileno()
        woken: asyncio.Future[bool] = loop.create_future()
        try:
            loop.add_reader(file, _resolve, woken, True)
        except NotImplementedError:
            # The default loop of Windows cannot watch a socket.
            return await self.offload(lambda: is_ready(link, sends, seconds))
        timer = loop.call_later(seconds, _resolve, woken, False)
        try:
            if sends:
                loop.add_writer(file, _resolve, woken, True)
            return await woken
        finally:
            timer.cancel()
            loop.remove_reader(file)
            if sends:
                loop.remove_writer(file)

    @contextmanager
    def until(self, *flags: Flag[Any], seconds: float = inf, spares_cleanup: bool = False) -> Iterator[None]:
        task = self.caller()
        cancels, is_inside, has_cancelled = task.cancelling(), True, False

        def cancel() -> None:
            nonlocal has_cancelled
            if is_inside and not has_cancelled and not (spares_cleanup and task.cancelling() > cancels):
                has_cancelled = task.cancel()

        try:
            with _alarm(flags, seconds, cancel):
                yield
        except CancelledError:
            if not has_cancelled or task.cancelling() > cancels + 1:
                raise
        finally:
            is_inside = False
            if has_cancelled:
                task.uncancel()

    def interrupting(self, stop: Flag[Any]) -> AbstractContextManager[None]:
        return self.until(stop, spares_cleanup=True)

    def spawn(self, work: Work[T], is_lasting: bool = False, done: Flag[T] | None = None) -> Flag[T]:
        flag = Flag[T]() if done is None else done

        async def call() -> T:
            return await work()

        def on_end(task: asyncio.Task[T]) -> None:
            self._tasks.remove(task)
            # A signal handler can raise `SystemExit` inside any task. That is no failure of the work.
            error = CancelledError() if task.cancelled() else task.exception()
            if is_lasting and not isinstance(error, Exception | None):
                self.spawn(work, is_lasting, flag)
            else:
                flag.set(task.result() if error is None else None, error)

        self._tasks.add(task := self.loop().create_task(call()))
        task.add_done_callback(on_end)
        if is_lasting:
            # Lasting work outlives the cancel at the end of `asyncio.run`. asyncio would report that as a bug.
            setattr(task, "_log_destroy_pending", False)
        return flag

    async def handle(self, handler: Callable[[], Any], outcome: Flag[Any], stop: Flag[Any]) -> None:
        async def call() -> Any:
            with self.until(again), self.interrupting(stop):
                if not isinstance(work := handler(), Awaitable):
                    advice = "the handler must be `async def`. Run blocking code with `await asyncio.to_thread(…)`"
                    raise WrongHandler(advice, work)
                try:
                    return await work
                finally:
                    stop.set(cancelled if self.caller().cancelling() else None)
            raise CancelledError

        # The handler has its own task, so that only a second cancel of the caller interrupts its cleanup.
        again, cancelled = Flag[None](), LeaseEnded("the handler was cancelled")
        try:
            await self.wait(self.spawn(call, done=outcome))
        except CancelledError:
            stop.set(cancelled)
            while not outcome:
                with suppress(CancelledError):
                    await self.wait(outcome)
                again.set()
            raise

    def caller(self) -> asyncio.Task[Any]:
        return cast("asyncio.Task[Any]", asyncio.current_task())


@contextmanager
def _alarm(flags: tuple[Flag[Any], ...], seconds: float, callback: Callable[[], object]) -> Iterator[None]:
    loop = asyncio.get_running_loop()
    timer = loop.call_later(seconds, callback) if seconds < inf else None
    try:
        with watching(flags, lambda: loop.is_closed() or loop.call_soon_threadsafe(callback)):
            yield
    finally:
        if timer:
            timer.cancel()


def _resolve(future: asyncio.Future[bool], value: bool) -> None:
    if not future.done():
        future.set_result(value)


def is_ready(link: socket.socket, sends: bool, seconds: float) -> bool:
    seconds = 0 if seconds < 0 else seconds
    # Windows has only `select`. Elsewhere, `select` fails in a program with more than 1,024 open files.
    if not hasattr(select, "poll"):
        return any(select.select([link], [link] * sends, [link], seconds))
    (poll := select.poll()).register(link.fileno(), select.POLLIN | select.POLLOUT * sends)
    return bool(poll.poll(seconds * 1000))


def interrupt(link: socket.socket) -> None:
    """Wakes whoever waits for this socket."""
    with suppress(OSError):
        socket.socket.shutdown(link, socket.SHUT_RDWR)
