"""Concurrent writes travel together, and each keeps its own result."""

import asyncio

import pytest

import folkmoot


def test_gathered_writes_share_requests(nodes: list[str], requests: list[str]) -> None:
    async def main() -> None:
        async with folkmoot.connect(nodes[0]) as client:
            await asyncio.gather(*(client.put(f"gathered/{n:04}", {"n": n}) for n in range(1_200)))
            assert [path for path in requests if "ticket" not in path] == ["/v1/writes?durability=local"] * 5
            assert [it.fields["n"] async for it in client.find("gathered")] == list(range(1_200))

    asyncio.run(main())


def test_a_refused_write_harms_no_other(nodes: list[str]) -> None:
    async def main() -> None:
        async with folkmoot.connect(nodes[0]) as client:
            writes = [client.patch(f"refused/{n}", [{"field": "n", "incr": 1}], upsert=n != 4) for n in range(9)]
            writes += [client.put("refused/9", {"n": 3**50}), client.delete("refused/0")]
            results = await asyncio.gather(*writes, return_exceptions=True)
            assert [n for n, it in enumerate(results) if not isinstance(it, folkmoot.Receipt)] == [4, 9]
            assert {it.id: it.fields["n"] async for it in client.find("refused")} == dict.fromkeys("1235678", 1)

    asyncio.run(main())


def test_a_write_with_diff_skips_equal_values_alone_and_in_a_shared_request(nodes: list[str]) -> None:
    async def main() -> None:
        async with folkmoot.connect(nodes[0]) as client:
            names = ["equal/a", "equal/b"]

            async def etags() -> list[str | None]:
                return [it.etag for it in [await client.get(name) for name in names] if it]

            await asyncio.gather(*(client.put(name, {"n": 1}) for name in names))
            for write in (client.put, client.patch):
                before = await etags()
                await asyncio.gather(*(write(name, {"n": 1}, diff=True) for name in names))
                await write("equal/a", {"n": 1}, diff=True)
                assert await etags() == before
                await write("equal/a", {"n": 1})
                assert await etags() != before

    asyncio.run(main())


def test_a_read_follows_the_writes_that_nobody_has_awaited(nodes: list[str]) -> None:
    async def main() -> None:
        async with folkmoot.connect(nodes[0]) as client:
            client.put("drafts/a", {"n": 1})
            client.update("drafts/a", lambda draft: draft.update(n=draft["n"] * 10))
            client.patch("drafts/a", {"is_last": True})
            draft = await client.get("drafts/a")
            assert draft and draft.fields == {"n": 10, "is_last": True}
            client.batch([{"op": "put", "collection": "drafts", "id": "b", "fields": {}}])
            assert [it.id async for it in client.find("drafts")] == ["a", "b"]
            client.queue("drafts").push(None, id="draft")
            assert (await client.tasks.get("draft"))["state"] == "pending"

    asyncio.run(main())


def test_offline_a_read_fails_behind_a_queued_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("folkmoot.closing.CLOSE_WAIT", 0.1)

    async def main() -> None:
        client = folkmoot.AsyncClient("http://127.0.0.1:1", timeout=3_600)
        written = client.put("drafts/a", {})
        with pytest.raises(folkmoot.Unavailable, match="still queued: cannot reach"):
            await asyncio.wait_for(client.get("drafts/a"), 60)
        with pytest.raises(folkmoot.Unavailable, match="1 not sent"):
            await client.close()
        with pytest.raises(folkmoot.Unavailable):
            await written

    asyncio.run(main())
