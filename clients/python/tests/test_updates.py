"""`update` writes only what its function changes, and keeps its place among the writes of its document."""

import asyncio
import json
import math
import random
import subprocess
import sys
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from conftest import until

import folkmoot
from folkmoot import AsyncClient, Client, Refused
from folkmoot.nodes import Nodes
from folkmoot.request import Answer, Request
from folkmoot.testing import Cluster

UPDATE = "application/vnd.folkmoot.update+json"
SCALARS = [20.0, 0.1, 1e300, 1, 0, True, False, None, "", "20.0", 2**53 + 1, 2**64 - 1, -(2**63)]
KEYS = ["a", "b", "a/b", "~1", "a.b", "0", "-", "é", "__proto__"]


@pytest.fixture
def client(nodes: list[str]) -> Iterator[Client]:
    with folkmoot.connect(nodes[0]) as client:
        yield client


@pytest.fixture
def patches(monkeypatch: pytest.MonkeyPatch) -> list[Request]:
    sent, send = list[Request](), Nodes.send

    async def noting(nodes: Nodes, node: int, request: Request, *arguments: Any, **options: Any) -> Answer:
        if request.method == "PATCH":
            sent.append(request)
        return await send(nodes, node, request, *arguments, **options)

    monkeypatch.setattr(Nodes, "send", noting)
    return sent


def text(value: Any) -> str:
    """Unlike `==`, this tells `1` from `1.0` and `True`."""
    return json.dumps(value, sort_keys=True)


def fields(client: Client, name: str) -> Any:
    return client.request("GET", f"/v1/docs/{name}")["fields"]


def run(nodes: list[str], scene: Callable[[AsyncClient], Awaitable[None]], **options: Any) -> None:
    async def main() -> None:
        async with asyncio.timeout(120), AsyncClient(nodes[0], **options) as client:
            await scene(client)

    asyncio.run(main())


def edit_a_shallow_copy(it: Any) -> Any:
    copy: Any = dict(it, one=2)
    copy["env"]["1"] = "y"
    return copy


@pytest.mark.parametrize(
    ("change", "steps"),
    [
        (lambda it: None, []),
        (dict, []),
        (lambda it: it.update(list=(1, {"b": 2, "a": 1}), env={1: "x", "a/~": 0}), []),
        (lambda it: it.update(one=True), [["add", "/one", True]]),
        (lambda it: it.update(one=1.0), [["add", "/one", 1.0]]),
        (lambda it: it["list"].__setitem__(0, True), [["add", "/list", [True, {"a": 1, "b": 2}]]]),
        (lambda it: it["env"].update({"a/~": None}), [["add", "/env/a~1~0", None]]),
        (lambda it: it["env"].update(new=None), [["add", "/env/new", None]]),
        (lambda it: it.pop("env"), [["remove", "/env"]]),
        (lambda it: it.setdefault("new", {"k": 1}), [["add", "/new", {"k": 1}]]),
        (lambda it: it | {"env": {"1": "x"}}, [["remove", "/env/a~1~0"]]),
        (edit_a_shallow_copy, [["add", "/env/1", "y"], ["add", "/one", 2]]),
    ],
)
def test_an_update_sends_only_the_difference(client: Client, patches: list[Request], change: Any, steps: Any) -> None:
    client.put("differences/a", {"env": {"1": "x", "a/~": 0}, "list": [1, {"a": 1, "b": 2}], "one": 1})
    new = client.update("differences/a", change)
    sent = [[*step.values()] for it in patches if it.headers["content-type"] == UPDATE for step in json.loads(it.body)]
    assert (text(sent), bool(patches)) == (text(steps), bool(steps))
    assert text(fields(client, "differences/a")) == text(json.loads(json.dumps(new)))


@pytest.mark.parametrize(
    ("change", "words"),
    [
        (lambda it: {"visits": it["visits"] + 1}, "without the field `name`"),
        (lambda it: it.pop("missing", {}), "without the field `name`"),
        (lambda it: (dict(it), it.update(visits=2))[0], "only one"),
        (lambda it: it.update(visits=math.nan), "not JSON compliant"),
        (lambda it: it.update(visits={1}), "not JSON serializable"),
    ],
)
def test_a_doubtful_result_writes_nothing(client: Client, patches: list[Request], change: Any, words: str) -> None:
    client.put("doubts/a", {"name": "ada", "visits": 1})
    with pytest.raises((TypeError, ValueError), match=words):
        client.update("doubts/a", change)
    assert (patches, client.queued) == ([], 0)


def test_an_update_refuses_to_change_a_counter(client: Client) -> None:
    client.incr("posts/a", "likes")
    with pytest.raises(Refused, match="does-not-fit.*incr"):
        client.update("posts/a", lambda it: it.update(likes=it["likes"] + 1, title="lost"))
    client.update("posts/a", lambda it: it.update(text="kept"))
    assert fields(client, "posts/a") == {"likes": 1, "text": "kept"}


