"""The abilities that `InMemoryStore` lacks: expiry, several nodes, and errors for values that are not JSON."""

import asyncio
import multiprocessing
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import httpx
import pytest
from conftest import until
from langgraph.store.base import IndexConfig, PutOp, TTLConfig
from test_any_store import NOTES, embed, keys, read

from folkmoot import AsyncClient, Refused, Unavailable
from folkmoot.langgraph import FolkmootStore
from folkmoot.langgraph.items import Items

INDEX: IndexConfig = {"dims": 4, "embed": embed, "fields": ["text"]}


@pytest.fixture
def collection() -> str:
    return f"t{uuid.uuid4().hex}"


def ask(method: str, url: str, body: Any = None) -> Any:
    return httpx.request(method, url, json=body, trust_env=False, verify=False).raise_for_status().json()


@contextmanager
def partition(nodes: list[str]) -> Iterator[None]:
    for node, other in (nodes, nodes[::-1]):
        ask("POST", f"{node}/v1/chaos/block", {"peers": [ask("GET", f"{other}/v1/cluster")["node"]]})
    try:
        until(lambda: ask("GET", f"{nodes[0]}/v1/cluster")["partitioned"])
        yield
    finally:
        for node in nodes:
            ask("DELETE", f"{node}/v1/chaos/block")


