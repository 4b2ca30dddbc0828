"""Fixed scenes. Each checks one promise of docs/data/clients.md, with each client."""

import asyncio
import base64
import json
import random
import re
import zlib
from typing import Any

from cluster import LIMIT, Cluster, expect, until
from driver import Driver
from post import Post
from view import View

INCREMENT = [{"field": "count", "incr": 1}]


async def documents(cluster: Cluster, client: Driver) -> None:
    await client.open()
    name = f"{client.name}/a b/ü?x#y%z"
    await client.ok("put", name=name, fields={"owner": "ada", "note": "x"})
    first = await client.ok("get", name=name)
    await client.ok("patch", name=name, patch={"note": None}, if_match=first["etag"])
    await client.fails("precondition-failed", "patch", name=name, patch={"note": "y"}, if_match=first["etag"])
    await client.ok("patch", name=name, patch=INCREMENT)
    expect((await client.ok("get", name=name))["fields"], {"owner": "ada", "count": 1}, client.name)
    await client.ok("delete", name=name)
    expect(await client.ok("get", name=name), None, client.name)
    refused = await client.fails("not-found", "patch", name=name, patch=INCREMENT)
    assert "upsert" in refused["detail"], refused

    # More documents than one page holds.
    writes = [{"op": "put", "collection": client.name, "id": f"{n:03}", "fields": {"n": n}} for n in range(120)]
    await client.ok("write", method="POST", path="/v1/batch", body={"writes": writes})
    found = await client.ok("find", collection=client.name, where="n + 1 > 5 && n != 7")
    expect(found, [f"{n:03}" for n in range(5, 120) if n != 7], client.name)
    await client.fails("bad-query", "find", collection=client.name, where="n >")
    await client.fails("bad-query", "subscribe", prefix=client.name, where="n >")
    await client.fails("body-too-large", "subscribe", prefix=client.name, where=f"n in {list(range(9_000))}")
    await client.fails("no-such-path", "request", method="GET", path="/v1/nothing")


async def tokens_and_tls(cluster: Cluster, client: Driver) -> None:
    collection, ca_file = f"tls-{client.name}", str(cluster.directory / "ca.pem")
    grant = ["--role=write", f"--collections={collection}", "--bearer"]
    token = await cluster.command("token", "create", client.name, *grant)
    nodes = [client.network.urls[0].replace("http:", "https:")]
    await client.open(nodes=nodes, token=token, ca_file=ca_file)
    view = View(client, collection)
    await client.ok("put", name=f"{collection}/a", fields={"version": 1})
    await view.reaches({"a": {"version": 1}})
    await client.fails("forbidden", "put", name="other/a", fields={})
    await client.fails("forbidden", "subscribe", prefix="other", where=None)
    await client.ok("close")

    await client.open(nodes=nodes, token=token[:-4] + "0000", ca_file=ca_file)
    await client.fails("invalid-token", "subscribe", prefix=collection, where=None)
    # Without a cluster key, each node has its own CA.
    await client.open(nodes=[client.network.urls[1].replace("http:", "https:")], token=token, ca_file=ca_file)
    await client.fails("untrusted", "put", name=f"{collection}/a", fields={})
    await client.fails("untrusted", "subscribe", prefix=collection, where=None)


async def addresses(cluster: Cluster, client: Driver) -> None:
    """The Unix socket, and a client string. The string's CA is the only one that the client accepts."""

    async def works(collection: str) -> None:
        view = View(client, collection)
        await client.ok("put", name=f"{collection}/a", fields={"version": 1})
        await view.reaches({"a": {"version": 1}})

    await client.open(nodes=[f"unix:{cluster.directory}/oak/api.sock"])
    await works(f"unix-{client.name}")
    await client.ok("close")
    if client.name == "rust":
        return
    string = await cluster.command("token", "create", f"string-{client.name}", "--role=write")
    own, foreign = (with_address(string, url.replace("http:", "https:")) for url in client.network.urls[:2])
    for number, nodes in enumerate([string, own]):
        await client.open(nodes=nodes)
        await works(f"string-{client.name}-{number}")
        await client.fails("forbidden", "request", method="GET", path="/v1/tokens")
        await client.ok("close")
    await client.open(nodes=foreign)
    await client.fails("untrusted", "put", name="other/a", fields={})
    await client.fails("untrusted", "subscribe", prefix="other", where=None)


