"""A node that belongs to the programs that use its directory."""

import os
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from .arguments import checked
from .blocking import Client
from .client import AsyncClient
from .errors import FolkmootError, Refused, StartError, Unavailable
from .nodes import OVERDUE_TIMEOUT, PROBE_TIMEOUT
from .process import LEFT_FILE, Process, Setting
from .runner import blocking
from .session import log
from .target import Target, absolute_path

# The settings that name a file or a directory.
PATHS = ("alerts_file", "checkpoint_to", "encryption_key_file", "join_file", "psk", "socket", "tls_cert", "tls_key")


@checked
def start(
    data_dir: str | os.PathLike[str], join: str | Sequence[str] | None = None, *, wait: float = 60, **settings: Setting
) -> "Node":
    """Starts a node, and returns its client. You can also use it in `with` or `async with`.

    Processes that start the same directory share one node, which ends with the last of them. This call blocks until the
    node is ready, or raises `StartError`.

    Args:
        data_dir: The directory of the node. With a new one, the node creates a cluster or joins one.
        join: The result of `invite` at a member. A node that joins does not vote, unless you pass `vote=True`.
        wait: The seconds to wait until a new member has the data of its cluster. With 0, the first calls can fail.
        settings: The settings of `folkmoot run`, such as `name="ash"` or `listen="0.0.0.0:7118"`.
    """
    joins = [it.strip() for it in ([join] if isinstance(join, str) else join or [])]
    if not all(joins):
        raise StartError("`join` is empty: pass a join string, or None to create a new cluster")
    node = Node(process := Process(_path("data_dir", data_dir), joins, _with_absolute_paths(settings)))
    try:
        if wait:
            _await_ready(process, wait)
    except BaseException:
        node.close()
        raise
    return node


class _Attributes:
    _process: Process

    @property
    def id(self) -> str:
        """The id of the node in its cluster. It changes if the cluster has forgotten the node, which then rejoins."""
        with suppress(FolkmootError), Client(Target([self.address]), timeout=PROBE_TIMEOUT) as client:
            self._process.id = client.request("GET", "/v1/cluster")["node"]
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
    """A running node, and its client. Keep it: the node stops when its last user is closed or dropped."""

    def __init__(self, process: Process, blocks: bool) -> None:
        self._process, self._BLOCKS = process, blocks
        super().__init__(Target([process.address], own=process))

    async def invite(self) -> str:
        """The join string for another node. It contains the cluster key, so keep it secret."""
        return str((await self.request("GET", "/v1/invite"))["join"])

    async def leave(self) -> None:
        """Leaves the cluster forever, and stops the node. Call this before you delete the data directory.

        It logs a warning if no permanent member with a disk remains. Keep the directory in that case.
        """
        await self.flush()
        # The node stops at once, and no other user must start it again.
        (mark := self._process.directory / LEFT_FILE).touch()
        try:
            left = await self.request("POST", "/v1/leave")
        except (Refused, Unavailable):
            mark.unlink(missing_ok=True)
            raise
        if left.get("last_copy"):
            log.warning("%s may have the last copy of the data, so keep this directory", self._process.directory)
        await self.close()

    async def _close(self, patience: float) -> None:
        """Also closes the other form of this client, and stops the node if it has no other users."""
        try:
            await super()._close(patience)
        finally:
            await self._nodes.driver.offload(self._process.stop)


class Node(Client, _Attributes):
    """A running node, and its client. `start` returns one."""

    def __init__(self, process: Process) -> None:
        self._process = process
        self._open(lambda: AsyncNode(process, blocks=True))

    invite = blocking(AsyncNode.invite)
    leave = blocking(AsyncNode.leave)

    async def __aenter__(self) -> AsyncNode:
        client, own = AsyncNode(self._process, blocks=False), self._inner()._writes
        client._writes.adopt(own)
        own.adopt(client._writes)
        return self._enter(client)


def _with_absolute_paths(settings: Mapping[str, Setting]) -> dict[str, Setting]:
    """The program may have changed its directory when it starts a dead node again."""
    absolute = dict(settings)
    for name in PATHS:
        value = settings.get(name)
        # The node itself explains what is wrong with anything that resembles a URL.
        if isinstance(value, os.PathLike) or (isinstance(value, str) and value != "off" and ":" not in value):
            absolute[name] = _path(name, value)
    return absolute


def _path(name: str, value: str | os.PathLike[str]) -> Path:
    try:
        return Path(absolute_path(f"`{name}`", value))
    except ValueError as error:
        raise StartError(str(error)) from None


def _await_ready(process: Process, seconds: float) -> None:
    deadline, pause = time.monotonic() + seconds, 0.005
    while reasons := _unready(process.address, deadline - time.monotonic()):
        if not process.has_node():
            raise StartError(f"the node in {process.directory} has stopped: {process.last_error()}")
        if time.monotonic() > deadline:
            with suppress(FolkmootError), Client(Target([process.address]), timeout=OVERDUE_TIMEOUT) as client:
                seeds: list[dict[str, Any]] = client.request("GET", "/v1/cluster").get("joining", [])
                reasons += [f"{it['address']}: {it['last_error']}" for it in seeds if it.get("last_error")]
            raise StartError(f"the node is not ready after {seconds} s (`wait`): {'; '.join(reasons)}")
        time.sleep(pause := min(pause * 1.2, 0.2))


def _unready(address: str, seconds: float) -> list[str]:
    try:
        with Client(Target([address]), timeout=max(seconds, OVERDUE_TIMEOUT)) as client:
            client.request("GET", "/readyz")
    except FolkmootError as error:
        return list(getattr(error, "problem", {}).get("reasons") or [str(error)])
    return []