def test_an_item_expires_unless_a_read_renews_it(
    nodes: list[str], collection: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def set_clock(minutes: float, start: float = time.time()) -> None:
        monkeypatch.setattr(time, "time", lambda: start + 60 * minutes)

    with FolkmootStore(nodes, collection=collection, index=INDEX, ttl={"default_ttl": 10}) as store:
        set_clock(0)
        for key in ("got", "found", "peeked", "kept"):
            store.put(NOTES, key, {"text": "cat", "key": key})
        store.put(("other",), "unread", {})
        store.put(NOTES, "kept", {"text": "cat"}, ttl=None)
        set_clock(9)
        assert store.get(NOTES, "got") and store.get(NOTES, "peeked", refresh_ttl=False)
        assert store.search(NOTES, query="cat", filter={"key": "found"})
        set_clock(11)
        assert (store.get(NOTES, "peeked"), store.list_namespaces()) == (None, [NOTES])
        for query in (None, "cat"):
            assert keys(store.search((), query=query, refresh_ttl=False)) == ["found", "got", "kept"]
        assert [store.sweep_ttl(), store.sweep_ttl()] == [2, 0]
        set_clock(20)
        assert (keys(store.search(())), store.sweep_ttl()) == (["kept"], 2)


def test_the_sweeper_deletes_expired_items(nodes: list[str], collection: str) -> None:
    ttl: TTLConfig = {"sweep_interval_minutes": 0.001}  # type: ignore[typeddict-item]
    with FolkmootStore(nodes, collection=collection, ttl=ttl) as store:
        store.batch([PutOp(NOTES, "short", {}, ttl=0.001), PutOp(NOTES, "long", {}, ttl=60)])
        until(lambda: [it["id"] for it in ask("GET", f"{nodes[0]}/v1/docs/{collection}")["items"]] == ["notes/=long"])


def test_after_a_partition_the_later_put_wins_with_its_own_embedding(nodes: list[str], collection: str) -> None:
    here, there = (FolkmootStore(node, collection=collection, index=INDEX) for node in nodes)
    with here, there:
        here.put(NOTES, "pet", {"text": "cat"})
        until(lambda: there.get(NOTES, "pet"))
        with partition(nodes):
            here.batch([PutOp(NOTES, "pet", {"text": "dog", "by": "here"}), PutOp(NOTES, "a", {})])
            there.batch([PutOp(NOTES, "pet", {"text": "cat", "age": 3}), PutOp(NOTES, "b", {})])
            assert there.get(NOTES, "a") is None
        for store in (here, there):
            until(lambda: keys(store.search(NOTES)) == ["a", "b", "pet"])
            [pet] = store.search(NOTES, query="cat", limit=1)
            assert pet.value == {"text": "cat", "age": 3} and pet.score == pytest.approx(1)


def test_a_concurrent_renewal_keeps_the_ttl_of_a_put(
    nodes: list[str], collection: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    here, there = (FolkmootStore(node, collection=collection) for node in nodes)
    with here, there:
        here.batch([PutOp(NOTES, "longer", {}, ttl=10), PutOp(NOTES, "shorter", {}, ttl=1_000)])
        until(lambda: there.get(NOTES, "shorter", refresh_ttl=False))
        with partition(nodes):
            here.batch([PutOp(NOTES, "longer", {}, ttl=1_000), PutOp(NOTES, "shorter", {}, ttl=10)])
            assert len(there.search(NOTES)) == 2
            there.put(("other",), "last", {})
        until(lambda: here.get(("other",), "last"))
        later = time.time() + 60 * 20
        monkeypatch.setattr(time, "time", lambda: later)
        assert (keys(here.search(NOTES)), here.sweep_ttl()) == (["longer"], 1)


def test_a_sweep_keeps_an_item_that_is_replaced_meanwhile(
    nodes: list[str], collection: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def sweep(store: FolkmootStore) -> int:
        async with AsyncClient(nodes[0]) as client:
            send = client.request

            async def send_and_replace(method: str, *arguments: Any, **options: Any) -> Any:
                answer = await send(method, *arguments, **options)
                if method == "GET":
                    await store.aput(NOTES, "3", {})
                return answer

            monkeypatch.setattr(client, "request", send_and_replace)
            return await Items(client, collection).sweep()

    with FolkmootStore(nodes, collection=collection) as store:
        store.batch([PutOp(NOTES, str(n), {}, ttl=-1) for n in range(7)])
        assert (asyncio.run(sweep(store)), store.sweep_ttl(), keys(store.search(NOTES))) == (6, 0, ["3"])


def test_a_query_refuses_to_cut_its_result(nodes: list[str], collection: str) -> None:
    with FolkmootStore(nodes, collection=collection, index=INDEX) as store:
        store.batch([PutOp(NOTES, str(n), {"text": "cat"}) for n in range(1_001)])
        assert len(store.search(NOTES, query="cat", offset=999, limit=1)) == 1
        with pytest.raises(ValueError, match="only the best 1000 items"):
            store.search(NOTES, query="cat", offset=999, limit=2)


def test_a_forked_child_can_use_the_store(nodes: list[str], collection: str) -> None:
    with FolkmootStore(nodes[0], collection=collection) as store:
        store.put(NOTES, "parent", {})
        (child := multiprocessing.get_context("fork").Process(target=store.put, args=(NOTES, "child", {}))).start()
        until(lambda: child.exitcode == 0)
        assert keys(store.search(NOTES)) == ["child", "parent"]


def test_a_name_with_dots_filters_a_nested_field(nodes: list[str], collection: str) -> None:
    values: dict[str, Any] = {"a": {"by": {"age": 36}}, "b": {"by": {"age": 20}}, "c": {"by.age": 36}, "d": {"by": 1}}
    with FolkmootStore(nodes, collection=collection) as store:
        store.batch([PutOp(NOTES, key, value) for key, value in values.items()])
        for wanted, found in [(36, "ac"), ({"$gt": 1, "$lt": 30}, "b"), ({"$ne": 36}, "bd"), (None, "d")]:
            assert keys(store.search(NOTES, filter={"by.age": wanted})) == list(found)


def test_a_list_of_namespaces_leaves_the_items_unread(
    nodes: list[str], collection: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    pages, page_of = list[int](), Items._page

    async def counting(items: Items, **params: Any) -> Any:
        page = await page_of(items, **params, explain="true")
        pages.append(page["explain"]["examined"])
        return page

    def listed(**options: Any) -> tuple[list[str], list[int]]:
        pages.clear()
        return ["/".join(it) for it in store.list_namespaces(**options)], pages

    places = [(("a",), key) for key in range(150)] + [(("b", "x"), key) for key in range(150)]
    places += [(("c", "x", str(n)), 1) for n in range(450)] + [(("c", label), 1) for label in ("x-", "x0")]
    with FolkmootStore(nodes[0], collection=collection) as store:
        store.batch([PutOp(namespace, str(key), {}) for namespace, key in places])
        monkeypatch.setattr(Items, "_page", counting)
        assert listed(limit=3) == (["a", "b/x", "c/x/0"], [454])
        assert listed(max_depth=1) == (["a", "b", "c"], [3])
        assert listed(prefix=("c",), max_depth=2) == (["c/x", "c/x-", "c/x0"], [3])
        assert listed(max_depth=2) == (["a", "b/x", "c/x", "c/x-", "c/x0"], [101, 1])
        assert listed(suffix=("99",), max_depth=1)[0] == ["c"]


def test_an_expired_item_does_not_hide_its_namespace(nodes: list[str], collection: str) -> None:
    with FolkmootStore(nodes[0], collection=collection) as store:
        store.batch([PutOp(tuple(labels), "1", {}, ttl=-1) for labels in ("a", "ax", "bx", "c")])
        store.batch([PutOp(tuple(labels), "2", {}) for labels in ("a", "by")])
        assert store.list_namespaces() == [("a",), ("b", "y")]
        assert store.list_namespaces(max_depth=1) == [("a",), ("b",)]


def test_gathered_calls_travel_together_and_fail_alone(nodes: list[str], collection: str, requests: list[str]) -> None:
    embedded: list[int] = []

    def counting(texts: Any) -> Any:
        embedded.append(len(texts))
        return embed(texts)

    async def main(store: FolkmootStore) -> None:
        wrong = {7: object(), 150: 3**50}
        puts = (store.aput(NOTES, str(n), {"text": f"cat {n}", "n": wrong.get(n, n)}) for n in range(300))
        errors = await asyncio.gather(*puts, return_exceptions=True)
        assert {n: type(error) for n, error in enumerate(errors) if error} == {7: TypeError, 150: Refused}
        asked = [n for n in range(320) if n % 4]
        items = await asyncio.gather(*(store.aget(NOTES, str(n)) for n in asked))
        assert [it and it.value["n"] for it in items] == [None if n in wrong or n >= 300 else n for n in asked]

    with FolkmootStore(nodes[0], collection=collection, index={**INDEX, "embed": counting}) as store:
        asyncio.run(main(store))
    assert embedded == [300] and len(requests) < 50


def test_a_wrong_put_writes_nothing_of_its_batch(nodes: list[str], collection: str) -> None:
    wrong: list[tuple[Any, type[Exception]]] = [(object(), TypeError), (float("nan"), ValueError), (3**50, Refused)]
    with FolkmootStore(nodes, collection=collection, index={**INDEX, "dims": 3}) as store:
        for value, error in wrong:
            with pytest.raises(error):
                store.batch([PutOp(NOTES, "good", {}), PutOp(NOTES, "bad", {"value": value})])
        with pytest.raises(ValueError, match="returned 4 dimensions, but `dims` is 3"):
            store.put(NOTES, "bad", {"text": "cat"})
        assert store.search(()) == []
    with pytest.raises(Unavailable, match="closed"):
        read(store, NOTES, "good")


def test_the_end_of_the_block_waits_for_the_puts_that_are_under_way(
    nodes: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("folkmoot.langgraph.connection.RELEASE_MAX", 3_600)

    async def main() -> None:
        async with FolkmootStore(nodes[0], collection="ending") as store:
            puts = [asyncio.create_task(store.aput(("a",), str(n), {"n": n})) for n in range(50)]
        await asyncio.gather(*puts)

    asyncio.run(main())
    with FolkmootStore(nodes[0], collection="ending") as store:
        assert len(store.search(("a",), limit=100)) == 50
