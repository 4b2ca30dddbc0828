"""The adapter of the blocking Python client. Each command has its own thread. driver.py describes the protocol."""

import json
import math
import signal
import sys
import threading
import time
from contextlib import suppress
from typing import Any

import folkmoot as fm
from adapter import failure, is_synced, options_of, report_warnings, say, say_change, say_item
from folkmoot import drivers

client: fm.Client
command_state = threading.local()


def interrupt(*_: object) -> None:
    raise KeyboardInterrupt


def until_lease_ends() -> None:
    with suppress(fm.LeaseEnded):
        while True:
            fm.check_lease()
            time.sleep(0.02)


def count(id: str) -> None:
    """Reads a number, and writes the next one."""
    document = client.get(f"turns/{id}")
    assert document
    client.put(f"turns/{id}", {"n": document.fields["n"] + 1})


def count_elsewhere(name: str, options: dict[str, Any]) -> None:
    with fm.connect(**options_of(options), write_wait=math.inf) as other, client.lock(name):
        other.update(f"turns/{name}", lambda it: it.update(n=it["n"] + 1))


def stall(n: int, name: str) -> None:
    holder = client
    with holder.lock(name, lease=3_600) as token:
        document = holder.get(f"turns/{name}")
        assert document
        say(n, event="read", token=token)
        while not holder.get(f"turns/go-{name}"):
            time.sleep(0.02)
        holder.put(f"turns/{name}", {"n": document.fields["n"] + 1})


def work(n: int, queue: str, lease_ms: int, is_main: bool = False) -> None:
    def handle(task: fm.Task) -> Any:
        task.progress(task.attempt)
        if task.payload == "raise":
            raise RuntimeError("raised")
        if task.payload == "count":
            count(queue)
        if task.payload == "hang":
            until_lease_ends()
            say(n, event="stopped")
            fm.check_lease()
        time.sleep(task.payload == "slow")
        return "x" * (2 << 20) if task.payload == "large" else task.results or "returned"

    with suppress(KeyboardInterrupt):
        client.queue(queue).work(handle, lease=lease_ms / 1000)


def take(do: str, name: str, lease_ms: int, cancel_after_ms: float) -> str:
    """Takes a lock or a task, and returns it at once. Ctrl-C cancels the wait."""
    task, outcome, is_main = None, "cancelled", threading.current_thread() is threading.main_thread()
    with suppress(KeyboardInterrupt):
        signal.setitimer(signal.ITIMER_REAL, cancel_after_ms / 1000 * is_main)
        if do == "lock":
            client.lock(name, lease=lease_ms / 1000).run(int)
        else:
            task = client.queue(name).claim(lease=lease_ms / 1000)
        signal.setitimer(signal.ITIMER_REAL, 0)
        outcome = "got"
    if task:
        task.give_back()
    return outcome


def run(n: int, do: str, **args: Any) -> Any:
    global client
    match do:
        case "open":
            client = fm.connect(**options_of(args), write_wait=math.inf)
        case "put" | "create" | "patch" | "delete":
            return getattr(client, do)(**args).dot
        case "write" | "request" | "flush" | "close":
            getattr(client, do)(**args)
        case "update":
            return client.update(args["name"], lambda it: it.update({args["field"]: it[args["field"]] + 1}))
        case "count":
            with client.lock(args["name"]) as grant:
                count(args["name"])
            return grant.writes_may_be_missing
        case "count_elsewhere":
            count_elsewhere(**args)
        case "stall":
            stall(n, **args)
        case "get":
            document = client.get(**args)
            return document and {"fields": document.fields, "etag": document.etag}
        case "find":
            return [document.id for document in client.find(**args)]
        case "reset_session":
            client.reset_session()
        case "list":
            return {document.id: document.fields for document in client.find(**args)}
        case "first_state":
            state: dict[str, Any] = {}
            for change in client.subscribe(**args):
                if is_synced(state, change):
                    return state
        case "report_warnings":
            report_warnings(n)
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
            queue = client.queue(args["queue"])
            return queue.push(args["payload"], max_attempts=2, backoff=0.001, after=args.get("after", ()))
        case "work":
            work(n, **args)
        case "lock" | "claim":
            return take(do, **args)
        case "result" | "cancel":
            return getattr(client.tasks, do)(**args)
        case "run_vm":
            with client.vms.hold(args["name"], lease=args["lease_ms"] / 1000) as token:
                say(n, event="started", token=token)
                until_lease_ends()
        case "call":
            result = getattr(getattr(client, args["part"]), args["method"])(*args["arguments"], **args["options"])
            return result if isinstance(result, dict) else list(result)


def answer(command: dict[str, Any]) -> None:
    try:
        say(command["n"], ok=run(**command))
    except Exception as error:
        say(command["n"], **failure(error))


def answer_on_thread(command: dict[str, Any], started: threading.Event) -> None:
    command_state.started = started
    answer(command)
    started.set()


def starts_command(method: str) -> None:
    """Commands must start in order. A command has started when it first waits."""
    original = getattr(drivers.BLOCKING, method)

    def call(*arguments: Any, **options: Any) -> Any:
        if started := getattr(command_state, "started", None):
            started.set()
        return original(*arguments, **options)

    setattr(drivers.BLOCKING, method, call)


starts_command("ready")
starts_command("wait")
signal.signal(signal.SIGALRM, interrupt)
for line in sys.stdin:
    command = json.loads(line)
    # Only the main thread gets signals. So it must not set an `Event`: an interrupt could leave that locked for ever.
    if command.get("is_main") or command.get("cancel_after_ms", 1000) < 1000:
        answer(command)
    else:
        has_started = threading.Event()
        threading.Thread(target=answer_on_thread, args=(command, has_started), daemon=True).start()
        has_started.wait()
