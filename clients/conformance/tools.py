"""Prepares the adapters. Each function returns the command of an adapter, and its environment variables."""

import subprocess
import sys
from pathlib import Path
from shutil import copy, copytree

HERE = Path(__file__).resolve().parent
Adapter = tuple[list[str], dict[str, str]]


def python(scratch: Path) -> Adapter:
    """The asynchronous form of the Python client."""
    return [sys.executable, str(HERE / "adapter.py")], {"PYTHONPATH": str(HERE.parent / "python")}


def blocking(scratch: Path) -> Adapter:
    """The blocking form of the Python client."""
    return [sys.executable, str(HERE / "adapter_blocking.py")], {"PYTHONPATH": str(HERE.parent / "python")}


def typescript(scratch: Path) -> Adapter:
    """Builds a copy of the package. The build also checks the types."""
    source, built = HERE.parent / "typescript", scratch / "typescript"
    if not (source / "node_modules/.bin/tsc").exists():
        raise FileNotFoundError("the packages of the TypeScript client are missing: run `.ci/install npm`")
    copytree(source, built, ignore=lambda *_: ["node_modules", "dist"])
    (built / "node_modules").symlink_to(source / "node_modules")
    subprocess.run(["npm", "run", "--silent", "build"], cwd=built, check=True)
    return ["node", str(copy(HERE / "adapter.mjs", built))], {}


def run_typescript_tests(scratch: Path) -> None:
    """Runs the unit tests in the copy that `typescript` has built."""
    subprocess.run(["node", "--test", *(scratch / "typescript/test").iterdir()], stdout=sys.stderr, check=True)
