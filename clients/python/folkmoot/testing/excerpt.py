"""Shortens a value so that it still shows where it differs from its *rivals*, the values that are shown beside it.

`src/core/conflict/difference.rs` writes the same kind of excerpt.
"""

import json
import unicodedata
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from difflib import SequenceMatcher
from itertools import groupby
from os.path import commonprefix
from typing import Any

# An excerpt of a text keeps this many characters at both ends of the text, and on both sides of a difference.
CONTEXT = 16
# difflib takes quadratic time, so a longer changed part of a text or a list counts as one difference.
COMPARED_MAX = 2_000
JOINER = "\u200d"


@dataclass
class _Member:
    """An element of a list or a member of an object, and how it compares with the rivals of the whole."""

    label: str
    value: Any
    # What the rivals have in its place.
    rivals: list[Any] = field(default_factory=list)
    differs: bool = False
    # True for the first difference from some rival.
    is_needed: bool = False


def excerpt(value: Any, rivals: Sequence[Any], chars_max: int) -> str:
    """The JSON of `value`, shortened to about `chars_max`. It always has the first difference from each rival, and says
    if it lacks others. `rivals` may include `value` itself."""
    text = _json(value)
    if len(text) <= chars_max:
        return text
    rivals = [rival for rival in rivals if type(rival) is type(value) and _json(rival) != text]
    if isinstance(value, str):
        return _json(_around_differences(value, rivals, chars_max))
    if isinstance(value, list) and rivals:
        members = [_Member("", element) for element in value]
        for rival in rivals:
            _mark(members, dict(_changed_elements(value, rival)))
        return f"[{_members_excerpt(members, chars_max)}]"
    if isinstance(value, dict) and rivals:
        members = [_Member(f"{_json(key)}:", member) for key, member in value.items()]
        for rival in rivals:
            _mark(members, dict(_changed_members(value, rival)))
        return f"{{{_members_excerpt(members, chars_max)}}}"
    # The start of one element and the end of another would look like an element that does not exist.
    return f"{text[:chars_max]}…"


def _json(value: Any) -> str:
    """Values are compared as text, because Python takes `True` for `1`."""
    return json.dumps(value, ensure_ascii=False, separators=(",", ":"))


def _hunks(own: Sequence[str], rival: Sequence[str]) -> list[tuple[range, range]]:
    """The ranges in which both differ: first that of `own`, then that of `rival`."""
    head = len(commonprefix([list(own), list(rival)]))
    tail = len(commonprefix([list(own[head:])[::-1], list(rival[head:])[::-1]]))
    own, rival = own[head : len(own) - tail], rival[head : len(rival) - tail]
    spans = [(0, len(own), 0, len(rival))]
    if max(len(own), len(rival)) <= COMPARED_MAX:
        spans = [opcode[1:] for opcode in SequenceMatcher(None, own, rival).get_opcodes() if opcode[0] != "equal"]
    return [(range(head + a, head + b), range(head + c, head + d)) for a, b, c, d in spans]


def _changed_elements(own: list[Any], rival: list[Any]) -> Iterator[tuple[int, list[Any]]]:
    for indexes, theirs in _hunks([_json(it) for it in own], [_json(it) for it in rival]):
        for nth, index in enumerate(indexes):
            counterpart = [rival[at] for at in theirs[nth : nth + 1]]
            if _json(counterpart) != _json([own[index]]):
                yield index, counterpart


def _changed_members(own: dict[str, Any], rival: dict[str, Any]) -> Iterator[tuple[int, list[Any]]]:
    for index, (key, member) in enumerate(own.items()):
        if key not in rival:
            yield index, []
        elif _json(rival[key]) != _json(member):
            yield index, [rival[key]]


def _mark(members: list[_Member], changed: dict[int, list[Any]]) -> None:
    """`changed` has the index of each member that differs from one rival, with what that has in its place."""
    for nth, (index, counterpart) in enumerate(changed.items()):
        members[index].rivals += counterpart
        members[index].differs = True
        members[index].is_needed |= nth == 0


def _members_excerpt(members: list[_Member], chars_max: int) -> str:
    """Shows the members that differ while there is room, and counts the others."""
    parts, chars, start = list[str](), 0, 0
    for index, member in enumerate(members):
        if member.is_needed or (member.differs and chars < chars_max):
            text = member.label + excerpt(member.value, member.rivals, chars_max)
            parts += [*_counted(members[start:index]), text]
            chars, start = chars + len(text) + 1, index + 1
    return ",".join(parts + _counted(members[start:]))


def _counted(left_out: list[_Member]) -> list[str]:
    if differing := sum(member.differs for member in left_out):
        return [f"…{len(left_out)} more, {differing} different…"]
    return [f"…{len(left_out)} equal…"] if left_out else []


def _around_differences(text: str, rivals: Sequence[str], chars_max: int) -> str:
    """Keeps both ends of the text, and its differences while there is room."""
    letters = _letters(text)
    everything = range(len(letters))
    needed, further = list[range](), list[range]()
    for rival in rivals:
        ranges = [
            everything[max(0, it.start - CONTEXT) : it.stop + CONTEXT] for it, _ in _hunks(letters, _letters(rival))
        ]
        needed += ranges[:1]
        further += ranges[1:]
    half = max(chars_max // 2, 2 * CONTEXT)
    kept = {*everything[:CONTEXT], *everything[-CONTEXT:]}
    for indexes in needed or [everything]:
        kept.update(indexes[:half], indexes[-half:])
    for indexes in further:
        if len(kept) < chars_max:
            kept.update(indexes[:half], indexes[-half:])
    runs = groupby(everything, kept.__contains__)
    shown = "".join("".join(letters[index] for index in run) if is_kept else "…" for is_kept, run in runs)
    return shown if all(kept.issuperset(indexes) for indexes in further) else f"{shown} (and more differences)"


def _letters(text: str) -> list[str]:
    """Keeps accents, skin tones and the parts of an emoji with their character. Python has no graphemes."""
    letters: list[str] = []
    for char in text:
        continues = char == JOINER or unicodedata.category(char).startswith("M") or "\U0001f3fb" <= char <= "\U0001f3ff"
        if letters and (continues or letters[-1].endswith(JOINER)):
            letters[-1] += char
        else:
            letters.append(char)
    return letters
