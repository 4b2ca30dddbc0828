"""Puts the program into the wheel: the file in `FOLKMOOT_PROGRAM`, or else a release build.

The program runs only on Linux. On other systems, the wheel has only the client.
"""

import os
import platform
import re
import subprocess
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface


class ProgramHook(BuildHookInterface):  # type: ignore[type-arg]
    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        self._scratch = TemporaryDirectory()
        if platform.system() != "Linux":
            return
        program = Path(self._scratch.name, "folkmoot")
        subprocess.run(["strip", "-o", program, os.getenv("FOLKMOOT_PROGRAM") or self._build()], check=True)
        # The program links only glibc and libgcc. So its newest symbol of glibc decides where it runs (PEP 600).
        glibc = max(map(int, re.findall(rb"GLIBC_2\.(\d+)", program.read_bytes())), default=None)
        system = f"manylinux_2_{glibc}" if glibc else "linux"
        build_data.update(pure_python=False, tag=f"py3-none-{system}_{platform.machine()}")
        build_data["shared_scripts"][str(program)] = "folkmoot"

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        self._scratch.cleanup()

    def _build(self) -> Path:
        subprocess.run(["cargo", "build", "--release", "--locked", "--features", "s3"], cwd=self.root, check=True)
        return Path(self.root, os.getenv("CARGO_TARGET_DIR", "target"), "release/folkmoot")
