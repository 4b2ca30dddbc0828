"""Support agents that each bring their own node. One of them is on call, and answers the ticket of each second.

    folkmoot chaos examples/on_call.toml -- python3 examples/on_call.py faulty  # fails
    folkmoot chaos examples/on_call.toml -- python3 examples/on_call.py fixed

The faulty agents trust their heartbeats. In a partition, each side misses the heartbeats of the other and puts an agent
on call, so customers get two answers. The fixed agents also ask the voters for each ticket.
"""

import os
import signal
import sys
import time
from tempfile import TemporaryDirectory

import folkmoot

# An agent without a heartbeat for this many seconds counts as gone.
SILENCE_MAX = 3


def is_on_call(node: folkmoot.Node, me: str) -> bool:
    """The first name among the agents that are alive is on call."""
    node.put(f"heartbeats/{me}", {"at": time.time()})
    alive = [beat.id for beat in node.find("heartbeats") if time.time() - beat.fields["at"] < SILENCE_MAX]
    return me == min(alive, default=me)


def claim(node: folkmoot.Node, me: str, ticket: int) -> bool:
    """A quorum gives each ticket to at most one agent."""
    is_free = {"op": "test", "path": "/owner", "value": None}
    take = {"op": "add", "path": "/owner", "value": me}
    node.patch(f"tickets/{ticket}", {"number": ticket}, upsert=True)
    try:
        node.patch(f"tickets/{ticket}", [is_free, take], durability="quorum")
    except folkmoot.OutcomeUnknown:  # The partition began during the request.
        return False
    except folkmoot.Refused as refusal:
        if refusal.code in ("patch-conflict", "no-quorum"):
            return False
        raise
    return True


def work(node: folkmoot.Node, me: str, is_fixed: bool) -> None:
    # A new agent first listens for the heartbeats of the others.
    listens_until = time.monotonic() + SILENCE_MAX
    while True:
        time.sleep(1 - time.time() % 1)
        ticket = round(time.time())
        if not is_on_call(node, me) or time.monotonic() < listens_until:
            continue
        if is_fixed and not claim(node, me, ticket):
            continue
        node.put(f"answers/{ticket}-{me}", {"ticket": ticket})
        print("answers ticket", ticket)


def main() -> None:
    if sys.argv[1:] not in (["faulty"], ["fixed"]) or "FOLKMOOT_JOIN" not in os.environ:
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    me = f"agent-at-{os.environ['FOLKMOOT_NODE']}"
    with TemporaryDirectory() as directory, folkmoot.start(directory, os.environ["FOLKMOOT_JOIN"], name=me) as node:
        work(node, me, is_fixed=sys.argv[1] == "fixed")


if __name__ == "__main__":
    main()
