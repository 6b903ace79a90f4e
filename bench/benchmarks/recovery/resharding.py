"""What the clients of two nodes notice while the slots of their locks move between the masters of a cluster."""

import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

from harness.command import Options
from harness.machine import ROOT
from harness.nodes import LEASE_MS, OWNER, RELEASE_SCRIPT, start_nodes
from harness.report import table
from servers.nodes import Node
from servers.redis_servers import Server
from servers.topologies import Cluster
from servers.wait import Failure
from servers.wire import Connection, Word

from .failures import RECONNECT_QUICKLY
from .slot_moves import move_atomically, move_key_by_key

Move = Callable[[Cluster, str, Server, Server], None]

SERVERS = {"Redis 8.6": ROOT / "target/test-servers/redis-8.6", "Valkey 9.1": ROOT / "target/test-servers/valkey-9.1"}
METHODS: dict[str, Move] = {"key by key": move_key_by_key, "atomic": move_atomically}
# The hash tags of the slots that move.
TAGS = "abcd"
HELD_PER_SLOT = 50
CALL_INTERVAL_S = 0.002
MOVE_INTERVAL_S = 0.05
# The clients run for this long before the first move, and after the last one.
CALM_S = 1.0


class SlotClient:
    """Takes and releases new locks in one slot, through both nodes."""

    def __init__(self, nodes: list[Node], tag: str) -> None:
        self._nodes = nodes
        self._connections = [Connection(node.port) for node in nodes]
        self._prefix = f"lock:{{{tag}}}:"
        self._succeeded_at: list[float] = []
        # Closed connections, errors and refusals, by their first word.
        self.errors = Counter[str]()
        for number in range(HELD_PER_SLOT):
            self._call(number % 2, "LOCK.ACQUIRE", f"{self._prefix}held:{number}", OWNER, "TTL", LEASE_MS)

    def run(self, should_stop: threading.Event) -> None:
        for number in itertools.takewhile(lambda _: not should_stop.is_set(), itertools.count()):
            key = f"{self._prefix}{number}"
            node = number % 2
            if self._call(node, "LOCK.ACQUIRE", key, OWNER, "TTL", LEASE_MS):
                self._call(1 - node, "LOCK.EXTEND", key, OWNER, LEASE_MS)
                self._call(node, "LOCK.RELEASE", key, OWNER)
            if self._call(node, "SET", f"{key}:library", OWNER, "NX", "PX", LEASE_MS):
                self._call(1 - node, "EVAL", RELEASE_SCRIPT, 1, f"{key}:library", OWNER)

    def longest_pause_s(self, start: float, end: float) -> float:
        times = [start, *(at for at in self._succeeded_at if start < at < end), end]
        return max(later - earlier for earlier, later in itertools.pairwise(times))

    def _call(self, node: int, *words: Word) -> bool:
        time.sleep(CALL_INTERVAL_S)
        try:
            self._connections[node].send(*words)
            reply = self._connections[node].line()
        except OSError:
            reply = b"-disconnect"
            self._connections[node].close()
            self._connections[node] = Connection(self._nodes[node].port)
        if reply.startswith(b"-") or reply in (b":0", b"$-1"):
            self.errors[reply[1:].split()[0].decode() if reply.startswith(b"-") else "refusal"] += 1
            return False
        self._succeeded_at.append(time.monotonic())
        return True


def _move_slots(cluster: Cluster, move: Move, moves: int) -> None:
    owners = {tag: cluster.masters.index(cluster.master_of(tag)) for tag in TAGS}
    for tag in itertools.islice(itertools.cycle(TAGS), moves):
        source = owners[tag]
        owners[tag] = (source + 1) % len(cluster.masters)
        move(cluster, tag, cluster.masters[source], cluster.masters[owners[tag]])
        time.sleep(MOVE_INTERVAL_S)


def _row(options: Options, server: str, method: str, moves: int) -> tuple[str, ...]:
    should_stop = threading.Event()
    with ExitStack() as cleanup, ThreadPoolExecutor(len(TAGS)) as threads:
        # Frequent pings spread the roles quickly.
        cluster = Cluster(cleanup, "--cluster-ping-interval", 200, replicas=3, program=SERVERS[server])
        nodes = start_nodes(cleanup, options.binary, cluster, config=RECONNECT_QUICKLY)
        clients = [SlotClient(nodes, tag) for tag in TAGS]
        runs = [threads.submit(client.run, should_stop) for client in clients]
        try:
            started_at = time.monotonic()
            time.sleep(CALM_S)
            first_move_at = time.monotonic()
            _move_slots(cluster, METHODS[method], moves)
            time.sleep(CALM_S)
            ended_at = time.monotonic()
        finally:
            should_stop.set()
        for run in runs:
            run.result()
    errors = sum((client.errors for client in clients), Counter[str]())
    pauses_s = (max(client.longest_pause_s(*span) for client in clients) for span in ((first_move_at, ended_at), (started_at, first_move_at)))
    return f"{server}, {method}", ", ".join(f"{count} {kind}" for kind, count in errors.items()) or "0", *(f"{1000 * pause_s:.0f}" for pause_s in pauses_s)


def measure(options: Options) -> str:
    if missing := [program for program in SERVERS.values() if not program.exists()]:
        raise Failure(f"{missing[0]} is missing; run tests/setup/fetch-servers.sh")
    moves = options.size(48, 2)
    rows = [_row(options, server, method, moves) for method in METHODS for server in SERVERS]
    return table(("", "client errors", "longest pause, ms", "before the moves, ms"), rows, f"{moves} slot moves under lock traffic")
