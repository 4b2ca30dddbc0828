#!/usr/bin/env python3
"""Three agents share tasks and a memory, without a server. One is cut off, one is killed, and the work still finishes.

    python3 examples/three_agents.py

It needs only the wheel `folkmoot`. Each agent is a process with its own node, and could run on its own host. Counting
words takes the place of a language model. The exit code is 1 if a result is wrong.
"""

import logging
import multiprocessing
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from multiprocessing.connection import Connection

import folkmoot

REPORTS = ["the disk is full", "a fan is loud", "dns is slow", "a cable is loose", "the backup is late", "all is well"]


def agent(name: str, directory: str, join: str | None, director: Connection) -> None:
    logging.getLogger("folkmoot").setLevel(logging.ERROR)
    # There are no servers, so all three vote. `chaos` lets this example cut the network.
    with folkmoot.start(f"{directory}/{name}", join, name=name, vote=True, chaos=True) as node:
        director.send((node.id, node.address, node.invite()))
        is_slow = director.recv()

        def study(task: folkmoot.Task) -> str:
            nonlocal is_slow
            if is_slow:
                is_slow = False
                director.send(task.id)
                think_until_the_lease_ends(node, name)
            node.put(f"findings/{task.id}", {"words": len(task.payload.split()), "by": name})
            print(f"  {name} has studied '{task.payload}' (attempt {task.attempt})", flush=True)
            return name

        node.queue("reports").work(study, worker=name, lease=6)


def think_until_the_lease_ends(node: folkmoot.Node, name: str) -> None:
    try:
        while True:
            folkmoot.check_lease()
            time.sleep(0.05)
    finally:
        # Claims need a majority, but the memory works without one.
        node.put(f"notes/{name}", {"text": "I have lost the others, and have stopped my task"})


class Host:
    """Starts an agent, and looks at its node from outside."""

    def __init__(self, cleanup: ExitStack, name: str, directory: str, join: str | None = None) -> None:
        self.pipe, other_end = multiprocessing.Pipe()
        self.process = multiprocessing.Process(target=agent, args=(name, directory, join, other_end))
        self.process.start()
        other_end.close()
        cleanup.callback(self.process.kill)
        self.id, address, self.invitation = self.pipe.recv()
        self.node = cleanup.enter_context(folkmoot.connect(address))
        cleanup.callback(self.kill)

    def begin(self, is_slow: bool) -> str:
        """Lets the agent work. Returns the id of the task at which a slow agent gets stuck."""
        self.pipe.send(is_slow)
        return str(self.pipe.recv()) if is_slow else ""

    def block(self, *others: "Host") -> None:
        self.node.request("POST", "/v1/chaos/block", {"peers": [other.id for other in others]})

    def kill(self) -> None:
        self.process.kill()
        with suppress(folkmoot.FolkmootError):
            expect("the node ends with its agent", lambda: not self.node.request("GET", "/healthz"))

    def sees_three_voters(self) -> bool:
        view = self.node.request("GET", "/v1/voters")
        return len(view["voters"]) == 3 and not view["changing"]

    def sees_done(self, *tasks: str) -> bool:
        done = self.node.request("GET", "/v1/tasks", params={"state": "done"})["items"]
        return {task["id"] for task in done} >= set(tasks)


def expect(claim: str, holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + 90
    while not holds():
        if time.monotonic() > deadline:
            sys.exit(f"  NO   {claim}")
        time.sleep(0.1)
    print(f"  yes  {claim}", flush=True)


def story(cleanup: ExitStack, directory: str) -> None:
    print("Ash creates a cluster. Birch and Cedar join it.")
    ash = Host(cleanup, "ash", directory)
    birch, cedar = (Host(cleanup, name, directory, ash.invitation) for name in ("birch", "cedar"))
    expect("all three vote", lambda: all(host.sees_three_voters() for host in (ash, birch, cedar)))
    tasks = [ash.node.queue("reports").push(report) for report in REPORTS]
    of_ash, of_birch = ash.begin(is_slow=True), birch.begin(is_slow=True)

    print("Birch is cut off in the middle of a task.", flush=True)
    birch.block(ash, cedar)
    ash.block(birch)
    cedar.block(birch)
    cedar.begin(is_slow=False)
    expect("Birch stops its task, and can still write a note", lambda: birch.node.get("notes/birch"))
    expect("the others finish Birch's task", lambda: cedar.sees_done(of_birch))
    expect("Cedar does not have the note yet", lambda: not cedar.node.get("notes/birch"))

    print("Ash is killed in the middle of a task. Then the network of Birch comes back.", flush=True)
    ash.kill()
    for host in (birch, cedar):
        host.node.request("DELETE", "/v1/chaos/block")
    expect("Cedar has Birch's note", lambda: cedar.node.get("notes/birch"))
    expect("the others finish Ash's task", lambda: cedar.sees_done(of_ash))
    wanted = {task: len(report.split()) for task, report in zip(tasks, REPORTS)}

    def has_everything(host: Host) -> bool:
        return host.sees_done(*tasks) and {it.id: it.fields["words"] for it in host.node.find("findings")} == wanted

    expect("all tasks are done, and both have all findings", lambda: has_everything(birch) and has_everything(cedar))


if __name__ == "__main__":
    multiprocessing.set_start_method("spawn")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as scratch, ExitStack() as stack:
        story(stack, scratch)
