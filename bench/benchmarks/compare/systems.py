"""The systems that are compared: how each is started, and how it fails over."""

import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from harness.load import Target
from harness.nodes import FAIR, start_nodes
from servers.topologies import Cluster, OneServer, Quorum, Topology, WithSentinel
from servers.wait import eventually

from . import peers

# How long replication stands still before a Redis master is killed.
STALL_S = 0.2
# A key like those of bench/driver.
DRIVER_KEY = "lock:0"
CLUSTER_FAILOVER = ("--cluster-node-timeout", 1000, "--cluster-replica-validity-factor", 0)

# Kills the master, the primary or the leader, and returns where the clients go once another has taken over.
Failover = Callable[[], Target]
# Puts something in front of Redis, or nothing.
Front = Callable[[ExitStack, Path, Topology], Target]


@dataclass(frozen=True)
class System:
    name: str
    # What bench/driver calls it.
    client: str
    start: Callable[[ExitStack, Path], Target]
    start_replicated: Callable[[ExitStack, Path], tuple[Target, Failover]]
    version_command: Callable[[], Sequence[str | Path]] | None = None


def _direct(_cleanup: ExitStack, _binary: Path, upstream: Topology) -> Target:
    return Target(upstream.masters)


def _fair_nodes(cleanup: ExitStack, binary: Path, upstream: Topology) -> Target:
    return Target(start_nodes(cleanup, binary, upstream, library_key=DRIVER_KEY, arguments=FAIR), upstream.masters)


def _on(topology: Callable[[ExitStack], Topology], front: Front) -> Callable[[ExitStack, Path], Target]:
    return lambda cleanup, binary: front(cleanup, binary, topology(cleanup))


def _kill_after_stall(upstream: Topology) -> None:
    upstream.replicas[0].stop_following()
    time.sleep(STALL_S)
    upstream.masters[0].kill()


def _with_sentinel(front: Front, cleanup: ExitStack, binary: Path) -> tuple[Target, Failover]:
    upstream = WithSentinel(cleanup, settings={"down-after-milliseconds": 1000})
    target = front(cleanup, binary, upstream)

    def fail_over() -> Target:
        _kill_after_stall(upstream)
        eventually("Sentinel has switched", lambda: "+switch-master" in upstream.sentinels[0].log())
        return Target(upstream.replicas) if front is _direct else target

    return target, fail_over


def _cluster_with_replica(cleanup: ExitStack, binary: Path) -> tuple[Target, Failover]:
    cluster = Cluster(cleanup, *CLUSTER_FAILOVER, replicas=1)
    target = _fair_nodes(cleanup, binary, cluster)

    def fail_over() -> Target:
        _kill_after_stall(cluster)
        eventually("the replica is promoted", lambda: "Failover election won" in cluster.replicas[0].log())
        survivors = [*cluster.replicas, *cluster.masters[1:]]
        eventually("the cluster is up", lambda: all("cluster_state:ok" in server.run("CLUSTER", "INFO") for server in survivors))
        return target

    return target, fail_over


def _redlock_with_restart(cleanup: ExitStack, _binary: Path) -> tuple[Target, Failover]:
    masters = Quorum(cleanup).masters

    def restart_one() -> Target:
        masters[0].kill()
        masters[0].start()
        return Target(masters)

    return Target(masters), restart_one


def _postgres_with_standby(cleanup: ExitStack, _binary: Path) -> tuple[Target, Failover]:
    primary = peers.Postgres(cleanup)
    standby = peers.Postgres(cleanup, primary)

    def fail_over() -> Target:
        primary.kill()
        standby.promote()
        return Target([standby])

    return Target([primary]), fail_over


def _consensus(name: str, kind: type[peers.Member], *version_command: str) -> System:
    def start_three(cleanup: ExitStack, _binary: Path) -> tuple[Target, Failover]:
        members = peers.start_members(cleanup, kind, 3)

        def fail_over() -> Target:
            leader = peers.await_leader(members)
            leader.kill()
            survivors = [member for member in members if member is not leader]
            peers.await_leader(survivors)
            return Target(survivors)

        return Target(members), fail_over

    return System(name, name.lower(), lambda cleanup, _: Target(peers.start_members(cleanup, kind, 1)), start_three, lambda: version_command)


ALL = (
    System("Lockgate, `LOCK.*`", "lockgate", _on(OneServer, _fair_nodes), partial(_with_sentinel, _fair_nodes)),
    System("Lockgate, `LOCK.*`, cluster", "lockgate", _on(Cluster, _fair_nodes), _cluster_with_replica),
    System("Lockgate, `SET NX`", "set-nx", _on(OneServer, _fair_nodes), partial(_with_sentinel, _fair_nodes)),
    System("Redis, `SET NX`", "set-nx", _on(OneServer, _direct), partial(_with_sentinel, _direct)),
    System("Redlock", "redlock", _on(Quorum, _direct), _redlock_with_restart),
    System(
        "PostgreSQL",
        "postgres",
        lambda cleanup, _: Target([peers.Postgres(cleanup)]),
        _postgres_with_standby,
        lambda: (peers.postgres_program("postgres"), "--version"),
    ),
    _consensus("etcd", peers.Etcd, "etcd", "--version"),
    _consensus("ZooKeeper", peers.ZooKeeper, "dpkg-query", "--show", "--showformat=${source:Upstream-Version}", "zookeeper"),
)
