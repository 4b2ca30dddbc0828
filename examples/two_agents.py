#!/usr/bin/env python3
"""Two agents on two hosts share tasks and a memory, while the network between them breaks and comes back.

    python3 examples/two_agents.py [PATH OF THE PROGRAM folkmoot]

It needs only Python 3.11. Three local nodes stand for three hosts: one for each agent, and a third voter. Each agent
calls the tools of its own `folkmoot mcp`, as an MCP client does. A fixed script takes the place of a language model.
The exit code is 1 if a result is wrong.
"""

import json
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from tempfile import TemporaryDirectory
from typing import Any

PROGRAM = sys.argv[1] if len(sys.argv) > 1 else "folkmoot"
# The longest wait for the cluster, in seconds.
WAIT_MAX = 60
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def story(ada: "Agent", bob: "Agent", nodes: list[Any], cause: Callable[..., None]) -> None:
    print("Ada and Bob look into an outage. Each uses the node on its own host")
    ada.call("create_entities", entities=[{"name": "outage", "entityType": "incident", "observations": []}])
    ada.remember("it began at 09:00")
    for work in ("read the logs", "check the database"):
        ada.create_task(work)
    bobs_task = bob.claim()
    until("Bob gets the fact", lambda: bob.facts() == ada.facts())

    cause("cut", "node-3")
    until("Bob's node notices the partition", lambda: ask("GET", nodes[2], "cluster")["partitioned"])
    print("\nThe network breaks. Bob's host is cut off")
    bob.remember("the logs show a full disk")
    bob.create_task("free the disk")
    bob.set_severity("high")
    check("Bob cannot take a task, because that needs a majority of the hosts", bob.is_refused_a_task())
    ada.complete(ada.claim())
    ada.remember("the database is healthy")
    ada.set_severity("low")
    check("Ada does not get the task that Bob holds", ada.claim(wait_seconds=0) is None)
    check("each agent lacks the new fact of the other", len(ada.facts() ^ bob.facts()) == 2)

    cause("heal")
    until("the nodes merge", lambda: ada.facts() == bob.facts() and ada.conflicts() and bob.conflicts())
    print("\nThe network is back")
    check("both agents know all three facts", len(ada.facts()) == len(bob.facts()) == 3)
    bob.complete(bobs_task)
    ada.complete(ada.claim())
    [conflict] = ada.conflicts()
    check("Ada sees that the severity has two values", sorted(conflict["values"]) == ["high", "low"])
    ada.call("resolve_conflict", id=conflict["id"], value="high")
    ada.say("resolves the conflict: the severity is high")
    until("Bob gets the decision", lambda: not bob.conflicts())
    check("Bob reads this decision", bob.call("read_document", document="incidents/1")["fields"]["severity"] == "high")
    until("Ada's node sees the end of each task", lambda: all(it["state"] == "done" for it in tasks(nodes[0])))
    check("all three tasks are done, each at the first attempt", [it["attempt"] for it in tasks(nodes[0])] == [1, 1, 1])


class ToolError(Exception):
    pass


