"""Rate and CPU of acquires under redis-benchmark through one node with `--fair '*'`, beside a direct SET NX and a forwarded SET."""

import csv
import io
import random
import subprocess
from pathlib import Path
from statistics import median

from data_figures import nodes
from side_by_side import machine, servers
from side_by_side.targets import Verdict
from side_by_side.tell import tell

from . import wire

# Requests of one run, by pipeline depth.
REQUESTS = {1: 30_000, 16: 128_000}
WARM_UP_REQUESTS = 2_000
# With two random numbers no key is drawn twice, so every lock is free.
ID, TOKEN = "__rand_int____rand_int__", "5f0c2a9e7b1d4f6e8a3c__rand_int__"
# A key of this family shows the node that the family has locks.
FAMILY = nodes.Rules(nodes.FAIR.label, nodes.FAIR.options, b"order:%024d")
DIRECT, FORWARDED, SET_NX = "`SET NX`, direct", "a forwarded `SET`", "`SET NX` on a lock key"
ACQUIRE, NO_WAIT, HEARD = "`LOCK.ACQUIRE … WAIT`", "`LOCK.ACQUIRE` without `WAIT`", "`LOCK.ACQUIRE … WAIT` with an event subscriber"
COMMANDS = {
    DIRECT: f"SET order:{ID} {TOKEN} NX PX 600000",
    FORWARDED: f"SET cache:{ID} {TOKEN} PX 600000",
    SET_NX: f"SET order:{ID} {TOKEN} NX PX 600000",
    ACQUIRE: f"LOCK.ACQUIRE stock:{ID} {TOKEN} TTL 600000 WAIT 10000",
    NO_WAIT: f"LOCK.ACQUIRE stock:{ID} {TOKEN} TTL 600000",
    HEARD: f"LOCK.ACQUIRE stock:{ID} {TOKEN} TTL 600000 WAIT 10000",
}
LOADS = {1: list(COMMANDS), 16: [DIRECT, FORWARDED, SET_NX, ACQUIRE]}
HEAD = ("", "requests/s", "÷ direct", "Lockgate's CPU, µs", "Redis' CPU, µs")


def measure(binary: Path, rounds: int, share: float) -> dict:
    """For each depth a list of rounds, each with every load in random order. A run sends this share of `REQUESTS`."""
    found = {str(depth): [] for depth in REQUESTS}
    for number in range(rounds):
        for depth, names in LOADS.items():
            count = int(REQUESTS[depth] * share)
            found[str(depth)].append({name: _sample(binary, name, depth, count) for name in random.sample(names, len(names))})
        tell(f"rates   round {number + 1}/{rounds}")
    return found


def _sample(binary: Path, name: str, depth: int, count: int) -> dict:
    """Each sample has new processes, because a node would restore the locks that a flush removed."""
    with servers.Field(binary) as field:
        target = field.redis if name == DIRECT else nodes.start(field, field.redis, FAMILY, count=1)[0].target
        subscriber = _subscriber(target) if name == HEARD else None
        requests_per_second(target, COMMANDS[name], depth, WARM_UP_REQUESTS, 10**9)
        before = machine.cpu_seconds(target.pid), machine.cpu_seconds(field.redis.pid)
        rate = requests_per_second(target, COMMANDS[name], depth, count, 10**9)
        proxy_s, redis_s = machine.cpu_seconds(target.pid) - before[0], machine.cpu_seconds(field.redis.pid) - before[1]
        for process in filter(None, (subscriber, target.process)):
            process.kill()
            process.wait()
    return {"rate": rate, "proxy_us": proxy_s * 1e6 / count, "redis_us": redis_s * 1e6 / count}


def _subscriber(lockgate: servers.Target) -> subprocess.Popen:
    """A process that reads every event and drops it."""
    client = wire.Client(lockgate)
    client.call(b"SUBSCRIBE", b"lockgate:events")
    client.socket.settimeout(None)
    reader = subprocess.Popen(["cat"], stdin=client.socket, stdout=subprocess.DEVNULL)
    client.close()
    return reader


def requests_per_second(target: servers.Target, command: str, depth: int, count: int, keys: int) -> float:
    options = f"-p {target.port} --csv -c 50 -P {depth} -n {count} -r {keys} {command}".split()
    output = subprocess.run(["redis-benchmark", *options], capture_output=True, text=True, timeout=120, check=True).stdout
    return float(next(csv.DictReader(io.StringIO(output[output.find('"test"'):])))["rps"])


def _of(rounds: list[dict], name: str, figure: str, against: str | None = None) -> float:
    """The median over the rounds, of the ratio within each where `against` names another load."""
    return median(one[name][figure] / (one[against][figure] if against else 1) for one in rounds)


def judge(found: dict) -> list[Verdict]:
    one, deep = found["1"], found["16"]
    return [
        *(Verdict.at_least(f"rate of {SET_NX} ÷ {FORWARDED}, `-P {depth}`", 0.9, _of(rounds, SET_NX, "rate", FORWARDED)) for depth, rounds in found.items()),
        Verdict.at_least(f"rate of {ACQUIRE} ÷ {FORWARDED}, `-P 1`", 0.85, _of(one, ACQUIRE, "rate", FORWARDED)),
        Verdict.at_least(f"rate of {ACQUIRE} ÷ a direct `SET NX`, `-P 16`", 0.5, _of(deep, ACQUIRE, "rate", DIRECT)),
        Verdict.at_most(f"Lockgate's CPU for {ACQUIRE} ÷ {FORWARDED}, `-P 16`", 2.5, _of(deep, ACQUIRE, "proxy_us", FORWARDED)),
        Verdict.at_most(f"Lockgate's CPU for {ACQUIRE} ÷ without `WAIT`, `-P 1`", 1.1, _of(one, ACQUIRE, "proxy_us", NO_WAIT)),
        Verdict.at_least(f"rate of {HEARD} ÷ without one, `-P 1`", 0.95, _of(one, HEARD, "rate", ACQUIRE)),
    ]


def rows(found: dict) -> list[tuple[str, ...]]:
    return [
        (f"{name}, `-P {depth}`", f"{_of(rounds, name, 'rate'):,.0f}", f"{_of(rounds, name, 'rate', DIRECT):.2f}",
         "" if name == DIRECT else f"{_of(rounds, name, 'proxy_us'):.2f}", f"{_of(rounds, name, 'redis_us'):.2f}")
        for depth, rounds in found.items() for name in LOADS[int(depth)]
    ]
