"""Rate and CPU of lock commands under redis-benchmark, beside SET NX sent directly and a SET that passes; and one connection's latency."""

import csv
import io
import random
import subprocess
import time
from statistics import median

from side_by_side import machine, servers
from side_by_side.targets import Verdict
from side_by_side.tell import tell

from . import wire

# Requests of one run, by pipeline depth.
REQUESTS = {1: 30_000, 16: 128_000}
KEY, OWNER = "lock:__rand_int__", wire.OWNER.decode()
DIRECT, PASSED, ACQUIRE, RELEASE, SET_NX = "SET NX, direct", "SET, passed", "LOCK.ACQUIRE", "LOCK.RELEASE", "SET NX on a lock key"
HEARD = "LOCK.ACQUIRE with an event subscriber"
COMMANDS = {
    DIRECT: f"SET {KEY} {OWNER} NX PX 600000",
    PASSED: f"SET key:__rand_int__ {OWNER} PX 600000",
    ACQUIRE: f"LOCK.ACQUIRE {KEY} {OWNER} TTL 600000",
    RELEASE: f"LOCK.RELEASE {KEY} {OWNER}",
    SET_NX: f"SET {KEY} {OWNER} NX PX 600000",
    HEARD: f"LOCK.ACQUIRE {KEY} {OWNER} TTL 600000",
}
# Writes so many held locks under the names that redis-benchmark draws.
HOLD = (b"for n = 0, ARGV[1] - 1 do redis.call('SET', string.format('lock:%012d', n), "
        b"ARGV[2] .. '\\0311800000000000000\\0311\\0311800000000000\\31node:call\\31', 'PX', 600000) end")
HEAD = ("", "requests/s", "÷ direct", "CPU of the proxy, µs", "CPU of Redis, µs")


def measure(field: servers.Field, rounds: int) -> dict:
    """For each depth a list of rounds, each with every load in random order."""
    side, found = wire.Client(field.redis), {str(depth): [] for depth in REQUESTS}
    for number in range(rounds):
        for depth in REQUESTS:
            lockgate = field.start(servers.LOCKGATE)
            requests_per_second(lockgate, COMMANDS[ACQUIRE], depth, 3_000, 10**9)
            names = random.sample(list(COMMANDS), len(COMMANDS))
            found[str(depth)].append({name: _sample(field, lockgate, side, name, depth) for name in names})
            field.stop(lockgate)
        tell(f"rates   round {number + 1}/{rounds}")
    lockgate = field.start(servers.LOCKGATE)
    latency_ratio = _latency_ratio(lockgate, 2_000 * rounds)
    field.stop(lockgate)
    side.call(b"FLUSHALL")
    return {"depths": found, "latency_ratio": latency_ratio}


def _sample(field: servers.Field, lockgate: servers.Target, side: wire.Client, name: str, depth: int) -> dict:
    count, keys = REQUESTS[depth], 10**9
    side.call(b"FLUSHALL")
    if name == RELEASE:
        # Keys are drawn with repetition: 79 % of the releases find their lock held.
        keys = 2 * count
        side.call(b"EVAL", HOLD, b"0", b"%d" % keys, wire.OWNER)
    subscriber = _subscriber(lockgate) if name == HEARD else None
    before = machine.cpu_seconds(lockgate.pid), machine.cpu_seconds(field.redis.pid)
    rate = requests_per_second(field.redis if name == DIRECT else lockgate, COMMANDS[name], depth, count, keys)
    proxy_s, redis_s = machine.cpu_seconds(lockgate.pid) - before[0], machine.cpu_seconds(field.redis.pid) - before[1]
    if subscriber:
        subscriber.kill()
        subscriber.wait()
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


def _latency_ratio(lockgate: servers.Target, count: int) -> float:
    """The median of an ACQUIRE divided by that of a passed SET, on one connection, in alternating slices of a hundred."""
    client, took = wire.Client(lockgate), ([], [])
    for number in range(count):
        is_lock, key = number // 100 % 2, b"one:%d" % number
        request = servers.request(*((b"LOCK.ACQUIRE", key, wire.OWNER, b"TTL") if is_lock else (b"SET", key, wire.OWNER, b"PX")), wire.LEASE)
        began = time.perf_counter()
        client.socket.sendall(request)
        client.line()
        took[is_lock].append(time.perf_counter() - began)
    client.close()
    return median(took[1]) / median(took[0])


def _of(rounds: list[dict], name: str, figure: str, against: str | None = None) -> float:
    """The median over the rounds, of the ratio within each where `against` names another load."""
    return median(one[name][figure] / (one[against][figure] if against else 1) for one in rounds)


def judge(found: dict) -> list[Verdict]:
    def least(figure: str, target: float, measured: float) -> Verdict:
        return Verdict(figure, f"≥ {target:g}", f"{measured:.2f}", measured >= target)

    def most(figure: str, target: float, measured: float) -> Verdict:
        return Verdict(figure, f"≤ {target:g}", f"{measured:.2f}", measured <= target)

    one, deep, verdicts = found["depths"]["1"], found["depths"]["16"], []
    for depth, rounds in found["depths"].items():
        verdicts += [
            least(f"{SET_NX} at `-P {depth}`, rate ÷ passed SET", 0.9, _of(rounds, SET_NX, "rate", PASSED)),
            most(f"{SET_NX} at `-P {depth}`, Redis' CPU ÷ passed SET", 1.2, _of(rounds, SET_NX, "redis_us", PASSED)),
        ]
    for name in (ACQUIRE, RELEASE):
        verdicts += [
            least(f"{name} at `-P 1`, rate ÷ passed SET", 0.85, _of(one, name, "rate", PASSED)),
            least(f"{name} at `-P 16`, rate ÷ direct SET NX", 0.65, _of(deep, name, "rate", DIRECT)),
            most(f"{name} at `-P 16`, proxy CPU ÷ passed SET", 2.5, _of(deep, name, "proxy_us", PASSED)),
        ]
    return verdicts + [
        most("one connection: median of an ACQUIRE ÷ passed SET", 1.3, found["latency_ratio"]),
        least(f"{HEARD} at `-P 1`, rate ÷ without", 0.95, _of(one, HEARD, "rate", ACQUIRE)),
    ]


def rows(found: dict) -> list[tuple[str, ...]]:
    return [
        (f"{name}, `-P {depth}`", f"{_of(rounds, name, 'rate'):,.0f}", f"{_of(rounds, name, 'rate', DIRECT):.2f}",
         "" if name == DIRECT else f"{_of(rounds, name, 'proxy_us'):.2f}", f"{_of(rounds, name, 'redis_us'):.2f}")
        for depth, rounds in found["depths"].items() for name in COMMANDS
    ]
