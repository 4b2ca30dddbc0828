"""Runs the programs of docs/fleet/langgraph.md as a reader would."""

import re
from pathlib import Path

import pytest


@pytest.mark.parametrize("name", ["memory.py", "resume.py"])
def test_a_program_remembers(nodes: list[str], capsys: pytest.CaptureFixture[str], tmp_path: Path, name: str) -> None:
    page = (Path(__file__).parents[3] / "docs/fleet/langgraph.md").read_text(encoding="utf-8")
    [code] = re.findall(rf"^# {name}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    exec(code.replace("http://127.0.0.1:7117", nodes[0]).replace('"./', f'"{tmp_path}/'), {})
    assert "I prefer tea" in capsys.readouterr().out
