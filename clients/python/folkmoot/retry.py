"""Decides when and where to try again."""

import math
import random
import time
from dataclasses import dataclass

from .drivers import Driver, Flag
from .errors import FolkmootError, Untrusted, is_full, is_lasting
from .session import Session, log

# One operation warns at most this often, in seconds.
WARNING_INTERVAL = 30.0


@dataclass(frozen=True)
class Backoff:
    """The pauses between attempts, in seconds. Each pause is shortened at random by up to a half."""

    first: float = 0.1
    factor: float = 1.5
    max: float = 2.0


class Retry:
    """The failed attempts of one operation. It tries each node once, and then pauses.

    A patient operation also waits for the repair of a node. A worker does that, because nothing waits behind it.
    """

    def __init__(
        self, driver: Driver, backoff: Backoff, nodes: int, closed: Flag[None], session: Session | None, patient: bool
    ) -> None:
        self._backoff, self._nodes, self._closed, self._session = backoff, nodes, closed, session
        self._driver, self._round = driver, list[FolkmootError]()
        self._pause, self._is_patient, self._warned = backoff.first, patient, -math.inf

    async def after(self, error: FolkmootError, pause_max: float = math.inf) -> None:
        """Waits until the next attempt is due. Raises if waiting cannot help."""
        self._round.append(error)
        if len(self._round) < self._nodes:
            return
        if all(isinstance(failure, Untrusted) for failure in self._round):
            raise error
        if not self._is_patient and (any(map(is_full, self._round)) or all(map(is_lasting, self._round))):
            # All nodes have the same data. So do not wait for another node: the deletion that helps would wait too.
            raise next(filter(is_full, self._round), error)
        if self._session and self._session.forgets_clock_after(self._round):
            self._round = []
        else:
            await self.pause(error, pause_max)

    async def pause(self, error: FolkmootError, pause_max: float = math.inf) -> None:
        # The jitter keeps clients from returning to a restarted node all at once.
        pause = min(self._pause, self._backoff.max, pause_max) * random.uniform(0.5, 1.0)
        self._round, self._pause = [], min(self._pause * self._backoff.factor, self._backoff.max)
        if time.monotonic() - self._warned >= WARNING_INTERVAL:
            self._warned = time.monotonic()
            log.warning("trying again: %s", error)
        await self._driver.wait(self._closed, seconds=pause)
