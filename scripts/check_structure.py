#!/usr/bin/env python3
"""Checks the shape of the product code: no import cycles between files, and no type with too many methods.

usage: scripts/check_structure.py [FOLDER...]   (default: src and every product crate)
"""

import re
import sys
from collections import Counter
from collections.abc import Iterator
from graphlib import CycleError, TopologicalSorter
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
TEST_CRATES = {"sim", "testkit"}
MAX_METHODS = 80
USE = r"\buse ([\w:{},*\s]+);"
INHERENT_IMPL = re.compile(r"^impl(?:<[^\n]*?>)? (\w+)(?:<[^\n]*>)? \{\n(.*?)^\}", re.MULTILINE | re.DOTALL)
METHOD = re.compile(r"^    (?:pub(?:\(.*?\))? )?(?:const |async )?fn ", re.MULTILINE)

ModulePath = tuple[str, ...]


def product_code(file: Path) -> str:
    """The file without its unit tests and comments."""
    return re.sub(r"^\s*//.*", "", file.read_text().partition("#[cfg(test)]\nmod tests {")[0], flags=re.MULTILINE)


def expand(tree: str) -> Iterator[str]:
    """The paths of a `use` tree: `a::{b, c}` gives `a::b` and `a::c`."""
    while group := re.search(r"([\w:]*)\{([^{}]*)\}", tree):
        paths = ",".join(group[1] + name.strip() for name in group[2].split(",") if name.strip())
        tree = tree[: group.start()] + paths + tree[group.end() :]
    return (re.sub(r"::self\b", "", path.strip()) for path in tree.split(","))


class Crate:
    def __init__(self, folder: Path) -> None:
        self.files: dict[ModulePath, Path] = {}
        for file in sorted(folder.rglob("*.rs")):
            parts = file.relative_to(folder).with_suffix("").parts
            is_test = any(part == "tests" or part.endswith("_tests") for part in parts)
            if not is_test and parts != ("main",):
                self.files[parts[:-1] if parts[-1] in ("mod", "lib") else parts] = file
        self.code = {module: product_code(file) for module, file in self.files.items()}
        self.imported_names = {module: dict(self.imports(module)) for module in self.files}

    def imports(self, module: ModulePath) -> Iterator[tuple[str, str]]:
        """Each name that the module imports, with its path."""
        for tree in re.findall(USE, self.code[module]):
            for entry in expand(tree):
                path, _, alias = entry.partition(" as ")
                yield alias or (path if path.endswith("*") else path.rpartition("::")[2]), path

    def resolve(self, module: ModulePath, path: str) -> ModulePath | None:
        """The module that defines what `path` names, through re-exports. `None` for another crate."""
        names = path.split("::")
        if names[0] not in ("crate", "self", "super") and (*module, names[0]) not in self.files:
            prefix = self.imported_names[module].get(names[0], names[0])
            is_other_crate = prefix.partition("::")[0] == names[0]
            return None if is_other_crate else self.resolve(module, "::".join([prefix, *names[1:]]))
        for at, name in enumerate(names):
            if name in ("crate", "self", "super"):
                module = {"crate": (), "self": module, "super": module[:-1]}[name]
            elif (*module, name) in self.files:
                module = (*module, name)
            elif source := self.imported_names[module].get(name):
                return self.resolve(module, "::".join([source, *names[at + 1 :]]))
            else:
                break
        return module

    def dependencies(self, module: ModulePath) -> set[ModulePath]:
        """The modules whose items this one uses. Declaring or re-exporting a module is not a use."""
        body = re.sub(USE + r"|\bpub\([^)]*\)", "", self.code[module])
        names = self.imported_names[module]
        paths = [path for name, path in names.items() if name.endswith("*") or re.search(rf"\b{name}\b", body)]
        # A private import counts even if its name does not occur again, as with a trait whose methods are called.
        for tree in re.findall(rf"^ *{USE}", self.code[module], flags=re.MULTILINE):
            paths += [entry.partition(" as ")[0] for entry in expand(tree)]
        paths += re.findall(r"(?<![\w:])[a-z_]\w*(?:::\w+)+", body)
        return {found for path in paths if (found := self.resolve(module, path)) is not None} - {module}

    def cycles(self) -> Iterator[list[Path]]:
        graph = {module: sorted(self.dependencies(module)) for module in self.files}
        while True:
            try:
                TopologicalSorter(graph).prepare()
                return
            except CycleError as error:
                cycle = error.args[1][::-1]
                graph[cycle[-2]].remove(cycle[-1])
                yield [self.files[module] for module in cycle]

    def method_counts(self) -> Counter[tuple[ModulePath, str]]:
        counts: Counter[tuple[ModulePath, str]] = Counter()
        for module, code in self.code.items():
            for name, block in INHERENT_IMPL.findall(code):
                owner = self.resolve(module, f"self::{name}") or ()
                counts[owner, name] += len(METHOD.findall(block))
        return counts


def main() -> int:
    crates = [crate / "src" for crate in sorted((ROOT / "crates").iterdir()) if crate.name not in TEST_CRATES]
    problems = []
    for folder in [Path(name).resolve() for name in sys.argv[1:]] or [ROOT / "src", *crates]:
        crate, label = Crate(folder), folder.relative_to(ROOT)
        if not crate.files:
            problems.append(f"{label}: no Rust files to check")
        for cycle in crate.cycles():
            problems.append(f"{label}: import cycle: " + " -> ".join(str(file.relative_to(folder)) for file in cycle))
        for (_, name), count in crate.method_counts().items():
            if count > MAX_METHODS:
                problems.append(f"{label}: {name} has {count} methods; split it into types of at most {MAX_METHODS}")
    for problem in problems:
        print(problem, file=sys.stderr)
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
