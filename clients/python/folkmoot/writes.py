"""Sends one request at a time, with as many waiting writes as fit. Each write is applied at most once.

A node recognises the repeat of a write by its ticket and its number, but only if it has the first write. So after a
lost answer, the write is repeated only at the same node. Any other node could be on the other side of a partition.
"""

import asyncio
import secrets
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, TypeVar

from . import batches
from .backlog import Backlog, Priority, Write
from .errors import FolkmootError, OutcomeUnknown, Refused, Unavailable, is_temporary
from .nodes import CLOCK, SILENCE_MAX, Answer, Nodes, Request
from .retry import Session

T = TypeVar("T")

# A write is never repeated later than this, in seconds. It may have an idempotency key of the caller, and by default,
# the nodes forget a key after twice this time.
REPEAT_AGE_MAX = 12 * 3600
# One write gets at most this many new tickets. Only a load balancer makes so many stale.
RENEWALS_MAX = 8


@dataclass(frozen=True)
class _Attempt:
    node: int
    request: Request
    # The wall clock also runs while the host is suspended.
    since: float


class Writes:
    def __init__(self, nodes: Nodes, session: Session, queue_max: int, failover_wait: float) -> None:
        self._nodes, self._session, self._failover_wait = nodes, session, failover_wait
        self._backlog, self._is_closed = Backlog(queue_max), False
        self._sender: asyncio.Task[None] | None = None
        self._ticket: str | None = None
        self._number = 0
        # The node that has confirmed the last write at its first attempt, and the time of that answer.
        self._confirmed: tuple[int, float] | None = None
        # After a cancel, the next sender repeats this attempt.
        self._attempt: _Attempt | None = None
        self._group_max = batches.WRITES_MAX

    def __len__(self) -> int:
        return len(self._backlog)

    def add(
        self,
        request: Request,
        parse: Callable[[Any], T],
        priority: Priority = "normal",
        part: batches.Part | None = None,
    ) -> asyncio.Future[T]:
        if self._is_closed:
            raise Unavailable("the client is closed")
        part = None if part and part.travels_alone else part
        write = Write(request, parse, asyncio.get_running_loop().create_future(), priority, part)
        self._backlog.add(write)
        self._start_sender()
        return write.result

    async def flush(self) -> None:
        # Do not wait for later writes. Otherwise a task that keeps writing would block this call forever.
        for write in list(self._backlog):
            await write.ended.wait()

    async def close(self) -> None:
        self._is_closed = True
        if self._sender:
            self._sender.cancel()
        for sent in list(self._backlog.sent):
            self._backlog.finish(sent, OutcomeUnknown("the client was closed while it tried to send this write"))
        for write in list(self._backlog):
            self._backlog.finish(write, Unavailable("the client was closed before it sent this write"))
        if self._sender:
            await asyncio.wait([self._sender])

    def _start_sender(self) -> None:
        if self._backlog and (not self._sender or self._sender.done()):
            self._sender = asyncio.create_task(self._send_all())
            # Restart a cancelled sender. A program that stops cancels all tasks, but a cleanup may wait for a write.
            self._sender.add_done_callback(lambda _: self._start_sender())

    async def _send_all(self) -> None:
        while backlog := self._backlog:
            try:
                answer = await (self._repeat(self._attempt) if backlog.sent and self._attempt else self._deliver())
                self._session.succeeded(answer.headers.get(CLOCK))
                self._group_max = min(2 * self._group_max, batches.WRITES_MAX)
                for write in list(backlog.sent):
                    backlog.finish(write, None, write.parse(answer.body))
            except Exception as error:
                if isinstance(error, Refused) and len(backlog.sent) > 1:
                    # Nothing was written. Halve the group until the refused write is alone, and gets its own error.
                    self._group_max, backlog.sent = len(backlog.sent) // 2, {}
                elif not self._is_closed:
                    for write in list(backlog.sent) or backlog.next_group(1):
                        backlog.finish(write, error)
            self._attempt = None

    async def _deliver(self) -> Answer:
        """Tries the nodes in turn, until one may have received a write."""
        node, retry, renewals = self._nodes.current, self._nodes.retry(self._session), 0
        while True:
            try:
                await self._prepare(node)
                # Choose the write only now, because a more urgent one may have come meanwhile.
                group = self._backlog.next_group(self._group_max)
                self._backlog.sent, request = dict.fromkeys(group), group[0].request
                if len(group) > 1:
                    request = batches.request_of([write.part for write in group if write.part])
                self._number += 1
                number = f"{self._ticket}:{self._number}:{secrets.token_hex(8)}"
                headers = {**request.headers, "folkmoot-write": number}
                self._attempt = attempt = _Attempt(node, replace(request, headers=headers), time.time())
                answer = await self._nodes.send_watched(node, attempt.request, self._session.clock)
                self._confirmed = (node, time.monotonic())
                return answer
            except OutcomeUnknown:
                return await self._repeat(attempt)
            except FolkmootError as error:
                if not is_temporary(error) and not _is_stale(error):
                    raise
                self._backlog.sent = {}
                if _is_stale(error):
                    # Take a new id, because a copy of this process may use the old one.
                    self._ticket, renewals = None, renewals + 1
                    if renewals > RENEWALS_MAX:
                        why = "refuses its own tickets, so nothing was written: each URL must lead to exactly one node"
                        raise Unavailable(f"{self._nodes.urls[node]} {why}") from error
                else:
                    node = self._nodes.leave(node)
                    await retry.after(error)

    async def _prepare(self, node: int) -> None:
        """Gets a ticket, unless the node has just answered. If the node hangs, the write stays unsent and can move."""
        last, self._confirmed = self._confirmed, None
        if last and last[0] == node and time.monotonic() - last[1] < SILENCE_MAX:
            return
        request = Request.of("GET", "/v1/ticket", params={"previous": self._ticket})
        try:
            self._ticket = (await self._nodes.send_watched(node, request, None)).body["ticket"]
        except OutcomeUnknown as error:
            raise Unavailable(str(error)) from error
        except (KeyError, TypeError) as error:
            raise Unavailable(f"{self._nodes.urls[node]} returned no ticket: is it a Folkmoot node?") from error

    async def _repeat(self, attempt: _Attempt) -> Answer:
        node, retry, cause = attempt.node, self._nodes.retry(), "it is too old to repeat"
        while time.time() - attempt.since < REPEAT_AGE_MAX:
            try:
                # Send a clock, even an empty one. A restarted node then first fetches the writes that it lost.
                return await self._nodes.send_watched(node, attempt.request, self._session.clock or "")
            except FolkmootError as error:
                cause = str(error)
                if isinstance(error, Refused) and not is_temporary(error):
                    if _covers_first_attempt(error):
                        raise
                    break
                # Giving up early helps only if the next write has another node to go to.
                age = time.time() - attempt.since
                besides = node if age < self._nodes.timeout else None
                if age >= self._failover_wait and await self._nodes.any_answers(besides):
                    break
                await retry.pause(error)
        self._nodes.leave(node)
        raise OutcomeUnknown(
            f"{self._nodes.urls[node]} may have applied this write, but has not confirmed it. Read the state before "
            f"you repeat the write. The cause: {cause}"
        )


def _is_stale(error: FolkmootError) -> bool:
    return isinstance(error, Refused) and error.code == "stale-ticket"


def _covers_first_attempt(refusal: Refused) -> bool:
    """A refusal of the token or of the ticket says nothing about the first attempt. Nor does that of a proxy."""
    return refusal.status not in (401, 403, 410) and str(refusal.problem.get("type")).startswith("urn:folkmoot:")
