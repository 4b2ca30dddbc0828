"""Installs what the adapters need. Each function returns the command of an adapter, and its environment variables."""

import hashlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from shutil import copy, copytree, rmtree

HERE = Path(__file__).resolve().parent
Adapter = tuple[list[str], dict[str, str]]


class Missing(Exception):
    """A program is missing, or a package could not be installed."""


def python(cache: Path, scratch: Path) -> Adapter:
    """Also runs the unit tests of the package. `just langgraph` runs the test files that mention `langgraph`."""
    requirements = HERE / "requirements.txt"
    pip = [sys.executable, "-m", "pip", "install", "--no-deps", "--no-compile", "-r", str(requirements), "--target"]
    packages = _cached(cache, requirements, sys.version, lambda target: _install([*pip, str(target)], target))
    paths = os.pathsep.join([str(HERE.parent / "python"), str(packages)])
    tests = sorted(test for test in HERE.parent.glob("python/tests/test_*.py") if b"langgraph" not in test.read_bytes())
    pytest = [sys.executable, "-B", "-m", "pytest", "--quiet", "-p", "no:cacheprovider", *map(str, tests)]
    subprocess.run(pytest, env=os.environ | {"PYTHONPATH": paths}, stdout=sys.stderr, check=True)
    return [sys.executable, str(HERE / "adapter.py")], {"PYTHONPATH": paths}


def typescript(cache: Path, scratch: Path) -> Adapter:
    """Builds a copy of the package. The build also checks the types, and runs the unit tests."""
    source, built = HERE.parent / "typescript", scratch / "typescript"
    _install(["node", "-e", "if (parseInt(process.versions.node) < 20) throw 'Node 20 is needed'"], HERE)

    def install(target: Path) -> None:
        for name in ("package.json", "package-lock.json"):
            copy(source / name, target)
        _install(["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund"], target)

    packages = _cached(cache, source / "package-lock.json", "", install)
    copytree(source, built, ignore=lambda *_: ["node_modules", "dist"])
    (built / "node_modules").symlink_to(packages / "node_modules")
    subprocess.run([built / "node_modules/.bin/tsc"], cwd=built, check=True)
    subprocess.run(["node", "--test", *(built / "test").iterdir()], stdout=sys.stderr, check=True)
    return ["node", str(copy(HERE / "adapter.mjs", built))], {}


def _cached(cache: Path, versions: Path, variant: str, install: Callable[[Path], None]) -> Path:
    target = cache.resolve() / hashlib.sha256(versions.read_bytes() + variant.encode()).hexdigest()[:16]
    if not target.exists():
        cache.mkdir(parents=True, exist_ok=True)
        # The rename keeps a broken installation out of the cache. It fails if another run was faster.
        partial = Path(tempfile.mkdtemp(dir=target.parent))
        try:
            install(partial)
            partial.rename(target)
        except OSError:
            if not target.exists():
                raise
        finally:
            rmtree(partial, ignore_errors=True)
    return target


def _install(command: list[str], directory: Path) -> None:
    try:
        subprocess.run(command, cwd=directory, check=True, capture_output=True, text=True, timeout=180)
    except (OSError, subprocess.SubprocessError) as error:
        raise Missing(f"{error} {str(getattr(error, 'stderr', None) or '')[-500:]}") from error