def with_address(string: str, url: str) -> str:
    data = base64.urlsafe_b64decode(string[4:] + "==")
    data = data[: data.index(b"\n", 33) + 1] + url.encode()
    return "fmc1" + base64.urlsafe_b64encode(data + zlib.crc32(data).to_bytes(4, "little")).decode().rstrip("=")


async def thin_link(cluster: Cluster, client: Driver) -> None:
    """Small edits of a large document take a tenth of its size. The client rebuilds each version."""
    collection, rng = f"thin-{client.name}", random.Random(1)
    text, entries = "".join(rng.choices('abcdefgh"ü𝄞', k=8_000)), [rng.randbytes(20).hex() for _ in range(330)]
    fields: dict[str, Any] = {"text": text, "entries": entries, "version": 1}
    await client.open(nodes=client.network.urls[:1])
    view, sizes = View(client, collection), []
    edits: list[Any] = [{}, {"owner": "ada"}, {"text": f"{text[:3_000]}é{text[3_000:]}"}, {"entries": entries[1:]}, {}]
    for edit in edits:
        fields, before = {**fields, **edit, "version": fields["version"] + 1}, client.network.stream_bytes
        await client.ok("put", name=f"{collection}/a", fields=fields)
        await view.reaches({"a": fields})
        sizes.append(client.network.stream_bytes - before)
    whole = len(json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode())
    print(f"{client.name}: the events of a document of {whole} bytes took {sizes} bytes")
    assert sizes[0] < whole * 0.7 and max(sizes[1:]) < whole * 0.1
    # A new connection has no earlier version.
    client.network.cut()
    await client.ok("patch", name=f"{collection}/a", patch={"version": 9})
    await view.reaches({"a": {**fields, "version": 9}})
    await client.ok("close")


async def history_and_knowledge(cluster: Cluster, client: Driver) -> None:
    if client.name == "rust":
        return
    await client.open(nodes=client.network.urls[:1])
    name = f"past/{client.name}"
    first = (await cluster.nodes[0].ask("PUT", f"/v1/docs/{name}", {"n": 1}))["dot"]
    await client.ok("put", name=name, fields={"n": 2})
    expect([it["fields"]["n"] for it in await client.call("history.versions", name)], [2, 1], client.name)
    expect((await client.ok("get", name=name, at=first))["fields"], {"n": 1}, client.name)
    expect([it["change"] for it in await client.call("history.diff", name, first)], ["changed"], client.name)
    await client.call("history.restore", name, first, force=True)
    expect((await client.ok("get", name=name))["fields"], {"n": 1}, client.name)

    added = await client.call("knowledge.add", client.name, "the disk of ash is full", source="ada")
    expect([it["id"] for it in await client.call("knowledge.find", type=client.name)], [added["id"]], client.name)
    similar = await client.call("knowledge.similar", client.name, "The disk of ash is full.")
    expect([it["class"] for it in similar["findings"]], ["duplicate"], client.name)


async def conflicts(cluster: Cluster, clients: list[Driver]) -> None:
    await cluster.isolate(cluster.nodes[0])
    for client in clients:
        for node, owner in zip(cluster.nodes, ["ada", "bob"]):
            await node.ask("PUT", f"/v1/docs/owned-{client.name}/a", {"owner": owner})
    await cluster.heal()
    await cluster.share(cluster.nodes[1], cluster.nodes[0])
    for client in clients:
        collection = f"owned-{client.name}"

        async def fields() -> list[str]:
            return [it["field"] for it in await client.call("conflicts.find", collection=collection)]

        await client.open(nodes=client.network.urls[:1])
        await until(f"{client.name}: the conflicts", fields, ["owner"])
        [found] = await client.call("conflicts.find", collection=collection)
        older = (await client.call("conflicts.get", found["id"]))["siblings"][-1]
        await client.call("conflicts.resolve", found["id"], choose=older["dot"])
        expect(await cluster.nodes[0].documents(collection), {"a": {"owner": older["value"]}}, client.name)
        await client.call("conflicts.reopen", found["id"])
        await until(f"{client.name}: the reopened conflict", fields, ["owner"])


