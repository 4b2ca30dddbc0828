"""Checks that commands and clients send nothing to another user at an address that nobody has named.

It plays several users, so it needs root. Run it inside `unshare --net --mount`, with FOLKMOOT_PROGRAM.
"""

import fcntl
import os
import shutil
import socket
import struct
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import tools

ADA, BOB, SERVICE = 64201, 64202, 64203
PORT = ("127.0.0.1", 7117)
LIMIT = 120
TOKEN = {"FOLKMOOT_TOKEN": "fmt1_ci_s3cret"}
# Each program takes the id of its user, and writes one document for each line of its input.
PYTHON = """import folkmoot, os, sys, encodings.idna, encodings.cp437
os.setuid(int(sys.argv[1]))
client = folkmoot.connect()
for line in sys.stdin:
    try:
        client.put("notes/a", {}) if line == "put\\n" else next(client.subscribe("notes"))
        print("ok", flush=True)
    except folkmoot.FolkmootError as error:
        print(type(error).__name__, error, flush=True)
"""
TYPESCRIPT = """const { Client } = require("folkmoot-client");
process.setuid(Number(process.argv[1]));
const client = new Client();
require("readline").createInterface({ input: process.stdin }).on("line", (line) => {
  const done = line === "put" ? client.put("notes/a", {}) : client.subscribe("notes").next();
  done.then(() => console.log("ok"), (error) => console.log(error.name, error.message));
});
"""


class Host:
    def __init__(self, scratch: Path) -> None:
        self.scratch = scratch
        scratch.chmod(0o755)
        self.program = shutil.copy(os.environ["FOLKMOOT_PROGRAM"], scratch / "folkmoot")
        tools.typescript(scratch)
        for user in (ADA, BOB, SERVICE):
            (scratch / str(user)).mkdir()
            os.chown(scratch / str(user), user, user)

    def variables(self, home: int) -> dict[str, str]:
        return {"HOME": str(self.scratch / str(home)), "PYTHONPATH": str(tools.HERE.parent / "python")}

    def command(self, *arguments: str, home: int = ADA) -> subprocess.CompletedProcess[str]:
        command, variables = [self.program, *arguments], self.variables(home)
        return subprocess.run(
            command, user=ADA, env=variables, cwd="/", input="", capture_output=True, text=True, timeout=LIMIT
        )

    @contextmanager
    def node(self, user: int, *flags: str) -> Iterator[None]:
        command, pipe = [self.program, "--json", "run", "--exit-with-parent", *flags], subprocess.PIPE
        with subprocess.Popen(command, user=user, env=self.variables(user), cwd="/", stdin=pipe, stdout=pipe) as node:
            assert node.stdout and node.stdout.readline(), "the node did not start"
            yield
            node.terminate()
            node.wait(LIMIT)

    @contextmanager
    def client(self, language: str, **variables: str) -> Iterator[Callable[[str], str]]:
        """Yields a function that makes one call with Ada's client, and returns the outcome."""
        start = [sys.executable, "-B", "-c", PYTHON]
        if language == "typescript":
            start = [shutil.which("node") or "node", "-e", TYPESCRIPT]
        command, pipe, variables = [*start, str(ADA)], subprocess.PIPE, self.variables(ADA) | variables
        cwd = self.scratch / "typescript"
        with subprocess.Popen(command, env=variables, cwd=cwd, stdin=pipe, stdout=pipe, text=True) as client:

            def call(name: str) -> str:
                assert client.stdin and client.stdout
                print(name, file=client.stdin, flush=True)
                return str(client.stdout.readline().strip())

            try:
                yield call
            finally:
                client.kill()


@contextmanager
def listener_of_bob(family: int, address: str | tuple[str, int]) -> Iterator[None]:
    """Checks at the end that somebody has connected, and that nobody has sent anything."""
    os.seteuid(BOB)
    listener = socket.socket(family)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    listener.bind(address)
    listener.listen()
    os.seteuid(0)
    with listener:
        yield
        listener.setblocking(False)
        received = list[bytes]()
        with suppress(BlockingIOError):
            while True:
                with listener.accept()[0] as link:
                    received.append(link.recv(1024))
        assert received and not any(received), received


