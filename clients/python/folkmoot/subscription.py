"""Subscriptions. Each has its own WebSocket, so a slow reader never delays another subscription."""

import hashlib
import json
import zlib
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import Any

from websockets.client import ClientProtocol
from websockets.exceptions import PayloadTooBig
from websockets.frames import Frame, Opcode
from websockets.protocol import State
from websockets.uri import parse_uri

from . import marks
from .documents import Document
from .drivers import Driver, Flag
from .errors import FolkmootError, Refused, Unavailable, is_temporary, refusal
from .nodes import Nodes
from .owners import secret_file, secret_headers
from .target import base_of
from .wire import CONNECT_TIMEOUT, GZIP, SILENCE_MAX, Broken, Connection, Hung

# A node sends an error in place of a larger event.
EVENT_BYTES_MAX = 16 << 20


@dataclass(frozen=True)
class Enter:
    """A document is now part of the subscription."""

    document: Document


@dataclass(frozen=True)
class Update:
    """A document has changed."""

    document: Document


@dataclass(frozen=True)
class Leave:
    """A document was deleted, or no longer matches the filter."""

    id: str


@dataclass(frozen=True)
class Synced:
    """You now have all documents, from one state. It comes again with `marks`, or if a node could not resume."""


Change = Enter | Update | Leave | Synced


async def changes(source: AsyncGenerator[dict[str, Any], None]) -> AsyncGenerator[Change, None]:
    view = _View()
    async with aclosing(source):
        async for event in source:
            for change in view.apply(event):
                yield change


class _View:
    """The documents that the caller has. After a gap, the node sends all again, and the caller gets the changes."""

    def __init__(self) -> None:
        self._hashes: dict[str, bytes] = {}
        self._unconfirmed: set[str] = set()

    def apply(self, event: dict[str, Any]) -> Iterator[Change]:
        match event["event"]:
            case "gap":
                self._unconfirmed = set(self._hashes)
            case "enter" | "update":
                document = Document.of(event)
                text = json.dumps([document.fields, document.siblings, document.expired_fields], sort_keys=True)
                before, now = self._hashes.get(document.id), hashlib.sha256(text.encode()).digest()
                self._hashes[document.id] = now
                self._unconfirmed.discard(document.id)
                if before != now:
                    yield Enter(document) if before is None else Update(document)
            case "leave":
                yield from self._leave(event["id"])
            case "synced":
                for id in sorted(self._unconfirmed):
                    yield from self._leave(id)
                yield Synced()

    def _leave(self, id: str) -> Iterator[Change]:
        self._unconfirmed.discard(id)
        if self._hashes.pop(id, None):
            yield Leave(id)


async def events(nodes: Nodes, options: Mapping[str, Any]) -> AsyncGenerator[dict[str, Any], None]:
    session = nodes.session
    node, retry, position = nodes.current, nodes.retry(session), options.get("since")
    while not nodes.closed:
        is_subscribed = False
        clock = session.clock
        subscribe: dict[str, Any] = {"deltas": True, "gzip": True, **options}
        subscribe |= {"type": "subscribe", "sub": "s", "since": position, "clock": clock}
        try:
            async with aclosing(_frames(nodes, node, subscribe)) as frames:
                async for frame in frames:
                    if frame["type"] == "subscribed":
                        is_subscribed = True
                        retry.on_caught_up()
                    elif frame["type"] == "event":
                        position = frame["position"]
                        # The clock of an event covers that of the event before it.
                        session.advance(frame.get("clock"), clock)
                        clock = frame.get("clock", clock)
                        yield frame
        except FolkmootError as error:
            if nodes.closed:
                return
            if not is_temporary(error):
                raise
            if is_subscribed and not isinstance(error, Refused) and not isinstance(error.__cause__, Hung):
                # Only the same node can resume without sending all documents again.
                retry = nodes.retry(session)
                await retry.pause(error)
            else:
                node = (node + 1) % len(nodes.urls)
                await retry.after(error)


