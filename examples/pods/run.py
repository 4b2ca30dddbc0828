"""Runs pods and VMs on three hosts of different sizes, and shows from their logs how full the hosts were.

    python3 examples/pods/run.py [--pods 150] [--faults] [--logs DIRECTORY]

Each host is a node of a test cluster, with worker.py beside it. Nothing here chooses a host for a pod.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from itertools import islice
from pathlib import Path

import usage
from workload import Pod, pods

from folkmoot import program
from folkmoot.testing import Cluster, ClusterNode

HERE = Path(__file__).parent
HOSTS = {
    "node-1": {"cpus": 96, "memory_mb": 393_216, "gpus": 8},
    "node-2": {"cpus": 104, "memory_mb": 524_288, "gpus": 2},
    "node-3": {"cpus": 32, "memory_mb": 131_072, "gpus": 4},
}
VM = {"cpus": 24, "memory_mb": 65_536}
# The longest wait for any one step, in seconds.
PATIENCE = 600


class Host:
    """A node, and the programs on its host. They all write to one log."""

    def __init__(self, node: ClusterNode, logs: Path, lease: int, stack: ExitStack) -> None:
        self.node, self.capacity, self.log, self._stack = node, HOSTS[node.name], logs / f"{node.name}.jsonl", stack
        self.log.write_text("")
        node.capacity.set(node.name, self.capacity)
        self._command = [sys.executable, str(HERE / "worker.py"), str(self.log), str(lease)]
        self._worker = self._start(*self._command)
        until(lambda: any(it.get("host_node") == node.name for it in node.workers.find()))

    def replace_worker(self) -> None:
        """Kills the worker, which then cannot give anything back."""
        self._worker.kill()
        self._worker = self._start(*self._command)

    def run_vm(self, name: str) -> None:
        """The VM starts as soon as the host has room for it."""
        self.node.vms.create(name, **VM)
        guest = [sys.executable, str(HERE / "usage.py"), str(self.log), json.dumps({"id": name, "needs": VM})]
        self._start(program.find() or "folkmoot", "vm", "run", name, "--standby", "--lease=10m", "--", *guest)

    def has_logged(self, **members: object) -> bool:
        return any(members.items() <= it.items() for it in usage.read(self.log))

    def _start(self, *command: str) -> subprocess.Popen[bytes]:
        variables = {name: value for name, value in os.environ.items() if not name.startswith("FOLKMOOT_")}
        process = self._stack.enter_context(subprocess.Popen(command, env=variables | {"FOLKMOOT_API": self.node.api}))
        self._stack.callback(process.terminate)
        return process


def until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + PATIENCE
    while not holds():
        if time.monotonic() > deadline:
            raise TimeoutError(f"a step has not ended within {PATIENCE} s")
        time.sleep(0.1)


def push(node: ClusterNode, batch: list[Pod]) -> None:
    """Every second pod also runs without a quorum. Large pods go first, so that small ones can fill the gaps."""
    queue = node.queue("pods")
    for number, (name, needs, seconds) in enumerate(batch):
        is_offline, priority = number % 2 == 0, needs["gpus"]
        queue.push({"seconds": seconds}, id=name, needs=needs, priority=priority, offline=is_offline, max_attempts=100)


def run_with_faults(cluster: Cluster, hosts: list[Host], batch: list[Pod]) -> None:
    large, _, small = hosts
    push(large.node, batch[len(batch) // 4 :])
    until(lambda: large.has_logged(provisional=False))
    large.replace_worker()
    large.run_vm("late")
    with cluster.partition(small.node):
        push(small.node, batch[: len(batch) // 4])
        until(lambda: small.has_logged(provisional=True))
        small.replace_worker()
    until(lambda: large.has_logged(id="late"))
    large.node.vms.stop("late")


def fill_each(hosts: list[Host]) -> None:
    """A task that needs a whole host can run only if nothing is reserved there any more."""
    for host in hosts:
        name = host.node.name
        host.node.queue("pods").push({"seconds": 1}, id=name, needs=host.capacity, worker=name, max_attempts=100)
    for host in hosts:
        host.node.tasks.result(host.node.name, wait=PATIENCE)


def show(hosts: list[Host], batch: list[Pod]) -> None:
    logs = [usage.read(host.log) for host in hosts]
    starts = {it["task"]: it["from"] for log in logs for it in log if it.get("task", "") not in ["", *HOSTS]}
    print("Full: the used share of the scarcest resource of a host, by the logs of its pods and VMs.")
    print("The mean is over the time from the first start until no pod waits that the host could hold.")
    for host, log in zip(hosts, logs, strict=True):
        end = max((starts[pod.name] for pod in batch if usage.fits(pod.needs, host.capacity)), default=0)
        mean = usage.mean_share(log, host.capacity, min(starts.values()), end)
        peak = max(usage.share(log, host.capacity, it["from"]) for it in log)
        print(f"{host.node.name}: {len(log)} runs, {mean:.0%} full on average, {peak:.0%} at most")


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--pods", type=int, default=150, help="the number of pods")
    parser.add_argument("--faults", action="store_true", help="kill workers, and cut a host off")
    parser.add_argument("--logs", type=Path, help="keep the logs in this directory")
    options = parser.parse_args()
    batch = list(islice((it for it in pods() if usage.fits(it.needs, HOSTS["node-1"])), options.pods))

    with Cluster(len(HOSTS)) as cluster, ExitStack() as stack:
        logs = options.logs or Path(stack.enter_context(tempfile.TemporaryDirectory()))
        logs.mkdir(parents=True, exist_ok=True)
        # The pods of a killed worker keep their resources until their leases end.
        hosts = [Host(node, logs, 10 if options.faults else 30, stack) for node in cluster.nodes]
        first, second, _ = cluster.nodes
        hosts[1].run_vm("early")
        until(lambda: hosts[1].has_logged(id="early"))
        if options.faults:
            run_with_faults(cluster, hosts, batch)
        else:
            first.queue("pods").pause()
            cluster.settle(PATIENCE)
            push(first, batch)
            first.queue("pods").resume()
        for pod in batch:
            first.tasks.result(pod.name, wait=PATIENCE)
        second.vms.stop("early")
        fill_each(hosts)
        cluster.settle(PATIENCE)
        (logs / "summary.json").write_text(json.dumps({"hosts": HOSTS, "tasks": list(first.tasks.find())}))
        show(hosts, batch)


if __name__ == "__main__":
    main()
