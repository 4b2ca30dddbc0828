"""Compares the client's CPU time with that of redis-py, and a turn of a graph with SQLite.

`just bench-python client` runs it. It needs `redis-server`.
"""

import asyncio
import json
import operator
import subprocess
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable
from importlib import import_module
from statistics import median
from tempfile import TemporaryDirectory
from typing import Annotated, Any, TypedDict

from langgraph.checkpoint.sqlite import SqliteSaver
from langgraph.checkpoint.sqlite.aio import AsyncSqliteSaver
from langgraph.graph import START, StateGraph

import folkmoot
from folkmoot.langgraph import FolkmootSaver

ROUNDS, CALLS, TURNS = 7, 300, 20
FIELDS = {"owner": "ada", "text": "x" * 100}
times = defaultdict[tuple[str, str], list[float]](list)


class State(TypedDict):
    messages: Annotated[list[str], operator.add]


def graph(saver: Any) -> Any:
    def answer(state: State) -> State:
        return {"messages": ["answer " * 20]}

    return StateGraph(State).add_sequence([("think", answer), ("say", answer)]).add_edge(START, "think").compile(saver)


def measure(key: tuple[str, str], call: Callable[[], object], count: int, clock: Callable[[], float]) -> None:
    start = clock()
    for _ in range(count):
        call()
    times[key].append((clock() - start) / count)


async def ameasure(key: tuple[str, str], call: Callable[[], Awaitable[Any]], count: int, clock: Any) -> None:
    start = clock()
    for _ in range(count):
        await call()
    times[key].append((clock() - start) / count)


def blocking_round(node: folkmoot.Node, directory: str, thread: Any) -> None:
    rival = import_module("redis").Redis(unix_socket_path=f"{directory}/redis")
    measure(("put, CPU", "rival"), lambda: rival.set("a/b", json.dumps(FIELDS)), CALLS, time.process_time)
    measure(("put, CPU", "own"), lambda: node.put("a/b", FIELDS), CALLS, time.process_time)
    measure(("get, CPU", "rival"), lambda: json.loads(rival.get("a/b")), CALLS, time.process_time)
    measure(("get, CPU", "own"), lambda: node.get("a/b"), CALLS, time.process_time)
    with SqliteSaver.from_conn_string(f"{directory}/blocking.db") as sqlite, FolkmootSaver(node) as saver:
        for who, it in (("rival", graph(sqlite)), ("own", graph(saver))):
            measure(("turn", who), lambda: it.invoke({"messages": ["ask"]}, thread), TURNS, time.perf_counter)


async def async_round(node: folkmoot.Node, directory: str, thread: Any) -> None:
    async with import_module("redis.asyncio").Redis(unix_socket_path=f"{directory}/redis") as rival:
        async with folkmoot.AsyncClient(node.address) as own:
            calls: dict[tuple[str, str], Callable[[], Awaitable[Any]]] = {
                ("async put, CPU", "rival"): lambda: rival.set("a/b", json.dumps(FIELDS)),
                ("async put, CPU", "own"): lambda: own.put("a/b", FIELDS),
                ("async get, CPU", "rival"): lambda: rival.get("a/b"),
                ("async get, CPU", "own"): lambda: own.get("a/b"),
            }
            for key, call in calls.items():
                await ameasure(key, call, CALLS, time.process_time)
    async with AsyncSqliteSaver.from_conn_string(f"{directory}/async.db") as sqlite, FolkmootSaver(node) as saver:
        for who, it in (("rival", graph(sqlite)), ("own", graph(saver))):
            turn = lambda: it.ainvoke({"messages": ["ask"]}, thread)
            await ameasure(("async turn", who), turn, TURNS, time.perf_counter)


with TemporaryDirectory() as scratch:
    command = ["redis-server", "--port", "0", "--unixsocket", f"{scratch}/redis", "--save", ""]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as redis:
        try:
            with folkmoot.start(f"{scratch}/node") as started:
                for number in range(ROUNDS):
                    blocking_round(started, scratch, {"configurable": {"thread_id": f"blocking-{number}"}})
                    asyncio.run(async_round(started, scratch, {"configurable": {"thread_id": f"async-{number}"}}))
        finally:
            redis.terminate()
for name in dict.fromkeys(name for name, _ in times):
    ours, theirs = (median(times[name, who]) * 1000 for who in ("own", "rival"))
    rival = "SQLite" if "turn" in name else "redis-py"
    print(f"{name:15} {ours:7.3f} ms, {rival} {theirs:.3f} ms: {ours / theirs:.1f} x")