async def _frames(nodes: Nodes, node: int, subscribe: dict[str, Any]) -> AsyncGenerator[dict[str, Any], None]:
    """The frames of one connection. An event is acknowledged when the caller asks for the next frame."""
    await nodes.trust.prepare(nodes.urls[node], nodes.timeout)
    connection = await nodes.reach(node, partial(nodes.connections.open, timeout=nodes.timeout))
    url, texts, pieces = base_of(nodes.urls[node]), dict[str, bytes](), list[Frame]()
    socket = ClientProtocol(parse_uri(f"ws{url.removeprefix('http')}/v1/ws"), max_size=EVENT_BYTES_MAX)
    (request := socket.connect()).headers.update(secret_headers(secret_file(url)) | nodes.headers)
    if locks := marks.header_of(marks.inherited() + marks.current()):
        request.headers[marks.HEADER] = locks
    socket.send_request(request)
    heartbeat = _Heartbeat(nodes.driver, connection, socket)
    try:
        nodes.connections.busy.add(connection)
        while not nodes.closed:
            for event in await _receive(connection, socket, nodes, node):
                reply = None
                if not isinstance(event, Frame):
                    if event.status_code != 101:
                        raise refusal(event.status_code, bytes(event.body or b""))
                    reply = {name: value for name, value in subscribe.items() if value is not None}
                elif event.opcode <= Opcode.BINARY and (pieces := [*pieces, event])[-1].fin and not nodes.closed:
                    frame, pieces = _decode(pieces, texts), []
                    if frame["type"] == "error":
                        raise refusal(frame["problem"]["status"], json.dumps(frame["problem"]).encode())
                    if frame["type"] == "hello":
                        heartbeat.start(frame["timeout_ms"] / 1000 / 4)
                    heartbeat.lend_connection()
                    yield frame
                    await heartbeat.take_connection()
                    reply = {"type": "ack", "seq": frame["seq"]} if frame["type"] == "event" else None
                if reply and socket.state is State.OPEN:
                    socket.send_text(json.dumps(reply).encode())
                    connection.send(b"".join(socket.data_to_send()))
    except (Broken, KeyError, ValueError, zlib.error) as error:
        raise Unavailable(f"the connection to {nodes.urls[node]} broke: {error}") from error
    finally:
        heartbeat.stop()
        nodes.connections.busy.discard(connection)
        connection.close()


class _Heartbeat:
    """Keeps a connection open while the caller works on an event, and so answers no ping.

    It sends pongs, to which the node does not reply (RFC 6455, section 5.5.3).
    """

    def __init__(self, driver: Driver, connection: Connection, socket: ClientProtocol) -> None:
        self._driver = driver
        self._connection = connection
        self._socket = socket
        self._stopped = Flag[None]()
        # It has one element while nobody uses the connection. A mutex could deadlock a signal handler.
        self._turn = list[None]()

    def start(self, interval: float) -> None:
        # An exit handler cannot start a thread. Its subscription then resumes after a long pause.
        with suppress(Unavailable):
            self._driver.spawn(partial(self._run, interval), is_lasting=True)

    def stop(self) -> None:
        self._stopped.set()

    def lend_connection(self) -> None:
        self._turn.append(None)

    async def take_connection(self) -> None:
        while not self._try_take_connection():
            await self._driver.wait(seconds=0.001)

    def _try_take_connection(self) -> bool:
        try:
            self._turn.pop()
        except IndexError:
            return False
        return True

    async def _run(self, interval: float) -> None:
        while not await self._driver.wait(self._stopped, seconds=interval):
            if self._try_take_connection():
                try:
                    self._socket.send_pong(b"")
                    self._connection.send(b"".join(self._socket.data_to_send()))
                finally:
                    self.lend_connection()


async def _receive(connection: Connection, socket: ClientProtocol, nodes: Nodes, node: int) -> list[Any]:
    """Waits for the answer to the handshake, or for frames. Pings a node that is silent for half of `timeout`."""
    is_last, timeout = socket.state is State.CONNECTING, nodes.timeout
    deadline = monotonic() + (min(CONNECT_TIMEOUT, timeout) if is_last else timeout / 2)
    while not (events := socket.events_received()):
        # A new connection would fail at the same event.
        if isinstance(socket.parser_exc, PayloadTooBig):
            detail = "a document is too large for a subscription: make it smaller, or filter it out"
            raise Refused(413, {"type": "urn:folkmoot:problem:body-too-large", "detail": detail})
        if socket.handshake_exc or socket.state > State.OPEN:
            raise Broken(socket.handshake_exc or socket.close_rcvd or "it was closed")
        if unsent := b"".join(socket.data_to_send()):
            connection.send(unsent)
        if (data := await connection.receive(min(deadline - monotonic(), SILENCE_MAX / 2))) is not None:
            socket.receive_data(data) if data else socket.receive_eof()
            deadline = monotonic() + timeout / 2
        elif len(nodes.urls) > 1 and nodes.hangs(node):
            raise Hung("it hangs, and another node runs")
        elif monotonic() >= deadline:
            if is_last:
                raise Broken("the node is silent")
            socket.send_ping(b"")
            is_last, deadline = True, monotonic() + timeout / 2
    return events


def _decode(pieces: list[Frame], texts: dict[str, bytes]) -> dict[str, Any]:
    """Rebuilds the whole frame. `texts` has the documents that deltas refer to. The node limits their size."""
    message = b"".join(it.data for it in pieces)
    if pieces[0].opcode is Opcode.BINARY:
        message = zlib.decompressobj(GZIP).decompress(message, EVENT_BYTES_MAX)
    frame: dict[str, Any] = json.loads(message)
    if delta := frame.pop("delta", None):
        if parts := delta["parts"]:
            name = f"{frame['collection']}/{frame['id']}"
            texts[name] = b"".join(it.encode() if isinstance(it, str) else texts[name][it[0] : it[1]] for it in parts)
            frame |= json.loads(texts[name])
        for name in delta["forget"]:
            texts.pop(name, None)
    if "fields" in frame:
        # A node of 0.5 sends none, and a missing ETag must not pass for no condition.
        frame.setdefault("etag", "")
    return frame
