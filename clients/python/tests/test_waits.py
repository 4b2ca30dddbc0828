"""A wait that cannot end says why."""

from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import until

import folkmoot
from folkmoot.testing import Cluster


def test_a_wait_names_the_failed_prerequisite_once_and_ends_after_its_retry(
    nodes: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    with ThreadPoolExecutor() as threads, folkmoot.connect(nodes[0]) as client:
        queue = client.queue("stalled")
        queue.push(None, id="compile")
        queue.push(None, id="test", after=["compile"])
        queue.push(None, id="ship", after=["test"])
        task = queue.claim()
        assert task
        task.fail("a syntax error", retry=False)
        with pytest.raises(folkmoot.TimedOut, match="ship is still pending: its prerequisite compile has failed"):
            client.tasks.result("ship", wait=0)

        result = threads.submit(client.tasks.result, "ship")
        until(lambda: "task ship: its prerequisite compile has failed" in caplog.text)
        client.tasks.retry("compile")
        for id in ("compile", "test", "ship"):
            task = queue.claim()
            assert task and task.id == id
            task.complete(id)
        assert result.result(60) == "ship"
        assert caplog.text.count("still waiting") == 1


def test_a_wait_warns_once_of_an_unknown_id_although_its_requests_are_short(
    nodes: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    with ThreadPoolExecutor() as threads, folkmoot.connect(nodes[0], timeout=4) as client:
        queue = client.queue("unknown")
        result = threads.submit(client.tasks.result, "typo")
        until(lambda: "task typo: the node does not know it" in caplog.text)
        queue.push(None, id="typo")
        task = queue.claim()
        assert task
        task.complete("late")
        assert result.result(60) == "late"
        assert caplog.text.count("still waiting") == 1


def test_waits_without_a_quorum_say_so(caplog: pytest.LogCaptureFixture) -> None:
    with Cluster(3) as cluster, ThreadPoolExecutor() as threads, folkmoot.connect(cluster.nodes[0].api) as client:
        id = client.queue("q").push(None)
        cluster.kill(cluster.nodes[1])
        cluster.kill(cluster.nodes[2])
        until(lambda: not client.request("GET", "/v1/voters")["quorum"])
        threads.submit(client.tasks.result, id)
        until(lambda: f"task {id}: the node reaches no quorum" in caplog.text)
        with pytest.raises(folkmoot.TimedOut, match="reaches no quorum"):
            client.tasks.result(id, wait=0.1)
        with pytest.raises(folkmoot.Unavailable, match="no-quorum"):
            client.queue("q").claim(wait=0.1)
        with pytest.raises(folkmoot.Refused, match="no-quorum"):
            client.lock("l", wait=0.1).run(print)
