"""The fixture `cluster`."""

import os
import re
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest
from conftest import until

import folkmoot
from folkmoot import Unavailable
from folkmoot.testing import Cluster, ClusterError

PYTEST = [sys.executable, "-B", "-m", "pytest", "-p", "no:cacheprovider", "-p", "_folkmoot_pytest", "--strict-markers"]
VARIABLES = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}


def failure(cluster: Cluster) -> list[str]:
    """The lines of the story, with `T` for each time."""
    with pytest.raises(AssertionError) as raised:
        cluster.assert_no_conflicts()
    return [" ".join(line.split()) for line in re.sub(r"\d+\.\d{3} s", "T", str(raised.value)).splitlines()]


def processes(directory: Path) -> list[str]:
    """The ids of the cluster's command, and of its nodes."""
    found = subprocess.run(["pgrep", "-f", f"dir={re.escape(str(directory))}"], capture_output=True, text=True)
    return found.stdout.split()


def test_a_conflict_is_told_with_its_writes_and_only_the_partition_that_separated_them(cluster: Cluster) -> None:
    a, b, c = cluster.nodes
    voters = c.request("GET", "/v1/voters")
    assert ([node.name for node in cluster.nodes], len(voters["voters"])) == (["node-1", "node-2", "node-3"], 3)
    with pytest.raises(KeyError), cluster.partition(a):
        a.put("apps/db", {"host": "ash"})
        b.put("apps/mail", {"host": "oak"})
        with pytest.raises(ClusterError, match="is cut from"):
            cluster.assert_no_conflicts()
        assert c.get("apps/db") is None
        raise KeyError
    cluster.assert_no_conflicts()
    assert c.get("apps/db")
    with cluster.partition([a, "node-2"], [c]):
        a.put("apps/web", {"host": "ash"})
        time.sleep(0.002)
        c.put("apps/web", {"host": "oak"})
    assert failure(cluster) == [
        "the cluster has 1 conflict",
        "",
        'apps/web: the field `host` has concurrent values (settled). Readers see "oak"',
        "The writes:",
        'T node-1 apps/web "ash"',
        'T node-3 apps/web "oak"',
        "What separated them:",
        "T to T the network is cut: node-1, node-2 | node-3",
    ]


@pytest.mark.folkmoot(nodes=2)
def test_a_broken_rule_is_told_with_the_writes_and_the_kills(cluster: Cluster) -> None:
    a, b = cluster.nodes
    with pytest.raises(ClusterError, match="unknown field type `tally`"):
        cluster.put_schema("apps", {"fields": {"n": {"type": "tally"}}})
    cluster.put_schema("apps", {"rules": [{"name": "one address", "exclusive": "ip"}]})
    cluster.kill(b)
    with pytest.raises(Unavailable):
        b.get("apps/db")
    a.put("apps/db", {"ip": 7})
    cluster.kill(a)
    cluster.start(b)
    b.put("apps/web", {"ip": 7})
    with pytest.raises(ClusterError, match="node-1 is down"):
        cluster.assert_no_conflicts()
    cluster.start(a)
    lines = failure(cluster)
    assert lines[2].startswith("apps/db: the rule `one address` is broken (open)")
    assert lines[3:] == [
        "The last writes, each merged with all earlier ones, which its node may not have had:",
        'T node-1 apps/db {"ip":7}',
        'T node-2 apps/web {"ip":7}',
        "What separated them:",
        "T to T node-2 is down",
        "T to T node-1 is down",
    ]


@pytest.mark.folkmoot(nodes=2)
def test_a_story_has_the_documents_that_a_rule_counts_and_a_deletion(cluster: Cluster) -> None:
    a, b = cluster.nodes
    over = {"collection": "apps", "where": "item.host == id", "sum": "cpus"}
    cluster.put_schema("hosts", {"rules": [{"name": "room", "over": over, "check": "total <= doc.cpus"}]})
    a.put("hosts/ash", {"cpus": 8})
    a.put("apps/old", {"host": "oak"})
    cluster.settle()
    with cluster.partition(b):
        a.delete("apps/old")
        a.put("apps/db", {"cpus": 5, "host": "ash"})
        time.sleep(0.002)
        b.patch("apps/old", {"cpus": 1})
        b.put("apps/web", {"cpus": 5, "host": "ash"})
    assert [line for line in failure(cluster) if line.startswith("T ")] == [
        'T node-1 apps/old {"host":"oak"}',
        "T node-1 apps/old deleted",
        'T node-2 apps/old {"cpus":1}',
        "T to T the network is cut: node-2 | node-1",
        'T node-1 hosts/ash {"cpus":8}',
        'T node-1 apps/db {"cpus":5,"host":"ash"}',
        'T node-2 apps/web {"cpus":5,"host":"ash"}',
        "T to T the network is cut: node-2 | node-1",
    ]


@pytest.mark.folkmoot(nodes=2)
def test_the_end_of_a_block_leaves_the_other_faults(cluster: Cluster) -> None:
    a, b = cluster.nodes
    with pytest.raises(ClusterError, match="no node `node-9`"), cluster.partition("node-9"):
        pass
    with cluster.partition(a, b, one_way=True):
        a.put("c/lost", {})
        b.put("c/passes", {})
        until(lambda: a.get("c/passes"))
        with cluster.partition(a):
            cluster.pause(a)
        with pytest.raises(ClusterError, match="node-1 is paused"):
            cluster.settle()
        cluster.start(a)
        with pytest.raises(ClusterError, match="node-1 is cut from node-2"):
            cluster.settle()
        assert b.get("c/lost") is None
        cluster.heal()
        cluster.settle()
    assert b.get("c/lost")
    cluster.partition(a)
    with pytest.raises(ClusterError, match="is cut from"):
        cluster.settle()
    cluster.heal()
    cluster.slow(b, 0.3)
    sent = time.monotonic()
    a.put("c/late", {})
    until(lambda: b.get("c/late"))
    assert time.monotonic() - sent >= 0.3


