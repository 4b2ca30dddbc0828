"""The process of a node that `start` runs. The first user of a directory starts it, and the others share it."""

import atexit
import hashlib
import json
import os
import re
import secrets
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any
from weakref import WeakSet

from . import program
from .drivers import in_thread
from .errors import NodeGone, StartError, Unavailable
from .ownership import check_path
from .session import log
from .users import User, wait_for

Setting = str | int | bool | os.PathLike[str] | Sequence[str] | None

# The file with the settings that must stay the same from one start to the next.
KEPT_FILE = "python.json"
KEPT = ("name", "vote")
# The file that describes the running node to its other users.
RUNNING_FILE = "running.json"
# This file exists from a call of `leave` until the next call of `start`.
LEFT_FILE = "left"
# These flags take no value.
SWITCHES = ("chaos", "ephemeral", "insecure")
# The system limits the length of a socket's path.
SOCKET_BYTES_MAX = 107 if sys.platform == "linux" else 103
# A node stops within 10 s.
STOP_TIME_MAX = 15.0
# A node that is silent for this many seconds hangs, and has not died.
PROBE_TIME_MAX = 2.0
# A start reads the whole store, while the other users wait.
START_TIME_MAX = 600.0
# After a failed restart, calls fail for this many seconds without another attempt.
RESTART_PAUSE = 1.0

_running, _owner = WeakSet["Process"](), os.getpid()


