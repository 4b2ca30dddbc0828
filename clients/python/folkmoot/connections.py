"""The HTTP connections of a client."""

import ssl
from collections import defaultdict
from collections.abc import Callable, Mapping
from urllib.parse import quote, urlsplit

from .drivers import Driver, interrupt
from .errors import Unavailable
from .owners import secret_file, secret_headers
from .request import Request
from .target import base_of, is_local
from .wire import Connection, Response

# At most this many ordinary requests run at once, and at most this many connections to each node stay open.
RUNNING_MAX = 100


class Endpoint:
    """Turns requests into the bytes for one node."""

    def __init__(self, url: str, headers: Mapping[str, str]) -> None:
        parts = urlsplit(base_of(url))
        host = parts.netloc if parts.netloc.isascii() else parts.netloc.encode("idna").decode()
        self.url, self._prefix = url, quote(parts.path, safe="/%")
        # On this host, compression would only cost time.
        self._headers = {"host": host, "accept-encoding": "identity" if is_local(url) else "gzip", **headers}
        self._lines, self._secret = _lines(self._headers), None if "authorization" in headers else secret_file(url)

    def message(self, request: Request, clock: str | None = None) -> bytes:
        head, headers = f"{request.method} {self._prefix}{request.path} HTTP/1.1\r\n", request.headers
        if self._secret:
            headers = {**secret_headers(self._secret), **headers}
        if self._headers.keys().isdisjoint(headers):
            head += self._lines + _lines(headers) if headers else self._lines
        else:
            head += _lines(self._headers | headers)
        if clock is not None:
            head += f"folkmoot-clock: {clock}\r\n"
        if request.body or request.method != "GET":
            head += f"content-length: {len(request.body)}\r\n"
        return f"{head}\r\n".encode() + request.body


class Connections:
    """Lends each request a connection of its own. Any thread can call `exchange`."""

    def __init__(self, driver: Driver, tls: ssl.SSLContext, is_default: bool = False) -> None:
        self._driver, self._tls, self._is_default, self._is_closed = driver, tls, is_default, False
        self.busy, self.idle = set[Connection](), defaultdict[str, list[Connection]](list)

    async def open(self, url: str, timeout: float) -> Connection:
        return await Connection.open(self._driver, url, self._tls, timeout, is_default=self._is_default)

    async def exchange(self, message: bytes, timeout: float, hangs: Callable[[], bool] | None, url: str) -> Response:
        connection = _take(idle := self.idle[url]) or await self.open(url, timeout)
        try:
            self.busy.add(connection)
            if self._is_closed:
                raise Unavailable("the client is closed")
            return await connection.exchange(message, timeout, hangs)
        finally:
            self.busy.discard(connection)
            if connection.is_reusable and len(idle) < RUNNING_MAX and not self._is_closed:
                idle.append(connection)
            else:
                connection.close()

    def close(self) -> None:
        self._is_closed = True
        for connection in self.busy.copy():
            interrupt(connection.link)
        for idle in self.idle.copy().values():
            while unused := _take(idle):
                unused.close()


def _lines(headers: dict[str, str]) -> str:
    return "\r\n".join(map(": ".join, headers.items())) + "\r\n"


def _take(idle: list[Connection]) -> Connection | None:
    """Returns the newest connection that still works, or None."""
    while True:
        try:
            connection = idle.pop()
        except IndexError:
            return None
        if connection.is_fresh():
            return connection
        connection.close()
