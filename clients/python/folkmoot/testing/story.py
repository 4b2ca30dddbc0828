"""Explains conflicts: the documents, the writes with their nodes and times, and the faults between them.

`src/node/testing/report.rs` writes the same text.
"""

import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from itertools import product
from typing import Any, NamedTuple

from ..blocking import Client
from ..documents import path_of
from ..errors import FolkmootError, Refused
from ..request import segment
from ..target import Target
from .excerpt import excerpt

# A story shows at most this many conflicts, and this many documents of each. It counts the others.
SHOWN_MAX = 10
# For a broken rule or a deletion, it shows this many writes of each document.
VERSIONS_MAX = 4
VALUE_CHARS_MAX = 160
LAST_WRITES_TITLE = "The last writes, each merged with all earlier ones, which its node may not have had:"
# A failed test shows this many writes, and gives each node this many seconds to list them.
LAST_WRITES_MAX, ANSWER_TIME = 20, 10.0
# A story waits this many seconds for missing history, and asks again at this interval.
HISTORY_TIME, POLL = 30.0, 0.1


class Written(NamedTuple):
    at_ms: int
    node: str
    document: str
    # What happened, as in `deleted`, and the value that it gave, if any.
    change: str
    values: tuple[Any, ...] = ()
    # The values that it replaced.
    before: tuple[Any, ...] = ()


@dataclass
class Fault:
    text: str
    # The directions (from, to) in which it hinders messages.
    links: set[tuple[str, str]]
    from_ms: int
    until_ms: int | None = None

    def separates(self, first: Written, second: Written) -> bool:
        """True if the fault could keep the first write from the node of the second."""
        in_time = max(self.from_ms, first.at_ms) <= second.at_ms and first.at_ms <= (self.until_ms or first.at_ms)
        return in_time and (first.node, second.node) in self.links


class _StillFetching(Exception):
    pass


