"""Each test runs against LangGraph's `InMemoryStore` and against `FolkmootStore`, with sync and with async calls."""

import asyncio
import uuid
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from datetime import UTC, datetime
from typing import Any, TypedDict

import pytest
from langgraph.config import get_store
from langgraph.graph import START, StateGraph
from langgraph.store.base import BaseStore, GetOp, IndexConfig, InvalidNamespaceError, Item, ListNamespacesOp
from langgraph.store.base import Op, PutOp, Result, SearchOp
from langgraph.store.memory import InMemoryStore

from folkmoot.langgraph import FolkmootStore

WORDS = ["cat", "dog", "fish", "bird"]
NOTES = ("notes",)


def embed(texts: Sequence[str]) -> list[list[float]]:
    return [[text.count(word) + 0.01 for word in WORDS] for text in texts]


class ThroughAsync(BaseStore):
    """Sends each call to `abatch`, each time from a new event loop."""

    def __init__(self, store: BaseStore) -> None:
        self.store = store

    def batch(self, ops: Iterable[Op]) -> list[Result]:
        return asyncio.run(self.abatch(ops))

    async def abatch(self, ops: Iterable[Op]) -> list[Result]:
        return await self.store.abatch(ops)


@pytest.fixture
def index() -> IndexConfig | None:
    return None


with_index = pytest.mark.parametrize("index", [{"dims": 4, "embed": embed, "fields": ["text", "parts[*].text"]}])


@pytest.fixture(params=["memory-sync", "memory-async", "folkmoot-sync", "folkmoot-async"])
def store(request: pytest.FixtureRequest, nodes: list[str], index: IndexConfig | None) -> Iterator[BaseStore]:
    with ExitStack() as cleanup:
        store: BaseStore = InMemoryStore(index=index)
        if request.param.startswith("folkmoot"):
            store = cleanup.enter_context(FolkmootStore(nodes, collection=f"t{uuid.uuid4().hex}", index=index))
        yield ThroughAsync(store) if request.param.endswith("-async") else store


def read(store: BaseStore, namespace: tuple[str, ...], key: str) -> Item:
    item = store.get(namespace, key)
    assert item and (item.namespace, item.key) == (namespace, key)
    return item


def keys(items: Iterable[Item]) -> list[str]:
    return [item.key for item in items]


def test_a_put_replaces_the_whole_value_and_a_delete_removes_it(store: BaseStore) -> None:
    store.put(NOTES, "ab", {"a": 1, "nested": {"x": 1}})
    assert store.get(NOTES, "a") is None
    store.put(NOTES, "ab", {"nested": {"y": 2}})
    assert read(store, NOTES, "ab").value == {"nested": {"y": 2}}
    for _ in range(2):
        store.delete(NOTES, "ab")
        assert (store.get(NOTES, "ab"), store.search(NOTES)) == (None, [])
    store.put(NOTES, "ab", {})
    assert read(store, NOTES, "ab").value == {}


def test_each_put_sets_both_times_and_a_read_sets_none(store: BaseStore) -> None:
    for _ in range(2):
        before = datetime.now(UTC)
        store.put(NOTES, "k", {"same": True})
        item = read(store, NOTES, "k")
        assert before <= item.created_at <= item.updated_at <= datetime.now(UTC)
        assert [item] == store.search(NOTES) == [read(store, NOTES, "k")]


def test_odd_namespaces_and_keys_stay_apart(store: BaseStore) -> None:
    labels = ["a/b", "a%2Fb", "=b", ">", "*", " ", "ü😀", "\n\x85", "?x=1#y&z+", "x" * 900, "x" * 901]
    places: list[tuple[tuple[str, ...], str]] = [(("a", "b"), "c"), (("a",), "b/c"), (("a", "b"), "=c")]
    places += [(("a", label), "c") for label in labels] + [(("a",), key) for key in [*labels, "", ".", "..", "\0"]]
    store.batch([PutOp(*place, {"n": n}) for n, place in enumerate(places)])
    assert [read(store, *place).value["n"] for place in places] == list(range(len(places)))
    assert sorted((it.namespace, it.key) for it in store.search(("a",), limit=99)) == sorted(places)
    assert sorted(keys(store.search(("a", "b")))) == ["=c", "c"]
    assert store.list_namespaces() == sorted({namespace for namespace, _ in places})


