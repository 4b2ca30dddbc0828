"""The blocking client. It has no logic of its own: each method runs the method of the asynchronous client."""

import os
from collections.abc import Callable, Sequence
from typing import Any, Self, TypeVar, Unpack, cast

from .arguments import checked
from .cache import AsyncCache, ComputeOptions
from .claims import Claiming
from .client import AsyncClient, Options
from .drivers import BLOCKING, run
from .fleet import AsyncCapacity, AsyncTasks, AsyncVms, AsyncWorkers
from .locks import AsyncLock, Grant, LockOptions
from .messages import AsyncInbox
from .queues import AsyncQueue
from .resources import AsyncConflicts, AsyncHistory, AsyncKnowledge, AsyncSchemas
from .runner import Blocking, blocking, iterating, wrapping
from .target import Target
from .tasks import AsyncTask
from .worker import check_handler

C = TypeVar("C", bound=AsyncClient)
T = TypeVar("T")


class Lock(Blocking[AsyncLock]):
    """A lock of the cluster. `with` holds it, and gives you the fencing token.

    Nothing can interrupt your thread if the lease is lost. Call `check_lease` before each step of long work. The end of
    the block raises `LockLost` in that case.
    """

    def run(self, handler: Callable[[Grant], T], **options: Unpack[LockOptions]) -> T:
        """Calls `handler` with the fencing token while it holds the lock, and returns the result."""
        return cast(T, run(self._inner().run(cast(Any, handler), **options)))

    def __enter__(self) -> Grant:
        try:
            return run(self._inner().__aenter__())
        except BaseException as error:
            self._abort(error)
            raise

    def __exit__(self, *ending: Any) -> None:
        try:
            run(self._inner().__aexit__(*ending))
        except BaseException as error:
            self._abort(error)
            raise

    def _abort(self, error: BaseException) -> None:
        """Ctrl-C can come just after the grant, or just before the release. A nested block raises `RuntimeError`."""
        if not isinstance(error, RuntimeError) and BLOCKING.caller() in self._inner()._blocks:
            run(self._inner().__aexit__(type(error), error, None))


class Task(Blocking[AsyncTask]):
    """A task that this worker has claimed. Pass `token` to every system that the work writes to."""

    def __init__(self, task: AsyncTask) -> None:
        def of_this_process(owner: int = os.getpid()) -> AsyncTask:
            if os.getpid() != owner:
                raise RuntimeError("the task belongs to the parent process: report its progress and result there")
            return task

        super().__init__(of_this_process)
        self.id, self.payload, self.attempt, self.attempts = task.id, task.payload, task.attempt, task.attempts
        self.results, self.writes_may_be_missing = task.results, task.writes_may_be_missing
        self.queue, self.requires, self.timeout = task.queue, task.requires, task.timeout
        self.attempt_id, self.offline, self._task = task.attempt_id, task.offline, task

    @property
    def token(self) -> int:
        """The fencing token. It is 0 if the task was claimed without a quorum, until a renewal reaches the voters."""
        return self._task.token

    @property
    def provisional(self) -> bool:
        """True if no quorum has confirmed the claim, its last renewal, or its report."""
        return self._task.provisional

    progress = blocking(AsyncTask.progress)
    renew = blocking(AsyncTask.renew)
    complete = blocking(AsyncTask.complete)
    fail = blocking(AsyncTask.fail)
    give_back = blocking(AsyncTask.give_back)


class Queue(Blocking[AsyncQueue]):
    """A queue of tasks."""

    push = blocking(AsyncQueue.push)
    set_offline = blocking(AsyncQueue.set_offline)
    pause = blocking(AsyncQueue.pause)
    resume = blocking(AsyncQueue.resume)
    cancel = blocking(AsyncQueue.cancel)

    def claim(
        self,
        *,
        worker: str | None = None,
        lease: float = 30,
        wait: float | None = None,
        other_queues: Sequence[str] = (),
    ) -> Task | None:
        """Returns a task, or None if none has come within `wait` seconds. You must renew its lease."""
        return _take(self._inner()._claiming(worker, lease, wait, other_queues))

    def work(
        self,
        handler: Callable[[Task], Any],
        *,
        worker: str | None = None,
        lease: float = 30,
        other_queues: Sequence[str] = (),
        concurrency: int | None = None,
    ) -> None:
        """Runs `handler` for each task, until the client is closed. `AsyncQueue.work` has the rules."""
        check_handler(handler)
        options: dict[str, Any] = {"other_queues": other_queues, "concurrency": concurrency}
        run(self._inner().work(lambda task: handler(Task(task)), worker=worker, lease=lease, **options))


