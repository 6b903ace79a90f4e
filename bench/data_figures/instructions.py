"""Redis' instructions for commands on data, directly and through two nodes with `--fair '*'`."""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from instruction_budgets import count
from lock_figures.wire import Client
from side_by_side import servers
from side_by_side.servers import request
from side_by_side.tell import tell

from . import nodes

WARM_UP_ROUNDS = 200
# Enough to make the periodic work of Redis and the nodes a small part of a count.
ROUNDS = 5_000
COUNTERS = 100
COUNTER_SCRIPT = b"local count = redis.call('INCR', KEYS[1]) if count == 1 then redis.call('EXPIRE', KEYS[1], ARGV[1]) end return count"
COUNTER_DIGEST = hashlib.sha1(COUNTER_SCRIPT).hexdigest().encode()

# Requests that are sent together. The next pipeline waits for their replies, so a node cannot save Redis work by batching.
Pipeline = list[bytes]


@dataclass(frozen=True)
class Load:
    label: str
    ratio_max: float
    pipelines_of_round: Callable[[int], list[Pipeline]]


@dataclass(frozen=True)
class Cost:
    """Instructions per command."""

    load: Load
    direct: float
    through_nodes: float


def _cache_entry(number: int) -> list[Pipeline]:
    key = b"cache:page:%d" % number
    return [[request(b"SET", key, b"<p>page %d</p>" % number)], [request(b"EXPIRE", key, b"3600")], [request(b"DEL", key)]]


def _counter_script(number: int) -> list[Pipeline]:
    return [[request(b"EVALSHA", COUNTER_DIGEST, b"1", b"calls:%d" % (number % COUNTERS), b"3600")]]


def _counter_pipeline(number: int) -> list[Pipeline]:
    key = b"hits:%d" % (number % COUNTERS)
    return [[request(b"SET", key, b"0", b"NX", b"EX", b"3600"), request(b"INCR", key)]]


LOADS = [
    Load("`SET`, `EXPIRE` and `DEL` of cache keys", 1.15, _cache_entry),
    Load("a counter script", 1.15, _counter_script),
    Load("`SET NX EX` and `INCR` in a pipeline", 1.25, _counter_pipeline),
]


def measure(binary: Path) -> list[Cost]:
    return [Cost(*row) for row in zip(LOADS, _count_loads(binary, through_nodes=False), _count_loads(binary, through_nodes=True))]


def _count_loads(binary: Path, through_nodes: bool) -> list[float]:
    with servers.Field(binary) as field:
        redis = field.start_redis("--hz", "1", under=count.under_callgrind(field.folder, "Redis"))
        targets = [node.target for node in nodes.start(field, redis, nodes.FAIR)] if through_nodes else [redis, redis]
        clients = [Client(target) for target in targets]
        for client in clients:
            client.text(b"SCRIPT", b"LOAD", COUNTER_SCRIPT)
        counts = []
        for load in LOADS:
            _run(load, clients, range(WARM_UP_ROUNDS))
            count.control("--zero", {"Redis": redis})
            commands = _run(load, clients, range(WARM_UP_ROUNDS, WARM_UP_ROUNDS + ROUNDS))
            count.control("--dump", {"Redis": redis})
            counts.append(count.take_total(field.folder, "Redis", None) / commands)
            tell(f"{load.label}, {'through two nodes' if through_nodes else 'directly'}: {counts[-1]:,.0f} instructions")
        return counts


def _run(load: Load, clients: list[Client], rounds: range) -> int:
    """Returns the number of commands. The clients take turns, in such a way that each counter is used by both."""
    commands = 0
    for number in rounds:
        client = clients[(number + number // COUNTERS) % len(clients)]
        for pipeline in load.pipelines_of_round(number):
            client.socket.sendall(b"".join(pipeline))
            for _ in pipeline:
                nodes.expect(client.line(), (b"+OK", b":", b"$-1"))
            commands += len(pipeline)
    return commands