class Process:
    def __init__(self, directory: Path, join: Sequence[str], settings: Mapping[str, Setting]) -> None:
        """Returns when the API accepts requests."""
        try:
            _check_name_if_new(directory)
            # The folder of a release may have a link to the directory, and is deleted while the node still runs.
            directory = check_path(directory)
        except (OSError, ValueError) as error:
            raise StartError(f"cannot start a node in {directory}: {error}") from None
        self.directory, self.log, self._log_start, self._join = directory, directory / "node.log", 0, join
        self._given: dict[str, Any] = {name: value for name, value in settings.items() if value is not None}
        self._user, self._is_stopped = User(directory), False
        self._child: subprocess.Popen[bytes] | None = None
        # The time and the cause of the last failed restart.
        self._failure: tuple[float, str] | None = None
        self.use()
        (directory / LEFT_FILE).unlink(missing_ok=True)

    def use(self) -> None:
        """Makes this process a user of the node, and starts the node if none runs. A forked child calls it again."""
        _forget_inherited()
        if self in _running or self._is_stopped:
            return
        self._lock, self._child = threading.RLock(), None
        _running.add(self)
        try:
            self._attach()
        except BaseException:
            _running.discard(self)
            raise

    def __del__(self) -> None:
        # A refused directory leaves this object without its fields.
        if _owner == os.getpid() and hasattr(self, "_user") and self.has_node():
            with suppress(Unavailable):
                in_thread(self._detach, is_lasting=True)

    def has_node(self) -> bool:
        return self._user.has_node()

    def revive(self) -> str:
        """Starts the node again if it has died, or joins its successor. Returns the address."""
        try:
            self.use()
            if self in _running:
                with self._lock:
                    # A node that ends closes its connections and its socket first.
                    wait_for(lambda: not self.has_node() or self._is_alive(), STOP_TIME_MAX)
                    if not (self._is_stopped or self.has_node()):
                        self._restart()
        except StartError as error:
            raise NodeGone(f"the node has died or was stopped, and does not start again: {error}") from None
        if self._is_stopped:
            raise NodeGone("the program has closed this node: call `start` again")
        return self.address

    def last_error(self) -> str:
        with suppress(OSError):
            # The log is shorter than before if the node has rotated it.
            return program.advice((text := self.log.read_bytes())[self._log_start :] or text)
        return ""

    def stop(self) -> None:
        """Stops using the node for good. Its last user waits until it has saved its writes."""
        if self in _running:
            with self._lock:
                if not self._is_stopped:
                    self._is_stopped = True
                    self._detach()
                    _running.discard(self)

    def _attach(self) -> None:
        try:
            check_path(self.directory)
            for missing in [it for it in (*reversed(self.directory.parents), self.directory) if not it.exists()]:
                missing.mkdir(0o700, exist_ok=True)
            with self._user.turn(START_TIME_MAX):
                running = self._share() if self._user.join() else self._start()
        except BaseException as error:
            self._detach()
            if isinstance(error, OSError | ValueError):
                raise StartError(f"cannot start a node in {self.directory}: {error}") from None
            raise
        self.id: str = running["node"]
        self.pid: int = running["pid"]
        self.address = f"unix:{running['socket']}"

    def _detach(self) -> None:
        # The directory may be gone. The node ends anyway.
        with suppress(OSError), self._user.turn(STOP_TIME_MAX):
            if self._user.leave() and not self._clean_up():
                log.error("the node has not stopped within %d s: see %s", STOP_TIME_MAX, self.log)
        self._user.close()
        child, self._child = self._child, None
        if child and child.poll() is None:
            # The node serves other users, and must not stay as a zombie. After the main thread, no thread starts.
            with suppress(Unavailable):
                in_thread(child.wait, is_lasting=True)

    def _restart(self) -> None:
        if self._failure and time.monotonic() - self._failure[0] < RESTART_PAUSE:
            raise StartError(self._failure[1])
        self._user.close()
        # On macOS, a node without its directory counts as ended, although other users may keep it running.
        if self._child and self.directory.exists():
            self._child.wait()
        if (self.directory / LEFT_FILE).exists():
            raise StartError("it has left its cluster: call `start` with a new directory")
        # A start would create another cluster, without the data.
        if not (self.directory / "lock").exists():
            raise StartError(f"{self.directory} was deleted: call `start` for a new node")
        try:
            self._attach()
        except StartError as error:
            self._failure = (time.monotonic(), str(error))
            raise
        log.warning("the node had died or was stopped, and runs again: see %s", self.log)

    def _is_alive(self) -> bool:
        """The socket of a killed node still takes connections for a moment. So this needs an answer, or silence."""
        with socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(PROBE_TIME_MAX)
            try:
                probe.connect(self.address.removeprefix("unix:"))
                probe.sendall(b"GET /healthz HTTP/1.1\r\nhost: localhost\r\n\r\n")
                return bool(probe.recv(1 << 10))
            except OSError as error:
                return isinstance(error, TimeoutError)

    def _clean_up(self) -> bool:
        """Waits for the end of a node without users, and removes its files. Returns False if it does not end."""
        if child := self._child:
            # With gevent, `wait` can miss the end of the child until its timeout.
            if not wait_for(lambda: child.poll() is not None, STOP_TIME_MAX):
                child.kill()
                child.wait()
        if not self._user.await_end(STOP_TIME_MAX):
            return False
        with suppress(OSError, ValueError):
            running = json.loads((path := self.directory / RUNNING_FILE).read_bytes())
            path.unlink()
            if running["is_scratch"]:
                check_path(Path(running["socket"]))
                Path(running["socket"]).unlink(missing_ok=True)
                Path(running["socket"]).parent.rmdir()
        return True

    def _share(self) -> dict[str, Any]:
        running = dict(json.loads((self.directory / RUNNING_FILE).read_bytes()))
        if others := [name for name, it in _digests(self._given).items() if running["settings"].get(name) != it]:
            raise ValueError(
                f"its node already runs with another `{others[0]}`: pass the same settings in each program, or close "
                f"the other users first. If you have lost their objects, stop the node with `kill {running['pid']}`"
            )
        if self._join and _digests({"join": self._join})["join"] != running["settings"]["join"]:
            log.warning("the node in %s already runs, so it ignores this `join`", self.directory)
        return running

    def _start(self) -> dict[str, Any]:
        join, given = self._join, self._given
        if not (path := program.find()):
            raise ValueError(program.MISSING)
        if given.get("socket") in ("off", False):
            raise ValueError("the client needs the node's socket: leave out `socket`")
        # After `kill -9` of its last user, the earlier node needs a moment to stop.
        if not self._clean_up():
            raise ValueError(f"its earlier node has not stopped: see {self.log}, and try again")
        variables, kept = _variables(join), self._kept()
        own = {} if kept is None else _defaults(path, variables, kept, join, given.get("join_file"))
        settings: dict[str, Any] = {"api": "127.0.0.1:0", **own, **given}
        running: dict[str, Any] = {"settings": _digests({**settings, "join": join}), **self._socket()}
        self._write(RUNNING_FILE, running)
        settings |= {"data_dir": self.directory, "rotate_log": self.log, "socket": running["socket"]}
        # `invite` needs a cluster key.
        command = [path, "--json", "run", "--exit-with-parent", "--create-key", *_flags(settings)]
        try:
            running |= self._run(command, variables)
        except ValueError as error:
            if not kept or "listen" in given or "cannot listen on /" not in str(error):
                raise
            # Another program has taken the port meanwhile. The node then dials its peers from a new one.
            listen = [re.sub(r"^(127\.0\.0\.1|0\.0\.0\.0):\d+$", r"\1:0", it) for it in kept["listen"]]
            if listen == kept["listen"]:
                raise
            self._write(KEPT_FILE, kept | {"listen": listen})
            return self._start()
        if not os.path.exists(settings["socket"]):
            raise ValueError(f"the node could not create its socket: see {self.log}, and pass another path as `socket`")
        check_path(Path(settings["socket"]))
        if kept is not None:
            listen = _with_port(given.get("listen") or own["listen"], running["listen"])
            self._write(KEPT_FILE, {name: settings[name] for name in KEPT} | {"listen": listen})
        self._write(RUNNING_FILE, running)
        return running

    def _run(self, command: Sequence[str], variables: Mapping[str, str]) -> dict[str, Any]:
        with self._user.create() as stdin, open(self.log, "ab", opener=_private) as stderr:
            self._log_start, pipe = stderr.tell(), subprocess.PIPE
            # In its own session, the node does not get the Ctrl-C that interrupts a notebook or starts a cleanup.
            self._child = child = subprocess.Popen(
                command, bufsize=0, stdin=stdin, stdout=pipe, stderr=stderr, env=variables, start_new_session=True
            )
        assert child.stdout
        with child.stdout:
            if not (line := child.stdout.readline()):
                code = child.wait()
                self._clean_up()
                raise ValueError(self.last_error() or f"the program ended with the code {code}")
        ready = json.loads(line)
        return {"pid": child.pid, "node": ready["node"], "listen": ready["listen"]}

    def _kept(self) -> dict[str, Any] | None:
        """Returns None for a directory of `folkmoot run`. Its node keeps the defaults of that command."""
        with suppress(FileNotFoundError):
            return dict(json.loads((self.directory / KEPT_FILE).read_bytes()))
        if (self.directory / "lock").exists():
            return None
        self._write(KEPT_FILE, {})
        return {}

    def _write(self, name: str, content: Mapping[str, Any]) -> None:
        with open(new := self.directory / f"{name}.new", "w", opener=_private) as file:
            json.dump(content, file)
            file.flush()
            if name == KEPT_FILE:
                _sync(file.fileno())
        new.replace(self.directory / name)

    def _socket(self) -> dict[str, Any]:
        given, usual = self._given.get("socket"), self.directory / "api.sock"
        if given or len(bytes(usual)) <= SOCKET_BYTES_MAX:
            return {"socket": os.path.abspath(given or usual), "is_scratch": False}
        return {"socket": os.path.join(tempfile.mkdtemp(prefix="folkmoot-"), "api.sock"), "is_scratch": True}


