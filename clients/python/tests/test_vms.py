"""A VM runs under the name of this host's node, unless the caller names a worker."""

import socket
from collections.abc import Iterator
from itertools import repeat
from typing import Any

import pytest

import folkmoot
from folkmoot import Refused, Unavailable
from folkmoot.nodes import Nodes
from folkmoot.request import Answer, Body, Request
from folkmoot.testing import Cluster


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(1) as cluster:
        yield cluster


@pytest.fixture(autouse=True)
def host_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "clone")


def worker_of(urls: list[str], id: str, **options: Any) -> Any:
    """Holds a new VM, and returns the worker that the node shows meanwhile."""
    with folkmoot.connect(urls) as client:
        client.vms.create(id, cpus=1, memory_mb=1)
        with client.vms.hold(id, **options):
            worker = client.vms.get(id)["host"]
        assert not client.vms.get(id)["running_under"]
        return worker


def answer_first(monkeypatch: pytest.MonkeyPatch, answers: Iterator[Exception | Answer]) -> None:
    """The questions for the name get these answers, and then those of the node."""
    send = Nodes.send

    async def answering(nodes: Nodes, node: int, request: Request, *arguments: Any, **options: Any) -> Answer:
        answer = next(answers, None) if request.path == "/v1/own-worker" else None
        if isinstance(answer, Exception):
            raise answer
        return answer or await send(nodes, node, request, *arguments, **options)

    monkeypatch.setattr(Nodes, "send", answering)


def test_the_default_worker_is_the_node_of_this_host(cluster: Cluster) -> None:
    node = cluster.nodes[0]
    assert worker_of([node.api], "own") == node.name
    assert worker_of([node.api], "named", holder="yew") == "yew"


def test_a_client_of_several_nodes_takes_the_host_name(cluster: Cluster) -> None:
    assert worker_of([cluster.nodes[0].api, "http://127.0.0.1:1"], "several") == "clone"


def test_the_node_of_another_host_means_the_host_name(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    answer_first(monkeypatch, iter([Answer(Body(worker=None), {})]))
    assert worker_of([cluster.nodes[0].api], "remote") == "clone"


def test_the_client_waits_for_the_name_as_long_as_for_the_grant(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster.nodes[0]
    answer_first(monkeypatch, repeat(Unavailable("the node restarts"), 3))
    assert worker_of([node.api], "late") == node.name
    answer_first(monkeypatch, repeat(Unavailable("the node is down")))
    with pytest.raises(Unavailable, match="the node is down"):
        worker_of([node.api], "never", wait=0)


def test_a_lasting_refusal_does_not_lead_to_the_host_name(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    answer_first(monkeypatch, iter([Refused(403, {"detail": "not this token"})]))
    with pytest.raises(Refused, match="not this token"):
        worker_of([cluster.nodes[0].api], "refused")
