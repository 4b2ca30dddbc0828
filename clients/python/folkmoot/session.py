"""The clock of the data that a client has written or seen. A node without all that data answers `behind`."""

import base64
import logging
import re
import time
from functools import reduce

from .errors import FolkmootError, Refused

# The clock of a session that has seen nothing, and of one that cannot account for all its writes.
EMPTY, INCOMPLETE = "AQ", "Aw"
ENTRIES_MAX = 350

log = logging.getLogger("folkmoot")


class Session:
    def __init__(self, failover_wait: float, clock: str | None = None) -> None:
        # A new clock is added before the old ones are removed. So threads need no mutex, and lose no clock.
        self._clocks = {object(): clock}
        self.failover_wait = failover_wait
        # Counts the events after which the clock may not cover all writes.
        self.gaps = 0
        self._behind_since: float | None = None

    @property
    def clock(self) -> str | None:
        return reduce(merge, self._clocks.copy().values())

    def succeeded(self, clock: str | None = None, sent: str | None = None) -> None:
        """Keeps the clock of an answer, which covers the clock that was `sent` with its request."""
        self._behind_since = None
        if clock and clock != sent:
            own = reduce(merge, (old := self._clocks.copy()).values())
            self._replace(old, clock if own == sent else merge(clock, own))

    def forgets_clock_after(self, failures: list[FolkmootError]) -> bool:
        """Forgets the clock if the nodes stay behind. The only node that has this data may be lost forever.

        Call this only after each node has failed. Otherwise the next node may have the data.
        """
        if self.clock is None or not any(isinstance(it, Refused) and it.code == "behind" for it in failures):
            return False
        self._behind_since = since = self._behind_since or time.monotonic()
        if time.monotonic() - since < self.failover_wait:
            return False
        log.warning("no reachable node has the latest data of this client: continuing with older data")
        self._behind_since, self.gaps = None, self.gaps + 1
        self._replace(self._clocks.copy(), None)
        return True

    def _replace(self, old: dict[object, str | None], clock: str | None) -> None:
        self._clocks[object()] = clock
        for key in old:
            self._clocks.pop(key, None)


def merge(new: str | None, old: str | None) -> str | None:
    """A clock is a kind, and pairs of a key and a number in LEB128. An odd number marks a write of the session."""
    if not new or not old or new == old:
        return new or old
    kind, numbers = 0, dict[bytes, int]()
    for data in (base64.urlsafe_b64decode(f"{it}==") for it in (new, old)):
        kind = max(kind, data[0])
        for key, digits in re.findall(rb"(?s)(.{5})([\x80-\xff]*.)", data[1:]):
            a, b = sum((digit & 0x7F) << 7 * at for at, digit in enumerate(digits)), numbers.get(key, 0)
            numbers[key] = max(a, b) | ((a | b) & 1)
    entries = sorted(numbers.items(), key=lambda it: -(it[1] & 1))
    merged = bytearray([max(kind, 2 + entries[ENTRIES_MAX][1] % 2) if entries[ENTRIES_MAX:] else kind])
    for key, number in entries[:ENTRIES_MAX]:
        merged += key + bytes(number >> at & 0x7F | 0x80 for at in range(0, number.bit_length() or 1, 7))
        merged[-1] &= 0x7F
    return base64.urlsafe_b64encode(merged).decode().rstrip("=")
