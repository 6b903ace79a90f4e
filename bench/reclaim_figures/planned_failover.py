"""For how long a planned failover stops locking, through two nodes that hold many locks and on Redis alone."""

import itertools
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

from lock_figures import wire
from side_by_side import servers
from topology_figures.clusters import SLOTS

from . import held_locks
from .recovery import SETTLE_S

PROBE_INTERVAL_S = 0.002
# A lock that is granted before the nodes have noticed the new master does not end the measurement.
AFTERMATH_S = 2.0
ROLE_POLL_INTERVAL_S = 0.05
FAILOVER_TIMEOUT_S = 30.0
SPARE_FAILOVERS = 3
# A Sentinel refuses a new failover until the previous one has ended or timed out, which takes 3 minutes by default.
SENTINEL_SETTINGS = "sentinel monitor main 127.0.0.1 {port} 2\nsentinel down-after-milliseconds main 30000\nsentinel failover-timeout main 15000\n"


@dataclass(frozen=True)
class Pauses:
    """The longest time without a grant, in each failover."""

    through_lockgate_s: list[float]
    direct_s: list[float]


@dataclass(frozen=True)
class Shard:
    """A master and its replica, which swap their roles."""

    url: str
    members: list[servers.Target]
    # Asks for the promotion of this replica, and returns whether the request was accepted.
    promote: Callable[[servers.Target], bool]

    def await_replica(self) -> servers.Target:
        def replicas() -> list[servers.Target]:
            return [member for member in self.members if b"master_link_status:up" in _text(member, b"INFO", b"replication")]

        servers.wait_until("the replica follows", lambda: len(replicas()) == 1)
        return replicas()[0]

    def fail_over(self) -> bool:
        """Returns whether the roles have changed. Redis abandons a failover now and then."""
        replica = self.await_replica()
        former = next(member for member in self.members if member is not replica)
        servers.wait_until("the failover begins", lambda: self.promote(replica))
        give_up = time.monotonic() + FAILOVER_TIMEOUT_S
        while b"role:slave" not in _text(former, b"INFO", b"replication"):
            if time.monotonic() > give_up:
                return False
            time.sleep(ROLE_POLL_INTERVAL_S)
        time.sleep(AFTERMATH_S)
        return True


def _call(target: servers.Target, *words: bytes) -> bytes:
    client = wire.Client(target)
    with client.socket:
        return client.call(*words)


def _text(target: servers.Target, *words: bytes) -> bytes:
    """Empty if the server closes the connection, as it does when its role changes."""
    client = wire.Client(target)
    with client.socket:
        try:
            return client.text(*words)
        except OSError:
            return b""


def start_cluster(field: servers.Field) -> Shard:
    buses = [servers.free_port(), servers.free_port()]
    options = "--cluster-enabled yes --cluster-port {bus} --cluster-config-file nodes-{bus}.conf --dbfilename {bus}.rdb --repl-diskless-sync-delay 0"
    master, second = (field.start_redis(*options.format(bus=bus).split()) for bus in buses)
    _call(master, b"CLUSTER", b"ADDSLOTSRANGE", b"0", b"%d" % (SLOTS - 1))
    _call(second, b"CLUSTER", b"MEET", b"127.0.0.1", b"%d" % master.port, b"%d" % buses[0])
    master_id = _text(master, b"CLUSTER", b"MYID")
    servers.wait_until("the servers have met", lambda: _call(second, b"CLUSTER", b"REPLICATE", master_id) == b"+OK")
    servers.wait_until("the cluster is up", lambda: b"cluster_state:ok" in _text(master, b"CLUSTER", b"INFO"))
    url = f"redis-cluster://127.0.0.1:{master.port},127.0.0.1:{second.port}"

    def promote(replica: servers.Target) -> bool:
        # A master ignores the request of a server that it does not know as its replica yet.
        views = [_text(member, b"CLUSTER", b"NODES") for member in (master, second)]
        return all(b"slave" in view for view in views) and _call(replica, b"CLUSTER", b"FAILOVER") == b"+OK"

    return Shard(url, [master, second], promote)


def start_sentinels(field: servers.Field) -> Shard:
    master = field.start_redis("--repl-diskless-sync-delay", "0", "--dbfilename", "first.rdb")
    replica = field.start_redis("--repl-diskless-sync-delay", "0", "--dbfilename", "second.rdb", "--replicaof", "127.0.0.1", str(master.port))
    servers.wait_until("the replica follows", lambda: b"master_link_status:up" in _text(replica, b"INFO", b"replication"))
    sentinels = [field.start_sentinel(SENTINEL_SETTINGS.format(port=master.port)) for _ in range(3)]
    servers.wait_until("the Sentinels know all servers", lambda: all(b"slaves=1,sentinels=3" in _text(one, b"INFO", b"sentinel") for one in sentinels))
    url = "redis-sentinel://" + ",".join(f"127.0.0.1:{sentinel.port}" for sentinel in sentinels) + "/main"
    return Shard(url, [master, replica], lambda _: _call(sentinels[0], b"SENTINEL", b"FAILOVER", b"main") == b"+OK")


SHARDS = {"`CLUSTER FAILOVER`": start_cluster, "`SENTINEL FAILOVER`": start_sentinels}


def measure(binary: Path, start_shard: Callable[[servers.Field], Shard], count: int, rounds: int) -> Pauses:
    with servers.Field(binary) as field:
        shard = start_shard(field)
        shard.await_replica()
        nodes = held_locks.start_nodes(field, shard.members[0], shard.url, reclaims=True)
        nodes.acquire(range(count))
        through_lockgate_s = pauses_s(shard, [nodes.peer], (b"LOCK.ACQUIRE", wire.OWNER, b"TTL", b"100"), rounds)
        for node in (nodes.holder, nodes.peer):
            node.process.kill()
        direct_s = pauses_s(shard, shard.members, (b"SET", wire.OWNER, b"NX", b"PX", b"100"), rounds)
        return Pauses(through_lockgate_s, direct_s)


def pauses_s(shard: Shard, targets: list[servers.Target], command: tuple[bytes, ...], rounds: int) -> list[float]:
    attempts = (_longest_pause_s(shard, targets, command) for _ in range(rounds + SPARE_FAILOVERS))
    found_s = list(itertools.islice((pause_s for pause_s in attempts if pause_s is not None), rounds))
    if len(found_s) < rounds:
        raise OSError("Redis has abandoned too many failovers")
    return found_s


def _longest_pause_s(shard: Shard, targets: list[servers.Target], command: tuple[bytes, ...]) -> float | None:
    """Takes a new lock with `command` every few ms during one failover, and moves to the next of `targets` after an error."""
    shard.await_replica()
    time.sleep(SETTLE_S)
    clients = map(wire.Client, itertools.cycle(targets))
    client = next(clients)
    granted_at = [time.monotonic()]
    with ThreadPoolExecutor() as threads:
        failover = threads.submit(shard.fail_over)
        is_granted = False
        while not (failover.done() and (is_granted or failover.exception())):
            try:
                is_granted = client.call(command[0], b"probe:%d" % time.monotonic_ns(), *command[1:]).startswith((b":", b"+OK"))
            except OSError:
                is_granted = False
            if is_granted:
                granted_at.append(time.monotonic())
            else:
                client.close()
                client = next(clients)
            time.sleep(PROBE_INTERVAL_S)
    client.close()
    return max(later - earlier for earlier, later in itertools.pairwise(granted_at)) if failover.result() else None
