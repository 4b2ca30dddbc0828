"""Workers without a quorum."""

import asyncio
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from math import inf

import pytest
from conftest import until

import folkmoot
from folkmoot import AsyncClient, OutcomeUnknown, Refused, TaskFailed, leases, offline
from folkmoot.nodes import Nodes
from folkmoot.request import Answer
from folkmoot.testing import Cluster

LONG = 3_600


@pytest.fixture
def cluster():
    with Cluster(3) as cluster:
        yield cluster


def has_quorum(node):
    return node.request("GET", "/v1/voters")["quorum"]


def is_settled(node, id):
    task = node.tasks.get(id)
    return task["state"] == "done" and not task["provisional"]


def test_plain_workers_go_on_through_a_partition(cluster, caplog):
    site, other, _ = cluster.nodes
    site.queue("blocking").set_offline()
    tokens = []

    def double(task):
        tokens.append((task.token, task.offline, task.provisional))
        return task.payload * 2

    async def double_with_asyncio(ids):
        async def handle(task):
            return double(task)

        async with AsyncClient(site.api) as client, asyncio.timeout(120):
            worker = asyncio.create_task(client.queue("asyncio").work(handle, lease=LONG))
            results = [await client.tasks.result(id) for id in ids]
        await worker
        return results

    with ThreadPoolExecutor() as threads, folkmoot.connect(site.api) as client:
        with cluster.partition(site):
            until(lambda: not has_quorum(site))
            threads.submit(client.queue("blocking").work, double, lease=LONG)
            ordinary = site.queue("blocking").push(0, offline=False)
            ids = [site.queue("blocking").push(n) for n in (1, 2, 3)]
            ids += [site.queue("asyncio").push(n, offline=True) for n in (4, 5, 6)]
            assert asyncio.run(double_with_asyncio(ids)) == [2, 4, 6, 8, 10, 12]
            assert tokens == [(0, True, True)] * 6
            assert all(site.tasks.wait(id)["provisional"] for id in ids)
            assert site.tasks.get(ordinary)["state"] == "pending"
            assert caplog.text.count("working offline") == 2 and "is provisional" in caplog.text

            hopeless = site.queue("blocking").push(None, max_attempts=1)
            with pytest.raises(TaskFailed, match="provisional"):
                site.tasks.result(hopeless, wait=60)

        cluster.settle(300)
        assert other.tasks.result(ordinary, wait=300) == 0
        cluster.settle(300)
        until(lambda: all(is_settled(other, id) for id in ids))
        for id in ids:
            assert [(it["outcome"], it["offline"]) for it in other.tasks.get(id)["attempts"]] == [("done", True)]
        assert "back online" in caplog.text


def test_a_claim_from_before_the_cut_is_renewed_and_reported(cluster):
    site, other, _ = cluster.nodes
    site.queue("q").push("ordinary")
    ordinary = site.queue("q").claim(lease=LONG)
    site.queue("q").push("offline", offline=True)
    task = site.queue("q").claim(lease=LONG)
    token = task.token
    assert token and (task.offline, ordinary.offline, task.provisional) == (True, False, False)

    with cluster.partition(site):
        until(lambda: not has_quorum(site))
        task.renew()
        task.progress(1)
        ordinary.complete("saved")
        assert (task.token, task.provisional, ordinary.provisional) == (token, True, True)
        assert site.tasks.get(task.id)["progress"] == 1
        assert site.tasks.get(ordinary.id)["state"] == "claimed"

    cluster.settle(300)
    assert other.tasks.result(ordinary.id, wait=300) == "saved"
    until(lambda: not task.renew() and not task.provisional)
    task.fail("once")
    again = site.queue("q").claim(lease=LONG, wait=60)
    assert [(it["outcome"], it.get("error")) for it in again.attempts] == [("failed", "once"), ("running", None)]


class Fake:
    """Nodes that are `cut` off from the voters, that `hang`, have a `quorum`, or refuse with another code."""

    def __init__(self, monkeypatch, *states):
        self.states, self.sent, self.bodies = list(states), [], []
        self.urls = [f"http://127.0.0.1:{port}" for port in range(1, len(states) + 1)]
        monkeypatch.setattr(Nodes, "send", lambda nodes, *args, **options: self.send(nodes, *args, **options))
        monkeypatch.setattr(offline, "SEARCH_INTERVAL", inf)

    async def send(self, nodes, node, request, **_):
        state, allows = self.states[node], "folkmoot-provisional" in request.headers
        if request.path != "/healthz":
            self.sent.append((node, allows))
            self.bodies.append(json.loads(request.body))
        if state == "hang":
            await nodes.driver.wait(nodes.closed, seconds=inf if request.path == "/healthz" else 0)
            raise OutcomeUnknown("no answer")
        if request.path == "/healthz":
            return Answer({}, {})
        if state != "quorum" and not (state == "cut" and allows):
            code = "no-quorum" if state == "cut" else state
            raise Refused(409 if code == "not-holder" else 503, {"type": f"urn:folkmoot:problem:{code}"})
        mark = {"provisional": state == "cut"}
        task = {"id": "t", "payload": None, "attempt": 1, "attempt_id": "a", "offline": True, **mark}
        claim = {"task": task} if request.path.startswith("/v1/queues/") else mark
        return Answer({"token": 0 if state == "cut" else 7, **claim}, {})

    def take(self):
        sent, self.sent = self.sent, []
        return sent


