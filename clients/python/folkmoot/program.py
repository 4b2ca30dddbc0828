"""Finds and runs the program `folkmoot`."""

import json
import os
import shutil
import subprocess
from collections.abc import Mapping
from contextlib import suppress
from importlib import metadata
from typing import Any

MISSING = "the program `folkmoot` is missing: install the wheel for Linux or macOS, or set FOLKMOOT_PROGRAM"


def find() -> str | None:
    """Prefers the program of this package to the `PATH`. A notebook often runs without an activated environment."""
    if named := os.getenv("FOLKMOOT_PROGRAM"):
        return named
    with suppress(metadata.PackageNotFoundError):
        for file in metadata.files("folkmoot") or []:
            if file.name == "folkmoot" and os.access(path := str(file.locate()), os.X_OK):
                return path
    return shutil.which("folkmoot")


def ask(program: str, *arguments: str, variables: Mapping[str, str]) -> Any:
    """Returns the JSON output of a command. Raises `ValueError` with the command's advice."""
    command = [program, "--json", *arguments]
    done = subprocess.run(command, env=variables, stdin=subprocess.DEVNULL, capture_output=True)
    if done.returncode:
        raise ValueError(advice(done.stderr))
    return json.loads(done.stdout)


def advice(stderr: bytes) -> str:
    """The error at the end of the program's output, without the log lines before it."""
    text = stderr.decode(errors="replace").strip()
    try:
        message = str(json.loads(text.rpartition("\n")[2])["message"])
    except (ValueError, LookupError, TypeError):
        # A node ends its log with plain text.
        message = f"\n{text}".rpartition("\nfolkmoot: ")[2]
    return message.partition("\nUsage:")[0].strip()[-2_000:]
