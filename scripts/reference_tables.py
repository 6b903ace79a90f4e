#!/usr/bin/env python3
"""Writes the tables of settings, flags, metrics and routes in docs/reference from the program's own descriptions.

A table stands between `<!-- generated KIND: PATTERN ... -->` and `<!-- end -->`. It gets the rows of that kind whose names match
a pattern, unless an earlier table has them. Every row must have a table. The routes come from docs/openapi.json.
"""

import argparse
import difflib
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from dataclasses import dataclass
from fnmatch import fnmatchcase
from http.client import HTTPConnection
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
PAGES = [ROOT / "docs/reference" / name for name in ("configuration.md", "cli.md", "http-api.md")]
SECTION = re.compile(r"^(<!-- generated ([\w ]+): (.*?) -->\n)(?s:.*?)^(?=<!-- end -->)", re.MULTILINE)
# Code spans, URLs, paths, flags, and names with an underscore or a dot.
CODE = re.compile(r"`[^`]*`|(?<![\w\"'])((?:[\w-]+://|[/$~]|--)[^\s,;]*(?<![.)])|[A-Za-z]+(?:[_.][\w*]+)+)")
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith("LOCKGATE_")}
TIMEOUT_S = 60


@dataclass
class Kind:
    """The rows that no table has yet, by name."""

    header: list[str]
    rows: dict[str, list[str]]

    def take_table(self, patterns: list[str]) -> str:
        lines = [f"| {' | '.join(self.header)} |", "|---" * len(self.header) + "|"]
        for pattern in patterns:
            names = [name for name in self.rows if fnmatchcase(name, pattern)]
            if not names:
                sys.exit(f"no row is left for the pattern {pattern}")
            lines += ["| " + " | ".join(cell.replace("|", r"\|") for cell in self.rows.pop(name)) + " |" for name in names]
        return "\n".join(lines)


def run(*command: str | Path) -> str:
    return subprocess.run(command, env=ENVIRONMENT, stdout=subprocess.PIPE, text=True, check=True, timeout=TIMEOUT_S).stdout


def sentence(description: str) -> str:
    text = CODE.sub(lambda found: f"`{found[1]}`" if found[1] else found[0], description)
    return text.removesuffix(".") + "."


def settings(program: Path) -> Kind:
    rows = {}
    section = ""
    dump = run(program, "config", "dump", "--defaults")
    for table, description, key, default in re.findall(r"^\[(\w+)\]$|^# (.*)\n(\w+) = (.*)", dump, re.MULTILINE):
        if table:
            section = f"{table}."
        else:
            rows[section + key] = [f"`{section}{key}`", "" if default == '""' else f"`{default}`", sentence(description)]
    return Kind(["Setting", "Default", "Description"], rows)


def help_entries(program: Path, heading: str, *subcommand: str) -> list[tuple[str, str]]:
    """The terms and descriptions below a heading of the help. A description follows on the term's line or on the next."""
    text = run(program, *subcommand, "-h").partition(f"\n{heading}:\n")[2]
    text = re.split(r"\n(?=\S)", text)[0]
    entries = re.findall(r"^ {2,6}(\S.*?)(?:  +|\n {8,})(\S.*)", text, re.MULTILINE)
    return [(term, description) for term, description in entries if term not in ("help", "-h, --help")]


def subcommands(program: Path, *parent: str) -> Kind:
    entries = help_entries(program, "Commands", *parent)
    return Kind(["Subcommand", "Description"], {name: [f"`{name}`", sentence(text)] for name, text in entries})


def flags(program: Path, *subcommands: str) -> Kind:
    rows: dict[str, list[str]] = {}
    for subcommand in subcommands:
        for term, description in help_entries(program, "Options", subcommand):
            name = re.findall(r"--[\w-]+", term)[0]
            rows.setdefault(name, [f"`{term}`", sentence(re.sub(r"\[(\w+: .*?)\]", r"(\1)", description))])
    return Kind(["Flag", "Description"], rows)


