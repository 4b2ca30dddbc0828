"""Where a client connects, and with which credentials."""

import base64
import ipaddress
import os
import re
import sys
import zlib
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol
from urllib.parse import urlsplit

from . import program
from .owners import default_socket

DEFAULT = "http://127.0.0.1:7117"


class OwnNode(Protocol):
    """The node of `start`."""

    def use(self) -> None: ...

    def has_node(self) -> bool: ...

    def revive(self) -> str: ...


@dataclass(frozen=True)
class Target:
    urls: Sequence[str] = ()
    token: str | None = field(default=None, repr=False)
    ca_file: str | os.PathLike[str] | None = None
    # The SHA-256 of the public key of the cluster's CA. It has priority over `ca_file`.
    ca_hash: bytes | None = None
    own: OwnNode | None = None
    # True if nobody has named the address, so that each connection must lead to a trusted user.
    is_default: bool = False

    @staticmethod
    def of(nodes: str | Sequence[str] | None, token: str | None, ca_file: str | os.PathLike[str] | None) -> "Target":
        """Completes the arguments from the environment, with the rules of the command line."""
        if isinstance(nodes, str) and re.fullmatch(r"\s*fmc1[^.:]*", nodes):
            string, nodes = _decode(nodes), None
        else:
            variable = os.getenv("FOLKMOOT_CONNECT")
            string = Target() if variable is None else _decode(variable)
            nodes = _api_variable() if nodes is None else nodes
            token = os.getenv("FOLKMOOT_TOKEN") if token is None else token
        token = string.token if token is None else _checked_token(token)
        is_default = False
        if nodes is None and not (nodes := string.urls):
            nodes = _local_address(token)
            is_default = nodes in (DEFAULT, default_socket())
        urls = [_checked(url, token is not None) for url in ([nodes] if isinstance(nodes, str) else nodes)]
        if not urls:
            raise ValueError("a client needs the URL of at least one node")
        if ca_file:
            ca_file = absolute_path("`ca_file`", ca_file)
        elif not string.ca_hash and (variable := os.getenv("FOLKMOOT_CA_FILE")):
            ca_file = _path_variable("FOLKMOOT_CA_FILE", variable)
        return Target(urls, token, ca_file or None, string.ca_hash, is_default=is_default)


def absolute_path(name: str, path: str | os.PathLike[str]) -> str:
    """Expands `~`, and fixes the path now, because the program may change its directory later."""
    text = os.path.expanduser(path)
    if not text or text.startswith("~") or text != text.strip() or re.search(r"[\x00-\x1f]", text):
        raise ValueError(f"{name} is empty, or has a line break, a space at one end, or an unknown `~`: correct it")
    return str(Path(text).absolute())


def socket_of(url: str) -> str | None:
    return url.removeprefix("unix:") if url.startswith("unix:") else None


def base_of(url: str) -> str:
    """The start of each request's URL."""
    return "http://localhost" if socket_of(url) else url


def is_local(url: str) -> bool:
    host = urlsplit(base_of(url)).hostname or ""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def _api_variable() -> str | None:
    api = os.getenv("FOLKMOOT_API", "")
    return f"unix:{_path_variable('FOLKMOOT_API', socket)}" if (socket := socket_of(api)) else api or None


def _path_variable(name: str, path: str) -> str:
    """A variable is inherited. In another directory, a relative path could name the file of a stranger."""
    if not os.path.isabs(os.path.expanduser(path)):
        raise ValueError(f'{name} needs an absolute path. See "Give the clients absolute paths" in CHANGELOG.md')
    return absolute_path(name, path)


def _local_address(token: str | None) -> str:
    """Asks the program, because it knows the settings files, and which of them can be trusted."""
    if path := program.find():
        variables = os.environ | ({"FOLKMOOT_TOKEN": token} if token else {})
        return str(program.ask(path, "config", "address", variables=variables))
    if token:
        raise ValueError("there is a token, but no node is named: pass its URL, or set FOLKMOOT_API")
    if sys.platform == "win32":
        raise ValueError("no node is named: pass its URL, or set FOLKMOOT_API")
    # Only Linux tells which user listens on a port.
    return DEFAULT if sys.platform == "linux" else default_socket()


def _decode(text: str) -> Target:
    """src/contract/client_string.rs has the format. No message quotes the text, because it is secret."""
    if not (text := text.strip()).startswith("fmc1"):
        raise ValueError("FOLKMOOT_CONNECT has no client string: `folkmoot token create` prints one. Or unset it")
    with suppress(ValueError):
        data = base64.urlsafe_b64decode(text[4:] + "==")
        if len(data) > 4 and data[0] <= 1 and zlib.crc32(data[:-4]).to_bytes(4, "little") == data[-4:]:
            end = 1 + 32 * data[0]
            token, first, *others = data[end:-4].decode().split("\n")
            return Target([first, *others], _checked_token(token), ca_hash=data[1:end] or None)
    raise ValueError("the client string is incomplete or damaged: copy it again")


def _checked_token(token: str) -> str:
    # A token from a file ends with a line break.
    token = token.strip()
    # Without a token, a client on the node's host is an admin. So a token that failed to load must not pass.
    if not token:
        raise ValueError("the token is empty: pass a token, or leave out `token` and unset FOLKMOOT_TOKEN")
    if not re.fullmatch(r"fmt1_[!-~]+", token):
        raise ValueError("a token starts with `fmt1_`. Pass a client string as `nodes`, or in FOLKMOOT_CONNECT")
    return token


def _checked(url: str, has_token: bool) -> str:
    if socket := socket_of(url):
        return f"unix:{os.path.normpath(absolute_path('the path of the socket', socket))}"
    if url.count("://") > 1:
        raise ValueError("a string names one node: for several nodes, pass a list of URLs")
    if short := re.fullmatch(r"([^/]+:)?(\d+)", url):
        address = f"{short[1] or '127.0.0.1:'}{short[2]}"
        url = f"http://{address}" if is_local(f"http://{address}") else f"https://{address}"
    parts = urlsplit(url)
    # The message does not quote the URL, because it may contain a secret.
    if parts.scheme not in ("http", "https") or not parts.hostname or parts.port == 0 or re.search("[@?#]", url):
        raise ValueError(f"the URL of a node must look like https://host:7117, {DEFAULT} or unix:PATH")
    if has_token and parts.scheme == "http" and not is_local(url):
        raise ValueError(f"{url} is not encrypted, so others could read the token: use https://")
    return parts.geturl().rstrip("/")
