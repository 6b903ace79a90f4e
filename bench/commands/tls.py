"""Measures Lockgate's TLS beside HAProxy's, both before one Redis with one thread each, in turn: requests a second, and what each costs the
proxy in CPU, which a busy machine changes less.

    bench/run tls [--lockgate target/release/lockgate] [--rounds 3] [--seconds 0.7] [--docs]
"""

import argparse
import statistics
import subprocess
import tempfile
from pathlib import Path

from side_by_side import machine
from side_by_side.report import write_between_marks

# The same starting and stopping as in the other benchmark.
from . import hostile

ROOT = Path(__file__).resolve().parents[2]
BEGIN = "<!-- tls: begin (written by bench/run tls; text outside these two marks is kept) -->"
END = "<!-- tls: end -->"

HAPROXY = """
global
    nbthread 1
defaults
    mode tcp
    timeout connect 5s
    timeout client 1m
    timeout server 1m
listen redis
    bind 127.0.0.1:{port} ssl crt {folder}/both.pem
    server redis 127.0.0.1:{redis}
"""
LOCKGATE = """
workers = 1
admin = "off"
listen = "127.0.0.1:{plain}"
listen_tls = "127.0.0.1:{port}"
upstream = "redis://127.0.0.1:{redis}"
[tls]
cert = "{folder}/server.crt"
key = "{folder}/server.key"
"""


def cpu_us(process: subprocess.Popen) -> float:
    tasks = Path(f"/proc/{process.pid}/task").iterdir()
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1000


def requests_a_second(port: int, folder: str, depth: int, count: int) -> float:
    words = ["redis-benchmark", "-h", "localhost", "-p", str(port), "--tls", "--cacert", f"{folder}/ca.crt"]
    words += ["-c", "50", "-P", str(depth), "-n", str(count), "-t", "get", "-d", "100", "--csv"]
    line = subprocess.run(words, capture_output=True, text=True, check=True).stdout.splitlines()[-1]
    return float(line.split(",")[1].strip('"'))


def main() -> None:
    parser = argparse.ArgumentParser(prog="bench/run tls", description=__doc__.split("\n")[0])
    parser.add_argument("--lockgate", default="target/release/lockgate")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=0.7)
    parser.add_argument("--docs", action="store_true", help="write the table into the docs")
    options = parser.parse_args()
    ports = {"redis": hostile.free_port(), "plain": hostile.free_port()}
    gates = {"HAProxy": hostile.free_port(), "Lockgate": hostile.free_port()}
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run([ROOT / "configs/make-certs.sh", folder], check=True, capture_output=True)
        place = Path(folder)
        (place / "both.pem").write_text((place / "server.crt").read_text() + (place / "server.key").read_text())
        for name, text in (("HAProxy", HAPROXY), ("Lockgate", LOCKGATE)):
            (place / name).write_text(text.format(folder=folder, port=gates[name], **ports))
        with (
            hostile.running(["redis-server", "--port", str(ports["redis"]), "--save", "", "--dir", folder], ports["redis"]),
            hostile.running(["haproxy", "-db", "-f", f"{folder}/HAProxy"], gates["HAProxy"]) as theirs,
            hostile.running([options.lockgate, "--config", f"{folder}/Lockgate"], gates["Lockgate"]) as ours,
        ):
            rows = [compare({"HAProxy": theirs, "Lockgate": ours}, gates, folder, depth, options) for depth in (1, 16, 64)]
    text = "\n".join([machine.headline(ROOT), "", "| `GET` of 100 bytes, 50 connections | HAProxy | Lockgate |", "|---|---|---|", *rows])
    print(text)
    if options.docs:
        write_between_marks(ROOT / "docs/contributing/benchmarks/README.md", text, BEGIN, END)


def compare(
    processes: dict[str, subprocess.Popen], ports: dict[str, int], folder: str, depth: int, options: argparse.Namespace
) -> str:
    rates: dict[str, list[float]] = {name: [] for name in ports}
    costs: dict[str, list[float]] = {name: [] for name in ports}
    count = max(5000, int(requests_a_second(ports["HAProxy"], folder, depth, 5000 * min(depth, 16)) * options.seconds))
    for number in range(options.rounds):
        # Who comes first has no advantage of it.
        for name in sorted(ports, reverse=bool(number % 2)):
            before = cpu_us(processes[name])
            rates[name].append(requests_a_second(ports[name], folder, depth, count))
            costs[name].append((cpu_us(processes[name]) - before) / count)
    told = [f"{statistics.median(rates[name]):,.0f}/s, {statistics.median(costs[name]):.1f} µs each" for name in ports]
    return f"| `-P {depth}` | {' | '.join(told)} |"
