"""Scenes about everyday events: a caller that stops waiting, a deployment, a full node, and a long outage."""

import asyncio
import random
import signal
import time
from typing import Any

from cluster import LIMIT, Cluster, Node, expect, until
from driver import Driver
from view import View

# No wait of this script outlasts such a lease. So a lease that nobody releases fails its scene.
LEASE_MS = 10 * LIMIT * 1000
CANCELS = 30


async def reaches(node: Node, path: str, **wanted: Any) -> None:
    async def members() -> Any:
        answer = await node.ask("GET", path)
        return {name: answer.get(name) for name in wanted}

    await until(path, members, wanted)


async def cancellations(cluster: Cluster, client: Driver) -> None:
    """A caller stops waiting at a random moment: before, while or after the lock or the task comes."""
    node, name, rng = cluster.nodes[0], f"cancelled-{client.name}", random.Random(client.network.rng.random())
    path, outcomes = f"/v1/locks/{name}", set[Any]()
    await client.open(nodes=client.network.urls[:1])

    async def race(verb: str, free: Any) -> Any:
        """Frees the lock or the task at about the time at which the client gives up."""
        wait = 0.2 * rng.random() ** 3
        result = client.send(verb, name=name, lease_ms=LEASE_MS, cancel_after_ms=wait * 1000)
        await asyncio.sleep(wait * rng.uniform(0, 1.2))
        freed = await free
        outcome = await client.result(result)
        assert "ok" in outcome, f"{client.name}: {outcome}"
        outcomes.add((verb, outcome["ok"]))
        return freed

    for _ in range(CANCELS):
        await reaches(node, path, holder=None, waiting=[])
        grant = await node.ask("POST", path, {"holder": "rival", "lease_ms": LEASE_MS, "wait_ms": 30_000})
        await race("lock", node.ask("DELETE", path, {"token": grant["token"]}))
        id = (await race("claim", node.ask("POST", f"/v1/queues/{name}", {"max_attempts": 1})))["id"]
        await reaches(node, f"/v1/tasks/{id}", state="pending", attempt=0)
        await node.ask("POST", f"/v1/tasks/{id}/cancel")
        await reaches(node, f"/v1/tasks/{id}", state="cancelled")
    await reaches(node, path, holder=None, waiting=[])
    assert {("lock", "cancelled"), ("claim", "cancelled")} <= outcomes, f"{client.name}: nothing was cancelled"
    await client.ok("close")


async def orderly_stops(cluster: Cluster, client: Driver) -> None:
    """A task has one attempt. No stop uses it up, and SIGTERM lets a short task finish."""
    node, queue = cluster.nodes[0], f"deployed-{client.name}"
    # In Rust, the program handles its signals, and a session has no workers.
    stops = [("stop", "hang")] + [("close", "hang"), ("sigterm", "slow"), ("sigterm", "hang")] * (client.name != "rust")
    for stop, payload in stops:
        id = (await node.ask("POST", f"/v1/queues/{queue}", {"payload": payload, "max_attempts": 1}))["id"]
        async with client.another() as worker:
            await worker.open()
            working = worker.send("work", lambda _: None, queue=queue, lease_ms=LEASE_MS, is_main=stop != "close")
            await reaches(node, f"/v1/tasks/{id}", progress=1)
            if stop == "sigterm":
                expect(await worker.end_with(signal.SIGTERM), -signal.SIGTERM, f"{client.name}: the exit code")
            else:
                await (worker.ok("close") if stop == "close" else worker.interrupt())
                assert "ok" in await worker.result(working), working
        await reaches(node, f"/v1/tasks/{id}", state="done" if payload == "slow" else "pending", error=None)
        await reaches(node, f"/v1/tasks/{id}", attempt=int(payload == "slow"))
        await node.ask("POST", f"/v1/tasks/{id}/cancel")
        await reaches(node, f"/v1/tasks/{id}", state="done" if payload == "slow" else "cancelled")


async def results(cluster: Cluster, client: Driver) -> None:
    """A client waits for the end of a task. Work whose result is too large does not run again."""
    node, queue = cluster.nodes[0], f"results-{client.name}"
    await client.open(nodes=client.network.urls[:1])
    cancelled, done, large = [await client.ok("push", queue=queue, payload=it) for it in (None, "return", "large")]
    waits = [client.send("result", id=id) for id in (cancelled, done, large)]
    await client.ok("cancel", id=cancelled)
    later = await client.ok("push", queue=queue, payload="return", after=[done])
    client.send("work", queue=queue, lease_ms=LEASE_MS)
    ends = [await client.result(wait) for wait in waits]
    expect([it.get("ok", it.get("error")) for it in ends], ["task-failed", "returned", "task-failed"], client.name)
    await reaches(node, f"/v1/tasks/{large}", state="failed", attempt=1)
    expect(await client.ok("result", id=later), {done: "returned"}, f"{client.name}: the result of a prerequisite")
    await client.ok("close")


