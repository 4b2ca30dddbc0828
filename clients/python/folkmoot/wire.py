"""One HTTP/1.1 connection, for an event loop or for a thread that blocks. llhttp parses the answers.

Complete HTTP libraries cost several times as much CPU time: see docs/internals/decisions.md.
"""

import asyncio
import select
import socket
import ssl
import zlib
from collections.abc import Callable, Coroutine
from contextlib import suppress
from time import monotonic
from typing import Any, NamedTuple, Self, cast
from urllib.parse import urlsplit

from httptools import HttpParserError, HttpParserUpgrade, HttpResponseParser

from .runner import submit
from .target import base_of, socket_of

# After this many seconds without an answer, the client checks that the node still runs.
SILENCE_MAX = 1.0
# A thread that blocks looks this often for the result of that check, in seconds.
LOOK = 0.05
# A proxy may close an idle connection just when a request is on its way. So it is reused only for this many seconds.
IDLE_TIME_MAX = 5.0
READ_BYTES = 32 << 10
ANSWER_BYTES_MAX = 1 << 30
GZIP = 16 + zlib.MAX_WBITS

# Returns if the node hangs.
Watch = Callable[[], Coroutine[Any, Any, None]]


class Broken(Exception):
    """No complete answer came. The node may have received the request."""


class Response(NamedTuple):
    status: int
    headers: dict[str, str]
    body: bytes


class _Reader:
    """Collects one answer after the other. The parser calls the methods `on_*`."""

    def __init__(self, bytes_max: int) -> None:
        self._parser, self._bytes_max = HttpResponseParser(self), bytes_max
        self.is_reusable = False
        self._begin(b"")

    def _begin(self, message: bytes) -> None:
        self._response: Response | None = None
        self._headers: dict[str, str] = {}
        self._pieces: list[bytes] = []
        self._status = self._bytes = 0
        self._is_head, self._used_at, self.is_reusable = message[:5] == b"HEAD ", monotonic(), False

    def _feed(self, data: bytes | memoryview) -> None:
        """Empty `data` means that the connection has ended."""
        self._bytes += len(data)
        if self._bytes > self._bytes_max:
            raise Broken(f"the answer has more than {self._bytes_max} bytes")
        try:
            if data:
                self._parser.feed_data(data)
            elif self._status >= 200 and not {"content-length", "transfer-encoding"} & self._headers.keys():
                self._complete()
            else:
                raise Broken("the connection was closed")
        except (HttpParserError, HttpParserUpgrade, zlib.error) as error:
            # The parser wraps each exception of a callback, also that of a signal handler.
            if (inner := error.__context__) and not isinstance(inner, zlib.error) and "callback" in str(error).lower():
                raise inner from None
            raise Broken(f"the answer is not valid HTTP: {error}") from error

    def on_header(self, name: bytes, value: bytes) -> None:
        self._headers[name.decode("latin-1").lower()] = value.decode("latin-1")

    def on_headers_complete(self) -> None:
        self._status = self._parser.get_status_code()
        if self._is_head and self._status >= 200:
            self._complete()

    def on_body(self, piece: bytes) -> None:
        self._pieces.append(piece)

    def on_message_complete(self) -> None:
        if self._status < 200:
            self._headers = {}
        elif not self._response:
            self._complete()
            self.is_reusable = self._parser.should_keep_alive()

    def _complete(self) -> None:
        body = b"".join(self._pieces)
        if body and self._headers.get("content-encoding") == "gzip":
            body = (unpacker := zlib.decompressobj(GZIP)).decompress(body, self._bytes_max)
            if not unpacker.eof:
                raise zlib.error("the compressed body is incomplete or too large")
        self._response, self._pieces = Response(self._status, self._headers, body), []


