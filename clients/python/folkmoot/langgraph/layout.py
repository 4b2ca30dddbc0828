"""Maps the items of LangGraph to documents, and its filters to CEL.

The item with the namespace `("users", "ada")` and the key `k` has the id `users/ada/=k`, and these fields:

    item        namespace, key, value, written_at, and ttl in seconds
    renewed_at  the time of the last put, in seconds since 1970
    read_at     the times of the last renewals
    embedding   a list of packed vectors, or null

An item expires `ttl` after the latest time. A renewal does not write a deadline, because it could be concurrent with a
put that sets another `ttl`.
"""

import functools
import hashlib
import json
import math
import re
import time
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from typing import Any

from langgraph.store.base import MatchCondition, PutOp

# A longer label or key appears in the id as a hash. An id can have 512 bytes, so it has room for at least 6 parts.
PART_BYTES_MAX = 80
RESERVED = re.compile(r"[%/=\x00-\x1f\x7f-\x9f]")
# The characters at which the next label of an id ends, and the one at which its whole namespace ends.
END_OF_LABEL, END_OF_NAMESPACE = "/=", "="
OPERATORS = {"$eq": "==", "$ne": "!=", "$gt": ">", "$gte": ">=", "$lt": "<", "$lte": "<="}


@functools.lru_cache(maxsize=256)
def prefix_of(namespace: tuple[str, ...]) -> str:
    return "".join(f"{part(label)}/" for label in namespace)


def id_of(namespace: tuple[str, ...], key: str) -> str:
    return f"{prefix_of(tuple(namespace))}={part(key)}"


def end_of(namespace: tuple[str, ...]) -> str:
    """An id that comes right after those of a namespace and of all below it, because `0` follows `/`."""
    return f"{prefix_of(namespace)[:-1]}0"


def fields_of(op: PutOp, embeddings: list[str]) -> dict[str, Any]:
    """The value is a member of a field, because a member is replaced as a whole. The keys of a field would merge."""
    ttl = None if op.ttl is None else op.ttl * 60.0
    item = {"namespace": op.namespace, "key": op.key, "value": dict(op.value or {}), "ttl": ttl}
    item["written_at"] = datetime.now(UTC).isoformat()
    return {"item": item, "renewed_at": time.time(), "embedding": embeddings or None}


def arguments_of(document: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments of an `Item`."""
    item = document["fields"]["doc.item"]
    written_at = datetime.fromisoformat(item["written_at"])
    times = {"created_at": written_at, "updated_at": written_at}
    return {"namespace": tuple(item["namespace"]), "key": item["key"], "value": item["value"], **times}


def renewal(now: float) -> dict[str, bool]:
    """The time is a key, because concurrent keys merge without a conflict. A renewal removes those that it has seen."""
    return {f"{now:.3f}": True}


def is_live(at: float | None = None) -> str:
    """A filter for the items that have not expired by this time, or by now."""
    end = f"+doc.item.ttl>{time.time() if at is None else at:.3f}"
    return f"(doc.item.ttl==null||doc.renewed_at{end}||doc.read_at!=null&&doc.read_at.exists(t,double(t){end}))"


def filter_of(wanted: Mapping[str, Any] | None) -> str:
    """Translates the filter of a search. The result also leaves out expired items."""
    members = (_member("doc.item.value", name, value) for name, value in (wanted or {}).items())
    # The expiry comes last, because the node needs its slow interpreter for it.
    return " && ".join([*(condition for member in members for condition in member), is_live()])


def matches(namespace: tuple[str, ...], condition: MatchCondition) -> bool:
    if condition.match_type not in ("prefix", "suffix"):
        raise ValueError(f"Unsupported match type: {condition.match_type}. Choose 'prefix' or 'suffix'")
    step = 1 if condition.match_type == "prefix" else -1
    pairs = zip(namespace[::step], condition.path[::step])
    return len(namespace) >= len(condition.path) and all(wanted in (label, "*") for label, wanted in pairs)


def part(text: str) -> str:
    escaped = RESERVED.sub(lambda found: f"%{ord(found[0]):02X}", text)
    return escaped if len(escaped.encode()) <= PART_BYTES_MAX else f"%%{hashlib.sha256(text.encode()).hexdigest()[:32]}"


def _member(path: str, name: str, wanted: Any) -> Iterator[str]:
    """`a.b` means the member `b` of `a`, as in the store for SQLite, unless the value has a member `a.b`."""
    exact, nested = f"{path}[{literal(name)}]", path + "".join(f"[{literal(step)}]" for step in name.split("."))
    if exact == nested:
        return _conditions(exact, wanted)
    first, second = (" && ".join(_conditions(it, wanted)) for it in (exact, nested))
    # With `?:`, the node would need its slow interpreter.
    return iter([f"({exact}!=null&&{first}||{exact}==null&&{second})"])


def _conditions(path: str, wanted: Any) -> Iterator[str]:
    if not isinstance(wanted, Mapping):
        yield f"{path} == {literal(wanted)}"
    elif any(name.startswith("$") for name in wanted):
        for operator, value in wanted.items():
            if operator not in OPERATORS:
                raise ValueError(f"Unsupported operator: {operator}. Choose one of {', '.join(OPERATORS)}")
            yield f"{path} {OPERATORS[operator]} {literal(value)}"
    else:
        for name, value in wanted.items():
            yield from _member(path, name, value)
        # Each member of a value that is not an object counts as null.
        if all(value is None or isinstance(value, Mapping) for value in wanted.values()):
            yield f"type({path}) == type({{}})"


def literal(value: Any) -> str:
    if isinstance(value, Mapping):
        return "{" + ",".join(f"{literal(name)}:{literal(member)}" for name, member in value.items()) + "}"
    if isinstance(value, list | tuple):
        return "[" + ",".join(map(literal, value)) + "]"
    if isinstance(value, float) and not math.isfinite(value):
        raise ValueError("a filter cannot have NaN or infinity: compare with a finite number")
    is_unsigned = isinstance(value, int) and value >= 2**63
    return json.dumps(value, ensure_ascii=False) + ("u" if is_unsigned else "")
