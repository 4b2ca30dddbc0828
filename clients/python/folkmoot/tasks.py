"""A claimed task."""

from math import inf
from typing import Any

from . import leases
from .arguments import checked
from .errors import FolkmootError, LeaseEnded, Refused, is_temporary
from .nodes import RELEASE_MAX
from .offline import Route
from .request import Request, segment
from .resources import Object, given
from .session import log
from .writes import Writes

# A node refuses a longer error.
ERROR_BYTES_MAX = 4_096
# A worker that stops waits this many seconds for the queued writes.
FLUSH_TIME = 2.0


class _TaskLease(leases.Lease):
    """All requests about a claim name its attempt, and take its route."""

    def __init__(self, writes: Writes, route: Route, path: str, claim: Any, length: float, asked: float) -> None:
        super().__init__(writes, path, claim, length, LeaseEnded, asked)
        self.route, self._attempt_id = route, claim["task"].get("attempt_id")
        self.is_offline = bool(claim["task"].get("offline"))
        self.is_provisional = bool(claim["task"].get("provisional"))
        timeout_ms = claim["task"].get("timeout_ms")
        self.timeout: float | None = timeout_ms / 1000 if timeout_ms else None
        self._deadline = leases.now() + (self.timeout or inf)

    async def send(self, method: str, path: str, members: dict[str, Any], timeout: float, seconds: float) -> Any:
        # A node of version 0.5 gives no `attempt_id`, and would refuse the member.
        request = Request.of(method, path, {"token": self.token, **given(attempt_id=self._attempt_id), **members})
        # A progress report hands nothing over, and is not worth the wait for a repair.
        is_needed = not path.endswith("/progress")
        clock, pause_max = self.clock if is_needed else None, self.length / 10
        answer = await self.route.insist(lambda _: request, timeout, seconds, pause_max, clock, is_patient=is_needed)
        self.is_provisional = self.route.is_provisional
        return answer

    async def _insist(self, method: str, members: dict[str, Any], timeout: float, seconds: float) -> Any:
        answer = await self.send(method, self.path, members, timeout, seconds)
        # An attempt that began without a quorum gets its token after the partition.
        self.token = answer.get("token") or self.token
        return answer

    def overrun(self) -> LeaseEnded | None:
        """The error of an attempt whose time is up."""
        is_late = leases.now() >= self._deadline
        return LeaseEnded(f"the attempt has reached its time limit of {self.timeout} s") if is_late else None

    def _look(self) -> bool:
        if not self.stop and (overrun := self.overrun()):
            self.stop.set(overrun)
        return super()._look()


@checked
class AsyncTask:
    """A task that this worker has claimed. It has its `id`, its `payload`, and the number of this `attempt`. The dict
    `results` has the result of each prerequisite, by its id.

    Pass the fencing token `token` to every system that the work writes to. Your reads show what the pusher and the
    earlier attempts wrote, unless `writes_may_be_missing`.

    An `offline` task also runs without a quorum. The list `attempts` tells who has tried the task up to this claim,
    where, when, and with what outcome. This attempt has the id `attempt_id`.

    It comes from the queue `queue`. The dict `requires` has the `needs`, `labels` and `worker` that the task asks for,
    if any. `timeout` is the time limit of this attempt in seconds, or None.
    """

    def __init__(self, writes: Writes, route: Route, claim: dict[str, Any], lease: float, asked: float) -> None:
        self.id: str = claim["task"]["id"]
        self.queue: str = claim["task"].get("queue", "")
        self.payload: Any = claim["task"]["payload"]
        self.requires: dict[str, Any] = claim["task"].get("requires", {})
        self.attempt: int = claim["task"]["attempt"]
        self.attempt_id: str | None = claim["task"].get("attempt_id")
        self.attempts: list[dict[str, Any]] = claim["task"].get("attempts", [])
        self.results: dict[str, Any] = claim.get("results", {})
        self._nodes, self._writes = writes.nodes, writes
        self._path, self._is_reported = f"/v1/tasks/{segment(self.id)}", False
        self._lease = _TaskLease(writes, route, f"{self._path}/claim", claim, lease, asked)
        self.offline, self.writes_may_be_missing = self._lease.is_offline, self._lease.writes_may_be_missing
        self.timeout = self._lease.timeout

    @property
    def token(self) -> int:
        """The fencing token. It is 0 if the task was claimed without a quorum, until a renewal reaches the voters."""
        return self._lease.token

    @property
    def provisional(self) -> bool:
        """True if no quorum has confirmed the claim, its last renewal, or its report."""
        return self._lease.is_provisional

    async def progress(self, progress: Any) -> None:
        """Reports any JSON value. Drops the report if the task is lost, or if a third of the lease passes first."""
        seconds = min(self._lease.until(1), self._lease.length / 3)
        try:
            await self._call("POST", "progress", {"progress": progress}, seconds)
        except FolkmootError as error:
            if not is_temporary(error) and not (isinstance(error, Refused) and error.code == "not-holder"):
                raise
            log.warning("dropped a progress report: %s", error)

    async def renew(self) -> bool:
        """Renews the lease. Returns True if somebody has cancelled the task."""
        return await self._lease.renew()

    async def complete(self, result: Any = None) -> None:
        """Waits for the queued writes, and reports that the task is done. Tries until a node accepts or refuses it.

        Without a quorum, a node saves the report until the voters can decide on it, and `provisional` becomes true.
        """
        await self._report("POST", "complete", inf, result=result)

    async def fail(self, error: str, *, retry: bool = True) -> None:
        """Ends this attempt. With `retry`, the task returns to its queue if it has attempts left."""
        await self._fail(error, retry)

    async def give_back(self, *, cancelled: bool = False) -> None:
        """Returns the task to its queue, and the attempt does not count. With `cancelled`, the task ends instead."""
        await self._report("DELETE", "claim", FLUSH_TIME, cancelled=cancelled)

    async def _fail(self, error: str, retry: bool, next_claim: Object | None = None) -> "AsyncTask | None":
        return await self._report("POST", "fail", RELEASE_MAX, next_claim, error=_reportable(error), retry=retry)

    async def _report(
        self, method: str, action: str, flush_time: float | None, next_claim: Object | None = None, **body: Any
    ) -> "AsyncTask | None":
        """With `next_claim`, it returns a further task if one is ready."""
        if flush_time:
            await self._lease.flush(flush_time)
        # A node of version 0.5 gives no `attempt_id`, and would refuse `next`.
        if next_claim and self.attempt_id:
            body["next"] = next_claim
        asked = leases.now()
        answer = await self._call(method, action, body, inf)
        self._is_reported = True
        if not (claim := answer.get("next")):
            return None
        return AsyncTask(self._writes, self._lease.route.branch(), claim, self._lease.length, asked)

    async def _call(self, method: str, action: str, body: Any, seconds: float) -> Any:
        # A node that hangs must leave enough of the lease to ask another node.
        timeout = min(self._nodes.timeout, max(self._lease.length / 4, 1.0))
        return await self._lease.send(method, f"{self._path}/{action}", body, timeout, seconds)


def _reportable(error: str) -> str:
    """Drops the middle of a long error, because a traceback names the cause at its end."""
    # A node refuses a lone surrogate. Python puts one into a file name that is not UTF-8.
    text, gap = error.encode(errors="replace"), " … ".encode()
    half = (ERROR_BYTES_MAX - len(gap)) // 2
    if len(text) > ERROR_BYTES_MAX:
        text = text[:half] + gap + text[-half:]
    return text.decode(errors="ignore")
