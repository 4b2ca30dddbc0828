"""`create`, `update`, quorum fields, and the writes that a lock or a task brings."""

import asyncio
import base64
import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.request import Request, urlopen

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


def test_each_holder_is_warned_of_a_lost_write_until_one_dismisses_the_warning(nodes: list[str]) -> None:
    with folkmoot.connect(nodes[0]) as client:
        grant = client.request("POST", "/v1/locks/poisoned", {"holder": "ada", "lease_ms": 60_000})
        # The clock names an own write of a replica that does not exist.
        lost = {"Folkmoot-Clock": "AQcAAAAADw"}
        body = json.dumps({"token": grant["token"]}).encode()
        headers = lost | {"Content-Type": "application/json"}
        urlopen(Request(f"{nodes[0]}/v1/locks/poisoned", body, headers, method="DELETE")).close()
        for is_warned, dismisses in (True, False), (True, True), (False, False):
            with client.lock("poisoned") as token:
                assert token.writes_may_be_missing == is_warned
                if dismisses:
                    token.dismiss_warning()


@pytest.mark.parametrize("is_stuck", [False, True])
def test_the_next_holder_gets_the_queued_writes_or_is_told(
    nodes: list[str], monkeypatch: pytest.MonkeyPatch, is_stuck: bool
) -> None:
    async def main() -> None:
        async with folkmoot.connect(nodes[0]) as first, folkmoot.connect(nodes[1]) as second:
            if is_stuck:
                monkeypatch.setattr(first._writes, "_prepare", lambda _: freed.wait())
            # A block that protects its writes would fail if they are stuck.
            async with first.lock(name, protect_writes=not is_stuck):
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
    session.advance("AQEBAQEBBQICAgICgAE")
    session.advance("AQEBAQEBCA")
    assert session.clock == "AQEBAQEBCQICAgICgAE"
    session.advance("AQEBAQEBCA", sent=session.clock)
    assert merge("Aw", session.clock) == "AwEBAQEBCA"


def test_concurrent_answers_keep_no_entry_that_a_node_has_left_out() -> None:
    def clock(*entries: tuple[int, int]) -> str:
        data = b"\x01" + b"".join(bytes([key] * 5 + [number]) for key, number in entries)
        return base64.urlsafe_b64encode(data).decode().rstrip("=")

    session = Session(5)
    session.advance(sent := clock((1, 2), (2, 2)))
    session.advance(clock((1, 2), (2, 2), (3, 4)), sent)
    # Every member has the write of the replica 1 by now.
    session.advance(clock((2, 6)), sent)
    assert session.clock == clock((2, 6), (3, 4))


def test_a_schema_is_checked_declared_and_read(nodes: list[str]) -> None:
    with folkmoot.connect(nodes[0]) as client:
        schema = {"fields": {"peak": {"type": "max"}}}
        assert client.schemas.check("gauges", schema)["needs_force"] is False
        assert client.schemas.get("gauges")["origin"] == "inferred"
        client.schemas.put("gauges", schema, force=True)
        assert client.schemas.get("gauges")["fields"]["peak"]["type"] == "max"
        assert {"gauges", "tasks"} <= {it["collection"] for it in client.schemas.find()}
        with pytest.raises(folkmoot.Refused, match="bad-schema"):
            client.schemas.put("gauges", {"fields": {"peak": {"type": "nonsense"}}})
