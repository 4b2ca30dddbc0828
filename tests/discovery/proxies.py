"""Real proxies on three hosts follow their side of a partition. Needs root.

    proxies.py PROGRAM TOOL...      the tools: haproxy, nginx, http_sd, traefik, consul_sd

The settings of the tools come from docs/fleet/discovery.md.
"""

import contextlib
import ctypes
import os
import re
import sys
from pathlib import Path

from rig import HOME, PROGRAM, Backend, Node, equal, free_port, ok, run, spawn, until, write

MANUAL = (Path(__file__).parent / "../../docs/fleet/discovery.md").read_text()
CLONE_NEWNET = 0x40000000
libc = ctypes.CDLL(None)


def new_network():
    """Moves this thread into a new network namespace, which ends with this script."""
    assert libc.unshare(CLONE_NEWNET) == 0, "this test needs root"
    ip("link set lo up")
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


def ip(*commands):
    for command in commands:
        run("ip", *command.split())


class Host:
    def __init__(self, number):
        self.name, self.address, self.network = f"host{number}", f"10.9.0.{number}", new_network()
        with self.inside():
            ip(f"link add eth0 type veth peer name {self.name} netns /proc/{os.getpid()}/fd/{SWITCH}")
            ip(f"addr add {self.address}/24 dev eth0", "link set eth0 up")
            ip("link add name containers up type bridge", f"addr add 10.244.{number}.1/24 dev containers")
            self.node = Node(self.name, listen="0.0.0.0:7118", join=JOIN, exposes=["--api"])
        ip(f"link set {self.name} up master lan")

    @contextlib.contextmanager
    def inside(self):
        equal(libc.setns(self.network, CLONE_NEWNET), 0)
        try:
            yield
        finally:
            equal(libc.setns(SWITCH, CLONE_NEWNET), 0)

    def serve(self, *flags):
        with self.inside():
            backend = Backend(self.address)
            self.node.cli(*f"service add web --port {backend.port} --http http://{backend.endpoint}/".split(), *flags)
        return backend

    def settings(self, name, port):
        """Saves the block of the manual that begins with this name."""
        text = re.search(rf"```\w+\n(# {name}\n.*?)```", MANUAL, re.DOTALL)[1]
        ports = {"80": port, "7117": self.node.api, "8500": self.node.http, "8600": self.node.dns}
        return write(f"{self.name}-{name}", re.sub(r"\b(80|7117|8500|8600)\b", lambda it: str(ports[it[1]]), text))


# Each tool returns a function that reads its current backends.


def haproxy(host, port):
    stats = free_port()
    text = f"global\n maxconn 100\nlisten stats\n bind :{stats}\n stats uri /\n stats show-legends\n"
    page = write(f"{host.name}-stats.cfg", text)
    spawn(f"{host.name}-haproxy", "haproxy", "-db", "-f", host.settings("haproxy.cfg", port), "-f", page)

    def read():
        head, *rows = [line.split(",") for line in ok(stats, "GET", "/;csv").split("\n") if line]
        return [row[head.index("addr")] for row in rows if row[head.index("status")] == "no check"]

    return read


