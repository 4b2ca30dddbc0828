"""The life of a node that `start` runs."""

import asyncio
import multiprocessing
import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import until

import folkmoot

# Its forked child lives until the test closes stdin.
FORKING = """
import folkmoot, os, sys
node = folkmoot.start(sys.argv[1])
node.put("notes/a", {"n": 1})
if not os.fork():
    print("forked", flush=True)
sys.stdin.read()
"""


def test_the_node_ends_with_its_killed_parent_although_a_fork_lives_on(tmp_path: Path) -> None:
    command, pipe = [sys.executable, "-c", FORKING, str(tmp_path)], subprocess.PIPE
    variables = os.environ | {"PYTHONPATH": str(Path(folkmoot.__file__).parents[1])}
    with subprocess.Popen(command, stdin=pipe, stdout=pipe, env=variables) as parent:
        assert parent.stdout and parent.stdout.readline()
        parent.kill()
        parent.wait()
        with folkmoot.start(tmp_path) as node:
            assert node.get("notes/a")


def test_a_forked_child_uses_the_node_and_does_not_stop_it(tmp_path: Path) -> None:
    def in_child() -> None:
        with node, lock:
            node.patch("notes/a", [{"field": "n", "incr": 1}], upsert=True)

    with folkmoot.start(tmp_path / ("too-long-for-a-socket" * 6)) as node:
        with (lock := node.lock("a")):
            children = [multiprocessing.get_context("fork").Process(target=in_child) for _ in range(2)]
        for child in children:
            child.start()
        until(lambda: all(child.exitcode == 0 for child in children))
        assert (note := node.get("notes/a")) and note.fields == {"n": 2}


def test_a_node_that_joins_has_the_data_and_never_gets_a_vote(tmp_path: Path) -> None:
    def flags(node: folkmoot.Node) -> str:
        return Path(f"/proc/{node.pid}/cmdline").read_text()

    with folkmoot.start(tmp_path / "a") as first:
        first.put("notes/a", {})
        with folkmoot.start(tmp_path / "b", first.invite()) as second, second.lock("a"):
            assert second.get("notes/a") and "--vote=off" in flags(second) and "fm1" not in flags(second)
        with folkmoot.start(tmp_path / "b") as again:
            assert again.id == second.id and "--vote=off" in flags(again)
            again.put("notes/b", {}, durability="replicas:2")
            again.leave()
        assert first.get("notes/b")


def test_a_failed_start_has_the_advice_of_the_node(tmp_path: Path) -> None:
    with pytest.raises(folkmoot.StartError, match="choose sled, redb or memory"):
        folkmoot.start(tmp_path, store="paper")
    with pytest.raises(folkmoot.StartError, match="similar argument exists: '--store'"):
        folkmoot.start(tmp_path, stor="sled")
    with pytest.raises(folkmoot.StartError, match="join string"):
        folkmoot.start(tmp_path, "fm1" + "a" * 200)
    with pytest.raises(folkmoot.StartError, match="not ready.*127.0.0.1"):
        folkmoot.start(tmp_path / "lonely", "127.0.0.1:1", wait=0.1)
    with folkmoot.start(tmp_path) as node, pytest.raises(folkmoot.StartError, match=f"already runs.*kill {node.pid}"):
        folkmoot.start(tmp_path)


def test_connect_finds_the_node_as_the_command_line_does(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with folkmoot.start(tmp_path) as node:
        node.put("notes/a", {})
        monkeypatch.setenv("FOLKMOOT_DATA_DIR", str(tmp_path))
        assert folkmoot.connect().get("notes/a")
        create = [os.getenv("FOLKMOOT_PROGRAM", "folkmoot"), "token", "create", "reader", "--role=read"]
        monkeypatch.setenv("FOLKMOOT_CONNECT", string := subprocess.check_output(create, text=True))
        assert folkmoot.connect().get("notes/a")
        with pytest.raises(folkmoot.Refused, match="forbidden"):
            folkmoot.connect().put("notes/a", {})
        with pytest.raises(ValueError, match="damaged"):
            folkmoot.connect(string[:-9])


def test_writes_do_not_wait_for_a_node_that_has_died(tmp_path: Path) -> None:
    async def main() -> None:
        async with (blocking := folkmoot.start(tmp_path)) as node, asyncio.timeout(60):
            os.kill(node.pid, signal.SIGKILL)
            with pytest.raises(folkmoot.Unavailable):
                await node.put("notes/a", {})
            with pytest.raises(folkmoot.Unavailable):
                blocking.put("notes/a", {})

    asyncio.run(main())
