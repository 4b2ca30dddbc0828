"""Times `folkmoot.start`, and gathered calls of the store against LangGraph's store for SQLite: `just bench-python`."""

import asyncio
import sys
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter

from langgraph.store.base import BaseStore
from langgraph.store.sqlite import AsyncSqliteStore

import folkmoot
from folkmoot.langgraph import FolkmootStore

CALLS = 1_200
times_ms = defaultdict[str, list[float]](list)


@contextmanager
def timed(name: str) -> Iterator[None]:
    start = perf_counter()
    yield
    times_ms[name].append((perf_counter() - start) * 1000)


async def measure(name: str, store: BaseStore) -> None:
    await store.aput(("first",), "call", {})
    with timed(f"aput, {name}"):
        await asyncio.gather(*(store.aput(("notes",), f"k{n}", {"text": f"note {n}", "n": n}) for n in range(CALLS)))
    with timed(f"aget, {name}"):
        items = await asyncio.gather(*(store.aget(("notes",), f"k{n}") for n in range(CALLS)))
    assert [item and item.value["n"] for item in items] == list(range(CALLS))


async def one_round(directory: str) -> None:
    async with AsyncSqliteStore.from_conn_string(f"{directory}/sqlite") as sqlite:
        await sqlite.setup()
        await measure("SQLite", sqlite)
    with timed("start, new cluster"):
        node = folkmoot.start(f"{directory}/first")
    with node:
        await measure("Folkmoot", FolkmootStore(node))
    with timed("start, again"):
        node = folkmoot.start(f"{directory}/first")
    with node:
        invitation = node.invite()
        with timed("start, join"):
            second = folkmoot.start(f"{directory}/second", invitation)
        second.close()


for _ in range(int(sys.argv[1]) if sys.argv[1:] else 7):
    with TemporaryDirectory() as scratch:
        asyncio.run(one_round(scratch))
for name, times in sorted(times_ms.items()):
    print(f"{name:20} median {median(times):5.0f} ms, from {min(times):.0f} to {max(times):.0f}")
print(f"{CALLS} puts take {median(times_ms['aput, Folkmoot']) / median(times_ms['aput, SQLite']):.1f} x SQLite's time")
