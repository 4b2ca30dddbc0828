"""Checks who is at the other end of a connection to a default address, before the client sends anything.

Every user of a host can listen on the default port while no node runs there, also between two requests of a client.
"""

import os
import re
import socket
import sys
from contextlib import suppress
from pathlib import Path

from .errors import Unavailable, Untrusted

SERVICE_DATA_DIR = "/var/lib/folkmoot"
CURE = (
    "Nothing was sent, because nobody has named this address. If you trust it, pass it as `nodes`, or set "
    'FOLKMOOT_API. See "Name the node of another user" in CHANGELOG.md'
)
# The states of TCP, as Linux writes them.
ESTABLISHED, SYN_RECEIVED, LISTEN = "01", "03", "0A"
# The kernel can skip a line of its table if another socket is closed during the read.
READS_MAX = 3


def check_owner(link: socket.socket, url: str) -> None:
    """Raises unless the connection leads to a trusted user."""
    users = list[int]()
    with suppress(OSError):
        if url.startswith("unix:"):
            # The owner of the directory could have replaced the socket since the connection was made.
            users = [(path := Path(url.removeprefix("unix:"))).stat().st_uid, path.parent.stat().st_uid]
        else:
            users = _users_at_other_end(link)
    if not users:
        raise Unavailable(f"cannot reach {url}: the system does not tell which user listens there. {CURE}")
    if strangers := set(users) - trusted_users():
        raise Untrusted(f"cannot trust {url}: it belongs to the user with the id {min(strangers)}. {CURE}")


def trusted_users() -> set[int]:
    """src/terminal/local.rs has the same rule, and explains it."""
    users = {0, os.geteuid()}
    if os.geteuid() == 0 and (of_sudo := os.getenv("SUDO_UID", "")).isdecimal():
        users.add(int(of_sudo))
    with suppress(OSError):
        users.add(os.stat(SERVICE_DATA_DIR).st_uid)
    return users


def default_socket() -> str:
    """The address of the socket that `folkmoot run` creates without settings."""
    if os.geteuid() == 0:
        return f"unix:{SERVICE_DATA_DIR}/api.sock"
    if not os.path.isabs(data := os.getenv("XDG_DATA_HOME", "")):
        data = os.path.expanduser("~/.local/share")
    return f"unix:{Path(data, 'folkmoot/api.sock')}"


def secret_file(url: str) -> Path | None:
    """Where a node cannot find the user of a connection, this file has the secret that its own user sends as a token.

    src/system/private.rs has the same rule, and explains it.
    """
    port, folder = re.match(r"http://127\.0\.0\.1:(\d+)(/|$)", url), Path(os.path.expanduser("~/.folkmoot"))
    if port and folder.is_absolute() and (sys.platform != "linux" or os.path.isdir(folder)):
        return folder / port[1]
    return None


def secret_headers(file: Path | None) -> dict[str, str]:
    """Call this for each request, because each start of the node makes a new secret."""
    with suppress(OSError, ValueError):
        if file and (secret := file.read_text("ascii")).isalnum():
            return {"authorization": f"Bearer {secret}"}
    return {}


def _users_at_other_end(link: socket.socket) -> list[int]:
    own, other = link.getsockname(), link.getpeername()
    # A node that listens on `[::]` shows IPv4 addresses behind a prefix.
    for table, prefix in [("tcp", b""), ("tcp6", bytes(10) + b"\xff\xff")] * READS_MAX:
        end, remote = (_as_in_table(prefix + socket.inet_aton(host), port) for host, port in (other, own))
        listeners = list[int]()
        for row in _rows(table, other[1]):
            _, local, peer, state, _, _, _, user, _, inode, *_ = row
            if state == LISTEN and (local == end or not int(local.partition(":")[0], 16)):
                listeners.append(int(user))
            elif (local, peer) == (end, remote) and state in (ESTABLISHED, SYN_RECEIVED):
                # Until it is accepted, Linux can list a connection as root's. The table begins with the listeners.
                return listeners if inode == "0" else [int(user)]
    return []


def _rows(table: str, port: int) -> list[list[str]]:
    with suppress(FileNotFoundError):
        return [line.split() for line in Path("/proc/net", table).read_text().splitlines() if f":{port:04X} " in line]
    return []


def _as_in_table(address: bytes, port: int) -> str:
    words = (int.from_bytes(address[at : at + 4], sys.byteorder) for at in range(0, len(address), 4))
    return "".join(f"{word:08X}" for word in words) + f":{port:04X}"
