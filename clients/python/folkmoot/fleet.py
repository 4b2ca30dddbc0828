"""Tasks, workers, capacity and VMs. The results are the objects of the HTTP API, which `/openapi.json` describes."""

import socket
from asyncio import Future
from collections.abc import AsyncGenerator, Mapping, Sequence
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Any, Unpack, cast

from .arguments import checked
from .claims import Claimant, Claiming
from .errors import FolkmootError, Refused, TaskFailed, TimedOut, is_temporary
from .leases import Lease
from .locks import AsyncLock, LockOptions
from .nodes import DECISION_TIME
from .offline import Offline
from .request import Request, segment
from .resources import Object, Part, given, pages
from .results import Results
from .retry import WARNING_INTERVAL
from .session import log
from .tasks import AsyncTask
from .writes import Writes


@checked
class _Resource(Part):
    _PATH: str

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


@checked
class AsyncTasks(_Resource):
    """The tasks of all queues."""

    _PATH = "/v1/tasks"

    def __init__(self, writes: Writes, offline: Offline) -> None:
        super().__init__(writes)
        self._offline, self._results, self._warned = offline, Results(writes.nodes), -inf

    async def result(self, id: str, *, wait: float | None = None) -> Any:
        """Waits until the task is done, also through an outage, and returns its result.

        Raises `TaskFailed` if it has failed for good or is cancelled, and `TimedOut` after `wait` seconds. It also
        waits for an unknown id, because the task may be on its way to the node. It logs a warning if the task
        cannot finish, for example because a prerequisite has failed, or because it fits no worker.

        Without a quorum, an offline task has a provisional outcome, which the other side of the partition may still
        overrule. This method returns it, and warns at most every 30 s. To tell for each task, call the method `wait`.
        """
        task = await self.wait(id, wait=wait)
        if task["state"] != "done":
            raise TaskFailed(task)
        if task.get("provisional") and monotonic() - self._warned >= WARNING_INTERVAL:
            self._warned = monotonic()
            log.warning("the result of the task %s is provisional: no quorum has confirmed it yet", id)
        return task["result"]

    async def wait(self, id: str, *, wait: float | None = None) -> Object:
        """Like `result`, but returns the whole task, also if it has failed for good or is cancelled.

        Beside its `state`, `result` and `error`, the task has its `attempts`, and says whether it is `provisional`.
        """
        deadline = monotonic() + (inf if wait is None else wait)
        while True:
            left = deadline - monotonic()
            task = (left > 0 and await self._results.wait(id, left)) or await self._look(id, bool(wait))
            if task.get("writes_may_be_missing"):
                log.warning("writes of the task %s may be missing at this node", id)
            if task["state"] in ("done", "failed", "cancelled"):
                return dict(task)
            if monotonic() >= deadline:
                raise TimedOut(f"after {wait} s, the task {id} is still {task['state']}{await self._why(task)}")

    async def _why(self, task: Object) -> str:
        """Asks the node why an unfinished task is stalled. It is empty if the node knows no reason."""
        # Without an `id`, the node has not shown the task, and the state says why.
        if "id" not in task:
            return ""
        nodes = self._writes.nodes
        answer = nodes.driver.spawn(lambda: self._ask("POST", "/v1/results", {"ids": [task["id"]]}))
        if not await nodes.within(0, answer, is_limit=True) or answer.error:
            return ""
        reason = answer.result().get("stalled", {}).get(task["id"])
        return f": {reason}" if reason else ""

    async def _look(self, id: str, is_limit: bool) -> Any:
        nodes = self._writes.nodes
        task = nodes.driver.spawn(lambda: self._ask("GET", f"{self._PATH}/{segment(id)}"))
        if not await nodes.within(0, task, is_limit=is_limit):
            return {"state": "unknown, because no node answers"}
        if isinstance(task.error, Refused) and task.error.code == "not-found":
            return {"state": "unknown to the node: the id may be wrong, or the task may have expired"}
        if isinstance(task.error, FolkmootError) and is_temporary(task.error) and not nodes.closed:
            return {"state": f"unknown: {task.error}"}
        return task.result()

    async def claim(self, id: str, *, worker: str | None = None, lease: float = 30) -> AsyncTask:
        """Claims this task, whereas a queue gives you its next one. You must renew its lease.

        Raises `Refused` with the code `held` if another worker has the task, `no-room` if the worker has too little
        free capacity, and `wrong-state` if the task is not ready, or does not fit the worker at all. Without a quorum,
        it waits for one, unless this is an offline task.
        """
        return cast(AsyncTask, await (await self._claiming(id, worker, lease)).run())

    @checked
    async def _claiming(self, id: str, worker: str | None, lease: float) -> Claiming:
        # A claim skips the write queue. The read waits for a push that is still queued.
        task, claimant = await self.get(id), Claimant(self._writes, self._offline, worker, lease)
        return Claiming(self._writes.nodes, lambda: claimant.by_id(task), None)

    async def cancel(self, id: str) -> Object:
        """Cancels a pending task at once. A worker that has the task learns of it at its next renewal."""
        return await self._call("POST", id, "/cancel")

    async def retry(self, id: str) -> Object:
        """Puts a failed or cancelled task back into its queue."""
        return await self._call("POST", id, "/retry")


