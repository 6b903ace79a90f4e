"""The Go toolchain, and the programs that scripts/build-go-package.sh builds with it."""

import functools
import os
import subprocess
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).resolve().parents[4]


class GoBuild(NamedTuple):
    toolchain: Path
    driver: Path
    tests: Path


@functools.cache
def build_go(projects: Path) -> GoBuild:
    environment = {**os.environ, "CARGO_TARGET_DIR": str(projects.parent)}
    toolchain = subprocess.check_output([ROOT / "scripts/build-go-package.sh"], env=environment, text=True)
    folder = projects.parent / "drivers/go-package"
    return GoBuild(Path(toolchain.strip()), folder / "package-driver", folder / "package-tests")
