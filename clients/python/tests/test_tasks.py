"""Workers of a queue."""

import asyncio
import functools
import inspect
import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest

import folkmoot
from folkmoot import AsyncClient, AsyncTask, Refused
from folkmoot.nodes import Nodes
from folkmoot.request import Answer, Request


def test_idle_workers_leave_connections_for_other_requests(nodes: list[str]) -> None:
    async def main() -> None:
        # An idle worker waits for 30 s at the node.
        async with AsyncClient(nodes) as client, asyncio.timeout(20):
            await client.queue("busy").push(1)
            task = await client.queue("busy").claim()
            assert task
            idle = [asyncio.create_task(client.queue("idle").claim()) for _ in range(110)]
            # The first turn of the event loop sends the claims. The next request then queues behind them.
            await asyncio.sleep(0)
            await task.complete()
            await client.put("reports/1", {})
            for claim in idle:
                claim.cancel()
            await asyncio.gather(*idle, return_exceptions=True)

    asyncio.run(main())


def test_a_cancelled_worker_keeps_its_task_during_the_cleanup(nodes: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes) as client, asyncio.timeout(30):
            queue, started, stolen = client.queue("cleaned"), asyncio.Event(), list[AsyncTask | None]()

            async def handle(_: AsyncTask) -> None:
                try:
                    started.set()
                    await asyncio.Event().wait()
                finally:
                    stolen.append(await queue.claim(wait=8))

            await queue.push(1)
            worker = asyncio.create_task(queue.work(handle, lease=4))
            await started.wait()
            worker.cancel()
            await asyncio.wait([worker])
            assert stolen == [None]

    asyncio.run(main())


def test_a_failure_is_reported_without_a_lone_surrogate(nodes: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes) as client, asyncio.timeout(20):
            await client.queue("failing").push(1)
            task = await client.queue("failing").claim()
            assert task
            await task.fail("no file \udcff")

    asyncio.run(main())


def test_a_long_error_keeps_its_start_and_its_end(nodes: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes) as client, asyncio.timeout(20):
            await client.queue("tracing").push(1)
            task = await client.queue("tracing").claim()
            assert task
            await task.fail(f"Traceback\n{'😀' * 5_000}\nKeyError: 7", retry=False)
            failed = await client.tasks.get(task.id)
            assert failed
            for error in (failed["error"], failed["attempts"][0]["error"]):
                assert error.startswith("Traceback\n😀") and error.endswith("😀\nKeyError: 7")

    asyncio.run(main())


