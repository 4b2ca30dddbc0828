"""Starts the nodes for the tests. `FOLKMOOT_PROGRAM` names the program; the default is `folkmoot`."""

import json
import os
import subprocess
from collections.abc import Iterator

import pytest


@pytest.fixture(scope="session")
def nodes() -> Iterator[list[str]]:
    """The URLs of two nodes of one cluster."""
    command = [os.getenv("FOLKMOOT_PROGRAM", "folkmoot"), "--json", "cluster", "--nodes=2", "--chaos"]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as cluster:
        assert cluster.stdout
        try:
            yield [node["api"] for node in json.loads(cluster.stdout.readline())["nodes"]]
        finally:
            cluster.terminate()
            cluster.communicate()
