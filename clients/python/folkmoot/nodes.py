"""Sends requests to the nodes, and moves to the next node after a failure."""

import asyncio
import json
import math
import re
import ssl
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote, urlencode

import httpx
from websockets.asyncio.client import ClientConnection

from .connections import Connections
from .errors import FolkmootError, OutcomeUnknown, Refused, Unavailable, Untrusted, is_crowded, is_temporary
from .retry import Backoff, Retry, Session
from .shutdown import Holders
from .target import Target, base_of
from .trust import Trust

CLOCK = "folkmoot-clock"
CONNECT_TIMEOUT = 3.0
# After this many seconds without an answer, the client checks that the node still runs.
SILENCE_MAX = 1.0
# The time limit of that check. Even a busy node answers it at once.
PROBE_TIMEOUT = 2.0
# A POST to these paths changes nothing.
SEARCHES = ("/v1/nearest/", "/v1/knowledge/similar")
_ENCODER = json.JSONEncoder(allow_nan=False, separators=(",", ":"))


@dataclass(frozen=True)
class Request:
    method: str
    path: str
    body: bytes = b""
    headers: Mapping[str, str] = field(default_factory=dict)

    @staticmethod
    def of(
        method: str,
        path: str,
        body: Any = None,
        params: Mapping[str, Any] | None = None,
        headers: Mapping[str, str] | None = None,
    ) -> "Request":
        """Encodes the body now, so that each repeat has the same bytes. Leaves out parameters that are None."""
        if not path.startswith("/") or {".", ".."} & set(path.split("/")):
            raise ValueError(f"a path must start with a slash, and cannot have `.` or `..` between slashes: {path!r}")
        given = {name: value for name, value in (params or {}).items() if value is not None}
        texts = {name: value if isinstance(value, str) else json.dumps(value) for name, value in given.items()}
        path += f"?{urlencode(texts, quote_via=quote)}" if texts else ""
        named = {name.lower(): value for name, value in (headers or {}).items()}
        if not all(re.fullmatch(r"[!-~]+: ([!-~]+( +[!-~]+)*)?", f"{name}: {value}") for name, value in named.items()):
            raise ValueError("a header can have only printable ASCII characters")
        if body is None:
            return Request(method.upper(), path, b"", named)
        return Request(method.upper(), path, encode(body), {"content-type": "application/json", **named})


@dataclass(frozen=True)
class Answer:
    body: Any
    headers: Mapping[str, str]


@dataclass
class _Check:
    """The last check of one node. All waiting requests share it."""

    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    ended: float = -math.inf
    hangs: bool = False


