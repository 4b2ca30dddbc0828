"""Each limit ends its call, each failure is one of our errors, and a dropped object frees its files."""

import asyncio
import gc
import os
import signal
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from conftest import until
from test_connections import OK, node
from test_start import runs

import folkmoot
from folkmoot import nodes
from folkmoot.testing import Cluster

Call = Callable[[Any], Any]
WAITS: list[Call] = [
    lambda it: it.lock("l", wait=0.2).run(asyncio.sleep),
    lambda it: it.vms.hold("v", wait=0.2).run(asyncio.sleep),
    lambda it: it.queue("q").claim(wait=0.2),
    lambda it: it.tasks.result("t", wait=0.2),
    lambda it: it.cache("c").get_or_compute("k", int, wait=0.2),
]
CALLS: list[Call] = [
    lambda it: it.get("a/b"),
    lambda it: list(it.find("a")),
    lambda it: it.put("a/b", {}),
    lambda it: it.update("a/b", dict.clear),
    lambda it: it.nearest("a", [1]),
    lambda it: it.cache("c").get("k"),
    lambda it: it.queue("q").push(1),
]


def test_each_limit_ends_its_call_at_a_frozen_node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    # A call must wait neither for the usual check of a node, nor for a decision.
    monkeypatch.setattr(nodes, "PROBE_TIMEOUT", 600)
    monkeypatch.setattr(nodes, "DECISION_TIME", 600)

    async def wait(call: Call) -> None:
        client = folkmoot.AsyncClient(own.address, timeout=600)
        try:
            await call(client)
        finally:
            client._nodes.close()
            await client.close()

    with folkmoot.start(tmp_path) as own, ThreadPoolExecutor(32) as threads:
        patient, hasty = folkmoot.connect(own.address, timeout=600), folkmoot.connect(own.address, timeout=0.2)
        os.kill(own.pid, signal.SIGSTOP)
        try:
            calls = [threads.submit(call, client) for call in WAITS for client in (own, patient)]
            calls += [threads.submit(call, hasty) for call in CALLS]
            calls += [threads.submit(asyncio.run, wait(call)) for call in WAITS]
            calls += [threads.submit(folkmoot.start, tmp_path, wait=0.2)]
            errors = [it.exception(30) for it in calls]
        finally:
            os.kill(own.pid, signal.SIGCONT)
        assert all(isinstance(it, folkmoot.FolkmootError) for it in errors), errors
        until(lambda: not hasty.queued)
        assert own.get("a/b") is None, "a write that has failed as `Unavailable` is never sent"


def test_a_wait_and_a_subscription_leave_a_frozen_node() -> None:
    with Cluster(3) as cluster, ThreadPoolExecutor() as threads:
        ash, oak, _ = cluster.nodes
        with folkmoot.connect([ash.api, oak.api], timeout=600) as client:
            changes = client.subscribe("a")
            assert next(changes) == folkmoot.Synced()
            cluster.pause(ash)
            oak.put("a/b", {})
            assert isinstance(threads.submit(next, changes).result(60), folkmoot.Enter)
            assert client.lock("l", wait=0.2).run(int) == 1
            cluster.start(ash)


@pytest.mark.parametrize("answer", [b"HTTP/1.1 200 OK\r\n\r\n<html>", OK + b"\r\n{}", OK + b"\r\n[]", b"SSH-2.0\r\n"])
def test_the_answer_of_another_server_is_one_of_our_errors(answer: bytes) -> None:
    with node(answer) as url, ThreadPoolExecutor(16) as threads:
        client = folkmoot.connect(url, timeout=0.3)
        errors = [it.exception() for it in [threads.submit(call, client) for call in CALLS + WAITS]]
        client._inner()._nodes.close()
    assert all(isinstance(it, folkmoot.FolkmootError) for it in errors), errors


@pytest.mark.parametrize(
    "call, message",
    [
        (lambda it: it.lock("l", lease="30s"), "`lease` must be a number of seconds"),
        (lambda it: it.lock("l").run(int, wait=-1), "`wait` must be 0 or more seconds"),
        (lambda it: it.lock("l", timeout=1), "no argument `timeout`"),
        (lambda it: it.queue("q").claim(lease="30s"), "`lease` must be a number of seconds"),
        (lambda it: it.queue("q").work(id, lease=None), "`lease` must be a number of seconds"),
        (lambda it: it.queue("q").push(1, delay="1m"), "`delay` must be a number of seconds"),
        (lambda it: it.cache("c").put("k", 1, ttl=float("nan")), "`ttl` must be 0 or more seconds"),
        (lambda it: it.get(7), "`name` must be a str"),
        (lambda it: it.put("a/b", "text"), "`fields` must be a dict"),
        (lambda it: it.inbox("a", groups="b"), "`groups` must be a list"),
        (lambda _: folkmoot.connect("1", timeout="5s"), "`timeout` must be a number of seconds"),  # type: ignore
        (lambda _: folkmoot.start(os.devnull, wait="1m"), "`wait` must be a number of seconds"),  # type: ignore
    ],
)
def test_a_wrong_argument_is_named(call: Call, message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        call(folkmoot.connect("http://127.0.0.1:1"))


def test_dropped_objects_free_their_files(tmp_path: Path) -> None:
    async def use_async(address: str) -> None:
        await (client := folkmoot.AsyncClient(address)).put("a/b", {})
        await anext(client.subscribe("a"))

    def use() -> int:
        own = folkmoot.start(tmp_path)
        for client in (folkmoot.start(tmp_path), folkmoot.connect(own.address)):
            client.put("a/b", {})
            client.lock("l").run(int)
            next(client.subscribe("a"))
        asyncio.run(use_async(own.address))
        return own.pid

    def are_freed() -> bool:
        gc.collect()
        return set(os.listdir("/dev/fd")) <= before

    gc.collect()
    before, pid = set(os.listdir("/dev/fd")), use()
    until(lambda: are_freed() and not runs(pid))
