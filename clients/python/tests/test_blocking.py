"""The blocking client, and locks as blocks. The conformance script checks the rest."""

import asyncio
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from conftest import until

import folkmoot
from folkmoot.nodes import Nodes
from folkmoot.request import Answer

PACKAGE = f"{folkmoot.__path__[0]}/.."


@pytest.mark.parametrize("name", [name for name in folkmoot.__all__ if name.startswith("Async")])
def test_both_forms_have_the_same_methods(name: str) -> None:
    first, second = ({it for it in dir(getattr(folkmoot, form)) if it[0] != "_"} for form in (name, name[5:]))
    assert first == second


def test_it_works_inside_an_event_loop_as_in_a_notebook(nodes: list[str]) -> None:
    async def cell() -> None:
        with folkmoot.connect(nodes) as client:
            assert client.cache("cell").get_or_compute("k", threading.get_ident) == threading.get_ident()
            assert next(client.subscribe("cell")) == folkmoot.Synced()
            until(lambda: not client._inner()._nodes.connections.busy)

    asyncio.run(cell())


def test_a_lock_keeps_threads_apart(nodes: list[str]) -> None:
    def count(_: int) -> None:
        with lock:
            old = client.get("counted/a")
            client.put("counted/a", {"n": old.fields["n"] + 1 if old else 1})

    with folkmoot.connect(nodes) as client, ThreadPoolExecutor(4) as threads:
        lock = client.lock("threads")
        list(threads.map(count, range(8)))
        assert (counted := client.get("counted/a")) and counted.fields == {"n": 8}


@pytest.mark.parametrize("error", [ValueError, KeyboardInterrupt])
def test_an_error_releases_the_lock(nodes: list[str], error: type[BaseException]) -> None:
    def fail(token: int) -> None:
        with pytest.raises(folkmoot.Refused, match="held"), client.lock("error", wait=0):
            pass
        raise error

    with folkmoot.connect(nodes) as client:
        with pytest.raises(error), client.lock("error") as token:
            fail(token)
        with pytest.raises(error):
            client.lock("error", wait=0).run(fail)
        assert client.lock("error").run(int, wait=0) > token


def test_a_block_learns_that_its_lock_is_lost(nodes: list[str]) -> None:
    with folkmoot.connect(nodes) as client, pytest.raises(folkmoot.LockLost), client.lock("lost", lease=3) as token:
        folkmoot.check_lease()
        client.request("DELETE", "/v1/locks/lost", {"token": token})
        with pytest.raises(folkmoot.LeaseEnded):
            until(folkmoot.check_lease)


def test_an_async_block_is_cancelled_by_a_lost_lock_and_releases_after_a_cancel(nodes: list[str]) -> None:
    async def main() -> None:
        async with folkmoot.connect(nodes) as client, asyncio.timeout(60):
            with pytest.raises(folkmoot.LockLost):
                async with client.lock("async", lease=3) as token:
                    await client.request("DELETE", "/v1/locks/async", {"token": token})
                    await asyncio.Event().wait()
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(None) as limit, client.lock("async"):
                    limit.reschedule(0)
                    await asyncio.Event().wait()
            async with client.lock("async", wait=0):
                folkmoot.check_lease()
                with pytest.raises(folkmoot.Refused, match="held"):
                    await client.lock("async", wait=0).__aenter__()

    asyncio.run(main())


def test_a_thread_resolves_host_names_after_the_main_thread_has_ended(nodes: list[str]) -> None:
    script = """
import sys, threading, folkmoot
client = folkmoot.connect(sys.argv[1])
threading.Thread(target=lambda: threading.main_thread().join() or print(client.get("late/a"))).start()
"""
    command = [sys.executable, "-c", script, nodes[0].replace("127.0.0.1", "localhost")]
    assert subprocess.check_output(command, cwd=PACKAGE, timeout=60) == b"None\n"


@pytest.mark.parametrize("threads", [0, 2])
def test_a_signal_handler_can_use_the_client_at_any_moment(nodes: list[str], threads: int) -> None:
    script = """
import folkmoot, random, signal, sys, threading
client, name, counted, signals = folkmoot.connect(sys.argv[1]), f"signalled/{sys.argv[2]}", [], 0
def count(*_):
    counted.append(client.patch(name, [{"field": "n", "incr": 1}], upsert=True, durability="memory"))
def handle(*_):
    global signals
    [count, client.flush, count, lambda: client.lock(name).run(count)][signals % 4]()
    if (signals := signals + 1) < 150:
        signal.setitimer(signal.ITIMER_REAL, random.uniform(0.0001, 0.004))
def repeat():
    while signals < 150:
        count()
others = [threading.Thread(target=repeat) for _ in range(int(sys.argv[2]))]
[it.start() for it in others]
signal.signal(signal.SIGALRM, handle)
handle()
repeat()
[it.join() for it in others]
assert client.get(name).fields == {"n": len(counted)}
"""
    subprocess.check_call([sys.executable, "-c", script, nodes[0], str(threads)], cwd=PACKAGE, timeout=120)


def test_a_late_refusal_of_an_interrupted_write_does_not_harm_the_next(
    nodes: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    send, is_sending, is_refused = Nodes.send, threading.Event(), threading.Event()

    def count() -> None:
        client.patch("overtaken/a", [{"field": "n", "incr": 1}], upsert=True)

    async def interrupted(*arguments: Any) -> Answer:
        # A signal handler writes, so the sender takes over this write. Then another thread starts a write.
        monkeypatch.setattr(Nodes, "send", send)
        count()
        monkeypatch.setattr(Nodes, "send", delayed)
        other.start()
        assert is_sending.wait(60)
        return await send(*arguments)

    async def delayed(*arguments: Any) -> Answer:
        monkeypatch.setattr(Nodes, "send", send)
        answer = await send(*arguments)
        is_sending.set()
        assert is_refused.wait(60)
        return answer

    monkeypatch.setattr("folkmoot.writes.SILENCE_MAX", 600)
    with folkmoot.connect(nodes[0]) as client:
        other = threading.Thread(target=count)
        count()
        monkeypatch.setattr(Nodes, "send", interrupted)
        count()
        is_refused.set()
        other.join()
        count()
        assert [it.fields for it in client.find("overtaken")] == [{"n": 5}]


def test_a_nested_lock_does_not_wait_for_itself(nodes: list[str]) -> None:
    async def main() -> None:
        async with folkmoot.connect(nodes) as client, client.lock("nested"), asyncio.timeout(60):
            with pytest.raises(RuntimeError, match="already"):
                await client.lock("nested").run(asyncio.sleep)

    asyncio.run(main())
    with folkmoot.connect(nodes) as client, client.lock("nested"), client.lock("between"):
        for inner in (client, folkmoot.connect(nodes)):
            with pytest.raises(RuntimeError, match="already"), inner.lock("nested"):
                pass


def test_threads_wait_for_room_in_the_queue(nodes: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("folkmoot.writes.BYTES_MAX", 2_500)
    with folkmoot.connect(nodes) as client, ThreadPoolExecutor(16) as threads:
        list(threads.map(lambda n: client.put(f"roomy/{n}", {"text": "x" * 1_000}), range(64)))
        assert len(list(client.find("roomy"))) == 64


def test_a_block_can_end_on_another_thread(nodes: list[str]) -> None:
    with folkmoot.connect(nodes) as client, ThreadPoolExecutor() as threads:
        token = threads.submit((lock := client.lock("moved")).__enter__).result()
        lock.__exit__(None, None, None)
        assert lock.run(int, wait=0) > token
