"""A request, and its answer."""

import json
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from typing import Any
from urllib.parse import quote, urlencode

from .errors import OutcomeUnknown

_ENCODER = json.JSONEncoder(allow_nan=False, separators=(",", ":"))
_is_plain_name = re.compile(r"[\w.~-]+", re.ASCII).fullmatch
_is_plain_path = re.compile(r"[\w.~/%?=&-]+", re.ASCII).fullmatch
_is_header = re.compile(r"[!-9;-~]+: ([!-~]+( +[!-~]+)*)?").fullmatch


@dataclass(slots=True)
class Request:
    method: str
    path: str
    body: bytes = b""
    headers: dict[str, str] = field(default_factory=dict)
    undo: Callable[[Any], Awaitable[None]] | None = None
    """Releases what the answer grants, if the caller is cancelled. It gets the body, or None if no answer came."""
    is_raw: bool = False
    """The answer may be other than a JSON object."""

    @staticmethod
    def of(
        method: str,
        path: str,
        body: Any = None,
        params: Mapping[str, Any] | None = None,
        headers: Mapping[str, str] | None = None,
        **more: Any,
    ) -> "Request":
        """Encodes the body now, so that each repeat has the same bytes. Leaves out parameters that are None."""
        if path[:1] != "/" or ("/." in path and {".", ".."} & set(path.split("/"))):
            raise ValueError(f"a path must start with a slash, and cannot have `.` or `..` between slashes: {path!r}")
        if not (method.isascii() and method.isalpha()):
            raise ValueError(f"a method is a word such as GET, and not {method!r}")
        if not _is_plain_path(path):
            path = quote(path, safe="/%?=&:@!$'()*+,;")
        if params and (given := {name: value for name, value in params.items() if value is not None}):
            texts = {name: value if isinstance(value, str) else json.dumps(value) for name, value in given.items()}
            path += ("&" if "?" in path else "?") + urlencode(texts, quote_via=quote)
        named = {} if body is None else {"content-type": "application/json"}
        for name, value in headers.items() if headers else ():
            if not _is_header(f"{name}: {value}"):
                raise ValueError("a header can have only printable ASCII characters")
            named[name.lower()] = str(value)
        return Request(method.upper(), path, b"" if body is None else encode(body), named, **more)

    def with_header(self, name: str, value: str) -> "Request":
        return Request(self.method, self.path, self.body, {**self.headers, name: value}, None, self.is_raw)


class Body(dict[str, Any]):
    def __missing__(self, name: str) -> Any:
        raise OutcomeUnknown(f"the answer has no `{name}`: check that each URL leads to a Folkmoot node")


@dataclass(slots=True)
class Answer:
    body: Any
    headers: Mapping[str, str]


def encode(body: Any) -> bytes:
    return _ENCODER.encode(body).encode()


def segment(name: str, safe: str = "") -> str:
    """Encodes a name as one part of a path."""
    if not name:
        raise ValueError("a name is empty")
    return name if _is_plain_name(name) else quote(name, safe=safe)
