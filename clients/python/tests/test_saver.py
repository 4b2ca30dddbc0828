"""The checkpointer for LangGraph."""

import asyncio
import operator
import os
import random
import signal
import time
import uuid
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, TypedDict

import pytest
from conftest import until
from langchain_core.runnables import RunnableConfig
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.base import id as ids
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.graph import START, StateGraph
from langgraph.types import Command, Send, interrupt

import folkmoot
from folkmoot.langgraph import FolkmootSaver, FolkmootStore
from folkmoot.langgraph import saver as saver_module
from folkmoot.langgraph import threads
from folkmoot.testing import Cluster

THREAD: RunnableConfig = {"configurable": {"thread_id": ".."}}


class State(TypedDict, total=False):
    file: bytes
    steps: Annotated[list[str], operator.add]
    deltas: Annotated[list[int], DeltaChannel(lambda old, new: sum(new, old or []), snapshot_frequency=4)]


def graph(saver: FolkmootSaver) -> Any:
    steps = StateGraph(State).add_node("plan", lambda state: {"steps": ["plan"]})
    steps.add_node("ask", lambda state: {"steps": [interrupt("first?"), interrupt("second?")]})
    return steps.add_edge(START, "plan").add_edge("plan", "ask").compile(checkpointer=saver)


def test_the_conformance_suite_passes(nodes: list[str]) -> None:
    async def savers() -> AsyncIterator[FolkmootSaver]:
        async with FolkmootSaver(nodes[0], collection=f"t{uuid.uuid4().hex}") as saver:
            yield saver

    report = asyncio.run(validate(checkpointer_test("FolkmootSaver")(savers)))
    print({name: result.tests_passed for name, result in report.results.items()})
    assert [failure for result in report.results.values() for failure in result.failures] == []
    assert report.passed_all_base() and report.results["prune"].passed


def test_an_interrupted_graph_with_a_large_state_resumes_after_its_node_is_killed(tmp_path: Path) -> None:
    file = random.randbytes(3 << 19)
    with folkmoot.start(tmp_path / "a") as first, folkmoot.start(tmp_path / "b", first.invite()) as second:
        here, there = graph(FolkmootSaver(first, durability="replicas:2")), graph(FolkmootSaver(second))
        assert here.invoke({"file": file}, THREAD)["__interrupt__"][0].value == "first?"
        assert here.invoke(Command(resume="yes"), THREAD)["__interrupt__"][0].value == "second?"
        os.kill(first.pid, signal.SIGKILL)
        state = asyncio.run(there.ainvoke(Command(resume="no"), THREAD))
        assert (state["steps"], state["file"] == file) == (["plan", "yes", "no"], True)


def test_an_unchanged_value_is_stored_once_and_a_prune_keeps_the_state(nodes: list[str]) -> None:
    def copies() -> int:
        return sum(len(it.fields.get("chunk", "")) for it in client.find("pruned")) // (len(file) * 4 // 3)

    with folkmoot.connect(nodes[0]) as client:
        saver, file = FolkmootSaver(client, collection="pruned"), random.randbytes(200_000)
        (compiled := graph(saver)).invoke({"file": file}, THREAD)
        before = copies()
        for n in range(6):
            compiled.invoke({"deltas": [n]}, THREAD)
        assert copies() == before > 1
        count = len(list(saver.list(None)))
        saver.prune([".."])
        assert copies() == 1 and len(list(saver.list(THREAD))) < count / 2
        state = compiled.get_state(THREAD)
        assert (state.values["deltas"], state.values["file"] == file, len(state.interrupts)) == ([*range(6)], True, 1)
        saver.delete_thread("..")
        assert list(client.find("pruned")) == []


