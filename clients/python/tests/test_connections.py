"""The HTTP connections of a client, in both forms. The node is a fake."""

import asyncio
import gzip
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import pytest

import folkmoot
from folkmoot.connections import RUNNING_MAX

OK = b"HTTP/1.1 200 OK\r\ncontent-type: application/json\r\n"
PACKED = gzip.compress(b"[1]")
Ask = Callable[..., Any]


@contextmanager
def node(answer: bytes, heads: list[bytes] | None = None) -> Iterator[str]:
    """Sends `answer` on each connection, and closes it."""

    def serve() -> None:
        with suppress(OSError):
            while True:
                with server.accept()[0] as connection:
                    (heads if heads is not None else []).append(connection.recv(1 << 16))
                    connection.sendall(answer)

    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        yield f"http://127.0.0.1:{server.getsockname()[1]}"
        server.shutdown(socket.SHUT_RDWR)


@pytest.fixture(params=["blocking", "async"])
def ask(request: pytest.FixtureRequest) -> Ask:
    async def ask_async(url: str, *arguments: Any) -> Any:
        async with folkmoot.connect(url) as client:
            return await client.request(*arguments)

    def ask(url: str, *arguments: Any) -> Any:
        if request.param == "async":
            return asyncio.run(ask_async(url, *arguments))
        with folkmoot.connect(url) as client:
            return client.request(*arguments)

    return ask


@pytest.mark.parametrize(
    "answer",
    [
        OK + b"Content-Length: 3\r\n\r\n[1]",
        OK + b"transfer-encoding: chunked\r\n\r\n2\r\n[1\r\n1\r\n]\r\n0\r\n\r\n",
        OK + b"\r\n[1]",
        OK + b"content-encoding: gzip\r\ncontent-length: %d\r\n\r\n%b" % (len(PACKED), PACKED),
        b"HTTP/1.1 100 Continue\r\n\r\n" + OK + b"content-length: 3\r\n\r\n[1]",
    ],
)
def test_each_form_of_an_answer_is_read(ask: Ask, answer: bytes) -> None:
    with node(answer) as url:
        assert ask(url, "POST", "/x") == [1]


@pytest.mark.parametrize(
    "answer",
    [
        b"",
        OK,
        b"SSH-2.0\r\n",
        OK + b"content-length: 2\r\n\r\n1",
        OK + b"transfer-encoding: chunked\r\n\r\n1\r\n1\r\n",
        OK + b"content-encoding: gzip\r\ncontent-length: 3\r\n\r\n[1]",
    ],
)
def test_a_damaged_answer_leaves_the_outcome_unknown(ask: Ask, answer: bytes) -> None:
    with node(answer) as url, pytest.raises(folkmoot.OutcomeUnknown):
        ask(url, "POST", "/x")


def test_a_path_cannot_add_a_header(ask: Ask) -> None:
    heads = list[bytes]()
    with node(OK + b"content-length: 9\r\n\r\n", heads) as url:
        assert ask(f"{url}/proxy", "HEAD", "/ü b\r\nx: y") is None
    assert heads[0].startswith(b"HEAD /proxy/%C3%BC%20b%0D%0Ax:%20y HTTP/1.1\r\n")


def test_a_refusal_is_read_although_the_body_was_not(ask: Ask, nodes: list[str]) -> None:
    with pytest.raises(folkmoot.Refused, match="body-too-large"):
        ask(nodes[0], "PUT", "/v1/docs/large/a", {"text": "x" * (9 << 20)})


def test_concurrent_requests_share_a_limited_number_of_connections() -> None:
    async def main() -> None:
        writers, full = list[asyncio.StreamWriter](), asyncio.Event()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writers.append(writer)
            if len(writers) == RUNNING_MAX:
                full.set()
            while await reader.read(1 << 16):
                await full.wait()
                writer.write(OK + b"content-length: 1\r\n\r\n1")
            writer.close()

        async with await asyncio.start_server(serve, "127.0.0.1") as server, asyncio.timeout(20):
            async with folkmoot.connect(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}") as client:
                await asyncio.gather(*(client.request("GET", "/x") for _ in range(3 * RUNNING_MAX)))
        assert len(writers) == RUNNING_MAX

    asyncio.run(main())


def test_a_blocking_call_needs_no_other_thread(nodes: list[str]) -> None:
    script = """
import sys, threading, folkmoot
client = folkmoot.connect(sys.argv[1:])
client.put("alone/a", {"n": 1})
client.queue("alone").push(1)
print(client.get("alone/a").fields, len(list(client.find("alone"))), threading.active_count())
"""
    output = subprocess.check_output([sys.executable, "-c", script, *nodes], cwd=f"{folkmoot.__path__[0]}/..")
    assert output == b"{'n': 1} 1 1\n"


def test_the_timeout_of_a_signal_handler_reaches_the_caller() -> None:
    def end(*_: object) -> None:
        raise TimeoutError("of the caller")

    before = signal.signal(signal.SIGALRM, end)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(TimeoutError, match="of the caller"):
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        folkmoot.connect(f"http://127.0.0.1:{silent.getsockname()[1]}", timeout=20).get("a/b")
    signal.signal(signal.SIGALRM, before)


def test_a_close_ends_the_blocking_write_of_another_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("folkmoot.closing.CLOSE_WAIT", 0.1)
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(folkmoot.Unavailable, match="closed"):
        client = folkmoot.connect(f"http://127.0.0.1:{silent.getsockname()[1]}", timeout=600)
        threading.Timer(0.1, pytest.raises, [folkmoot.Unavailable, client.close]).start()
        client.put("a/b", {})


def test_a_second_event_loop_is_refused_before_anything_is_sent(nodes: list[str]) -> None:
    async def push() -> str:
        return await client.queue("loops").push(1)

    client = folkmoot.AsyncClient(nodes[0])
    asyncio.run(push())
    for call in (push, lambda: client.request("POST", "/v1/queues/loops", {"payload": 1})):
        with pytest.raises(RuntimeError, match="another event loop"):
            asyncio.run(call())
    asyncio.run(client.close())
    assert len(list(folkmoot.connect(nodes[0]).tasks.find(queue="loops"))) == 1


def test_a_connection_that_was_closed_while_the_loop_was_busy_is_not_used() -> None:
    def serve() -> None:
        for _ in range(2):
            with server.accept()[0] as connection:
                connection.recv(1 << 16)
                connection.sendall(OK + b"content-length: 1\r\n\r\n1")
                is_read.wait()
            is_closed.set()

    async def main() -> None:
        async with folkmoot.connect(f"http://127.0.0.1:{server.getsockname()[1]}") as client:
            await client.request("PUT", "/x")
            is_read.set()
            is_closed.wait()
            assert await client.request("PUT", "/x") == 1

    is_read, is_closed = threading.Event(), threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=serve, daemon=True).start()
        asyncio.run(main())


def test_a_write_that_no_queue_can_hold_is_too_large() -> None:
    with pytest.raises(folkmoot.Refused, match="body-too-large"):
        folkmoot.connect("http://127.0.0.1:1").put("a/b", {"text": "x" * (17 << 20)})