def scrape(program: Path, folder: Path) -> str:
    """Scrapes a node that reports every metric: it has a certificate, has granted a lock, and has checked its upstream twice."""
    key, cert, log = (folder / name for name in ("key.pem", "cert.pem", "log"))
    run("openssl", "genpkey", "-algorithm", "ED25519", "-out", key)
    run("openssl", "req", "-x509", "-key", key, "-out", cert, "-subj", "/CN=localhost", "-addext", "subjectAltName=DNS:localhost")
    config = folder / "lockgate.toml"
    config.write_text(
        f'listen = "unix://{folder}/socket"\nlisten_tls = "127.0.0.1:0"\nadmin = "127.0.0.1:0"\ndata_dir = "{folder}/data"\n'
        f'tls.cert = "{cert}"\ntls.key = "{key}"\nhealth.check_interval = "200ms"\n'
    )
    deadline = time.monotonic() + TIMEOUT_S
    with log.open("w") as output, subprocess.Popen([program, "--config", config], env=ENVIRONMENT, stdout=output, stderr=output) as node:
        try:
            while node.poll() is None and time.monotonic() < deadline:
                if address := re.search(r"admin server is listening address=(\S+)", log.read_text()):
                    run(program, "exec", "--config", config, "orders:1", "--", "true")
                    connection = HTTPConnection(address[1], timeout=TIMEOUT_S)
                    connection.request("GET", "/metrics")
                    text = connection.getresponse().read().decode()
                    connection.close()
                    if "lockgate_upstream_slow_commands" in text and "lockgate_profile_grants_total{" in text:
                        return text
                time.sleep(0.1)
        finally:
            node.terminate()
    sys.exit(f"the node did not report all metrics:\n{log.read_text()}")


def metrics(program: Path) -> Kind:
    with tempfile.TemporaryDirectory() as folder:
        text = scrape(program, Path(folder))
    rows = {}
    for name, description in sorted(re.findall(r"^# HELP (\w+) (.*)", text, re.MULTILINE)):
        label = re.search(rf"^{name}{{(\w+)=", text, re.MULTILINE)
        rows[name] = [f"`{name}{{{label[1]}}}`" if label else f"`{name}`", sentence(description)]
    return Kind(["Metric", "Description"], rows)


def routes() -> Kind:
    rows = {}
    for path, operations in json.loads((ROOT / "docs/openapi.json").read_text(encoding="utf-8"))["paths"].items():
        for method, operation in operations.items():
            rows[f"{path} {method}"] = [f"`{method.upper()} {path}`", sentence(operation["summary"])]
    return Kind(["Request", "Description"], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the built lockgate; redis-server and openssl must be on the PATH")
    parser.add_argument("--check", action="store_true", help="change nothing, and fail if a table is out of date")
    arguments = parser.parse_args()
    program = arguments.program.resolve()
    kinds = {
        "settings": settings(program),
        "subcommands": subcommands(program),
        "locks subcommands": subcommands(program, "locks"),
        "flags": flags(program, "serve", "exec"),
        "metrics": metrics(program),
        "routes": routes(),
    }

    def write_section(section: re.Match[str]) -> str:
        return f"{section[1]}\n{kinds[section[2]].take_table(section[3].split())}\n\n"

    old = {page: page.read_text(encoding="utf-8") for page in PAGES}
    new = {page: SECTION.sub(write_section, text) for page, text in old.items()}
    if left_out := [name for kind in kinds.values() for name in kind.rows]:
        sys.exit(f"no table in docs/reference has a pattern for {', '.join(left_out)}")
    for page in PAGES:
        if arguments.check:
            sys.stderr.writelines(difflib.unified_diff(old[page].splitlines(True), new[page].splitlines(True), str(page), n=0))
        else:
            page.write_text(new[page], encoding="utf-8")
    if arguments.check and new != old:
        sys.exit(f"the tables are out of date; run scripts/reference_tables.py {arguments.program}")


if __name__ == "__main__":
    main()
