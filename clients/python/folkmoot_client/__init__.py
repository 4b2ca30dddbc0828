"""An asyncio client for Folkmoot. Start with `Client`. The manual is docs/data/clients.md in the repository."""

from .backlog import Priority
from .cache import Cache, Hit
from .client import Client
from .documents import Document, Neighbour, Receipt, pack
from .errors import FolkmootError, LeaseEnded, LockLost, OutcomeUnknown, QueueFull, Refused, Unavailable, Untrusted
from .leases import check_lease
from .locks import Lock
from .messages import Dropped, Inbox, Message, Sent
from .retry import Backoff
from .subscription import Change, Enter, Leave, Synced, Update
from .tasks import Queue, Task

__all__ = [
    "Backoff",
    "Cache",
    "Change",
    "Client",
    "Document",
    "Dropped",
    "Enter",
    "FolkmootError",
    "Hit",
    "Inbox",
    "LeaseEnded",
    "Leave",
    "Lock",
    "LockLost",
    "Message",
    "Neighbour",
    "OutcomeUnknown",
    "Priority",
    "Queue",
    "QueueFull",
    "Receipt",
    "Refused",
    "Sent",
    "Synced",
    "Task",
    "Unavailable",
    "Untrusted",
    "Update",
    "check_lease",
    "pack",
]
