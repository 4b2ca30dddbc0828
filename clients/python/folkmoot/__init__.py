"""Folkmoot for Python. `start` runs a node, and `connect` uses a running one. The manual is docs/data/clients.md.

Without the word PYTEST_DONT_REWRITE, pytest warns if a program has imported this package before it starts the tests.
"""

from .backlog import Priority
from .blocking import (
    Cache,
    Capacity,
    Client,
    Conflicts,
    History,
    Inbox,
    Knowledge,
    Lock,
    Queue,
    Schemas,
    Task,
    Tasks,
    Vms,
    Workers,
    connect,
)
from .cache import AsyncCache, Hit
from .client import AsyncClient
from .delivery import Delivery
from .documents import Document, Neighbour, Receipt, pack
from .errors import (
    Behind,
    FolkmootError,
    LeaseEnded,
    LockLost,
    OutcomeUnknown,
    QueueFull,
    Refused,
    StartError,
    TaskFailed,
    TimedOut,
    Unavailable,
    Untrusted,
)
from .fleet import AsyncCapacity, AsyncTasks, AsyncVms, AsyncWorkers
from .leases import check_lease
from .locks import AsyncLock, Grant
from .messages import AsyncInbox, Dropped, Message, Sent
from .node import AsyncNode, Node, start
from .queues import AsyncQueue
from .resources import AsyncConflicts, AsyncHistory, AsyncKnowledge, AsyncSchemas
from .retry import Backoff
from .subscription import Change, Enter, Leave, Synced, Update
from .tasks import AsyncTask

__all__ = [
    "AsyncCache",
    "AsyncCapacity",
    "AsyncClient",
    "AsyncConflicts",
    "AsyncHistory",
    "AsyncInbox",
    "AsyncKnowledge",
    "AsyncLock",
    "AsyncNode",
    "AsyncQueue",
    "AsyncSchemas",
    "AsyncTask",
    "AsyncTasks",
    "AsyncVms",
    "AsyncWorkers",
    "Backoff",
    "Behind",
    "Cache",
    "Capacity",
    "Change",
    "Client",
    "Conflicts",
    "Delivery",
    "Document",
    "Dropped",
    "Enter",
    "FolkmootError",
    "Grant",
    "History",
    "Hit",
    "Inbox",
    "Knowledge",
    "LeaseEnded",
    "Leave",
    "Lock",
    "LockLost",
    "Message",
    "Neighbour",
    "Node",
    "OutcomeUnknown",
    "Priority",
    "Queue",
    "QueueFull",
    "Receipt",
    "Refused",
    "Schemas",
    "Sent",
    "StartError",
    "Synced",
    "Task",
    "TaskFailed",
    "Tasks",
    "TimedOut",
    "Unavailable",
    "Untrusted",
    "Update",
    "Vms",
    "Workers",
    "check_lease",
    "connect",
    "pack",
    "start",
]
