"""Installs each package from a local git URL with the commands of the manual, and takes a lock with it."""

import json
import os
import re
import shutil
import sys
from contextlib import ExitStack
from pathlib import Path

from application.expect import expect_equal
from servers.ports import HOST

from .go import ROOT, build_go
from .programs import make_folder, run
from .servers import Node

PYTHON_PROGRAM = """
import sys, lockgate, redis
with lockgate.Locks(redis.Redis(sys.argv[1], int(sys.argv[2]))).hold("git") as lock:
    print(lock.key.decode())
"""
NODE_PROGRAM = """
import Redis from "ioredis";
import { Locks } from "lockgate";
const client = new Redis(Number(process.argv[2]), process.argv[1]);
console.log(await new Locks(client).using("git", (lock) => lock.key));
client.disconnect();
"""
GO_TRACED_PROGRAM = """package main

import (
    "github.com/redis/go-redis/v9"
    "go.opentelemetry.io/otel"
    lockgate "lockgate.invalid/lockgate.git/clients/go"
    "lockgate.invalid/lockgate.git/clients/go/lockgateotel"
)

func main() {
    client := redis.NewClient(&redis.Options{})
    LINE
    locks.Close()
}
"""
RUST_WORKSPACE = ["Cargo.toml", "build.rs", "crates", "src"]
SHARED_MANIFEST_FIELDS = ["name", "version", "type", "engines", "sideEffects", "peerDependencies", "peerDependenciesMeta", "devDependencies"]


def _make_repository(folder: Path) -> str:
    """Commits the packages as they are in the work tree, without a tag, and returns the URL."""
    git = ["git", f"--git-dir={folder}", f"--work-tree={ROOT}", "-c", "user.name=test", "-c", "user.email=test@lockgate.invalid"]
    run("git", "init", "--quiet", "--bare", "--initial-branch=main", folder)
    run(*git, "add", "clients", "package.json", ".gitignore", "LICENSE", "README.md", *RUST_WORKSPACE, cwd=ROOT)
    run(*git, "commit", "--quiet", "--no-gpg-sign", "--message=Add the packages", cwd=ROOT)
    return folder.as_uri()


def _find_commands(heading: str) -> str:
    page = (ROOT / "docs/start/client-packages.md").read_text()
    return re.findall(rf"### {heading}\n.*?```sh\n(.*?)```", page, re.DOTALL)[0]


class Installer:
    def __init__(self, cleanup: ExitStack, projects: Path, node: Node) -> None:
        self.cleanup = cleanup
        self.projects = projects
        self.port = str(node.port)
        home = make_folder(cleanup)
        # The manual changes the user's git settings, for which this file stands.
        (home / "gitconfig").write_text('[protocol]\nallow = never\n[protocol "file"]\nallow = always\n')
        self.environment = {**os.environ, "GIT_CONFIG_GLOBAL": str(home / "gitconfig"), "GOFLAGS": "-buildvcs=false", "CGO_ENABLED": "0"}
        self.repository = home / "lockgate.git"
        self.environment["LOCKGATE_URL"] = _make_repository(self.repository)

    def _shell(self, script: str, folder: Path, programs: Path) -> str:
        environment = {**self.environment, "PATH": f"{programs}:{os.environ['PATH']}"}
        return run("bash", "-ec", script, is_quiet=False, cwd=folder, env=environment)

    def check_python(self) -> None:
        folder = make_folder(self.cleanup)
        run(sys.executable, "-m", "venv", "--without-pip", folder)
        # The tests' own pip saves the installation of one.
        pip = f'pip() {{ "{sys.executable}" -m pip --python "{folder}/bin/python" "$@"; }}\n'
        self._shell(pip + _find_commands("Python"), folder, folder / "bin")
        expect_equal("the output of Python", run(folder / "bin/python", "-I", "-c", PYTHON_PROGRAM, HOST, self.port), "git\n")

    def check_node(self) -> None:
        root, own = (json.loads((ROOT / name).read_text()) for name in ("package.json", "clients/typescript/package.json"))
        for field in SHARED_MANIFEST_FIELDS:
            expect_equal(f"{field} in the root's package.json", root[field], own[field])
        folder = make_folder(self.cleanup)
        (folder / "package.json").write_text("{}")
        self._shell(_find_commands("Node.js"), folder, folder)
        expect_equal("the README", (folder / "node_modules/lockgate/README.md").read_text(), (ROOT / "clients/typescript/README.md").read_text())
        (folder / "node_modules/ioredis").symlink_to(self.projects / "node/node_modules/ioredis")
        expect_equal("the output of Node.js", run("node", "--input-type=module", "-e", NODE_PROGRAM, HOST, self.port, cwd=folder), "git\n")

    def check_rust(self) -> None:
        """Cargo must find the sources that the workspace has built and tested, and need nothing else from the repository."""
        folder, home = make_folder(self.cleanup), make_folder(self.cleanup)
        # The checkout stays out of the user's own folder, and the downloads are shared with it.
        for name in ("registry", "config.toml"):
            if (shared := Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo")) / name).exists():
                (home / name).symlink_to(shared)
        shutil.copy(ROOT / "Cargo.lock", folder)
        commands = f"export CARGO_HOME={home}\ncargo init --quiet --vcs none --name example\n{_find_commands('Rust')}"
        packages = json.loads(self._shell(commands + "cargo metadata --format-version 1 --filter-platform host-tuple", folder, folder))["packages"]
        [package] = [package for package in packages if (package["source"] or "").startswith("git+")]
        expect_equal("the package from git", package["name"], "lockgate-client")
        run("diff", "--recursive", Path(package["manifest_path"]).parent, ROOT / "clients/rust")

    def check_go_tutorial(self) -> None:
        folder = make_folder(self.cleanup)
        page = (ROOT / "docs/start/tutorials/go.md").read_text().replace("127.0.0.1:7379", f"{HOST}:{self.port}")
        for name, text in re.findall(r"^`(\w+\.go)`:\n\n```go\n(.*?)```", page, re.DOTALL | re.MULTILINE):
            (folder / name).write_text(text)
        toolchain = build_go(self.projects).toolchain
        self._shell(f"go mod init example\n{_find_commands('Go')}", folder, toolchain)
        modules = self._shell("go list -m all", folder, toolchain)
        expect_equal("OpenTelemetry is among the modules", "opentelemetry" in modules, False)
        sessions = re.findall(r"```console\n\$ (.*?)\n(.*?)```", page, re.DOTALL)
        expect_equal("the number of sessions", len(sessions), 2)
        for command, output in sessions:
            printed = self._shell(command, folder, toolchain)
            expect_equal(f"the output of {command}", re.sub(r"\d{16}", "fence", printed), re.sub(r"\d{16}", "fence", output))
        self._check_go_tracing(folder, toolchain)

    def _check_go_tracing(self, folder: Path, toolchain: Path) -> None:
        page = (ROOT / "docs/start/client-packages.md").read_text()
        [(command, line)] = re.findall(r"## Tracing\n.*?```sh\n(.*?)```.*?```go\n(.*?)```", page, re.DOTALL)
        (folder / "traced.go").write_text(GO_TRACED_PROGRAM.replace("LINE", line))
        self._shell(f"export GOPRIVATE=lockgate.invalid\n{command}go mod tidy\ngo vet traced.go", folder, toolchain)


def check(cleanup: ExitStack, projects: Path, node: Node) -> None:
    installer = Installer(cleanup, projects, node)
    installer.check_go_tutorial()
    installer.check_python()
    installer.check_node()
    installer.check_rust()
