"""A worker that keeps its host as full as the waiting pods allow. Its arguments are its log and its lease."""

import sys

import usage

import folkmoot


def run_pod(task: folkmoot.Task) -> None:
    """The node has checked that the pod fits. A real worker would start a container here."""
    record = {"task": task.id, "id": task.attempt_id, "provisional": task.provisional, **task.requires}
    usage.occupy(sys.argv[1], record, task.payload["seconds"], folkmoot.check_lease)


with folkmoot.connect() as client:
    client.queue("pods").work(run_pod, lease=float(sys.argv[2]))
