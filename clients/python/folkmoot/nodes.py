"""Sends requests to the nodes, and moves to the next node after a failure."""

import json
import re
import secrets
from asyncio import CancelledError
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from time import monotonic
from typing import Any, TypeVar
from weakref import WeakSet

from .connections import RUNNING_MAX, Connections, Endpoint
from .drivers import AsyncioDriver, Driver, Flag, Places, Work
from .errors import FolkmootError, OutcomeUnknown, Refused, Unavailable, is_crowded, is_lasting, is_temporary, refusal
from .request import Answer, Body, Request
from .retry import Backoff, Retry
from .session import Session
from .target import Target
from .trust import Trust
from .wire import LOOK, SILENCE_MAX, Broken, Response

T = TypeVar("T")

CLOCK = "folkmoot-clock"
# The time limit of the check whether a node still runs. Even a busy node answers it at once.
PROBE_TIMEOUT = 2.0
# This long after the end of a caller's wait, a node gets a first check, with this shorter limit.
OVERDUE, OVERDUE_TIMEOUT = 0.1, 0.4
PROBE = Request("GET", "/healthz")
# A POST to these paths changes nothing.
SEARCHES = re.compile(r"/v1/(nearest/|knowledge/similar|assign|results|schemas/[^/]+/check)")
# A cancelled caller waits this many seconds for the withdrawal of its request. The rest happens in the background.
WITHDRAWAL_WAIT = 0.2
# The time limit for releasing a lease, in seconds. If the release fails, the lease expires by itself.
RELEASE_MAX = 5.0
# The time limit of one decision, in seconds. A node waits 5 s for the voters, and then answers with an error.
DECISION_TIME = 6.0

_decode = json.JSONDecoder().raw_decode


