"""The adapter of the asynchronous Python client. driver.py describes the protocol."""

import asyncio
import json
import logging
import sys
import threading
from collections.abc import Awaitable
from contextlib import aclosing, suppress
from typing import Any

import folkmoot as fm

ERRORS: dict[type, str] = {
    fm.Unavailable: "unavailable",
    fm.Behind: "session-behind",
    fm.Untrusted: "untrusted",
    fm.OutcomeUnknown: "outcome-unknown",
    fm.QueueFull: "queue-full",
    fm.TaskFailed: "task-failed",
    fm.LockLost: "lock-lost",
}
client: fm.AsyncClient
workers: list[asyncio.Task[None]] = []
printing = threading.Lock()
logging.getLogger("folkmoot").setLevel(logging.ERROR)


def say(n: int, **message: Any) -> None:
    with printing:
        print(json.dumps({"n": n, **message}), flush=True)


def say_change(n: int, change: fm.Change) -> None:
    match change:
        case fm.Enter(document) | fm.Update(document):
            say(n, event=type(change).__name__.lower(), id=document.id, fields=document.fields)
        case fm.Leave(id):
            say(n, event="leave", id=id)
        case fm.Synced():
            say(n, event="synced")


def is_synced(state: dict[str, Any], change: fm.Change) -> bool:
    """Applies the change to `state`, which has the fields of each document."""
    match change:
        case fm.Enter(document) | fm.Update(document):
            state[document.id] = document.fields
        case fm.Leave(id):
            del state[id]
    return isinstance(change, fm.Synced)