def test_writes_of_one_document_keep_their_order_around_updates(nodes: list[str]) -> None:
    async def scene(client: AsyncClient) -> None:
        def count(it: Any) -> None:
            seen.append(it["n"])
            it["n"] += 1

        client.put("ordered/a:1", {"n": 0})
        for _ in range(30):
            client.update("ordered/a:1", count)
        client.patch("ordered/a:1", {"n": 100}, priority="urgent")
        client.update("ordered/a:1", count)
        client.batch([{"op": "put", "collection": "ordered", "id": "a:1", "fields": {"n": 200}}])
        client.update("ordered/a:1", count)
        assert client.queued == 35
        await client.flush()
        assert (seen, client.queued) == ([*range(30), 100, 200], 0)

    seen = list[int]()
    run(nodes, scene)


def test_a_slow_function_holds_up_only_its_document_until_it_is_cancelled(nodes: list[str]) -> None:
    async def scene(client: AsyncClient) -> None:
        async def hang(it: Any) -> None:
            started.set()
            await asyncio.Event().wait()

        await client.put("slow/a", {"n": 0})
        slow = client.update("slow/a", hang)
        client.update("slow/a", dict.clear).cancel()
        await started.wait()
        # A write stays in the queue when its caller stops waiting.
        client.patch("slow/a", {"n": 1}).cancel()
        last = client.update("slow/a", lambda it: it.update(n=it["n"] + 1))
        with pytest.raises(folkmoot.QueueFull):
            client.delete("slow/a")
        await client.put("slow/b", {})
        assert (document := await client.get("slow/a")) and document.fields == {"n": 0}
        slow.cancel()
        assert await last == {"n": 2}

    started = asyncio.Event()
    run(nodes, scene, queue_max=3)


def test_closing_fails_the_writes_behind_an_update(nodes: list[str]) -> None:
    async def scene(client: AsyncClient) -> None:
        async def close(it: Any) -> None:
            await client.close()
            it["n"] = 1

        await client.put("closed/a", {"n": 0})
        calls: list[Any] = [client.update("closed/a", close), client.delete("closed/a")]
        calls.append(client.update("closed/a", dict.clear))
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert [type(it) for it in errors] == [folkmoot.Unavailable] * 3

    run(nodes, scene)


def test_two_functions_can_update_the_document_of_each_other(nodes: list[str]) -> None:
    async def scene(client: AsyncClient) -> None:
        async def visit(own: str, other: str) -> None:
            async def change(it: Any) -> None:
                if own not in visitors:
                    visitors.add(own)
                    await both_run.wait()
                    await client.update(other, lambda it: it.update(visited=True))
                    await client.patch(own, {"patched": True})
                    await client.flush()
                it["done"] = True

            await client.update(own, change)

        names = ["crossed/a", "crossed/b"]
        await asyncio.gather(*(client.put(it, {}) for it in names))
        await asyncio.gather(visit(*names), visit(*reversed(names)))
        expected = {"visited": True, "patched": True, "done": True}
        assert [it.fields async for it in client.find("crossed")] == [expected] * 2

    visitors = set[str]()
    both_run = asyncio.Barrier(2)
    run(nodes, scene)


def test_a_blocking_function_can_use_the_client(client: Client) -> None:
    def change(it: Any) -> None:
        if "inner" not in it:
            client.update("reentered/a", lambda it: it.update(inner=1))
            client.incr("reentered/a", "n")
            client.flush()
            client.lock("reentered").run(lambda _: client.put("reentered/b", {}))
            task.complete()
        it["outer"] = 1

    client.put("reentered/a", {})
    client.queue("reentered").push(1)
    task: Any = client.queue("reentered").claim()
    assert client.update("reentered/a", change) == {"inner": 1, "n": 1, "outer": 1}
    assert not client.lock("reentered").run(lambda grant: grant.writes_may_be_missing)


def test_the_patch_of_another_thread_waits_for_an_update(client: Client) -> None:
    def change(it: Any) -> None:
        started.set()
        until(lambda: client.queued == 2)
        client.put("threads/b", {})
        it["state"] = "running"

    started = threading.Event()
    client.put("threads/a", {"state": "new"})
    with ThreadPoolExecutor() as threads:
        update = threads.submit(client.update, "threads/a", change)
        assert started.wait(60)
        client.patch("threads/a", {"state": "done"})
    assert (update.result(), fields(client, "threads/a")) == ({"state": "running"}, {"state": "done"})


