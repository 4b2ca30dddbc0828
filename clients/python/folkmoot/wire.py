"""One connection to a node. llhttp parses the answers.

Complete HTTP libraries cost several times as much CPU time: see docs/internals/decisions.md.
"""

import os
import socket
import ssl
import zlib
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any
from urllib.parse import urlsplit

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from .drivers import Driver, is_ready
from .errors import unreachable
from .owners import check_owner
from .target import base_of, socket_of

CONNECT_TIMEOUT = 3.0
# After this many seconds without an answer, the client checks that the node still runs.
SILENCE_MAX = 1.0
# A request looks this often for the result of that check, in seconds.
LOOK = 0.25
# A proxy may close an idle connection just when a request is on its way. So it is reused only for this many seconds.
IDLE_TIME_MAX = 5.0
# One read takes a whole record of TLS, so nothing stays behind in its buffer.
READ_BYTES = 32 << 10
ANSWER_BYTES_MAX = 1 << 30
GZIP = 16 + zlib.MAX_WBITS
_NOT_YET = (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError)
# The client reads no other headers.
_HEADERS = {it.encode(): it for it in ("content-type", "content-encoding", "etag", "folkmoot-clock")}
_LENGTHS = {b"content-length", b"transfer-encoding"}

# The status, the headers and the body.
Response = tuple[int, dict[str, str], bytes]


class Broken(Exception):
    """No complete answer came. The node may have received the request."""


class Late(Broken, TimeoutError):
    """The time for the answer is up."""


class Hung(Broken):
    """The node is frozen."""


class _Reader:
    """Collects one answer after the other. The parser calls the methods `on_*`."""

    def __init__(self, bytes_max: int) -> None:
        self._headers, self._pieces, self._bytes_max = dict[bytes, bytes](), list[bytes](), bytes_max
        self.on_header, self.on_body = self._headers.__setitem__, self._pieces.append
        self._parser = HttpResponseParser(self)

    def begin(self, message: bytes) -> None:
        self.response: Response | None = None
        self._status = self._bytes = 0
        self._is_head, self.used_at, self.is_reusable = message[:5] == b"HEAD ", monotonic(), False

    def feed(self, data: bytes) -> None:
        """Empty `data` means that the connection has ended."""
        self._bytes += len(data)
        if self._bytes > self._bytes_max:
            raise Broken(f"the answer has more than {self._bytes_max} bytes")
        try:
            if data:
                self._parser.feed_data(data)
            elif self._status >= 200 and _LENGTHS.isdisjoint(map(bytes.lower, self._headers)):
                self._complete()
            else:
                raise Broken("the connection was closed")
        except (HttpParserError, HttpParserUpgrade, zlib.error) as error:
            # The parser wraps each exception of a callback, also that of a signal handler.
            if (inner := error.__context__) and not isinstance(inner, zlib.error) and "callback" in str(error).lower():
                raise inner from None
            raise Broken(f"the answer is not valid HTTP: {error}") from error

    def on_headers_complete(self) -> None:
        self._status = self._parser.get_status_code()
        if self._is_head and self._status >= 200:
            self._complete()

    def on_message_complete(self) -> None:
        if self._status >= 200 and not self.response:
            self._complete()
            self.is_reusable = self._parser.should_keep_alive()
        self._headers.clear()
        self._pieces.clear()

    def _complete(self) -> None:
        body, headers = b"".join(self._pieces), {}
        for name, value in self._headers.items():
            if (name := name.lower()) in _HEADERS:
                headers[_HEADERS[name]] = value.decode("latin-1")
        if body and headers.get("content-encoding") == "gzip":
            body = (unpacker := zlib.decompressobj(GZIP)).decompress(body, self._bytes_max)
            if not unpacker.eof:
                raise zlib.error("the compressed body is incomplete or too large")
        self.response = self._status, headers, body


