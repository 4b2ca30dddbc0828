"""The child process of `start`. It stops when its stdin is closed, which the kernel does even after `kill -9`."""

import atexit
import json
import os
import secrets
import shutil
import socket
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

from . import program
from .errors import StartError

Setting = str | int | bool | os.PathLike[str] | Sequence[str] | None

# The file with the settings that must stay the same from one start to the next.
KEPT_FILE = "python.json"
KEPT = ("name", "vote", "trust_loopback")
# These flags take no value.
SWITCHES = ("chaos", "insecure")
# Linux limits the length of a socket's path.
SOCKET_BYTES_MAX = 107
# A node stops within 10 s.
STOP_TIME_MAX = 15.0

_running: set["Process"] = set()


class Process:
    def __init__(self, directory: Path, join: Sequence[str], settings: Mapping[str, Setting]) -> None:
        """Returns when the API accepts requests."""
        self.directory, self.log = directory, directory / "node.log"
        self.is_stopping, self._stopping = False, threading.RLock()
        self._child: subprocess.Popen[bytes] | None = None
        self._claim: int | None = None
        self._scratch: str | None = None
        _running.add(self)
        try:
            self._start(join, {name: value for name, value in settings.items() if value is not None})
        except BaseException as error:
            self.stop()
            if isinstance(error, OSError | ValueError):
                raise StartError(f"cannot start a node in {directory}: {error}") from None
            raise

    def wait(self) -> int:
        return self._child.wait() if self._child else 0

    def unready(self) -> list[str]:
        """The reasons why the node is not ready. The first request of httpx would double the time of a start."""
        with closing(HTTPConnection("localhost")) as http:
            http.sock = socket.socket(socket.AF_UNIX)
            try:
                http.sock.settimeout(STOP_TIME_MAX)
                http.sock.connect(self.address.removeprefix("unix:"))
                http.request("GET", "/readyz")
                answer = json.load(http.getresponse())
            except (OSError, HTTPException) as error:
                return [f"it does not answer: {error}"]
        return [] if answer.get("ready") else list(answer.get("reasons") or [answer["detail"]])

    def last_error(self) -> str:
        with suppress(OSError):
            # The log is shorter than before if the node has rotated it.
            return program.advice((log := self.log.read_bytes())[self._log_start :] or log)
        return ""

    def stop(self) -> None:
        """Waits until the node has saved its writes. In a forked process, it does nothing."""
        if self not in _running:
            return
        with self._stopping:
            self.is_stopping = True
            if self._child:
                self._child.terminate()
                with suppress(subprocess.TimeoutExpired):
                    self._child.wait(STOP_TIME_MAX)
                self._child.kill()
                self._child.wait()
            if self._scratch:
                shutil.rmtree(self._scratch, ignore_errors=True)
            self.disown()

    def disown(self) -> None:
        """A forked process must close its copy of the pipe. Otherwise the node would outlive its parent."""
        _running.discard(self)
        if self._child and self._child.stdin:
            self._child.stdin.close()
        claim, self._claim = self._claim, None
        if claim is not None:
            os.close(claim)

    def _start(self, join: Sequence[str], given: dict[str, Any]) -> None:
        if not (path := program.find()):
            raise ValueError(program.MISSING)
        if given.get("socket") in ("off", False):
            raise ValueError("the client needs the node's socket: leave out `socket`")
        self.directory.mkdir(0o700, parents=True, exist_ok=True)
        self._await_predecessor()
        variables, kept = _variables(join), self._kept()
        own = {} if kept is None else _defaults(path, variables, kept, join)
        settings = {"api": "127.0.0.1:0", **own, **given, "data_dir": self.directory, "rotate_log": self.log}
        settings["socket"] = os.path.abspath(given.get("socket") or self._socket())
        command = [path, "--json", "run", "--exit-with-parent", *_flags(settings)]
        with open(self.log, "ab", opener=lambda name, flags: os.open(name, flags, 0o600)) as log:
            self._log_start, pipe = log.tell(), subprocess.PIPE
            # In its own session, the node does not get the Ctrl-C that interrupts a notebook or starts a cleanup.
            self._child = child = subprocess.Popen(
                command, bufsize=0, stdin=pipe, stdout=pipe, stderr=log, env=variables, start_new_session=True
            )
        assert child.stdout
        with child.stdout:
            if not (line := child.stdout.readline()):
                code = child.wait()
                raise ValueError(self.last_error() or f"the program ended with the code {code}")
        if not os.path.exists(settings["socket"]):
            raise ValueError(f"the node could not create its socket: see {self.log}, and pass another path as `socket`")
        ready = json.loads(line)
        self.id: str = ready["node"]
        self.pid, self.address = child.pid, f"unix:{settings['socket']}"
        if kept is not None:
            listen = given.get("listen") or own["listen"]
            self._keep({name: settings[name] for name in KEPT} | {"listen": _with_port(listen, ready["listen"])})

    def _await_predecessor(self) -> None:
        """After `kill -9` of a program, its node needs a moment to stop. A running program locks the directory."""
        self._claim, deadline = os.open(self.directory, os.O_RDONLY), time.monotonic() + STOP_TIME_MAX
        if not _try_lock(self._claim):
            for other in list(_running):
                # A notebook runs its cells again, and may have lost the first result.
                if other._child and other.directory.resolve() == self.directory.resolve():
                    raise ValueError(
                        "this program already runs a node there: keep using it, or call its `close` first. If you "
                        f"have lost the object, stop the node with `kill {other._child.pid}`"
                    )
            raise ValueError("another program already runs a node there: close that node, or choose another directory")
        if (self.directory / KEPT_FILE).exists():
            with suppress(FileNotFoundError), open(self.directory / "lock") as lock:
                while not _try_lock(lock.fileno()) and time.monotonic() < deadline:
                    time.sleep(0.01)

    def _kept(self) -> dict[str, Any] | None:
        """Returns None for a directory of `folkmoot run`. Its node keeps the defaults of that command."""
        with suppress(FileNotFoundError):
            return dict(json.loads((self.directory / KEPT_FILE).read_bytes()))
        if (self.directory / "lock").exists():
            return None
        self._keep({})
        return {}

    def _keep(self, settings: Mapping[str, Any]) -> None:
        with open(new := self.directory / f"{KEPT_FILE}.new", "w") as file:
            json.dump(settings, file)
            file.flush()
            os.fsync(file)
        new.replace(self.directory / KEPT_FILE)

    def _socket(self) -> Path:
        if len(bytes(usual := self.directory / "api.sock")) <= SOCKET_BYTES_MAX:
            return usual
        self._scratch = tempfile.mkdtemp(prefix="folkmoot-")
        return Path(self._scratch, "api.sock")