def _take(claiming: Claiming) -> Task | None:
    try:
        return Task(task) if (task := run(claiming.take())) else None
    except BaseException:
        # Ctrl-C can come just after the claim.
        run(claiming.undo())
        raise


class Cache(Blocking[AsyncCache]):
    """The entries of one tool."""

    get = blocking(AsyncCache.get)
    put = blocking(AsyncCache.put)
    invalidate = blocking(AsyncCache.invalidate)
    invalidate_all = blocking(AsyncCache.invalidate_all)

    def get_or_compute(self, key: str, compute: Callable[[], T], **options: Unpack[ComputeOptions]) -> T:
        """Returns the cached value, or computes and stores it. Other callers at this node wait for the computation."""
        return cast(T, run(self._inner().get_or_compute(key, cast(Any, compute), **options)))


class Inbox(Blocking[AsyncInbox]):
    """The messages for one receiver."""

    subscribe = iterating(AsyncInbox.subscribe)
    acknowledge = blocking(AsyncInbox.acknowledge)


class Conflicts(Blocking[AsyncConflicts]):
    """The conflicts between concurrent writes."""

    find = iterating(AsyncConflicts.find)
    get = blocking(AsyncConflicts.get)
    resolve = blocking(AsyncConflicts.resolve)
    reopen = blocking(AsyncConflicts.reopen)
    undo = blocking(AsyncConflicts.undo)


class History(Blocking[AsyncHistory]):
    """The past states of documents."""

    versions = iterating(AsyncHistory.versions)
    diff = iterating(AsyncHistory.diff)
    restore = blocking(AsyncHistory.restore)


class Knowledge(Blocking[AsyncKnowledge]):
    """The statements that agents share."""

    add = blocking(AsyncKnowledge.add)
    find = iterating(AsyncKnowledge.find)
    similar = blocking(AsyncKnowledge.similar)


class Schemas(Blocking[AsyncSchemas]):
    """The types of the fields of each collection."""

    get = blocking(AsyncSchemas.get)
    find = iterating(AsyncSchemas.find)
    put = blocking(AsyncSchemas.put)
    check = blocking(AsyncSchemas.check)


class Tasks(Blocking[AsyncTasks]):
    """The tasks of all queues."""

    get = blocking(AsyncTasks.get)
    find = iterating(AsyncTasks.find)
    result = blocking(AsyncTasks.result)
    wait = blocking(AsyncTasks.wait)
    cancel = blocking(AsyncTasks.cancel)
    retry = blocking(AsyncTasks.retry)

    def claim(self, id: str, *, worker: str | None = None, lease: float = 30) -> Task:
        """Claims this task. You must renew its lease. `AsyncTasks.claim` has the rules."""
        return cast(Task, _take(run(self._inner()._claiming(id, worker, lease))))


class Workers(Blocking[AsyncWorkers]):
    """The workers of the cluster."""

    get = blocking(AsyncWorkers.get)
    find = iterating(AsyncWorkers.find)
    register = blocking(AsyncWorkers.register)
    update = blocking(AsyncWorkers.update)
    heartbeat = blocking(AsyncWorkers.heartbeat)
    publish = blocking(AsyncWorkers.publish)
    drain = blocking(AsyncWorkers.drain)
    undrain = blocking(AsyncWorkers.undrain)
    leave = blocking(AsyncWorkers.leave)
    work = blocking(AsyncWorkers.work)
    assign = blocking(AsyncWorkers.assign)


class Capacity(Blocking[AsyncCapacity]):
    """The limits of workers, and the reservations on them."""

    get = blocking(AsyncCapacity.get)
    find = iterating(AsyncCapacity.find)
    set = blocking(AsyncCapacity.set)
    place = blocking(AsyncCapacity.place)
    release = blocking(AsyncCapacity.release)


