"""Sends the requests of a worker, and decides when a node may answer them without a quorum.

A decision of the voters is always better. So a request allows a provisional answer only after the other nodes have
refused it, or if the last answer about its claim was provisional already.
"""

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from math import inf
from time import monotonic
from typing import Any

from .drivers import Flag
from .errors import FolkmootError, OutcomeUnknown, Refused, Unavailable, is_temporary
from .nodes import CLOCK, PROBE_TIMEOUT, Nodes
from .request import Request
from .session import log

OnFailure = Callable[[FolkmootError], None]

ALLOW = {"folkmoot-provisional": "allow"}
# A worker that is offline looks this often for a node with a quorum, in seconds.
SEARCH_INTERVAL = 3.0


class Offline:
    """What the workers of one client know about its nodes. They share it, so that only one of them has to find out."""

    def __init__(self, nodes: Nodes) -> None:
        self.nodes = nodes
        # The node at which the client works offline, since when, and when the other nodes have last refused.
        self.node: int | None = None
        self._since = self._searched = -inf
        # The nodes that have not answered their last probe.
        self.silent = set[int]()
        self._probes = dict[int, Flag[None]]()

    def route_of_claim(self) -> "Route":
        """A new claim continues at the node of the last provisional answer, unless a search for a quorum is due."""
        return Route(self, self.node, is_provisional=monotonic() - self._searched < SEARCH_INTERVAL)

    def probe(self) -> dict[int, Flag[None]]:
        """Checks all nodes in the background. Returns the checks that are worth waiting for."""
        for node in range(len(self.nodes.urls)):
            if self._probes.get(node, True):
                self._probes[node] = self.nodes.driver.spawn(partial(self._probe, node))
        return {node: probe for node, probe in self._probes.copy().items() if node not in self.silent}

    def on_no_quorum(self, node: int) -> None:
        """Call this when `node` has answered provisionally, after the others have refused."""
        was_online, self.node, self._searched = self.node is None, node, monotonic()
        if was_online:
            self._since = monotonic()
            what = "offline tasks go on, and finished tasks are saved until the voters can confirm them"
            log.warning("working offline at %s, because no node has a quorum: %s", self.nodes.urls[node], what)

    def on_quorum(self, node: int, asked: float) -> None:
        # A long wait for a task can end long after the node has lost its quorum.
        if asked < self._since:
            return
        self.silent.clear()
        was_offline, self.node = self.node is not None, None
        if was_offline:
            log.warning("back online: %s has a quorum", self.nodes.urls[node])

    async def _probe(self, node: int) -> None:
        if await self.nodes.answers(node):
            self.silent.discard(node)
        else:
            self.silent.add(node)


