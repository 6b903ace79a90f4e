"""What the clients of two nodes notice while the slots of their locks move between the masters of a cluster."""

import itertools
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from lock_figures import wire
from lock_figures.memory import LONG_LEASE
from side_by_side import servers

from . import held_locks
from .replicated_cluster import MASTERS, ReplicatedCluster

TEST_SERVERS = Path(__file__).resolve().parents[2] / "target/test-servers"
# The hash tags of the slots that move.
TAGS = (b"a", b"b", b"c", b"d")
HELD_PER_SLOT = 50
CALL_INTERVAL_S = 0.002
MOVE_INTERVAL_S = 0.05
# The clients run for this long before the first move, and after the last one.
CALM_S = 1.0
RELEASE_SCRIPT = b"if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end"


@dataclass(frozen=True)
class Method:
    server: str
    is_atomic: bool

    def __str__(self) -> str:
        return f"{self.server.replace('-', ' ').capitalize()}, {'atomic' if self.is_atomic else 'key by key'}"


METHODS = [Method(server, is_atomic) for is_atomic in (False, True) for server in ("redis-8.6", "valkey-9.1")]


@dataclass(frozen=True)
class Resharding:
    # Closed connections, errors and refusals, by their first word.
    errors: Counter[str]
    # The longest time in which a slot's client had no call succeed.
    longest_pause_s: float
    longest_calm_pause_s: float


class SlotClient:
    """Takes and releases new locks in one slot, through both nodes."""

    def __init__(self, nodes: held_locks.Nodes, tag: bytes) -> None:
        self._targets = [nodes.holder, nodes.peer]
        self._clients = [wire.Client(target) for target in self._targets]
        self._prefix = b"lock:{%s}:" % tag
        self.errors = Counter[str]()
        self.succeeded_at = list[float]()
        for number in range(HELD_PER_SLOT):
            self._call(number % 2, b"LOCK.ACQUIRE", self._prefix + b"held:%d" % number, wire.OWNER, b"TTL", LONG_LEASE)

    def run(self, should_stop: threading.Event) -> None:
        for number in itertools.takewhile(lambda _: not should_stop.is_set(), itertools.count()):
            key, node = self._prefix + b"%d" % number, number % 2
            if self._call(node, b"LOCK.ACQUIRE", key, wire.OWNER, b"TTL", wire.LEASE):
                self._call(1 - node, b"LOCK.EXTEND", key, wire.OWNER, wire.LEASE)
                self._call(node, b"LOCK.RELEASE", key, wire.OWNER)
            if self._call(node, b"SET", key + b":library", wire.OWNER, b"NX", b"PX", wire.LEASE):
                self._call(1 - node, b"EVAL", RELEASE_SCRIPT, b"1", key + b":library", wire.OWNER)

    def longest_pause_s(self, start: float, end: float) -> float:
        times = [start, *(at for at in self.succeeded_at if start < at < end), end]
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def _call(self, node: int, *words: bytes) -> bool:
        time.sleep(CALL_INTERVAL_S)
        try:
            reply = self._clients[node].call(*words)
        except OSError:
            reply = b"-disconnect"
            self._clients[node].close()
            self._clients[node] = wire.Client(self._targets[node])
        if reply.startswith(b"-") or reply in (b":0", b"$-1"):
            self.errors[reply[1:].split()[0].decode() if reply.startswith(b"-") else "refusal"] += 1
            return False
        self.succeeded_at.append(time.monotonic())
        return True


def measure(binary: Path, method: Method, moves: int) -> Resharding:
    program = TEST_SERVERS / method.server
    if not program.exists():
        raise OSError(f"{program} is missing; run tests/setup/fetch-servers.sh")
    with servers.Field(binary, redis_program=str(program)) as field:
        cluster = ReplicatedCluster(field)
        nodes = held_locks.start_nodes(field, cluster.masters[0], cluster.url, reclaims=True)
        clients, should_stop = [SlotClient(nodes, tag) for tag in TAGS], threading.Event()
        with ThreadPoolExecutor(len(clients)) as threads:
            runs = [threads.submit(client.run, should_stop) for client in clients]
            try:
                started_at = time.monotonic()
                time.sleep(CALM_S)
                first_move_at = time.monotonic()
                _move_slots(cluster, method, moves)
                time.sleep(CALM_S)
                ended_at = time.monotonic()
            finally:
                should_stop.set()
        for run in runs:
            run.result()
        return Resharding(
            sum((client.errors for client in clients), Counter[str]()),
            max(client.longest_pause_s(first_move_at, ended_at) for client in clients),
            max(client.longest_pause_s(started_at, first_move_at) for client in clients),
        )


def _move_slots(cluster: ReplicatedCluster, method: Method, moves: int) -> None:
    move = cluster.move_atomically if method.is_atomic else cluster.move_key_by_key
    for tag in itertools.islice(itertools.cycle(TAGS), moves):
        source = cluster.owner_of(tag)
        move(tag, source, (source + 1) % MASTERS)
        time.sleep(MOVE_INTERVAL_S)
