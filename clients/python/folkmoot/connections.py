"""The HTTP connections of a client."""

import asyncio
import ssl
from collections import defaultdict
from collections.abc import Mapping
from time import monotonic
from typing import Any
from urllib.parse import quote, urlsplit

from .errors import Unavailable, unreachable
from .request import Request
from .runner import mode, run
from .target import base_of, is_local
from .wire import AsyncConnection, BlockingConnection, Response, Watch

CONNECT_TIMEOUT = 3.0
# At most this many ordinary requests run at once in the event loop. Further requests wait for their turn.
RUNNING_MAX = 100
# The client keeps at most this many idle connections of each kind to each node.
IDLE_MAX = RUNNING_MAX

Connection = AsyncConnection | BlockingConnection


class Endpoint:
    """Turns requests into the bytes for one node."""

    def __init__(self, url: str, headers: Mapping[str, str]) -> None:
        parts = urlsplit(base_of(url))
        host = parts.netloc if parts.netloc.isascii() else parts.netloc.encode("idna").decode()
        self.url, self._prefix = url, quote(parts.path, safe="/%")
        # On this host, compression would only cost time.
        self._headers = {"host": host, "accept-encoding": "identity" if is_local(url) else "gzip", **headers}

    def message(self, request: Request, clock: str | None = None) -> bytes:
        head = f"{request.method} {self._prefix}{request.path} HTTP/1.1\r\n"
        for name, value in (self._headers | request.headers).items():
            head += f"{name}: {value}\r\n"
        if clock is not None:
            head += f"folkmoot-clock: {clock}\r\n"
        if request.body or request.method != "GET":
            head += f"content-length: {len(request.body)}\r\n"
        return f"{head}\r\n".encode() + request.body


class Connections:
    """Lends each request a connection of its own. Any thread can call `exchange`."""

    def __init__(self, tls: ssl.SSLContext) -> None:
        self._tls, self._places, self._is_closed = tls, asyncio.Semaphore(RUNNING_MAX), False
        self._busy = set[Connection]()
        # The key is the URL, and whether the connections block.
        self._idle = defaultdict[tuple[str, bool], list[Any]](list)

    async def exchange(
        self, url: str, message: bytes, timeout: float, watch: Watch | None, is_urgent: bool
    ) -> Response:
        """An urgent request does not wait for its turn. The number of workers and locks limits such requests."""
        if mode.is_direct:
            if len(self._busy) >= RUNNING_MAX:
                return run(lambda: self.exchange(url, message, timeout, watch, is_urgent))
            return self._exchange_directly(url, message, timeout, watch)
        if not is_urgent:
            await (self._enter(url, timeout) if self._places.locked() else self._places.acquire())
        try:
            idle = self._idle[url, False]
            connection: AsyncConnection = _take(idle) or await self._open(url, min(timeout, CONNECT_TIMEOUT))
            try:
                self._lend(connection)
                return await connection.exchange(message, timeout, watch)
            finally:
                self._take_back(connection, idle)
        finally:
            if not is_urgent:
                self._places.release()

    def close(self) -> None:
        self._is_closed = True
        for connection in list(self._busy):
            connection.interrupt()
        for idle in list(self._idle.values()):
            while connection := _take(idle):
                connection.close()

    def _exchange_directly(self, url: str, message: bytes, timeout: float, watch: Watch | None) -> Response:
        idle = self._idle[url, True]
        connection: BlockingConnection = _take(idle) or self._open_directly(url, min(timeout, CONNECT_TIMEOUT))
        try:
            self._lend(connection)
            return connection.exchange(message, timeout, watch)
        finally:
            self._take_back(connection, idle)

    async def _open(self, url: str, timeout: float) -> AsyncConnection:
        try:
            return await AsyncConnection.open(url, self._tls, timeout)
        except OSError as error:
            raise unreachable(url, error) from error

    def _open_directly(self, url: str, timeout: float) -> BlockingConnection:
        deadline = monotonic() + timeout
        try:
            return BlockingConnection(url, self._tls, timeout)
        except OSError as error:
            # A signal handler can raise a `TimeoutError` of its own.
            if isinstance(error, TimeoutError) and error.errno is None and monotonic() < deadline:
                raise
            raise unreachable(url, error) from error

    def _lend(self, connection: Connection) -> None:
        self._busy.add(connection)
        if self._is_closed:
            raise Unavailable("the client is closed")

    def _take_back(self, connection: Connection, idle: list[Any]) -> None:
        self._busy.discard(connection)
        if connection.is_reusable and len(idle) < IDLE_MAX and not self._is_closed:
            idle.append(connection)
        else:
            connection.close()

    async def _enter(self, url: str, timeout: float) -> None:
        try:
            async with asyncio.timeout(timeout):
                await self._places.acquire()
        except TimeoutError:
            raise Unavailable(f"cannot reach {url}: {RUNNING_MAX} other requests of this client still run") from None


def _take(idle: list[Any]) -> Any:
    """Returns the newest connection that still works, or None."""
    while True:
        try:
            connection = idle.pop()
        except IndexError:
            return None
        if connection.is_fresh():
            return connection
        connection.close()