class Vms(Blocking[AsyncVms]):
    """The VMs of the cluster."""

    get = blocking(AsyncVms.get)
    find = iterating(AsyncVms.find)
    create = blocking(AsyncVms.create)
    hold = wrapping(AsyncVms.hold, Lock)
    stop = blocking(AsyncVms.stop)
    start = blocking(AsyncVms.start)
    migrate = blocking(AsyncVms.migrate)
    grow = blocking(AsyncVms.grow)
    snapshot = blocking(AsyncVms.snapshot)


class _Core(AsyncClient):
    _BLOCKS = True


class Client(Blocking[AsyncClient]):
    """A client of one cluster whose methods block. Any thread can use it, and so can a child after a fork.

    It has the arguments and the methods of `AsyncClient`. With `async with`, you get an `AsyncClient` instead.
    """

    def __init__(
        self,
        nodes: str | Sequence[str] | Target | None = None,
        *,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        **options: Unpack[Options],
    ) -> None:
        target = nodes if isinstance(nodes, Target) else Target.of(nodes, token, ca_file)
        self._open(lambda: _Core(target, **options))
        self._make: Callable[[], AsyncClient] = lambda: AsyncClient(target, **options)

    def _open(self, make: Callable[[], AsyncClient]) -> None:
        super().__init__(make)
        self._entered: AsyncClient | None = None
        # Without a reference to `self`, a dropped client closes its connections at once.
        inner = self._inner
        self.conflicts, self.history = Conflicts(lambda: inner().conflicts), History(lambda: inner().history)
        self.knowledge, self.tasks = Knowledge(lambda: inner().knowledge), Tasks(lambda: inner().tasks)
        self.schemas, self.capacity = Schemas(lambda: inner().schemas), Capacity(lambda: inner().capacity)
        self.workers, self.vms = Workers(lambda: inner().workers), Vms(lambda: inner().vms)

    get = blocking(AsyncClient.get)
    find = iterating(AsyncClient.find)
    nearest = blocking(AsyncClient.nearest)
    create = blocking(AsyncClient.create)
    update = blocking(AsyncClient.update)
    put = blocking(AsyncClient.put)
    patch = blocking(AsyncClient.patch)
    incr = blocking(AsyncClient.incr)
    add = blocking(AsyncClient.add)
    remove = blocking(AsyncClient.remove)
    splice = blocking(AsyncClient.splice)
    delete = blocking(AsyncClient.delete)
    batch = blocking(AsyncClient.batch)
    subscribe = iterating(AsyncClient.subscribe)
    events = iterating(AsyncClient.events)
    queue = wrapping(AsyncClient.queue, Queue)
    lock = wrapping(AsyncClient.lock, Lock)
    cache = wrapping(AsyncClient.cache, Cache)
    send = blocking(AsyncClient.send)
    inbox = wrapping(AsyncClient.inbox, Inbox)
    request = blocking(AsyncClient.request)
    write = blocking(AsyncClient.write)
    flush = blocking(AsyncClient.flush)
    delivery = blocking(AsyncClient.delivery)
    close = blocking(AsyncClient.close)

    @property
    def queued(self) -> int:
        """The number of writes that have no result yet."""
        return self._inner().queued

    def reset_session(self) -> None:
        """Forgets what the client has read and written, so that any node can answer again.

        Call this after `Behind` if older data is better than none. Later reads may miss your earlier writes.
        """
        self._inner().reset_session()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: Any) -> None:
        run(self._inner().__aexit__(*error))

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


@checked
def connect(
    nodes: str | Sequence[str] | None = None,
    *,
    token: str | None = None,
    ca_file: str | os.PathLike[str] | None = None,
    **options: Unpack[Options],
) -> Client:
    """Returns a client, which connects at its first request. You can also use it in `with` or `async with`.

    `nodes` is a client string, a URL, `unix:PATH`, or a list of URLs. Without it, the client finds a node as the
    command line does. The class of the client explains the other arguments.
    """
    return Client(nodes, token=token, ca_file=ca_file, **options)
