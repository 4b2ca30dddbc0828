"""Workers of a queue."""

import asyncio
import os
import socket

import pytest

from folkmoot import AsyncClient, AsyncTask


def test_idle_workers_leave_connections_for_other_requests(nodes: list[str]) -> None:
    async def main() -> None:
        # An idle worker waits for 30 s at the node.
        async with AsyncClient(nodes) as client, asyncio.timeout(20):
            await client.queue("busy").push(1)
            task = await client.queue("busy").claim()
            assert task
            idle = [asyncio.create_task(client.queue("idle").claim()) for _ in range(110)]
            # The first turn of the event loop sends the claims. The next request then queues behind them.
            await asyncio.sleep(0)
            await task.complete()
            await client.put("reports/1", {})
            for claim in idle:
                claim.cancel()
            await asyncio.gather(*idle, return_exceptions=True)

    asyncio.run(main())


def test_a_cancelled_worker_keeps_its_task_during_the_cleanup(nodes: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes) as client, asyncio.timeout(30):
            queue, started, stolen = client.queue("cleaned"), asyncio.Event(), list[AsyncTask | None]()

            async def handle(_: AsyncTask) -> None:
                try:
                    started.set()
                    await asyncio.Event().wait()
                finally:
                    stolen.append(await queue.claim(wait=6))

            await queue.push(1)
            worker = asyncio.create_task(queue.work(handle, lease=2))
            await started.wait()
            worker.cancel()
            await asyncio.wait([worker])
            assert stolen == [None]

    asyncio.run(main())


def test_a_failure_is_reported_without_a_lone_surrogate(nodes: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes) as client, asyncio.timeout(20):
            await client.queue("failing").push(1)
            task = await client.queue("failing").claim()
            assert task
            await task.fail("no file \udcff")

    asyncio.run(main())


def test_a_worker_is_listed_and_follows_the_drain_of_its_host(
    nodes: list[str], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "yew")

    async def main() -> None:
        async with AsyncClient(nodes[:1]) as client, asyncio.timeout(20):
            queue = client.queue("drained")
            await client.put("workers/yew", {"status": "draining"})
            await queue.push(1)
            assert [await queue.claim(wait=0), await queue.claim(wait=0)] == [None, None]
            assert caplog.text.count("folkmoot worker undrain yew") == 1
            assert await client.get(f"workers/yew-{os.getpid()}")
            await client.put("workers/yew", {"status": "active"})
            assert await queue.claim(wait=5)

    asyncio.run(main())
