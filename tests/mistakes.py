"""Forces the worst valid value of each definition on a cluster, and takes it back: mistakes.py PROGRAM DOCUMENTS [NAME…]

Meanwhile, each node must stay within the memory budget that the manual advises, grant locks and take writes. Its log
and its audit must stay small.
"""

import http.client
import itertools
import json
import os
import signal
import socket
import sys
import tempfile
import time
from pathlib import Path
from urllib.parse import urlsplit

from harness import NodeProcess

PROGRAM, DOCUMENTS = os.path.abspath(sys.argv[1]), int(sys.argv[2])
CONFLICTS = max(DOCUMENTS // 20, 500)
# "Plan the memory": two thirds of a host with twice the state, plus 200 MiB. A document takes less than 600 bytes.
BUDGET = (2 * 600 * DOCUMENTS + (200 << 20)) * 2 // 3
ROUNDS = max(DOCUMENTS // 2_000, 5)
WAIT_SECONDS_MAX = max(DOCUMENTS // 250, 120)
LOG_BYTES_MAX, AUDIT_BYTES_MAX = 100_000, 4_000_000
NUMBERS = itertools.count()


class Node:
    def __init__(self, data, *flags):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            self.address = f"/ip4/127.0.0.1/tcp/{probe.getsockname()[1]}"
        self.data, self.alerts = data, data.with_suffix(".toml")
        self.alerts.write_text("")
        self.flags = ["--api=127.0.0.1:0", f"--listen={self.address}", f"--memory-budget={BUDGET >> 20}MiB", "--chaos"]
        self.flags += [f"--alerts-file={self.alerts}", *flags]
        self.start()

    def start(self):
        self.process = NodeProcess(PROGRAM, self.data, self.flags)
        until(lambda: self.ask("GET", "/readyz")[0] == 200, "a ready node")

    def stop(self):
        self.process.terminate()
        self.process.wait()

    def ask(self, method, path, body=None, **headers):
        link = http.client.HTTPConnection(urlsplit(self.process.api).netloc, timeout=WAIT_SECONDS_MAX)
        link.request(method, path, body and json.dumps(body), {"content-type": "application/json", **headers})
        with link.getresponse() as answer:
            text, is_json = answer.read().decode(), answer.getheader("content-type", "").endswith(("/json", "+json"))
        link.close()
        return answer.status, json.loads(text) if is_json else text

    def ok(self, method, path, body=None, **headers):
        status, answer = self.ask(method, path, body, **headers)
        assert status < 300, (method, path, status, answer)
        return answer

    def load(self, collection, count, fields):
        for first in range(0, count, 500):
            numbers = range(first, min(first + 500, count))
            writes = [{"op": "put", "collection": collection, "id": f"{n:07}", "fields": fields(n)} for n in numbers]
            self.ok("POST", "/v1/batch", {"writes": writes})

    def view(self):
        return self.ok("GET", "/v1/cluster")

    def metric(self, name):
        return sum(float(line.split()[-1]) for line in self.ok("GET", "/metrics").splitlines() if line.startswith(name))

    def memory(self):
        """Like the budget, it leaves out the pages of files."""
        _, resident, shared, *_ = map(int, Path(f"/proc/{self.process.pid}/statm").read_text().split())
        return (resident - shared) * os.sysconf("SC_PAGE_SIZE")

    def usage(self):
        """The CPU time, the size of the log, and the size of the audit."""
        ticks = sum(map(int, Path(f"/proc/{self.process.pid}/stat").read_text().split()[13:15]))
        log, audit = self.data.with_suffix(".log").stat().st_size, len(self.ok("GET", "/v1/audit/export"))
        return ticks / os.sysconf("SC_CLK_TCK"), log, audit


def until(condition, what):
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while not condition():
        assert time.monotonic() < deadline, f"no {what} within {WAIT_SECONDS_MAX} s"
        time.sleep(0.2)


def agree():
    until(lambda: len({node.view()["state_digest"] for node in nodes}) == 1, "agreement")


def works():
    """One round of ordinary work at each node. `items/busy` makes the rules of its collection run again."""
    for node in nodes:
        began = time.monotonic()
        node.ok("POST", f"/v1/locks/l{next(NUMBERS)}", {"holder": "test", "lease_ms": 10_000})
        worst["lock"] = max(worst["lock"], time.monotonic() - began)
        node.ok("PUT", f"/v1/docs/notes/{next(NUMBERS)}", {"text": "x" * 1_000})
        worst["memory"] = max(worst["memory"], node.memory())
        assert node.memory() <= BUDGET, f"{node.memory() >> 20} MiB are more than the budget of {BUDGET >> 20} MiB"
    nodes[0].ok("PUT", "/v1/docs/items/busy", {"size": -next(NUMBERS)})
    return True


def keeps_working():
    for _ in range(ROUNDS):
        works()
        time.sleep(0.2)


def waiting():
    return [node.metric("folkmoot_conflicts_open") for node in nodes]


def force(path, definition, is_refused=True):
    """Puts a definition, first without force."""
    status, answer = nodes[0].ask("PUT", f"/v1/{path}", definition)
    assert (status, answer.get("needs_force")) == ((422, True) if is_refused else (200, None)), answer
    nodes[0].ok("PUT", f"/v1/{path}?force=true", definition)


def remove(*paths):
    for path in paths:
        nodes[0].ok("DELETE", f"/v1/docs/{path}")
    until(lambda: works() and waiting() == [0, 0], "end of the conflicts")


def causes(node):
    after = ""
    while after is not None:
        page = node.ok("GET", f"/v1/conflicts?status=open&limit=1000{after and '&after=' + after}")
        yield from (conflict["cause"] for conflict in page["items"])
        after = page.get("next")


def loops(size, body):
    numbers = str(list(range(size))).replace(" ", "")
    return body.format(numbers=numbers)


def misspelled_rule():
    force("schemas/items", {"rules": [{"name": "positive", "severity": "critical", "check": "doc.sise > 0"}]})
    # `items/busy` breaks it too.
    counted = f"{DOCUMENTS + 1 - 1_024} more documents break this rule"
    for node in nodes:
        until(lambda: works() and any(cause.startswith(counted) for cause in causes(node)), "count of all documents")
    assert waiting() == [1_025, 1_025]
    remove("schemas/items")


def most_rules():
    rules = [{"name": f"r{n}", "check": f"doc.size < -{n} * 1000000", "enforce": False} for n in range(1, 65)]
    force("schemas/items", {"rules": rules})
    until(lambda: works() and waiting() == [4_096 + 64] * 2, "full list")
    keeps_working()
    remove("schemas/items")


def slowest_rules():
    check = loops(36, "{numbers}.all(a, {numbers}.all(b, a + b >= 0)) && doc.size < 0")
    force("schemas/items", {"rules": [{"name": f"r{n}", "check": check, "enforce": False} for n in range(64)]})
    keeps_working()
    agree()
    nodes[1].stop()
    began = time.monotonic()
    nodes[1].start()
    print(f"  a start takes {time.monotonic() - began:.1f} s")
    keeps_working()
    remove("schemas/items")


def rules_across_documents():
    over = [{"collection": "items", "where": f"item.{field} == doc.size"} for field in ("size", "b", "c")]
    rules = [{"name": f"o{n}", "over": it, "check": "count > 1"} for n, it in enumerate(over)]
    rules += [{"name": "pairs", "over": {"collection": "jobs", "where": "item.owner != id"}, "check": "count < 0"}]
    rules += [{"name": f"e{n}", "exclusive": "kind"} for n in range(4)]
    force("schemas/items", {"rules": rules})
    until(lambda: works() and min(waiting()) > 0, "check of the rules")
    keeps_working()
    remove("schemas/items")


def largest_schema():
    field = {"type": "contested", "resolver": "expr", "expr": "size(id) + 1 + 1", "ttl_ms": 1}
    fields = {f"f{n}": dict(field) for n in range(1_024)}
    for n in range(256):
        fields[f"f{n}"]["renamed_from"] = [f"old{n}"]
    for n in range(2):
        fields[f"f{n}"]["default"] = "x" * 3_990
    force("schemas/items", {"fields": fields}, is_refused=False)
    keeps_working()
    assert len(nodes[0].ok("GET", "/v1/docs/items?limit=1000")["items"][0]["fields"]["f0"]) == 3_990
    works()
    remove("schemas/items")


def largest_indexes():
    force("schemas/items", {"index": [".".join("a" * depth) for depth in range(1, 9)]}, is_refused=False)
    keeps_working()
    for node in nodes:
        assert len(node.ok("GET", "/v1/docs/items?where=size==7")["items"]) == 1
        # Each of these keys takes more than 500 bytes.
        if DOCUMENTS * 8 * 500 > BUDGET // 4:
            until(lambda: "memory for indexes" in json.dumps(node.view()["alerts"]), "alert about the indexes")
    force("schemas/items", {"index": ["kind"]}, is_refused=False)
    explain = "/v1/docs/items?where=kind==7&explain=true"
    until(lambda: works() and all(node.ok("GET", explain)["explain"]["indexes"] for node in nodes), "smaller index")
    remove("schemas/items")


def worst_policies():
    """All conditions fail, but the last. Its rule makes the largest value that it can, or leaves the conflict open."""
    failing = [{"name": f"r{n}", "when": "doc.sise > 0", "resolver": "max"} for n in range(64)]
    large = loops(20, "{numbers}.map(a, {numbers}.map(b, '" + "x" * 500 + "'))")
    last = {"name": "last", "resolver": "expr", "expr": large, "fallback": ["manual"]}
    for name in "abc":
        nodes[0].ok("PUT", f"/v1/policies/{name}?force=true", {"rules": failing})
    force("policies/d", {"rules": [*failing[1:], last]})
    until(lambda: works() and min(waiting()) > 300, "open conflicts")
    keeps_working()
    remove(*(f"policies/{name}" for name in "abcd"))


def manual_policy():
    force("policies/p", {"rules": [{"name": "r", "resolver": "manual"}]})
    until(lambda: works() and waiting() == [CONFLICTS] * 2, "open conflicts")
    remove("policies/p")


def busiest_alert_rules():
    """These do not spread by gossip, but all hosts usually get the same file."""
    rule = 'metric = "folkmoot_limit_ratio"\nby = "limit"\nabove = -1\nwindow = "2s"\nseverity = "critical"\n'
    for text in 'sample_every = "100ms"\n' + "".join(f"[rules.r{n}]\n{rule}" for n in range(64)), "":
        for node in nodes:
            node.alerts.write_text(text)
            node.process.send_signal(signal.SIGHUP)
        fires = lambda node: any(alert["kind"] == "r63" for alert in node.view()["alerts"])
        until(lambda: works() and all(fires(node) == bool(text) for node in nodes), "change of the alerts")
        if text:
            keeps_working()


def busiest_service_check():
    """It asks for the most costly page of a node, as often as it may."""
    url = f"{nodes[1].process.api}/v1/docs/items?where=size==-0.5"
    nodes[0].ok("PUT", "/v1/services/s", {"check": {"http": url}, "interval_ms": 100, "backoff_ms_max": 100})
    until(lambda: works() and nodes[1].ask("GET", "/v1/services/s")[1].get("last_check"), "check")
    keeps_working()
    nodes[0].ok("DELETE", "/v1/services/s")


def largest_token():
    scopes = [f"items/{n:0200}*" for n in range(63)] + ["items"]
    request = {"name": "t" * 48, "role": "write", "collections": scopes, "rate": 2**32 - 1, "ttl_ms": 3_153_600_000_000}
    bearer = {"authorization": "Bearer " + nodes[0].ok("POST", "/v1/tokens", request)["secret"]}
    agree()
    for _ in range(ROUNDS):
        nodes[1].ok("GET", "/v1/docs/items?limit=1000", **bearer)
        works()
    nodes[0].ok("DELETE", f"/v1/tokens/{'t' * 48}")
    until(lambda: nodes[1].ask("GET", "/v1/docs/items", **bearer)[0] == 401, "end of the token")


def shortest_time_to_live():
    nodes[0].ok("DELETE", "/v1/docs/items/busy")
    before = nodes[0].ok("PUT", "/v1/docs/notes/mark", {"text": "before"})["dot"]
    force("schemas/items", {"ttl_delete": True, "fields": {"kind": {"type": "lww", "ttl_ms": 1}}})
    # `items/busy` has no `kind`, so it stays.
    until(lambda: works() and all(node.view()["collections"]["items"] == 1 for node in nodes), "deletion")
    remove("schemas/items")
    agree()
    assert nodes[0].ok("POST", "/v1/restore", {"documents": "items/", "at": before})["created"] == DOCUMENTS
    until(lambda: works() and all(node.view()["collections"]["items"] == DOCUMENTS + 1 for node in nodes), "restore")


def item(n):
    nested = f"{n:0250}"
    for _ in range(7):
        nested = {"a": nested}
    return {"size": n, "kind": n % 2, "a": nested}


MISTAKES = [
    misspelled_rule,
    most_rules,
    slowest_rules,
    rules_across_documents,
    largest_schema,
    largest_indexes,
    worst_policies,
    manual_policy,
    busiest_alert_rules,
    busiest_service_check,
    largest_token,
    shortest_time_to_live,
]

with tempfile.TemporaryDirectory() as folder:
    nodes = [Node(Path(folder, "oak"))]
    nodes.append(Node(Path(folder, "elm"), f"--join={nodes[0].address}"))
    try:
        nodes[0].load("items", DOCUMENTS, item)
        agree()
        nodes[0].ok("POST", "/v1/chaos/block", {"peers": [nodes[1].process.id]})
        for node in nodes:
            node.load("jobs", CONFLICTS, lambda _: {"owner": node.data.name})
        nodes[0].ok("DELETE", "/v1/chaos/block")
        agree()
        until(lambda: all(node.ok("GET", "/v1/voters")["quorum"] for node in nodes), "quorum")
        print(f"the nodes use {[node.memory() >> 20 for node in nodes]} MiB of {BUDGET >> 20}", flush=True)
        for mistake in [it for it in MISTAKES if it.__name__ in sys.argv[3:]] or MISTAKES:
            worst, before, began = {"lock": 0, "memory": 0}, nodes[0].usage(), time.monotonic()
            works()
            mistake()
            cpu, log, audit = (after - earlier for after, earlier in zip(nodes[0].usage(), before))
            print(
                f"{mistake.__name__}: {time.monotonic() - began:.0f} s, {cpu:.1f} s of CPU, {worst['memory'] >> 20} MiB, "
                f"slowest lock {worst['lock']:.2f} s, log {log >> 10} KiB, audit {audit >> 10} KiB",
                flush=True,
            )
            assert log <= LOG_BYTES_MAX and audit <= AUDIT_BYTES_MAX
    finally:
        for node in nodes:
            node.process.kill()
            node.process.wait()
