"""Scenes in which programs at different nodes change the same document."""

import asyncio
from typing import Any

from cluster import Cluster, expect, until
from driver import Driver


async def check(cluster: Cluster, clients: list[Driver]) -> None:
    oak, ash, elm = cluster.nodes
    await oak.ask("PUT", "/v1/schemas/shelves", {"fields": {"left": {"type": "quorum"}}})
    await asyncio.gather(*map(_create_and_update, clients))
    for node in (ash, elm):
        await cluster.share(oak, node)

    # Both nodes keep their quorum, but each gets the writes of the other one late.
    await oak.ask("POST", "/v1/chaos/block", {"peers": [ash.id]})
    await ash.ask("POST", "/v1/chaos/block", {"peers": [oak.id]})
    await asyncio.gather(*(_lock(cluster, client) for client in clients))
    for scene in (_task, _quorum_field):
        await asyncio.gather(*map(scene, clients))

    await cluster.isolate(oak)
    await until("the loss of the quorum", oak.has_quorum, False)
    await asyncio.gather(*map(_partition, clients))
    await cluster.heal()
    merged = {client.name: {"a": 6, "b": 1} for client in clients}
    for node in cluster.nodes:
        await until("the updates of both sides", lambda: node.documents("updated"), merged)


async def _at(client: Driver, node: int) -> None:
    """Goes on with a new session, which knows only this node."""
    await client.open(nodes=[client.network.urls[node]])


async def _create_and_update(client: Driver) -> None:
    name = f"updated/{client.name}"
    await _at(client, 0)
    await client.fails("not-found", "update", name=name, field="a")
    await client.ok("create", name=name, fields={"a": 0, "b": 0})
    await client.fails("precondition-failed", "create", name=name, fields={"a": 9})
    updated = await asyncio.gather(*(client.ok("update", name=name, field="a") for _ in range(5)))
    expect(sorted(fields["a"] for fields in updated), [1, 2, 3, 4, 5], f"{client.name}: concurrent updates")
    await client.ok("create", name=f"turns/turns-{client.name}", fields={"n": 0})
    await client.ok("create", name=f"shelves/{client.name}", fields={})


async def _lock(cluster: Cluster, client: Driver) -> None:
    name = f"turns-{client.name}"
    for turn in range(4):
        await _at(client, turn % 2)
        expect(await client.ok("count", name=name), False, f"{client.name}: whether writes may be missing")
    expect((await client.ok("get", name=f"turns/{name}"))["fields"], {"n": 4}, f"{client.name}: turns under a lock")
    await _at(client, 0)
    lease = {"holder": "dead", "lease_ms": 100}
    await cluster.nodes[0].ask("POST", f"/v1/locks/{name}", lease)
    expect(await client.ok("count", name=name), True, f"{client.name}: the warning after an expiry")


async def _task(client: Driver) -> None:
    name = f"turns-{client.name}"
    async with client.another() as worker:
        await _at(worker, 1)
        worker.send("work", queue=name, lease_ms=30_000)
        await client.ok("put", name=f"turns/{name}", fields={"n": 10})
        await client.ok("result", id=await client.ok("push", queue=name, payload="count"))
        expect((await client.ok("get", name=f"turns/{name}"))["fields"], {"n": 11}, f"{client.name}: a worker's write")


async def _quorum_field(client: Driver) -> None:
    name = f"shelves/{client.name}"
    swap: Any = [{"op": "test", "path": "/left", "value": 3}, {"op": "replace", "path": "/left", "value": 2}]
    await client.ok("patch", name=name, patch={"left": 3}, durability="quorum")
    await _at(client, 1)
    expect((await client.ok("get", name=name, consistency="quorum"))["fields"], {"left": 3}, f"{client.name}: a read")
    await client.ok("patch", name=name, patch=swap, durability="quorum")
    await _at(client, 0)
    await client.fails("patch-conflict", "patch", name=name, patch=swap, durability="quorum")


async def _partition(client: Driver) -> None:
    await client.fails("no-quorum", "patch", name=f"shelves/{client.name}", patch={"left": 0}, durability="quorum")
    await client.fails("no-quorum", "get", name=f"shelves/{client.name}", consistency="quorum")
    await client.ok("update", name=f"updated/{client.name}", field="a")
    await _at(client, 1)
    await client.ok("update", name=f"updated/{client.name}", field="b")
    await client.open()
    await client.ok("patch", name=f"shelves/{client.name}", patch={"left": 1}, durability="quorum")
