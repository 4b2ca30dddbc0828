"""Fills the servers, and times the calls of a feature at both sizes."""

import gc
import resource
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from .features import Feature
from .peers import Etcd, Etcdctl
from .processes import Site, Tools, cpu_seconds
from .store import Data, Store

FACTOR = 10
# The rule: a call may cost this many times as much at the large size, unless it has to read all the data.
GROWTH_MAX = 2
# A round has as many calls as fit into this many seconds. More calls would change the size of the smallest data sets.
ROUND_SECONDS = 0.025
CALLS_MAX = 16


@dataclass(frozen=True)
class Cost:
    """The seconds of one call."""

    wall: float
    server: float
    client: float

    @property
    def cpu(self) -> float:
        return self.server + self.client


@dataclass(frozen=True)
class Costs:
    small: Cost
    large: Cost

    @property
    def growth(self) -> float:
        """The node counts by itself too, because the start of a command would hide its growth."""
        of_server = self.large.server / self.small.server if self.small.server else 0
        return max(self.large.cpu / self.small.cpu, of_server)


@dataclass(frozen=True)
class Method:
    seed: int
    scale: float
    rounds: int

    def sizes(self, data: type[Data]) -> tuple[int, int]:
        # The data sets divide their size into groups of up to 20.
        small = 20 * max(1, round(data.small * self.scale / 20))
        return small, small * FACTOR


class Bench:
    """The servers of one data set, which its features share. Each starts when a row first needs it."""

    def __init__(self, tools: Tools, method: Method) -> None:
        self._tools, self._method, self.cleanup = tools, method, ExitStack()
        self._filled: dict[type[Store], list[Data]] = {}

    def measure(self, feature: Feature, interface: type[Store]) -> Costs:
        both = self._data(feature, interface)
        with ExitStack() as stack:
            stores = [interface(data.store.server) for data in both]
            for store in stores:
                stack.push(store.cleanup)
                if self._method.rounds > 1:
                    store.warm_up()
            costs = self._rounds(feature, stores, both)
            # A flush or another program can spoil most rounds of one size, but seldom twice.
            if costs.growth > GROWTH_MAX and not feature.reads_all and self._method.rounds > 1:
                costs = min(costs, self._rounds(feature, stores, both), key=lambda it: it.growth)
            return costs

    def _rounds(self, feature: Feature, stores: Sequence[Store], both: Sequence[Data]) -> Costs:
        """The sizes take turns, so that a change in the speed of the machine hits both."""

        def turn(calls: int) -> list[Cost]:
            return [_time(feature, store, data, calls) for store, data in zip(stores, both, strict=True)]

        # The first call opens connections and fills caches.
        costs = turn(1)
        rounds = [costs]
        if self._method.rounds > 1:
            calls = round(ROUND_SECONDS / max(it.cpu for it in turn(1)))
            rounds = [turn(min(max(calls, 1), CALLS_MAX)) for _ in range(self._method.rounds)]
        return Costs(_median([small for small, _ in rounds]), _median([large for _, large in rounds]))

    def _data(self, feature: Feature, interface: type[Store]) -> list[Data]:
        filler = Etcd if interface is Etcdctl else interface if interface is feature.peer else feature.filler()
        if filler not in self._filled:
            small, large = self._method.sizes(feature.data)
            both = [self._fill(feature, filler, small, False), self._fill(feature, filler, large, True)]
            _settle([pid for data in both for pid in data.store.server.pids])
            self._filled[filler] = both
        return self._filled[filler]

    def _fill(self, feature: Feature, filler: type[Store], size: int, is_large: bool) -> Data:
        directory = Path(self.cleanup.enter_context(tempfile.TemporaryDirectory(dir=self._tools.scratch)))
        store = filler(self.cleanup.enter_context(filler.start(Site(self._tools, directory, is_large))))
        self.cleanup.push(store.cleanup)
        return feature.data(store, size, self._method.seed)


def _time(feature: Feature, store: Store, data: Data, count: int) -> Cost:
    calls = [feature.make(data) for _ in range(count)]
    # A collection would visit the data sets, which are no part of any client.
    gc.disable()
    try:
        before = _clocks(store)
        answers = store.run(calls)
        after = _clocks(store)
    finally:
        gc.enable()
    for call, answer in zip(calls, answers, strict=True):
        call.check(answer)
    if proof := calls[-1].proof:
        proof.check(data.store.do(proof.verb, *proof.arguments))
    return Cost(*((end - start) / count for start, end in zip(before, after, strict=True)))


def _clocks(store: Store) -> tuple[float, float, float]:
    commands = resource.getrusage(resource.RUSAGE_CHILDREN)
    client = time.process_time() + commands.ru_utime + commands.ru_stime + cpu_seconds(store.pids)
    return time.perf_counter(), cpu_seconds(store.server.pids), client


def _median(costs: Sequence[Cost]) -> Cost:
    return Cost(median(it.wall for it in costs), median(it.server for it in costs), median(it.client for it in costs))


def _settle(pids: Sequence[int]) -> None:
    """Waits for up to 5 s until the servers have finished the work that follows a fill."""
    for _ in range(50):
        before = cpu_seconds(pids)
        time.sleep(0.1)
        if cpu_seconds(pids) - before < 0.005:
            return