def test_a_worker_is_listed_and_follows_the_drain_of_its_host(
    nodes: list[str], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(socket, "gethostname", lambda: "yew")

    async def main() -> None:
        async with AsyncClient(nodes[:1]) as client, asyncio.timeout(20):
            queue = client.queue("drained")
            await client.put("workers/yew", {"status": "draining"})
            await queue.push(1)
            assert [await queue.claim(wait=0), await queue.claim(wait=0)] == [None, None]
            assert caplog.text.count("folkmoot worker drain yew --undo") == 1
            assert await client.get(f"workers/yew-{os.getpid()}")
            await client.put("workers/yew", {"status": "active"})
            assert await queue.claim(wait=5)

    asyncio.run(main())


class Unprintable(Exception):
    def __repr__(self) -> str:
        raise ValueError


def outcome(nodes: list[str], handler: Callable[..., Any], blocks: bool) -> tuple[str, int]:
    """Runs one task with two attempts, and returns its last state and its attempts."""
    client, name = folkmoot.connect(nodes[0]), uuid.uuid4().hex
    id = client.queue(name).push(None, max_attempts=2, backoff=0.001)

    async def handle(task: AsyncTask) -> Any:
        return await result if inspect.isawaitable(result := handler(task)) else result

    async def work() -> None:
        async with AsyncClient(nodes[0]) as other:
            worker = asyncio.create_task(other.queue(name).work(handle))
            await other.tasks.result(id, wait=60)
        await worker

    with client, ThreadPoolExecutor() as threads:
        with suppress(folkmoot.TaskFailed):
            if blocks:
                threads.submit(client.queue(name).work, handler)
                client.tasks.result(id, wait=60)
            else:
                asyncio.run(work())
        task = client.tasks.get(id)
        client.close()
    return task["state"], task["attempt"]


def throw(error: BaseException) -> None:
    raise error


@pytest.mark.parametrize("blocks", [False, True])
@pytest.mark.parametrize(
    "handler, expected",
    [
        (lambda _: None, ("done", 1)),
        (lambda _: throw(Unprintable()), ("failed", 2)),
        (lambda _: throw(TypeError()), ("failed", 2)),
        (lambda _: {1}, ("failed", 1)),
        (lambda _: functools.reduce(lambda inner, _: [inner], range(100_000), list[Any]()), ("failed", 1)),
        (lambda _: "\udcff", ("failed", 1)),
        (lambda task: task.fail("hopeless", retry=False), ("failed", 1)),
    ],
)
def test_only_work_that_may_succeed_runs_again(
    nodes: list[str], handler: Callable[..., Any], expected: tuple[str, int], blocks: bool
) -> None:
    assert outcome(nodes, handler, blocks) == expected


def test_a_handler_of_the_wrong_kind_fails_no_task(nodes: list[str]) -> None:
    async def handle(_: object) -> None:
        pass

    async def work(handler: Any) -> None:
        async with AsyncClient(nodes[0]) as other:
            await other.queue("wrong").work(handler)

    with folkmoot.connect(nodes[0]) as client:
        id = client.queue("wrong").push(None, max_attempts=1)
        with pytest.raises(TypeError, match="plain function"):
            client.queue("wrong").work(handle)
        with pytest.raises(TypeError, match="only argument"):
            asyncio.run(work(lambda: None))
        with pytest.raises(TimeoutError, match="pending"):
            client.tasks.result(id, wait=0)
        with pytest.raises(TypeError, match="async def"):
            asyncio.run(work(lambda _: "ran"))
        assert client.tasks.result(id, wait=0) == "ran"


def test_a_blocking_handler_that_never_learns_of_a_stop_completes_its_task(nodes: list[str]) -> None:
    worker = folkmoot.connect(nodes[0])
    id = worker.queue("unaware").push(None)
    worker.queue("unaware").work(lambda _: worker.close())
    with folkmoot.connect(nodes[0]) as client:
        assert client.tasks.get(id)["state"] == "done"


@pytest.mark.parametrize("kind", ["lock", "claim", "cache"])
def test_a_cancel_at_any_step_leaves_nothing_held(nodes: list[str], kind: str) -> None:
    """Cancels the call in each turn of the event loop, until a call ends by itself."""

    async def compute(*_: object) -> None:
        raise LookupError

    async def call(client: AsyncClient, name: str) -> Any:
        with suppress(LookupError):
            if kind == "claim":
                return await client.queue(name).claim(lease=600, wait=0)
            if kind == "cache":
                await client.cache(name).get_or_compute("k", compute)
            async with client.lock(name, lease=600):
                pass

    async def main() -> None:
        async with AsyncClient(nodes[0]) as observer, asyncio.timeout(120):
            for turns in itertools.count():
                id = await observer.queue(name := f"stepped-{kind}-{turns}").push(None)
                async with AsyncClient(nodes[0]) as client:
                    calling = asyncio.create_task(call(client, name))
                    for _ in range(turns):
                        await asyncio.sleep(0)
                        time.sleep(0.003)
                    if not calling.cancel():
                        return
                    await asyncio.wait([calling])
                task = await observer.tasks.get(id)
                assert (task["state"], task["attempt"]) == ("pending", 0)
                assert (await observer.request("GET", f"/v1/locks/{name}"))["holder"] is None
                lookup = {"key": "k", "lease_ms": 100, "wait_ms": 0}
                assert (await observer.request("POST", f"/v1/cache/{name}/lookup", lookup))["state"] == "fill"

    asyncio.run(main())


def test_a_node_answers_a_withdrawn_request_without_a_grant(nodes: list[str]) -> None:
    bodies: dict[str, dict[str, Any]] = {
        "/v1/locks/withdrawn": {"holder": "ada"},
        "/v1/queues/withdrawn/claim": {"worker": "ada"},
        "/v1/cache/withdrawn/lookup": {"key": "k"},
    }

    async def main() -> None:
        # Each request would wait for 30 s.
        async with AsyncClient(nodes[0]) as client, asyncio.timeout(25):
            answers = list[Any]()
            for path, body in bodies.items():
                await client.request("POST", path, body := {**body, "lease_ms": 60_000})
                asking = client.request("POST", path, {**body, "wait_ms": 30_000}, headers={"folkmoot-wait": "mine"})
                waiting = asyncio.gather(asking, return_exceptions=True)
                await client.request("DELETE", "/v1/waits/other")
                assert not (await asyncio.wait([waiting], timeout=0.1))[0]
                while not waiting.done():
                    await client.request("DELETE", "/v1/waits/mine")
                answers += waiting.result()
            assert getattr(answers[0], "code") == "held" and answers[1:] == [{"task": None}, {"state": "busy"}]
            assert (await client.request("GET", "/v1/locks/withdrawn"))["waiting"] == []

    asyncio.run(main())


@pytest.mark.parametrize("by_hand", [False, True])
def test_a_task_is_done_only_after_its_queued_writes(nodes: list[str], by_hand: bool) -> None:
    async def main() -> None:
        async with AsyncClient(nodes[0]) as client, asyncio.timeout(60):

            async def handle(task: AsyncTask) -> None:
                for _ in range(100):
                    client.patch(f"counts/{name}", [{"field": "n", "incr": 1}], upsert=True)
                if by_hand:
                    await task.complete()

            id = await client.queue(name := f"counted-{by_hand}").push(None)
            worker = asyncio.create_task(client.queue(name).work(handle))
            await client.tasks.result(id)
            assert (count := await client.get(f"counts/{name}")) and count.fields == {"n": 100}
        await worker

    asyncio.run(main())


def terminated(script: str, url: str, queue: str) -> tuple[dict[str, Any], str]:
    """Runs a worker that sends itself SIGTERM. Returns its task and its log."""
    with folkmoot.connect(url) as client:
        id = client.queue(queue).push(None)
        script = f"import asyncio, folkmoot, os, sys, threading, time{script}"
        command = [sys.executable, "-B", "-c", script, url, queue]
        worker = subprocess.run(command, cwd=f"{folkmoot.__path__[0]}/..", capture_output=True, text=True, timeout=60)
        assert worker.returncode == -signal.SIGTERM, worker.stderr
        return client.tasks.get(id), worker.stderr


def test_a_worker_that_stops_before_its_writes_are_sent_gives_the_task_back(nodes: list[str]) -> None:
    script = """
folkmoot.writes.Writes._send = lambda *_: asyncio.Event().wait()
async def handle(task):
    os.kill(os.getpid(), 15)
    client.put("stuck/a", {})
    return 1
client = folkmoot.AsyncClient(sys.argv[1])
asyncio.run(client.queue(sys.argv[2]).work(handle))
"""
    task, log = terminated(script, nodes[0], "stuck")
    assert (task["state"], task["attempt"]) == ("pending", 0) and "1 writes are still queued" in log


def test_an_idle_worker_on_the_main_thread_leaves_the_others_their_time(nodes: list[str]) -> None:
    script = """
def handle(task):
    while len(folkmoot.signals._listeners) < 2:
        time.sleep(0.01)
    os.kill(os.getpid(), 15)
    time.sleep(1)
    folkmoot.check_lease()
with folkmoot.connect(sys.argv[1]) as client:
    threading.Thread(target=client.queue(sys.argv[2]).work, args=[handle]).start()
    client.queue("empty").work(handle)
"""
    assert terminated(script, nodes[0], "threaded")[0]["state"] == "done"


def test_workers_are_found_by_the_labels_that_they_registered(nodes: list[str]) -> None:
    with folkmoot.connect(nodes[0]) as client:
        client.workers.register("near", labels=(labels := {"zone": "eu", "disk": "ssd"}))
        client.workers.register("far", labels={"zone": "us", "disk": "ssd"})
        assert [it["id"] for it in client.workers.find(labels=labels)] == ["near"]


@pytest.mark.parametrize("command", ["kill $PPID $$", "(sleep 0.1; kill $PPID) & kill $$"])
def test_a_signal_that_also_ends_the_subprocess_fails_no_attempt(nodes: list[str], command: str) -> None:
    script = f"""
import subprocess
folkmoot.connect(sys.argv[1]).queue(sys.argv[2]).work(lambda _: subprocess.check_call({command!r}, shell=True))
"""
    task, _ = terminated(script, nodes[0], uuid.uuid4().hex)
    assert (task["state"], task["attempt"]) == ("pending", 0)


def test_waits_share_their_requests_also_for_tasks_that_come_later(nodes: list[str], requests: list[str]) -> None:
    async def main() -> None:
        async with AsyncClient(nodes[0]) as client, asyncio.timeout(60):
            waits = [asyncio.create_task(client.tasks.result(f"later-{n}")) for n in range(1_000)]
            assert not (await asyncio.wait(waits, timeout=1))[0]
            # Two groups each send a short request and a long one.
            assert len(requests) <= 4
            await client.request("POST", "/v1/tasks/later-7", {"payload": None})
            await client.tasks.cancel("later-7")
            with pytest.raises(folkmoot.TaskFailed):
                await waits.pop(7)
            assert all([it.cancel() for it in waits])
            with pytest.raises(folkmoot.TimedOut, match="the id may be wrong"):
                await client.tasks.result("never", wait=0.1)

    asyncio.run(main())


def test_a_progress_report_has_the_token_and_survives_a_lost_task(monkeypatch: pytest.MonkeyPatch) -> None:
    sent = list[int | None]()

    async def send(_nodes: Nodes, _node: int, request: Request, *_: object, **_options: object) -> Answer:
        if request.path.endswith("/progress"):
            sent.append(json.loads(request.body).get("token"))
            raise Refused(409, {"type": "urn:folkmoot:problem:not-holder"})
        return Answer({"token": 7, "task": {"id": "t", "payload": None, "attempt": 1}}, {})

    async def main() -> None:
        async with AsyncClient("http://127.0.0.1:1") as client:
            assert (task := await client.queue("q").claim())
            await task.progress(1)

    monkeypatch.setattr(Nodes, "send", send)
    asyncio.run(main())
    assert sent == [7]


def test_a_task_with_an_id_of_its_own_is_pushed_only_once(nodes: list[str]) -> None:
    with folkmoot.connect(nodes[0]) as client:
        assert client.queue("invoices").push(1, id="invoice-7") == "invoice-7"
        with pytest.raises(Refused, match="precondition-failed"):
            client.queue("invoices").push(2, id="invoice-7")
        task = client.queue("invoices").claim()
        assert task and (task.id, task.payload) == ("invoice-7", 1)
