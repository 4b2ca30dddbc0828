"""Starts nodes, Consul agents and backends for the scripts in this folder. Their first argument is the program."""

import atexit
import http.client
import http.server
import json
import os
import random
import resource
import shutil
import signal
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1]))
from harness import NodeProcess

PROGRAM = os.path.abspath(sys.argv[1])
HOME = Path(tempfile.mkdtemp(prefix="discovery-"))
ENVIRONMENT = {"PATH": os.environ["PATH"], "HOME": str(HOME)}
children = []
# Neither outgoing connections nor the tests in Rust use these ports.
ports = iter(random.sample(range(2_000, 7_000), 5_000))
signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
resource.setrlimit(resource.RLIMIT_NOFILE, resource.getrlimit(resource.RLIMIT_NOFILE)[1:] * 2)


@atexit.register
def clean_up():
    for child in children:
        if child.poll() is None:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()
    if hasattr(sys, "last_value"):
        print(f"the logs are in {HOME}", file=sys.stderr)
    else:
        shutil.rmtree(HOME)


def spawn(name, *command):
    with open(HOME / f"{name}.log", "ab") as log:
        options = {"env": ENVIRONMENT, "cwd": HOME, "start_new_session": True}
        children.append(subprocess.Popen(list(map(str, command)), stdout=log, stderr=log, **options))
    return children[-1]


def run(*command):
    ended = subprocess.run(list(map(str, command)), env=ENVIRONMENT, cwd=HOME, capture_output=True, text=True)
    assert ended.returncode == 0, ended
    return ended.stdout


def write(name, text):
    (HOME / name).write_text(text)
    return HOME / name


def equal(got, wanted):
    assert got == wanted, f"got {got!r}, and not {wanted!r}"


def until(read, wanted, seconds=60):
    """Waits until `read` returns `wanted`, and returns the time that this took."""
    began = time.monotonic()
    while True:
        try:
            got = read()
        except (OSError, http.client.HTTPException, AssertionError) as error:
            got = error
        if got == wanted or time.monotonic() - began > seconds:
            equal(got, wanted)
            return time.monotonic() - began
        time.sleep(0.2)


def free_port():
    for port in ports:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)):
                return port


def send(port, method, path, body=None, headers=None, timeout=60):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=timeout)
    data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
    connection.request(method, path, data, headers or {})
    return connection


def receive(connection):
    """Returns the status, the body and the headers."""
    answer = connection.getresponse()
    text = answer.read().decode()
    connection.close()
    is_json = text and "json" in answer.getheader("content-type", "")
    return answer.status, json.loads(text) if is_json else text, answer.headers


def ok(*request, **options):
    status, body, _ = receive(send(*request, **options))
    assert status == 200, (request, status, body)
    return body


class Agent:
    """Something that serves Consul's API and DNS."""

    def __init__(self, name):
        self.name, self.http, self.dns, self.peer = name, free_port(), free_port(), free_port()

    def ask(self, method, path, body=None, headers=None):
        return receive(send(self.http, method, f"/v1/{path}", body, headers))

    def get(self, path):
        return ok(self.http, "GET", f"/v1/{path}")

    def index(self, path):
        return int(self.ask("GET", path)[2]["X-Consul-Index"])

    def register(self, name, **fields):
        ok(self.http, "PUT", "/v1/agent/service/register", {"Name": name, **fields})

    def passing(self, service):
        return sorted(entry["Service"]["ID"] for entry in self.get(f"health/service/{service}?passing&stale"))

    def dig(self, *question):
        """Returns the status, and the data of the answers."""
        text = self.dig_text("+noall", "+comments", "+answer", *question)
        records = [line.split(None, 4)[4] for line in text.splitlines() if line and line[0] != ";"]
        return text.split("status: ")[-1].split(",")[0], sorted(records)

    def dig_text(self, *question):
        text = run("dig", "@127.0.0.1", "-p", self.dns, *question)
        assert "malformed" not in text and "extra bytes" not in text, text
        return text


class Node(Agent):
    def __init__(self, name, *flags, listen=None, join=None, exposes=()):
        """`exposes` has the flags of the ports that listen on all addresses."""
        super().__init__(name)
        at = lambda flag, port: (flag, f"0.0.0.0:{port}" if flag in exposes else str(port))
        self.api, self.listen = free_port(), listen or f"127.0.0.1:{self.peer}"
        self.url = f"http://127.0.0.1:{self.api}"
        addresses = [*at("--api", self.api), *at("--consul-api", self.http), *at("--dns", self.dns)]
        variables = ENVIRONMENT | ({"FOLKMOOT_JOIN": join} if join else {})
        self.process = NodeProcess(PROGRAM, HOME / name, ["--listen", self.listen, *addresses, *flags], variables)
        children.append(self.process)

    def cli(self, *arguments):
        return run(PROGRAM, *arguments, "--api", self.url)

    def voters(self):
        return ok(self.api, "GET", "/v1/voters")


class Consul(Agent):
    """A server with Consul's recommended timing for production."""

    def __init__(self, name):
        super().__init__(name)
        settings = {
            "node_name": name, "data_dir": f"consul-{name}", "server": True, "bootstrap_expect": 1,
            "bind_addr": "127.0.0.1", "log_level": "warn",
            "ports": {"http": self.http, "dns": self.dns, "serf_lan": self.peer, "serf_wan": -1, "server": free_port()},
            "domain": "folkmoot", "disable_update_check": True, "performance": {"raft_multiplier": 1},
        }
        file = write(f"consul-{name}.json", json.dumps(settings))
        self.process = spawn(f"consul-{name}", "consul", "agent", "-config-file", file)
        until(lambda: self.ask("GET", "agent/self")[0], 200)


class Backend(socketserver.ThreadingTCPServer):
    """A web server that answers with its own address. To Prometheus, this answer is a comment."""

    daemon_threads = True

    class Handler(http.server.BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response(200)
            self.send_header("content-type", "text/plain")
            self.end_headers()
            self.wfile.write(f"# {self.server.endpoint}\n".encode())

        def log_message(self, *_):
            pass

    def __init__(self, address="127.0.0.1"):
        self.port = free_port()
        self.endpoint = f"{address}:{self.port}"
        super().__init__((address, self.port), self.Handler)
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, *_):
        """A check closes its connection before the body."""

    def die(self):
        self.shutdown()
        self.server_close()
