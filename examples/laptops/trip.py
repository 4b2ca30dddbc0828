"""Three agents on laptops plan a trip. They go offline, crash and sleep, and still end with the same state.

    pip install . && python3 examples/laptops/trip.py

Ada and Bob run `agent.py`, and Cy runs `agent.rs`, which Cargo builds unless you pass the path of its program. The only
voter is a node in the office, from a test cluster that can cut the network. The exit code is 1 if a result is wrong.
"""

import logging
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import folkmoot
from folkmoot.testing import Cluster

HERE = Path(__file__).parent
PYTHON_AGENT = [sys.executable, str(HERE / "agent.py")]
RUST_AGENT = sys.argv[1:] or ["cargo", "run", f"--manifest-path={HERE}/../../Cargo.toml", "--example=laptop", "--"]
# Far more seconds than any step takes.
PATIENCE = 120


class Laptop:
    """Runs an agent. `node` is a client of the agent's node, as the owner of the laptop would have one."""

    def __init__(self, name: str, agent: Sequence[str], cluster: Cluster) -> None:
        self.name, self._command = name, [*agent, name, str(cluster.directory / name)]
        self._variables = os.environ | {"FOLKMOOT_JOIN": cluster.invite()}
        self.start()

    def start(self) -> None:
        self._agent = subprocess.Popen(self._command, env=self._variables, stdout=subprocess.PIPE, text=True)
        assert self._agent.stdout
        with self._agent.stdout as output:
            address, node_pid = (output.readline() or sys.exit(f"the agent {self.name} did not start")).split()
        # In Python the node is a second process, and in Rust it is part of the agent.
        self._pids = {self._agent.pid, int(node_pid)}
        self.node = folkmoot.connect(address)

    def close(self) -> None:
        """The battery is empty, so neither the agent nor its node gets to clean up."""
        self.node.close()
        if self._agent.poll() is None:
            self._signal(signal.SIGKILL)
            self._agent.wait()

    @contextmanager
    def lid_closed(self) -> Iterator[None]:
        self._signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self._signal(signal.SIGCONT)

    def _signal(self, number: int) -> None:
        # The node comes first, because it stops in good order as soon as its agent is gone.
        for pid in sorted(self._pids, key=lambda pid: pid == self._agent.pid):
            os.kill(pid, number)


def story(cluster: Cluster, ada: Laptop, bob: Laptop, cy: Laptop) -> None:
    office, laptops = cluster.nodes[0], [ada, bob, cy]
    queue = office.queue("trip")

    print("In the office, all agents take tasks from one queue.")
    office.create("plans/trip", {"city": "Oslo"})
    queue.push("route", id="route")
    check("one agent chooses the route", len(workers_of(office, "route")) == 1)

    # The pause keeps these tasks for the journey. It is fine to choose a hotel twice, but not to buy tickets twice.
    queue.pause()
    cluster.settle(PATIENCE)
    queue.push("hotel", id="hotel", offline=True)
    queue.push("tickets", id="tickets")
    cluster.settle(PATIENCE)

    print("Each laptop goes offline. After 10 s without a quorum, its node hands out offline tasks.")
    cluster.partition("office", "ada", "bob", "cy")
    cy.node.queue("trip").push("dinner", id="dinner", offline=True, worker="cy")
    for laptop in laptops:
        laptop.node.queue("trip").resume()
    check("each agent chooses a hotel", all(workers_of(it.node, "hotel") == [it.name] for it in laptops))
    check("Cy does a task that he has created for himself", workers_of(cy.node, "dinner") == ["cy"])
    check("nobody buys the tickets", all(it.node.tasks.get("tickets")["state"] == "pending" for it in laptops))

    print("Bob's and Cy's laptops lose power, and restart offline.")
    for laptop in (bob, cy):
        laptop.close()
        laptop.start()
        has_work = laptop.node.tasks.get("hotel")["result"] == f"{laptop.name}'s hotel"
        check(f"{laptop.name} still has its work, and knows that it is unsent", has_work and not laptop.node.delivery())

    print("The network comes back while Ada's lid is closed. Then she opens it.")
    with ada.lid_closed():
        cluster.heal()
        check("Bob and Cy deliver their work", all(it.node.delivery(wait=PATIENCE) for it in (bob, cy)))
        check("one of them buys the tickets", workers_of(office, "tickets") in (["bob"], ["cy"]))
    check("Ada delivers her work", ada.node.delivery(wait=PATIENCE))
    cluster.settle(PATIENCE)
    review(cluster, laptops)


def review(cluster: Cluster, laptops: Sequence[Laptop]) -> None:
    print("Each laptop shows what has happened.")
    for laptop in laptops:
        tasks = {task["id"]: task["attempts"] for task in laptop.node.tasks.find(queue="trip")}
        runs = {id: len(attempts) for id, attempts in tasks.items()}
        notes = {f"{attempt['worker']} chose the {id}" for id, attempts in tasks.items() for attempt in attempts}
        overruled = [attempt["worker"] for attempt in tasks["hotel"] if attempt.get("overruled")]
        conflicts = {it["field"]: sorted(one["value"] for one in it["siblings"]) for it in laptop.node.conflicts.find()}
        print(f"  {laptop.name}: runs {runs}, overruled {overruled}")
        check("only the hotel was chosen more than once", runs == {"route": 1, "hotel": 3, "tickets": 1, "dinner": 1})
        check("no note is lost", set(fields(laptop.node, "notes/trip")["lines"]) == notes)
        check("the three hotels are a conflict", conflicts == {"hotel": ["ada's hotel", "bob's hotel", "cy's hotel"]})

    # The first report has won the task, but the plan shows the last write. These can be two different hotels.
    print("Ada resolves the conflict with the result of the task.")
    node = laptops[0].node
    for conflict in node.conflicts.find(collection="plans"):
        node.conflicts.resolve(conflict["id"], value=node.tasks.result(conflict["field"]))
    cluster.settle(PATIENCE)
    plan = {"city": "Oslo"} | {task["id"]: task["result"] for task in node.tasks.find(queue="trip")}
    check(f"all have the plan {plan}", all(fields(it.node, "plans/trip") == plan for it in laptops))


def workers_of(node: folkmoot.Client, task: str) -> list[str]:
    """Waits for the end of a task, and returns who has run it, as far as this node knows."""
    return [attempt["worker"] for attempt in node.tasks.wait(task, wait=PATIENCE)["attempts"]]


def fields(node: folkmoot.Client, name: str) -> dict[str, Any]:
    document = node.get(name)
    return document.fields if document else {}


def check(claim: str, holds: object) -> None:
    if not holds:
        sys.exit(f"  NO   {claim}")
    print(f"  yes  {claim}", flush=True)


if __name__ == "__main__":
    logging.getLogger("folkmoot").setLevel(logging.ERROR)
    with Cluster({"office": {}}) as cluster, ExitStack() as stack:
        agents = {"ada": PYTHON_AGENT, "bob": PYTHON_AGENT, "cy": RUST_AGENT}
        story(cluster, *(stack.enter_context(closing(Laptop(name, it, cluster))) for name, it in agents.items()))
