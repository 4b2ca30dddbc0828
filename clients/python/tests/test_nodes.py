"""The client keeps its clock and its token, and does not repeat what cannot succeed."""

import asyncio

import pytest

from folkmoot import AsyncClient, Refused, Unavailable
from folkmoot.nodes import CLOCK, Answer, Nodes, Request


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
        async with AsyncClient([f"http://127.0.0.1:{port}" for port in (1, 2, 3, 4)], failover_wait=0) as client:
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
