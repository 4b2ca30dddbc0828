"""Runs examples/gpu_fleet, which checks its own data, and reads its story."""

import re
import subprocess
import sys
from pathlib import Path


def test_both_sites_work_in_a_cut_and_only_the_one_with_the_quorum_releases():
    example = Path(__file__).parents[3] / "examples/gpu_fleet/run.py"
    story = subprocess.run([sys.executable, "-B", example], stdout=subprocess.PIPE, text=True)
    print(story.stdout)
    assert story.returncode == 0
    before, cut, after = re.split("^The (?:sites are cut|network heals).*$", story.stdout, flags=re.MULTILINE)

    assert "west-1 leads" in before
    assert "the west has finished 6 tasks, 6 of them without a quorum" in cut
    assert "east-1 leads" in before + cut
    assert "releases west-model-3" not in cut
    assert after.count("yes: ") == 3
