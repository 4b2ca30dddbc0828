"""Documents, and the answer to a write."""

import base64
import math
import struct
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from .request import segment


@dataclass(frozen=True)
class Document:
    collection: str
    id: str
    fields: dict[str, Any]
    siblings: dict[str, list[dict[str, Any]]]
    """The concurrent values of each field that has a conflict."""
    etag: str | None = None
    """Pass it as `if_match`, to write only if the document has not changed."""

    @property
    def name(self) -> str:
        return f"{self.collection}/{self.id}"

    @staticmethod
    def of(body: dict[str, Any], etag: str | None = None) -> "Document":
        return Document(body["collection"], body["id"], body["fields"], body["siblings"], etag or body.get("etag"))


@dataclass(frozen=True)
class Neighbour:
    score: float
    """The cosine similarity, from -1 to 1."""
    document: Document


@dataclass(frozen=True)
class Receipt:
    dot: str | None
    """The id of the write. It may be None if nothing had to change. Writes that travelled together share one."""
    clock: str
    durability: str

    @staticmethod
    def of(body: dict[str, Any]) -> "Receipt":
        return Receipt(body["dot"], body["clock"], body["durability"])


def pack(vector: Iterable[float]) -> str:
    """The compact form of an embedding: little-endian 32-bit floats in Base64."""
    numbers = [float(number) for number in vector]
    if not all(map(math.isfinite, numbers)):
        raise ValueError("the vector has NaN or infinity: compute the embedding again")
    return base64.b64encode(struct.pack(f"<{len(numbers)}f", *numbers)).decode()


def path_of(name: str) -> str:
    collection, _, id = name.partition("/")
    if not collection or not id:
        raise ValueError(f"the name of a document is `collection/id`, such as `vms/vm-1`, and not {name!r}")
    return f"/v1/docs/{segment(collection)}/{segment(id, '/')}"