class Nodes:
    def __init__(self, target: Target, backoff: Backoff, timeout: float) -> None:
        self.target, self.urls = target, target.urls
        self.current = 0
        self.timeout = timeout
        self.headers = {"authorization": f"Bearer {target.token}"} if target.token else {}
        self.trust = Trust(target)
        self.sockets: set[ClientConnection] = set()
        self.holders = Holders()
        self._backoff, self._closed = backoff, asyncio.Event()
        self._connections = Connections(self.trust.context, self.headers)
        self._checks = [_Check() for _ in self.urls]

    @property
    def is_closed(self) -> bool:
        return self._closed.is_set()

    def retry(self, session: Session | None = None) -> Retry:
        return Retry(self._backoff, len(self.urls), self._closed, session)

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
        """One attempt at one node. A request about a lease is urgent: it does not wait behind other requests."""
        url, headers = self.urls[node], {**request.headers, **({} if clock is None else {CLOCK: clock})}
        if self.is_closed:
            raise Unavailable("the client is closed")
        timeout = timeout or self.timeout
        limits = httpx.Timeout(timeout, connect=min(timeout, CONNECT_TIMEOUT))
        await self.trust.prepare(url, min(timeout, CONNECT_TIMEOUT))
        try:
            async with self._connections.lend(url, timeout, is_urgent) as http:
                response = await http.request(
                    request.method, base_of(url) + request.path, content=request.body, headers=headers, timeout=limits
                )
        except (httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout) as error:
            raise unreachable(url, error) from error
        except (httpx.RequestError, OSError) as error:
            raise OutcomeUnknown(f"{url} did not answer: {error!r}") from error
        if not response.is_success:
            raise refusal(response.status_code, response.content)
        try:
            is_json = response.headers.get("content-type", "").startswith("application/json")
            return Answer(response.json() if is_json else response.text or None, response.headers)
        except ValueError as error:
            raise OutcomeUnknown(f"{url} answered with malformed JSON") from error

    async def send_watched(self, node: int, request: Request, clock: str | None) -> Answer:
        """Like `send`, but ends early if this node hangs while another node answers."""
        if len(self.urls) == 1:
            return await self.send(node, request, clock)
        try:
            async with asyncio.timeout(None) as limit:
                watcher = asyncio.create_task(self._end_if_hung(node, limit))
                try:
                    return await self.send(node, request, clock)
                finally:
                    watcher.cancel()
        except TimeoutError:
            raise OutcomeUnknown(f"{self.urls[node]} has stopped answering") from None

    async def ask(self, request: Request, session: Session, stays_if_crowded: bool = False) -> Answer:
        """Tries each node, without a pause. Only a read is repeated after a node may have received it."""
        node, reads = self.current, request.method == "GET" or request.path.startswith(SEARCHES)
        failures: list[FolkmootError] = []
        # Allow one extra attempt, because the first may fail on an idle connection that is broken.
        for _ in range(len(self.urls) + 1):
            try:
                answer = await self.send_watched(node, request, session.clock)
            except FolkmootError as error:
                if not is_temporary(error) or (stays_if_crowded and is_crowded(error)):
                    raise
                failures.append(error)
                node, last = self.leave(node), error
                if isinstance(error, OutcomeUnknown) and not reads:
                    raise
            else:
                session.succeeded()
                return answer
        if session.forgets_clock_after(failures):
            return await self.ask(request, session, stays_if_crowded)
        raise Unavailable(str(last)) if isinstance(last, OutcomeUnknown) else last

    async def insist(
        self, request: Request, timeout: float, total: float | None = None, pause_max: float = math.inf
    ) -> Any:
        """Repeats a request about a task or a lock at any node, until it gets a final answer. It must be repeatable."""
        node, retry = self.current, self.retry()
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
        await self._connections.close()
        await asyncio.gather(*(socket.close() for socket in self.sockets))

    async def _answers(self, node: int) -> bool:
        try:
            await self.send(node, Request("GET", "/healthz"), timeout=PROBE_TIMEOUT, is_urgent=True)
        except FolkmootError as error:
            return isinstance(error, Refused) and error.status < 500
        return True

    async def _end_if_hung(self, node: int, limit: asyncio.Timeout) -> None:
        check = self._checks[node]
        while True:
            await asyncio.sleep(SILENCE_MAX)
            async with check.lock:
                if time.monotonic() - check.ended >= SILENCE_MAX:
                    check.hangs = not await self._answers(node) and await self.any_answers(node)
                    check.ended = time.monotonic()
                if check.hangs:
                    return limit.reschedule(0)


def encode(body: Any) -> bytes:
    return _ENCODER.encode(body).encode()


def segment(name: str) -> str:
    """Encodes a name as one part of a path."""
    if not name:
        raise ValueError("a name is empty")
    return quote(name, safe="")


def refusal(status: int, body: bytes) -> FolkmootError:
    try:
        problem = dict(json.loads(body))
    except (ValueError, TypeError):
        problem = {"detail": body[:200].decode(errors="replace")}
    refused = Refused(status, problem)
    # A node answers 503 only before it changes anything. The 503 of a proxy has no code, and proves nothing.
    if status < 500 or (status == 503 and refused.code):
        return refused
    unknown = OutcomeUnknown(str(refused))
    unknown.__cause__ = refused
    return unknown


def unreachable(url: str, error: BaseException) -> Unavailable:
    cause: BaseException | None = error
    while cause and not isinstance(cause, ssl.SSLCertVerificationError):
        cause = cause.__cause__ or cause.__context__
    if cause:
        return Untrusted(f"cannot trust {url}: {cause}. Use a new client string from `folkmoot token create`")
    return Unavailable(f"cannot reach {url}: {str(error) or type(error).__name__}")
