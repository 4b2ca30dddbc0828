"""Starts node processes for the scripts in Python that choose the flags of each node.

A test that needs only a plain cluster uses `folkmoot.testing.Cluster`.
"""

import json
import os
import selectors
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path

READY_SECONDS_MAX = 90
# The settings of the user's shell must not reach a node or a client.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("FOLKMOOT_")}


class NodeProcess(subprocess.Popen[bytes]):
    """A node that serves requests. It has the name of its directory, and its log lies beside that directory.

    The node has its own process group. It ends when this script does, because its stdin is then closed.
    """

    def __init__(self, program: str, data: Path, flags: Iterable[str], env: Mapping[str, str] = ENVIRONMENT) -> None:
        command = [program, "run", "--json", "--exit-with-parent", "--mdns=off", f"--data-dir={data}"]
        command += [f"--name={data.name}", *flags]
        log, pipe = data.with_suffix(".log"), subprocess.PIPE
        with log.open("ab") as file:
            super().__init__(command, stdin=pipe, stdout=pipe, stderr=file, env=env, cwd=data.parent, process_group=0)
        assert self.stdout
        with selectors.DefaultSelector() as selector:
            selector.register(self.stdout, selectors.EVENT_READ)
            line = self.stdout.readline() if selector.select(READY_SECONDS_MAX) else b""
        if not line:
            self.kill()
            raise AssertionError(f"{data.name} did not start:\n{log.read_text()[-2000:]}")
        ready = json.loads(line)
        self.id: str = ready["node"]
        self.api: str = ready["api"]
