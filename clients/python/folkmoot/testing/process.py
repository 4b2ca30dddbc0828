"""Runs `folkmoot cluster`. It stops when its stdin is closed, which the kernel does even after `kill -9`."""

import json
import os
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from weakref import WeakSet

from .. import program
from ..errors import FolkmootError

# The program has its own, shorter limits. These only end the wait for a program that hangs.
START_TIME_MAX = 240.0
STOP_TIME_MAX = 30.0


class ClusterError(FolkmootError):
    """The cluster did not start, refused a fault, did not settle, or one of its nodes has crashed."""


class ClusterProcess:
    def __init__(self, directory: Path, flags: Sequence[str]) -> None:
        if not (path := program.find()):
            raise ClusterError(program.MISSING)
        self._program, self._directory = path, directory
        self._variables = {name: value for name, value in os.environ.items() if not name.startswith("FOLKMOOT_")}
        self._events, self._log = directory / "cluster.jsonl", directory / "cluster.log"
        command = [path, "--json", "cluster", f"--dir={directory}", *flags, "--exit-with-parent"]
        try:
            with open(self._events, "wb") as out, open(self._log, "wb") as log:
                # In its own session, the cluster does not get Ctrl-C. So the cleanup of a test can still use it.
                self._child = subprocess.Popen(
                    command, stdin=subprocess.PIPE, stdout=out, stderr=log, env=self._variables, start_new_session=True
                )
        except OSError as error:
            raise ClusterError(f"cannot start the cluster: {error}") from None
        _running.add(self)

    def wait_for_nodes(self) -> list[dict[str, Any]]:
        """The program lists its nodes when they have a quorum."""
        deadline = time.monotonic() + START_TIME_MAX
        while b"\n" not in (events := self._events.read_bytes()):
            if self._child.poll() is not None:
                raise ClusterError(f"the cluster did not start: {program.advice(self._log.read_bytes())}")
            if time.monotonic() > deadline:
                raise ClusterError(f"the cluster did not start within {START_TIME_MAX:.0f} s: see {self._log}")
            time.sleep(0.01)
        return list(json.loads(events.partition(b"\n")[0])["nodes"])

    def command(self, *arguments: str) -> Any:
        """Runs a subcommand of `folkmoot cluster`, and returns its answer."""
        return self.run("cluster", f"--dir={self._directory}", *arguments)

    def run(self, *arguments: str) -> Any:
        try:
            return program.ask(self._program, *arguments, variables=self._variables)
        except ValueError as error:
            raise ClusterError(str(error)) from None

    def stop(self) -> str | None:
        """Returns the reason if the cluster has failed. In a forked process, it does nothing."""
        if self not in _running:
            return None
        self.disown()
        try:
            code = self._child.wait(STOP_TIME_MAX)
        except subprocess.TimeoutExpired:
            self._child.kill()
            code = self._child.wait()
        log = self._log.read_text(errors="replace")[-4_000:]
        return f"the cluster has ended with the code {code}. The end of {self._log}:\n{log}" if code else None

    def disown(self) -> None:
        """A forked process must close its copy of the pipe. Otherwise the cluster would outlive its parent."""
        _running.discard(self)
        if self._child.stdin:
            self._child.stdin.close()


_running = WeakSet[ClusterProcess]()


def _disown_all() -> None:
    for process in list(_running):
        process.disown()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disown_all)
