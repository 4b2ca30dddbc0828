"""Scenes in which the concurrent writes of one client share requests."""

import asyncio
from typing import Any

from cluster import Cluster, expect
from driver import Driver, Message

INCREMENT = [{"field": "count", "incr": 1}]
Command = tuple[str, dict[str, Any]]


async def own_results(cluster: Cluster, client: Driver) -> None:
    """Refused and slow writes get the results of separate requests, and all writes keep their order."""
    collection = f"together-{client.name}"
    await cluster.nodes[0].ask("PUT", f"/v1/docs/{collection}/large", {"text": "x" * 100_000})
    puts: list[Command] = [("put", {"name": f"{collection}/{n}", "fields": {"n": n}}) for n in range(20)]
    odd: list[Command] = [
        ("patch", {"name": f"{collection}/late", "patch": INCREMENT}),
        ("create", {"name": f"{collection}/late", "fields": {"n": 1}}),
        ("patch", {"name": f"{collection}/late", "patch": {"n": 2}}),
        ("create", {"name": f"{collection}/late", "fields": {"n": 3}}),
        ("patch", {"name": f"{collection}/late", "patch": {"n": 4}, "if_match": '"old"'}),
    ]
    slow: list[Command] = [
        ("put", {"name": f"{collection}/large", "fields": {"n": 1}}),
        ("patch", {"name": f"{collection}/large", "patch": {"n": 2}}),
        ("delete", {"name": f"{collection}/0"}),
    ]
    results = await _at_once(client, puts[:10] + odd + puts[10:] + slow)
    codes = ["not-found", None, None, "precondition-failed", "precondition-failed"]
    expect([it.get("code", it.get("error")) for it in results], [None] * 10 + codes + [None] * 13, client.name)
    expect(len({it["ok"] for it in results if "ok" in it}), 25, f"{client.name}: different dots")
    alone = await client.fails("not-found", "patch", name=f"{collection}/never", patch=INCREMENT)
    expect(results[10]["detail"], alone["detail"].replace("never", "late"), f"{client.name}: the message")
    wanted = {str(n): {"n": n} for n in range(1, 20)} | {"late": {"n": 2}, "large": {"n": 2}}
    expect(await cluster.nodes[0].documents(collection), wanted, client.name)
    assert len(client.network.writes) <= len(results) // 2, f"{client.name} sent {client.network.writes}"


async def lost_answers(cluster: Cluster, client: Driver) -> None:
    """Each write of a shared request counts once, and its dot still names its own version."""
    for kind in ("answer", "request", "late"):
        name = f"counted-{client.name}/{kind}"
        counts: list[Command] = [("patch", {"name": name, "patch": INCREMENT, "upsert": True})] * 5
        results = await _at_once(client, [*counts, ("delete", {"name": f"{name}-missing"}), *counts], trap=kind)
        expect(client.network.writes[0][2].partition("?")[0], "POST /v1/writes", f"{client.name}: the first request")
        expect([it.get("code", it.get("error")) for it in results], [None] * 5 + ["not-found"] + [None] * 5, name)
        past = [await cluster.nodes[0].ask("GET", f"/v1/docs/{name}?at={it['ok']}") for it in results if "ok" in it]
        expect([it.get("fields") for it in past], [{"count": n} for n in range(1, 11)], name)
        expect((await client.ok("get", name=name))["fields"], {"count": 10}, name)


async def tasks_and_messages(cluster: Cluster, client: Driver) -> None:
    """Pushes and messages share a request too. Each counts once if the request is repeated."""
    for kind in ("answer", "request", "late"):
        name = f"together-{client.name}-{kind}"
        pushes: list[Command] = [("push", {"queue": name, "payload": n}) for n in range(8)]
        message = {"to": name, "sender": name, "priority": "normal"}
        sends: list[Command] = [("send", {**message, "body": n}) for n in range(8)]
        results = await _at_once(client, pushes + sends, trap=kind)
        expect([it for it in results if "ok" not in it], [], name)
        expect({it[2].partition("?")[0] for it in client.network.writes}, {"POST /v1/writes"}, f"{name}: the requests")
        tasks = (await cluster.nodes[0].ask("GET", f"/v1/tasks?queue={name}"))["items"]
        expect({it["id"]: it["payload"] for it in tasks}, {results[n]["ok"]: n for n in range(8)}, name)
        messages = (await cluster.nodes[0].ask("GET", f"/v1/inboxes/{name}"))["items"]
        expect([it["body"] for it in messages if it["from"] == name], list(range(8)), name)


async def scopes(cluster: Cluster, client: Driver) -> None:
    collection = f"scoped-{client.name}"
    grant = ["--role=write", f"--collections={collection}", "--bearer"]
    token = await cluster.command("token", "create", collection, *grant)
    names = [f"{collection}/a", f"{collection}/b", f"closed/{client.name}", f"{collection}/c"]
    results = await _at_once(client, [("put", {"name": name, "fields": {}}) for name in names], token=token)
    expect([it.get("code", it.get("error")) for it in results], [None, None, "forbidden", None], client.name)


async def _at_once(client: Driver, commands: list[Command], trap: str | None = None, **options: Any) -> list[Message]:
    """Queues the writes while the client is offline, so that it has them all when it sends the first."""
    client.network.down(0)
    await client.open(nodes=client.network.urls[:1], **options)
    sent: list[asyncio.Future[Message]] = [client.send(do, **arguments) for do, arguments in commands]
    expect(await client.ok("queued"), len(commands), f"{client.name}: queued writes")
    client.network.writes.clear()
    if trap:
        client.network.trap(trap)
    await client.network.up()
    return [await client.result(it) for it in sent]


OF_ONE_CLIENT = [own_results, lost_answers, tasks_and_messages, scopes]
