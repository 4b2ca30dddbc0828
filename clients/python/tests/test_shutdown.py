"""A function keeps its lease during its cleanup while the program stops. The node and the clock are fakes."""

import asyncio
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any

import pytest

from folkmoot import AsyncClient, LockLost, OutcomeUnknown, Unavailable, cache, leases
from folkmoot.nodes import Nodes
from folkmoot.request import Answer, Request

LEASE = 600
# This time limit, in seconds, only guards against a hang.
HANG = 20
URL = "http://127.0.0.1:1"
kinds = pytest.mark.parametrize("kind", ["lock", "task", "cache"])


class Node:
    def __init__(self) -> None:
        self.requests = list[str]()
        self.started, self.cleaning, self.renewed = asyncio.Event(), asyncio.Event(), asyncio.Event()
        self.is_clean, self.interruptions = False, 0
        # The clock of the leases moves only if a test moves it.
        self.now = 0.0
        self.may_end = True

    async def send(self, nodes: Nodes, request: Request) -> Answer:
        if nodes.closed:
            raise Unavailable("the client is closed")
        if request.path.startswith("/v1/ticket"):
            return Answer({"ticket": "t"}, {})
        self.requests.append(request.method)
        if request.method == "PUT":
            self.renewed.set()
        task = {"id": "t", "payload": None, "attempt": 1}
        receipt = {"dot": None, "clock": "", "durability": "local"}
        return Answer({"token": 1, "task": task, "state": "fill", "lease": "l", **receipt}, {})

    async def handle(self, *_: object) -> None:
        """Runs until it is cancelled. Its cleanup needs a renewal, and resists a further cancel."""
        try:
            self.started.set()
            await asyncio.Event().wait()
        finally:
            self.cleaning.set()
            self.renewed.clear()
            self.now += LEASE / 2
            deadline = time.monotonic() + HANG
            while not (self.renewed.is_set() and self.may_end) and time.monotonic() < deadline:
                try:
                    await asyncio.sleep(0.01)
                except asyncio.CancelledError:
                    self.interruptions += 1
            self.is_clean = self.renewed.is_set()

    def hold(self, client: AsyncClient, kind: str) -> Coroutine[Any, Any, None]:
        if kind == "cache":
            return client.cache("c").get_or_compute("k", self.handle)
        if kind == "lock":
            return client.lock("l").run(self.handle, lease=LEASE)
        return client.queue("q").work(self.handle, lease=LEASE)


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    node = Node()
    monkeypatch.setattr(Nodes, "send", lambda nodes, _, request, *args, **options: node.send(nodes, request))
    monkeypatch.setattr(leases, "now", lambda: node.now)
    # The cache renews its lease by a timer, and does not watch its end.
    monkeypatch.setattr(cache, "LEASE", 0.3)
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
        async with AsyncClient(URL) as client:
            await asyncio.gather(node.hold(client, kind), idle())

    # A program in the background ignores SIGINT.
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with pytest.raises((KeyboardInterrupt, SystemExit)):
            asyncio.run(main())
    finally:
        signal.signal(signal.SIGINT, before)
    assert node.is_clean and not node.interruptions
    assert node.requests[-1] == "DELETE"


@pytest.mark.parametrize("kind", ["lock", "task"])
def test_the_end_of_the_block_cancels_the_handler_and_waits_for_it(node: Node, kind: str) -> None:
    async def main() -> None:
        async with AsyncClient(URL) as client:
            holder = asyncio.create_task(node.hold(client, kind))
            await node.started.wait()
        assert node.is_clean and client._nodes.closed
        with suppress(LockLost):
            await holder

    asyncio.run(main())
    assert node.requests.count("POST") == 1


@kinds
def test_a_cleanup_that_outlasts_the_wait_keeps_the_client_open(node: Node, kind: str) -> None:
    client = AsyncClient(URL, timeout=0.01)
    node.may_end = False

    async def main() -> asyncio.Task[None]:
        async with client:
            holder = asyncio.create_task(node.hold(client, kind))
            await node.started.wait()
        assert not holder.done()
        node.may_end = True
        return holder

    asyncio.run(main())
    assert node.is_clean and client._nodes.closed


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
        async with AsyncClient([URL, "http://127.0.0.1:2"]) as client:
            with pytest.raises(LookupError):
                await client.cache("c").get_or_compute("k", fail)
            assert timeouts == [5] and client._nodes.current == 1

    monkeypatch.setattr(Nodes, "send", send)
    asyncio.run(main())


