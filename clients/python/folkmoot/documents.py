"""Documents, and the answer to a write."""

import base64
import math
import re
import struct
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any, TypeVar

from . import typed
from .request import segment

T = TypeVar("T")
_is_plain = re.compile(r"[\w-]+/[\w/-]+", re.ASCII).fullmatch


@dataclass(frozen=True)
class Document:
    """A document, as one node has it. Its values are in `fields`."""

    collection: str
    id: str
    fields: dict[str, Any]
    siblings: dict[str, list[dict[str, Any]]]
    """The concurrent values of each field that has a conflict."""
    etag: str = ""
    """Pass it as `if_match`, to write only if the document has not changed. It is empty for a past version, and a
    write then raises `ValueError`."""
    stale: list[str] = field(default_factory=list)
    """The quorum fields that may have newer values."""
    expired_fields: list[str] = field(default_factory=list)
    """The fields that nobody has written within their `ttl_ms`. They keep their last values."""
    inferred: list[str] = field(default_factory=list)
    """The fields that no schema declares."""

    @property
    def expired(self) -> bool:
        """True if a field has expired."""
        return bool(self.expired_fields)

    @property
    def name(self) -> str:
        """`collection/id`."""
        return f"{self.collection}/{self.id}"

    def parse(self, model: type[T]) -> T:
        """The fields as a dataclass or a pydantic model. Those that a dataclass does not know are left out."""
        return typed.parse(model, self.fields)

    @staticmethod
    def of(body: dict[str, Any], etag: str | None = None) -> "Document":
        # As `if_match`, None would mean that the write has no condition.
        etag = etag or body.get("etag") or ""
        lists = body.get("stale", []), body.get("expired_fields", []), body.get("inferred", [])
        return Document(body["collection"], body["id"], body["fields"], body["siblings"], etag, *lists)


@dataclass(frozen=True)
class Neighbour:
    """A result of `nearest`."""

    score: float
    """The cosine similarity, from -1 to 1."""
    document: Document


@dataclass(frozen=True)
class Receipt:
    """A node has saved a write."""

    dot: str | None
    """The id of the write. It may be None if nothing had to change."""
    clock: str
    durability: str
    put_as_edit: bool = False
    """True if a put was too large to write all its values again, so that a concurrent deletion wins over it."""
    version: int | None = None
    """The number of quorum decisions about the document so far. None unless a quorum has decided this write."""

    @staticmethod
    def of(body: dict[str, Any]) -> "Receipt":
        optional = body.get("put_as_edit", False), body.get("version")
        return Receipt(body["dot"], body["clock"], body["durability"], *optional)


def pack(vector: Iterable[float]) -> str:
    """The compact form of an embedding: little-endian 32-bit floats in Base64."""
    numbers = [float(number) for number in vector]
    if not all(map(math.isfinite, numbers)):
        raise ValueError("the vector has NaN or infinity: compute the embedding again")
    return base64.b64encode(struct.pack(f"<{len(numbers)}f", *numbers)).decode()


def check_condition(if_match: object) -> None:
    if if_match == "":
        raise ValueError(
            "`if_match` is empty, so nothing was written. A past version has no `etag`, and neither has an event from "
            "a node of 0.5: read the document with `get`"
        )


def path_of(name: str) -> str:
    if _is_plain(name):
        return "/v1/docs/" + name
    collection, _, id = name.partition("/")
    if not collection or not id or {".", ".."} & set(name.split("/")):
        raise ValueError(f"the name of a document is `collection/id`, such as `vms/vm-1`, and not {name!r}")
    return f"/v1/docs/{segment(collection)}/{segment(id, '/')}"
