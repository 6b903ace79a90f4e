#!/usr/bin/env python3
"""Checks that the packages, the chart, the lock files and the docs name the version in Cargo.toml, and prints that version."""

import argparse
import re
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TOML_VERSION = r'^version = "(.*)"'
WORKSPACE_CRATES = r'^name = "lockgate(?!-fuzz")[\w-]*"\nversion = "(.*)"'
NPM_PACKAGE = r'"name": "lockgate",\s*"version": "(.*)"'

# Each pattern must match, so that a reworded file does not drop out of the check.
DECLARATIONS = [
    ("Cargo.lock", WORKSPACE_CRATES),
    ("fuzz/Cargo.lock", WORKSPACE_CRATES),
    ("clients/python/pyproject.toml", TOML_VERSION),
    ("package.json", NPM_PACKAGE),
    ("clients/typescript/package.json", NPM_PACKAGE),
    ("clients/typescript/package-lock.json", NPM_PACKAGE),
    ("configs/helm/lockgate/Chart.yaml", r"^version: (.*)"),
    ("configs/helm/lockgate/Chart.yaml", r'^appVersion: "(.*)"'),
    ("docs/openapi.json", r'^  "version": "(.*)"'),
    ("README.md", r"This is version (\d+(?:\.\d+)*)"),
    ("CHANGELOG.md", r"\A(?s:.*?)^## (\S+)"),
]
# The pages whose commands can have the name of a release's file or an image's tag.
PAGES = ["README.md", "clients/*/README.md", "docs/start/**/*.md", "docs/deploy/*.md"]
FILE_OR_IMAGE = r'(?:lockgate(?:-chart|-backup)?[-_:]|newTag: ")(\d+\.\d+\.\d+)'


def cargo_version(root: Path) -> str:
    return str(re.findall(TOML_VERSION, (root / "Cargo.toml").read_text(encoding="utf-8"), re.MULTILINE)[0])


def find_mismatches(root: Path, file: Path, pattern: str, version: str) -> Iterator[str]:
    text = file.read_text(encoding="utf-8")
    for match in re.finditer(pattern, text, re.MULTILINE):
        if match[1] != version:
            line = text.count("\n", 0, match.start(1)) + 1
            yield f"{file.relative_to(root)}:{line}: has {match[1]}, but Cargo.toml has {version}"


def find_problems(root: Path, tag: str | None) -> Iterator[str]:
    version = cargo_version(root)
    for name, pattern in DECLARATIONS:
        if not re.search(pattern, (root / name).read_text(encoding="utf-8"), re.MULTILINE):
            yield f"{name}: no version found; restore it, or change its pattern in scripts/check_versions.py"
        yield from find_mismatches(root, root / name, pattern, version)
    for glob in PAGES:
        for page in sorted(root.glob(glob)):
            yield from find_mismatches(root, page, FILE_OR_IMAGE, version)
    if tag is not None and tag != f"v{version}":
        yield f"the tag is {tag}, but Cargo.toml needs v{version}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--tag", help="a git tag, which must be v and the version")
    problems = list(find_problems(ROOT, parser.parse_args().tag))
    if problems:
        print(*problems, sep="\n", file=sys.stderr)
        return 1
    print(cargo_version(ROOT))
    return 0


if __name__ == "__main__":
    sys.exit(main())
