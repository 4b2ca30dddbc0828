"""Times each feature through each interface, at two sizes, and prints the worst rows first."""

import argparse
import random
import signal
import sys
import tempfile
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from itertools import groupby
from pathlib import Path

from . import report
from .features import FEATURES, INTERFACES, Feature
from .measure import Bench, Costs, Method
from .processes import Missing, Tools
from .report import Row
from .store import Store

Selected = tuple[str, Feature, type[Store]]


def main() -> int:
    options = parse_arguments()
    # The servers must end with the benchmark.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if not (selected := list(select(options.rows))):
        sys.exit("no row has such a name: --list prints all names")
    if options.list:
        print(*(name for name, _, _ in selected), sep="\n")
        return 0
    method = Method(options.seed, 0, 1) if options.check else Method(options.seed, options.scale, 5)
    say(f"{len(selected)} rows with --seed {method.seed}")
    program = options.program.resolve()
    with tempfile.TemporaryDirectory(prefix="breadth-") as scratch:
        tools = Tools(program, (options.rust or program.with_name("folkmoot-bench")).resolve(), Path(scratch))
        with tools.cleanup:
            run = Run(tools, method, has_peers=not options.alone)
            run.measure(selected)
    if not options.check:
        print(report.json_lines(run.rows) if options.json else report.table(run.rows))
    for line in (*sorted(run.missing), *run.failures):
        say(line)
    return 1 if run.failures else 0


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser("just breadth", description=__doc__)
    parser.add_argument("program", type=Path, help="the program folkmoot, from an optimized build")
    parser.add_argument("rows", nargs="*", help="only rows whose names match, such as task or 'list.*/python'")
    parser.add_argument("--list", action="store_true", help="print the names of the rows")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000), help="chooses the data and the calls")
    parser.add_argument("--scale", type=float, default=1, help="multiplies both sizes")
    parser.add_argument("--alone", action="store_true", help="leave out the peers")
    parser.add_argument("--check", action="store_true", help="only check the answers, at tiny sizes")
    parser.add_argument("--json", action="store_true", help="print a line of JSON for each row, with both sizes")
    parser.add_argument("--rust", type=Path, help="the program folkmoot-bench, if it is not beside folkmoot")
    return parser.parse_intermixed_args()


def select(patterns: Sequence[str]) -> Iterator[Selected]:
    for feature in FEATURES:
        for interface in INTERFACES:
            name = f"{feature.name}/{interface.name}"
            if interface.offers(feature.verb) and any(fnmatchcase(name, f"*{it}*") for it in patterns or [""]):
                yield name, feature, interface


class Run:
    """Goes on after a row has failed, or a tool is missing."""

    def __init__(self, tools: Tools, method: Method, has_peers: bool) -> None:
        self._tools, self._method, self._has_peers = tools, method, has_peers
        self._measured: dict[tuple[str, type[Store]], Costs | None] = {}
        self.rows, self.failures, self.missing = list[Row](), list[str](), set[str]()

    def measure(self, selected: Sequence[Selected]) -> None:
        for data, rows in groupby(selected, lambda it: it[1].data):
            small, large = self._method.sizes(data)
            say(f"{data.__name__}: {small} and {large}")
            bench = Bench(self._tools, self._method)
            with bench.cleanup:
                for name, feature, interface in rows:
                    if costs := self._costs(bench, feature, interface):
                        self.rows.append(Row(name, feature, large, costs, self._peer(bench, feature, interface)))

    def _peer(self, bench: Bench, feature: Feature, interface: type[Store]) -> tuple[str, Costs] | None:
        if self._has_peers and (peer := feature.peer_of(interface)) and (costs := self._costs(bench, feature, peer)):
            return peer.name, costs
        return None

    def _costs(self, bench: Bench, feature: Feature, store: type[Store]) -> Costs | None:
        if (key := (feature.name, store)) not in self._measured:
            self._measured[key] = None
            try:
                self._measured[key] = bench.measure(feature, store)
            except Missing as reason:
                self.missing.add(f"left out {store.name}, because {reason}")
            except Exception as error:
                self.failures.append(f"FAILED {feature.name}/{store.name}: {type(error).__name__}: {error}")
        return self._measured[key]


def say(line: str) -> None:
    print(line, file=sys.stderr)


if __name__ == "__main__":
    sys.exit(main())
