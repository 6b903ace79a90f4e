"""Runs programs that use the installed packages."""

import json
import os
import shutil
import subprocess
import sys
import tempfile
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from application.expect import expect_equal
from servers.ports import HOST, free_port
from servers.processes import Process
from servers.wait import TIMEOUT_S, Failure

from .driver import CLIENTS
from .go import build_go

PROGRAM_TIMEOUT_S = 300
REQUESTS = 100


def run(*command, is_quiet=True, **options):
    result = subprocess.run(command, capture_output=True, text=True, timeout=PROGRAM_TIMEOUT_S, check=False, **options)
    if result.returncode or (is_quiet and result.stderr):
        raise Failure(f"{command} has ended with {result.returncode}:\n{result.stdout}{result.stderr}")
    return result.stdout


def make_folder(cleanup):
    return Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="lockgate-test-")))


def find_python_package(projects):
    [folder] = projects.glob("python/lib/*/site-packages")
    return folder


def check_python(projects, node):
    run(projects / "python/bin/python", "-I", CLIENTS / "python/package_programs.py", str(node.port))
    # The package's own environment has no OpenTelemetry, and that of the tests has.
    run(sys.executable, "-B", CLIENTS / "python/package_tracing.py", str(node.port), env={**os.environ, "PYTHONPATH": str(find_python_package(projects))})


def check_go(projects, node):
    run(build_go(projects).tests, env={**os.environ, "NODE_ADDRESS": f"{HOST}:{node.port}"})


class Gunicorn(Process):
    def __init__(self, cleanup, projects, node, flags):
        self._command = ["env", f"NODE_PORT={node.port}", f"HOME={make_folder(cleanup)}", sys.executable, "-B", "-m", "gunicorn", *flags]
        self._command += ["--worker-class=gevent", "--workers=2", f"--pythonpath={find_python_package(projects)},{CLIENTS / 'python'}"]
        super().__init__(cleanup)
        # A master that is killed leaves its workers behind.
        cleanup.callback(self.terminate)

    def _choose_ports(self):
        self.port = free_port()

    def _prepare_command(self):
        return [*self._command, f"--bind={HOST}:{self.port}", "package_site:application"]

    def _is_ready(self):
        return "Listening at" in self.log()

    def get(self, _number):
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"http://{HOST}:{self.port}/", timeout=TIMEOUT_S) as response:
            return int(response.read())


def check_gunicorn(cleanup, projects, node):
    # Django can be preloaded only if gevent has patched the master.
    config = make_folder(cleanup) / "patch.py"
    config.write_text("from gevent import monkey\nmonkey.patch_all()\n")
    for flags in ([], ["--preload", f"--config={config}"]):
        node.client.delete("site:count")
        site = Gunicorn(cleanup, projects, node, flags)
        try:
            with ThreadPoolExecutor(10) as pool:
                expect_equal(f"the counts with {flags}", sorted(pool.map(site.get, range(REQUESTS))), list(range(1, REQUESTS + 1)))
        except Exception:
            print(site.log())
            raise


def check_node(cleanup, projects, node):
    folder = make_folder(cleanup)
    shutil.copytree(CLIENTS / "node/package-programs", folder, dirs_exist_ok=True)
    (folder / "node_modules").symlink_to(projects / "node/node_modules")
    options = {"cwd": folder, "env": {**os.environ, "NODE_PORT": str(node.port)}}
    run(CLIENTS / "node/node_modules/.bin/jest", "--no-cache", "--runInBand", f"--testTimeout={TIMEOUT_S * 1000}", is_quiet=False, **options)

    tools = CLIENTS.parents[1] / "clients/typescript/node_modules"
    sources = [shutil.copy(folder / "scoped.txt", folder / f"scoped.{kind}") for kind in ("cts", "mts")]
    sources.append(shutil.copy(folder / "fakes.txt", folder / "fakes.cts"))
    flags = ["--strict", "--module", "node16", "--target", "es2022", "--skipLibCheck", "--typeRoots", tools / "@types", "--types", "node"]
    run(tools / ".bin/tsc", *flags, *sources, **options)
    # The declarations must not need the types of Node.js.
    run(tools / ".bin/tsc", "--strict", "--noEmit", "--skipDefaultLibCheck", "node_modules/lockgate/dist/index.d.ts", **options)
    for program in ("scoped.cjs", "scoped.mjs", "dropped.cjs", "fakes.cjs", "overload.cjs"):
        run("node", "--expose-gc", program, **options)
    run("node", "tracing.cjs", CLIENTS / "node", **options)
    _check_snapshot(options)
    # TypeScript 7 no longer compiles to ES5.
    compiler = CLIENTS / "node/node_modules/typescript6"
    run("node", "nesting.cjs", compiler, "es5", "es2016", "es2017", **options)
    # Without these traces, Node.js stands for runtimes that lack them, such as Bun.
    run("node", "--no-async-stack-traces", "nesting.cjs", compiler, "es2017", **options)


def _check_snapshot(options):
    """Two processes that had one owner would both be granted the lock."""
    run("node", "--snapshot-blob", "snapshot.blob", "--build-snapshot", "snapshot.cjs", is_quiet=False, **options)
    first, second = (json.loads(run("node", "--snapshot-blob", "snapshot.blob", is_quiet=False, **options)) for _ in range(2))
    expect_equal("the process ID in the first owner", first["owner"].split(":")[1], str(first["pid"]))
    expect_equal("the grant to the second process", second["owner"], None)
