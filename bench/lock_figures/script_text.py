"""How much script text two nodes with `--fair '*'` send to Redis for a lock call that a `GET` follows in a pipeline."""

import re
from pathlib import Path

from data_figures import nodes
from side_by_side import servers
from side_by_side.targets import Verdict

from . import free_locks
from .closed_loops import Exchange
from .wire import Client

# Bytes per pipeline, by lock call: those of script text, and all.
Found = dict[str, tuple[float, float]]

LOCKS = 200
CALLS = {("`SET NX`", "a library's release script"): free_locks.of_library, ("`LOCK.ACQUIRE … WAIT`", "`LOCK.RELEASE`"): free_locks.native}
GET = servers.request(b"GET", b"cache:page:1")
# MONITOR prints each argument in quotes, with escapes.
SCRIPT_IN_MONITOR = re.compile(rb'\] "(?:eval|eval_ro|script" "load)" "((?:[^"\\]|\\.)*)"', re.IGNORECASE)
HEAD = ("lock call", "script text", "all")


def measure(binary: Path) -> Found:
    with servers.Field(binary) as field:
        redis = field.start(servers.DIRECT)
        clients = [free_locks.connect(node.target) for node in nodes.start(field, redis, nodes.FAIR)]
        found: Found = {}
        # The first pass lets the nodes load their scripts, and the second overwrites its figures.
        for _ in range(2):
            for names, new_lock in CALLS.items():
                acquires_and_releases = zip(*(new_lock() for _ in range(LOCKS)))
                found |= {name: _bytes_sent(redis, clients, calls) for name, calls in zip(names, acquires_and_releases)}
        return found


def _bytes_sent(redis: servers.Target, clients: list[Client], calls: tuple[Exchange, ...]) -> tuple[float, float]:
    monitor = Client(redis)
    side = Client(redis)
    monitor.call(b"MONITOR")
    side.call(b"CONFIG", b"RESETSTAT")
    for number, (call, expected) in enumerate(calls):
        client = clients[number % len(clients)]
        client.socket.sendall(call + GET)
        nodes.expect(client.line(), expected)
        nodes.expect(client.line(), b"$-1")
    received = side.text(b"INFO", b"stats").partition(b"total_net_input_bytes:")[2].split()[0]
    side.text(b"ECHO", b"end of the load")
    text = 0
    while not (line := monitor.line()).endswith(b'"end of the load"'):
        if script := SCRIPT_IN_MONITOR.search(line):
            text += len(script[1].decode("unicode_escape"))
    monitor.close()
    side.close()
    return text / len(calls), int(received) / len(calls)


def judge(found: Found) -> list[Verdict]:
    most = max(text for text, _ in found.values())
    return [Verdict("script text for a lock call that a `GET` follows", "none", f"{most:,.0f} B", most == 0)]


def rows(found: Found) -> list[tuple[str, ...]]:
    return [(name, f"{text:,.0f}", f"{total:,.0f}") for name, (text, total) in found.items()]