async def offline(cluster: Cluster, client: Driver) -> None:
    """The queue keeps its bounds and its order. The client fails over to the only node that returns."""
    collection = f"offline-{client.name}"
    client.network.down(0, 1, 2)
    await client.open()
    large = [client.send("put", name=f"{collection}/large", fields={"text": "x" * (6 << 20)}) for _ in range(3)]
    # A caller that blocks waits for room.
    if client.name != "blocking":
        expect((await client.result(large.pop())).get("error"), "queue-full", f"{client.name}: a write without room")
    closed = await client.result(client.send("close"))
    # The client may be trying to send the first write when it gives up. `close` must count each as its caller sees it.
    first, *others = [(await client.result(write)).get("error") for write in large]
    assert first in ("unavailable", "outcome-unknown"), f"{client.name}: the first write ended with {first}"
    expect(others, ["unavailable"] * len(others), f"{client.name}: the unsent writes")
    expect(closed.get("error"), first, f"{client.name}: the error in {closed}")
    unknown = int(first == "outcome-unknown")
    counts = f"{len(large) - unknown} not sent, {unknown} with an unknown outcome"
    assert counts in closed["detail"], f"{client.name}: {closed}"

    await client.open(queue_max=3)
    sent = [client.send("put", name=f"{collection}/a", fields={"version": n}) for n in (1, 2, 3)]
    await client.fails("queue-full", "put", name=f"{collection}/b", fields={})
    await client.fails("unavailable", "get", name=f"{collection}/a")
    expect(await client.ok("queued"), 3, client.name)
    await client.network.up(2)
    await client.ok("flush")
    expect(["ok" in await client.result(write) for write in sent], [True] * 3, client.name)
    expect(await cluster.nodes[2].documents(collection), {"a": {"version": 3}}, client.name)

    client.network.down(2)
    sent = [client.send("put", name=f"{collection}/a", fields={"version": n}) for n in (4, 5)]
    await until(f"{client.name}: the queued writes", lambda: client.ok("queued"), 2)
    closing = client.send("close")
    await client.network.up()
    expect(["ok" in await client.result(it) for it in (*sent, closing)], [True] * 3, f"{client.name}: a close")
    await until(f"{client.name}: the last write", lambda: cluster.nodes[2].documents(collection), {"a": {"version": 5}})


async def priorities(cluster: Cluster, client: Driver) -> None:
    """Urgent writes go first, and displace low ones. The writes of one document keep their order."""
    collection = f"priorities-{client.name}"
    client.network.down(0, 1, 2)
    client.network.requests.clear()
    await client.open(queue_max=6)
    queued = zip("abcdebf", ["low", "low", "low", "normal", "high", "high", "urgent"])
    sent = [
        client.send("put", name=f"{collection}/{id}", fields={"version": n}, priority=priority)
        for n, (id, priority) in enumerate(queued)
    ]
    expect((await client.result(sent.pop(2))).get("error"), "queue-full", f"{client.name}: the displaced write")
    await client.fails("queue-full", "put", name=f"{collection}/g", fields={}, priority="low")
    await client.network.up()
    await client.ok("flush")
    # A name is in the path of a request, or in the body of a shared request.
    order = re.findall(rf'{collection}/(\w)'.encode(), b"".join(client.network.requests))
    expect(b"".join(order), b"febbda", f"{client.name}: the order")
    expect(["ok" in await client.result(write) for write in sent], [True] * 6, client.name)
    expect((await client.ok("get", name=f"{collection}/b"))["fields"], {"version": 5}, client.name)


