"""Tasks that say what they need, and the operation of a queue."""

import asyncio
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
from conftest import until

import folkmoot
from folkmoot import AsyncClient, LeaseEnded, Refused
from folkmoot.testing import Cluster

LONG = 3_600
GPU = {"gpus": 1}


@pytest.fixture
def name():
    return uuid.uuid4().hex


@pytest.fixture(scope="module")
def host():
    """A node whose host has three GPUs."""
    with Cluster(1) as cluster:
        [node] = cluster.nodes
        node.capacity.set(node.name, {"gpus": 3})
        node.workers.update(node.name, labels={"zone": "eu"})
        yield node


def test_a_plain_worker_fills_its_host(host, name):
    started, release = [], threading.Event()

    def handle(task):
        started.append(task.requires)
        release.wait()

    ids = [host.queue(name).push(n, needs=GPU, labels={"zone": "eu"}, worker=host.name) for n in range(5)]
    with ThreadPoolExecutor() as threads, folkmoot.connect(host.api) as client:
        try:
            threads.submit(client.queue(name).work, handle, lease=LONG)
            until(lambda: len(started) >= 3)
            assert host.queue(name).claim(wait=0) is None
            assert started == [{"needs": GPU, "labels": {"zone": "eu"}, "worker": host.name}] * 3
        finally:
            release.set()
        assert [host.tasks.wait(id)["attempt"] for id in ids] == [1] * 5


def test_tasks_without_needs_run_one_by_one_on_the_thread_of_the_caller(host, name):
    seen = []

    def handle(task):
        seen.append((task.queue, threading.current_thread()))
        if len(seen) == 2:
            raise KeyboardInterrupt

    host.queue(name).push(None)
    host.queue(f"{name}-2").push(None, priority=1)
    with pytest.raises(KeyboardInterrupt):
        host.queue(name).work(handle, other_queues=[f"{name}-2"], lease=LONG)
    assert seen == [(f"{name}-2", threading.current_thread()), (name, threading.current_thread())]


def test_a_cancelled_worker_gives_all_its_tasks_back(host, name):
    async def main():
        async with AsyncClient(host.api) as client:
            started = asyncio.Semaphore(0)

            async def handle(_):
                started.release()
                await asyncio.Event().wait()

            ids = [await client.queue(name).push(n) for n in range(3)]
            worker = asyncio.create_task(client.queue(name).work(handle, concurrency=2, lease=LONG))
            for _ in range(2):
                await started.acquire()
            worker.cancel()
            await asyncio.gather(worker, return_exceptions=True)
            return ids

    # A worker that stops waits only briefly for the answers of a slow node.
    ids, expected = asyncio.run(main()), [[], ["given_back"], ["given_back"]]
    until(lambda: sorted([it["outcome"] for it in host.tasks.get(id)["attempts"]] for id in ids) == expected)


def test_a_handler_that_exits_beside_others_ends_the_worker(host, name):
    def handle(_):
        raise SystemExit

    id = host.queue(name).push(None, needs=GPU)
    with pytest.raises(SystemExit):
        host.queue(name).work(handle, lease=LONG)
    until(lambda: host.tasks.get(id)["attempts"][0]["outcome"] == "given_back")


def heed(_):
    while True:
        folkmoot.check_lease()
        time.sleep(0.01)


@pytest.mark.parametrize("handle", [heed, lambda task: time.sleep(task.timeout + 0.1) or "late"])
def test_blocking_work_fails_at_its_time_limit(host, name, handle):
    id = host.queue(name).push(None, timeout=1, max_attempts=1)
    with ThreadPoolExecutor() as threads, folkmoot.connect(host.api) as client:
        threads.submit(client.queue(name).work, handle, lease=LONG)
        task = host.tasks.wait(id)
    assert (task["state"], task["timeout_ms"]) == ("failed", 1_000) and "time limit of 1.0 s" in task["error"]


def test_an_async_handler_is_cancelled_at_its_time_limit_and_the_task_is_retried(host, name):
    async def main():
        async with AsyncClient(host.api) as client:
            id = await client.queue(name).push(None, timeout=1, needs=GPU, max_attempts=2, backoff=0)
            worker = asyncio.create_task(client.queue(name).work(lambda _: asyncio.Event().wait(), lease=LONG))
            await client.tasks.wait(id)
        await worker
        return id

    # The entry of an attempt gets its error a moment after the voters have decided.
    id = asyncio.run(main())
    until(lambda: ["time limit" in it.get("error", "") for it in host.tasks.get(id)["attempts"]] == [True, True])