def _check_name_if_new(directory: Path) -> None:
    """The program refuses a slip such as `$HOME/data` only as long as nobody has created that directory."""
    if not directory.exists() and (path := program.find()):
        program.ask(path, "config", "show", f"--data-dir={directory}", variables=_variables([]))


def _private(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW, 0o600)


def _sync(file: int) -> None:
    if sys.platform == "darwin":
        import fcntl

        # Here, `fsync` leaves the data in the cache of the drive.
        fcntl.fcntl(file, fcntl.F_FULLFSYNC)
    else:
        os.fsync(file)


def _digests(settings: Mapping[str, Any]) -> dict[str, str]:
    """A setting can be a secret, so the file has only hashes."""
    texts = {name: json.dumps(list(_flags({name: value}))) for name, value in settings.items()}
    return {name: hashlib.sha256(text.encode()).hexdigest() for name, text in texts.items()}


def _variables(join: Sequence[str]) -> dict[str, str]:
    """The variables of this program may describe another node, and systemd must not take the node for this program."""
    foreign = {name for name in os.environ if name.startswith("FOLKMOOT_")} - {"FOLKMOOT_ENCRYPTION_KEY"}
    variables = {name: value for name, value in os.environ.items() if name not in foreign and name != "NOTIFY_SOCKET"}
    if join:
        # Other users can read the arguments of a process, so the join string is a variable.
        variables["FOLKMOOT_JOIN"] = ",".join(join)
    return variables | {"FOLKMOOT_CONFIG": os.devnull}


def _defaults(path: str, variables: Mapping[str, str], kept: Any, join: Sequence[str], file: Any) -> dict[str, Any]:
    if kept:
        return {name: kept[name] for name in (*KEPT, "listen")}
    # Only the program can tell whether a join string leads to other hosts.
    flags = _flags({"data_dir": os.devnull, "join_file": file or []})
    usual = program.ask(path, "config", "show", *flags, variables=variables) if join or file else {}
    return {
        "name": f"{socket.gethostname()[:40]}-{secrets.token_hex(3)}",
        "listen": ["0.0.0.0:0" if "0.0.0.0" in str(usual.get("listen")) else "127.0.0.1:0"],
        "vote": not (join or file),
    }


def _with_port(listen: str | Sequence[str], bound: Sequence[str]) -> list[str]:
    """Replaces the port 0 with the one that the node got, so that its peers find it again."""
    addresses, ports = [listen] if isinstance(listen, str) else list(listen), [it.split("/")[4] for it in bound]
    return [addresses[0][:-1] + ports[0]] if ports and len(addresses) == 1 and addresses[0][-2:] == ":0" else addresses


def _flags(settings: Mapping[str, Any]) -> Iterator[str]:
    for name, value in settings.items():
        flag = f"--{name.replace('_', '-')}"
        if isinstance(value, bool):
            yield from [flag] * value if name in SWITCHES else [f"{flag}={'on' if value else 'off'}"]
        else:
            yield from (f"{flag}={item}" for item in (value if isinstance(value, list | tuple) else [value]))


@atexit.register
def _stop_all() -> None:
    _forget_inherited()
    for process in list(_running):
        process.stop()


def _forget_inherited() -> None:
    """A forked child becomes a user only at its first call. uWSGI forks in C, without the hooks of Python."""
    global _owner
    while _owner != os.getpid() and _running:
        _running.pop()._user.forget()
    _owner = os.getpid()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_inherited)
