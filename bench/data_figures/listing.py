"""Listing a few locks beside many cache keys: how long it takes, and what it does to Redis."""

import http.client
import json
import subprocess
import time
import urllib.parse
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

from application.dashboards import open_dashboards
from lock_figures import wire
from side_by_side import machine, servers
from side_by_side.tell import tell

from . import nodes

LOCKS = 20
CACHE_KEYS = 1_000_000
BATCH = 20_000
SAMPLED_KEYS = 1_000
DASHBOARD_S = 15
GIVE_UP_S = 20
# Redis counts idle time in whole seconds, so a key that was read can be told only from one that has been idle for this much longer.
IDLE_MARGIN_S = 4


@dataclass(frozen=True)
class Listing:
    # None if some locks were still missing after GIVE_UP_S.
    api_s: float | None
    top_s: float | None
    dashboard_commands: int
    # One SCAN can cost as much as a thousand other commands.
    dashboard_redis_cpu_s: float
    dashboard_rows: int
    # Of SAMPLED_KEYS cache keys.
    idle_times_reset: int


def measure(binary: Path) -> dict[nodes.Rules, Listing]:
    listings = {}
    for rules in (nodes.DEFAULT, nodes.FAIR):
        with servers.Field(binary) as field:
            listings[rules] = _measure_under(rules, binary, field)
        tell(f"{rules.label}: {listings[rules]}")
    return listings


def _measure_under(rules: nodes.Rules, binary: Path, field: servers.Field) -> Listing:
    assert field.redis
    _fill_cache(field.redis)
    time.sleep(IDLE_MARGIN_S)
    started = time.monotonic()
    first, second = nodes.start(field, field.redis, rules)
    keys = _acquire_locks([first, second], rules)
    # Different nodes, so that one listing does not prepare the other.
    api_s = _time_api(first, keys)
    top_s = _time_top(binary, second, keys)
    before = wire.commands(field.redis)
    cpu_before_s = machine.cpu_seconds(field.redis.pid)
    with open_dashboards([first.admin_port], field.folder) as dashboards:
        time.sleep(DASHBOARD_S)
        commands = sum(wire.calls_between(before, wire.commands(field.redis)).values())
        cpu_s = machine.cpu_seconds(field.redis.pid) - cpu_before_s
        rows = dashboards.views()[0].row_count
    return Listing(api_s, top_s, commands, cpu_s, rows, _count_keys_read_since(field.redis, started))


def _cache_key(number: int) -> bytes:
    return b"cache:page:%d" % number


def _fill_cache(redis: servers.Target) -> None:
    for start in range(0, CACHE_KEYS, BATCH):
        requests = (servers.request(b"SET", _cache_key(number), b"<p>page %d</p>" % number, b"EX", b"3600") for number in range(start, start + BATCH))
        wire.pour(redis, [b"".join(requests)], BATCH, b"+")


def _acquire_locks(pair: list[nodes.Node], rules: nodes.Rules) -> set[str]:
    """Each node grants half of the library's locks and half of the native ones."""
    clients = [wire.Client(node.target) for node in pair]
    keys = set()
    for number in range(1, LOCKS // 2 + 1):
        for acquire, key in ((nodes.acquire_by_set_nx, rules.lock_key % number), (nodes.acquire_natively, b"deploy:%d" % number)):
            acquire(clients[number % 2], key, nodes.new_token())
            keys.add(key.decode())
    for client in clients:
        client.close()
    return keys


def _time_api(node: nodes.Node, keys: set[str]) -> float | None:
    """Reads pages as the dashboard does."""
    missing = set(keys)
    cursor = "0"
    started = time.monotonic()
    with closing(http.client.HTTPConnection("127.0.0.1", node.admin_port, timeout=GIVE_UP_S)) as connection:
        while missing and time.monotonic() - started < GIVE_UP_S:
            connection.request("GET", f"/api/locks?count=1000&cursor={urllib.parse.quote(cursor)}")
            page = json.load(connection.getresponse())
            if "error" in page:
                raise OSError(f"/api/locks answered: {page['error']}")
            missing -= {lock["key"] for lock in page["locks"]}
            cursor = str(page["cursor"])
    return None if missing else time.monotonic() - started


def _time_top(binary: Path, node: nodes.Node, keys: set[str]) -> float | None:
    """`--json` prints the snapshot that the live view would draw first."""
    command = [str(binary), "top", "--json", "--connect", f"redis://127.0.0.1:{node.target.port}"]
    started = time.monotonic()
    try:
        output = subprocess.run(command, stdout=subprocess.PIPE, timeout=GIVE_UP_S, check=True).stdout
    except subprocess.TimeoutExpired:
        return None
    elapsed_s = time.monotonic() - started
    if (shown := {lock["key"] for lock in json.loads(output)}) != keys:
        raise OSError(f"`lockgate top` lacks {sorted(keys - shown)}, and wrongly shows {sorted(shown - keys)[:10]}")
    return elapsed_s


def _count_keys_read_since(redis: servers.Target, since: float) -> int:
    with closing(wire.Client(redis)) as client:
        def was_read(key: bytes) -> bool:
            idle_min_s = time.monotonic() - since + IDLE_MARGIN_S / 2
            return int(client.call(b"OBJECT", b"IDLETIME", key)[1:]) < idle_min_s

        return sum(was_read(_cache_key(number)) for number in range(0, CACHE_KEYS, CACHE_KEYS // SAMPLED_KEYS))
