"""Writes and reads the logs in which pods and VMs say what they use. As a program, it is the guest of a VM."""

import json
import sys
import time
from collections.abc import Callable
from math import inf
from pathlib import Path
from typing import Any

Record = dict[str, Any]
Resources = dict[str, int]
TICK = 0.2


def occupy(log: str, record: Record, seconds: float, check: Callable[[], None]) -> None:
    """Pretends to work. Each line says how long the work has run, because a killed process cannot log its end."""
    start = time.monotonic()
    with open(log, "ab", buffering=0) as file:
        while True:
            now = time.monotonic()
            check()
            file.write(json.dumps({**record, "from": start, "until": now}).encode() + b"\n")
            if now >= start + seconds:
                return
            time.sleep(min(TICK, start + seconds - now))


def read(log: Path) -> list[Record]:
    """The last line of each attempt and VM."""
    lines = log.read_text().split("\n")[:-1] if log.exists() else []
    return list({it["id"]: it for it in map(json.loads, lines)}.values())


def fits(needs: Resources, capacity: Resources) -> bool:
    return all(amount <= capacity[name] for name, amount in needs.items())


def share(records: list[Record], capacity: Resources, at: float) -> float:
    """How full a host is at one moment: the used share of its scarcest resource."""
    running = [it["needs"] for it in records if it["from"] <= at < it["until"]]
    return max(sum(needs.get(name, 0) for needs in running) / limit for name, limit in capacity.items())


def mean_share(records: list[Record], capacity: Resources, start: float, end: float) -> float:
    moments = [start + (end - start) * step / 1_000 for step in range(1_000)]
    return sum(share(records, capacity, at) for at in moments) / len(moments)


if __name__ == "__main__":
    occupy(sys.argv[1], json.loads(sys.argv[2]), inf, lambda: None)