def report_warnings(n: int) -> None:
    class Reporter(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            say(n, event="warning", text=record.getMessage())

    logging.getLogger("folkmoot").addHandler(Reporter())
    logging.getLogger("folkmoot").setLevel(logging.WARNING)


def say_item(n: int, item: fm.Message | fm.Dropped) -> None:
    say(n, event=type(item).__name__.lower(), **{name.rstrip("_"): value for name, value in vars(item).items()})


def failure(error: Exception) -> dict[str, str]:
    if isinstance(error, fm.Refused):
        return {"error": "refused", "code": error.code, "detail": error.detail}
    return {"error": ERRORS.get(type(error), repr(error)), "detail": str(error)}


def options_of(args: dict[str, Any]) -> dict[str, Any]:
    backoff = fm.Backoff(**{name: ms / 1000 for name in ("first", "max") if (ms := args.pop(f"{name}_ms"))})
    waits = {name: args.pop(f"{name}_ms") / 1000 for name in ("failover_wait", "timeout")}
    return {**args, **waits, "backoff": backoff}


async def count(id: str) -> None:
    """Reads a number, and queues the write of the next one."""
    document = await client.get(f"turns/{id}")
    assert document
    _ = client.put(f"turns/{id}", {"n": document.fields["n"] + 1})


async def count_elsewhere(name: str, options: dict[str, Any]) -> None:
    """Takes a lock, and counts through another client."""
    async with fm.AsyncClient(**options_of(options)) as other, client.lock(name):
        document = await other.get(f"turns/{name}")
        assert document
        await other.put(f"turns/{name}", {"n": document.fields["n"] + 1})


async def stall(n: int, name: str) -> None:
    """Reads a number under a lock, and writes the next one only when the script has created a document."""
    holder = client
    async with holder.lock(name, lease=3_600) as token:
        document = await holder.get(f"turns/{name}")
        assert document
        say(n, event="read", token=token)
        while not await holder.get(f"turns/go-{name}"):
            await asyncio.sleep(0.02)
        await holder.put(f"turns/{name}", {"n": document.fields["n"] + 1})


async def work(n: int, queue: str, lease_ms: int, is_main: bool = False) -> None:
    async def handle(task: fm.AsyncTask) -> Any:
        await task.progress(task.attempt)
        if task.payload == "raise":
            raise RuntimeError("raised")
        if task.payload == "count":
            await count(queue)
        if task.payload == "hang":
            try:
                await asyncio.Event().wait()
            finally:
                say(n, event="stopped")
        await asyncio.sleep(task.payload == "slow")
        return "x" * (2 << 20) if task.payload == "large" else task.results or "returned"

    workers.append(worker := asyncio.create_task(client.queue(queue).work(handle, lease=lease_ms / 1000)))
    with suppress(asyncio.CancelledError):
        await worker


async def take(do: str, name: str, lease_ms: int, cancel_after_ms: float) -> str:
    """Takes a lock or a task, and returns it at once."""
    try:
        async with asyncio.timeout(cancel_after_ms / 1000):
            if do == "lock":
                async with client.lock(name, lease=lease_ms / 1000):
                    return "got"
            task = await client.queue(name).claim(lease=lease_ms / 1000)
    except TimeoutError:
        return "cancelled"
    assert task
    await task.give_back()
    return "got"


async def run(n: int, do: str, **args: Any) -> Any:
    global client
    match do:
        case "open":
            client = fm.AsyncClient(**options_of(args))
        case "put" | "create" | "patch" | "delete":
            return (await getattr(client, do)(**args)).dot
        case "write" | "request" | "flush" | "close":
            await getattr(client, do)(**args)
        case "update":
            return await client.update(args["name"], lambda it: it.update({args["field"]: it[args["field"]] + 1}))
        case "count":
            async with client.lock(args["name"]) as grant:
                await count(args["name"])
            return grant.writes_may_be_missing
        case "count_elsewhere":
            await count_elsewhere(**args)
        case "stall":
            await stall(n, **args)
        case "get":
            document = await client.get(**args)
            return document and {"fields": document.fields, "etag": document.etag}
        case "find":
            return [document.id async for document in client.find(**args)]
        case "reset_session":
            client.reset_session()
        case "list":
            return {document.id: document.fields async for document in client.find(**args)}
        case "first_state":
            state: dict[str, Any] = {}
            async with aclosing(client.subscribe(**args)) as changes:
                async for change in changes:
                    if is_synced(state, change):
                        return state
        case "report_warnings":
            report_warnings(n)
        case "queued":
            return client.queued
        case "subscribe":
            async for change in client.subscribe(**args):
                say_change(n, change)
        case "send":
            await client.send(args["to"], args["body"], from_=args["sender"], priority=args["priority"])
        case "acknowledge":
            await client.inbox(args["name"]).acknowledge(args["position"])
        case "receive":
            async for item in client.inbox(args["name"], groups=args["groups"]).subscribe(since=args["since"]):
                say_item(n, item)
        case "push":
            queue = client.queue(args["queue"])
            return await queue.push(args["payload"], max_attempts=2, backoff=0.001, after=args.get("after", ()))
        case "work":
            await work(n, **args)
        case "stop":
            for worker in workers:
                worker.cancel()
        case "lock" | "claim":
            return await take(do, **args)
        case "result" | "cancel":
            return await getattr(client.tasks, do)(**args)
        case "run_vm":
            async with client.vms.hold(args["name"], lease=args["lease_ms"] / 1000) as token:
                say(n, event="started", token=token)
                await asyncio.Event().wait()
        case "call":
            result = getattr(getattr(client, args["part"]), args["method"])(*args["arguments"], **args["options"])
            return await result if isinstance(result, Awaitable) else [item async for item in result]


async def answer(command: dict[str, Any]) -> None:
    try:
        say(command["n"], ok=await run(**command))
    except Exception as error:
        say(command["n"], **failure(error))


async def main() -> None:
    running = set()
    while line := await asyncio.to_thread(sys.stdin.readline):
        running.add(task := asyncio.create_task(answer(json.loads(line))))
        task.add_done_callback(running.discard)


if __name__ == "__main__":
    asyncio.run(main())
