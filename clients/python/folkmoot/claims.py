"""Asks the nodes for a task, and gives it back if the caller has stopped waiting."""

import os
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from math import inf
from typing import Any

from . import leases
from .drivers import Work
from .errors import FolkmootError, Refused
from .leases import Holding
from .nodes import RELEASE_MAX, WITHDRAWAL_WAIT, Nodes
from .offline import SEARCH_INTERVAL, Offline, OnFailure, Route
from .request import Request, segment
from .resources import Object, given
from .session import log
from .tasks import AsyncTask
from .writes import Writes

# The longest time that a node waits for a task, in seconds.
CLAIM_WAIT_MAX = 30.0


class Claimant:
    """Sends the claims of one worker. Only the node of its host hands out the tasks that need resources."""

    def __init__(self, writes: Writes, offline: Offline, worker: str | None, lease: float) -> None:
        self._nodes, self._writes, self._offline, self._lease = writes.nodes, writes, offline, lease
        self._host = socket.gethostname()
        self.worker = worker or f"{self._host}-{os.getpid()}"
        # Why no node has given this worker a task, if the nodes have said so.
        self.drained: str | None = None
        # The node that has given the last task, if the others withhold such tasks.
        self._home: int | None = None

    async def from_queues(
        self, name: str, others: Sequence[str], wait: float, on_failure: OnFailure | None = None
    ) -> AsyncTask | None:
        """Returns None after `wait` seconds."""
        turn = wait

        def members_of(is_provisional: bool) -> Object:
            nonlocal turn
            # A long wait would hide that this node withholds tasks, or that another one has a quorum again.
            is_short = is_provisional or self._offline.node is not None or len(self._nodes.urls) > 1
            turn = min(wait, SEARCH_INTERVAL) if is_short else wait
            return at_once(is_provisional) | {"wait_ms": round(turn * 1000)}

        def at_once(_: bool) -> Object:
            return self._members_for(others)

        path = f"/v1/queues/{segment(name)}/claim"
        while True:
            for number, route in enumerate(self._routes()):
                members = at_once if number else members_of
                task = await self._ask(route, path, members, wait + self._nodes.timeout, on_failure)
                if not self.drained:
                    break
            if task or turn == wait:
                return task
            wait -= turn

    def in_report(self, name: str, others: Sequence[str]) -> Object:
        """The same claim, as a member of a report. It does not wait."""
        return {"queue": name, "worker": self.worker, "lease_ms": round(self._lease * 1000)} | self._members_for(others)

    async def by_id(self, task: Object) -> AsyncTask | None:
        """Claims the task that a node has just shown."""
        # A node of version 0.5 shows no `round`, and would refuse the member.
        members = {"host": self._host} if "round" in task else {}
        path, refusals = f"/v1/tasks/{segment(task['id'])}/claim", list[Refused]()
        for route in self._routes():
            try:
                return await self._ask(route, path, lambda _: members, self._nodes.timeout, None)
            except Refused as error:
                if error.code != "drained":
                    raise
                refusals.append(error)
        raise refusals[0]

    def _members_for(self, others: Sequence[str]) -> Object:
        return {"host": self._host, **given(other_queues=list(others) or None)}

    def _routes(self) -> Iterator[Route]:
        """The usual route, and then one to each other node, for as long as the nodes withhold their tasks."""
        # No node with a quorum can stand in for the home. So the home may answer provisionally.
        yield self._offline.route_of_claim() if self._home is None else Route(self._offline, self._home, True)
        usual, count = self._nodes.current, len(self._nodes.urls)
        for offset in range(1, count):
            self._home = (usual + offset) % count
            yield Route(self._offline, self._home, True)

    async def _ask(
        self, route: Route, path: str, members: Callable[[bool], Object], timeout: float, on_failure: OnFailure | None
    ) -> AsyncTask | None:
        asked, home = leases.now(), self._home

        def task_of(claim: Any) -> AsyncTask | None:
            if claim is None or not claim["task"]:
                return None
            return AsyncTask(self._writes, route, claim, self._lease, asked)

        def request_of(is_provisional: bool) -> Request:
            body = {"worker": self.worker, "lease_ms": round(self._lease * 1000), **members(is_provisional)}
            return Request.of("POST", path, body, undo=lambda it: return_unused(task_of(it)))

        claim = await route.insist(request_of, timeout, on_failure=on_failure)
        self.drained = claim.get("drained")
        if home is not None and route.node is not None and not self.drained:
            self._nodes.current = route.node
        self._home = home if claim["task"] and route.node == home else None
        return task_of(claim)


class Claiming:
    """A claim whose caller renews the lease. Call `undo` if anything interrupts the caller before it has the task."""

    def __init__(self, nodes: Nodes, claim: Work[AsyncTask | None], wait: float | None) -> None:
        self._nodes, self._wait = nodes, inf if wait is None else wait
        self._holding = Holding(nodes, claim, None, nodes.closing)

    async def run(self) -> AsyncTask | None:
        try:
            return await self.take()
        except BaseException:
            await self.undo()
            raise

    async def take(self) -> AsyncTask | None:
        if task := await self._holding.enter(self._wait):
            task._lease.hand_over()
        return task

    async def undo(self) -> None:
        grant = self._holding.grant
        grant.then(lambda: self._nodes.hold(lambda: return_unused(grant.result()), undoes=True))
        await self._holding.leave(WITHDRAWAL_WAIT)
        await self._nodes.settle(self._holding.undo_wait)

    def note(self, failure: FolkmootError | None) -> None:
        """Keeps the reason why the last attempt has failed."""
        self._holding.failure = failure


async def return_unused(task: AsyncTask | None) -> None:
    """Gives back a task whose claimant has stopped waiting."""
    if task:
        with suppress(FolkmootError), task._nodes.driver.until(seconds=RELEASE_MAX):
            return await task.give_back()
        log.warning("could not give the task %s back: it returns to its queue when its lease has ended", task.id)