def test_odd_values_come_back_unchanged(store: BaseStore) -> None:
    value: dict[str, Any] = {"": None, "a.b": [{}, [], [None]], "$gt": "\0\"😀", "k" * 5_000: "v" * 100_000}
    value |= {"id": 2**64 - 1, "low": -(2**63)}
    value |= {"float": 1.0, "int": 1, "bool": True, "tiny": 5e-324, "embedding": "no", "item": {}}
    store.put(NOTES, "k", value)
    stored = read(store, NOTES, "k").value
    assert stored == value and all(type(stored[name]) is type(value[name]) for name in value)


def test_invalid_namespaces_and_operators_are_refused(store: BaseStore) -> None:
    for namespace in [(), ("",), ("a.b",), ("langgraph",)]:
        with pytest.raises(InvalidNamespaceError):
            store.put(namespace, "k", {})
    store.put(NOTES, "k", {"n": 1})
    with pytest.raises(ValueError, match="Unsupported operator"):
        store.search(NOTES, filter={"n": {"$near": 1}})


def test_a_prefix_matches_whole_labels(store: BaseStore) -> None:
    store.batch([PutOp(tuple(it.split()), it, {}) for it in ["u", "u ada", "u ada old", "u adam", "us ada"]])
    assert sorted(keys(store.search(("u", "ada")))) == ["u ada", "u ada old"]
    assert [len(store.search(prefix)) for prefix in [(), ("u",), ("ada",), ("u", "*")]] == [5, 4, 0, 0]


def test_filters_select_by_value(store: BaseStore) -> None:
    store.put(NOTES, "a", {"n": 1, "tags": ["x", "y"], "by": {"name": "ada", "age": 36}, "a.b": 'q"\\\n😀'})
    store.put(NOTES, "b", {"n": 2.5, "tags": ["y", "x"], "by": {"name": "bob", "age": 20}, "done": True})
    store.put(NOTES, "c", {"n": -3, "tags": [], "by": "nobody", "done": False, "big": 2**63})
    cases: list[tuple[dict[str, Any], str]] = [
        ({}, "abc"),
        ({"n": 1.0}, "a"),
        ({"n": "1"}, ""),
        ({"n": {"$eq": -3}}, "c"),
        ({"n": {"$ne": 1}}, "bc"),
        ({"n": {"$gt": 1}}, "b"),
        ({"n": {"$gte": 1}}, "ab"),
        ({"n": {"$lt": 1}}, "c"),
        ({"n": {"$gt": -3, "$lte": 2.5}}, "ab"),
        ({"n": {"$gte": 1}, "done": True}, "b"),
        ({"done": None}, "a"),
        ({"done": {"$ne": True}}, "ac"),
        ({"tags": ("x", "y")}, "a"),
        ({"tags": []}, "c"),
        ({"tags": "x"}, ""),
        ({"by": {"name": "ada"}}, "a"),
        ({"by": {"$eq": {"name": "ada"}}}, ""),
        ({"by": {"age": {"$lt": 30}}}, "b"),
        ({"by": {"age": {"$ne": 20}}}, "a"),
        ({"by": {}}, "ab"),
        ({"a.b": 'q"\\\n😀'}, "a"),
        ({"big": 2**63}, "c"),
        ({'x"] == null || doc["y': 1}, ""),
    ]
    for wanted, found in cases:
        assert "".join(sorted(keys(store.search(NOTES, filter=wanted)))) == found, wanted


def test_pages_have_each_item_once(store: BaseStore) -> None:
    store.batch([PutOp(NOTES, str(n), {"odd": n % 2}) for n in range(1_100)] + [PutOp(("z",), "k", {})])
    assert [len(store.search(NOTES, limit=limit)) for limit in (0, 1_050)] == [0, 1_050]
    pages = [keys(store.search(NOTES, filter={"odd": 1}, limit=300, offset=offset)) for offset in (0, 300, 600)]
    assert [len(page) for page in pages] == [300, 250, 0]
    assert sorted(int(key) for page in pages for key in page) == list(range(1, 1_100, 2))
    store.batch([PutOp((*NOTES, label), "k", {}) for label in "0>z"])
    assert store.list_namespaces() == [NOTES, (*NOTES, "0"), (*NOTES, ">"), (*NOTES, "z"), ("z",)]


def test_namespaces_are_sorted_matched_and_cut(store: BaseStore) -> None:
    store.batch([PutOp(tuple(letters), key, {}) for letters in ["bxc", "a", "abc", "abd", "axcd"] for key in "12"])

    def listed(**options: Any) -> str:
        return " ".join("".join(namespace) for namespace in store.list_namespaces(**options))

    assert listed() == "a abc abd axcd bxc"
    assert listed(prefix=("a", "b")) == "abc abd"
    assert listed(prefix=("*", "x")) == "axcd bxc"
    assert listed(prefix=("a", "*", "c")) == "abc axcd"
    assert listed(suffix=("c", "*")) == "axcd"
    assert listed(prefix=("a",), suffix=("d",), max_depth=2) == "ab ax"
    assert listed(max_depth=2, limit=2, offset=1) == "ab ax"


