"""Sends the same requests to Consul and to a node: compare.py PROGRAM

The answers must be equal, except for the differences here. docs/fleet/consul.md must list each of them.
"""

import json
from pathlib import Path

from rig import Backend, Consul, Node, equal, run, until, write

MANUAL = (Path(__file__).parent / "../../docs/fleet/consul.md").read_text()
MISSING = "CreateIndex ModifyIndex ContentHash Definition Proxy Connect ServiceProxy ServiceConnect".split()
DIFFERENT = ["Output", "TaggedAddresses", "ServiceTaggedAddresses", "consul-network-segment", "consul"]
REGISTER = "agent/service/register"
assert all(f"`{name}`" in MANUAL for name in MISSING + DIFFERENT)
theirs, ours, backend, count = Consul("ash"), Node("ash"), Backend(), 0


def plain(value):
    """Drops the known differences, the ids of nodes, and the order of lists."""
    if isinstance(value, list):
        return sorted(map(plain, value), key=lambda item: json.dumps(item, sort_keys=True))
    if isinstance(value, dict):
        dropped = MISSING + DIFFERENT + ["ID"] * ("Datacenter" in value)
        return {key: plain(item or {} if key == "Meta" else item) for key, item in value.items() if key not in dropped}
    return value


def same(ask):
    """Consul's catalog follows its agent after a moment."""
    global count
    until(lambda: equal(ask(ours), ask(theirs)), None, 15)
    count += 1


def request(method, path, body=None):
    def ask(agent):
        status, answer, _ = agent.ask(method, path, body)
        return path, body, status, plain(answer) if status == 200 else None

    same(ask)


def command(line):
    first, second, *rest = line.split()
    return lambda agent: run("consul", first, second, f"-http-addr=127.0.0.1:{agent.http}", *rest)


def all_reads():
    for path in """
        agent/services agent/checks agent/service/b agent/service/none catalog/datacenters catalog/nodes
        catalog/node/ash catalog/node/none catalog/services?stale=&dc=dc1 catalog/service/web catalog/service/none
        catalog/service/web?tag=eu catalog/service/ health/service/web health/service/WEB health/service/none
        health/service/web?passing health/service/web?passing=1&tag=eu health/service/web?passing=True
        health/service/web?passing=false health/service/web?passing=x health/service/web?tag=EU&tag=v1
        health/service/web?wait=1m health/service/web?index=1&wait=1m0s health/service/web?index=x
        health/service/web?wait=x health/checks/web health/state/any health/state/passing health/state/critical
    """.split():
        request("GET", path)
    for question in """
        web.service,A web.service,AAAA eu.web.service,A eu.web.service,AAAA eu.web.service,SRV _web._eu.service,SRV
        web.service.dc1,A none.service,A none.web.service,A ash.node,A ash.node,AAAA none.node,A 0a000001.addr,A x,A
    """.split():
        name, kind = question.split(",")
        same(lambda agent: (question, str(agent.dig(f"{name}.folkmoot", kind)).replace(".dc1.", ".")))


until(lambda: theirs.passing("consul"), ["consul"])
for body in [
    {"Name": "web", "ID": "a", "Address": "10.0.0.1", "Port": 80, "Tags": ["eu", "v1"], "Check": {"TTL": "10m"}},
    {"name": "web", "id": "b", "tags": None, "meta": {"k": "v"},
     "checks": [{"tcp": backend.endpoint, "interval": "1s"}]},
    {"Name": "web", "Address": "fd00::2", "Check": {"HTTP": f"http://{backend.endpoint}/", "Interval": "1s"}},
    {"Name": "db", "Check": {"CheckID": "mine", "TTL": "10m", "Status": "passing"}},
    {"Name": "web", "ID": "c", "Check": {"TCP": backend.endpoint, "Interval": "1s"},
     "Checks": [{"TTL": "10m", "CheckID": "named", "Status": "passing"}, {"TTL": "10m"}]},
    {}, b"{", {"Name": "x", "Port": "80"}, {"Name": "x", "Address": "0.0.0.0"}, {"Name": "x", "Unknown": 1},
    {"Name": "x", "Check": {"HTTP": "http://a/"}}, {"Name": "x", "Check": {"TTL": "soon"}},
]:
    request("PUT", REGISTER, body)
request("GET", REGISTER)
all_reads()
request("PUT", "agent/check/pass/service:a?note=hello")
request("PUT", "agent/check/pass/service:c:3")
request("PUT", "agent/check/update/mine", {"Status": "critical"})
all_reads()
backend.die()
request("PUT", "agent/check/fail/service:a")
request("PUT", "agent/service/deregister/db")
until(lambda: ours.passing("web") + theirs.passing("web"), [])
all_reads()

write("mail.json", json.dumps({"service": {"name": "mail", "port": 25, "check": {"ttl": "10m"}}}))
for line in ["services register -name=cli -port=1 -tag=t -meta=k=v", "services register mail.json"]:
    same(command(line))
same(command("catalog datacenters"))
request("GET", "health/service/cli")
request("GET", "health/service/mail")
for line in ["catalog services -tags", "catalog services -node=ash"]:
    same(lambda agent: [word for word in command(line)(agent).split() if word != "consul"])
for line in ["catalog nodes", "catalog nodes -service=cli"]:
    same(lambda agent: [row.split()[::2] for row in command(line)(agent).splitlines()])
same(lambda agent: [it["Service"]["ID"] for it in json.loads(command("watch -type=service -service=cli")(agent))])
same(command("services deregister -id=cli"))
request("GET", "agent/services")

checked = lambda **check: {"Name": "x", "Check": {"Interval": "10s", **check}}
# The word in the manual, the request, Consul's status and ours.
DIFFERENCES = [
    ("consistent", "GET", "catalog/services?consistent", None, 200, 501),
    ("filter", "GET", "health/service/web?filter=Service.Port==80", None, 200, 501),
    ("node-meta", "GET", "catalog/nodes?node-meta=a:b", None, 200, 501),
    ("near", "GET", "catalog/nodes?near=_agent", None, 200, 501),
    ("dc", "GET", "catalog/nodes?dc=other", None, 500, 400),
    ("token", "GET", "catalog/nodes?token=a", None, 200, 400),
    ("kv", "PUT", "kv/a", b"1", 200, 501),
    ("session", "GET", "session/list", None, 200, 501),
    ("status/leader", "GET", "status/leader", None, 200, 501),
    ("agent/members", "GET", "agent/members", None, 200, 501),
    ("warning", "PUT", "agent/check/warn/service:a", None, 200, 501),
    ("ID", "PUT", "agent/check/pass/none", None, 500, 404),
    ("ID", "PUT", "agent/service/deregister/none", None, 200, 404),
    ("Args", "PUT", REGISTER, checked(Args=["true"]), 500, 400),
    ("GRPC", "PUT", REGISTER, checked(GRPC="127.0.0.1:1"), 200, 400),
    ("Method", "PUT", REGISTER, checked(HTTP="http://127.0.0.1:1/", Method="POST"), 200, 400),
    ("Weights", "PUT", REGISTER, {"Name": "x", "Weights": {"Passing": 5}}, 200, 400),
    ("Name", "PUT", REGISTER, {"Name": "a b"}, 200, 400),
]
for word, method, path, body, *statuses in DIFFERENCES:
    equal((word, path, [agent.ask(method, path, body)[0] for agent in (theirs, ours)]), (word, path, statuses))
    assert f"`{word}`" in MANUAL, word
print(f"{count} requests got the same answer, and {len(DIFFERENCES)} differ as the manual says")