def expect_refusal(text: str) -> None:
    assert "cannot trust" in text and f"id {BOB}" in text and "FOLKMOOT_API" in text, text


def check_port(host: Host) -> None:
    for family, address in (socket.AF_INET, PORT), (socket.AF_INET6, ("::", PORT[1])):
        with listener_of_bob(family, address):
            expect_refusal(host.command("put", "notes/a", "{}").stderr)
            for language, variables in ("python", {}), ("typescript", {}), ("typescript", TOKEN):
                with host.client(language, **variables) as call:
                    expect_refusal(call("put"))
                    expect_refusal(call("subscribe"))


def check_reconnection(host: Host) -> None:
    """Bob takes the port while Ada's node is down."""
    with host.client("python") as python, host.client("typescript") as typescript:
        with host.node(ADA, "--socket=off"):
            assert host.command("put", "notes/a", "{}").returncode == 0
            assert [python("put"), typescript("put")] == ["ok", "ok"]
        # A client asks for a new ticket after a second. Before that, a failure could leave a write's outcome unknown.
        time.sleep(1.1)
        with listener_of_bob(socket.AF_INET, PORT):
            expect_refusal(python("put"))
            expect_refusal(typescript("put"))


def check_doctor_and_mcp(host: Host) -> None:
    with listener_of_bob(socket.AF_INET, PORT):
        with host.node(ADA, "--socket=off", "--api=127.0.0.1:0"):
            assert f"id {BOB}" in " ".join(host.command("doctor").stdout.split())
        # The input is empty, so the command ends as soon as it has started a node on another port.
        try:
            assert "starting a node" in host.command("mcp").stderr
        finally:
            host.command("mcp", "stop")


def check_socket(host: Host) -> None:
    """Ada has Bob's HOME, as after `su`."""
    (folder := host.scratch / f"{BOB}/.local/share/folkmoot").mkdir(parents=True)
    os.chown(folder, BOB, BOB)
    with listener_of_bob(socket.AF_UNIX, str(folder / "api.sock")):
        (folder / "api.sock").chmod(0o777)
        expect_refusal(host.command("put", "notes/a", "{}", home=BOB).stderr)
        with host.client("python", FOLKMOOT_PROGRAM=str(host.program), **host.variables(BOB)) as call:
            expect_refusal(call("put"))


def check_service(host: Host) -> None:
    """Root has chosen the user of the service. Any other user's node must be named."""
    with host.node(SERVICE, "--trust-loopback=on"):
        assert "cannot trust" in host.command("put", "notes/a", "{}").stderr
        assert host.command("put", "notes/a", "{}", "--api=http://127.0.0.1:7117").returncode == 0
        os.mkdir("/var/lib/folkmoot", 0o700)
        os.chown("/var/lib/folkmoot", SERVICE, SERVICE)
        assert host.command("put", "notes/a", "{}").returncode == 0
        for language in "python", "typescript":
            with host.client(language) as call:
                assert call("put") == "ok"


def main() -> None:
    for kind in "net", "mnt":
        assert os.readlink(f"/proc/self/ns/{kind}") != os.readlink(f"/proc/{os.getppid()}/ns/{kind}"), __doc__
    subprocess.run(["mount", "-t", "tmpfs", "-o", "mode=755", "none", "/var/lib"], check=True)
    with socket.socket() as any_socket:
        # SIOCSIFFLAGS, with IFF_UP.
        fcntl.ioctl(any_socket, 0x8914, struct.pack("16sH22x", b"lo", 1))
    # Below a shared directory such as /tmp, the check of its path would already refuse the socket of another user.
    with tempfile.TemporaryDirectory(dir="/var/lib") as scratch:
        host = Host(Path(scratch))
        for check in check_port, check_reconnection, check_doctor_and_mcp, check_socket, check_service:
            check(host)
            print("passed:", check.__name__)


main()
