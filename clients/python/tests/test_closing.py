"""The queued writes at the end of a client, of an event loop and of a program."""

import asyncio
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from conftest import until

import folkmoot
from folkmoot import AsyncClient, OutcomeUnknown, Unavailable


@pytest.fixture
def down() -> Iterator[str]:
    """The URL of a port on which nobody answers."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        yield f"http://127.0.0.1:{silent.getsockname()[1]}"


def fields_of(url: str, name: str) -> object:
    with folkmoot.connect(url) as client:
        return (document := client.get(name)) and document.fields


def test_close_sends_writes_and_updates_and_refuses_new_ones(nodes: list[str]) -> None:
    async def main() -> None:
        client = AsyncClient(nodes[0])
        client.put("closing/all", {"text": "a"})
        client.update("closing/all", lambda it: it.update(text=it["text"] + "b"))
        for _ in range(300):
            client.incr("closing/all", "n")
        closing = asyncio.create_task(client.close())
        await asyncio.sleep(0)
        with pytest.raises(Unavailable, match="closed"):
            client.delete("closing/all")
        await closing

    asyncio.run(main())
    assert fields_of(nodes[0], "closing/all") == {"text": "ab", "n": 300}


def test_close_counts_the_writes_that_it_could_not_send(down: str) -> None:
    async def main() -> None:
        client = AsyncClient(down, timeout=0.2)
        writes = [client.put("a/1", {}), client.update("a/1", print), client.delete("a/1")]
        with pytest.raises(Unavailable, match=r"3 not sent, 0 with an unknown outcome.*`flush`"):
            await client.close()
        assert all(isinstance(it, Unavailable) for it in await asyncio.gather(*writes, return_exceptions=True))
        await client.close()

    asyncio.run(main())


def test_close_tells_of_a_write_that_a_node_may_have() -> None:
    async def main() -> None:
        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if (await reader.readuntil(b"\r\n\r\n")).startswith(b"GET"):
                writer.write(b'HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n\r\n{"ticket":"t"}')
            else:
                received.set()
                await reader.read()
            writer.close()

        received = asyncio.Event()
        async with await asyncio.start_server(serve, "127.0.0.1") as server:
            url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            client = AsyncClient(url, timeout=2, failover_wait=3_600)
            writes = [client.put("a/1", {}), client.put("a/2", {})]
            await received.wait()
            with pytest.raises(OutcomeUnknown, match="1 not sent, 1 with an unknown outcome"):
                await client.close()
            await asyncio.gather(*writes, return_exceptions=True)

    asyncio.run(main())


def test_a_block_that_fails_sends_its_writes_and_keeps_its_exception(
    nodes: list[str], down: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail(url: str, timeout: float) -> None:
        async with AsyncClient(url, timeout=timeout) as client:
            client.put("closing/failed", {"n": 1}).add_done_callback(asyncio.Future.exception)
            raise LookupError

    for url, timeout in (nodes[0], 45), (down, 0.2):
        with pytest.raises(LookupError):
            asyncio.run(fail(url, timeout))
    assert fields_of(nodes[0], "closing/failed") == {"n": 1}
    assert caplog.text.count("1 not sent") == 1


def test_a_blocking_client_counts_the_write_of_another_thread(down: str) -> None:
    client = folkmoot.connect(down, timeout=0.2, write_wait=600)
    writer = threading.Thread(target=lambda: pytest.raises(Unavailable, client.put, "a/1", {}))
    with pytest.raises(Unavailable, match="1 not sent"), client:
        writer.start()
        until(lambda: client.queued)
    writer.join()


def test_a_blocking_client_counts_a_write_that_waits_for_room(down: str) -> None:
    client = folkmoot.connect(down, timeout=0.2, write_wait=600)
    large = {"text": "x" * (6 << 20)}
    with pytest.raises(Unavailable, match="3 not sent"), ThreadPoolExecutor() as threads, client:
        writes = [threads.submit(client.put, f"a/{n}", large) for n in (1, 2)]
        until(lambda: len(client._inner()._writes._backlog) == 2)
        writes.append(threads.submit(client.put, "a/3", large))
        until(lambda: client.queued == 3)
    assert all(isinstance(write.exception(), Unavailable) for write in writes)


def test_the_node_of_start_gets_the_queued_writes_before_it_stops(tmp_path: Path) -> None:
    async def main() -> None:
        async with folkmoot.start(tmp_path) as node:
            for _ in range(100):
                node.incr("closing/node", "n")
            await node.close()

    asyncio.run(main())
    with folkmoot.start(tmp_path) as node:
        assert [it.fields for it in node.find("closing")] == [{"n": 100}]


@pytest.mark.parametrize("run", ["asyncio.run", "asyncio.new_event_loop().run_until_complete"])
def test_a_program_that_drops_its_client_and_ends_sends_its_writes(nodes: list[str], run: str) -> None:
    name = f"closing/{len(run)}"
    program = f"""if True:
        import asyncio, folkmoot
        async def main():
            client = folkmoot.AsyncClient("{nodes[0]}")
            for _ in range(100):
                client.incr("{name}", "n")
            client.update("{name}", lambda it: it.update(seen=it["n"]))
            client.incr("{name}", "n")
        {run}(main())
    """
    assert subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=True).stderr == ""
    assert fields_of(nodes[0], name) == {"n": 101, "seen": 100}