async def backoff(cluster: Cluster, client: Driver) -> None:
    """A write whose answers are lost stays with its node, and the pauses grow."""
    await client.open(first_ms=40, max_ms=60_000)
    client.network.writes.clear()
    for _ in range(6):
        client.network.trap("answer")
    await client.ok("patch", name=f"backoff/{client.name}", patch=INCREMENT, upsert=True)
    times, nodes, _ = zip(*client.network.writes)
    expect((len(times), len(set(nodes))), (7, 1), f"{client.name}: attempts, and their nodes")
    # The first repeat is immediate. A busy machine makes pauses longer, so only their minimum is checked.
    short = [n for n in range(5) if times[n + 2] - times[n + 1] < 0.040 * 1.5**n / 2 - 0.002]
    expect(short, [], f"{client.name}: pauses that were too short")
    expect((await client.ok("get", name=f"backoff/{client.name}"))["fields"], {"count": 1}, client.name)


async def proxy(cluster: Cluster, client: Driver) -> None:
    """The error page of a proxy proves nothing about an earlier attempt. A load balancer causes a clear error."""
    await client.open()
    client.network.trap("answer")
    client.network.refusal = 404, "no such backend"
    await client.fails("outcome-unknown", "put", name=f"proxy/{client.name}", fields={})
    client.network.refusal = 410, '{"type": "urn:folkmoot:problem:stale-ticket", "detail": "from another node"}'
    failed = await client.fails("unavailable", "put", name=f"proxy/{client.name}", fields={})
    assert "exactly one node" in failed["detail"], failed
    client.network.refusal = None
    await client.ok("put", name=f"proxy/{client.name}", fields={})


async def resume(cluster: Cluster, client: Driver) -> None:
    """At the same node, a subscription continues without a new copy of the state. It reads more than one window."""
    collection, node = f"resume-{client.name}", cluster.nodes[0]
    wanted = {id: {"version": 1, "text": "x" * 40_000} for id in "abcd"}
    for id, fields in wanted.items():
        await node.ask("PUT", f"/v1/docs/{collection}/{id}", fields)
    await client.open(nodes=client.network.urls[:1])
    view = View(client, collection)
    await view.reaches(wanted)
    client.network.down(0)
    await node.ask("DELETE", f"/v1/docs/{collection}/a")
    await node.ask("PUT", f"/v1/docs/{collection}/b", {"version": 2})
    await client.network.up()
    await view.reaches({"b": {"version": 2}, "c": wanted["c"], "d": wanted["d"]})
    # This event comes after a second `synced`, if there is one.
    await node.ask("DELETE", f"/v1/docs/{collection}/c")
    await view.reaches({"b": {"version": 2}, "d": wanted["d"]})
    expect((view.events, view.synced), (7, 1), f"{view.name}: events, and `synced`")
    await client.ok("close")


async def messages(cluster: Cluster, client: Driver) -> None:
    """A receiver that was offline gets the urgent message first. A new subscription skips what it has handled."""
    name = f"offline-{client.name}"
    await client.open()
    client.network.trap("answer")
    for number, priority in enumerate(["normal", "normal", "urgent"], 1):
        await client.ok("send", to=name, body=["ada", number], sender="ada", priority=priority)
    await client.fails("bad-message", "send", to="group:", body=0, sender="ada", priority="low")
    first = Post(client, name)
    await first.reaches({("ada", 1), ("ada", 2), ("ada", 3)})
    expect([number for _, number in first.bodies], [3, 1, 2], f"{client.name}: the order of the messages")
    resumed = Post(client, name, since=first.position)
    await client.ok("send", to=name, body=["ada", 4], sender="ada", priority="normal")
    await resumed.reaches({("ada", 4)})
    await client.ok("acknowledge", name=name, position=resumed.position)
    restarted = Post(client, name)
    await client.ok("send", to=name, body=["ada", 5], sender="ada", priority="normal")
    await restarted.reaches({("ada", 5)})
    await client.ok("close")