def _variables(join: Sequence[str]) -> dict[str, str]:
    """The variables of this program may describe another node, and systemd must not take the node for this program."""
    foreign = {name for name in os.environ if name.startswith("FOLKMOOT_")} - {"FOLKMOOT_ENCRYPTION_KEY"}
    variables = {name: value for name, value in os.environ.items() if name not in foreign and name != "NOTIFY_SOCKET"}
    # Other users can read the arguments of a process, so the join string is a variable.
    return variables | {"FOLKMOOT_CONFIG": os.devnull, "FOLKMOOT_JOIN": ",".join(join)}


def _defaults(path: str, variables: Mapping[str, str], kept: Mapping[str, Any], join: Sequence[str]) -> dict[str, Any]:
    if kept:
        return {**kept, "listen": [_if_free(address) for address in kept["listen"]]}
    # Only the program can tell whether a join string leads to other hosts.
    usual = program.ask(path, "config", "show", f"--data-dir={os.devnull}", variables=variables) if join else {}
    return {
        "name": f"{socket.gethostname()[:40]}-{secrets.token_hex(3)}",
        "listen": ["0.0.0.0:0" if "0.0.0.0" in str(usual.get("listen")) else "127.0.0.1:0"],
        "vote": not join,
        # A cluster that needs no join string has no key. It is open to all users of this host anyway.
        "trust_loopback": bool(join) and all(":" in it or "/" in it for it in join),
    }


def _with_port(listen: str | Sequence[str], bound: Sequence[str]) -> list[str]:
    """Replaces the port 0 with the one that the node got, so that its peers find it again."""
    addresses, ports = [listen] if isinstance(listen, str) else list(listen), [it.split("/")[4] for it in bound]
    return [addresses[0][:-1] + ports[0]] if ports and len(addresses) == 1 and addresses[0][-2:] == ":0" else addresses


def _if_free(address: str) -> str:
    """Another program may have taken the port meanwhile. The node then dials its peers from a new one."""
    host, _, port = address.rpartition(":")
    try:
        if host in ("127.0.0.1", "0.0.0.0"):
            socket.create_server((host, int(port))).close()
    except OSError:
        return f"{host}:0"
    return address


def _flags(settings: Mapping[str, Any]) -> Iterator[str]:
    for name, value in settings.items():
        flag = f"--{name.replace('_', '-')}"
        if isinstance(value, bool):
            yield from [flag] * value if name in SWITCHES else [f"{flag}={'on' if value else 'off'}"]
        else:
            yield from (f"{flag}={item}" for item in (value if isinstance(value, list | tuple) else [value]))


def _try_lock(file: int) -> bool:
    # The client also runs on Windows, which lacks this module.
    import fcntl

    try:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True


@atexit.register
def _stop_all() -> None:
    for process in list(_running):
        process.stop()


def _disown_all() -> None:
    for process in list(_running):
        process.disown()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_disown_all)
