"""The adapter of the Python client. driver.py describes the protocol."""

import asyncio
import json
import logging
import sys
from collections.abc import Awaitable
from typing import Any

import folkmoot_client as fm

ERRORS: dict[type, str] = {
    fm.Unavailable: "unavailable",
    fm.Untrusted: "untrusted",
    fm.OutcomeUnknown: "outcome-unknown",
    fm.QueueFull: "queue-full",
}
client: fm.Client


def say(n: int, **message: Any) -> None:
    print(json.dumps({"n": n, **message}), flush=True)


async def subscribe(n: int, prefix: str, where: str | None) -> None:
    async for change in client.subscribe(prefix, where):
        match change:
            case fm.Enter(document) | fm.Update(document):
                say(n, event=type(change).__name__.lower(), id=document.id, fields=document.fields)
            case fm.Leave(id):
                say(n, event="leave", id=id)
            case fm.Synced():
                say(n, event="synced")


async def receive(n: int, name: str, groups: list[str], since: str | None) -> None:
    async for item in client.inbox(name, groups=groups).subscribe(since=since):
        fields = {name.rstrip("_"): value for name, value in vars(item).items()}
        say(n, event=type(item).__name__.lower(), **fields)


def work(n: int, queue: str, lease_ms: int) -> Awaitable[None]:
    async def handle(task: fm.Task) -> str:
        await task.progress(task.attempt)
        if task.payload == "raise":
            raise RuntimeError("raised")
        if task.payload == "hang":
            try:
                await asyncio.Event().wait()
            finally:
                say(n, event="stopped")
        return "returned"

    return client.queue(queue).work(handle, lease=lease_ms / 1000)


async def run(n: int, do: str, **args: Any) -> Any:
    global client
    match do:
        case "open":
            backoff = fm.Backoff(first=args.pop("first_ms") / 1000, max=args.pop("max_ms") / 1000)
            waits = {name: args.pop(f"{name}_ms") / 1000 for name in ("failover_wait", "timeout")}
            client = fm.Client(**args, **waits, backoff=backoff)
        case "put" | "patch" | "delete" | "write" | "request" | "flush" | "close":
            await getattr(client, do)(**args)
        case "get":
            document = await client.get(**args)
            return document and {"fields": document.fields, "etag": document.etag}
        case "find":
            return [document.id async for document in client.find(**args)]
        case "queued":
            return client.queued
        case "subscribe":
            await subscribe(n, **args)
        case "send":
            await client.send(args["to"], args["body"], from_=args["sender"], priority=args["priority"])
        case "acknowledge":
            await client.inbox(args["name"]).acknowledge(args["position"])
        case "receive":
            await receive(n, **args)
        case "push":
            return await client.queue(args["queue"]).push(args["payload"], max_attempts=2, backoff=0.001)
        case "work":
            await work(n, **args)


async def answer(command: dict[str, Any]) -> None:
    try:
        say(command["n"], ok=await run(**command))
    except fm.Refused as error:
        say(command["n"], error="refused", code=error.code, detail=error.detail)
    except Exception as error:
        say(command["n"], error=ERRORS.get(type(error), repr(error)), detail=str(error))


async def main() -> None:
    logging.getLogger("folkmoot_client").setLevel(logging.ERROR)
    running = set()
    while line := await asyncio.to_thread(sys.stdin.readline):
        running.add(task := asyncio.create_task(answer(json.loads(line))))
        task.add_done_callback(running.discard)


asyncio.run(main())
