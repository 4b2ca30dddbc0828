"""Runs a fleet of GPU hosts at two sites, cuts the sites from each other, and checks the result after the heal.

    python3 examples/gpu_fleet/run.py

host.py and controller.py are what you would deploy. This file plays the network and the users, with real nodes.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager

from controller import Controller
from host import Host

from folkmoot import AsyncClient, Enter
from folkmoot.testing import Cluster

GPUS = {"east-1": 4, "east-2": 2, "east-3": 2, "west-1": 4, "west-2": 2, "west-3": 2, "west-4": 2}
# The east has two of the three votes, so it keeps the quorum in a cut.
VOTERS = {"east-1", "east-2", "west-1"}
# The GPUs and the memory of each task in a round. That is more than a site can run at once.
ROUND = 2 * [(4, 64_000)] + 4 * [(1, 48_000)]
# The longest time for the whole example, in seconds.
PATIENCE = 600


def site_of(name: str) -> str:
    return name.partition("-")[0]


class Fleet:
    """The programs of all hosts. To keep the example short, they share one process."""

    def __init__(self, clients: dict[str, AsyncClient]) -> None:
        self.hosts = [
            Host(clients[name], name, site_of(name), {"gpus": gpus, "memory_mb": gpus * 32_000})
            for name, gpus in GPUS.items()
        ]
        self.controllers = [Controller(clients[name], name) for name in ("west-1", "east-1")]
        # The users of each site work at a host that does not vote.
        self.users = {"east": clients["east-3"], "west": clients["west-3"]}
        # The precision with which each acknowledged task must train its model.
        self.expected: dict[str, str] = {}

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            # The first leader is in the west, so that the cut takes its lock away.
            first, second = self.controllers
            programs = [group.create_task(first.run())]
            await until(lambda: first.is_leader)
            programs.append(group.create_task(second.run()))
            programs += [group.create_task(it.run()) for it in self.hosts]
            yield
            for program in programs:
                program.cancel()

    async def set_precision(self, value: str, reaches: list[str]) -> None:
        await self.users["east"].put("flags/precision", {"value": value})
        await until(lambda: all(it.flags.get("precision") == value for it in self.hosts if it.site in reaches))
        print(f"  the hosts in the {' and the '.join(reaches)} follow the flag precision={value}")

    async def train(self, site: str, sizes: list[tuple[int, int]], first_score: int, precision: str) -> None:
        """Adds tasks of these sizes at a site, and waits there for their results."""
        client, ids = self.users[site], list[str]()
        for score, (gpus, memory_mb) in enumerate(sizes, first_score):
            needs = {"gpus": gpus, "memory_mb": memory_mb}
            # An offline task needs no quorum. Its label keeps the other site from running it too.
            id = await client.queue("training").push(
                {"score": score}, id=f"{site}-model-{score}", needs=needs, labels={"site": site}, offline=True
            )
            self.expected[id] = precision
            ids.append(id)
        tasks = [await client.tasks.wait(id) for id in ids]
        provisional = sum(task["provisional"] for task in tasks)
        print(f"  the {site} has finished {len(tasks)} tasks, {provisional} of them without a quorum")

    async def await_release(self, model: str) -> None:
        async for change in self.users["east"].subscribe("releases", f'model == "{model}"'):
            if isinstance(change, Enter):
                return


async def play(cluster: Cluster, fleet: Fleet) -> None:
    await fleet.set_precision("bf16", reaches=["east", "west"])
    await fleet.train("west", ROUND[:2], 10, "bf16")
    await fleet.await_release("west-model-11")

    print("The sites are cut from each other")
    await asyncio.to_thread(cluster.partition, [name for name in GPUS if site_of(name) == "west"])
    await fleet.set_precision("fp8", reaches=["east"])
    await asyncio.gather(fleet.train("east", ROUND, 20, "fp8"), fleet.train("west", ROUND, 30, "bf16"))
    await fleet.await_release("east-model-25")

    print("The network heals")
    await asyncio.to_thread(cluster.heal)
    await until(lambda: all(it.flags["precision"] == "fp8" for it in fleet.hosts))
    await fleet.await_release("west-model-35")
    for host in fleet.hosts:
        assert await host.client.delivery(wait=PATIENCE), f"{host.name} has work that the voters have not confirmed"
    await asyncio.to_thread(cluster.settle, PATIENCE)


async def check(fleet: Fleet) -> None:
    for host in fleet.hosts:
        tasks = {it["id"]: (it["state"], it["provisional"]) async for it in host.client.tasks.find()}
        assert tasks == dict.fromkeys(fleet.expected, ("done", False)), (host.name, tasks)
        models = {it.id: it.fields["precision"] async for it in host.client.find("models")}
        assert models == fleet.expected, (host.name, models)
    print(f"yes: all {len(fleet.expected)} tasks are settled, and each host has their models, with the right flag")

    for host in fleet.hosts:
        assert host.peak <= Counter(host.capacity), (host.name, host.peak)
    print("yes: no host was overbooked")

    versions = [version for it in fleet.controllers for version in it.released]
    current = await fleet.users["west"].get("releases/current")
    assert len(versions) == len(set(versions)), versions
    assert current and current.fields["version"] >= max(versions), (current, versions)
    print("yes: each leader has continued with the version of the last one")


async def until(holds: Callable[[], bool]) -> None:
    while not holds():
        await asyncio.sleep(0.05)


async def main(cluster: Cluster) -> None:
    async with asyncio.timeout(PATIENCE), AsyncExitStack() as stack:
        fleet = Fleet({node.name: await stack.enter_async_context(AsyncClient(node.api)) for node in cluster.nodes})
        print("The fleet starts")
        async with fleet.running():
            await play(cluster, fleet)
            await check(fleet)


if __name__ == "__main__":
    # Remove this line to see what the clients say about the cut.
    logging.getLogger("folkmoot").setLevel(logging.ERROR)
    with Cluster({name: {"region": site_of(name), "vote": name in VOTERS} for name in GPUS}) as cluster:
        asyncio.run(main(cluster))