async def workers_and_vms(cluster: Cluster, client: Driver) -> None:
    if client.name == "rust":
        return
    node, name = cluster.nodes[0], f"fleet-{client.name}"
    await client.open(nodes=client.network.urls[:1])
    await client.call("workers.register", name, capacity={name: 2}, labels={"zone": "eu"})
    await client.call("workers.update", name, labels={"zone": name})
    await client.call("workers.heartbeat", name)
    await client.call("workers.publish", name, {"load": 0.5})
    expect([it["id"] for it in await client.call("workers.find", labels=f"zone={name}")], [name], client.name)
    await client.call("workers.drain", name)
    expect((await client.call("workers.work", name))["drained"], True, client.name)
    await client.call("workers.undrain", name)
    assert name in str((await client.call("workers.assign", {name: 1}))["candidates"])
    await client.call("workers.leave", name)
    expect((await client.call("workers.get", name))["status"], "gone", client.name)

    await client.call("vms.create", name, cpus=1, memory_mb=64)
    await client.call("vms.grow", name, "root", 8)
    await client.call("vms.snapshot", name, "first")
    for order in ("stop", "migrate"):
        tokens = list[Any]()
        running = client.send("run_vm", tokens.append, name=name, lease_ms=6_000)
        await until(f"{client.name}: the VM starts", lambda: len(tokens), 1)
        if order == "stop":
            await client.call("vms.stop", name)
        else:
            await client.call("vms.migrate", name, "ash", token=tokens[0]["token"])
        expect((await client.result(running)).get("error"), "lock-lost", f"{client.name}: the end after {order}")
        await reaches(node, f"/v1/vms/{name}", running_on=[], disks={"root": 8})
        await client.call("vms.start", name)

    # The end of a program is no order to move a VM with manual failover.
    name, tokens = f"{name}-manual", list[Any]()
    await client.call("vms.create", name, cpus=1, memory_mb=64, failover="manual")
    running = client.send("run_vm", tokens.append, name=name, lease_ms=6_000)
    await until(f"{client.name}: the VM starts", lambda: len(tokens), 1)
    worker = (await client.call("vms.stop", name))["host"]
    expect(worker, "oak", f"{client.name}: the default worker is the node")
    await client.result(running)
    await reaches(node, f"/v1/vms/{name}", host=None, pinned_to=worker)
    await client.ok("close")


async def full_node(cluster: Cluster, clients: list[Driver]) -> None:
    """A full node refuses a write. The client says so at once, also if its other node is down. Deletions work."""
    node = Node(cluster.program, cluster.directory / "full", None, "--memory-budget=100MiB")
    text = random.Random(1).randbytes(250_000).hex()
    await node.start()
    try:
        for client in clients:
            await node.ask("PUT", f"/v1/docs/old/{client.name}", {})
        number = refusals = 0
        while refusals < 20:
            answer = await node.ask("PUT", f"/v1/docs/filler/{(number := number + 1)}", {"text": text})
            refusals = refusals + 1 if answer.get("status") == 507 else 0
            await asyncio.sleep(0.2 if refusals else 0)
        for client in clients:
            await client.open(nodes=[node.url, "http://127.0.0.1:1"])
            refused = client.send("put", name="new/a", fields={"text": text})
            await client.ok("delete", name=f"old/{client.name}")
            expect((await client.result(refused)).get("code"), "memory-full", client.name)
            await client.ok("close")
    finally:
        await node.stop()


async def long_outage(cluster: Cluster, client: Driver, is_timed: bool) -> None:
    """With the default pauses, all goes on soon after an outage. A task that ended meanwhile does not run again."""
    node, name = cluster.nodes[0], f"outage-{client.name}"
    await client.open(first_ms=None, max_ms=None)
    view = View(client, name)
    client.send("work", queue=name, lease_ms=LEASE_MS)
    id = await client.ok("push", queue=name, payload="slow")
    await reaches(node, f"/v1/tasks/{id}", progress=1)
    client.network.down(0, 1, 2)
    waiting = [
        client.send("put", name=f"{name}/a", fields={"version": 1}),
        client.send("lock", name=name, lease_ms=LEASE_MS, cancel_after_ms=LEASE_MS),
        client.send("result", id=id),
    ]
    await asyncio.sleep(25)
    await client.network.up()
    back = time.monotonic()
    expect([(await client.result(it)).get("ok", "failed") for it in waiting[1:]], ["got", "returned"], client.name)
    await view.reaches({"a": {"version": 1}})
    if is_timed:
        # The longest pause is 2 s, and the result needs two of them.
        assert time.monotonic() - back < 10, f"{client.name} went on only after {time.monotonic() - back:.0f} s"
    await reaches(node, f"/v1/tasks/{id}", attempt=1)
    await client.ok("close")


OF_ONE_CLIENT = [cancellations, orderly_stops, results, workers_and_vms]
