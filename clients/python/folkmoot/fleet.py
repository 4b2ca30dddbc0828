"""Tasks, workers and VMs. The results are the objects of the HTTP API, which `/openapi.json` describes."""

import asyncio
import math
import socket
from asyncio import Future
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Unpack

from .errors import FolkmootError, TaskFailed, is_temporary
from .leases import Lease
from .locks import AsyncLock, LockOptions
from .nodes import Nodes
from .request import Request, segment
from .resources import Ask, Object, given, pages
from .writes import Writes

# The first and the longest pause between two looks at a task, in seconds.
LOOK_FIRST, LOOK_MAX = 0.005, 0.25


class _Resource:
    _PATH: str

    def __init__(self, nodes: Nodes, ask: Ask, writes: Writes) -> None:
        self._nodes, self._ask, self._writes = nodes, ask, writes

    async def get(self, id: str) -> Object:
        """Raises `Refused` with the code `not-found` if it does not exist."""
        return await self._call("GET", id)

    def find(self, /, **filters: Any) -> AsyncGenerator[Object, None]:
        """Yields all that match the filters, such as `state` for tasks, `status` for workers, `condition` for VMs."""
        return pages(self._ask, self._PATH, filters)

    async def _call(self, method: str, id: str, action: str = "", body: Any = None) -> Object:
        return dict(await self._ask(method, f"{self._PATH}/{segment(id)}{action}", body))

    def _write(self, method: str, id: str, action: str = "", body: Any = None) -> Future[Object]:
        return self._writes.add(Request.of(method, f"{self._PATH}/{segment(id)}{action}", body), dict)


class AsyncTasks(_Resource):
    """The tasks of all queues."""

    _PATH = "/v1/tasks"

    async def result(self, id: str, *, wait: float | None = None) -> Any:
        """Waits until the task is done, also through an outage, and returns its result.

        Raises `TaskFailed` if it has failed for good or is cancelled, and `TimeoutError` after `wait` seconds.
        """
        retry, pause = self._nodes.retry(), LOOK_FIRST
        deadline = asyncio.get_running_loop().time() + (math.inf if wait is None else wait)
        while True:
            left = deadline - asyncio.get_running_loop().time()
            try:
                task = await self.get(id)
            except FolkmootError as error:
                if not is_temporary(error) or self._nodes.is_closed:
                    raise
                if left <= 0:
                    raise TimeoutError(f"no node has shown the task {id} within {wait} s: {error}") from error
                await retry.after(error, left)
                continue
            if task["state"] == "done":
                return task["result"]
            if task["state"] in ("failed", "cancelled"):
                raise TaskFailed(task)
            if left <= 0:
                raise TimeoutError(f"the task {id} is still {task['state']} after {wait} s")
            await asyncio.sleep(min(pause := min(pause * 1.5, LOOK_MAX), left))

    async def cancel(self, id: str) -> Object:
        """Cancels a pending task at once. A worker that has the task learns of it at its next renewal."""
        return await self._call("POST", id, "/cancel")

    async def retry(self, id: str) -> Object:
        """Puts a failed task back into its queue."""
        return await self._call("POST", id, "/retry")


