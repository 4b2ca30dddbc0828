"""Waits for the end of tasks. The node does the waiting, and many callers share one request."""

from time import monotonic
from typing import Any

from .drivers import Flag
from .errors import FolkmootError, Refused, is_temporary
from .nodes import Nodes
from .request import Request
from .session import log

# A node takes 1,000 ids. Threads that come at the same moment can exceed this limit a little.
WAITERS_MAX = 900
# After a change of the waiters, the next request is short, and nothing drops it. So a stream of changes starves nobody.
SHORT = 0.05
# Only an answer tells that a task is stalled, so a long request is shorter than a node would allow.
LONG = 10.0
# A task may be on its way from another node, so a wait reports it only if it is still unknown after this many seconds.
ARRIVAL_TIME = 5.0
UNKNOWN = "the node does not know it. The id may be wrong, or the task may have expired"


class Results:
    def __init__(self, nodes: Nodes) -> None:
        self._nodes, self._groups = nodes, list[_Group]()

    async def wait(self, id: str, seconds: float) -> Any:
        """Returns the finished task. Returns None after `seconds`, and sometimes earlier."""
        task, self._groups = Flag[Any](), [it for it in self._groups if not it.job]
        shared = next((it for it in self._groups if len(it.waiters) < WAITERS_MAX), None)
        group = shared or _Group(self._nodes)
        try:
            group.waiters[task] = id
            group.changed.set()
            if not shared:
                group.job = self._nodes.driver.spawn(group.serve, is_lasting=True)
                self._groups.append(group)
            if await self._nodes.driver.wait(task, group.job, seconds=seconds):
                return (task or group.job).result()
        finally:
            group.waiters.pop(task, None)
            if not group.waiters:
                group.changed.set()


class _Group:
    def __init__(self, nodes: Nodes) -> None:
        self._nodes, self.waiters, self.changed, self.job = nodes, dict[Flag[Any], str](), Flag[None](), Flag[Any]()
        # The last reason for which each waiter was warned that its task is stalled.
        self._reasons = dict[Flag[Any], str]()
        self._unknown_since = dict[str, float]()

    async def serve(self) -> None:
        nodes, retry = self._nodes, self._nodes.retry()
        while True:
            is_short, self.changed = bool(self.changed), Flag()
            if not (waiters := {task: id for task, id in self.waiters.copy().items() if not task}):
                return
            try:
                with nodes.driver.until(*[] if is_short else [self.changed]):
                    await self._ask(waiters, min(SHORT if is_short else LONG, nodes.timeout / 2))
            except FolkmootError as error:
                if not is_temporary(error) or nodes.closed:
                    raise
                await retry.after(error)

    async def _ask(self, waiters: dict[Flag[Any], str], wait: float) -> None:
        request = Request.of("POST", "/v1/results", {"ids": [*{*waiters.values()}], "wait_ms": round(wait * 1000)})
        answer = (await self._nodes.ask(request)).body
        finished = {it["id"]: it for it in answer["items"]}
        for task, id in waiters.items():
            if id in finished:
                task.set(finished[id])
            elif problem := answer["refused"].get(id):
                task.set(error=Refused(problem["status"], problem))
        overdue = self._overdue(answer.get("unknown", []))
        self._warn_of_stalls(waiters, dict.fromkeys(overdue, UNKNOWN) | answer.get("stalled", {}))

    def _overdue(self, unknown: list[str]) -> list[str]:
        """The ids that should have reached the node by now."""
        now = monotonic()
        self._unknown_since = {id: self._unknown_since.get(id, now) for id in unknown}
        return [id for id, since in self._unknown_since.items() if now - since >= ARRIVAL_TIME]

    def _warn_of_stalls(self, waiters: dict[Flag[Any], str], stalled: dict[str, str]) -> None:
        """Tells each reason once. Tasks with the same reason share a warning."""
        self._reasons = {task: reason for task, reason in self._reasons.items() if task in waiters}
        by_reason = dict[str, set[str]]()
        for task, id in waiters.items():
            if id in stalled and stalled[id] != self._reasons.get(task):
                self._reasons[task] = stalled[id]
                by_reason.setdefault(stalled[id], set()).add(id)
        for reason, ids in by_reason.items():
            more = f" and {len(ids) - 1} more" if len(ids) > 1 else ""
            log.warning("still waiting for the task %s%s: %s", min(ids), more, reason)