class Connection:
    """An error of a socket has an `errno`. Any other `OSError` comes from a signal handler, and passes through."""

    def __init__(self, driver: Driver, link: socket.socket, bytes_max: int) -> None:
        self.link, self._driver, self._reader = link, driver, _Reader(bytes_max)
        self._unsent: bytes | memoryview = b""
        self.is_reusable = False

    @staticmethod
    async def open(
        driver: Driver,
        url: str,
        tls: ssl.SSLContext,
        timeout: float,
        bytes_max: int = ANSWER_BYTES_MAX,
        is_default: bool = False,
    ) -> "Connection":
        parts = urlsplit(base_of(url))
        failure: OSError = TimeoutError("timed out")
        with driver.until(seconds=(timeout := min(timeout, CONNECT_TIMEOUT))):
            for family, address in (addresses := await _addresses(driver, url)):
                try:
                    with driver.until(seconds=timeout / min(len(addresses), 2)):
                        connection = Connection(driver, socket.socket(family), bytes_max)
                        await connection._connect(address, tls if parts.scheme == "https" else None, parts.hostname)
                        if is_default:
                            connection._check_owner(url)
                        return connection
                except OSError as error:
                    if error.errno is None:
                        raise
                    failure = failure if isinstance(failure, ssl.SSLError) else error
        raise unreachable(url, failure) from failure

    def is_fresh(self) -> bool:
        return monotonic() - self._reader.used_at < IDLE_TIME_MAX and not is_ready(self.link, False, 0)

    async def exchange(self, message: bytes, timeout: float, hangs: Callable[[], bool] | None = None) -> Response:
        self.is_reusable, reader, step = False, self._reader, SILENCE_MAX
        reader.begin(message)
        self.send(message)
        while not reader.response:
            left = reader.used_at + timeout - monotonic()
            if (data := await self.receive(left if left < step else step)) is not None:
                reader.feed(data)
            elif hangs and monotonic() - reader.used_at >= SILENCE_MAX:
                step = LOOK
                if hangs():
                    raise Hung("it hangs, and another node runs")
            if left <= 0 and not reader.response:
                raise Late(f"nothing came within {timeout:.3g} s")
        # A node can refuse a request before it has read the body.
        self.is_reusable = reader.is_reusable and not self._unsent
        return reader.response

    def send(self, data: bytes) -> None:
        """Sends what fits at once. `receive` sends the rest."""
        if data:
            self._unsent = bytes(self._unsent) + data if self._unsent else data
        try:
            count = self.link.send(self._unsent)
            self._unsent = memoryview(self._unsent)[count:] if count < len(self._unsent) else b""
        except _NOT_YET:
            pass
        except OSError as error:
            if error.errno is None:
                raise
            # The node may have refused the request, and closed the connection. Its answer can still be read.
            self._unsent = b""

    async def receive(self, seconds: float) -> bytes | None:
        """Returns None if nothing has come yet, and no bytes at the end of the connection."""
        if not await self._driver.ready(self.link, bool(self._unsent), seconds):
            return None
        try:
            return self.link.recv(READ_BYTES)
        except _NOT_YET:
            if self._unsent:
                self.send(b"")
            return None
        except OSError as error:
            if error.errno is None:
                raise
            raise Broken(str(error)) from error

    def close(self) -> None:
        self.link.close()

    __del__ = close

    def _check_owner(self, url: str) -> None:
        try:
            check_owner(self.link, url)
        except BaseException:
            self.close()
            raise

    async def _connect(self, address: Any, tls: ssl.SSLContext | None, host: str | None) -> None:
        try:
            self.link.setblocking(False)
            if isinstance(address, str):
                return self.link.connect(address)
            self.link.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            with suppress(BlockingIOError):
                self.link.connect(address)
            await self._driver.ready(self.link, True, 2 * CONNECT_TIMEOUT)
            if code := self.link.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                raise OSError(code, os.strerror(code))
            if tls:
                self.link = link = tls.wrap_socket(self.link, server_hostname=host, do_handshake_on_connect=False)
                while True:
                    try:
                        return link.do_handshake()
                    except _NOT_YET as error:
                        await self._driver.ready(link, isinstance(error, ssl.SSLWantWriteError), CONNECT_TIMEOUT)
        except BaseException:
            self.close()
            raise


async def _addresses(driver: Driver, url: str) -> list[tuple[int, Any]]:
    if path := socket_of(url):
        return [(socket.AF_UNIX, path)]
    parts = urlsplit(url)
    address = parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80)
    if address[0].replace(".", "").isdigit():
        return [(socket.AF_INET, address)]
    try:
        found = await driver.offload(lambda: socket.getaddrinfo(*address, type=socket.SOCK_STREAM))
    except (socket.gaierror, UnicodeError) as error:
        raise unreachable(url, error) from error
    return [(it[0], it[4]) for it in found]
