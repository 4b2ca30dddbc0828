"""The life of a node that `start` runs."""

import asyncio
import json
import multiprocessing
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from conftest import until

import folkmoot

# Its forked child lives until the test closes stdin.
FORKING = """
import folkmoot, os, sys
node = folkmoot.start(sys.argv[1])
node.put("notes/a", {"n": 1})
if not os.fork():
    print(node.pid, flush=True)
    for _ in sys.stdin:
        print(node.get("notes/a").fields["n"], node.pid, flush=True)
    sys.exit()
os.wait()
"""
COUNTING = """
import folkmoot, sys
for _ in range(8):
    with folkmoot.start(sys.argv[1]) as node:
        node.patch("visits/all", [{"field": "n", "incr": 1}], upsert=True)
"""
WORKER = """
import folkmoot, sys
def handle(task):
    print(node.pid, flush=True)
    sys.stdin.readline()
    return "finished"
node = folkmoot.start(sys.argv[1])
node.queue("q").work(handle)
"""
# As in `gunicorn -k gevent --preload`, the patch comes after the import.
GREEN = """
import folkmoot, sys, gevent.monkey
gevent.monkey.patch_all()
node = folkmoot.start(sys.argv[1])
def visit(n):
    node.put(f"notes/{n}", {})
    with node.lock("l"):
        assert node.get(f"notes/{n}")
gevent.joinall([gevent.spawn(visit, n) for n in range(8)], raise_error=True)
assert not sys.modules["asyncio"]._get_running_loop()
node.close()
"""
WEB = """
import folkmoot, json, os
node = folkmoot.start("data")

def app(request, respond):
    node.patch("visits/all", [{"field": "n", "incr": 1}], upsert=True)
    respond("200 OK", [])
    return [json.dumps({"worker": os.getpid(), "node": node.pid, **node.get("visits/all").fields}).encode()]
"""


def python(*arguments: str | Path, **options: Any) -> "subprocess.Popen[bytes]":
    variables = os.environ | {"PYTHONPATH": os.pathsep.join([str(Path(folkmoot.__file__).parents[1]), *sys.path])}
    return subprocess.Popen([sys.executable, "-B", *arguments], env=variables, **options)


def ps(column: str, pid: int) -> str:
    return subprocess.run(["ps", "-ww", "-o", f"{column}=", "-p", str(pid)], capture_output=True, text=True).stdout


def runs(pid: int) -> bool:
    return ps("stat", pid).strip()[:1] not in ("", "Z")