@dataclass
class Story:
    client: Client
    # The name of each node, by its id.
    names: Mapping[str, str]
    started_ms: int
    faults: Sequence[Fault]
    deadline: float = field(default_factory=lambda: time.monotonic() + HISTORY_TIME)

    def tell(self, conflicts: Sequence[Mapping[str, Any]]) -> str:
        count = len(conflicts)
        ordered = sorted(conflicts, key=lambda it: (it["document"], it.get("field", ""), it.get("rule", "")))
        parts = [f"the cluster has {count} conflict{'' if count == 1 else 's'}"]
        parts += map(self._explain, ordered[:SHOWN_MAX])
        return "\n\n".join(parts + ([f"and {count - SHOWN_MAX} more"] if count > SHOWN_MAX else []))

    def summary(self, urls: Sequence[str]) -> str:
        """All faults, and the last writes. A partition may still hold, so it asks each node."""
        writes, notes = dict[tuple[int, str, str], Written](), list[str]()
        for url in urls:
            try:
                with Client(Target([url]), timeout=ANSWER_TIME) as node:
                    changes = node.request("GET", "/v1/changes", params={"from": "-1d", "limit": LAST_WRITES_MAX})
            except FolkmootError as error:
                notes.append(f"  The writes at {url} are unknown: {error}")
                continue
            for it in changes["items"]:
                key = _ms(it["at"]), ", ".join(it["by"]), it["document"]
                before, after = ({f["field"]: f.get(side) for f in it["fields"]} for side in ("before", "after"))
                values = () if it["change"] == "deleted" else (after,)
                writes.setdefault(key, Written(*key, it["change"], values, (before,)))
        faults = map(self._fault_line, self.faults)
        last = self._write_lines([writes[key] for key in sorted(writes)[-LAST_WRITES_MAX:]])
        title = "The faults:" if self.faults else "There was no fault."
        return "\n".join([title, *faults, LAST_WRITES_TITLE, *last, *notes])

    def _explain(self, conflict: Mapping[str, Any]) -> str:
        lines = [_headline(conflict)]
        # A broken rule has no siblings, and a deletion is not among them.
        has_all = len(conflict.get("siblings", [])) > 1 and conflict["class"] != "deletion"
        writes = self._siblings(conflict) if has_all else self._last_writes(conflict, lines)
        writes.sort(key=lambda it: (it.at_ms, it.node))
        lines.append("  The writes:" if has_all else f"  {LAST_WRITES_TITLE}")
        lines += self._write_lines(writes)
        faults = [fault for fault in self.faults if any(fault.separates(*pair) for pair in product(writes, writes))]
        lines.append("  What separated them:" if faults else "  No fault separated them.")
        return "\n".join([*lines, *map(self._fault_line, faults)])

    def _write_lines(self, writes: Sequence[Written]) -> list[str]:
        """A long value is shortened around its differences from the other writes of its document."""
        lines = []
        for it in writes:
            rivals = it.before or [value for other in writes if other.document == it.document for value in other.values]
            words = [it.change, *(excerpt(value, rivals, VALUE_CHARS_MAX) for value in it.values)]
            lines.append(f"    {self._seconds(it.at_ms)}  {it.node}  {it.document}  {' '.join(words).strip()}")
        return lines

    def _fault_line(self, it: Fault) -> str:
        return f"    {self._seconds(it.from_ms)} to {self._seconds(it.until_ms) if it.until_ms else 'now'}  {it.text}"

    def _siblings(self, conflict: Mapping[str, Any]) -> list[Written]:
        def written(sibling: Mapping[str, Any]) -> Written:
            id = sibling["replica"].partition("/")[0]
            own = sibling.get("written", sibling["value"])
            return Written(sibling["at"], self.names.get(id, id), conflict["document"], "", (own,))

        return [written(sibling) for sibling in conflict["siblings"]]

    def _last_writes(self, conflict: Mapping[str, Any], notes: list[str]) -> list[Written]:
        """Adds a line to `notes` for what it leaves out."""
        writes, documents = [], [conflict["document"], *conflict.get("others", [])]
        documents += [name for name in self._counted(conflict, notes) if name != conflict["document"]]
        for document in documents[:SHOWN_MAX]:
            try:
                for version in reversed(self._versions(document)):
                    fields = version.get("written", version["fields"])
                    change, values = ("deleted", ()) if fields is None else ("", (fields,))
                    writes.append(Written(_ms(version["at"]), ", ".join(version["by"]), document, change, values))
            except Refused as error:
                notes.append(f"  The writes of {document} are unknown: {error.detail}")
            except _StillFetching:
                notes.append(f"  The writes of {document} are unknown: the node is still fetching their history")
        if len(documents) > SHOWN_MAX:
            notes.append(f"  {len(documents) - SHOWN_MAX} more documents are involved.")
        return writes

    def _versions(self, document: str) -> list[Any]:
        """After a partition, a node gets the documents first, and their history a moment later. Without this wait, the
        story would lack the writes of the other side, and so also the partition."""
        path = path_of(document).replace("docs", "history", 1)
        while True:
            history = self.client.request("GET", path, params={"limit": VERSIONS_MAX})
            if history["coverage"]["complete_from"] is not None:
                return list(history["items"])
            if time.monotonic() >= self.deadline:
                raise _StillFetching
            time.sleep(POLL)

    def _counted(self, conflict: Mapping[str, Any], notes: list[str]) -> list[str]:
        """The documents that a rule with `over` counts. If its `where` is no simple join, it returns all candidates."""
        if "rule" not in conflict or not (own := self.client.get(conflict["document"])):
            return []
        rules = self.client.request("GET", f"/v1/schemas/{segment(own.collection)}").get("rules", [])
        if not (over := next((rule.get("over") for rule in rules if rule["name"] == conflict["rule"]), None)):
            return []
        items = self.client.find(over["collection"])
        if not (join := re.fullmatch(r"\s*item\.(\w+)\s*==\s*(?:id|doc\.(\w+))\s*", over["where"])):
            notes.append(f"  The rule counts only the items where {over['where']}")
            return [item.name for item in items]
        wanted = own.fields.get(join[2]) if join[2] else own.id
        return [item.name for item in items if wanted is not None and item.fields.get(join[1]) == wanted]

    def _seconds(self, at_ms: int) -> str:
        """The time since the start of the cluster."""
        return f"{(at_ms - self.started_ms) / 1000:.3f} s"


def _headline(conflict: Mapping[str, Any]) -> str:
    if "rule" in conflict:
        what = f"the rule `{conflict['rule']}` is broken"
    elif "field" in conflict:
        what = f"the field `{conflict['field']}` has concurrent values"
    else:
        what = f"a conflict of the class {conflict['class']}"
    cause = f": {conflict['cause']}" if "cause" in conflict else ""
    seen = ""
    if "field" in conflict and "value" in conflict:
        rivals = [sibling["value"] for sibling in conflict.get("siblings", [])]
        seen = f". Readers see {excerpt(conflict['value'], rivals, VALUE_CHARS_MAX)}"
    return f"{conflict['document']}: {what} ({conflict['status']}){cause}{seen}"


def _ms(text: str) -> int:
    return round(datetime.fromisoformat(text).timestamp() * 1000)
