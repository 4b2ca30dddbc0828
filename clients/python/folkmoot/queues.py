"""Task queues."""

from asyncio import Future
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

from . import leases
from .arguments import checked
from .claims import CLAIM_WAIT_MAX, Claimant, Claiming
from .offline import Offline, OnFailure
from .request import Request, segment
from .resources import given
from .session import log
from .tasks import AsyncTask
from .worker import Handler, Worker, check_handler
from .writes import Writes


@checked
class AsyncQueue:
    """A queue of tasks. `client.queue` returns one."""

    def __init__(self, writes: Writes, offline: Offline, name: str) -> None:
        self._nodes, self._writes, self._path = writes.nodes, writes, f"/v1/queues/{segment(name)}"
        self._name, self._offline = name, offline
        self._drained: set[str] = set()

    def push(
        self,
        payload: Any,
        *,
        id: str | None = None,
        priority: int | None = None,
        max_attempts: int | None = None,
        backoff: float | None = None,
        delay: float | None = None,
        after: Sequence[str] = (),
        offline: bool | None = None,
        needs: Mapping[str, int] | None = None,
        labels: Mapping[str, str] | None = None,
        worker: str | None = None,
        timeout: float | None = None,
    ) -> Future[str]:
        """Adds a task, and returns its id. The write is queued like any other.

        `backoff` is the pause before the second attempt, and `delay` is the pause before the first, in seconds. A
        worker gets the task only when the tasks with the ids in `after` are done. The `id` is random by default. With
        your own, the call raises `Refused` with the code `precondition-failed` if the node has that task already.

        An `offline` task also runs without a quorum, and so it may run on each side of a partition. By default, the
        queue decides that.

        The task goes only to a worker that has these `labels`, and has room for its `needs`, such as `{"gpus": 1}`.
        `worker` names the only worker or host that may take it. An attempt fails after `timeout` seconds.
        """
        spec = {"queue": self._name, "payload": payload, **given(priority=priority, max_attempts=max_attempts)}
        spec |= given(backoff_ms=_ms(backoff), delay_ms=_ms(delay), after=list(after) or None, offline=offline)
        spec |= given(needs=dict(needs or {}) or None, labels=dict(labels or {}) or None)
        spec |= given(worker=worker, timeout_ms=_ms(timeout))
        request = Request.of("POST", self._path if id is None else f"/v1/tasks/{segment(id)}", spec)
        return self._writes.add(request, lambda body: id or str(body["id"]))

    def set_offline(self, offline: bool = True) -> Future[None]:
        """Says whether new tasks of this queue are offline tasks by default. The existing tasks do not change."""
        return self._set(offline=offline)

    def pause(self) -> Future[None]:
        """The queue hands out no tasks until you resume it. It still accepts new ones, and the running ones go on."""
        return self._set(paused=True)

    def resume(self) -> Future[None]:
        """Ends the pause."""
        return self._set(paused=False)

    async def cancel(self, *, prefix: str | None = None, state: str | None = None) -> dict[str, int]:
        """Cancels the unfinished tasks of the queue, or only those in this `state`, or whose id has this `prefix`.

        Returns how many are `cancelled`, and how many were `asked` to stop, which their workers learn at the next
        renewal. After an error, some tasks may have been cancelled.
        """
        counts, body = {"cancelled": 0, "asked": 0}, given(prefix=prefix, state=state)
        while True:
            page = await self._writes.call("POST", f"{self._path}/cancel", body)
            counts = {name: count + page[name] for name, count in counts.items()}
            if not page.get("next"):
                return counts
            body["after"] = page["next"]

    async def claim(
        self,
        *,
        worker: str | None = None,
        lease: float = 30,
        wait: float | None = None,
        other_queues: Sequence[str] = (),
    ) -> AsyncTask | None:
        """Returns a task that fits the worker, or None after `wait` seconds. You must renew its lease.

        Without `wait`, it waits through any outage, and then up to 30 s. A drained worker gets no task. The default
        name is `HOST-PID`. Such a worker shares the capacity, the labels and the drain of its host.

        With `other_queues`, it takes the best task of all these queues and this one, by priority and age.
        """
        return await self._claiming(worker, lease, wait, other_queues).run()

    async def work(
        self,
        handler: Handler,
        *,
        worker: str | None = None,
        lease: float = 30,
        other_queues: Sequence[str] = (),
        concurrency: int | None = None,
    ) -> None:
        """Runs `handler` for the tasks of this queue and of the `other_queues`, and renews their leases meanwhile.

        Tasks with `needs` run side by side, as many as fit the worker's capacity, and at most 512. While a task
        without `needs` runs, the worker takes no further one. With `concurrency`, it runs up to that many tasks of any
        kind. A blocking client gives a thread to each task that runs beside others.

        The value that the handler returns completes the task. An exception fails the attempt, and so does the end of
        its time limit. An `async` handler is cancelled then, and also if the task is cancelled or the lease is lost.
        Blocking code must call `check_lease` before each step, and must not run in the event loop. The worker takes
        no new task until such a handler has ended.

        Without a quorum, the worker goes on with offline tasks, and the result of any task is saved for later.

        The worker stops if you cancel it or close the client, at the end of `with`, and 5 s after SIGTERM. It then
        stops its handlers, and gives their tasks back. These attempts do not count.
        """
        check_handler(handler)
        claimant, others = Claimant(self._writes, self._offline, worker, lease), list(other_queues)
        claim, next_claim = partial(self._claim, claimant, others), claimant.in_report(self._name, others)
        await Worker(self._writes, claim, next_claim, handler, concurrency).run()

    def _set(self, **settings: bool) -> Future[None]:
        return self._writes.add(Request.of("PATCH", self._path, settings), lambda _: None)

    @checked
    def _claiming(self, worker: str | None, lease: float, wait: float | None, other_queues: Sequence[str]) -> Claiming:
        claimant, others = Claimant(self._writes, self._offline, worker, lease), list(other_queues)

        async def claim() -> AsyncTask | None:
            deadline = leases.now() + (left := CLAIM_WAIT_MAX if wait is None else wait)
            while True:
                task = await self._claim(claimant, others, min(left, CLAIM_WAIT_MAX), claiming.note)
                if task or left <= CLAIM_WAIT_MAX:
                    return task
                claiming.note(None)
                left = max(deadline - leases.now(), 0)

        claiming = Claiming(self._nodes, claim, wait)
        return claiming

    async def _claim(
        self, claimant: Claimant, others: list[str], wait: float = CLAIM_WAIT_MAX, on_failure: OnFailure | None = None
    ) -> AsyncTask | None:
        task = await claimant.from_queues(self._name, others, wait, on_failure)
        if not claimant.drained:
            self._drained.discard(claimant.worker)
        elif claimant.worker not in self._drained:
            self._drained.add(claimant.worker)
            log.warning("%s", claimant.drained)
        return task


def _ms(seconds: float | None) -> int | None:
    return None if seconds is None else round(seconds * 1000)
