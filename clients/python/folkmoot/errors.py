"""The errors of the client. Each says whether anything was changed."""

import json
import ssl
from typing import Any


class FolkmootError(Exception):
    """The base of all errors of the client."""


class Refused(FolkmootError):
    """A node answered with a problem. Nothing was changed. Programs can rely on `code`, such as `not-found`."""

    # The clock of the answer. A refusal such as `not-found` shows the state too.
    _clock: str | None = None
    # Tells the `no-quorum` of a write under a lock from that of another request.
    _lacked_quorum_for_mark = False

    def __init__(self, status: int, problem: dict[str, Any]) -> None:
        self.status = status
        self.code = str(problem.get("type", "")).rpartition(":")[2]
        self.detail = str(problem.get("detail", ""))
        self.problem = problem
        super().__init__(f"{self.code or status}: {self.detail}")

    def __reduce__(self) -> tuple[Any, ...]:
        """Lets `multiprocessing` pass the error to the parent."""
        return Refused, (self.status, self.problem)


class Unavailable(FolkmootError):
    """No node could serve the request. Nothing was changed."""


class Untrusted(Unavailable):
    """The certificate of a node was refused, or a default address belongs to another user. Nothing was sent."""


class NodeGone(Unavailable):
    """The node of `start` has ended, and does not start again. Nothing was sent."""


class Behind(FolkmootError):
    """No node that answers has everything that the client has read or written. Nothing was changed.

    Try again later, or call `reset_session` to continue with older data.
    """


class OutcomeUnknown(FolkmootError):
    """The request may have been applied, or may be applied later. Read the state before you repeat it."""


class LeaseEnded(FolkmootError):
    """The work for a lock or a task must stop. `check_lease` raises this error."""


class LockLost(LeaseEnded):
    """A lock was not renewed, or a write under it not confirmed. The handler may have done some or all of its work."""


class TaskFailed(FolkmootError):
    """A task has ended without a result. `task` has its `state`, which is `failed` or `cancelled`, and its `error`."""

    def __init__(self, task: dict[str, Any]) -> None:
        super().__init__(task)
        self.task = task

    def __str__(self) -> str:
        how = f"has failed: {self.task['error']}" if self.task["state"] == "failed" else "was cancelled"
        mark = " (provisional: no quorum has confirmed that yet)" if self.task.get("provisional") else ""
        return f"the task {self.task['id']} {how}{mark}"


class TimedOut(FolkmootError, TimeoutError):
    """The caller's time is up. The task or the queued writes go on."""


class WrongHandler(TypeError):
    """A plain function in place of `async def`, or the reverse. `results` has the result of a function that ran."""

    def __init__(self, message: str, *results: Any) -> None:
        super().__init__(message)
        self.results = results


class StartError(FolkmootError):
    """The node did not start. The message has its advice."""


class QueueFull(FolkmootError):
    """Too many writes wait for a node. This write will not be sent."""


def is_crowded(error: FolkmootError) -> bool:
    """True if the node works, but is too busy for this request."""
    return isinstance(error, Refused) and (error.status == 429 or error.code == "busy")


def is_temporary(error: FolkmootError) -> bool:
    """True if another node, or a later attempt, may succeed."""
    if not isinstance(error, Refused):
        return not isinstance(error, Behind)
    return error.status in (408, 429) or error.status >= 500


def is_full(error: FolkmootError) -> bool:
    return isinstance(error, Refused) and error.status == 507


def is_lasting(error: FolkmootError) -> bool:
    """True if another node may succeed, but this node will not until somebody repairs it."""
    if not isinstance(error, Refused):
        return isinstance(error, Untrusted | NodeGone)
    return error.code in ("fenced", "too-new", "no-history") or (error.status >= 500 and error.status != 503)


def refusal(status: int, body: bytes, clock: str | None = None) -> FolkmootError:
    try:
        problem = dict(json.loads(body))
    except (ValueError, TypeError):
        problem = {"detail": body[:200].decode(errors="replace")}
    refused = Refused(status, problem)
    refused._clock = clock
    # A node answers 503 only before it changes anything. The 503 of a proxy has no code, and proves nothing.
    is_certain = status < 500 or (status == 503 and refused.code) or refused.code in ("memory-full", "no-embeddings")
    if not problem.get("applied", not is_certain):
        return refused
    unknown = OutcomeUnknown(str(refused))
    unknown.__cause__ = refused
    return unknown


def unreachable(url: str, error: BaseException) -> Unavailable:
    if isinstance(error, ssl.SSLCertVerificationError):
        return Untrusted(f"cannot trust {url}: {error}. Use a new client string from `folkmoot token create`")
    return Unavailable(f"cannot reach {url}: {str(error) or type(error).__name__}")