def test_no_handler_starts_after_the_end_of_the_block(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    send, asked = node.send, asyncio.Event()

    async def grant_late(nodes: Nodes, request: Request) -> Answer:
        if request.method == "POST" and node.started.is_set():
            asked.set()
            await node.renewed.wait()
        return await send(nodes, request)

    async def never(token: int) -> None:
        raise AssertionError("the handler has started")

    async def lead(client: AsyncClient) -> None:
        with pytest.raises(Unavailable, match="the client is closing"):
            await client.lock("late").run(never)
        with pytest.raises(Unavailable):
            await client.lock("later").run(never)

    async def main() -> None:
        async with AsyncClient(URL) as client:
            holder = asyncio.create_task(node.hold(client, "task"))
            await node.started.wait()
            leader = asyncio.create_task(lead(client))
            await asked.wait()
        await asyncio.gather(holder, leader)

    monkeypatch.setattr(node, "send", grant_late)
    asyncio.run(main())
    # The only grant is that of the task. The wait for the lock has ended without one.
    assert node.requests.count("POST") == 1


def test_the_end_of_the_block_waits_for_the_result_of_a_task(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    send, refused = node.send, asyncio.Event()

    async def refuse_first_result(nodes: Nodes, request: Request) -> Answer:
        if node.started.is_set() and not refused.is_set():
            refused.set()
            raise Unavailable("the node restarts")
        return await send(nodes, request)

    async def finish(_: object) -> None:
        node.started.set()

    async def main() -> None:
        async with AsyncClient(URL) as client:
            worker = asyncio.create_task(client.queue("q").work(finish))
            await refused.wait()
        await worker

    monkeypatch.setattr(node, "send", refuse_first_result)
    asyncio.run(main())
    assert node.requests == ["POST", "POST"]


def test_a_stop_does_not_interrupt_the_cleanup_of_a_cancelled_task(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    send = node.send

    async def cancel_task(nodes: Nodes, request: Request) -> Answer:
        return Answer({**(await send(nodes, request)).body, "cancel": True}, {})

    async def main() -> None:
        async with AsyncClient(URL) as client:
            worker = asyncio.create_task(node.hold(client, "task"))
            await node.started.wait()
            node.now += LEASE / 2
            await node.cleaning.wait()
            worker.cancel()
            with pytest.raises(asyncio.CancelledError):
                await worker

    monkeypatch.setattr(node, "send", cancel_task)
    asyncio.run(main())
    assert node.is_clean and not node.interruptions


def test_a_cleanup_can_write_although_the_program_has_cancelled_another_write(
    node: Node, monkeypatch: pytest.MonkeyPatch
) -> None:
    send, written = node.send, list[tuple[str, int]]()

    async def exit_at_first_write(nodes: Nodes, index: int, request: Request, *_: Any, **__: Any) -> Answer:
        if "/docs/" in request.path:
            written.append((request.path, index))
            if len(written) == 1:
                nodes.leave(index)
                asyncio.get_running_loop().call_soon(sys.exit)
                await asyncio.Event().wait()
        return await send(nodes, request)

    async def main() -> None:
        async with AsyncClient([URL, "http://127.0.0.1:2"]) as client:

            async def handle(_: object) -> None:
                # A conditional write travels alone.
                first, second = client.delete("c/first"), client.delete("c/second", if_match="*")
                try:
                    await asyncio.Event().wait()
                finally:
                    async with asyncio.timeout(HANG):
                        await asyncio.gather(second, client.delete("c/cleanup"))
                    node.is_clean = first.exception() is None

            await client.queue("q").work(handle)

    monkeypatch.setattr(Nodes, "send", exit_at_first_write)
    with pytest.raises(SystemExit):
        asyncio.run(main())
    assert node.is_clean
    # The client repeats the interrupted write at its node. Otherwise the first request could arrive after later writes.
    expected = [("first", 0), ("first", 0), ("second", 1), ("cleanup", 1)]
    assert written == [(f"/v1/docs/c/{name}", index) for name, index in expected]


def test_a_task_that_keeps_writing_does_not_block_the_end(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    send = node.send

    async def send_slowly(nodes: Nodes, request: Request) -> Answer:
        node.started.set()
        await asyncio.sleep(0)
        return await send(nodes, request)

    async def keep_writing(client: AsyncClient) -> None:
        with suppress(Unavailable):
            while True:
                with suppress(OutcomeUnknown):
                    await client.delete("c/a")

    async def main() -> None:
        async with asyncio.timeout(HANG):
            async with AsyncClient(URL) as client:
                writer = asyncio.create_task(keep_writing(client))
                await node.started.wait()
            await writer

    monkeypatch.setattr(node, "send", send_slowly)
    asyncio.run(main())


def test_a_program_that_ends_during_an_outage_gets_one_plain_error() -> None:
    program = """if True:
        import asyncio, folkmoot, logging, socket
        silent = socket.create_server(("127.0.0.1", 0))
        async def main():
            client = folkmoot.AsyncClient(f"http://127.0.0.1:{silent.getsockname()[1]}", timeout=1)
            logging.getLogger("folkmoot").setLevel(logging.ERROR)
            client.put("a/1", {}), client.put("a/2", {})
            await asyncio.sleep(0)
        asyncio.run(main())
    """
    said = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stderr
    assert len(said.splitlines()) == 1 and "2 queued writes" in said, said
