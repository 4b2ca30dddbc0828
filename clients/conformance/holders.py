"""Scenes in which the holder of a lock reads a number and writes the next one, after a loss or at another node."""

import asyncio
from dataclasses import dataclass

from cluster import Cluster, Node, expect, until
from driver import Driver, Message


@dataclass
class Stalled:
    """A holder that has read 0, and has yet to write 1."""

    client: Driver
    name: str
    token: int
    result: asyncio.Future[Message]

    async def fails_at(self, node: Node) -> None:
        await node.ask("PUT", f"/v1/docs/turns/go-{self.name}", {})
        result = await self.client.result(self.result)
        expect(result.get("error"), "lock-lost", f"{self.client.name}: the end of a former holder, {result}")


async def check(cluster: Cluster, clients: list[Driver]) -> None:
    """No lease ends here. The script releases each lock by hand, as if its lease had ended."""
    oak, ash, _ = cluster.nodes
    for node in cluster.nodes:
        await until("a quorum", node.has_quorum)
    paused = await asyncio.gather(*(_stall(oak, client, "paused") for client in clients))
    await asyncio.gather(*(_take_over(cluster, holder, 0) for holder in paused))
    await asyncio.gather(*(holder.fails_at(oak) for holder in paused))

    cut_off = await asyncio.gather(*(_stall(oak, client, "cut-off") for client in clients))
    await cluster.share(oak, ash)
    await cluster.isolate(oak)
    await until("the loss of the quorum", oak.has_quorum, False)
    await asyncio.gather(*(holder.fails_at(oak) for holder in cut_off))
    await asyncio.gather(*(_take_over(cluster, holder, 1) for holder in cut_off))
    await cluster.heal()

    await cluster.share(oak, ash)
    turns = await ash.documents("turns")
    for holder in paused + cut_off:
        expect(turns[holder.name], {"n": 2}, f"the turns of the successors under {holder.name}")
    await cluster.share(ash, oak)
    await _count_at_other_nodes(cluster, clients)
    for client in clients:
        await client.open()


async def _count_at_other_nodes(cluster: Cluster, clients: list[Driver]) -> None:
    """A holder reads through another client, whose first node lacks the write of the last holder."""
    oak, ash, elm = cluster.nodes
    for client in clients:
        await oak.ask("PUT", f"/v1/docs/turns/elsewhere-{client.name}", {"n": 0})
    await cluster.share(oak, elm)
    await cluster.isolate(elm)
    for node in oak, ash:
        await until("a quorum", node.has_quorum)

    async def count(client: Driver) -> None:
        name, urls = f"elsewhere-{client.name}", client.network.urls
        await client.open(nodes=urls[:1])
        await client.ok("count", name=name)
        careless = client.options(nodes=urls[2:], stale_reads=True, failover_wait_ms=0)
        result = await client.result(client.send("count_elsewhere", name=name, options=careless))
        expect(result.get("error"), "session-behind", f"{client.name}: a read under a lock at a cut node, {result}")
        await client.ok("count_elsewhere", name=name, options=client.options(nodes=[urls[2], urls[1]]))

    await asyncio.gather(*map(count, clients))
    await cluster.heal()
    await cluster.share(ash, oak)
    await cluster.share(oak, elm)
    await until("a quorum", elm.has_quorum)
    turns = await elm.documents("turns")
    for client in clients:
        expect(turns[f"elsewhere-{client.name}"], {"n": 2}, f"{client.name}: the turns at two nodes")


async def _stall(node: Node, client: Driver, scene: str) -> Stalled:
    name, events = f"{scene}-{client.name}", list[Message]()
    await node.ask("PUT", f"/v1/docs/turns/{name}", {"n": 0})
    await client.open(nodes=client.network.urls[:1])
    result = client.send("stall", events.append, name=name)
    await until(f"{client.name}: the read of a holder", lambda: len(events), 1)
    return Stalled(client, name, events[0]["token"], result)


async def _take_over(cluster: Cluster, holder: Stalled, node: int) -> None:
    """Two successors count at this node."""

    async def is_released() -> bool:
        answer = await cluster.nodes[node].ask("DELETE", f"/v1/locks/{holder.name}", {"token": holder.token})
        return answer.get("released") or answer["type"].endswith(":not-holder")

    await until(f"the release of {holder.name}", is_released)
    await holder.client.open(nodes=[holder.client.network.urls[node]])
    for _ in range(2):
        await holder.client.ok("count", name=holder.name)
