"""A subscription keeps its connection while the caller works on an event."""

import asyncio
from typing import Any

import pytest
from conftest import until
from websockets.client import ClientProtocol
from websockets.uri import parse_uri

import folkmoot
from folkmoot import AsyncClient, Enter, Synced, subscription

# The node closes a connection that is silent for 3 s. These pongs take 4.5 s.
PONGS = 6


@pytest.fixture
def pongs(monkeypatch: pytest.MonkeyPatch) -> list[ClientProtocol]:
    """The connection of each pong that a client sends by itself."""
    sent = list[ClientProtocol]()
    send_pong = ClientProtocol.send_pong

    def noting(socket: ClientProtocol, data: Any) -> None:
        sent.append(socket)
        send_pong(socket, data)

    monkeypatch.setattr(ClientProtocol, "send_pong", noting)
    monkeypatch.setattr(subscription, "parse_uri", lambda uri: parse_uri(f"{uri}?timeout_ms=3000"))
    return sent


def test_a_thread_may_pause_for_longer_than_the_timeout_of_the_node(
    nodes: list[str], pongs: list[ClientProtocol], caplog: pytest.LogCaptureFixture
) -> None:
    with folkmoot.connect(nodes[0]) as client:
        changes = client.subscribe("paused-thread")
        assert next(changes) == Synced()
        until(lambda: len(pongs) >= PONGS)
        client.put("paused-thread/a", {"n": 1})
        assert isinstance(next(changes), Enter)
    assert "trying again" not in caplog.text


def test_a_task_may_pause_for_longer_than_the_timeout_of_the_node(
    nodes: list[str], pongs: list[ClientProtocol], caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with AsyncClient(nodes[0]) as client:
            changes = client.subscribe("paused-task")
            assert await anext(changes) == Synced()
            await asyncio.to_thread(until, lambda: len(pongs) >= PONGS)
            await client.put("paused-task/a", {"n": 1})
            assert isinstance(await anext(changes), Enter)

    asyncio.run(main())
    assert "trying again" not in caplog.text