def test_a_signal_handler_can_update_the_document_of_an_interrupted_update(nodes: list[str]) -> None:
    script = """
import folkmoot, random, signal, sys, threading
client, counted, signals = folkmoot.connect(sys.argv[1]), [], 0
client.put("interrupted/update", {"n": 0})
def count():
    counted.append(client.update("interrupted/update", lambda it: it.update(n=it["n"] + 1), durability="memory"))
def handle(*_):
    global signals
    [count, client.flush, lambda: client.incr("interrupted/update", "other", durability="memory")][signals % 3]()
    if (signals := signals + 1) < 45:
        signal.setitimer(signal.ITIMER_REAL, random.uniform(0.0001, 0.004))
def repeat():
    while signals < 45:
        count()
(other := threading.Thread(target=repeat)).start()
signal.signal(signal.SIGALRM, handle)
handle()
repeat()
other.join()
assert client.get("interrupted/update").fields["n"] == len(counted)
"""
    subprocess.check_call([sys.executable, "-c", script, nodes[0]], cwd=Path(__file__).parents[1], timeout=120)


def test_the_next_holder_of_a_lock_sees_an_update_that_nobody_awaited(nodes: list[str]) -> None:
    async def scene(client: AsyncClient) -> None:
        await client.put("released/a", {"n": 0})
        async with client.lock("released"):
            update = client.update("released/a", lambda it: it.update(n=1))
        assert update.done()

    run(nodes, scene)


def random_value(rng: random.Random, depth: int) -> Any:
    kind = rng.choice(["scalar", "list", "object"]) if depth else "scalar"
    if kind == "list":
        return [random_value(rng, depth - 1) for _ in range(rng.randrange(3))]
    return random_object(rng, depth) if kind == "object" else rng.choice(SCALARS)


def random_object(rng: random.Random, depth: int) -> Any:
    return {key: random_value(rng, depth - 1) for key in rng.sample(KEYS, rng.randint(1, 3))}


def random_document(rng: random.Random) -> tuple[Any, Any]:
    """The schema and the fields. Each field has the name of its type."""
    declared = {
        "orset": rng.sample(["x", 7, 2.5, 2**53 + 1], 3),
        "map": random_object(rng, 3),
        "json": random_object(rng, 3),
        "text": "some text",
        "mv": random_value(rng, 2),
        "lww": random_object(rng, 2),
        "pncounter": 2**53 + 1,
    }
    chosen = rng.sample(list(declared), 4)
    schema: Any = {it: {"type": it} for it in chosen} | {"preset": {"type": "contested", "default": 20.0}}
    plain = {"price": 20.0, "plain": random_value(rng, 2), "nested": random_object(rng, 3)}
    return {"fields": schema}, plain | {it: declared[it] for it in chosen}


def leaves(value: Any, path: tuple[str, ...] = ()) -> list[tuple[str, ...]]:
    """Leaves out the counter, and the types that declare one value for the whole field."""
    if path in (("mv",), ("lww",), ("pncounter",)):
        return []
    return [it for key in value for it in leaves(value[key], (*path, key))] if isinstance(value, dict) else [path]


def assign(document: Any, path: tuple[str, ...], word: str) -> None:
    for key in path[:-1]:
        document = document[key]
    document[path[-1]] = [word] if path == ("orset",) else word


@pytest.mark.parametrize("seed", [1])
def test_an_update_of_a_random_document_changes_only_its_leaf(seed: int, patches: list[Request]) -> None:
    rng = random.Random(seed)
    with Cluster(2) as cluster:
        ash, oak = cluster.nodes
        expected = dict[str, Any]()
        for number in range(25):
            schema, document = random_document(rng)
            ash.request("PUT", f"/v1/schemas/random{number}", schema)
            ash.put(name := f"random{number}/a", document)
            before = ash.get(name)
            ash.update(name, rng.choice([lambda it: None, lambda it: json.loads(text(it))]))
            assert before and ash.get(name) == before and not patches, name
            expected[name] = before.fields
        cluster.settle()

        with cluster.partition(ash):
            for name, document in expected.items():
                # Anything else that the later update wrote would overrule the earlier one.
                for node, path in zip((ash, oak), rng.sample(leaves(document), 2)):
                    local = fields(node, name)
                    node.update(name, lambda it: assign(it, path, node.name))
                    assign(local, path, node.name)
                    assign(document, path, node.name)
                    assert text(fields(node, name)) == text(local), (name, path)
        cluster.settle()

        for name, document in expected.items():
            assert (merged := ash.get(name)) and (text(merged.fields), merged.siblings) == (text(document), {}), name


def test_increments_and_elements_merge() -> None:
    with Cluster(2) as cluster:
        ash, oak = cluster.nodes
        with pytest.raises(Refused, match="not-found"):
            ash.remove("stats/a", "tags", "old")
        for element in ("old", None, [1, 2]):
            ash.add("stats/a", "tags", element)
        cluster.settle()
        with cluster.partition(ash):
            for node in (ash, oak):
                node.incr("stats/a", "visits")
                node.incr("stats/b", "by_page", -5, key="home")
                node.add("stats/a", "tags", node.name)
            for element in ("old", None, [1, 2]):
                oak.remove("stats/a", "tags", element)
        cluster.settle()
        assert fields(ash, "stats/a") == {"visits": 2, "tags": [ash.name, oak.name]}
        assert fields(ash, "stats/b") == {"by_page": {"home": -10}}