def test_a_node_with_a_quorum_is_preferred(monkeypatch):
    monkeypatch.setattr(offline, "PROBE_TIMEOUT", LONG)
    fake = Fake(monkeypatch, "cut", "hang", "quorum")
    with folkmoot.connect(fake.urls) as client:
        assert client.queue("q").claim().token == 7
        assert fake.take() == [(0, False), (2, False)]


def test_a_worker_that_wakes_up_without_its_task_says_so_without_a_traceback(nodes, caplog):
    """The test reports under the worker's token, as if the worker had slept and the task had gone on without it."""
    with folkmoot.connect(nodes[0]) as client, ThreadPoolExecutor() as threads:

        def lose(task):
            client.request("POST", f"/v1/tasks/{task.id}/complete", {"token": task.token})
            until(folkmoot.check_lease)

        id = client.queue("asleep").push(None, offline=True)
        threads.submit(client.queue("asleep").work, lose, lease=3)
        try:
            until(lambda: f"attempt 1 of the task {id} " in caplog.text)
        finally:
            client.close()
    assert f"attempt 1 of the task {id} has stopped: not-holder" in caplog.text and "Traceback" not in caplog.text


def test_only_the_first_task_waits_for_the_other_nodes(monkeypatch, caplog):
    fake = Fake(monkeypatch, "behind", "hang", "cut", "hang")
    with folkmoot.connect(fake.urls) as client:
        task = client.queue("q").claim()
        assert fake.take()[-2:] == [(2, False), (2, True)]
        for _ in range(3):
            task.renew()
            task.complete()
            task = client.queue("q").claim()
        assert fake.take() == [(2, True)] * 9
        assert fake.bodies[-2] == {"token": 0, "attempt_id": "a", "result": None}
    assert caplog.text.count("working offline") == 1


def test_an_offline_worker_finds_a_quorum_but_leaves_its_claim_at_its_node(monkeypatch, caplog):
    fake = Fake(monkeypatch, "cut", "hang", "cut")
    with folkmoot.connect(fake.urls) as client:
        task = client.queue("q").claim()
        monkeypatch.setattr(offline, "SEARCH_INTERVAL", 0)
        fake.states[2] = "quorum"
        until(lambda: client.queue("q").claim().token)
        assert 1 not in dict(fake.take())
        task.renew()
        assert (fake.take(), task.token, task.provisional) == ([(0, True)], 0, True)

        fake.states[0] = "quorum"
        task.renew()
        task.complete()
        assert (task.token, task.provisional, fake.bodies[-1]["token"]) == (7, False, 7)
    assert [caplog.text.count(it) for it in ("working offline", "back online")] == [1, 1]


def test_only_its_own_node_can_deny_a_provisional_claim_at_once(monkeypatch):
    fake = Fake(monkeypatch, "cut", "cut")
    with ThreadPoolExecutor() as threads, folkmoot.connect(fake.urls, timeout=LONG) as client:
        task, lost = client.queue("q").claim(lease=LONG), client.queue("q").claim(lease=LONG)
        fake.take()
        fake.states[:] = "shutting-down", "not-holder"
        report = threads.submit(task.complete)
        until(lambda: (1, False) in fake.sent)
        fake.states[0] = "cut"
        report.result()

        fake.states[0] = "not-holder"
        with pytest.raises(Refused, match="not-holder"):
            lost.renew()


def test_the_clock_does_not_stop_an_offline_task(monkeypatch):
    fake, skipped, now = Fake(monkeypatch, "cut"), threading.Event(), leases.now
    monkeypatch.setattr(leases, "now", lambda: now() + 10 * LONG * skipped.is_set())

    def handle(task):
        fake.take()
        skipped.set()
        folkmoot.check_lease()
        until(lambda: fake.sent)
        folkmoot.check_lease()
        client.close()
        return "finished"

    with folkmoot.connect(fake.urls) as client:
        client.queue("q").work(handle, lease=LONG)
    assert fake.bodies[-1]["result"] == "finished"
