"""Handlers and their threads stop when the lease of a lock or task ends. The node and the clock are fakes."""

import asyncio
import threading
import time
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import pytest

from folkmoot import AsyncClient, LeaseEnded, LockLost, check_lease, leases
from folkmoot.nodes import Nodes
from folkmoot.request import Answer, Request

LEASE = 600
Handler = Callable[[Any], Awaitable[None]]
both = pytest.mark.parametrize("kind", ["lock", "task"])


class Host:
    """A node with one lock and one task. The clock moves only if a test moves it, as in a suspend."""

    def __init__(self) -> None:
        self.now, self.claim_time, self.cancel = 0.0, 0.0, False
        self.requests = list[str]()
        self.renewing, self.idle = asyncio.Event(), asyncio.Event()
        # A renewal hangs while this event is clear.
        self.answers = asyncio.Event()
        self.answers.set()

    async def send(self, node: int, request: Request, **options: Any) -> Answer:
        if request.path.startswith("/v1/queues/"):
            if self.requests:
                self.idle.set()
                await asyncio.Event().wait()
        if request.method == "POST":
            self.now += self.claim_time
        self.requests.append(request.method)
        if request.method == "PUT":
            self.renewing.set()
            await self.answers.wait()
        task = {"id": "t", "payload": None, "attempt": 1}
        return Answer({"token": 1, "task": task, "expires_in_ms": LEASE * 1000, "cancel": self.cancel}, {})

    async def next_renewal(self) -> None:
        """Lets half of the lease pass, and waits for the request that renews it."""
        self.renewing.clear()
        self.now += LEASE / 2
        async with asyncio.timeout(5):
            await self.renewing.wait()

    def run(self, kind: str, handler: Handler, test: Callable[[asyncio.Task[None]], Awaitable[object]]) -> None:
        async def main() -> None:
            async with AsyncClient("http://127.0.0.1:1") as client, asyncio.timeout(10):
                start: Callable[..., Coroutine[Any, Any, None]]
                start = client.lock("l").run if kind == "lock" else client.queue("q").work
                holder = asyncio.create_task(start(handler, lease=LEASE))
                await test(holder)
                holder.cancel()
                await asyncio.gather(holder, return_exceptions=True)

        asyncio.run(main())


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Host:
    host = Host()
    monkeypatch.setattr(leases, "now", lambda: host.now)
    monkeypatch.setattr(Nodes, "send", host.send)
    return host


@both
def test_a_suspend_during_a_renewal_cancels_the_handler(host: Host, kind: str) -> None:
    cancelled = asyncio.Event()

    async def handle(_: Any) -> None:
        host.answers.clear()
        try:
            await host.next_renewal()
            host.now += LEASE
            await asyncio.Event().wait()
        finally:
            cancelled.set()

    host.run(kind, handle, lambda _: cancelled.wait())


@both
def test_the_handler_stops_early_and_a_late_renewal_protects_its_cleanup(host: Host, kind: str) -> None:
    cleaned = asyncio.Event()

    async def handle(_: Any) -> None:
        host.answers.clear()
        await host.next_renewal()
        host.now = LEASE * 0.81
        with pytest.raises(asyncio.CancelledError):
            await asyncio.Event().wait()
        host.answers.set()
        await host.next_renewal()
        cleaned.set()

    host.run(kind, handle, lambda _: cleaned.wait())


def test_a_cancelled_task_is_renewed_during_the_cleanup(host: Host) -> None:
    async def handle(_: Any) -> None:
        host.cancel, host.now = True, LEASE / 2
        with pytest.raises(asyncio.CancelledError):
            await asyncio.Event().wait()
        await host.next_renewal()
        await host.next_renewal()

    host.run("task", handle, lambda _: host.idle.wait())
    assert host.requests == ["POST", "PUT", "PUT", "PUT", "DELETE"]


@both
@pytest.mark.parametrize("claim_time, expected", [(1, ["POST"]), (LEASE * 2, ["POST", "PUT"])])
def test_only_a_late_grant_is_renewed_before_the_handler_starts(
    host: Host, kind: str, claim_time: float, expected: list[str]
) -> None:
    host.claim_time, before, started = claim_time, list[str](), asyncio.Event()

    async def handle(_: Any) -> None:
        before.extend(host.requests)
        started.set()

    host.run(kind, handle, lambda _: started.wait())
    assert before == expected


@both
def test_a_thread_sees_the_end_of_the_lease_at_once(host: Host, kind: str) -> None:
    steps = []

    def work() -> None:
        for step in range(3):
            check_lease()
            steps.append(step)
            host.now += LEASE * step

    async def test(holder: asyncio.Task[None]) -> None:
        if kind == "task":
            await host.idle.wait()
        else:
            with pytest.raises(LockLost):
                await holder

    host.run(kind, lambda _: asyncio.to_thread(work), test)
    assert steps == [0, 1]


@both
def test_a_cancelled_handler_can_wait_for_its_thread(host: Host, kind: str) -> None:
    started, stopped = threading.Event(), threading.Event()

    def work() -> None:
        with pytest.raises(LeaseEnded):
            for _ in range(500):
                check_lease()
                started.set()
                time.sleep(0.01)
        stopped.set()

    async def handle(_: Any) -> None:
        thread = asyncio.create_task(asyncio.to_thread(work))
        try:
            await asyncio.shield(thread)
        finally:
            await thread

    host.run(kind, handle, lambda _: asyncio.to_thread(started.wait, 5))
    assert started.is_set() and stopped.is_set()


def test_a_check_without_a_lease_is_an_error() -> None:
    with pytest.raises(RuntimeError, match="to_thread"):
        check_lease()
