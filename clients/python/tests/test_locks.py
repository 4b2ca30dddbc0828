"""A lock survives a lost answer, has one holder, and stops its handler when the lease is lost."""

import asyncio
import time
from typing import Any

import pytest

from folkmoot import Backoff, AsyncClient, LockLost, OutcomeUnknown, Refused, Unavailable, leases
from folkmoot.nodes import RELEASE_MAX, Nodes
from folkmoot.request import Answer, Request


async def same(token: int) -> int:
    return token


def test_a_lost_grant_is_fetched_from_another_node(nodes: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    async def main() -> None:
        async with AsyncClient(nodes) as client:
            send, lost = client._nodes.send, list[int]()

            async def lose_first_answer(*args: Any, **options: Any) -> Any:
                answer = await send(*args, **options)
                if lost:
                    return answer
                lost.append(answer.body["token"])
                raise OutcomeUnknown("the answer was lost")

            monkeypatch.setattr(client._nodes, "send", lose_first_answer)
            assert [await client.lock("lost").run(same, wait=0)] == lost
            assert await client.lock("lost").run(same, wait=0) > lost[0]

    asyncio.run(main())


def test_the_holder_keeps_the_lock_for_longer_than_one_lease(nodes: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes) as client:

            async def hold(_: int) -> None:
                with pytest.raises(Refused, match="held"):
                    await client.lock("kept").run(same, wait=5)

            await client.lock("kept").run(hold, lease=4)

    asyncio.run(main())


def test_a_lost_lease_is_an_error(nodes: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes) as client, asyncio.timeout(30):

            async def lose(token: int) -> None:
                await client.request("DELETE", "/v1/locks/gone", {"token": token})
                await asyncio.Event().wait()

            async def block(_: int) -> None:
                time.sleep(1.1)

            for handler in (lose, block):
                with pytest.raises(LockLost):
                    await client.lock("gone").run(handler, lease=1)

    asyncio.run(main())


def test_a_cancelled_holder_keeps_the_lock_during_its_cleanup(nodes: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes) as client:
            started, refusals = asyncio.Event(), list[str]()

            async def hold(_: int) -> None:
                try:
                    started.set()
                    await asyncio.Event().wait()
                finally:
                    try:
                        await client.lock("cleaned").run(same, wait=5)
                    except Refused as error:
                        refusals.append(error.code)

            holder = asyncio.create_task(client.lock("cleaned").run(hold, lease=4))
            await started.wait()
            holder.cancel()
            await asyncio.wait([holder])
            assert holder.cancelled() and refusals == ["held"]
            await client.lock("cleaned").run(same, wait=0)

    asyncio.run(main())


def test_the_wait_ends_if_no_node_answers() -> None:
    async def main() -> None:
        async with AsyncClient("http://127.0.0.1:1", backoff=Backoff(first=60)) as client, asyncio.timeout(20):
            with pytest.raises(Unavailable):
                await client.lock("offline").run(same, wait=0.05)

    asyncio.run(main())


@pytest.mark.parametrize("is_started", [False, True])
def test_a_suspended_holder_does_not_continue(monkeypatch: pytest.MonkeyPatch, is_started: bool) -> None:
    now, calls = 0.0, 0

    async def send(nodes: Nodes, node: int, request: Request, **options: Any) -> Answer:
        nonlocal now
        now += 3_600 if request.method in ("POST", "PUT") and not is_started else 0
        return Answer({"token": 1}, {})

    async def hold(_: int) -> None:
        nonlocal now, calls
        now, calls = now + 3_600, calls + 1
        await asyncio.Event().wait()

    async def main() -> None:
        async with AsyncClient("http://127.0.0.1:1") as client, asyncio.timeout(20):
            with pytest.raises(LockLost):
                await client.lock("suspended").run(hold, lease=600)

    monkeypatch.setattr(leases, "now", lambda: now)
    monkeypatch.setattr(Nodes, "send", send)
    asyncio.run(main())
    assert calls == is_started


def test_a_node_that_hangs_leaves_time_to_release_at_another_node(monkeypatch: pytest.MonkeyPatch) -> None:
    released = []

    async def send(nodes: Nodes, node: int, request: Request, timeout: float, **options: Any) -> Answer:
        if request.method == "DELETE" and node == 0:
            # A longer attempt would use up all the time for the release.
            assert timeout < RELEASE_MAX / 2
            raise OutcomeUnknown("timed out")
        released.append(request.method == "DELETE")
        return Answer({"token": 1}, {})

    async def main() -> None:
        async with AsyncClient(["http://127.0.0.1:1", "http://127.0.0.1:2"]) as client:
            await client.lock("hung").run(same)

    monkeypatch.setattr(Nodes, "send", send)
    asyncio.run(main())
    assert any(released)