class Agent:
    """A small MCP client. It sends one line of JSON for each request."""

    def __init__(self, name: str, server: "subprocess.Popen[str]") -> None:
        self.name, self._server, self._id = name, server, 0
        client = {"name": name, "version": "1"}
        self._request("initialize", {"protocolVersion": "2025-06-18", "capabilities": {}, "clientInfo": client})
        self._send({"method": "notifications/initialized"})

    def remember(self, fact: str) -> None:
        self.call("add_observations", observations=[{"entityName": "outage", "contents": [fact]}])
        self.say(f"remembers: {fact}")

    def facts(self) -> set[str]:
        return {fact for it in self.call("open_nodes", names=["outage"])["entities"] for fact in it["observations"]}

    def set_severity(self, severity: str) -> None:
        self.call("write_document", document="incidents/1", set={"severity": severity})
        self.say(f"sets the severity to {severity}")

    def conflicts(self) -> Any:
        return self.call("list_conflicts", collection="incidents")["items"]

    def create_task(self, work: str) -> None:
        self.call("create_task", queue="outage", payload=work)
        self.say(f"adds a task: {work}")

    def claim(self, wait_seconds: int = 30) -> Any:
        claim = self._insist("claim_task", queue="outage", worker=self.name, wait_seconds=wait_seconds)
        if claim["task"] is None:
            return None
        self.say(f"takes a task: {claim['task']['payload']}")
        return claim

    def is_refused_a_task(self) -> bool:
        try:
            self.call("claim_task", queue="outage", worker=self.name)
        except ToolError as error:
            return "majority" in str(error) or "quorum" in str(error)
        return False

    def complete(self, claim: Any) -> None:
        self._insist("complete_task", id=claim["task"]["id"], token=claim["token"], result=f"done by {self.name}")
        self.say(f"completes the task: {claim['task']['payload']}")

    def say(self, text: str) -> None:
        print(f"  {self.name}  {text}")

    def call(self, tool: str, **arguments: Any) -> Any:
        result = self._request("tools/call", {"name": tool, "arguments": arguments})
        if result.get("isError"):
            raise ToolError(result["content"][0]["text"])
        return result["structuredContent"]

    def _insist(self, tool: str, **arguments: Any) -> Any:
        """Repeats a call. After a change of the network, a node needs a moment to reach the voters."""
        deadline = time.monotonic() + WAIT_MAX
        while True:
            try:
                return self.call(tool, **arguments)
            except ToolError:
                if time.monotonic() > deadline:
                    raise
                time.sleep(0.1)

    def _request(self, method: str, params: Any) -> Any:
        self._id += 1
        self._send({"id": self._id, "method": method, "params": params})
        for answer in map(json.loads, self._server.stdout or []):
            if answer.get("id") == self._id:
                return answer.get("result") or sys.exit(f"{method} failed: {answer}")
        sys.exit("`folkmoot mcp` has ended early: see its message above")

    def _send(self, message: dict[str, Any]) -> None:
        print(json.dumps({"jsonrpc": "2.0", **message}), file=self._server.stdin, flush=True)


def tasks(node: Any) -> Any:
    return ask("GET", node, "tasks")["items"]


def check(claim: str, holds: bool) -> None:
    print(f"  {'yes' if holds else 'NO '}  {claim}")
    if not holds:
        sys.exit(1)


def until(event: str, has_happened: Callable[[], Any]) -> None:
    deadline = time.monotonic() + WAIT_MAX
    while not has_happened():
        if time.monotonic() > deadline:
            sys.exit(f"this did not happen within {WAIT_MAX} s: {event}")
        time.sleep(0.05)


def ask(method: str, node: Any, path: str, body: Any = None) -> Any:
    """Calls the HTTP API of a node. The agents do not need it: it only checks the result."""
    data, headers = None if body is None else json.dumps(body).encode(), {"content-type": "application/json"}
    return json.load(HTTP.open(urllib.request.Request(f"{node['api']}/v1/{path}", data, headers, method=method)))


@contextmanager
def running(*arguments: str) -> Iterator["subprocess.Popen[str]"]:
    try:
        process = subprocess.Popen([PROGRAM, *arguments], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    except OSError as error:
        sys.exit(f"cannot run {PROGRAM}: {error.strerror}. Pass the path of the program `folkmoot` as an argument")
    try:
        yield process
    finally:
        process.terminate()
        process.communicate()


def main() -> None:
    with TemporaryDirectory() as data, running("--json", "cluster", "--nodes=3", f"--dir={data}") as cluster:
        line = next(cluster.stdout or iter(()), "") or sys.exit("the cluster did not start: see its message above")
        nodes = json.loads(line)["nodes"]

        def cause(*fault: str) -> None:
            subprocess.run([PROGRAM, "cluster", *fault, f"--dir={data}"], check=True, stdout=subprocess.DEVNULL)

        with running("mcp", f"--api={nodes[0]['api']}") as adas, running("mcp", f"--api={nodes[2]['api']}") as bobs:
            story(Agent("Ada", adas), Agent("Bob", bobs), nodes, cause)


if __name__ == "__main__":
    main()
