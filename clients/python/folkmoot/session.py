"""The clock of the data that a client has written or seen. A node without all that data answers `behind`."""

import base64
import logging
import re
from functools import reduce

# The clock of a session that has seen nothing, and of one that cannot account for all its writes.
EMPTY, INCOMPLETE = "AQ", "Aw"
ENTRIES_MAX = 350

log = logging.getLogger("folkmoot")

_find_entries = re.compile(rb"(?s)(.{5})([\x80-\xff]*.)").findall


class Session:
    def __init__(self, failover_wait: float, stale_reads: bool = False) -> None:
        # A new clock is added before the old ones are removed. So threads need no mutex, and lose no clock.
        self._clocks: dict[object, str | None] = {object(): None}
        self.failover_wait = failover_wait
        self.stale_reads = stale_reads
        # Counts the events after which the clock may not cover all writes.
        self.gaps = 0
        # The clocks that no request waits for, but that a delivery must cover.
        self._remembered: dict[object, str | None] = {}

    @property
    def clock(self) -> str | None:
        return reduce(merge, self._clocks.copy().values())

    @property
    def clock_of_all_writes(self) -> str | None:
        # `reset` moves a clock from the first to the second, so read them in this order.
        clock = self.clock
        return reduce(merge, self._remembered.copy().values(), clock)

    def remember(self, clock: str | None) -> None:
        """Keeps a clock only for `clock_of_all_writes`, so that it makes no node answer `behind`."""
        old = self._remembered.copy()
        _replace(self._remembered, old, reduce(merge, old.values(), clock))

    def advance(self, clock: str | None, sent: str | None = None) -> None:
        """Keeps the clock of an answer, which covers the clock that was `sent` with its request."""
        # Sending the empty clock would only make a restarted node wait.
        if clock and clock != sent and clock != EMPTY:
            own = reduce(merge, (old := self._clocks.copy()).values())
            _replace(self._clocks, old, clock if own == sent else merge(clock, own, sent))

    def give_up_lost(self, refused: str | None, surviving: str) -> None:
        """Replaces the clock `refused`, or else the present one. What other calls have added since stays."""
        self.gaps += 1
        self.remember(self.clock)
        self.advance(surviving, refused or self.clock)

    def reset(self) -> None:
        self.gaps += 1
        old = self._clocks.copy()
        self.remember(reduce(merge, old.values()))
        _replace(self._clocks, old, None)


def _replace(clocks: dict[object, str | None], old: dict[object, str | None], clock: str | None) -> None:
    clocks[object()] = clock
    for key in old:
        clocks.pop(key, None)


def merge(new: str | None, old: str | None, covered: str | None = None) -> str | None:
    """Returns a clock that covers both. It leaves out the entries that `old` shares with `covered`.

    A clock is a kind, and pairs of a key and a number in LEB128. An odd number marks a write of the session.
    """
    if not new or not old or new == old:
        return new or old
    new_kind, entries = _decode(new)
    old_kind, old_entries = _decode(old)
    _, covered_entries = _decode(covered or EMPTY)
    for key, digits in old_entries.items():
        if covered_entries.get(key) != digits and entries.setdefault(key, digits) != digits:
            entries[key] = _higher(entries[key], digits)
    kind = max(new_kind, old_kind)
    ordered = sorted(entries.items(), key=lambda entry: -(entry[1][0] & 1))
    if len(ordered) > ENTRIES_MAX:
        _, first_dropped = ordered[ENTRIES_MAX]
        kind = max(kind, 2 + (first_dropped[0] & 1))
    merged = bytes([kind]) + b"".join(map(b"".join, ordered[:ENTRIES_MAX]))
    return base64.urlsafe_b64encode(merged).decode().rstrip("=")


def _decode(clock: str) -> tuple[int, dict[bytes, bytes]]:
    """Returns the kind, and the digits of each key."""
    data = base64.urlsafe_b64decode(f"{clock}==")
    return data[0], dict(_find_entries(data, 1))


def _higher(a: bytes, b: bytes) -> bytes:
    """The higher of two numbers, which is odd if one of them is. The lowest digit comes first."""
    higher = max(a, b, key=lambda digits: (len(digits), digits[::-1]))
    return bytes([higher[0] | (a[0] | b[0]) & 1]) + higher[1:]