class Nodes:
    def __init__(self, driver: Driver, target: Target, backoff: Backoff, timeout: float, session: Session) -> None:
        self.driver, self.target, self.timeout, self.session = driver, target, timeout, session
        self.urls, self.current, self._backoff = list(target.urls), 0, backoff
        self.headers = {"authorization": f"Bearer {target.token}"} if target.token else {}
        # Without this header, a node of version 0.5 creates documents that do not belong in their reserved collection.
        self.headers["folkmoot-strict"] = "1"
        self.trust, self._places = Trust(driver, target), Places(driver, RUNNING_MAX)
        self.connections = Connections(driver, self.trust.context, target.is_default)
        # Handlers stop when the client is closing. Its dependents are other clients, which close with it.
        self.closing, self.closed, self.dependents = Flag[None](), Flag[None](), WeakSet[Nodes]()
        # The jobs for which the client must stay open, and whether each only undoes a request.
        self._holders = dict[Flag[None], bool]()
        self._endpoints = [Endpoint(url, self.headers) for url in self.urls]
        # The last check of each node: whether it hangs, and when the check ended. All waiting requests share it.
        self._checks = dict[int, Flag[tuple[bool, float]]]()
        # The node of `start` has left a request without an answer. The next request first finds out whether it lives.
        self._may_be_dying = False
        if target.own:
            target.own.use()

    async def reach(self, node: int, call: Callable[[str], Awaitable[T]]) -> T:
        """Passes the URL to `call`. If the node of `start` has died, this first starts it again."""
        if not (own := self.target.own):
            return await call(self.urls[node])
        try:
            # Its successor may have the same socket, but would not count this process as a user.
            if own.has_node() and not self._may_be_dying:
                return await call(self.urls[node])
        except Broken as error:
            self._may_be_dying = not isinstance(error, TimeoutError)
            raise
        except Unavailable as error:
            if self.closed or not isinstance(error.__cause__, OSError):
                raise
        self.urls[node], self._may_be_dying = await self.driver.offload(own.revive), False
        return await call(self.urls[node])

    def retry(self, session: Session | None = None, is_patient: bool = False) -> Retry:
        return Retry(self.driver, self._backoff, len(self.urls), self.closed, session, is_patient)

    def leave(self, node: int) -> int:
        """Returns the node after `node`. New requests start there too."""
        following = (node + 1) % len(self.urls)
        if self.current == node:
            self.current = following
        return following

    async def send(
        self,
        node: int,
        request: Request,
        clock: str | None = None,
        timeout: float | None = None,
        is_urgent: bool = False,
    ) -> Answer:
        """One attempt at one node. It ends early if this node hangs while another node answers.

        A request about a lease is urgent: it does not wait behind other requests.
        """
        if self.closed:
            raise Unavailable("the client is closed")
        if type(self.driver) is AsyncioDriver:
            self.driver.loop()
        if request.undo:
            send = partial(self.send, node, clock=clock, timeout=timeout, is_urgent=is_urgent)
            return await self._send_revocably(node, request, send, request.undo)
        url, timeout = self.urls[node], timeout or self.timeout
        if self.trust.missing:
            await self.trust.prepare(url, timeout)
        hangs = partial(self.hangs, node) if len(self.urls) > 1 and request is not PROBE else None
        message = self._endpoints[node].message(request, clock)
        pool, has_own = self.connections, self.target.own
        exchange = partial(pool.exchange, message, timeout, hangs)
        try:
            if is_urgent or (pool.idle[url] and not pool.busy):
                response: Response | None = await (self.reach(node, exchange) if has_own else exchange(url))
            else:
                response = await self._places.run(partial(self.reach, node, exchange), timeout)
            if not response:
                raise Unavailable(f"cannot reach {url}: {RUNNING_MAX} other requests of this client still run")
        except Broken as error:
            raise OutcomeUnknown(f"{url} did not answer: {error}") from error
        status, headers, data = response
        if not 200 <= status < 300:
            raise refusal(status, data, headers.get(CLOCK))
        text = data.decode("utf-8", "replace")
        try:
            is_json = text and headers.get("content-type", "").startswith("application/json")
            body = _decode(text.lstrip())[0] if is_json else text or None
        except (ValueError, RecursionError) as error:
            raise OutcomeUnknown(f"{url} answered with malformed JSON") from error
        return Answer(body if request.is_raw else Body(body if type(body) is dict else ()), headers)

    async def send_in_session(self, node: int, request: Request, blank: str | None = None) -> Answer:
        """Like `send`, and keeps the clock of the answer. It sends `blank` if the session has no clock yet."""
        clock = self.session.clock
        try:
            answer = await self.send(node, request, clock or blank)
        except Refused as error:
            self.session.advance(error._clock, clock)
            raise
        self.session.advance(answer.headers.get(CLOCK), clock)
        return answer

    async def ask(self, request: Request, stays_if_crowded: bool = False) -> Answer:
        """Tries each node, and goes on only while one is behind the session.

        Only a read is repeated after a node may have received it.
        """
        retry = None
        while True:
            node, attempts = self.current, len(self.urls)
            failures: list[FolkmootError] = []
            while len(failures) < attempts:
                try:
                    return await self.send_in_session(node, request)
                except FolkmootError as error:
                    if not is_temporary(error) or (stays_if_crowded and is_crowded(error)):
                        raise
                    # The first attempt may have used an idle connection that was broken.
                    has_reached_node = isinstance(error, Refused) or isinstance(error.__cause__, TimeoutError)
                    attempts += not (failures or has_reached_node)
                    failures.append(error)
                    node = self.leave(node)
                    if isinstance(error, OutcomeUnknown) and not is_read(request):
                        raise
            retry = retry or self.retry(self.session)
            if not await retry.wait_for_catch_up(failures):
                last = next(filter(is_lasting, failures), failures[-1])
                raise Unavailable(str(last)) if isinstance(last, OutcomeUnknown) else last

    async def insist(
        self, request: Request, timeout: float, total: float = inf, pause_max: float = inf, clock: str | None = None
    ) -> Any:
        """Repeats a request about a lease at any node, until it gets a final answer. It must be repeatable."""
        node, retry = self.current, self.retry(is_patient=True)
        cause = ""
        with self.driver.until(seconds=total):
            while total > 0:
                try:
                    return (await self.send(node, request, clock=clock, timeout=timeout, is_urgent=True)).body
                except FolkmootError as error:
                    if not is_temporary(error) or self.closed:
                        raise
                    cause = f": {error}"
                    node = self.leave(node)
                    await retry.after(error, pause_max)
        raise Unavailable(f"no node confirmed {request.method} {request.path} in time{cause}")

    async def within(self, wait: float, *flags: Flag[Any], is_limit: bool = False) -> bool:
        """Waits for a flag. After `wait`, only a node that runs gets more time, to finish one decision.

        A wait of 0 only forbids waiting for others. It is no time limit, so a slow node gets the usual check.
        """
        timeout = OVERDUE_TIMEOUT if wait or is_limit else PROBE_TIMEOUT
        if not await self.driver.wait(*flags, seconds=wait + OVERDUE):
            with self.driver.until(*flags, seconds=min(self.timeout, DECISION_TIME)):
                while True:
                    if not await self.answers(node := self.current, timeout):
                        if not await self.any_answers(node, timeout):
                            break
                        self._checks[node] = self.driver.spawn(_has_hung)
                    timeout = PROBE_TIMEOUT
                    await self.driver.wait(seconds=LOOK)
        return any(flags)

    async def answers(self, node: int, timeout: float = PROBE_TIMEOUT) -> bool:
        try:
            await self.send(node, PROBE, timeout=timeout, is_urgent=True)
        except FolkmootError as error:
            return isinstance(error, Refused) and error.status < 500
        return True

    async def any_answers(self, besides: int | None, timeout: float = PROBE_TIMEOUT) -> bool:
        """True if a node other than `besides` answers. Otherwise this client may be offline."""
        others = (it for it in range(len(self.urls)) if it != besides)
        probes = [self.driver.spawn(partial(self.answers, it, timeout)) for it in others]
        while True:
            running = [it for it in probes if not it]
            if (answers := any(it.result() for it in probes if it and not it.error)) or not running:
                return answers
            await self.driver.wait(*running)

    def hangs(self, node: int) -> bool:
        """True if the last check found this node frozen while another one answered. Starts the next check."""

        async def check() -> tuple[bool, float]:
            return not await self.answers(node) and await self.any_answers(node), monotonic()

        last = self._checks.get(node)
        if last is None or last.error or (last and monotonic() - last.result()[1] >= SILENCE_MAX):
            last = self._checks[node] = self.driver.spawn(check)
        return bool(last and last.result()[0])

    def hold(self, work: Work[None], undoes: bool = False) -> Flag[None]:
        """Runs `work` to its end, whoever is cancelled. The client stays open meanwhile."""
        self._holders[job := self.driver.spawn(work, is_lasting=True)] = undoes
        job.then(partial(self._holders.pop, job, None))
        return job

    async def settle(self, seconds: float, only_undoing: bool = True) -> bool:
        """Waits for the jobs of `hold`. Returns False if some still run."""
        deadline = monotonic() + seconds
        while jobs := [job for job, undoes in self._holders.copy().items() if not job and undoes >= only_undoing]:
            if not await self.driver.wait(jobs[-1], seconds=deadline - monotonic()):
                return False
        return True

    def close(self) -> None:
        """Any thread can call this. Running handlers lose their leases."""
        self.closing.set()
        self.closed.set()
        self.connections.close()
        for other in list(self.dependents):
            if not other.closed:
                other.close()

    async def _send_revocably(
        self, node: int, request: Request, send: Callable[[Request], Awaitable[Answer]], undo: Callable[[Any], Any]
    ) -> Answer:
        """A cancel does not close the connection, because a grant may be on its way, and somebody must release it."""
        id = secrets.token_hex(16)

        async def ask() -> Answer:
            with self.driver.until(dropped):
                return await send(request.with_header("folkmoot-wait", id))
            raise OutcomeUnknown("the request was withdrawn")

        async def revoke(pause: float = 0.01) -> None:
            # The withdrawal asks the node to answer now. It can overtake the request, so it is repeated.
            with self.driver.until(asking, seconds=RELEASE_MAX):
                while not asking:
                    with suppress(FolkmootError):
                        await self.send(node, Request("DELETE", f"/v1/waits/{id}"), is_urgent=True)
                    await self.driver.wait(seconds=(pause := 2 * pause))
            dropped.set()
            await self.driver.wait(asking)
            if not isinstance(asking.error, Refused | Unavailable):
                await undo(None if asking.error else asking.result().body)

        dropped = Flag[None]()
        try:
            return await self.driver.join(asking := self.driver.spawn(ask))
        except CancelledError:
            self.hold(revoke, undoes=True)
            raise


def is_read(request: Request) -> bool:
    """True if the request changes nothing."""
    return request.method == "GET" or bool(SEARCHES.match(request.path))


async def _has_hung() -> tuple[bool, float]:
    return True, monotonic()
