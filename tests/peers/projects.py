"""The projects of projects.toml, and their installation."""

import json
import os
import shutil
import subprocess
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

from frameworks import GO_TEST_BINARY, PYTEST_REQUIREMENTS

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
TARGET = (ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "peers").resolve()


class Suite(NamedTuple):
    framework: str
    arguments: list[str]


class SentinelAddress(NamedTuple):
    port: int
    master_name: str


@dataclass(frozen=True)
class Project:
    name: str
    version: str
    suites: list[Suite]
    go_module: str | None = None
    requirements: list[str] = field(default_factory=list)
    port: int | None = None
    sentinel: SentinelAddress | None = None
    environment: dict[str, str] = field(default_factory=dict)

    @property
    def installation(self) -> Path:
        return TARGET / "projects" / self.name

    @property
    def source(self) -> Path:
        return self.installation / "source"

    def install(self) -> None:
        """Downloads and builds the project, unless that was done with the same versions."""
        wanted = json.dumps([self.version, self.go_module or [*PYTEST_REQUIREMENTS, *self.requirements]])
        stamp = self.installation / "installed.json"
        if stamp.exists() and stamp.read_text() == wanted:
            return
        print(f"installing {self.name} {self.version} …", file=sys.stderr)
        if self.installation.exists():
            shutil.rmtree(self.installation)
        self.installation.mkdir(parents=True)
        if self.go_module:
            self._install_go_module()
        else:
            self._install_source_distribution()
        stamp.write_text(wanted)

    def _install_go_module(self) -> None:
        # scripts/setup-peers.sh makes the link.
        go = (TARGET / "go").resolve()
        settings = {"GOMODCACHE": str(TARGET / "go-modules"), "GOFLAGS": "-modcacherw", "GOWORK": "off", "CGO_ENABLED": "0"}
        environment = os.environ | settings
        download = [str(go), "mod", "download", "-json", f"{self.go_module}@v{self.version}"]
        module = json.loads(subprocess.check_output(download, cwd=self.installation, env=environment))
        shutil.copytree(module["Dir"], self.source, copy_function=shutil.copyfile)
        build = [str(go), "test", "-c", "-trimpath", "-vet=off", "-o", str(self.installation / GO_TEST_BINARY)]
        subprocess.run(build, cwd=self.source, env=environment, check=True)

    def _install_source_distribution(self) -> None:
        subprocess.run([sys.executable, "-m", "venv", self.installation / "venv"], check=True)
        pip = [str(self.installation / "venv/bin/python"), "-m", "pip", "--quiet", "--disable-pip-version-check"]
        download = self.installation / "download"
        release = f"{self.name}=={self.version}"
        subprocess.run([*pip, "download", "--no-deps", "--no-binary", self.name, "--dest", download, release], check=True)
        self.source.mkdir()
        subprocess.run(["tar", "-xf", next(download.iterdir()), "--no-same-owner", "--strip-components=1", "-C", self.source], check=True)
        subprocess.run([*pip, "install", self.source, *PYTEST_REQUIREMENTS, *self.requirements], check=True)


def parse_project(name: str, table: dict[str, Any]) -> Project:
    suites = table.pop("suites", [{"framework": "go" if "go_module" in table else "pytest"}])
    sentinel = table.pop("sentinel", None)
    return Project(
        name=name,
        suites=[Suite(suite["framework"], suite.get("arguments", [])) for suite in suites],
        sentinel=SentinelAddress(**sentinel) if sentinel else None,
        **table,
    )


def load_projects() -> dict[str, Project]:
    tables = tomllib.loads((HERE / "projects.toml").read_text())
    return {name: parse_project(name, table) for name, table in tables.items()}
