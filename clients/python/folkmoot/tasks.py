"""Task queues, and the loop of a worker."""

import asyncio
import os
import socket
from collections.abc import Awaitable, Callable
from typing import Any

from . import leases
from .errors import FolkmootError, LeaseEnded, Refused, Unavailable
from .nodes import Nodes, Request, segment
from .retry import log
from .writes import Writes

# The longest time that a node waits for a task, in seconds.
CLAIM_WAIT_MAX = 30.0
# A worker reports at most this many characters of an error. Each takes up to 4 bytes.
ERROR_LEN_MAX = 1_000


class AsyncTask:
    """A task that this worker has claimed. Pass `token` to every system that the work writes to."""

    def __init__(self, nodes: Nodes, claim: dict[str, Any], lease: float, asked: float) -> None:
        self.id: str = claim["task"]["id"]
        self.payload: Any = claim["task"]["payload"]
        self.attempt: int = claim["task"]["attempt"]
        self.token: int = claim["token"]
        self._nodes, self._path = nodes, f"/v1/tasks/{segment(self.id)}"
        self._lease = leases.Lease(nodes, f"{self._path}/claim", self.token, lease, LeaseEnded, asked)

    async def progress(self, progress: Any) -> None:
        """Reports any JSON value. The client drops the report if no node accepts it within a third of the lease."""
        seconds = min(self._lease.until(1), self._lease.length / 3)
        try:
            await self._call("POST", "progress", {"progress": progress}, seconds)
        except Unavailable as error:
            log.warning("dropped a progress report: %s", error)

    async def renew(self) -> bool:
        """Renews the lease. Returns True if somebody has cancelled the task."""
        return await self._lease.renew()

    async def complete(self, result: Any = None) -> None:
        """Reports that the task is done. Tries until a node accepts or refuses the report."""
        await self._call("POST", "complete", {"token": self.token, "result": result})

    async def fail(self, error: str, *, retry: bool = True) -> None:
        """Ends this attempt. With `retry`, the task returns to its queue if it has attempts left."""
        # A node refuses a lone surrogate. Python puts one into a file name that is not UTF-8.
        error = error[:ERROR_LEN_MAX].encode(errors="replace").decode()
        await self._call("POST", "fail", {"token": self.token, "error": error, "retry": retry})

    async def give_back(self, *, cancelled: bool = False) -> None:
        """Returns the task to its queue, and the attempt does not count. With `cancelled`, the task ends instead."""
        await self._call("DELETE", "claim", {"token": self.token, "cancelled": cancelled})

    async def _call(self, method: str, action: str, body: Any, seconds: float | None = None) -> Any:
        # A node that hangs must leave enough of the lease to ask another node.
        timeout = min(self._nodes.timeout, max(self._lease.length / 4, 1.0))
        return await self._nodes.insist(Request.of(method, f"{self._path}/{action}", body), timeout, seconds)


Handler = Callable[[AsyncTask], Awaitable[Any]]


class AsyncQueue:
    """A queue of tasks. `AsyncClient.queue` returns one."""

    def __init__(self, nodes: Nodes, writes: Writes, name: str) -> None:
        self._nodes, self._writes, self._path = nodes, writes, f"/v1/queues/{segment(name)}"
        self._drained: set[str] = set()

    def push(
        self,
        payload: Any,
        *,
        priority: int | None = None,
        max_attempts: int | None = None,
        backoff: float | None = None,
        delay: float | None = None,
    ) -> asyncio.Future[str]:
        """Adds a task, and returns its id. The write is queued like any other.

        `backoff` is the pause before the second attempt, and `delay` is the pause before the first, in seconds.
        """
        backoff_ms, delay_ms = (None if seconds is None else round(seconds * 1000) for seconds in (backoff, delay))
        options = {"priority": priority, "max_attempts": max_attempts, "backoff_ms": backoff_ms, "delay_ms": delay_ms}
        options = {name: value for name, value in options.items() if value is not None}
        request = Request.of("POST", self._path, {"payload": payload, **options})
        return self._writes.add(request, lambda body: str(body["id"]))

    async def claim(
        self, *, worker: str | None = None, lease: float = 30, wait: float = CLAIM_WAIT_MAX
    ) -> AsyncTask | None:
        """Waits for a node with a quorum, and then up to `wait` seconds for a task. You must renew its lease.

        A drained worker gets no task. The default name is `HOST-PID`. A drain of the host also drains its workers.
        """
        host = socket.gethostname()
        worker = worker or f"{host}-{os.getpid()}"
        body = {"worker": worker, "host": host, "lease_ms": round(lease * 1000), "wait_ms": round(wait * 1000)}
        asked = leases.now()
        claim = await self._nodes.insist(Request.of("POST", f"{self._path}/claim", body), wait + self._nodes.timeout)
        if not claim.get("drained"):
            self._drained.discard(worker)
        elif worker not in self._drained:
            self._drained.add(worker)
            log.warning("%s", claim["drained"])
        return AsyncTask(self._nodes, claim, lease, asked) if claim["task"] else None

    async def work(self, handler: Handler, *, worker: str | None = None, lease: float = 30) -> None:
        """Runs `handler` for one task at a time, and renews the lease meanwhile.

        Ends when the client is closed, or when its `async with` block ends.

        The value that the handler returns completes the task. An exception fails the attempt. The handler is
        cancelled if the task is cancelled or the lease is lost. It must not block the event loop. Its threads must
        call `check_lease`.
        """
        while not (self._nodes.is_closed or self._nodes.holders.is_closing):
            task = None
            try:
                if task := await self.claim(worker=worker, lease=lease):
                    # The report of the result also needs an open client.
                    async with self._nodes.holders.hold() as closing:
                        await (task.give_back() if closing.done() else _run(handler, task))
            except FolkmootError as error:
                if task:
                    log.warning("lost the task %s: %s", task.id, error)
                elif not self._nodes.is_closed:
                    raise


async def _run(handler: Handler, task: AsyncTask) -> None:
    working = await task._lease.guard(lambda: handler(task))
    if not working:
        await task.give_back(cancelled=True)
    elif error := asyncio.CancelledError() if working.cancelled() else working.exception():
        log.warning("attempt %d of the task %s failed", task.attempt, task.id, exc_info=error)
        await task.fail(repr(error))
    else:
        await _complete(task, working.result())


async def _complete(task: AsyncTask, result: Any) -> None:
    try:
        await task.complete(result)
    except (TypeError, ValueError, Refused) as error:
        if isinstance(error, Refused) and error.status not in (400, 413, 422):
            raise
        log.warning("cannot store the result of the task %s: %s", task.id, error)
        await task.fail(f"cannot store the result: {error}")
