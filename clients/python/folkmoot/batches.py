"""The request of a batch, which applies all its writes or none."""

from collections.abc import Mapping, Sequence
from typing import Any

from .request import Request

# The limit of a node for the writes in one batch.
WRITES_MAX = 1_000
# A combined request stays below 1 MiB, which is the default limit of nginx.
BYTES_MAX = 1_000_000


def request_of(writes: Sequence[Mapping[str, Any]], durability: str | None = None) -> Request:
    return Request.of("POST", "/v1/batch", {"writes": writes}, {"durability": durability})
