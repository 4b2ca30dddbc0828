"""A function keeps its lease during its cleanup while the program stops. The node is a fake."""

import asyncio
import signal
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import pytest

from folkmoot_client import Client, LockLost, OutcomeUnknown, Unavailable, cache, leases
from folkmoot_client.nodes import Answer, Nodes, Request

LEASE = 0.9
URL = "http://127.0.0.1:1"
kinds = pytest.mark.parametrize("kind", ["lock", "task", "cache"])


class Node:
    def __init__(self) -> None:
        self.requests = list[str]()
        self.started, self.renewed = asyncio.Event(), asyncio.Event()
        self.is_clean, self.interruptions = False, 0

    async def send(self, nodes: Nodes, request: Request) -> Answer:
        if nodes.is_closed:
            raise Unavailable("the client is closed")
        self.requests.append(request.method)
        if request.method == "PUT":
            self.renewed.set()
        task = {"id": "t", "payload": None, "attempt": 1}
        return Answer({"token": 1, "task": task, "state": "fill", "lease": "l"}, {})

    async def handle(self, *_: object) -> None:
        """Runs until it is cancelled. Its cleanup needs a renewal, and resists a further cancel."""
        try:
            self.started.set()
            await asyncio.Event().wait()
        finally:
            self.renewed.clear()
            deadline = leases.now() + 3 * LEASE
            while not self.renewed.is_set() and leases.now() < deadline:
                try:
                    await asyncio.sleep(0.01)
                except asyncio.CancelledError:
                    self.interruptions += 1
            self.is_clean = self.renewed.is_set()

    def hold(self, client: Client, kind: str) -> Coroutine[Any, Any, None]:
        if kind == "cache":
            return client.cache("c").get_or_compute("k", self.handle)
        if kind == "lock":
            return client.lock("l").run(self.handle, lease=LEASE)
        return client.queue("q").work(self.handle, lease=LEASE)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    node = Node()
    monkeypatch.setattr(Nodes, "send", lambda nodes, _, request, *args, **options: node.send(nodes, request))
    monkeypatch.setattr(cache, "LEASE", LEASE)
    return node


@kinds
@pytest.mark.parametrize("stop", [lambda: signal.raise_signal(signal.SIGINT), sys.exit], ids=["ctrl-c", "exit"])
def test_a_program_that_stops_renews_the_lease_during_the_cleanup(
    node: Node, kind: str, stop: Callable[[], None]
) -> None:
    async def idle() -> None:
        await node.started.wait()
        asyncio.get_running_loop().call_soon(stop)
        await asyncio.Event().wait()

    async def main() -> None:
        async with Client(URL) as client:
            await asyncio.gather(node.hold(client, kind), idle())

    # A program in the background ignores SIGINT.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises((KeyboardInterrupt, SystemExit)):
            asyncio.run(main())
    finally:
        signal.signal(signal.SIGINT, before)
    assert node.is_clean and not node.interruptions
    assert node.requests[-1] == ("PUT" if kind == "task" else "DELETE")


@pytest.mark.parametrize("kind", ["lock", "task"])
def test_the_end_of_the_block_cancels_the_handler_and_waits_for_it(node: Node, kind: str) -> None:
    async def main() -> None:
        async with Client(URL) as client:
            holder = asyncio.create_task(node.hold(client, kind))
            await node.started.wait()
        assert node.is_clean and client._nodes.is_closed
        with suppress(LockLost):
            await holder

    asyncio.run(main())
    assert node.requests.count("POST") == 1


@kinds
def test_a_cleanup_that_outlasts_the_wait_keeps_the_client_open(node: Node, kind: str) -> None:
    client = Client(URL, timeout=0.01)

    async def main() -> asyncio.Task[None]:
        async with client:
            holder = asyncio.create_task(node.hold(client, kind))
            await node.started.wait()
        assert not holder.done()
        return holder

    asyncio.run(main())
    assert node.is_clean and client._nodes.is_closed


def test_a_node_that_hangs_does_not_delay_the_error_of_a_computation(monkeypatch: pytest.MonkeyPatch) -> None:
    timeouts = []

    async def send(nodes: Nodes, node: int, request: Request, clock: str | None = None, **options: Any) -> Answer:
        if request.method == "DELETE":
            timeouts.append(options.get("timeout", nodes.timeout))
            raise OutcomeUnknown("timed out")
        return Answer({"state": "fill", "lease": "l"}, {})

    async def fail() -> None:
        raise LookupError

    async def main() -> None:
        async with Client([URL, "http://127.0.0.1:2"]) as client:
            with pytest.raises(LookupError):
                await client.cache("c").get_or_compute("k", fail)
            assert timeouts == [5] and client._nodes.current == 1

    monkeypatch.setattr(Nodes, "send", send)
    asyncio.run(main())
