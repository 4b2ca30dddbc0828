"""Subscriptions. Each has its own WebSocket, so a slow reader never delays another subscription."""

import hashlib
import json
import zlib
from collections.abc import AsyncGenerator, Iterator, Mapping
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Any

from websockets.asyncio.client import ClientConnection, connect
from websockets.exceptions import ConnectionClosed, InvalidStatus, WebSocketException
from websockets.frames import CloseCode

from .connections import CONNECT_TIMEOUT
from .documents import Document
from .errors import FolkmootError, Refused, Unavailable, is_temporary, refusal, unreachable
from .nodes import Nodes
from .retry import Session
from .target import base_of, socket_of
from .wire import GZIP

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
    """You now have all documents. This event comes again if a node could not resume the subscription."""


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
                text = json.dumps([document.fields, document.siblings], sort_keys=True)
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


async def events(nodes: Nodes, session: Session, options: Mapping[str, Any]) -> AsyncGenerator[dict[str, Any], None]:
    node, retry, position = nodes.current, nodes.retry(session), options.get("since")
    while not nodes.is_closed:
        is_subscribed = False
        subscribe: dict[str, Any] = {"deltas": True, "gzip": True, **options}
        subscribe |= {"type": "subscribe", "sub": "s", "since": position, "clock": session.clock}
        try:
            async with aclosing(_frames(nodes, node, subscribe)) as frames:
                async for frame in frames:
                    if frame["type"] == "subscribed":
                        is_subscribed = True
                        session.succeeded()
                    elif frame["type"] == "event":
                        position = frame["position"]
                        session.succeeded(frame.get("clock"))
                        yield frame
        except FolkmootError as error:
            if nodes.is_closed:
                return
            if not is_temporary(error):
                raise
            if is_subscribed and not isinstance(error, Refused):
                # Only the same node can resume without sending all documents again.
                retry = nodes.retry(session)
                await retry.pause(error)
            else:
                node = (node + 1) % len(nodes.urls)
                await retry.after(error)


async def _frames(nodes: Nodes, node: int, subscribe: dict[str, Any]) -> AsyncGenerator[dict[str, Any], None]:
    """The frames of one connection. An event is acknowledged when the caller asks for the next frame."""
    nodes.check_loop()
    socket = await nodes.reach(node, partial(_open, nodes))
    nodes.sockets.add(socket)
    texts: dict[str, bytes] = {}
    try:
        await socket.send(json.dumps({name: value for name, value in subscribe.items() if value is not None}))
        while not nodes.is_closed:
            frame = _decode(await socket.recv(), texts)
            if frame["type"] == "error":
                raise refusal(frame["problem"]["status"], json.dumps(frame["problem"]).encode())
            yield frame
            if frame["type"] == "event":
                await socket.send(json.dumps({"type": "ack", "seq": frame["seq"]}))
    except ConnectionClosed as error:
        # The library has further limits of its own. A new connection would fail at the same event.
        if error.sent and error.sent.code == CloseCode.MESSAGE_TOO_BIG and not error.rcvd_then_sent:
            detail = f"a document is too large for a subscription: make it smaller, or filter it out ({error.sent})"
            raise Refused(413, {"type": "urn:folkmoot:problem:body-too-large", "detail": detail}) from error
        raise Unavailable(f"the connection to {nodes.urls[node]} broke: {error}") from error
    finally:
        nodes.sockets.discard(socket)
        await socket.close()


def _decode(message: str | bytes, texts: dict[str, bytes]) -> dict[str, Any]:
    """Rebuilds the whole frame. `texts` has the documents that deltas refer to. The node limits their size."""
    if isinstance(message, bytes):
        message = zlib.decompressobj(GZIP).decompress(message, EVENT_BYTES_MAX)
    frame: dict[str, Any] = json.loads(message)
    if delta := frame.pop("delta", None):
        if parts := delta["parts"]:
            name = f"{frame['collection']}/{frame['id']}"
            texts[name] = b"".join(it.encode() if isinstance(it, str) else texts[name][it[0] : it[1]] for it in parts)
            frame |= json.loads(texts[name])
        for name in delta["forget"]:
            texts.pop(name, None)
    return frame


async def _open(nodes: Nodes, url: str) -> ClientConnection:
    await nodes.trust.prepare(url, CONNECT_TIMEOUT)
    unix: dict[str, Any] = {"unix": True, "path": path} if (path := socket_of(url)) else {}
    try:
        return await connect(
            f"ws{base_of(url).removeprefix('http')}/v1/ws",
            ssl=nodes.trust.context if url.startswith("https:") else None,
            additional_headers=nodes.headers,
            proxy=None,
            compression=None,
            open_timeout=CONNECT_TIMEOUT,
            close_timeout=1,
            ping_interval=nodes.timeout / 2,
            ping_timeout=nodes.timeout / 2,
            max_size=EVENT_BYTES_MAX,
            # The node sends only 64 KiB ahead of the acknowledgements. A limit here would delay its pings.
            max_queue=None,
            **unix,
        )
    except InvalidStatus as error:
        raise refusal(error.response.status_code, bytes(error.response.body or b"")) from error
    except (OSError, WebSocketException) as error:
        raise unreachable(url, error) from error