class AsyncWorkers(_Resource):
    """The workers of the cluster. docs/fleet/workers.md says what each call means."""

    _PATH = "/v1/workers"

    def find(self, /, **filters: Any) -> AsyncGenerator[Object, None]:
        """Yields the workers that match the filters, such as `status="active"` or `labels={"zone": "eu"}`."""
        if isinstance(labels := filters.get("labels"), Mapping):
            filters["labels"] = ",".join(f"{name}={value}" for name, value in labels.items()) or None
        return super().find(**filters)

    def register(
        self, id: str, *, capacity: Mapping[str, int] | None = None, labels: Mapping[str, str] | None = None
    ) -> Future[Object]:
        """Adds a worker, or brings it back. It must send a heartbeat at least every 15 s."""
        return self._write("PUT", id, body=given(capacity=capacity, labels=labels))

    def update(
        self, id: str, *, capacity: Mapping[str, int] | None = None, labels: Mapping[str, str | None] | None = None
    ) -> Future[Object]:
        """Changes the capacity or some labels. None removes a label."""
        return self._write("PATCH", id, body=given(capacity=capacity, labels=labels))

    async def heartbeat(self, id: str, *, running_tasks: Sequence[str] | None = None) -> Object:
        return await self._call("POST", id, "/heartbeat", given(running_tasks=running_tasks))

    async def publish(self, id: str, metrics: Mapping[str, float | None]) -> Object:
        """A metric is stale after 15 s. None removes it."""
        return await self._call("POST", id, "/metrics", {"metrics": dict(metrics)})

    def drain(self, id: str) -> Future[Object]:
        """The worker gets no new work."""
        return self._write("POST", id, "/drain")

    def undrain(self, id: str) -> Future[Object]:
        return self._write("DELETE", id, "/drain")

    def leave(self, id: str) -> Future[Object]:
        return self._write("DELETE", id)

    async def work(self, id: str) -> Object:
        """Counts the `tasks` and `vms` of a worker. A drain is complete when both are 0, and `stale` is false."""
        return await self._call("GET", id, "/work")

    async def assign(self, needs: Mapping[str, int], /, **options: Any) -> Object:
        """Lists the workers that have these resources free, the best first. It has `labels`, `by` and `limit`."""
        return dict(await self._ask("POST", "/v1/assign", {"needs": dict(needs), **options}))


class AsyncVms(_Resource):
    """The VMs of the cluster. docs/fleet/vms.md says what each call means."""

    _PATH = "/v1/vms"

    def create(self, id: str, /, **spec: Any) -> Future[Object]:
        """Defines a stopped VM, with `cpus`, `memory_mb`, `disks` and `network`."""
        return self._write("POST", id, body=spec)

    def hold(self, id: str, **options: Unpack[LockOptions]) -> AsyncLock:
        """The right to run the VM. Use it like a lock. `holder` is the worker, by default the name of this host.

        The lock counts as lost if somebody stops or migrates the VM. It stays held until your cleanup has ended.
        """
        return _VmLock(self._nodes, id, options)

    async def stop(self, id: str) -> Object:
        """Orders the worker to stop the VM, and lets no worker run it. Does not wait."""
        return await self._call("POST", id, "/stop")

    async def start(self, id: str) -> Object:
        """Ends the order to stop."""
        return await self._call("POST", id, "/start")

    async def migrate(self, id: str, to: str, *, token: int) -> Object:
        """Orders the worker that has this token to stop the VM, so that the worker `to` can run it."""
        return await self._call("POST", id, "/migrate", {"token": token, "to": to})

    def grow(self, id: str, disk: str, size_mb: int) -> Future[Object]:
        """Adds a disk, or makes it larger."""
        return self._write("POST", id, "/disks", {"disk": disk, "size_mb": size_mb})

    def snapshot(self, id: str, name: str, *, hidden: bool = False) -> Future[Object]:
        return self._write("POST", id, "/snapshots", {"name": name, "hidden": hidden})


class _VmLock(AsyncLock):
    _KIND, _PATH = "VM", "/v1/vms/{}/run"
    # A node cannot withdraw the wait for a VM. So each wait is short.
    _TURN_MAX = 0.5

    def _body(self, holder: str | None) -> Object:
        return {"worker": holder or socket.gethostname()}

    def _lease(self, body: Object, token: int, asked: float = 0) -> Lease:
        # A VM always starts with a renewal, which also tells whether it must stay stopped.
        lease = _VmLease(self._nodes, self._path, token, body["lease_ms"] / 1000, self._lost)
        # Without `supervisor`, the release would count as the word of a person, and free a VM with manual failover.
        lease.members = {"worker": body["worker"], "supervisor": True}
        return lease

    async def _fetch_grant(self, body: Object) -> Any:
        """Such a request has no id. The node frees the VM if it notices that the client has left."""


class _VmLease(Lease):
    async def renew(self) -> bool:
        await super().renew()
        body = {"worker": self.members["worker"], "host": socket.gethostname()}
        beat = Request.of("POST", f"{self._path[:-4]}/heartbeat", body)
        with suppress(FolkmootError):
            vm = await self._nodes.insist(beat, self.length / 10, self.length / 10)
            return bool(vm["keep_stopped"] or vm["migration"])
        return False