def test_a_wrong_size_and_a_crashed_node_are_errors(tmp_path: Path) -> None:
    with pytest.raises(ClusterError, match="99"):
        Cluster(99)
    with pytest.raises(ClusterError, match="node-2"), Cluster(2, directory=tmp_path):
        [node] = processes(tmp_path / "node-2")
        os.kill(int(node), signal.SIGKILL)
        until(lambda: "node-2 ended" in (tmp_path / "cluster.log").read_text())


WAITS = """
import os, time

def test_waits(cluster):
    cluster.pause("node-2")
    if not os.fork():
        os.read(0, 1)
        os._exit(0)
    print("paused", flush=True)
    time.sleep(600)
"""


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_nothing_outlives_pytest(tmp_path: Path, number: int) -> None:
    (tmp_path / "test_waits.py").write_text(WAITS)
    command, pipe = [*PYTEST, "-s", f"--basetemp={tmp_path}/data"], subprocess.PIPE
    # A shell starts its background jobs with SIGINT ignored.
    command = ["env", "--default-signal=INT", *command]
    with subprocess.Popen(command, cwd=tmp_path, env=VARIABLES, stdin=pipe, stdout=pipe) as child:
        try:
            assert child.stdout and any(b"paused" in line for line in child.stdout)
            assert len(processes(tmp_path)) == 4
            child.send_signal(number)
            until(lambda: not processes(tmp_path))
        finally:
            child.kill()


FAILS = """
def test_fails(cluster):
    a, b, c = cluster.nodes
    cluster.pause(c)
    cluster.partition(a)
    for node in a, b:
        node.put(f"orders/{node.name}", {"mugs": 1})
    assert False
"""


def test_any_failed_test_shows_the_faults_and_the_last_writes_of_both_sides(tmp_path: Path) -> None:
    (tmp_path / "test_fails.py").write_text(FAILS)
    said = subprocess.run(PYTEST, cwd=tmp_path, env=VARIABLES, capture_output=True, text=True).stdout
    parts = ["to now  node-3 is paused", "to now  the network is cut: node-1 | node-2, node-3"]
    parts += [f'{node}  orders/{node}  created {{"mugs":1}}' for node in ("node-1", "node-2")]
    assert all(part in said for part in parts), said


OTHER_PROJECT = """
import sys, pytest

@pytest.fixture
def cluster():
    return "ours"

def test_it(cluster):
    assert cluster == "ours" and not {"folkmoot", "httptools"} & set(sys.modules)
"""


def test_other_projects_load_nothing_and_the_package_needs_no_pytest(tmp_path: Path) -> None:
    (tmp_path / "test_other.py").write_text(OTHER_PROJECT)
    subprocess.run([*PYTEST, "-W", "error"], cwd=tmp_path, env=VARIABLES, check=True)
    code = "import sys, folkmoot.testing; assert 'pytest' not in sys.modules"
    subprocess.run([sys.executable, "-B", "-c", code], env=VARIABLES, check=True)


@pytest.mark.folkmoot(nodes={"laptop": {}, "server": {"vote": True}}, settings={"vote": False, "region": "home"})
def test_a_program_brings_its_own_node_into_a_team(cluster: Cluster, tmp_path: Path) -> None:
    laptop, server = cluster.nodes
    assert laptop.request("GET", "/v1/voters")["voters"] == [server.id]
    assert {it["region"] for it in server.request("GET", "/v1/cluster")["members"]} == {"home"}
    with folkmoot.start(tmp_path / "ada", laptop.invite(), name="ada") as ada:
        with cluster.partition(laptop, server):
            server.put("apps/db", {"host": "ash"})
            laptop.put("apps/mail", {"host": "oak"})
            until(lambda: ada.get("apps/mail"))
            assert ada.get("apps/db") is None
        with cluster.partition(ada):
            server.put("apps/web", {"host": "ash"})
            time.sleep(0.002)
            ada.put("apps/web", {"host": "oak"})
        with pytest.raises(ClusterError, match="the node of another program"):
            cluster.kill(ada)
        assert failure(cluster)[3:] == [
            "The writes:",
            'T server apps/web "ash"',
            'T ada apps/web "oak"',
            "What separated them:",
            "T to T the network is cut: ada | laptop, server",
        ]
        assert ada.get("apps/db")


@pytest.mark.parametrize(
    ("nodes", "advice"),
    [
        ({"a": {"vot": False}}, "did you mean `vote`"),
        ({"a": {"vote": False}}, "no node may vote"),
        ({"a": {"name": "b"}}, "the keys of `nodes`"),
        ({"a,b": {}}, "cannot name a node"),
        ({"a b": {}}, "cannot name a node"),
        ({}, "name at least one"),
    ],
)
def test_bad_names_and_settings_are_refused_with_advice(nodes: dict, advice: str) -> None:
    with pytest.raises(ClusterError, match=advice):
        Cluster(nodes)
