"""The request of a batch, which applies all its writes or none."""

from collections.abc import Mapping, Sequence
from typing import Any

from .documents import check_condition
from .request import Request

# The limit of a node for the writes in one batch.
WRITES_MAX = 1_000
# A combined request stays below 1 MiB, which is the default limit of nginx.
BYTES_MAX = 1_000_000


def request_of(writes: Sequence[Mapping[str, Any]], durability: str | None = None) -> Request:
    return Request.of("POST", "/v1/batch", {"writes": [_checked(it) for it in writes]}, {"durability": durability})


def _checked(write: Mapping[str, Any]) -> Mapping[str, Any]:
    if "if_match" not in write:
        return write
    check_condition(write["if_match"])
    if write["if_match"] is not None:
        return write
    # None means no condition, as in the other methods. A node refuses null, because it cannot know that.
    return {name: value for name, value in write.items() if name != "if_match"}
