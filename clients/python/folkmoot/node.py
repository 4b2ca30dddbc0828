"""A node that belongs to the programs that use its directory."""

import asyncio
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from .blocking import Client
from .client import AsyncClient
from .errors import FolkmootError, Refused, StartError, Unavailable
from .process import LEFT_FILE, Process, Setting
from .runner import PerProcess, blocking, loop
from .target import Target

Clients = list[tuple[AsyncClient, asyncio.AbstractEventLoop]]


def start(
    data_dir: str | os.PathLike[str], join: str | Sequence[str] | None = None, *, wait: float = 60, **settings: Setting
) -> "Node":
    """Starts a node, and returns its client. Use it as it is, with `with`, or with `async with`.

    Processes that start the same directory share one node, which ends with the last of them. This call blocks until the
    node is ready, or raises `StartError`.

    Args:
        data_dir: The directory of the node. With a new one, the node creates a cluster or joins one.
        join: The result of `invite` at a member. A node that joins does not vote, unless you pass `vote=True`.
        wait: The seconds to wait until a new member has the data of its cluster. With 0, reads can miss data at first.
        settings: The settings of `folkmoot run`, such as `name="ash"` or `listen="0.0.0.0:7118"`.
    """
    joins = [it.strip() for it in ([join] if isinstance(join, str) else join or [])]
    if not all(joins):
        raise StartError("`join` is empty: pass a join string, or None to create a new cluster")
    node = Node(process := Process(Path(data_dir).expanduser().absolute(), joins, settings))
    try:
        if wait:
            _await_ready(node, process, wait)
    except BaseException:
        node.close()
        raise
    return node


class _Attributes:
    _process: Process

    @property
    def id(self) -> str:
        """The id of the node in its cluster."""
        return self._process.id

    @property
    def address(self) -> str:
        """Other programs of this user can pass it to `connect`, or to `folkmoot --api`."""
        return self._process.address

    @property
    def pid(self) -> int:
        """The id of the node's process."""
        return self._process.pid


class AsyncNode(AsyncClient, _Attributes):
    """The result of `async with start(…)`. It has the attributes and methods of `Node`."""

    def __init__(self, process: Process, clients: Clients) -> None:
        super().__init__(Target([process.address], own=process))
        self._process, self._clients = process, clients

    async def invite(self) -> str:
        """The join string for another node. It contains the cluster key, so keep it secret."""
        return str((await self.request("GET", "/v1/invite"))["join"])

    async def leave(self) -> None:
        """Leaves the cluster forever, and stops the node. Call this before you delete the data directory."""
        await self.flush()
        # The node stops at once, and no other user must start it again.
        (mark := self._process.directory / LEFT_FILE).touch()
        try:
            await self.request("POST", "/v1/leave")
        except (Refused, Unavailable):
            mark.unlink(missing_ok=True)
            raise
        await self.close()

    async def _close(self) -> None:
        """Also closes the other form of this client, and stops the node if it has no other users."""
        await super()._close()
        for client, its_loop in self._clients:
            # The loop may be closed.
            with suppress(RuntimeError):
                its_loop.call_soon_threadsafe(_close, client)
        # After the main thread has ended, Python starts no more work on threads. The node then stops at the exit.
        with suppress(RuntimeError):
            await asyncio.to_thread(self._process.stop)


class Node(Client, _Attributes):
    """A running node, and its client. `start` returns one."""

    def __init__(self, process: Process) -> None:
        self._process, self._clients = process, PerProcess(self._use)
        self._open(lambda: self._new_client(loop()))

    invite = blocking(AsyncNode.invite)
    leave = blocking(AsyncNode.leave)

    async def __aenter__(self) -> AsyncNode:
        return self._enter(self._new_client(asyncio.get_running_loop()))

    def _new_client(self, its_loop: asyncio.AbstractEventLoop) -> AsyncNode:
        clients = self._clients()
        clients.append((client := AsyncNode(self._process, clients), its_loop))
        return client

    def _use(self) -> Clients:
        """Runs once in each process."""
        self._process.use()
        return []


def _close(client: AsyncClient) -> None:
    if not client._nodes.is_closed:
        asyncio.create_task(AsyncClient._close(client))


def _await_ready(node: Node, process: Process, seconds: float) -> None:
    deadline, pause = time.monotonic() + seconds, 0.005
    while reasons := process.unready():
        if not process.has_node():
            raise StartError(f"the node in {process.directory} has stopped: {process.last_error()}")
        if time.monotonic() > deadline:
            with suppress(FolkmootError):
                seeds: list[dict[str, Any]] = node.request("GET", "/v1/cluster").get("joining", [])
                reasons += [f"{it['address']}: {it['last_error']}" for it in seeds if it.get("last_error")]
            raise StartError(f"the node is not ready after {seconds} s (`wait`): {'; '.join(reasons)}")
        time.sleep(pause := min(pause * 1.2, 0.2))
