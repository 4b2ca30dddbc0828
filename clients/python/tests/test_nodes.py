"""The client keeps its clock and its token, and does not repeat what cannot succeed."""

import asyncio
import threading
from typing import Any

import pytest

from folkmoot import AsyncClient, OutcomeUnknown, Refused, Unavailable, connect
from folkmoot.errors import refusal
from folkmoot.nodes import CLOCK, Nodes
from folkmoot.request import Answer, Request, encode
from folkmoot.resources import given
from folkmoot.retry import Retry
from folkmoot.session import merge
from folkmoot.wire import Connection


@pytest.mark.parametrize("writes", [False, True])
def test_the_clock_is_forgotten_only_after_each_node_has_failed(monkeypatch: pytest.MonkeyPatch, writes: bool) -> None:
    is_up = True

    async def send(nodes: Nodes, node: int, request: Request, clock: str | None) -> Answer:
        if node == 0 and not is_up:
            raise Unavailable("down")
        if request.path.startswith("/v1/ticket"):
            return Answer({"ticket": "t"}, {})
        if node != 0 and clock:
            raise Refused(503, {"type": "behind"})
        return Answer(node, {CLOCK: "new"})

    async def main() -> None:
        nonlocal is_up
        urls = [f"http://127.0.0.1:{port}" for port in (1, 2, 3, 4)]
        async with AsyncClient(urls, failover_wait=0, stale_reads=True) as client:
            await client.write("POST", "/x")
            for is_up in (True, False):
                client._nodes.current = 1
                node = await (client.write("POST", "/x") if writes else client.request("GET", "/x"))
                assert (node == 0) == is_up

    monkeypatch.setattr(Nodes, "send", send)
    asyncio.run(main())


def test_an_empty_token_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ValueError, match="empty"):
        AsyncClient(token="")
    monkeypatch.setenv("FOLKMOOT_TOKEN", "")
    with pytest.raises(ValueError, match="empty"):
        AsyncClient()


def test_a_subscription_ends_if_the_library_refuses_an_event(nodes: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with AsyncClient(nodes) as client, asyncio.timeout(10):
            await client.put("large/a", {"text": "x" * 900})
            with pytest.raises(Refused, match="too large"):
                await anext(client.subscribe("large"))

    monkeypatch.setattr("folkmoot.subscription.EVENT_BYTES_MAX", 500)
    asyncio.run(main())


def test_the_copies_of_a_forked_client_lose_no_write(nodes: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes[0]) as parent, AsyncClient(nodes[0]) as child:
            increment = [{"field": "n", "incr": 1}]
            await parent.patch("forked/a", increment, upsert=True)
            child._writes._ticket, child._writes._number = parent._writes._ticket, parent._writes._number
            for client in (parent, child, child, parent):
                await client.patch("forked/a", increment)
            assert (document := await parent.get("forked/a")) and document.fields == {"n": 5}

    asyncio.run(main())


@pytest.mark.parametrize("blocks", [False, True])
@pytest.mark.parametrize(
    "status, code, applied, error, expected",
    [
        (507, "memory-full", None, Refused, [0, 1]),
        (507, "storage-full", False, Refused, [0, 1]),
        (500, "storage", False, Refused, [0, 1]),
        (503, "fenced", None, Refused, [0, 1]),
        (502, "no-embeddings", None, Refused, [0, 1]),
        (422, "does-not-fit", None, Refused, [0]),
        (507, "storage-full", True, OutcomeUnknown, [0]),
        (504, "not-replicated", None, OutcomeUnknown, [0]),
        (500, "internal", None, OutcomeUnknown, [0, 0]),
    ],
)
def test_a_write_that_cannot_succeed_ends_without_a_pause(
    monkeypatch: pytest.MonkeyPatch,
    blocks: bool,
    status: int,
    code: str,
    applied: bool | None,
    error: type[Exception],
    expected: list[int],
) -> None:
    attempts, client = list[int](), connect(["http://127.0.0.1:1", "http://127.0.0.1:2"])

    async def send(nodes: Nodes, node: int, request: Request, clock: str | None) -> Answer:
        if request.path.startswith("/v1/ticket"):
            return Answer({"ticket": "t"}, {})
        attempts.append(node)
        raise refusal(status, encode(given(type=f"urn:folkmoot:problem:{code}", applied=applied)))

    async def put() -> None:
        async with client as entered:
            await entered.put("a/b", {})

    monkeypatch.setattr(Nodes, "send", send)
    monkeypatch.delattr(Retry, "pause")
    with pytest.raises(error):
        client.put("a/b", {}) if blocks else asyncio.run(put())
    assert attempts == expected


def test_a_full_node_takes_the_deletion_that_travelled_with_a_refused_write(monkeypatch: pytest.MonkeyPatch) -> None:
    async def send(nodes: Nodes, node: int, request: Request, clock: str | None) -> Answer:
        if b"large" in request.body:
            raise Refused(507, {"type": "memory-full"})
        return Answer({"ticket": "t", "dot": None, "clock": "", "durability": "local"}, {})

    async def main() -> None:
        async with AsyncClient("http://127.0.0.1:1") as client:
            deletion, write = client.delete("a/old"), client.put("a/new", {"large": 1})
            await deletion
            with pytest.raises(Refused):
                await write

    monkeypatch.setattr(Nodes, "send", send)
    asyncio.run(main())


def test_an_interrupted_blocking_write_counts_once(nodes: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    exchange = Connection.exchange

    async def interrupt(connection: Connection, message: bytes, *arguments: Any) -> Any:
        response = await exchange(connection, message, *arguments)
        if message.startswith(b"PATCH") and threading.current_thread() is threading.main_thread():
            raise KeyboardInterrupt
        return response

    monkeypatch.setattr(Connection, "exchange", interrupt)
    with connect(nodes[0]) as client:
        with pytest.raises(KeyboardInterrupt):
            client.patch("interrupted/a", [{"field": "n", "incr": 1}], upsert=True)
        client.flush()
        client.put("interrupted/b", {})
        assert [it.fields for it in client.find("interrupted")] == [{"n": 1}, {}]


def test_lost_writes_do_not_take_along_what_another_call_has_written(monkeypatch: pytest.MonkeyPatch) -> None:
    # Each clock names one write: the lost one, the one before it, and one at another node.
    lost, surviving, written = "AQEAAAAAEw", "AQEAAAAACw", "AQIAAAAAAw"

    async def send(nodes: Nodes, node: int, request: Request, clock: str | None) -> Answer:
        if clock != lost:
            return Answer(clock, {})
        if refused:
            nodes.session.advance(written)
            nodes.session.failover_wait = 0
        refused.append(clock)
        raise Refused(503, {"type": "behind", "surviving_clock": surviving})

    async def main() -> None:
        async with AsyncClient("http://127.0.0.1:1", failover_wait=3_600) as client:
            client._nodes.session.advance(lost)
            assert await client.request("GET", "/x") == merge(surviving, written)

    refused: list[str] = []
    monkeypatch.setattr(Nodes, "send", send)
    asyncio.run(main())
