"""Messages between workers and agents. The manual is docs/fleet/messages.md in the repository."""

from asyncio import Future
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

from .arguments import checked
from .backlog import Priority
from .request import Request, segment
from .writes import Writes

Events = Callable[[Mapping[str, Any]], AsyncGenerator[dict[str, Any], None]]


@dataclass(frozen=True)
class Sent:
    """The result of `send`."""

    id: str
    dropped: list[str]
    """The ids of older messages that the full mailbox has dropped, although a receiver may not have them yet."""

    @staticmethod
    def of(body: dict[str, Any]) -> "Sent":
        return Sent(body["id"], body["dropped"])


@dataclass(frozen=True)
class Message:
    """A message in an inbox."""

    body: Any
    id: str
    from_: str
    to: str
    priority: Priority
    kind: str | None
    """`knowledge`, `contradiction` or `conflict` if a node made the body."""
    token: str | None
    """The name of the token that sent the message."""
    at_ms: int
    position: str

    @staticmethod
    def of(event: dict[str, Any]) -> "Message":
        names = ("body", "id", "from", "to", "priority", "kind", "token", "at_ms", "position")
        return Message(*(event[name] for name in names))


@dataclass(frozen=True)
class Dropped:
    """The mailbox `to` was full, and has dropped at least one message that you had not acknowledged."""

    to: str
    priority: Priority
    position: str


@checked
class AsyncInbox:
    """The messages for one receiver. `client.inbox` returns one."""

    def __init__(self, events: Events, writes: Writes, name: str, groups: Sequence[str], task: str | None) -> None:
        groups = list(groups)
        if name.startswith("group:") or any(group.startswith("group:") for group in groups):
            raise ValueError('give your own name, and the groups without `group:`: inbox("ash", groups=["builders"])')
        self._events, self._writes, self._task = events, writes, task
        self._path = f"/v1/inboxes/{segment(name)}"
        self._options = {"kind": "messages", "name": name, "groups": groups, "task": task}

    async def subscribe(self, *, since: str | None = None) -> AsyncGenerator[Message | Dropped, None]:
        """Yields each message that is not acknowledged, and then the new ones.

        One subscription never yields a message twice. `since` is the position of an item that you have handled.
        """
        async with aclosing(self._events({**self._options, "since": since})) as events:
            async for event in events:
                if event["event"] == "message":
                    yield Message.of(event)
                elif event["event"] == "dropped":
                    yield Dropped(event["to"], event["priority"], event["position"])

    def acknowledge(self, item: Message | Dropped | str) -> Future[None]:
        """Acknowledges this item or position, and all earlier ones. The client queues this like any write."""
        body = {"position": item if isinstance(item, str) else item.position, "task": self._task}
        return self._writes.add(Request.of("POST", f"{self._path}/acknowledge", body), lambda _: None)
