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
from langchain_core.runnables import RunnableConfig
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.base import id as ids
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

import folkmoot
from folkmoot.langgraph import FolkmootSaver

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