def nginx(host, port):
    name, out = f"{host.name}-nginx", write(f"{host.name}-web.conf", "")
    folders = "".join(f"{kind}_temp_path {name};" for kind in ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"])
    main = f"daemon off; pid {name}.pid; events {{}} http {{ access_log off; {folders} include {out}; }}"
    command = ["nginx", "-p", HOME, "-e", "stderr", "-c", write(f"{name}.conf", main)]
    spawn(name, *command)
    template = host.settings("web.conf.j2", port)
    spawn(name, PROGRAM, "template", template, out, "--api", host.node.url, "--", *command, "-s", "reload")
    return lambda: re.findall(r"server (\S+);", out.read_text())


def traefik(host, port):
    api, file = free_port(), host.settings("traefik.toml", port)
    file.write_text(f"api.insecure = true\n{file.read_text()}[entryPoints.traefik]\naddress = ':{api}'\n")
    spawn(f"{host.name}-traefik", "traefik", "--configFile", file)
    servers = lambda: ok(api, "GET", "/api/http/services/web@consulcatalog")["loadBalancer"]["servers"]
    return lambda: [server["url"].removeprefix("http://") for server in servers()]


def prometheus(host, port, name, is_available):
    flags = [f"--web.listen-address=:{port}", f"--storage.tsdb.path={host.name}-{port}"]
    spawn(f"{host.name}-{name}", "prometheus", f"--config.file={host.settings(name, port)}", *flags)

    def read():
        targets = [it["discoveredLabels"] for it in ok(port, "GET", "/api/v1/targets")["data"]["activeTargets"]]
        if name == "prometheus.yml":
            members = sorted(it["__meta_folkmoot_node"] for it in targets if it["job"] == "folkmoot")
            equal(members, [member.name for member in HOSTS])
        return [it["__address__"] for it in targets if is_available(it)]

    return read


def http_sd(host, port):
    return prometheus(host, port, "prometheus.yml", lambda it: it.get("__meta_folkmoot_available") == "true")


def consul_sd(host, port):
    return prometheus(host, port, "prometheus-consul.yml", lambda it: it["__meta_consul_health"] == "passing")


def expect(what, wanted, fallback=None, seconds=30):
    """Each tool must have exactly the backends of its host, and the traffic of each proxy must reach exactly those."""

    def check():
        for host, tool, port, read in TOOLS:
            endpoints = sorted(backend.endpoint for backend in wanted[HOSTS.index(host)])
            with host.inside():
                equal((host.name, tool, sorted(read())), (host.name, tool, endpoints))
                if host is not fallback and not tool.endswith("_sd"):
                    answers = {ok(port, "GET", "/", None, {"Host": "web"}, timeout=2).split()[1] for _ in range(8)}
                    equal((host.name, tool, sorted(answers)), (host.name, tool, endpoints))

    print(f"{what}: {until(check, None, seconds):.1f} s", flush=True)


SWITCH = new_network()
ip("link add name lan up type bridge")
JOIN = run(PROGRAM, "invite", "--new", *(f"10.9.0.{number}:7118" for number in (1, 2, 3))).strip()
HOSTS = [Host(number) for number in (1, 2, 3)]
TOOLS = []
for host in HOSTS:
    with host.inside():
        until(lambda: (len(host.node.voters()["voters"]), host.node.voters()["changing"]), (3, False))
        for tool in sys.argv[2:]:
            port = free_port()
            TOOLS.append((host, tool, port, globals()[tool](host, port)))

a, b, c = (host.serve() for host in HOSTS)
expect("three instances register", [[a, b, c]] * 3, seconds=120)
b.die()
expect("a backend dies", [[a, c]] * 3)
alone = HOSTS[2]
ip(f"link set {alone.name} nomaster")
expect("a host is cut off", [[a], [a], [c]])
c.die()
expect("its last backend dies, so it gets the fallback", [[a]] * 3, fallback=alone)
with alone.inside():
    equal(alone.node.voters()["quorum"], False)
d = alone.serve("--id", "new")
expect("an instance registers without a quorum", [[a], [a], [d]])
ip(f"link set {alone.name} master lan")
expect("the network heals", [[a, d]] * 3)

with alone.inside():
    ip("addr add 10.9.0.33/16 dev eth0", f"addr del {alone.address}/24 dev eth0")
    # Clients must get neither the old address, nor that of the bridge.
    until(lambda: alone.node.dig(f"{alone.name}.node.folkmoot"), ("NOERROR", ["10.9.0.33"]))
    equal(ok(alone.node.api, "GET", "/v1/prometheus/members")[2]["targets"], [f"10.9.0.33:{alone.node.api}"])
