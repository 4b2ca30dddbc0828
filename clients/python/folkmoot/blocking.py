"""The blocking client. It has no logic of its own: each method runs the method of the asynchronous client."""

import os
import threading
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Self, TypeVar, Unpack

from .cache import AsyncCache, ComputeOptions
from .callbacks import Callbacks
from .client import AsyncClient, Options
from .fleet import AsyncTasks, AsyncVms, AsyncWorkers
from .locks import AsyncLock, LockOptions
from .messages import AsyncInbox
from .nodes import WITHDRAWAL_WAIT
from .resources import AsyncConflicts, AsyncHistory, AsyncKnowledge
from .runner import Blocking, blocking, direct, directly, iterating, run, wrapping
from .signals import delaying_sigterm
from .target import Target
from .tasks import CLAIM_WAIT_MAX, AsyncQueue, AsyncTask, check_handler, return_task

C = TypeVar("C", bound=AsyncClient)
T = TypeVar("T")


class Lock(Blocking[AsyncLock]):
    """A lock of the cluster. `with` holds it, and gives you the fencing token.

    Nothing can interrupt your thread if the lease is lost. Call `check_lease` before each step of long work. The end of
    the block raises `LockLost` in that case.
    """

    def __init__(self, make: Callable[[], AsyncLock]) -> None:
        super().__init__(make)
        self._blocks: dict[int, AbstractContextManager[int]] = {}

    def run(self, handler: Callable[[int], T], **options: Unpack[LockOptions]) -> T:
        """Calls `handler` with the fencing token while it holds the lock, and returns the result."""
        return Callbacks[T](lambda handle: self._inner().run(handle, **options)).serve(handler)

    def __enter__(self) -> int:
        if threading.get_ident() in self._blocks:
            raise RuntimeError("this thread holds the lock already, and would wait for itself")
        block: AbstractContextManager[int] = Callbacks[None](self._inner().run).block()
        token = block.__enter__()
        self._blocks[threading.get_ident()] = block
        return token

    def __exit__(self, *error: Any) -> None:
        self._blocks.pop(threading.get_ident()).__exit__(*error)


class Task(Blocking[AsyncTask]):
    """A task that this worker has claimed. Pass `token` to every system that the work writes to."""

    def __init__(self, task: AsyncTask) -> None:
        def of_this_process(owner: int = os.getpid()) -> AsyncTask:
            if os.getpid() != owner:
                raise RuntimeError("the task belongs to the parent process: report its progress and result there")
            return task

        super().__init__(of_this_process)
        self.id, self.payload, self.attempt, self.token = task.id, task.payload, task.attempt, task.token

    progress = blocking(AsyncTask.progress)
    renew = blocking(AsyncTask.renew)
    complete = blocking(AsyncTask.complete)
    fail = blocking(AsyncTask.fail)
    give_back = blocking(AsyncTask.give_back)


class Queue(Blocking[AsyncQueue]):
    """A queue of tasks."""

    push = direct(AsyncQueue.push)

    def claim(self, *, worker: str | None = None, lease: float = 30, wait: float = CLAIM_WAIT_MAX) -> Task | None:
        """Waits for a node with a quorum, and then up to `wait` seconds for a task. You must renew its lease."""
        claimed = list[AsyncTask | None]()

        async def claim() -> None:
            claimed.append(await self._inner().claim(worker=worker, lease=lease, wait=wait))

        async def undo() -> None:
            for task in filter(None, claimed):
                await return_task(task)
            await self._inner()._nodes.holders.settle(WITHDRAWAL_WAIT)

        try:
            run(claim)
            return Task(claimed[0]) if claimed[0] else None
        except BaseException:
            # Ctrl-C can come just after the claim.
            run(undo)
            raise

    def work(self, handler: Callable[[Task], Any], *, worker: str | None = None, lease: float = 30) -> None:
        """Runs `handler` for one task at a time, until the client is closed. The lease is renewed meanwhile.

        The value that the handler returns completes the task. An exception fails the attempt. Call `check_lease` before
        each step: it raises if the task is cancelled or the lease is lost, or if the worker stops. A worker that stops
        gives an unfinished task back, and that attempt does not count.
        """
        check_handler(handler)
        working = Callbacks[None](lambda handle: self._inner().work(handle, worker=worker, lease=lease))
        with delaying_sigterm():
            working.serve(lambda task: handler(Task(task)))


class Cache(Blocking[AsyncCache]):
    """The entries of one tool."""

    get = direct(AsyncCache.get)
    put = direct(AsyncCache.put)
    invalidate = direct(AsyncCache.invalidate)
    invalidate_all = direct(AsyncCache.invalidate_all)

    def get_or_compute(self, key: str, compute: Callable[[], T], **options: Unpack[ComputeOptions]) -> T:
        """Returns the cached value, or computes and stores it. Other callers at this node wait for the computation."""
        return Callbacks[T](lambda handle: self._inner().get_or_compute(key, handle, **options)).serve(compute)


class Inbox(Blocking[AsyncInbox]):
    """The messages for one receiver."""

    subscribe = iterating(AsyncInbox.subscribe)
    acknowledge = direct(AsyncInbox.acknowledge)


