"""Ranks the rows, and prints them."""

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass

from .features import Feature
from .measure import FACTOR, GROWTH_MAX, Costs

# The target: a call takes at most this many times the CPU time of its peer.
PEER_RATIO_MAX = 2
HEAD = ("row", "size", "wall", "node", "client", "growth", "peer", "wall", "CPU", "ratio", "")


@dataclass(frozen=True)
class Row:
    name: str
    feature: Feature
    size: int
    costs: Costs
    peer: tuple[str, Costs] | None

    @property
    def breaks_rule(self) -> bool:
        return self.costs.growth > GROWTH_MAX and not self.feature.reads_all

    @property
    def ratio(self) -> float:
        return self.costs.large.cpu / self.peer[1].large.cpu if self.peer else 0

    def badness(self) -> tuple[float, float, float]:
        return self.costs.growth if self.breaks_rule else 0, self.ratio, self.costs.large.cpu


def table(rows: Sequence[Row]) -> str:
    lines = [HEAD, *(_cells(row) for row in sorted(rows, key=Row.badness, reverse=True))]
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    text = [
        "  ".join(f"{cell:{side}{width}}" for cell, side, width in zip(line, "<>>>>><>>><", widths, strict=True))
        for line in lines
    ]
    compared = [row.ratio for row in rows if row.peer]
    return "\n".join(line.rstrip() for line in text) + (
        f"\n\nTimes are in ms for one call at the large size. `node`, `client` and `CPU` are CPU time."
        f"\n{sum(row.breaks_rule for row in rows)} of {len(rows)} rows cost over {GROWTH_MAX} times as much at {FACTOR}"
        " times the size. A growth in brackets is that of a call which reads all the data."
        f"\nOf {len(compared)} rows with a peer, {sum(it < 1 for it in compared)} cost less than the peer, and"
        f" {sum(it > PEER_RATIO_MAX for it in compared)} cost over {PEER_RATIO_MAX} times as much."
    )


def json_lines(rows: Sequence[Row]) -> str:
    def line(row: Row) -> str:
        verdict = {"growth": row.costs.growth, "reads_all": row.feature.reads_all, "breaks_rule": row.breaks_rule}
        peer = row.peer and {"name": row.peer[0], "ratio": row.ratio, "seconds": asdict(row.peer[1])}
        return json.dumps({"row": row.name, "size": row.size, "seconds": asdict(row.costs), **verdict, "peer": peer})

    return "\n".join(map(line, sorted(rows, key=Row.badness, reverse=True)))


def _cells(row: Row) -> tuple[str, ...]:
    cost = row.costs.large
    growth = f"({row.costs.growth:.1f})" if row.feature.reads_all else f"{row.costs.growth:.1f}"
    beside = ("",) * 4
    if row.peer:
        name, costs = row.peer
        beside = name, _ms(costs.large.wall), _ms(costs.large.cpu), f"{row.ratio:.1f}"
    marks = ["GROWS"] * row.breaks_rule + ["SLOW"] * (row.ratio > PEER_RATIO_MAX)
    return row.name, str(row.size), *map(_ms, (cost.wall, cost.server, cost.client)), growth, *beside, " ".join(marks)


def _ms(seconds: float) -> str:
    return f"{seconds * 1_000:.2f}"
