"""Asks the nodes whether the work of this client, and their own, has reached the rest of the cluster."""

from dataclasses import dataclass
from time import monotonic

from .errors import FolkmootError, OutcomeUnknown, Unavailable, is_temporary
from .nodes import DECISION_TIME, Nodes
from .request import Request
from .writes import Writes

# A node lets one request wait for at most this many seconds.
WAIT_MAX = 30.0
# The pause before the next request, if a node has answered early or not at all.
PAUSE = 0.25


@dataclass(frozen=True)
class Delivery:
    """Tells whether work has reached the rest of the cluster. It counts as true only if it is `delivered`."""

    delivered: bool
    node: str
    """The name of the node that has answered."""
    writes: int
    """The number of writes that the voters have not confirmed."""
    reports: int
    """The number of tasks whose provisional reports are not settled."""
    obstacle: str | None
    """`in_progress`, `cut_off`, `elsewhere`, `blocked` or `alone`. None if the work is delivered."""
    detail: str
    """The answer as a sentence."""

    def __bool__(self) -> bool:
        return self.delivered


async def wait_for_delivery(writes: Writes, wait: float) -> Delivery:
    """Asks each node, because an earlier run of the program may have written at any of them.

    A node that does not answer is left out. The others then check the client's own writes, by its clock.
    """
    nodes, deadline = writes.nodes, monotonic() + wait
    if not await writes.flush(max(wait, DECISION_TIME)):
        raise Unavailable(f"not delivered: {len(writes)} writes of this client still wait for a node")
    clock = nodes.session.clock_of_all_writes
    while True:
        delivery, silence = None, None
        for node in range(len(nodes.urls)):
            try:
                delivery = await _wait_at(nodes, node, clock, deadline)
            except (Unavailable, OutcomeUnknown) as error:
                silence = error
                continue
            if not delivery.delivered:
                return delivery
        if delivery is not None:
            return delivery
        if monotonic() >= deadline or nodes.closed:
            raise silence if isinstance(silence, Unavailable) else Unavailable(str(silence))
        await nodes.driver.wait(nodes.closed, seconds=PAUSE)


async def _wait_at(nodes: Nodes, node: int, clock: str | None, deadline: float) -> Delivery:
    """The first request does not wait, so that a node which fails later has already said that work is missing."""

    async def ask(wait: float, rest: str | None) -> tuple[Delivery, str | None]:
        request = Request.of("GET", "/v1/delivery", params={"wait_ms": round(wait * 1000), "rest": rest})
        body = (await nodes.send(node, request, clock, timeout=nodes.timeout + max(wait, DECISION_TIME))).body
        delivery = Delivery(
            body["delivered"], body["node"], body["writes"], body["reports"], body["obstacle"], body["detail"]
        )
        return delivery, body["rest"]

    delivery, rest = await ask(0, None)
    while not (delivery.delivered or delivery.obstacle == "alone" or nodes.closed) and monotonic() < deadline:
        await nodes.driver.wait(nodes.closed, seconds=PAUSE)
        try:
            delivery, rest = await ask(min(max(deadline - monotonic(), 0), WAIT_MAX), rest)
        except FolkmootError as error:
            if not is_temporary(error):
                raise
    return delivery
