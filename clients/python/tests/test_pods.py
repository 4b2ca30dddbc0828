"""Runs examples/pods with killed workers and a partition, and checks the logs of its workers and VMs."""

import json
import subprocess
import sys
from collections import Counter
from pathlib import Path

PODS = 40


def runs_of(log):
    """The last line of a run tells how long it has certainly gone on, also if its worker was killed."""
    return list({it["id"]: it for it in map(json.loads, log.read_text().splitlines())}.values())


def test_pods_and_vms_never_exceed_a_host_and_leave_nothing_reserved(tmp_path):
    example = Path(__file__).parents[3] / "examples/pods/run.py"
    subprocess.run([sys.executable, "-B", example, f"--pods={PODS}", "--faults", f"--logs={tmp_path}"], check=True)
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert [task["state"] for task in summary["tasks"]] == ["done"] * (PODS + len(summary["hosts"]))
    # An ordinary task logs only while `check_lease` passes. But no clock stops an offline task, so a very slow one can
    # outlive its lease, and with it the promise.
    attempts = [it for task in summary["tasks"] if task["offline"] for it in task["attempts"]]
    unleased = {it["id"] for it in attempts if it["outcome"] == "lost" or it.get("lease_lost")}

    everywhere = []
    for host, capacity in summary["hosts"].items():
        everywhere += (runs := runs_of(tmp_path / f"{host}.jsonl"))
        leased = [it for it in runs if it["id"] not in unleased]
        for run in leased:
            beside = [it for it in leased if it["from"] <= run["from"] <= it["until"]]
            used = sum((Counter(it["needs"]) for it in beside), Counter())
            assert used <= Counter(capacity), (host, beside)
        assert any(it["needs"] == capacity for it in runs), f"{host} has never had all its capacity free again"

    assert {it.get("task") for it in everywhere} >= {task["id"] for task in summary["tasks"]}
    assert {"early", "late"} <= {it["id"] for it in everywhere}
    assert any(it.get("provisional") for it in everywhere)