class AsyncConnection(_Reader, asyncio.BufferedProtocol):
    def __init__(self, bytes_max: int) -> None:
        super().__init__(bytes_max)
        self._buffer, self._loop = memoryview(bytearray(READ_BYTES)), asyncio.get_running_loop()
        self._waiter: asyncio.Future[Response] | None = None

    @classmethod
    async def open(cls, url: str, tls: ssl.SSLContext, timeout: float, bytes_max: int = ANSWER_BYTES_MAX) -> Self:
        loop, connection = asyncio.get_running_loop(), cls(bytes_max)
        async with asyncio.timeout(timeout):
            if path := socket_of(url):
                await loop.create_unix_connection(lambda: connection, path)
            else:
                host, port, is_tls = _address(url)
                await loop.create_connection(lambda: connection, host, port, ssl=tls if is_tls else None)
        return connection

    def is_fresh(self) -> bool:
        if not self.is_reusable or self._transport.is_closing() or monotonic() - self._used_at >= IDLE_TIME_MAX:
            return False
        # A busy event loop has not seen yet that the other side has closed the connection.
        return not _is_ready(self._transport.get_extra_info("socket").fileno(), False, 0)

    async def exchange(self, message: bytes, timeout: float, watch: Watch | None = None) -> Response:
        if self._transport.is_closing():
            raise Broken("the connection was closed")
        self._begin(message)
        self._waiter = self._loop.create_future()
        self._transport.write(message)
        self._alarms: list[asyncio.Handle | asyncio.Task[None]]
        self._alarms = [self._loop.call_later(min(timeout, SILENCE_MAX), self._on_silence, timeout, watch)]
        try:
            return await self._waiter
        finally:
            for alarm in self._alarms:
                alarm.cancel()

    def close(self) -> None:
        # The event loop may be closed. The garbage collector then closes the socket.
        with suppress(RuntimeError):
            self._transport.abort()

    interrupt = close

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def get_buffer(self, size: int) -> memoryview:
        return self._buffer

    def buffer_updated(self, size: int) -> None:
        if not self._waiter or self._waiter.done():
            return self._fail("nobody has asked")
        try:
            self._feed(self._buffer[:size])
        except Broken as error:
            return self._fail(str(error))
        if self._response:
            # A node can refuse a request before it has read the body.
            self.is_reusable &= not self._transport.get_write_buffer_size()
            self._waiter.set_result(self._response)

    def eof_received(self) -> None:
        self.buffer_updated(0)
        self.is_reusable = False

    def connection_lost(self, error: Exception | None) -> None:
        self._fail(str(error or "the connection was closed"))

    def _on_silence(self, timeout: float, watch: Watch | None) -> None:
        self._alarms.append(self._loop.call_later(timeout - SILENCE_MAX, self._fail, _late(timeout)))
        if watch:
            self._alarms.append(self._loop.create_task(self._fail_after(watch)))

    async def _fail_after(self, watch: Watch) -> None:
        await watch()
        self._fail(_HANGS)

    def _fail(self, cause: str) -> None:
        self.is_reusable = False
        if self._waiter and not self._waiter.done():
            self._waiter.set_exception(Broken(cause))


class BlockingConnection(_Reader):
    """An error of a socket has an `errno`. Any other `OSError` comes from a signal handler, and passes through."""

    def __init__(self, url: str, tls: ssl.SSLContext, timeout: float) -> None:
        super().__init__(ANSWER_BYTES_MAX)
        path, (host, port, is_tls) = socket_of(url), _address(url)
        self._socket = socket.socket(socket.AF_UNIX) if path else socket.create_connection((host, port), timeout)
        try:
            if path:
                self._socket.settimeout(timeout)
                self._socket.connect(path)
            else:
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            if is_tls:
                self._socket = tls.wrap_socket(self._socket, server_hostname=host)
            self._socket.setblocking(False)
        except BaseException:
            self._socket.close()
            raise

    def is_fresh(self) -> bool:
        return monotonic() - self._used_at < IDLE_TIME_MAX and not _is_ready(self._socket.fileno(), False, 0)

    def exchange(self, message: bytes, timeout: float, watch: Watch | None) -> Response:
        self._begin(message)
        unsent, watcher = self._send(memoryview(message)), None
        try:
            while not self._response:
                if (left := self._used_at + timeout - monotonic()) <= 0:
                    raise Broken(_late(timeout))
                if _is_ready(self._socket.fileno(), bool(unsent), min(left, LOOK if watcher else SILENCE_MAX)):
                    self._receive()
                    unsent = self._send(unsent) if unsent and not self._response else unsent
                elif watcher and watcher.done():
                    raise Broken(_HANGS)
                elif watch and not watcher:
                    watcher = submit(watch)
        finally:
            if watcher:
                watcher.cancel()
        self.is_reusable &= not unsent
        return self._response

    def close(self) -> None:
        self._socket.close()

    def interrupt(self) -> None:
        """Wakes the thread that waits in `exchange`."""
        with suppress(OSError):
            socket.socket.shutdown(self._socket, socket.SHUT_RDWR)

    def _send(self, unsent: memoryview) -> memoryview:
        try:
            return unsent[self._socket.send(unsent) :]
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return unsent
        except OSError as error:
            if error.errno is None:
                raise
            # The node may have refused the request, and closed the connection. Its answer can still be read.
            return unsent[:0]

    def _receive(self) -> None:
        # One read takes a whole record of TLS, so nothing stays behind in its buffer.
        try:
            data = self._socket.recv(READ_BYTES)
        except (BlockingIOError, ssl.SSLWantReadError, ssl.SSLWantWriteError):
            return
        except OSError as error:
            if error.errno is None:
                raise
            raise Broken(str(error)) from error
        self._feed(data)


_HANGS = "it hangs, and another node runs"


def _is_ready(file: int, sends: bool, seconds: float) -> bool:
    # Windows has only `select`. Elsewhere, `select` fails in a program with more than 1,024 open files.
    if not hasattr(select, "poll"):
        return any(select.select([file], [file] * sends, [], seconds))
    (poll := select.poll()).register(file, select.POLLIN | select.POLLOUT * sends)
    return bool(poll.poll(seconds * 1000))


def _late(timeout: float) -> str:
    return f"nothing came within {timeout:.3g} s"


def _address(url: str) -> tuple[str, int, bool]:
    """The host, the port, and whether the connection uses TLS."""
    parts = urlsplit(base_of(url))
    return parts.hostname or "", parts.port or (443 if parts.scheme == "https" else 80), parts.scheme == "https"
