"""The errors of the client. Each says whether anything was changed."""

from typing import Any


class FolkmootError(Exception):
    """The base of all errors of the client."""


class Refused(FolkmootError):
    """A node answered with a problem. Nothing was changed. Programs can rely on `code`, such as `not-found`."""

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
    """The certificate of a node was refused. Nothing was sent."""


class OutcomeUnknown(FolkmootError):
    """The request may have been applied, or may be applied later. Read the state before you repeat it."""


class LeaseEnded(FolkmootError):
    """The work for a lock or a task must stop. `check_lease` raises this error."""


class LockLost(LeaseEnded):
    """The client could not renew the lease of a lock. The handler may have done some or all of its work."""


class StartError(FolkmootError):
    """The node did not start. The message has its advice."""


class QueueFull(FolkmootError):
    """Too many writes wait for a node. This write will not be sent."""


def is_crowded(error: FolkmootError) -> bool:
    """True if the node works, but is too busy for this request."""
    return isinstance(error, Refused) and (error.status == 429 or error.code == "busy")


def is_temporary(error: FolkmootError) -> bool:
    """True if another node, or a later attempt, may succeed."""
    return not isinstance(error, Refused) or error.status in (408, 429, 503)
