"""Starts the nodes for the tests. `FOLKMOOT_PROGRAM` names the program; the default is `folkmoot`."""

import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from folkmoot.nodes import Nodes
from folkmoot.request import Answer, Request
from folkmoot.testing import Cluster


@pytest.fixture(scope="session")
def nodes() -> Iterator[list[str]]:
    """The URLs of two nodes of one cluster."""
    with Cluster(2) as cluster:
        yield [node.api for node in cluster.nodes]


@pytest.fixture
def requests(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The path of each request that a client sends."""
    paths, send = list[str](), Nodes.send

    async def noting(nodes: Nodes, node: int, request: Request, *arguments: Any, **options: Any) -> Answer:
        paths.append(request.path)
        return await send(nodes, node, request, *arguments, **options)

    monkeypatch.setattr(Nodes, "send", noting)
    return paths


def until(holds: Callable[[], object]) -> None:
    deadline = time.monotonic() + 60
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.05)
