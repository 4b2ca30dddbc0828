"""Decides when and where to try again."""

import math
import random
import time
from dataclasses import dataclass

from .drivers import Driver, Flag
from .errors import Behind, FolkmootError, Refused, Untrusted, is_full, is_lasting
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
        # The end of the first round in which a node was behind the session. Each round since then has had such a node.
        self._behind_since: float | None = None
        # The session's clock after the last such round.
        self._refused_clock: str | None = None

    async def after(self, error: FolkmootError, pause_max: float = math.inf) -> None:
        """Waits until the next attempt is due. Raises if waiting cannot help."""
        self._round.append(error)
        if len(self._round) >= self._nodes:
            await self.after_round(self._round, pause_max)

    async def after_round(self, failures: list[FolkmootError], pause_max: float) -> None:
        """Like `after`, for a caller that knows by itself when it has tried each node."""
        error = failures[-1]
        if all(isinstance(failure, Untrusted) for failure in failures):
            raise error
        if not self._is_patient and (any(map(is_full, failures)) or all(map(is_lasting, failures))):
            # All nodes have the same data. So do not wait for another node: the deletion that helps would wait too.
            raise next(filter(is_full, failures), error)
        if not await self.wait_for_catch_up(failures):
            await self.pause(error, pause_max)

    async def wait_for_catch_up(self, failures: list[FolkmootError]) -> bool:
        """Call this after each node has failed. If one is behind the session, returns True when the next round is due.

        Raises `Behind` once the nodes have been behind for `failover_wait`.
        """
        behind = [it for it in failures if isinstance(it, Refused) and it.code == "behind"]
        if not (behind and self._session):
            self._behind_since = None
            return False
        self._behind_since = self._behind_since or time.monotonic()
        if time.monotonic() - self._behind_since < self._session.failover_wait:
            self._refused_clock = self._session.clock
            await self.pause(behind[0])
            return True
        # If the writes that a node lacks are lost, it names the clock with which the session can continue.
        surviving = next(filter(None, (it.problem.get("surviving_clock") for it in behind)), None)
        # A new session does not help at a node that lacks the writes of a lock's earlier holders.
        if all(it.problem.get("under_lock") for it in behind):
            raise Behind(f"no reachable node can read under the lock now. A node says: {behind[0].detail}")
        if surviving:
            log.warning("a node has lost writes that this client has read or written: continuing without them")
            self._session.give_up_lost(self._refused_clock, surviving)
        elif self._session.stale_reads:
            log.warning("no reachable node has the latest data of this client: continuing with older data")
            self._session.reset()
        else:
            raise Behind(
                "no reachable node has everything that this client has read or written, so nothing was done. Try again "
                f"later, or call `reset_session` to continue with older data. A node says: {behind[0].detail}"
            )
        self.on_caught_up()
        return True

    def on_caught_up(self) -> None:
        """Call this when a node has accepted the clock, if the operation goes on."""
        self._round = []
        self._behind_since = None

    async def pause(self, error: FolkmootError, pause_max: float = math.inf) -> None:
        # The jitter keeps clients from returning to a restarted node all at once.
        pause = min(self._pause, self._backoff.max, pause_max) * random.uniform(0.5, 1.0)
        self._round, self._pause = [], min(self._pause * self._backoff.factor, self._backoff.max)
        if time.monotonic() - self._warned >= WARNING_INTERVAL:
            self._warned = time.monotonic()
            log.warning("trying again: %s", error)
        await self._driver.wait(self._closed, seconds=pause)
