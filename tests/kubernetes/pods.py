"""Runs the pods of packaging/kubernetes.yaml as real nodes, each in the network namespace of its host. Needs root.

    unshare --net --mount python3 pods.py PROGRAM

This script stands in for the kubelet and the DNS of Kubernetes. The arguments, variables, volumes and services all come
from the manifest.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import yaml

sys.path.append(str(Path(__file__).resolve().parents[1] / "discovery"))
from rig import HOME, PROGRAM, equal, run, spawn, until, write

MANIFEST = list(yaml.safe_load_all((Path(__file__).resolve().parents[2] / "packaging/kubernetes.yaml").read_text()))
POD = next(it for it in MANIFEST if it["kind"] == "DaemonSet")["spec"]["template"]["spec"]
CONTAINER = POD["containers"][0]
HEADLESS = [it for it in MANIFEST if it["kind"] == "Service" and it["spec"].get("clusterIP") == "None"]
API_NAMES = ["folkmoot.folkmoot", "folkmoot.folkmoot.svc", "folkmoot.folkmoot.svc.cluster.local"]


def shell(script, *inside):
    run(*inside, "sh", "-ec", script)


class Host:
    """A host with its network and its disk, and the pod on it."""

    def __init__(self, number):
        self.name = f"host{number}"
        self.address = f"10.9.0.{number}"
        self.data = HOME / self.name
        pid = spawn("network", "unshare", "--net", "sleep", "infinity").pid
        until(lambda: os.readlink(f"/proc/{pid}/ns/net") == os.readlink("/proc/self/ns/net"), False)
        self.inside = ["nsenter", f"--net=/proc/{pid}/ns/net"]
        shell(f"ip link add {self.name} up master lan type veth peer name eth0 netns {pid}")
        shell(f"ip link set lo up; ip addr add {self.address}/24 dev eth0; ip link set eth0 up", *self.inside)
        self.start()

    def start(self):
        fields = {"status.hostIP": self.address, "spec.nodeName": self.name}
        variables = {"FOLKMOOT_DATA_DIR": self.data}
        for it in CONTAINER["env"]:
            variables[it["name"]] = it.get("value") or fields[it["valueFrom"]["fieldRef"]["fieldPath"]]
        self.program = [*self.inside, "env", *(f"{name}={value}" for name, value in variables.items()), PROGRAM]
        arguments = [it.replace("$(HOST_IP)", self.address) for it in CONTAINER["args"]]
        self.pod = spawn(self.name, *self.program, *arguments)

    def exec(self, line):
        return run(*self.program, *line.split())

    def is_ready(self):
        url = f"https://{self.address}:7117{CONTAINER['readinessProbe']['httpGet']['path']}"
        return subprocess.run(["curl", "-sfk", "--max-time", "5", url], capture_output=True).returncode == 0

    def cluster(self):
        return json.loads(self.exec("status --json"))["cluster_id"]

    def switch_off(self):
        self.pod.kill()
        self.pod.wait()
        shell(f"ip link set {self.name} down")


def mount_secret(join):
    volume = next(it for it in POD["volumes"] if "secret" in it)
    path = Path(next(it for it in CONTAINER["volumeMounts"] if it["name"] == volume["name"])["mountPath"])
    shell(f"mount -t tmpfs pod /{path.parts[1]}; mkdir -p {path}")
    (path / "join").write_text(join)
    (path / "join").chmod(volume["secret"]["defaultMode"])


def publish(*hosts):
    """Lets each headless service resolve to these hosts."""
    assert not any(it["spec"].get("publishNotReadyAddresses") for it in HEADLESS)
    names = ["{name}.{namespace}.svc".format(**it["metadata"]) for it in HEADLESS]
    lines = [f"{host.address} {name}\n" for host in hosts for name in names]
    write("hosts", "".join(lines))


def use_own_resolver():
    publish()
    write("nsswitch.conf", "hosts: files\n")
    write("host.conf", "multi on\n")
    for name in ["hosts", "nsswitch.conf", "host.conf"]:
        run("mount", "--bind", HOME / name, f"/etc/{name}")


def check_api_names(host):
    secret = host.exec("token create bearer --role read --bearer").strip()
    connect = host.exec("token create client --role read").strip()
    ca = write("ca.pem", host.exec("keys show --ca"))
    with (HOME / "hosts").open("a") as file:
        file.writelines(f"{host.address} {name} {name}.\n" for name in API_NAMES)
    curl = ["curl", "-s", "-o", "/dev/null", "-w", "%{http_code}", "-H", f"Authorization: Bearer {secret}"]
    for name in [*API_NAMES, API_NAMES[-1] + "."]:
        url = f"https://{name}:7117"
        equal((name, run(*curl, "--cacert", ca, f"{url}/v1/docs/notes/first")), (name, "200"))
        run("env", f"FOLKMOOT_CONNECT={connect}", f"FOLKMOOT_API={url}", PROGRAM, "get", "notes/first")
    foreign = run(*curl, "-k", "-H", "Host: folkmoot.evil.example", f"https://{host.address}:7117/v1/docs/notes/first")
    equal(foreign, "403")


def check_joined(*hosts):
    for host in hosts:
        until(host.is_ready, True)
        equal(host.cluster(), CLUSTER)
        host.exec("get notes/first")


assert {"operator": "Exists"} in POD["tolerations"], "a host with a taint would get no node"
shell("ip link set lo up; ip link add lan up type bridge; ip addr add 10.9.0.254/24 dev lan")
use_own_resolver()
mount_secret(run(PROGRAM, "invite", "--new", *(f"10.9.0.{number}:7118" for number in (1, 2, 3))))

first = [Host(number) for number in (1, 2, 3)]
until(lambda: all(host.is_ready() for host in first), True)
CLUSTER = first[0].cluster()
first[0].exec('put notes/first {"v":1} --durability replicas:3')
print("ok: the first hosts create the cluster while no service has an address")

check_api_names(first[0])
print("ok: the API answers under each name of its service")

publish(*first)
fourth = Host(4)
check_joined(fourth)
for host in first:
    host.switch_off()
# Kubernetes needs some time to notice that a host is off.
publish(*first, fourth)
later = [Host(5), Host(6)]
check_joined(*later)
print("ok: new hosts join when all first hosts are gone")

for host in [fourth, later[1]]:
    host.switch_off()
publish(later[0])
seventh = Host(7)
check_joined(seventh)
later[0].switch_off()
# Nobody can dial the host at its new address. It is ready at once, so the name leads to itself too, and does so first.
fourth.address = "10.9.0.104"
shell(f"ip addr flush dev eth0; ip addr add {fourth.address}/24 dev eth0", *fourth.inside)
shell(f"ip link set {fourth.name} up")
publish(fourth, seventh)
seventh.exec('put notes/last {"v":2}')
fourth.start()
until(lambda: bool(fourth.exec("get notes/last")), True)
print("ok: a host that returns at a new address finds a cluster in which it knows nobody")