class Route:
    """The requests about one claim. `node` has given the last answer, which may have been provisional."""

    def __init__(self, offline: Offline, node: int | None, is_provisional: bool) -> None:
        self._offline, self._nodes, self.node, self.is_provisional = offline, offline.nodes, node, is_provisional

    async def insist(
        self,
        request_of: Callable[[bool], Request],
        timeout: float,
        total: float = inf,
        pause_max: float = inf,
        clock: str | None = None,
        on_failure: OnFailure | None = None,
        is_patient: bool = True,
    ) -> Any:
        """Like `Nodes.insist`. `request_of` learns whether its request allows a provisional answer."""
        nodes, retry, cause = self._nodes, self._nodes.retry(is_patient=is_patient), ""
        search, began = _Search(self._offline, self.node, timeout), monotonic()
        node, allows = self._start(nodes.current)
        with nodes.driver.until(seconds=total):
            while total > 0:
                request, asked = request_of(allows), monotonic()
                if allows:
                    request = replace(request, headers=request.headers | ALLOW)
                try:
                    answer = await nodes.send(node, request, clock=clock, timeout=timeout, is_urgent=True)
                    if allows:
                        nodes.session.remember(answer.headers.get(CLOCK))
                    self._on_answer(answer.body, node, allows, asked, has_searched=bool(search.failures))
                    return answer.body
                except FolkmootError as error:
                    if not (is_temporary(error) or self._may_be_ignorant(node, error, began)) or nodes.closed:
                        raise
                    cause = f": {error}"
                    if on_failure:
                        on_failure(error)
                    following = await search.after(node, error)
                if not following:
                    await retry.after_round(list(search.failures.values()), pause_max)
                    following = self._start(search.best_node())
                    search = _Search(self._offline, self.node, timeout)
                # The other calls of the client follow, so that a handler writes at the node that gave it its task.
                if nodes.current == node:
                    nodes.current = following[0]
                node, allows = following
        request = request_of(False)
        raise Unavailable(f"no node confirmed {request.method} {request.path} in time{cause}")

    def branch(self) -> "Route":
        """The route of a claim that came with the last answer."""
        return Route(self._offline, self.node, self.is_provisional)

    def _start(self, usual: int) -> tuple[int, bool]:
        if self.is_provisional and self.node is not None:
            return self.node, True
        return usual, False

    def _may_be_ignorant(self, node: int, error: FolkmootError, began: float) -> bool:
        """A node on the other side has not heard of a provisional claim. So its own node gets time to return."""
        is_denial = isinstance(error, Refused) and error.code in ("not-holder", "not-found")
        return is_denial and self.is_provisional and node != self.node and monotonic() - began < self._nodes.timeout

    def _on_answer(self, answer: Any, node: int, allows: bool, asked: float, has_searched: bool) -> None:
        # The answer to a progress report does not say whether it is provisional, and nor does a claim without a task.
        is_provisional = allows and (answer.get("task") or answer).get("provisional")
        if is_provisional is None:
            return
        self.node, self.is_provisional = node, is_provisional
        if not is_provisional:
            self._offline.on_quorum(node, asked)
        elif has_searched:
            self._offline.on_no_quorum(node)


class _Search:
    """One round of attempts: at each node that answers a probe, and then provisionally at one that has no quorum."""

    def __init__(self, offline: Offline, preferred: int | None, timeout: float) -> None:
        self._offline, self._nodes, self._preferred = offline, offline.nodes, preferred
        self._patience, self._deadline = min(timeout, PROBE_TIMEOUT), inf
        self._probes, self._is_over = dict[int, Flag[None]](), False
        self.failures = dict[int, FolkmootError]()

    async def after(self, node: int, error: FolkmootError) -> tuple[int, bool] | None:
        """Returns the next node, and whether it may answer provisionally. Returns None at the end of the round."""
        count = len(self._nodes.urls)
        if not self.failures and count > 1:
            self._probes, self._deadline = self._offline.probe(), monotonic() + self._patience
        self.failures[node] = error
        if self._is_over:
            return None
        untried = [it % count for it in range(node, node + count) if it % count not in self.failures]
        if (other := await self._first_to_answer(untried)) is not None:
            return other, False
        if (fallback := self._fallback()) is not None:
            self._is_over = True
            return fallback, True
        return (untried[0], False) if untried else None

    def best_node(self) -> int:
        """Where the next round starts."""
        return next((node for node in self.failures if node not in self._offline.silent), next(iter(self.failures)))

    async def _first_to_answer(self, untried: list[int]) -> int | None:
        """The probes run at the same time. So the nodes that hang cost one short wait together, and only once."""
        silent = self._offline.silent
        while probes := {it: self._probes[it] for it in untried if it in self._probes and it not in silent}:
            for node, probe in probes.items():
                if probe and node not in silent:
                    return node
            if not await self._nodes.driver.wait(*probes.values(), seconds=self._deadline - monotonic()):
                silent.update(probes)
        return None

    def _fallback(self) -> int | None:
        failures = self.failures.items()
        able = [node for node, error in failures if isinstance(error, Refused) and error.code == "no-quorum"]
        if not able:
            # A node that has not noticed the cut yet lets the request wait for the voters.
            unknown = [node for node, error in failures if isinstance(error, OutcomeUnknown)]
            able = [node for node in unknown if node not in self._offline.silent]
        return self._preferred if self._preferred in able else next(iter(able), None)
