"""The cache computes a value once, and passes on the lease after a failure."""

import asyncio
import json
from functools import partial
from typing import Any

import pytest

from folkmoot import AsyncClient, Refused
from folkmoot.cache import WAITING_MAX, AsyncCache
from folkmoot.nodes import Nodes
from folkmoot.request import Answer, Request

# A test that takes this many seconds hangs.
HANG = 120


@pytest.fixture(autouse=True)
def long_lease(monkeypatch: pytest.MonkeyPatch) -> None:
    """No test may pass because a lease has run out."""
    monkeypatch.setattr("folkmoot.cache.LEASE", 2 * HANG)


async def own() -> str:
    return "own"


def test_one_caller_computes_and_another_takes_over_after_a_failure(nodes: list[str]) -> None:
    runs = 0

    async def compute() -> int:
        nonlocal runs
        runs += 1
        if runs == 1:
            raise LookupError
        return runs

    async def main() -> None:
        async with AsyncClient(nodes[0]) as client, asyncio.timeout(HANG):
            cache = client.cache("search")
            calls = [cache.get_or_compute("k", compute, tags=["web"], ttl=60) for _ in range(8)]
            results = await asyncio.gather(*calls, return_exceptions=True)
            assert (results.count(2), runs) == (7, 2)
            hit = await cache.get("k")
            assert hit and (hit.value, hit.tags) == (2, ["web"]) and 50_000 < hit.expires_in_ms <= 60_000
            await cache.put("other", None)
            assert await cache.invalidate(tag="web") == 1
            assert await cache.get("k") is None and await cache.get("other")
            with pytest.raises(TypeError):
                await cache.put("k", 1, tags="web")

    asyncio.run(main())


@pytest.mark.parametrize("keys", [["same"] * 120, [str(n) for n in range(120)]])
def test_waiting_lookups_leave_connections_for_other_requests(
    nodes: list[str], keys: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    computed, waiting, look_up = list[str](), set[str](), AsyncCache._look_up

    async def checked(cache: AsyncCache, key: str, wait: float) -> Any:
        if not wait:
            return await look_up(cache, key, wait)
        assert key not in waiting and len(waiting) < WAITING_MAX
        waiting.add(key)
        try:
            return await look_up(cache, key, wait)
        finally:
            waiting.remove(key)

    async def main() -> None:
        async with AsyncClient(nodes[0]) as client, asyncio.timeout(HANG):
            cache, may_finish = client.cache("crowded"), asyncio.Event()

            async def compute(key: str) -> str:
                computed.append(key)
                await may_finish.wait()
                return key

            calls = [asyncio.create_task(cache.get_or_compute(key, partial(compute, key))) for key in keys * 2]
            # The first turn of the event loop sends the lookups. The next request then queues behind them.
            await asyncio.sleep(0)
            assert await cache.get("other") is None
            may_finish.set()
            assert await asyncio.gather(*calls) == keys * 2

    monkeypatch.setattr(AsyncCache, "_look_up", checked)
    asyncio.run(main())
    assert sorted(computed) == sorted(set(keys))


def test_a_missing_key_does_not_invalidate_the_whole_tool(nodes: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes[0]) as client:
            cache = client.cache("invalidated")
            for key in "abc":
                await cache.put(key, 1)
            with pytest.raises(TypeError, match="invalidate_all"):
                await cache.invalidate(None)
            assert (await cache.invalidate("a"), await cache.invalidate_all()) == (1, 2)

    asyncio.run(main())


def test_a_computation_that_needs_its_own_key_does_not_wait_forever(nodes: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes[0]) as client, asyncio.timeout(HANG):
            cache = client.cache("nested")
            inner = partial(cache.get_or_compute, "k", own, wait=0.05)
            assert await cache.get_or_compute("k", inner) == "own"

    asyncio.run(main())


def test_a_caller_pauses_and_asks_again_if_the_node_has_no_room(monkeypatch: pytest.MonkeyPatch) -> None:
    lookups = 0

    async def look_up(cache: AsyncCache, key: str, wait: float) -> dict[str, str]:
        nonlocal lookups
        lookups += 1
        if lookups == 2:
            raise Refused(429, {})
        return {"state": "busy"}

    async def main() -> None:
        async with AsyncClient("http://127.0.0.1:1") as client:
            assert await client.cache("full").get_or_compute("k", own, wait=0.3) == "own"

    monkeypatch.setattr(AsyncCache, "_look_up", look_up)
    asyncio.run(main())
    assert lookups <= 4


def test_the_wait_ends_behind_a_caller_that_waits_longer(nodes: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes[0]) as client, asyncio.timeout(HANG):
            cache = client.cache("queued")

            async def compute() -> str:
                patient = asyncio.create_task(cache.get_or_compute("k", compute))
                while not client._waiters._locks:
                    await asyncio.sleep(0.01)
                value = await cache.get_or_compute("k", own, wait=0.3)
                patient.cancel()
                return value

            assert await cache.get_or_compute("k", compute) == "own"

    asyncio.run(main())


def test_a_caller_stays_at_a_node_that_has_no_room(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = set()

    async def send(nodes: Nodes, node: int, request: Request, clock: str | None) -> Answer:
        asked.add(node)
        if json.loads(request.body)["wait_ms"]:
            raise Refused(429, {})
        return Answer({"state": "busy"}, {})

    async def main() -> None:
        async with AsyncClient(["http://127.0.0.1:1", "http://127.0.0.1:2"]) as client:
            await client.cache("full").get_or_compute("k", own, wait=0.1)

    monkeypatch.setattr(Nodes, "send", send)
    asyncio.run(main())
    assert asked == {0}


def test_all_callers_compute_at_once_if_the_node_has_no_lease_left(monkeypatch: pytest.MonkeyPatch) -> None:
    states = iter(["busy", "busy"])

    async def send(nodes: Nodes, node: int, request: Request, clock: str | None) -> Answer:
        assert request.path.endswith("/lookup"), "nothing is stored"
        await asyncio.sleep(0)
        return Answer({"state": next(states, "full")}, {})

    async def main() -> None:
        async with AsyncClient("http://127.0.0.1:1") as client, asyncio.timeout(HANG):
            together = asyncio.Barrier(3)
            calls = [client.cache("full").get_or_compute("k", together.wait) for _ in range(3)]
            assert sorted(await asyncio.gather(*calls)) == [0, 1, 2]

    monkeypatch.setattr(Nodes, "send", send)
    asyncio.run(main())
