"""The cache computes a value once, and passes on the lease after a failure."""

import asyncio
from functools import partial

import pytest

from folkmoot_client import Client
from folkmoot_client.cache import LEASE


def test_one_caller_computes_and_another_takes_over_after_a_failure(nodes: list[str]) -> None:
    runs = 0

    async def compute() -> int:
        nonlocal runs
        runs += 1
        if runs == 1:
            raise LookupError
        return runs

    async def main() -> None:
        async with Client(nodes) as client, asyncio.timeout(LEASE - 1):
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
def test_waiting_lookups_leave_connections_for_other_requests(nodes: list[str], keys: list[str]) -> None:
    computed: list[str] = []

    async def main() -> None:
        async with Client(nodes) as client, asyncio.timeout(LEASE - 1):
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

    asyncio.run(main())
    assert sorted(computed) == sorted(set(keys))