def test_a_worker_takes_nothing_while_a_handler_ignores_its_stop(host, name):
    release, must_stop, order = threading.Event(), threading.Event(), []

    def handle(task):
        if task.payload == "stubborn":
            with pytest.raises(LeaseEnded):
                heed(task)
            must_stop.set()
            release.wait()
        order.append(task.payload)

    host.queue(name).push("stubborn", needs=GPU, timeout=5, max_attempts=1)
    with ThreadPoolExecutor() as threads, folkmoot.connect(host.api) as client:
        try:
            threads.submit(client.queue(name).work, handle, lease=LONG)
            must_stop.wait()
            following = host.queue(name).push("next", needs=GPU)
            time.sleep(0.3)
        finally:
            release.set()
        host.tasks.result(following)
    assert order == ["stubborn", "next"]


def test_a_task_that_fits_no_worker_says_so(host, name):
    id = host.queue(name).push(None, needs={"gpus": 4})
    assert "gpus" in host.tasks.get(id)["unfit"]
    with pytest.raises(folkmoot.TimedOut, match="gpus"):
        host.tasks.result(id, wait=0)


def test_a_queue_is_paused_resumed_and_cancelled(host, name):
    queue = host.queue(name)
    queue.pause()
    queue.push(None, id=f"{name}-running")
    assert queue.claim(wait=0) is None
    queue.resume()
    assert queue.claim(lease=LONG)
    for number in range(300):
        queue.push(None, id=f"{name}-later-{number}", delay=30 * 86_400)
    assert queue.cancel(prefix=f"{name}-later") == {"cancelled": 300, "asked": 0}
    assert queue.cancel() == {"cancelled": 0, "asked": 1}


def test_a_task_is_claimed_by_its_id_if_it_fits_beside_the_reservations(host, name):
    def code_of(id, **options):
        with pytest.raises(Refused) as refusal:
            host.tasks.claim(id, **options)
        return refusal.value.code

    id = host.queue(name).push("mine", needs={"gpus": 2})
    host.capacity.place(host.name, "jobs/a b", {"gpus": 2})
    assert [it["thing"] for it in host.capacity.get(host.name)["placements"]] == ["jobs/a b"]
    assert code_of(id) == "no-room"
    host.capacity.release(host.name, "jobs/a b")
    task = host.tasks.claim(id, lease=LONG)
    assert (task.payload, task.renew(), task.attempt_id) == ("mine", False, host.tasks.get(id)["attempt_id"])
    task.complete(7)
    assert host.tasks.result(id) == 7
    assert code_of(host.queue(name).push(None, labels={"zone": "us"})) == "wrong-state"

    async def claim_what_is_still_queued():
        async with AsyncClient(host.api) as client:
            client.queue(name).push(None, id=name)
            return (await client.tasks.claim(name, lease=LONG)).id

    assert asyncio.run(claim_what_is_still_queued()) == name
    assert code_of(name, worker="other") == "held"


def test_a_worker_with_several_addresses_finds_the_node_of_its_host_also_in_a_partition():
    with Cluster(3) as cluster, ThreadPoolExecutor() as threads:
        other, _, home = cluster.nodes
        home.capacity.set(home.name, GPU)
        ids = [other.queue("q").push(n, needs=GPU, offline=True) for n in range(4)]
        cluster.settle(120)
        urls = [node.api for node in cluster.nodes]
        with folkmoot.connect(urls) as client:
            client.tasks.claim(ids[0], worker=home.name, lease=LONG).complete()
        with folkmoot.connect(urls) as client:
            client.queue("q").claim(worker=home.name, lease=LONG).complete()
        cluster.settle(120)
        with cluster.partition(home), folkmoot.connect(urls, stale_reads=True) as client:
            until(lambda: not home.request("GET", "/v1/voters")["quorum"])
            threads.submit(client.queue("q").work, lambda task: task.payload, worker=home.name, lease=LONG)
            assert [home.tasks.wait(id, wait=300)["state"] for id in ids] == ["done"] * 4
