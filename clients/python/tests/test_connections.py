"""The HTTP connections of a client. The node is a fake."""

import asyncio
from collections import Counter
from typing import Any

import httpx
import pytest

from folkmoot import AsyncClient
from folkmoot.connections import RUNNING_MAX


def test_concurrent_requests_never_share_a_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    """A pool of httpx needs quadratic time for the requests that are in it at once."""
    running, peak, full = Counter[httpx.AsyncClient](), 0, asyncio.Event()

    async def request(pool: httpx.AsyncClient, *args: Any, **options: Any) -> httpx.Response:
        nonlocal peak
        running[pool] += 1
        peak = max(peak, running[pool])
        if running.total() == RUNNING_MAX:
            asyncio.get_running_loop().call_soon(full.set)
        await full.wait()
        running[pool] -= 1
        return httpx.Response(200, json={})

    async def main() -> None:
        async with AsyncClient("http://127.0.0.1:1") as client, asyncio.timeout(20):
            await asyncio.gather(*(client.request("GET", "/healthz") for _ in range(3 * RUNNING_MAX)))

    monkeypatch.setattr(httpx.AsyncClient, "request", request)
    asyncio.run(main())
    assert (peak, len(running)) == (1, RUNNING_MAX)
