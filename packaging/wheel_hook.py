"""Puts the program into the wheel: the file in `FOLKMOOT_PROGRAM`, or else a release build.

The program runs on Linux and macOS. On other systems, the wheel has only the client.
"""

import os
import platform
import re
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

# The oldest macOS on which the program starts. A program in `FOLKMOOT_PROGRAM` must be built with the same value.
MACOS = os.getenv("MACOSX_DEPLOYMENT_TARGET", "11.0")


class ProgramHook(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._scratch = TemporaryDirectory()
        if platform.system() not in ("Linux", "Darwin"):
            return
        program = Path(self._scratch.name, "folkmoot")
        subprocess.run(["strip", "-o", program, os.getenv("FOLKMOOT_PROGRAM") or self._build()], check=True)
        build_data.update(pure_python=False, tag=f"py3-none-{_system(program)}_{platform.machine()}")
        build_data["shared_scripts"][str(program)] = "folkmoot"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._scratch.cleanup()

    def _build(self) -> Path:
        command = ["cargo", "build", "--release", "--locked", "--features", "production"]
        subprocess.run(command, cwd=self.root, env=os.environ | {"MACOSX_DEPLOYMENT_TARGET": MACOS}, check=True)
        return Path(self.root, os.getenv("CARGO_TARGET_DIR", "target"), "release/folkmoot")


def _system(program: Path) -> str:
    if platform.system() == "Darwin":
        # From macOS 11 on, pip knows only the minor version 0.
        major, minor, *_ = f"{MACOS}.0".split(".")
        return f"macosx_{major}_{minor if major == '10' else 0}"
    # The program links only glibc and libgcc. So its newest symbol of glibc decides where it runs (PEP 600).
    glibc = max(map(int, re.findall(rb"GLIBC_2\.(\d+)", program.read_bytes())), default=None)
    return f"manylinux_2_{glibc}" if glibc else "linux"