def test_a_graph_continues_on_a_host_whose_clock_is_behind(nodes: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    with FolkmootSaver(nodes[0], collection="behind") as saver:
        inputs: list[Any] = [{"steps": []}, Command(resume="yes"), Command(resume="no")]
        for hours, given in enumerate(inputs):
            # This is a new process with an earlier time.
            monkeypatch.setattr(ids, "_last_v6_timestamp", None)
            monkeypatch.setattr(ids, "time", SimpleNamespace(time_ns=(time.time_ns() - hours * 3600 * 10**9).__int__))
            graph(saver).invoke(given, THREAD)
        graph(saver).update_state(THREAD, {"steps": ["last"]})
        saver.prune([".."])
        assert graph(saver).get_state(THREAD).values["steps"] == ["plan", "yes", "no", "last"]


class Chat(TypedDict, total=False):
    file: bytes
    steps: Annotated[list[str], operator.add]


def around(inner: Any, checkpointer: Any = None) -> Any:
    """Calls a subgraph twice in parallel, or once if it keeps its state."""
    steps = StateGraph(Chat).add_node("inner", lambda _: {"steps": inner.invoke({"steps": []})["steps"][-1:]})
    steps.add_conditional_edges(START, lambda _: [Send("inner", {})] * (1 if inner.checkpointer else 2))
    return steps.compile(checkpointer)


def step(work: Any, checkpointer: Any = None) -> Any:
    return StateGraph(Chat).add_node("work", work).add_edge(START, "work").compile(checkpointer)


@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize("keeps_state", [None, True])
def test_a_prune_deletes_the_finished_runs_of_subgraphs(nodes: list[str], durability: str, keeps_state: Any) -> None:
    with folkmoot.connect(nodes[0]) as client:
        saver, counts = FolkmootSaver(client, collection=(collection := f"t{uuid.uuid4().hex}")), []
        chat = around(around(step(lambda _: {"steps": ["done"], "file": random.randbytes(9_000)}), keeps_state), saver)
        for _ in range(3):
            chat.invoke({"steps": []}, THREAD, durability=durability)
            saver.prune([".."])
            counts.append(len(list(client.find(collection))))
        assert counts == [2 if keeps_state else 1] * 3


@pytest.mark.parametrize("durability", ["async", "exit"])
def test_a_prune_keeps_the_subgraphs_that_can_continue(nodes: list[str], durability: str) -> None:
    def count(state: Chat) -> Chat:
        counted.append(len(counted))
        return {"steps": [f"call {len(state['steps'])}"]}

    with FolkmootSaver(nodes[0], collection=f"t{uuid.uuid4().hex}") as saver:
        counted, asking = list[int](), StateGraph(Chat).add_node(count).add_edge(START, "count")
        asking.add_node("ask", lambda _: {"steps": [interrupt("sure?")]}).add_edge("count", "ask")
        chat = around(around(asking.compile()), saver)
        questions = chat.invoke({"steps": []}, THREAD, durability=durability)["__interrupt__"]
        while questions:
            saver.prune([".."])
            state = chat.invoke(Command(resume={it.id: "yes" for it in questions}), THREAD, durability=durability)
            questions = state.get("__interrupt__")
        assert (state["steps"], len(counted)) == (["yes", "yes"], 4)

        chat, other = around(step(count, checkpointer=True), saver), {"configurable": {"thread_id": "other"}}
        for _ in range(3):
            state = chat.invoke({"steps": []}, other, durability=durability)
            saver.prune(["other"])
        assert state["steps"] == ["call 0", "call 1", "call 2"]


def test_a_thread_expires_as_a_whole_after_its_last_use(nodes: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    def at(minutes: int) -> None:
        for module in (threads, saver_module):
            monkeypatch.setattr(module, "time", SimpleNamespace(time=lambda: 1e9 + minutes * 60, time_ns=time.time_ns))

    def named(name: str) -> RunnableConfig:
        return {"configurable": {"thread_id": name}}

    with folkmoot.connect(nodes[0]) as client:
        saver, file = FolkmootSaver(client, collection="expiring", ttl={"default_ttl": 60}), random.randbytes(99_000)
        chat = step(lambda _: {"steps": ["turn"]}, saver)
        at(0)
        client.put("expiring/old/b/=/of/version-0.2", {"chunk": ""})
        for name in ("idle", "idle-2", "read", "reused", "written"):
            chat.invoke({"file": file}, named(name))
        at(59)
        chat.get_state(named("read"))
        chat.update_state(named("written"), {"steps": ["more"]})
        assert saver.sweep_ttl() == 0
        at(61)
        assert chat.invoke({"steps": []}, named("reused")) == {"steps": ["turn"]}
        assert [len(list(saver.list(named(it)))) for it in ("reused", "written")] == [3, 4]
        assert saver.sweep_ttl() == 2
        assert {it.id.partition("/")[0] for it in client.find("expiring")} == {"old", "read", "reused", "written"}
        assert [chat.get_state(named(it)).values["file"] == file for it in ("read", "written")] == [True, True]
        at(122)
        assert list(saver.list(None)) == []
        assert saver.sweep_ttl() == 1 and list(client.find("expiring")) == []


def test_expired_threads_are_deleted_without_a_call(nodes: list[str]) -> None:
    with folkmoot.connect(nodes[0]) as client:
        graph(FolkmootSaver(client, collection="swept")).invoke({"steps": []}, THREAD)
        assert list(client.find("swept"))
        with FolkmootSaver(client, collection="swept", ttl={"default_ttl": 0.002}):
            until(lambda: not list(client.find("swept")))


@pytest.mark.parametrize("user", [0, 1])
def test_a_host_deletes_nothing_that_an_unreachable_host_may_use(user: int) -> None:
    with Cluster(2) as cluster:
        here, there = cluster.nodes[user], cluster.nodes[1 - user]
        chat, file = step(lambda _: {"steps": ["turn"]}, FolkmootSaver(here)), random.randbytes(9_000)
        chat.invoke({"file": file}, THREAD)
        start, store = time.time(), FolkmootStore(there)
        chat.invoke({"steps": []}, THREAD)
        cluster.settle()
        with cluster.partition(there):
            # Both expire after the cut, as far as `there` knows.
            ttl: Any = {"default_ttl": (time.time() - start) / 60, "sweep_interval_minutes": None}
            saver = FolkmootSaver(there, ttl=ttl)
            store.put(("notes",), "a", {}, ttl=0.001)
            time.sleep(time.time() - start + 0.1)
            chat.invoke({"steps": []}, THREAD)
            assert (saver.sweep_ttl(), store.sweep_ttl()) == (0, 0) and list(saver.list(THREAD))
        cluster.settle()
        assert chat.get_state(THREAD).values == {"file": file, "steps": ["turn"] * 3}
        until(saver.sweep_ttl)
        until(store.sweep_ttl)


def test_reads_on_both_sides_of_a_cut_succeed_and_make_no_conflicts() -> None:
    with Cluster(2) as cluster:
        chats = [graph(FolkmootSaver(it, ttl={"default_ttl": 60}, durability="replicas:2")) for it in cluster.nodes]
        stores = [FolkmootStore(it, ttl={"default_ttl": 60}) for it in cluster.nodes]
        chats[0].invoke({"steps": []}, THREAD)
        stores[0].put(("notes",), "a", {})
        cluster.settle()
        with cluster.partition(cluster.nodes[0]):
            for chat, store in [*zip(chats, stores)] * 3:
                assert chat.get_state(THREAD).values["steps"] == ["plan"] and store.get(("notes",), "a")
        cluster.assert_no_conflicts()
        for name in ("langgraph-threads/=../r", "langgraph/notes/=a"):
            assert (renewed := cluster.nodes[0].get(name)) and len(renewed.fields["read_at"]) == 2


@pytest.mark.parametrize("first", [{"file": random.randbytes(9_000)}, {"deltas": [1]}])
def test_a_thread_that_has_lost_a_part_begins_afresh(nodes: list[str], first: dict[str, Any]) -> None:
    with folkmoot.connect(nodes[0]) as client:
        saver = FolkmootSaver(client, collection=(name := f"lost-{[*first][0]}"))
        chat: Any = StateGraph(State).add_node("work", lambda state: {"steps": ["turn"]})
        chat = chat.add_edge(START, "work").compile(saver)
        chat.invoke(first, THREAD)
        swept = [it.name for it in client.find(name)]
        chat.invoke({"deltas": [2]} if "deltas" in first else {"steps": []}, THREAD)
        # The other hosts have deleted what they had of the thread, while this one went on.
        for document in swept:
            client.delete(document)
        assert chat.invoke({"steps": []}, THREAD).get("deltas", []) == []
        assert chat.get_state(THREAD).values["steps"] == ["turn"]


def test_a_read_after_a_wrong_checkpoint_id_deletes_nothing(nodes: list[str]) -> None:
    with folkmoot.connect(nodes[0]) as client:
        saver = FolkmootSaver(client, collection="wrong-id")
        chat: Any = StateGraph(State).add_node("work", lambda state: {"steps": ["turn"]})
        chat = chat.add_edge(START, "work").compile(saver)
        chat.invoke({"deltas": [1]}, THREAD)
        wrong = {"configurable": {**THREAD["configurable"], "checkpoint_id": "1ef00000-0000-6000-8000-000000000000"}}
        chat.invoke({"deltas": [2]}, wrong)
        assert chat.get_state(THREAD).values["deltas"] == [2] and len(list(saver.list(THREAD))) == 6


def test_a_sweep_does_not_move_to_a_node_that_lags(monkeypatch: pytest.MonkeyPatch) -> None:
    with Cluster(2) as cluster:
        ash, oak = cluster.nodes
        chat = step(lambda _: {"steps": ["turn"]}, FolkmootSaver(ash))
        chat.invoke({"file": random.randbytes(9_000)}, THREAD)
        cluster.settle()
        cluster.partition(oak)
        idle_until = time.time()
        chat.invoke({"steps": []}, THREAD)
        before = len(list(oak.find("langgraph-threads")))

        async def caught_up_and_killed(_: Any) -> float:
            cluster.kill(ash)
            return 0

        monkeypatch.setattr(threads, "lag_of", caught_up_and_killed)
        ttl: Any = {"default_ttl": (time.time() - idle_until) / 60, "sweep_interval_minutes": None}
        monkeypatch.setattr(threads, "time", SimpleNamespace(time=lambda: idle_until + ttl["default_ttl"] * 60))
        with FolkmootSaver([ash.api, oak.api], ttl=ttl) as saver, pytest.raises(folkmoot.Unavailable):
            saver.sweep_ttl()
        assert len(list(oak.find("langgraph-threads"))) == before