def test_a_batch_reads_before_it_writes_and_its_last_write_wins(store: BaseStore) -> None:
    store.put(NOTES, "old", {"n": 0})
    old = read(store, NOTES, "old")
    ops: list[Op] = [PutOp(NOTES, "new", {"n": 1}), GetOp(NOTES, "new"), PutOp(NOTES, "old", None), GetOp(NOTES, "old")]
    ops += [SearchOp(NOTES), PutOp(NOTES, "new", None), PutOp(NOTES, "new", {"n": 2}), ListNamespacesOp()]
    assert store.batch(iter(ops)) == [None, None, None, old, [old], None, None, [NOTES]]
    assert [(it.key, it.value) for it in store.search(NOTES)] == [("new", {"n": 2})]
    assert store.batch([]) == []


def test_threads_share_a_store(store: BaseStore) -> None:
    store.put(NOTES, "first", {})
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda n: store.put(NOTES, str(n), {}), range(24)))
    assert len(store.search(NOTES, limit=99)) == 25


def test_many_concurrent_puts_all_succeed(store: BaseStore) -> None:
    store.put(NOTES, "first", {})

    async def put_all() -> None:
        # Together, these values do not fit into the queue of a client.
        await asyncio.gather(*(store.aput(NOTES, str(n), {"text": "x" * 900_000}) for n in range(24)))

    asyncio.run(put_all())
    assert read(store, NOTES, "23")


def test_without_an_index_a_query_is_ignored(store: BaseStore) -> None:
    store.put(NOTES, "k", {"text": "dog"})
    assert [(it.key, it.score) for it in store.search(NOTES, query="cat")] == [("k", None)]


@with_index
def test_a_query_ranks_items_by_their_most_similar_text(store: BaseStore) -> None:
    store.put(NOTES, "dog", {"text": "dog dog dog cat", "n": 1})
    store.put(NOTES, "plain", {"text": "cat", "n": 1}, index=False)
    store.put(NOTES, "parts", {"text": "bird", "parts": [{"text": "fish"}, {"text": "cat"}], "n": 2})
    store.put((*NOTES, "old"), "title", {"text": "fish", "title": "cat dog", "n": 1}, index=["title"])
    store.put(("other",), "cat", {"text": "cat"})
    found = store.search(NOTES, query="cat")
    assert keys(found) == ["parts", "title", "dog", "plain"]
    assert [it.score for it in found] == pytest.approx([1.0, 0.714072, 0.328059, None], abs=1e-3)
    assert found[0].value == read(store, NOTES, "parts").value
    assert keys(store.search(NOTES, query="cat", filter={"n": 1}, limit=2)) == ["title", "dog"]
    assert keys(store.search(NOTES, query="cat", offset=2, limit=2)) == ["dog", "plain"]
    assert store.search(NOTES, query="cat", limit=5_000) == found
    assert store.search(("empty",), query="cat") == store.search(NOTES, query="cat", limit=0) == []


@with_index
def test_a_query_follows_puts_and_deletes(store: BaseStore) -> None:
    store.batch([PutOp(NOTES, word, {"text": word}) for word in WORDS])
    assert keys(store.search(NOTES, query="cat", limit=1)) == ["cat"]
    store.put(NOTES, "cat", {"text": "bird bird"})
    store.put(NOTES, "fish", {"text": "cat dog"})
    store.delete(NOTES, "dog")
    assert [keys(store.search(NOTES, query=query, limit=1)) for query in ("cat", "dog")] == [["fish"], ["fish"]]


class Chat(TypedDict):
    user: str
    text: str


@with_index
def test_a_graph_remembers_between_its_runs(store: BaseStore) -> None:
    def recall(state: Chat) -> dict[str, str]:
        namespace = ("memories", state["user"])
        found = get_store().search(namespace, query=state["text"], limit=1)
        get_store().put(namespace, uuid.uuid4().hex, {"text": state["text"]})
        return {"text": found[0].value["text"] if found else "nothing"}

    graph = StateGraph(Chat).add_node(recall).add_edge(START, "recall").compile(store=store)
    for text in ("my cat is Tom", "my dog is Rex"):
        graph.invoke(Chat(user="ada", text=text))
    assert graph.invoke(Chat(user="bob", text="which cat?"))["text"] == "nothing"
    assert asyncio.run(graph.ainvoke(Chat(user="ada", text="which cat?")))["text"] == "my cat is Tom"