async def worker(cluster: Cluster, client: Driver) -> None:
    """The handler of the adapter reports its attempt. Then it does what the payload says."""
    await client.open()
    client.network.trap("answer")
    ids = [await client.ok("push", queue=client.name, payload=what) for what in ("return", "raise")]
    stopped: list[Any] = []
    client.send("work", stopped.append, queue=client.name, lease_ms=9_000)

    async def reaches(id: str, **wanted: Any) -> None:
        async def task() -> Any:
            task = await cluster.nodes[0].ask("GET", f"/v1/tasks/{id}")
            return {name: task.get(name) for name in wanted}

        await until(f"{client.name}: the task {id}", task, wanted)

    await reaches(ids[0], state="done", progress=1, result="returned")
    await reaches(ids[1], state="failed", progress=2, attempt=2)
    ids.append(await client.ok("push", queue=client.name, payload="hang"))
    await reaches(ids[2], state="claimed", progress=1)
    await cluster.nodes[0].ask("POST", f"/v1/tasks/{ids[2]}/cancel")
    await reaches(ids[2], state="cancelled")
    await until(f"{client.name}: the handler stops", lambda: len(stopped), 1)
    lines = [line for _, _, line in client.network.writes]
    assert f"DELETE /v1/tasks/{ids[2]}/claim" in lines, f"{client.name} did not give the task back: {lines}"
    tasks = await cluster.nodes[0].ask("GET", f"/v1/tasks?queue={client.name}")
    expect(len(tasks["items"]), 3, f"{client.name}: tasks")
    await client.ok("close")


async def lagging_node(cluster: Cluster, clients: list[Driver]) -> None:
    """A client loses its node, and reaches only nodes that lack its write. It neither writes nor reads there."""
    same, gone = {"shared-same": {"version": 1}}, {"shared-gone": {"version": 1}}
    for id in ("shared", *same, *gone):
        await cluster.nodes[0].ask("PUT", f"/v1/docs/lagging/{id}", {"version": 1})
    for node in cluster.nodes[1:]:
        await cluster.share(cluster.nodes[0], node)
    await cluster.isolate(cluster.nodes[0])
    await cluster.nodes[0].ask("PUT", "/v1/docs/lagging/shared", {"version": 2})

    async def move(client: Driver) -> tuple[View, asyncio.Future[Any], asyncio.Future[Any]]:
        client.network.down(1, 2)
        await client.open()
        view = View(client, "lagging/shared")
        await view.reaches({"shared": {"version": 2}} | same | gone)
        await client.ok("put", name=f"lagging/{client.name}", fields={"version": 1})
        client.network.streams.clear()
        client.network.down(0)
        await client.network.up(1, 2)
        read = client.send("get", name=f"lagging/{client.name}")
        path = f"/v1/docs/lagging/{client.name}?wait_ms=0"
        write = client.send("write", method="PUT", path=path, body={"version": 2})
        await until(f"{client.name} tries both nodes", lambda: client.network.streams >= {1, 2} or view.synced > 1)
        return view, read, write

    moved = await asyncio.gather(*map(move, clients))
    await cluster.nodes[0].ask("DELETE", "/v1/docs/lagging/shared-gone")
    await cluster.nodes[0].ask("PUT", "/v1/docs/lagging/shared", {"version": 3})
    await cluster.heal()
    for client, (view, read, write) in zip(clients, moved):
        await view.reaches({"shared": {"version": 3}} | same)
        await client.network.up()
        assert (await client.result(read)).get("ok"), f"{client.name} did not read its own write: {read}"
        assert "ok" in await client.result(write), write
        await client.ok("close")
    wanted = {client.name: {"version": 2} for client in clients} | {"shared": {"version": 3}} | same
    await until("no write is concurrent with an earlier one", lambda: cluster.nodes[1].documents("lagging"), wanted)


