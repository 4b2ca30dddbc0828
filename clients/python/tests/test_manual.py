"""Runs the program of docs/fleet/langgraph.md as a reader would."""

import re
from pathlib import Path

import pytest


def test_the_program_in_the_manual_remembers(nodes: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    page = (Path(__file__).parents[3] / "docs/fleet/langgraph.md").read_text(encoding="utf-8")
    [code] = re.findall(r"^# memory.py\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    exec(code.replace("http://127.0.0.1:7117", nodes[0]), {})
    assert "I prefer tea" in capsys.readouterr().out
