"""The cluster of a test. Each fault is a command of `folkmoot cluster`. This file only notes it for the story."""

import json
import os
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from itertools import combinations, permutations, product
from pathlib import Path
from typing import Any, Self

from ..blocking import Client
from ..errors import FolkmootError
from ..process import Setting
from ..retry import Backoff
from ..target import Target
from .process import ClusterError, ClusterProcess
from .settings import flags_of
from .story import Fault, Story


class ClusterNode(Client):
    """A node of a test cluster, and a client that uses only this node.

    Attributes:
        name: Such as `node-1`.
        api: The URL of the node. Give it to your program, for example as `FOLKMOOT_API`.
        id: The id of the node in its cluster.
    """

    def __init__(self, name: str, api: str, id: str, join: str) -> None:
        super().__init__(Target([api]), backoff=Backoff(first=0.05, max=1))
        self.name, self.api, self.id, self._join = name, api, id, join

    def invite(self) -> str:
        """The `join` with which your program's own node enters the cluster, as in `folkmoot.start(path, join=...)`."""
        return self._join

    def __repr__(self) -> str:
        return f"<{self.name} at {self.api}>"


Named = Client | str
Group = Named | Iterable[Named]


class Cluster:
    """Starts a cluster of node processes, and returns when it has a quorum. It needs no root. Use it with `with`.

    The methods take nodes or their names. They raise `ClusterError` if the cluster refuses a command.
    `partition` and `slow` also take a node that your program has started, and that has joined with `invite`.

    Args:
        nodes: The number of nodes, from 1 to 32. Or the name of each node with its settings, as for `folkmoot.start`:
            `{"server": {}, "laptop": {"vote": False}}`.
        settings: The settings of all nodes. A node's own settings come first.
        directory: It gets the data and the logs. The default is a temporary one, which is removed at the end.
    """

    def __init__(
        self,
        nodes: int | Mapping[str, Mapping[str, Setting]] = 3,
        *,
        settings: Mapping[str, Setting] | None = None,
        directory: str | os.PathLike[str] | None = None,
    ) -> None:
        flags = flags_of(nodes, settings or {})
        self._started_ms, self._faults = _now_ms(), list[Fault]()
        # The kills, pauses and delays that hold now, by their command and their node.
        self._open: dict[tuple[str, str], Fault] = {}
        with ExitStack() as stack:
            directory = directory or stack.enter_context(tempfile.TemporaryDirectory(prefix="folkmoot-"))
            self.directory = Path(directory).absolute()
            self.directory.mkdir(parents=True, exist_ok=True)
            self._process = ClusterProcess(self.directory, flags)
            stack.callback(self._process.stop)
            started = self._process.wait_for_nodes()
            self.nodes = [ClusterNode(it["name"], it["api"], it["node"], it["join"]) for it in started]
            self._cleanup = stack.pop_all()

    def invite(self) -> str:
        """The `join` with which your program's own node enters the cluster, through the first node that runs."""
        return self._running().invite()

    def partition(self, group: Group, *others: Group, one_way: bool = False) -> AbstractContextManager[None]:
        """Cuts the groups from each other. A single group is cut from all other nodes.

        Your program's own node is on the side of the node that has invited it, if it joins later or if several groups
        leave it out. A node of `cluster.nodes` that is in none of several groups passes writes on.

        With `one_way`, only the messages from the first group to the second are dropped. The end of a `with` block ends
        this cut, also after an exception. Other faults go on. Without `with`, the cut lasts until `heal`.
        """
        groups = [[_name(it)] if isinstance(it, Named) else [_name(node) for node in it] for it in (group, *others)]
        cut = [*(["--one-way"] if one_way else []), "--", *map(",".join, groups)]
        done = self._process.command("cut", *cut)
        sides = combinations(done["groups"], 2) if one_way else permutations(done["groups"], 2)
        text = "the network is cut: " + (" > " if one_way else " | ").join(map(", ".join, done["groups"]))
        if "bridges" in done:
            text += f"; writes can still pass through {', '.join(done['bridges'])}"
        fault = Fault(text, {link for pair in sides for link in product(*pair)}, _now_ms())
        self._faults.append(fault)
        return self._undone(cut, fault)

    @contextmanager
    def _undone(self, cut: list[str], fault: Fault) -> Iterator[None]:
        try:
            yield
        finally:
            if fault.until_ms is None:
                fault.until_ms = _now_ms()
                self._process.command("cut", "--undo", *cut)

    def kill(self, node: Named) -> None:
        """Kills a node with SIGKILL. Writes to its client wait until it runs again."""
        self._process.command("kill", "--", _name(node))
        self._end(node, "pause")
        self._begin(node, "kill", "is down")

    def pause(self, node: Named) -> None:
        """Freezes a node with SIGSTOP. Requests to it wait."""
        self._process.command("pause", "--", _name(node))
        self._begin(node, "pause", "is paused")

    def start(self, node: Named) -> None:
        """Starts a killed node with its URL and its data, or resumes a paused one."""
        self._process.command("start", "--", _name(node))
        self._end(node, "kill", "pause")

    def slow(self, node: Named, seconds: float) -> None:
        """Delays each message between a node and its peers. 0 ends the delay."""
        self._process.command("slow", "--", _name(node), _duration(seconds))
        self._end(node, "slow")
        if seconds:
            self._begin(node, "slow", f"is slow by {seconds} s")

    def heal(self) -> None:
        """Ends all cuts, pauses and delays. A killed node stays down."""
        self._process.command("heal")
        self._open = {key: fault for key, fault in self._open.items() if key[0] == "kill"}
        for fault in self._faults:
            if fault not in self._open.values():
                fault.until_ms = fault.until_ms or _now_ms()

    def settle(self, within: float = 30) -> None:
        """Waits until all running nodes are equal, also your program's own, and have checked their rules.

        A cut or a pause is an error.
        """
        self._process.command("settle", f"--wait={_duration(within)}")

    def put_schema(self, collection: str, schema: Mapping[str, Any] | str | os.PathLike[str]) -> None:
        """Declares a schema, given as a dictionary or as the path of a file. Returns when all running nodes have it."""
        with tempfile.NamedTemporaryFile("w", prefix="schema-", suffix=".json") as file:
            if isinstance(schema, Mapping):
                print(json.dumps(dict(schema), indent=2), file=file, flush=True)
                schema = file.name
            self._process.run("schema", "put", f"--api={self._running().api}", "--", collection, os.fspath(schema))
        self.settle()

    def assert_no_conflicts(self, within: float = 30) -> None:
        """Settles, and then fails if there is a conflict, also one that a resolver has settled.

        The error has the documents, the writes with their nodes and times, and the faults that separated them.
        """
        __tracebackhide__ = True
        self.settle(within)
        if killed := [name for command, name in self._open if command == "kill"]:
            raise ClusterError(f"{killed[0]} is down, and may have writes that the others lack: call `start` first")
        node = self._running()
        if conflicts := list(node.conflicts.find()):
            names = {it["node"]: it["name"] for it in node.request("GET", "/v1/cluster")["members"]}
            raise AssertionError(Story(node, names, self._started_ms, self._faults).tell(conflicts))

    def story(self) -> str:
        """The faults so far, and the last writes. pytest shows this text if a test fails."""
        down = {name for command, name in self._open if command != "slow"}
        urls = [node.api for node in self.nodes if node.name not in down]
        return Story(self.nodes[0], {}, self._started_ms, self._faults).summary(urls)

    def close(self) -> None:
        """Stops the nodes. Raises `ClusterError` if one has crashed by itself."""
        with self._cleanup:
            for node in self.nodes:
                # A thread may still write to a node that the test has killed. That write gets its own error.
                with suppress(FolkmootError):
                    node.close()
            if failure := self._process.stop():
                raise ClusterError(failure)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, *__: object) -> None:
        try:
            if isinstance(error, Exception):
                error.add_note(self.story())
        finally:
            self.close()

    def _running(self) -> ClusterNode:
        for node in self.nodes:
            if not {("kill", node.name), ("pause", node.name)} & self._open.keys():
                return node
        raise ClusterError("no node runs: call `start` first")

    def _begin(self, node: Named, command: str, state: str) -> None:
        self._end(name := _name(node), command)
        links = {link for link in permutations({name, *(it.name for it in self.nodes)}, 2) if name in link}
        self._open[command, name] = fault = Fault(f"{name} {state}", links, _now_ms())
        self._faults.append(fault)

    def _end(self, node: Named, *commands: str) -> None:
        for command in commands:
            if fault := self._open.pop((command, _name(node)), None):
                fault.until_ms = _now_ms()


def _name(node: Named) -> str:
    if not isinstance(node, Named):
        raise TypeError(f"pass a node of `cluster.nodes`, or a name such as 'node-1', and not {node!r}")
    if isinstance(node, str):
        return node
    return node.name if isinstance(node, ClusterNode) else str(node.request("GET", "/v1/cluster")["name"])


def _duration(seconds: float) -> str:
    return f"{round(seconds * 1000)}ms"


def _now_ms() -> int:
    return time.time_ns() // 1_000_000
