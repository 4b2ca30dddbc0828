"""The pods to run: those of the trace in the directory `FOLKMOOT_TRACES`, or else generated ones."""

import csv
import os
import random
from collections.abc import Iterator
from math import ceil
from pathlib import Path
from typing import NamedTuple

from usage import Resources

# The pods of the trace run this many times faster, and then for 1 to 5 seconds.
SPEED = 300


class Pod(NamedTuple):
    name: str
    needs: Resources
    seconds: float


def pods() -> Iterator[Pod]:
    directory = os.environ.get("FOLKMOOT_TRACES")
    return _of_trace(Path(directory, "openb_pods.csv")) if directory else _generated()


def _of_trace(path: Path) -> Iterator[Pod]:
    with path.open() as file:
        for row in csv.DictReader(file):
            # A pod that shares a GPU in the trace gets a whole one.
            cpus, memory_mb, gpus = ceil(int(row["cpu_milli"]) / 1_000), int(row["memory_mib"]), int(row["num_gpu"])
            seconds = (int(row["deletion_time"]) - int(row["creation_time"])) / SPEED
            yield Pod(row["name"], {"cpus": cpus, "memory_mb": memory_mb, "gpus": gpus}, min(max(seconds, 1), 5))


def _generated() -> Iterator[Pod]:
    dice = random.Random(1)
    for number in range(100_000):
        cpus, gpus = dice.choice([4, 4, 8, 12, 12, 19, 32]), dice.choice([0, 0, 1, 1, 1, 1, 1, 2])
        # As in the trace, a few pods fit only the largest host.
        if number % 100 == 17:
            cpus, gpus = 88, 8
        needs = {"cpus": cpus, "memory_mb": cpus * dice.choice([2_048, 4_096]), "gpus": gpus}
        yield Pod(f"pod-{number}", needs, dice.uniform(1, 5))
