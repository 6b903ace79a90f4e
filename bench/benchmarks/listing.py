"""Measures what an open dashboard costs a Redis that has a few locks among many other keys.

It needs Node.js and Chromium from scripts/setup-extra-tests.sh.
"""

import argparse
import time
from contextlib import ExitStack

from application.dashboards import open_dashboards
from harness import command, machine
from harness.command import Options, Part
from harness.load import pipeline
from harness.nodes import FAIR, LEASE_MS, OWNER, start_nodes
from harness.report import table
from harness.rounds import Figures, Rounds
from servers.redis_servers import Server
from servers.topologies import OneServer
from servers.wire import Connection, request

LOCKS = 20
POPULATE_TIMEOUT_S = 300
# Longer than a new node waits before it scans.
QUIET_S = 6
# The arguments of the nodes, and the keys of a library's locks.
RULES = {"default rules": ((), "lock:order:{}"), "`--fair '*'`": (FAIR, "order:{}")}


def _await_start_scans(redis: Server) -> None:
    """Nodes scan the keys after their start, whether or not a dashboard is open."""
    earlier = None
    while (scans := redis.info("commandstats").get("cmdstat_scan", "")) != earlier:
        earlier = scans
        time.sleep(QUIET_S)


def _sample(options: Options, rules: str, cache_keys: int, seconds: int) -> Figures:
    arguments, library_key = RULES[rules]
    with ExitStack() as cleanup:
        upstream = OneServer(cleanup, "--enable-debug-command", "yes")
        [redis] = upstream.masters
        with Connection(redis.port, POPULATE_TIMEOUT_S) as connection:
            connection.run("DEBUG", "POPULATE", cache_keys, "cache:page")
        nodes = start_nodes(cleanup, options.binary, upstream, library_key=library_key.format(0), arguments=arguments, has_admin=True)
        for number in range(LOCKS // 2):
            port = nodes[number % 2].port
            pipeline(port, [request("SET", library_key.format(number), f"{number:032x}", "NX", "PX", LEASE_MS)], b"+OK")
            pipeline(port, [request("LOCK.ACQUIRE", f"deploy:{number}", OWNER, "TTL", LEASE_MS)], b":")

        def totals() -> Figures:
            return {"commands": int(redis.info("stats")["total_commands_processed"]), "cpu_ms": machine.cpu_us([redis]) / 1e3}

        _await_start_scans(redis)
        before = totals()
        with open_dashboards([nodes[0].admin_port], nodes[0].folder) as dashboards:
            time.sleep(seconds)
            return {name: total - before[name] for name, total in totals().items()} | {"shown": dashboards.views()[0].row_count}


def measure(options: Options) -> str:
    few, many = options.size((10_000, 10_000_000), (100, 10_000))
    seconds = options.size(15, 2)
    subjects = [(rules, cache_keys) for rules in RULES for cache_keys in (few, many)]
    rounds = Rounds(options.rounds, subjects, lambda subject: _sample(options, subject[0], subject[1], seconds))
    figures = [
        (f"Redis' commands in {seconds} s of an open dashboard", "commands", ",.0f"),
        ("Redis' CPU meanwhile, ms", "cpu_ms", ".0f"),
        ("locks that the dashboard then shows", "shown", ".0f"),
    ]
    rows = [(label, *(format(rounds.median(subject, figure), style) for subject in subjects)) for label, figure, style in figures]
    return table(("", *(f"{rules}, {cache_keys:,} keys" for rules, cache_keys in subjects)), rows, f"{LOCKS} locks beside cache keys")


def main(parser: argparse.ArgumentParser) -> int:
    return command.run(parser, {"listing": Part(measure)}, rounds=1)
