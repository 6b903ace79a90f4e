"""Writes the table of docs/start/libraries.md from lock_libraries/libraries.toml. With --check, fails if they differ instead."""

import functools
import json
import subprocess
import sys
import tomllib
from importlib import metadata

from lock_libraries import table
from lock_libraries.driver import CLIENTS, built_driver

ROOT = CLIENTS.parents[1]
PAGE = ROOT / "docs/start/libraries.md"
BEGIN = "<!-- libraries: begin (written by tests/clients/python/library_table.py) -->\n"
END = "<!-- libraries: end -->"


@functools.cache
def versions_in_driver(language):
    lines = subprocess.check_output([built_driver(language), "--versions"], text=True).splitlines()
    return {package: version.removeprefix("v") for package, version in map(str.split, lines)}


def installed_version(library):
    match library.driver:
        case "python":
            return metadata.version(library.package)
        case "node":
            return json.loads((CLIENTS / "node/node_modules" / library.package / "package.json").read_text())["version"].removeprefix("v")
        case "java" | "go":
            return versions_in_driver(library.driver)[library.package]
        case "rust":
            crates = tomllib.loads((ROOT / "Cargo.lock").read_text())["package"]
            return next(crate["version"] for crate in crates if crate["name"] == library.package)


libraries = table.load()
for library in libraries:
    if library.package and installed_version(library) != library.version:
        sys.exit(f"libraries.toml has {library.package} {library.version}, but the tests run {installed_version(library)}")

page = PAGE.read_text()
updated = f"{page[: page.index(BEGIN)]}{BEGIN}\n{table.markdown(libraries)}\n\n{page[page.index(END) :]}"
if sys.argv[1:] != ["--check"]:
    PAGE.write_text(updated)
elif updated != page:
    sys.exit(f"docs/start/libraries.md differs from libraries.toml: run {sys.executable} {__file__}")