@checked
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
        """Tells the cluster that the worker is alive."""
        return await self._call("POST", id, "/heartbeat", given(running_tasks=running_tasks))

    async def publish(self, id: str, metrics: Mapping[str, float | None]) -> Object:
        """A metric is stale after 15 s. None removes it."""
        return await self._call("POST", id, "/metrics", {"metrics": dict(metrics)})

    def drain(self, id: str) -> Future[Object]:
        """The worker gets no new work."""
        return self._write("POST", id, "/drain")

    def undrain(self, id: str) -> Future[Object]:
        """The worker gets new work again."""
        return self._write("DELETE", id, "/drain")

    def leave(self, id: str) -> Future[Object]:
        """Records that the worker has left."""
        return self._write("DELETE", id)

    async def work(self, id: str) -> Object:
        """Counts the `tasks` and `vms` of a worker. A drain is complete when both are 0, and `stale` is false."""
        return await self._call("GET", id, "/work")

    async def assign(self, needs: Mapping[str, int], /, **options: Any) -> Object:
        """Lists the workers that have these resources free, the best first. It has `labels`, `by` and `limit`."""
        return dict(await self._ask("POST", "/v1/assign", {"needs": dict(needs), **options}))


@checked
class AsyncCapacity(_Resource):
    """The limits of workers, and the reservations on them. docs/fleet/capacity.md has the rules."""

    _PATH = "/v1/capacity"

    async def set(self, worker: str, limits: Mapping[str, int]) -> Object:
        """Replaces all limits of the worker, such as `{"cpus": 32}`. This needs a quorum."""
        return await self._call("PUT", worker, body=dict(limits))

    async def place(self, worker: str, thing: str, amounts: Mapping[str, int]) -> Object:
        """Reserves capacity for a thing, until you release it. Raises `Refused` with the code `no-room` if it is full.

        A task with `needs` and a VM take their capacity by themselves.
        """
        return await self._call("PUT", worker, f"/placements/{segment(thing, '/')}", dict(amounts))

    async def release(self, worker: str, thing: str) -> Object:
        """Ends a reservation. If `released` is `asked`, the capacity is free once another node has confirmed it."""
        return await self._call("DELETE", worker, f"/placements/{segment(thing, '/')}")


@checked
class AsyncVms(_Resource):
    """The VMs of the cluster. docs/fleet/vms.md says what each call means."""

    _PATH = "/v1/vms"

    def create(self, id: str, /, **spec: Any) -> Future[Object]:
        """Defines a stopped VM, with `cpus`, `memory_mb`, `disks` and `network`."""
        return self._write("POST", id, body=spec)

    def hold(self, id: str, **options: Unpack[LockOptions]) -> AsyncLock:
        """The right to run the VM. Use it like a lock. `holder` is the worker.

        By default, that is the `name` of the node on this host, as for `folkmoot vm run`. A client of another host's
        node, or of several nodes, takes the host name.

        The lock counts as lost if somebody stops or migrates the VM. It stays held until your cleanup has ended.
        """
        return _VmLock(self._writes, id, options)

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
        """Records a snapshot of the VM."""
        return self._write("POST", id, "/snapshots", {"name": name, "hidden": hidden})


class _VmLock(AsyncLock):
    _KIND, _PATH = "VM", "/v1/vms/{}/run"
    # A node cannot withdraw the wait for a VM. So each wait is short.
    _TURN_MAX = 0.5

    def _body(self, holder: str | None) -> Object:
        return {"worker": holder}

    async def _ask(self, node: int, body: Object, wait: float) -> Any:
        # The question for the name is part of the attempt, so it is repeated and limited like the request itself.
        body["worker"] = body["worker"] or await self._node_name(node) or socket.gethostname()
        return await super()._ask(node, body, wait)

    async def _node_name(self, node: int) -> str | None:
        """The name of the node, if it is on this host."""
        # The answer would depend on which of the nodes gives it.
        if len(self._nodes.urls) > 1:
            return None
        timeout = min(self._nodes.timeout, DECISION_TIME)
        answer = await self._nodes.send(node, Request("GET", "/v1/own-worker"), timeout=timeout, is_urgent=True)
        name: str | None = answer.body["worker"]
        return name

    def _lease(self, body: Object, grant: Any, asked: float = 0) -> Lease:
        # A VM always starts with a renewal, which also tells whether it must stay stopped.
        lease = _VmLease(self._writes, self._path, grant, body["lease_ms"] / 1000, self._lost, -inf)
        # Without `supervisor`, the release would count as the word of a person, and free a VM with manual failover.
        lease.members = {"worker": body["worker"], "supervisor": True}
        return lease

    async def _fetch_grant(self, body: Object) -> Any:
        """Such a request has no id. The node frees the VM if it notices that the client has left."""


class _VmLease(Lease):
    # A VM brings no writes that its next worker would have to wait for.
    clock = None

    async def renew(self) -> bool:
        await super().renew()
        body = {"worker": self.members["worker"], "host": socket.gethostname()}
        beat = Request.of("POST", f"{self.path[:-4]}/heartbeat", body)
        with suppress(FolkmootError):
            vm = await self.nodes.insist(beat, self.length / 10, self.length / 10)
            return bool(vm["keep_stopped"] or vm["migration"])
        return False
