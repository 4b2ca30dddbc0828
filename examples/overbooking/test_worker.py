from importlib import import_module

import pytest
from folkmoot.testing import Cluster


@pytest.mark.parametrize("version", ["faulty", "fixed"])
def test_ash_is_never_overbooked(cluster: Cluster, version: str) -> None:
    place = import_module(version).place
    a, b, _ = cluster.nodes
    a.request("PUT", "/v1/capacity/ash", {"cpus": 8})
    cluster.settle()

    with cluster.partition(a):
        for node in a, b:
            for number in 1, 2, 3:
                place(node, f"jobs/{node.name}-{number}")
    cluster.settle()

    jobs = {job.name: job.fields["cpus"] for job in a.find("jobs")}
    assert 0 < sum(jobs.values()) <= 8, jobs
