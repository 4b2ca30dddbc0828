"""The adapter of the blocking Python client. Each command has its own thread. driver.py describes the protocol."""

import json
import sys
import threading
import time
from typing import Any

import folkmoot as fm
from adapter import failure, options_of, say, say_change, say_item
from folkmoot import runner

client: fm.Client
command_state = threading.local()


def work(n: int, queue: str, lease_ms: int) -> None:
    def handle(task: fm.Task) -> str:
        task.progress(task.attempt)
        if task.payload == "raise":
            raise RuntimeError("raised")
        try:
            while task.payload == "hang":
                fm.check_lease()
                time.sleep(0.02)
        except fm.LeaseEnded:
            say(n, event="stopped")
        return "returned"

    client.queue(queue).work(handle, lease=lease_ms / 1000)


def run(n: int, do: str, **args: Any) -> Any:
    global client
    match do:
        case "open":
            client = fm.connect(**options_of(args))
        case "put" | "patch" | "delete" | "write" | "request" | "flush" | "close":
            getattr(client, do)(**args)
        case "get":
            document = client.get(**args)
            return document and {"fields": document.fields, "etag": document.etag}
        case "find":
            return [document.id for document in client.find(**args)]
        case "queued":
            return client.queued
        case "subscribe":
            for change in client.subscribe(**args):
                say_change(n, change)
        case "send":
            client.send(args["to"], args["body"], from_=args["sender"], priority=args["priority"])
        case "acknowledge":
            client.inbox(args["name"]).acknowledge(args["position"])
        case "receive":
            for item in client.inbox(args["name"], groups=args["groups"]).subscribe(since=args["since"]):
                say_item(n, item)
        case "push":
            return client.queue(args["queue"]).push(args["payload"], max_attempts=2, backoff=0.001)
        case "work":
            work(n, **args)
        case "call":
            result = getattr(getattr(client, args["part"]), args["method"])(*args["arguments"], **args["options"])
            return result if isinstance(result, dict) else list(result)


def answer(command: dict[str, Any], started: threading.Event) -> None:
    command_state.started = started
    try:
        say(command["n"], ok=run(**command))
    except Exception as error:
        say(command["n"], **failure(error))
    started.set()


def hand_over(*arguments: Any, schedule: Any = runner.loop().call_soon_threadsafe, **options: Any) -> Any:
    """Commands must start in order. A command has started when its thread has handed it to the client's loop."""
    handle = schedule(*arguments, **options)
    if started := getattr(command_state, "started", None):
        started.set()
    return handle


setattr(runner.loop(), "call_soon_threadsafe", hand_over)
for line in sys.stdin:
    threading.Thread(target=answer, args=(json.loads(line), has_started := threading.Event()), daemon=True).start()
    has_started.wait()
