"""`create`, `update`, quorum fields, and the writes that a lock or a task brings."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import folkmoot
from folkmoot.session import Session, merge


def test_concurrent_updates_all_count(nodes: list[str]) -> None:
    with folkmoot.connect(nodes[0]) as client, ThreadPoolExecutor(4) as threads:
        with pytest.raises(folkmoot.Refused, match="not-found"):
            client.update("updated/a", dict.clear)
        client.create("updated/a", {"n": 0})
        with pytest.raises(folkmoot.Refused, match="precondition-failed"):
            client.create("updated/a", {"n": 9})
        counts = threads.map(lambda _: client.update("updated/a", lambda it: {"n": it["n"] + 1})["n"], range(20))
        assert sorted(counts) == list(range(1, 21))
        assert client.update("updated/a", lambda it: it.setdefault("m", {"k": 1})) == {"n": 20, "m": {"k": 1}}
        assert client.update("updated/a", lambda it: it.pop("m")) == {"n": 20}


def test_only_one_compare_and_set_succeeds(nodes: list[str]) -> None:
    swap: Any = [{"op": "test", "path": "/left", "value": 3}, {"op": "replace", "path": "/left", "value": 2}]
    with folkmoot.connect(nodes[0]) as client:
        client.request("PUT", "/v1/schemas/stock", {"fields": {"left": {"type": "quorum"}}})
        client.create("stock/mug", {})
        client.patch("stock/mug", {"left": 3}, durability="quorum")
        client.patch("stock/mug", swap, durability="quorum")
        with pytest.raises(folkmoot.Refused, match="patch-conflict"):
            client.patch("stock/mug", swap, durability="quorum")
        assert (mug := client.get("stock/mug", consistency="quorum")) and (mug.fields, mug.stale) == ({"left": 2}, [])


@pytest.mark.parametrize("is_stuck", [False, True])
def test_the_next_holder_gets_the_queued_writes_or_is_told(
    nodes: list[str], monkeypatch: pytest.MonkeyPatch, is_stuck: bool
) -> None:
    async def main() -> None:
        async with folkmoot.connect(nodes[0]) as first, folkmoot.connect(nodes[1]) as second:
            if is_stuck:
                monkeypatch.setattr(first._writes, "_prepare", lambda _: freed.wait())
            async with first.lock(name):
                for n in range(20):
                    first.put(name, {"n": n})
            async with second.lock(name) as grant:
                seen = await second.get(name)
            monkeypatch.undo()
            first._writes._ticket = (await first.request("GET", "/v1/ticket"))["ticket"]
            freed.set()
        assert (grant.writes_may_be_missing, seen and seen.fields) == ((True, None) if is_stuck else (False, {"n": 19}))

    name, freed = f"brought/{is_stuck}", asyncio.Event()
    asyncio.run(main())


def test_an_answer_does_not_replace_a_clock_that_came_meanwhile() -> None:
    session = Session(5)
    session.succeeded("AQEBAQEBBQICAgICgAE")
    session.succeeded("AQEBAQEBCA")
    assert session.clock == "AQEBAQEBCQICAgICgAE"
    session.succeeded("AQEBAQEBCA", sent=session.clock)
    assert merge("Aw", session.clock) == "AwEBAQEBCA"
