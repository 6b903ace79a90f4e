#!/usr/bin/env python3
"""Checks that each `let` in the Rust code binds one thing: `let (a, b) = (x, y);` has to be two statements."""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
COMMENT_OR_LITERAL = re.compile(r"""//[^\n]*|\bb?r(#*)".*?"\1|"(?:[^"\\]|\\.)*"|'(?:[^'\\]|\\.)'""", re.DOTALL)
TUPLE_BINDING = re.compile(r"^ *let \([^=]*=\s*\(", re.MULTILINE)


def ends_statement(code: str, start: int) -> bool:
    """Whether a `;` follows the parenthesis that closes the one before `start`."""
    depth = 1
    for bracket in re.compile(r"[()]").finditer(code, start):
        depth += 1 if bracket[0] == "(" else -1
        if depth == 0:
            return code.startswith(";", bracket.end())
    return False


def find_tuple_bindings(source: str) -> Iterator[int]:
    """Yields their line numbers."""
    code = COMMENT_OR_LITERAL.sub(lambda skipped: "\n" * skipped[0].count("\n"), source)
    for binding in TUPLE_BINDING.finditer(code):
        if ends_statement(code, binding.end()):
            yield code.count("\n", 0, binding.start()) + 1


def main() -> int:
    listed = subprocess.check_output(["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.rs"], cwd=ROOT, text=True)
    files = [name for name in listed.splitlines() if (ROOT / name).exists()]
    places = [f"{name}:{line}" for name in files for line in find_tuple_bindings((ROOT / name).read_text(encoding="utf-8"))]
    for place in places:
        print(f"{place}: this `let` binds several things; give each its own", file=sys.stderr)
    return 1 if places else 0


if __name__ == "__main__":
    sys.exit(main())
