"""Starts the servers and the adapters, and reads their CPU time."""

import ctypes
import json
import os
import shutil
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

# The variables of the user must not lead a program to another server.
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("FOLKMOOT_", "ETCD"))}
# Only a program that hangs takes this many seconds.
TIMEOUT = 120
_LIBC = ctypes.CDLL(None)


class Missing(Exception):
    """A tool is not installed, so the benchmark goes on without it."""


@dataclass
class Tools:
    """What all rows of a run share."""

    program: Path
    rust: Path
    scratch: Path
    # The adapters live for the whole run, because a new process of Node.js is slow until it has compiled its code.
    adapters: dict[tuple[str, bool], "Dialogue"] = field(default_factory=dict)
    cleanup: ExitStack = field(default_factory=ExitStack)


@dataclass(frozen=True)
class Site:
    """The place of one data set at one size."""

    tools: Tools
    directory: Path
    is_large: bool


@dataclass(frozen=True)
class Server:
    """A system that keeps data. One that is embedded in its client has no port and no process."""

    site: Site
    port: int = 0
    pids: Sequence[int] = ()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"


class Dialogue:
    """A process that reads and writes lines of JSON."""

    def __init__(self, command: Sequence[str | Path], directory: Path, variables: Mapping[str, str] = {}) -> None:
        self._log = directory / "stderr.log"
        with self._log.open("ab") as log:
            pipe, environment = subprocess.PIPE, {**ENVIRONMENT, **variables}
            self._child = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=log, cwd=directory, env=environment)
        self.pid = self._child.pid

    def tell(self, message: Any) -> None:
        assert self._child.stdin
        self._child.stdin.write(json.dumps(message).encode() + b"\n")
        self._child.stdin.flush()

    def ask(self, message: Any) -> Any:
        assert self._child.stdout
        self.tell(message)
        if not (line := self._child.stdout.readline()):
            raise RuntimeError(f"the process has ended: {self._log.read_text()[-500:]}")
        return json.loads(line)

    def close(self) -> None:
        self._child.kill()
        self._child.communicate()


@contextmanager
def node(site: Site) -> Iterator[Server]:
    port = _free_port()
    flags = [f"--data-dir={site.directory}/data", f"--api=127.0.0.1:{port}", "--listen=127.0.0.1:0"]
    with _serving(site, port, [site.tools.program, "run", *flags], lambda: _get(port, "/v1/voters")["quorum"]) as it:
        yield it


@contextmanager
def etcd(site: Site) -> Iterator[Server]:
    port = _free_port()
    api, peer = (f"http://127.0.0.1:{it}" for it in (port, _free_port()))
    flags = [f"--listen-client-urls={api}", f"--advertise-client-urls={api}", f"--initial-cluster=default={peer}"]
    flags += [f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"]
    with _serving(site, port, [installed("etcd"), *flags], lambda: _get(port, "/health")["health"] == "true") as it:
        yield it


@contextmanager
def redis(site: Site) -> Iterator[Server]:
    """Like the other systems, it syncs each write before it answers."""

    def listens() -> bool:
        with socket.create_connection(("127.0.0.1", port)):
            return True

    port = _free_port()
    flags = ["--bind", "127.0.0.1", "--port", str(port), "--appendonly", "yes", "--appendfsync", "always", "--save", ""]
    with _serving(site, port, [installed("redis-server"), *flags], listens) as it:
        yield it


@contextmanager
def embedded(site: Site) -> Iterator[Server]:
    yield Server(site)


def installed(program: str) -> str:
    if not (path := shutil.which(program)):
        raise Missing(f"{program} is not in PATH")
    return path


def output_of(command: Sequence[str | Path], directory: Path, stdin: str = "") -> str:
    # With a timeout, `run` would poll for the end of the process, and the pauses would count as its time.
    ended = subprocess.run(command, input=stdin, capture_output=True, text=True, cwd=directory, env=ENVIRONMENT)
    if ended.returncode:
        raise RuntimeError(f"exit code {ended.returncode}: {(ended.stderr or ended.stdout).strip()[-500:]}")
    return ended.stdout


def cpu_seconds(pids: Sequence[int]) -> float:
    """The time that all threads of these processes have run. /proc would count it only in steps of 10 ms."""
    total, clock = 0.0, ctypes.c_int()
    for pid in pids:
        if error := _LIBC.clock_getcpuclockid(pid, ctypes.byref(clock)):
            raise OSError(error, os.strerror(error))
        total += time.clock_gettime(clock.value)
    return total


@contextmanager
def _serving(site: Site, port: int, command: Sequence[str | Path], is_ready: Callable[[], Any]) -> Iterator[Server]:
    path = site.directory / "server.log"
    with path.open("wb") as log:
        child = subprocess.Popen(command, stdout=log, stderr=log, cwd=site.directory, env=ENVIRONMENT)
    try:
        deadline = time.monotonic() + TIMEOUT
        while child.poll() is None and time.monotonic() < deadline:
            with suppress(OSError):
                if is_ready():
                    break
            time.sleep(0.02)
        else:
            raise RuntimeError(f"{command[0]} did not start: {path.read_text()[-500:]}")
        yield Server(site, port, [child.pid])
    finally:
        child.kill()
        child.wait()


def _get(port: int, path: str) -> Any:
    without_proxy = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with without_proxy.open(f"http://127.0.0.1:{port}{path}", timeout=TIMEOUT) as answer:
        return json.load(answer)


def _free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])