async def lost_node(cluster: Cluster, clients: list[Driver]) -> None:
    """A node applies a write behind a partition, and the client loses both the answer and the node."""
    await cluster.isolate(cluster.nodes[0])

    async def write(client: Driver) -> None:
        await client.open(failover_wait_ms=200)
        client.network.trap("answer", goes_down=True)
        await client.fails("outcome-unknown", "patch", name=f"lost/{client.name}", patch=INCREMENT, upsert=True)
        await client.network.up()

        await client.open(failover_wait_ms=200, stale_reads=True)
        await client.ok("put", name=f"lost/first-{client.name}", fields={"count": 1})
        client.network.trap("answer", goes_down=True)
        await client.fails("outcome-unknown", "patch", name=f"lost/first-{client.name}", patch={"count": 1})
        # The other nodes lack the first write. With `stale_reads`, the client uses them anyway.
        await client.ok("write", method="PUT", path=f"/v1/docs/lost/next-{client.name}?wait_ms=0", body={"count": 1})
        await client.network.up()

    await asyncio.gather(*map(write, clients))
    await cluster.heal()
    for source, target in [(1, 0), (2, 0), (0, 1), (0, 2)]:
        await cluster.share(cluster.nodes[source], cluster.nodes[target])
    wanted = {f"{kind}{client.name}": {"count": 1} for client in clients for kind in ("", "first-", "next-")}
    expect(await cluster.nodes[1].documents("lost"), wanted, "after the partition")


async def frozen_node(cluster: Cluster, clients: list[Driver]) -> None:
    """Reads and unsent writes leave a frozen node without a timeout. A write that the node may have stays there."""
    frozen, options = cluster.nodes[0], {"timeout_ms": 10 * LIMIT * 1000, "failover_wait_ms": 5_000}

    def increment(client: Driver, kind: str) -> asyncio.Future[Any]:
        return client.send("patch", name=f"frozen/{kind}-{client.name}", patch=INCREMENT, upsert=True)

    async def lose_request(client: Driver) -> list[asyncio.Future[Any]]:
        await client.open(**options)
        trap = client.network.trap("request", goes_down=True)
        sent = increment(client, "sent")
        await until(f"{client.name} sends a write", lambda: trap.has_sprung)
        return [sent, increment(client, "queued")]

    async def move(client: Driver, results: list[asyncio.Future[Any]]) -> None:
        await client.network.up()
        await client.open(**options)
        results.append(client.send("get", name="frozen/nothing"))
        await client.open(**options)
        results.append(increment(client, "new"))
        # The timeout of the Rust client cannot be longer than 45 s.
        _, waiting = await asyncio.wait(results, timeout=40)
        expect(len(waiting), 0, f"{client.name}: requests that wait for the frozen node")
        expect([it.result().get("error") for it in results], ["outcome-unknown", None, None, None], client.name)

    started = await asyncio.gather(*map(lose_request, clients))
    frozen.freeze()
    await asyncio.gather(*map(move, clients, started))
    frozen.thaw()
    for node in cluster.nodes[1:]:
        await cluster.share(node, frozen)
    sent, moved = (
        {f"{kind}-{client.name}": {"count": 1} for client in clients for kind in kinds}
        for kinds in (["sent"], ["queued", "new"])
    )
    expect(sent | await frozen.documents("frozen"), sent | moved, "after the freeze")


async def forgotten_client(cluster: Cluster, clients: list[Driver]) -> None:
    """The record of a client expires before its repeat. The write does not count again, and the client goes on."""
    node, results = cluster.nodes[0], []
    for client in clients:
        await client.open(nodes=client.network.urls[:1])
        trap = client.network.trap("answer", goes_down=True)
        results.append(client.send("patch", name=f"forgotten/{client.name}", patch=INCREMENT, upsert=True))
        await until(f"{client.name} loses an answer", lambda: trap.has_sprung)
    for _ in range(100):
        ticket = (await node.ask("GET", "/v1/ticket"))["ticket"]
        await node.ask("PUT", "/v1/docs/crowd/a", {}, write=f"{ticket}:1")
    for client, result in zip(clients, results):
        await client.network.up()
        expect((await client.result(result)).get("error"), "outcome-unknown", client.name)
        await client.ok("patch", name=f"forgotten/{client.name}", patch=INCREMENT)
    expect(await node.documents("forgotten"), {client.name: {"count": 2} for client in clients}, "the counters")


OF_ONE_CLIENT = [documents, tokens_and_tls, offline, priorities, backoff, proxy, resume, messages, worker]
OF_ONE_CLIENT += [addresses, thin_link, history_and_knowledge]