def test_a_fork_keeps_the_node_of_its_killed_parent_only_once_it_uses_it(tmp_path: Path) -> None:
    with python("-c", FORKING, tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as parent:
        assert parent.stdin and parent.stdout
        first = int(parent.stdout.readline())
        parent.kill()
        until(lambda: not runs(first))
        parent.stdin.write(b"read\n")
        n, second = map(int, parent.stdout.readline().split())
        with folkmoot.start(tmp_path) as node:
            assert (n, node.pid) == (1, second)
        assert runs(second)
    until(lambda: not runs(second))


def test_programs_that_come_and_go_lose_no_write(tmp_path: Path) -> None:
    assert [it.wait() for it in [python("-c", COUNTING, tmp_path) for _ in range(4)]] == [0] * 4
    with folkmoot.start(tmp_path) as node:
        assert (visits := node.get("visits/all")) and visits.fields == {"n": 32}


def test_the_last_user_waits_for_the_end_of_the_node(tmp_path: Path) -> None:
    with folkmoot.start(tmp_path, name="ash") as first, folkmoot.start(tmp_path, name="ash") as second:
        first.close()
        second.put("notes/a", {})
    assert first.pid == second.pid and not (tmp_path / "api.sock").exists()
    # A special file would break a copy of the directory.
    assert [it for it in tmp_path.iterdir() if it.is_fifo()] == []


def test_users_share_and_revive_a_node_with_the_pipes_of_macos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("folkmoot.users.HAS_RICH_PIPES", False)
    with folkmoot.start(tmp_path) as first, folkmoot.start(tmp_path) as second:
        first.put("notes/a", {})
        os.kill(killed := second.pid, signal.SIGKILL)
        until(lambda: not runs(killed))
        assert first.get("notes/a") and second.get("notes/a") and first.pid == second.pid != killed
        first.close()
        assert second.get("notes/a") and second.pid == first.pid
    assert not runs(second.pid) and [it.name for it in tmp_path.glob("users.*")] == ["users.lock"]


@pytest.mark.parametrize("flags", [[], ["--preload"]])
def test_gunicorn_survives_the_loss_of_each_worker_and_its_node_ends_with_it(tmp_path: Path, flags: list[str]) -> None:
    def visit() -> int:
        (http := HTTPConnection("127.0.0.1", listener.getsockname()[1], timeout=60)).request("GET", "/")
        answers.append(json.load(http.getresponse()))
        return answers[-1]["worker"]

    def two_workers() -> list[int]:
        first = visit()
        # The other worker must answer while this one is frozen.
        os.kill(first, signal.SIGSTOP)
        second = visit()
        os.kill(first, signal.SIGCONT)
        return [first, second]

    (tmp_path / "web.py").write_text(WEB)
    answers = list[dict[str, int]]()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = ["-m", "gunicorn", "--workers=2", f"--bind=fd://{listener.fileno()}", *flags, "web:app"]
        master = python(*command, cwd=tmp_path, pass_fds=[listener.fileno()], start_new_session=True)
        try:
            for worker in two_workers():
                os.kill(worker, signal.SIGKILL)
                until(lambda: not runs(worker))
                two_workers()
        finally:
            os.killpg(master.pid, signal.SIGKILL)
            master.wait()
    assert [(it["n"], it["node"]) for it in answers] == [(n, answers[0]["node"]) for n in range(1, 7)]
    until(lambda: not runs(answers[0]["node"]))


@pytest.mark.parametrize("name", ["data", "too-long-for-a-socket" * 6])
def test_a_node_takes_another_port_if_its_own_is_taken(tmp_path: Path, name: str) -> None:
    with folkmoot.start(tmp_path / name) as node:
        node.put("notes/a", {})
    [address] = json.loads((tmp_path / name / "python.json").read_bytes())["listen"]
    with socket.create_server(("127.0.0.1", int(address.split(":")[1]))), folkmoot.start(tmp_path / name) as node:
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


def flags(node: folkmoot.Node) -> str:
    return ps("args", node.pid)


def test_a_node_that_joins_has_the_data_and_never_gets_a_vote(tmp_path: Path) -> None:
    with folkmoot.start(tmp_path / "a") as first:
        first.put("notes/a", {})
        with folkmoot.start(tmp_path / "b", first.invite()) as second, second.lock("a"):
            assert second.get("notes/a") and "--vote=off" in flags(second) and "fm1" not in flags(second)
        with folkmoot.start(tmp_path / "b") as again:
            assert again.id == second.id and "--vote=off" in flags(again)
            again.put("notes/b", {}, durability="replicas:2")
            again.leave()
        assert first.get("notes/b")


def test_the_own_user_needs_no_token_at_the_port_whatever_an_old_directory_remembers(tmp_path: Path) -> None:
    folkmoot.start(tmp_path).close()
    kept = tmp_path / "python.json"
    kept.write_text(json.dumps(json.loads(kept.read_text()) | {"trust_loopback": False}))
    with folkmoot.start(tmp_path) as node:
        node.put("notes/a", {"text": "mine"})
        assert node.invite().startswith("fm1")
        api = node.request("GET", "/v1/cluster")["members"][0]["api"]
        with folkmoot.connect(api) as client:
            assert client.get("notes/a").fields == {"text": "mine"}
    assert "trust_loopback" not in kept.read_text()


def test_only_the_last_node_that_leaves_warns_of_the_last_copy(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with folkmoot.start(tmp_path / "a") as first, folkmoot.start(tmp_path / "b", first.invite()) as second:
        second.leave()
        assert "last copy" not in caplog.text
        first.leave()
        assert f"{tmp_path / 'a'} may have the last copy" in caplog.text


@pytest.mark.parametrize("ephemeral", [True, False])
def test_a_node_can_join_as_an_ephemeral_member(tmp_path: Path, ephemeral: bool) -> None:
    with folkmoot.start(tmp_path / "a") as first:
        with folkmoot.start(tmp_path / "b", first.invite(), ephemeral=ephemeral) as second:
            assert ("--ephemeral" in flags(second)) == ephemeral


def test_a_failed_start_has_the_advice_of_the_node(tmp_path: Path) -> None:
    with pytest.raises(folkmoot.StartError, match="choose sled, redb or memory"):
        folkmoot.start(tmp_path, store="paper")
    with pytest.raises(folkmoot.StartError, match="similar argument exists: '--store'"):
        folkmoot.start(tmp_path, stor="sled")
    with pytest.raises(folkmoot.StartError, match="join string"):
        folkmoot.start(tmp_path, "fm1" + "a" * 200)
    with pytest.raises(folkmoot.StartError, match="not ready.*127.0.0.1"):
        folkmoot.start(tmp_path / "lonely", "127.0.0.1:1", wait=0.1)
    with folkmoot.start(tmp_path) as node, pytest.raises(folkmoot.StartError, match=f"`name`.*kill {node.pid}"):
        folkmoot.start(tmp_path, name="other")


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


def kill(node: folkmoot.Node, signal: int = signal.SIGKILL) -> None:
    os.kill(pid := node.pid, signal)
    until(lambda: not runs(pid))


@pytest.mark.parametrize("name", ["short", "too-long-for-a-socket" * 6])
def test_each_user_of_a_node_that_has_died_goes_on(tmp_path: Path, name: str) -> None:
    async def main() -> None:
        with folkmoot.start(tmp_path / name) as first:
            async with folkmoot.start(tmp_path / name) as second, asyncio.timeout(120):
                first.put("notes/a", {})
                kill(first)
                assert await second.get("notes/a")
                first.put("notes/b", {})
                assert first.pid == second.pid
                kill(first, signal.SIGTERM)
                assert isinstance(await anext(second.subscribe("notes")), folkmoot.Enter)
        assert not runs(second.pid)

    asyncio.run(main())


def test_a_read_outlives_a_node_that_closes_its_connections_before_its_socket(tmp_path: Path) -> None:
    def die() -> None:
        """A killed process closes its files one after the other."""
        with dying:
            for _ in range(2):
                with dying.accept()[0] as connection:
                    connection.recv(1 << 16)
        os.kill(pid, signal.SIGKILL)

    with folkmoot.start(tmp_path) as node:
        pid, path = node.pid, node.address.removeprefix("unix:")
        os.unlink(path)
        dying = socket.create_server(path, family=socket.AF_UNIX)
        threading.Thread(target=die, daemon=True).start()
        assert node.get("notes/a") is None and node.pid != pid


def test_a_child_that_is_forked_after_the_death_of_the_node_starts_it(tmp_path: Path) -> None:
    with folkmoot.start(tmp_path) as node:
        kill(node)
        # The parent has time to notice the death.
        time.sleep(0.5)
        child = multiprocessing.get_context("fork").Process(target=node.put, args=("notes/a", {}), daemon=True)
        child.start()
        until(lambda: child.exitcode is not None)
        assert node.get("notes/a")


def test_sigterm_for_the_worker_and_its_node_fails_no_task(tmp_path: Path) -> None:
    with python("-c", WORKER, tmp_path, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        with folkmoot.start(tmp_path) as web:
            id = web.queue("q").push(None)
            assert worker.stdout and int(worker.stdout.readline()) == web.pid
            worker.terminate()
            kill(web, signal.SIGTERM)
            worker.communicate(timeout=60)
            assert [web.tasks.get(id)[it] for it in ("state", "attempt", "result")] == ["done", 1, "finished"]


@pytest.mark.parametrize("cause", ["was deleted", "has left"])
def test_calls_do_not_wait_for_a_node_that_cannot_start_again(tmp_path: Path, cause: str) -> None:
    async def main() -> None:
        async with (blocking := folkmoot.start(tmp_path / "b", seed.invite())) as node, asyncio.timeout(60):
            if cause == "has left":
                folkmoot.start(tmp_path / "b").leave()
                until(lambda: not runs(node.pid))
            else:
                kill(blocking)
                shutil.rmtree(tmp_path / "b")
            with pytest.raises(folkmoot.Unavailable, match=f"the node has died.*{cause}"):
                await node.put("notes/a", {})
            with pytest.raises(folkmoot.Unavailable, match=f"the node has died.*{cause}"):
                blocking.put("notes/a", {})
        until(lambda: blocking._inner()._nodes.closed)

    with folkmoot.start(tmp_path / "a") as seed:
        asyncio.run(main())


def test_gevent_may_patch_after_the_import(tmp_path: Path) -> None:
    with python("-c", GREEN, tmp_path) as program:
        try:
            assert program.wait(60) == 0
        finally:
            program.kill()


def test_a_node_that_joins_through_a_file_does_not_vote_either(tmp_path: Path) -> None:
    with folkmoot.start(tmp_path / "a") as first:
        first.put("notes/a", {})
        (file := tmp_path / "join").touch(0o600)
        file.write_text(first.invite())
        with folkmoot.start(tmp_path / "b", join_file=file) as second:
            assert second.get("notes/a") and "--vote=off" in flags(second)


def test_the_id_follows_a_node_that_rejoins_after_it_was_forgotten(tmp_path: Path) -> None:
    brief: dict[str, Any] = {"ephemeral": True, "expire_after": "5s", "forget_after": "5s"}
    with folkmoot.start(tmp_path / "ash") as ash, folkmoot.start(tmp_path / "job", ash.invite(), **brief) as job:
        until(lambda: ash.get(f"members/{job.id}"))
        old = job.id
        os.kill(job.pid, signal.SIGSTOP)
        try:
            until(lambda: not ash.get(f"members/{old}"))
        finally:
            os.kill(job.pid, signal.SIGCONT)
        until(lambda: ash.get(f"members/{job.id}"))
        assert job.id != old


def test_a_variable_that_was_not_replaced_creates_no_directory(tmp_path: Path) -> None:
    with pytest.raises(folkmoot.StartError, match="was not replaced"):
        folkmoot.start(tmp_path / "$NAME")
    assert not list(tmp_path.iterdir())
