"""Drives one client through its adapter.

An adapter reads one JSON command from each line of stdin, until stdin ends. A command has a number `n` and a verb
`do`. The adapter starts the commands in order, without waiting for them. It prints one JSON object on each line:

    {"n": 1, "ok": VALUE}
    {"n": 1, "error": "refused", "code": "not-found", "detail": "…"}      also "unavailable", "untrusted",
                                                                          "outcome-unknown", "queue-full",
                                                                          "session-behind", "task-failed" and
                                                                          "lock-lost"
    {"n": 1, "event": "enter", "id": "a", "fields": {…}}                  any number of times, before the result

`open` makes the client for the following commands. Earlier clients keep running. adapter.py shows all verbs.
"""

import asyncio
import itertools
import json
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

from cluster import ENVIRONMENT, LIMIT, expect
from network import Network

Message = dict[str, Any]


class Driver:
    def __init__(self, name: str, network: Network) -> None:
        self.name, self.network = name, network
        self._numbers = itertools.count()
        self._results: dict[int, asyncio.Future[Message]] = {}
        self._listeners: dict[int, Callable[[Message], None]] = {}

    async def start(self, command: list[str], variables: dict[str, str]) -> None:
        self._adapter, pipe = (command, variables), asyncio.subprocess.PIPE
        self._process = await asyncio.create_subprocess_exec(
            *command, stdin=pipe, stdout=pipe, env=ENVIRONMENT | variables, limit=1 << 24
        )
        self._reader = asyncio.create_task(self._read())
        await self.network.up()

    async def stop(self) -> None:
        self._reader.cancel()
        if self._process.returncode is None:
            self._process.kill()
        await self._process.wait()

    @asynccontextmanager
    async def another(self) -> AsyncIterator["Driver"]:
        """A further process of the same adapter."""
        await (other := Driver(self.name, self.network)).start(*self._adapter)
        try:
            yield other
        finally:
            await other.stop()

    async def end_with(self, number: signal.Signals) -> int:
        self._process.send_signal(number)
        return await asyncio.wait_for(self._process.wait(), LIMIT)

    async def interrupt(self) -> None:
        """Cancels the running workers, in the usual way of the language."""
        if self.name == "blocking":
            self._process.send_signal(signal.SIGALRM)
        else:
            await self.ok("stop")

    def send(self, do: str, on_event: Callable[[Message], None] | None = None, **args: Any) -> asyncio.Future[Message]:
        n = next(self._numbers)
        self._results[n] = asyncio.get_running_loop().create_future()
        if on_event:
            self._listeners[n] = on_event
        assert self._process.stdin
        self._process.stdin.write(json.dumps({"n": n, "do": do, **args}).encode() + b"\n")
        return self._results[n]

    async def result(self, sent: asyncio.Future[Message]) -> Message:
        either: list[asyncio.Future[Any]] = [sent, self._reader]
        await asyncio.wait(either, timeout=LIMIT, return_when=asyncio.FIRST_COMPLETED)
        assert sent.done(), f"{self.name}: a command got no result. The adapter's exit code: {self._process.returncode}"
        return sent.result()

    async def ok(self, do: str, **args: Any) -> Any:
        result = await self.result(self.send(do, **args))
        assert "ok" in result, f"{self.name}: {do} {args} failed: {result}"
        return result["ok"]

    async def call(self, name: str, *arguments: Any, **options: Any) -> Any:
        """Calls a method such as `history.versions`. The sessions of the Rust client have no such methods."""
        part, method = name.split(".")
        return await self.ok("call", part=part, method=method, arguments=arguments, options=options)

    async def fails(self, error: str, do: str, **args: Any) -> Message:
        result = await self.result(self.send(do, **args))
        expect(result.get("code", result.get("error")), error, f"{self.name}: the error in {result}")
        return result

    def options(self, **given: Any) -> Message:
        """The options of a client."""
        usual = {"nodes": self.network.urls, "token": None, "ca_file": None, "queue_max": 1000, "timeout_ms": 45_000}
        waits = {"failover_wait_ms": 10 * LIMIT * 1000, "first_ms": 40, "max_ms": 400}
        return usual | waits | given

    async def open(self, **options: Any) -> None:
        await self.ok("open", **self.options(**options))

    async def _read(self) -> None:
        assert self._process.stdout
        async for line in self._process.stdout:
            # The Rust adapter is a test, so the test harness prints some lines too.
            if line.startswith(b"{"):
                message = json.loads(line)
                if "event" in message:
                    self._listeners[message["n"]](message)
                else:
                    self._results.pop(message["n"]).set_result(message)