class Conflicts(Blocking[AsyncConflicts]):
    """The conflicts between concurrent writes."""

    find = iterating(AsyncConflicts.find, directly)
    get = direct(AsyncConflicts.get)
    resolve = direct(AsyncConflicts.resolve)
    reopen = direct(AsyncConflicts.reopen)
    undo = direct(AsyncConflicts.undo)


class History(Blocking[AsyncHistory]):
    """The past states of documents."""

    versions = iterating(AsyncHistory.versions, directly)
    diff = iterating(AsyncHistory.diff, directly)
    restore = direct(AsyncHistory.restore)


class Knowledge(Blocking[AsyncKnowledge]):
    """The statements that agents share."""

    add = direct(AsyncKnowledge.add)
    find = iterating(AsyncKnowledge.find, directly)
    similar = direct(AsyncKnowledge.similar)


class Tasks(Blocking[AsyncTasks]):
    """The tasks of all queues."""

    get = direct(AsyncTasks.get)
    find = iterating(AsyncTasks.find, directly)
    result = blocking(AsyncTasks.result)
    cancel = direct(AsyncTasks.cancel)
    retry = direct(AsyncTasks.retry)


class Workers(Blocking[AsyncWorkers]):
    """The workers of the cluster."""

    get = direct(AsyncWorkers.get)
    find = iterating(AsyncWorkers.find, directly)
    register = direct(AsyncWorkers.register)
    update = direct(AsyncWorkers.update)
    heartbeat = direct(AsyncWorkers.heartbeat)
    publish = direct(AsyncWorkers.publish)
    drain = direct(AsyncWorkers.drain)
    undrain = direct(AsyncWorkers.undrain)
    leave = direct(AsyncWorkers.leave)
    work = direct(AsyncWorkers.work)
    assign = direct(AsyncWorkers.assign)


class Vms(Blocking[AsyncVms]):
    """The VMs of the cluster."""

    get = direct(AsyncVms.get)
    find = iterating(AsyncVms.find, directly)
    create = direct(AsyncVms.create)
    hold = wrapping(AsyncVms.hold, Lock)
    stop = direct(AsyncVms.stop)
    start = direct(AsyncVms.start)
    migrate = direct(AsyncVms.migrate)
    grow = direct(AsyncVms.grow)
    snapshot = direct(AsyncVms.snapshot)


class Client(Blocking[AsyncClient]):
    """A client of one cluster whose methods block. Any thread can use it, and so can a child after a fork.

    It has the arguments and the methods of `AsyncClient`. With `async with`, you get an `AsyncClient` instead.
    """

    def __init__(
        self,
        nodes: str | Sequence[str] | Target | None = None,
        *,
        token: str | None = None,
        ca_file: str | None = None,
        **options: Unpack[Options],
    ) -> None:
        target = nodes if isinstance(nodes, Target) else Target.of(nodes, token, ca_file)
        self._open(lambda: AsyncClient(target, **options))

    def _open(self, make: Callable[[], AsyncClient]) -> None:
        self._make = make
        self._entered: AsyncClient | None = None
        super().__init__(self._make)
        self.conflicts = Conflicts(lambda: self._inner().conflicts)
        self.history = History(lambda: self._inner().history)
        self.knowledge = Knowledge(lambda: self._inner().knowledge)
        self.tasks = Tasks(lambda: self._inner().tasks)
        self.workers = Workers(lambda: self._inner().workers)
        self.vms = Vms(lambda: self._inner().vms)

    get = direct(AsyncClient.get)
    find = iterating(AsyncClient.find, directly)
    nearest = direct(AsyncClient.nearest)
    put = direct(AsyncClient.put)
    patch = direct(AsyncClient.patch)
    delete = direct(AsyncClient.delete)
    batch = direct(AsyncClient.batch)
    subscribe = iterating(AsyncClient.subscribe)
    events = iterating(AsyncClient.events)
    queue = wrapping(AsyncClient.queue, Queue)
    lock = wrapping(AsyncClient.lock, Lock)
    cache = wrapping(AsyncClient.cache, Cache)
    send = direct(AsyncClient.send)
    inbox = wrapping(AsyncClient.inbox, Inbox)
    request = direct(AsyncClient.request)
    write = direct(AsyncClient.write)
    flush = blocking(AsyncClient.flush)

    @property
    def queued(self) -> int:
        """The number of writes that have no result yet."""
        return self._inner().queued

    def close(self) -> None:
        """Closes the client. Queued writes fail. Workers give their tasks back, and locks are released."""
        run(self._inner().close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: Any) -> None:
        run(lambda: self._inner().__aexit__(*error))

    async def __aenter__(self) -> AsyncClient:
        return self._enter(self._make())

    async def __aexit__(self, *error: Any) -> None:
        entered, self._entered = self._entered, None
        if entered:
            await entered.__aexit__(*error)

    def _enter(self, client: C) -> C:
        if self._entered:
            raise RuntimeError("this client is in an `async with` block already: share the result of that block")
        self._entered = client
        return client


def connect(
    nodes: str | Sequence[str] | None = None,
    *,
    token: str | None = None,
    ca_file: str | None = None,
    **options: Unpack[Options],
) -> Client:
    """Returns a client. Use it as it is, with `with`, or with `async with`. It connects at its first request.

    `nodes` is a client string, a URL, `unix:PATH`, or a list of URLs. Without it, the client finds a node as the
    command line does. `AsyncClient` explains the other arguments.
    """
    return Client(nodes, token=token, ca_file=ca_file, **options)
