"""Sends requests to the nodes, and moves to the next node after a failure."""

import asyncio
import json
import math
import secrets
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

from websockets.asyncio.client import ClientConnection

from .connections import CONNECT_TIMEOUT, Connections, Endpoint
from .errors import FolkmootError, OutcomeUnknown, Refused, Unavailable, is_crowded, is_lasting, is_temporary, refusal
from .request import Answer, Request
from .retry import Backoff, Retry, Session
from .runner import mode, run
from .shutdown import RELEASE_MAX, Holders
from .target import Target
from .trust import Trust
from .wire import SILENCE_MAX, Broken

T = TypeVar("T")

CLOCK = "folkmoot-clock"
# The time limit of the check whether a node still runs. Even a busy node answers it at once.
PROBE_TIMEOUT = 2.0
PROBE = Request("GET", "/healthz")
# A POST to these paths changes nothing.
SEARCHES = ("/v1/nearest/", "/v1/knowledge/similar", "/v1/assign")
# A cancelled caller waits this many seconds for the withdrawal of its request. The rest happens in the background.
WITHDRAWAL_WAIT = 0.2


@dataclass
class _Check:
    """The last check of one node. All waiting requests share it."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    ended: float = -math.inf
    hangs: bool = False


class Nodes:
    def __init__(self, target: Target, backoff: Backoff, timeout: float) -> None:
        self.target, self.urls = target, list(target.urls)
        self.current = 0
        self.timeout = timeout
        self.headers = {"authorization": f"Bearer {target.token}"} if target.token else {}
        self.trust = Trust(target)
        self.sockets: set[ClientConnection] = set()
        self.holders = Holders()
        self._backoff, self._closed = backoff, asyncio.Event()
        self._connections = Connections(self.trust.context)
        self._endpoints = [Endpoint(url, self.headers) for url in self.urls]
        self._checks = [_Check() for _ in self.urls]
        self._loop: asyncio.AbstractEventLoop | None = None
        # The node of `start` has left a request without an answer. The next request first finds out whether it lives.
        self._may_be_dying = False

    @property
    def is_closed(self) -> bool:
        return self._closed.is_set()

    def check_loop(self) -> None:
        """Connections, queued writes and leases belong to the event loop of the first call."""
        if not mode.is_direct and (running := asyncio.get_running_loop()) is not self._loop:
            if self._loop:
                raise RuntimeError(
                    "this client belongs to another event loop, so nothing was sent: create an `AsyncClient` inside "
                    "each `asyncio.run`, or use the blocking methods of `folkmoot.connect`"
                )
            self._loop = running

    async def reach(self, node: int, call: Callable[[str], Awaitable[T]]) -> T:
        """Passes the URL to `call`. If the node of `start` has died, this first starts it again."""
        if not (own := self.target.own):
            return await call(self.urls[node])
        try:
            # Its successor may have the same socket, but would not count this process as a user.
            if own.has_node() and not self._may_be_dying:
                return await call(self.urls[node])
        except Broken:
            self._may_be_dying = True
            raise
        except Unavailable as error:
            if self.is_closed or not isinstance(error.__cause__, OSError):
                raise
        try:
            self.urls[node] = own.revive() if mode.is_direct else await asyncio.to_thread(own.revive)
        except RuntimeError:
            # After the main thread has ended, Python starts no more work on threads.
            self.urls[node] = own.revive()
        self._may_be_dying = False
        return await call(self.urls[node])

    def retry(self, session: Session | None = None, is_patient: bool = False) -> Retry:
        return Retry(self._backoff, len(self.urls), self._closed, session, is_patient)

    def leave(self, node: int) -> int:
        """Returns the node after `node`. New requests start there too."""
        following = (node + 1) % len(self.urls)
        if self.current == node:
            self.current = following
        return following

    async def send(
        self,
        node: int,
        request: Request,
        clock: str | None = None,
        timeout: float | None = None,
        is_urgent: bool = False,
    ) -> Answer:
        """One attempt at one node. It ends early if this node hangs while another node answers.

        A request about a lease is urgent: it does not wait behind other requests.
        """
        if self.is_closed:
            raise Unavailable("the client is closed")
        self.check_loop()
        if request.undo:
            send = partial(self.send, node, clock=clock, timeout=timeout, is_urgent=is_urgent)
            return await self._send_revocably(node, request, send, request.undo)
        url, timeout = self.urls[node], timeout or self.timeout
        if self.trust.is_incomplete:
            prepare = partial(self.trust.prepare, url, min(timeout, CONNECT_TIMEOUT))
            run(prepare) if mode.is_direct else await prepare()
        watch = partial(self._until_hung, node) if len(self.urls) > 1 and request is not PROBE else None
        message = self._endpoints[node].message(request, clock)
        try:
            status, headers, body = await self.reach(
                node, lambda url: self._connections.exchange(url, message, timeout, watch, is_urgent)
            )
        except Broken as error:
            raise OutcomeUnknown(f"{url} did not answer: {error}") from error
        if not 200 <= status < 300:
            raise refusal(status, body)
        text = body.decode("utf-8", "replace")
        try:
            is_json = text and headers.get("content-type", "").startswith("application/json")
            return Answer(json.loads(text) if is_json else text or None, headers)
        except ValueError as error:
            raise OutcomeUnknown(f"{url} answered with malformed JSON") from error

    async def ask(self, request: Request, session: Session, stays_if_crowded: bool = False) -> Answer:
        """Tries each node, without a pause. Only a read is repeated after a node may have received it."""
        node, failures = self.current, list[FolkmootError]()
        # Allow one extra attempt if the first got no answer. It may have used an idle connection that was broken.
        while not failures or len(failures) < len(self.urls) + (not isinstance(failures[0], Refused)):
            try:
                answer = await self.send(node, request, session.clock)
            except FolkmootError as error:
                if not is_temporary(error) or (stays_if_crowded and is_crowded(error)):
                    raise
                failures.append(error)
                node = self.leave(node)
                if isinstance(error, OutcomeUnknown) and request.method != "GET":
                    if not request.path.startswith(SEARCHES):
                        raise
            else:
                session.succeeded()
                return answer
        if session.forgets_clock_after(failures):
            return await self.ask(request, session, stays_if_crowded)
        last = next(filter(is_lasting, failures), failures[-1])
        raise Unavailable(str(last)) if isinstance(last, OutcomeUnknown) else last

    async def insist(
        self,
        request: Request,
        timeout: float,
        total: float | None = None,
        pause_max: float = math.inf,
        is_patient: bool = True,
    ) -> Any:
        """Repeats a request about a task or a lock at any node, until it gets a final answer. It must be repeatable."""
        node, retry = self.current, self.retry(is_patient=is_patient)
        with suppress(TimeoutError):
            async with asyncio.timeout(total):
                while True:
                    try:
                        return (await self.send(node, request, timeout=timeout, is_urgent=True)).body
                    except FolkmootError as error:
                        if not is_temporary(error) or self.is_closed:
                            raise
                        node = self.leave(node)
                        await retry.after(error, pause_max)
        raise Unavailable(f"no node confirmed {request.method} {request.path} in time")

    async def any_answers(self, besides: int | None) -> bool:
        """True if a node other than `besides` answers. Otherwise this client may be offline."""
        probes = {asyncio.create_task(self._answers(node)) for node in range(len(self.urls)) if node != besides}
        try:
            while probes:
                done, probes = await asyncio.wait(probes, return_when=asyncio.FIRST_COMPLETED)
                if any(probe.result() for probe in done):
                    return True
            return False
        finally:
            for probe in probes:
                probe.cancel()

    async def close(self) -> None:
        self._closed.set()
        self._connections.close()
        await asyncio.gather(*(socket.close() for socket in self.sockets))

    async def _send_revocably(
        self,
        node: int,
        request: Request,
        send: Callable[[Request], Any],
        undo: Callable[[Any], Awaitable[None]],
    ) -> Answer:
        """A cancel does not close the connection, because a grant may be on its way, and somebody must release it."""
        id = secrets.token_hex(16)
        asking: asyncio.Task[Answer] = asyncio.create_task(send(request.with_header("folkmoot-wait", id)))

        async def revoke() -> None:
            await self._withdraw(node, id, asking)
            if asking.cancel() or asking.cancelled() or isinstance(asking.exception(), OutcomeUnknown):
                await undo(None)
            elif not asking.exception():
                await undo(asking.result().body)

        try:
            return await asyncio.shield(asking)
        except asyncio.CancelledError:
            await self.holders.finish(revoke, WITHDRAWAL_WAIT, is_awaited=False)
            raise

    async def _withdraw(self, node: int, id: str, asking: asyncio.Task[Answer]) -> None:
        """Asks the node to answer now. The withdrawal can overtake the request, so it is repeated."""
        request, pause = Request("DELETE", f"/v1/waits/{id}"), 0.01
        with suppress(TimeoutError):
            async with asyncio.timeout(RELEASE_MAX):
                while not asking.done():
                    with suppress(FolkmootError):
                        await self.send(node, request, is_urgent=True)
                    await asyncio.wait([asking], timeout=(pause := 2 * pause))

    async def _answers(self, node: int) -> bool:
        try:
            await self.send(node, PROBE, timeout=PROBE_TIMEOUT, is_urgent=True)
        except FolkmootError as error:
            return isinstance(error, Refused) and error.status < 500
        return True

    async def _until_hung(self, node: int) -> None:
        check = self._checks[node]
        while True:
            async with check.lock:
                if time.monotonic() - check.ended >= SILENCE_MAX:
                    check.hangs = not await self._answers(node) and await self.any_answers(node)
                    check.ended = time.monotonic()
                if check.hangs:
                    return
            await asyncio.sleep(SILENCE_MAX)
