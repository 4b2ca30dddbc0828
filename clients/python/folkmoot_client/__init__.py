"""An asyncio client for Folkmoot. Start with `Client`. The manual is docs/clients.md in the repository."""

from .client import Client
from .documents import Document, Receipt
from .errors import FolkmootError, OutcomeUnknown, QueueFull, Refused, Unavailable, Untrusted
from .retry import Backoff
from .subscription import Change, Enter, Leave, Synced, Update
from .tasks import Queue, Task

__all__ = [
    "Backoff",
    "Change",
    "Client",
    "Document",
    "Enter",
    "FolkmootError",
    "Leave",
    "OutcomeUnknown",
    "Queue",
    "QueueFull",
    "Receipt",
    "Refused",
    "Synced",
    "Task",
    "Unavailable",
    "Untrusted",
    "Update",
]
