"""The systems that are compared: how each is started, and how it fails over."""

import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial

from data_figures import nodes
from lock_figures import wire
from side_by_side import servers
from topology_figures import clusters

from . import peers
from .driver import Endpoint

# How long replication stands still before a Redis master is killed.
STALL_S = 0.2
# How bench/driver names its locks.
DRIVER_KEY = b"lock:%d"
SENTINEL_SETTINGS = "sentinel monitor main 127.0.0.1 {port} 1\nsentinel down-after-milliseconds main 1000\n"
CLUSTER_MASTERS = 3
CLUSTER_FAILOVER_OPTIONS = ("--cluster-node-timeout", "1000", "--cluster-replica-validity-factor", "0", "--repl-diskless-sync-delay", "0")

# Kills the master, the primary or the leader, and returns the endpoint once another has taken over.
Failover = Callable[[], Endpoint]
StartMembers = Callable[[ExitStack, int], list[peers.Member]]


@dataclass(frozen=True)
class System:
    name: str
    start: Callable[[servers.Field, ExitStack], Endpoint]
    start_replicated: Callable[[servers.Field, ExitStack], tuple[Endpoint, Failover]]


def _endpoint(client: str, entries: list[servers.Target], behind: tuple[servers.Target, ...] = ()) -> Endpoint:
    return Endpoint(client, [entry.port for entry in entries], [target.pid for target in (*entries, *behind)])


def _start_nodes(field: servers.Field, client: str, upstream: str) -> list[servers.Target]:
    config = field.folder / "fair.toml"
    config.write_text('[[lock_keys]]\nmatch = "*"\nfair = true\nfair_hold = "250ms"\n')
    options = ("--config", str(config)) if client == "set-nx" else nodes.FAIR.options
    started = [field.start_lockgate(upstream, options=("--admin", "off", *options)) for _ in range(2)]
    nodes.warm_up(field, started, replace(nodes.FAIR, lock_key=DRIVER_KEY))
    return started


def _lockgate(client: str, field: servers.Field, _: ExitStack) -> Endpoint:
    redis = field.start_redis()
    return _endpoint(client, _start_nodes(field, client, f"redis://127.0.0.1:{redis.port}"), (redis,))


def _redis(client: str, count: int, field: servers.Field, _: ExitStack) -> Endpoint:
    return _endpoint(client, [field.start_redis() for _ in range(count)])


def _kill_after_stall(master: servers.Target, to_replica: wire.Client) -> None:
    to_replica.call(b"CONFIG", b"SET", b"masterauth", b"wrong", b"masteruser", b"nobody")
    to_replica.call(b"CLIENT", b"KILL", b"TYPE", b"master")
    time.sleep(STALL_S)
    master.process.kill()


def _in_front_of_cluster(field: servers.Field, masters: list[servers.Target]) -> Endpoint:
    clusters.wait_until_up(masters)
    url = "redis-cluster://" + ",".join(f"127.0.0.1:{master.port}" for master in masters)
    return _endpoint("lockgate", _start_nodes(field, "lockgate", url), tuple(masters))


def _cluster(field: servers.Field, _: ExitStack) -> Endpoint:
    return _in_front_of_cluster(field, clusters.start_cluster(field, CLUSTER_MASTERS))


def _cluster_with_replica(field: servers.Field, _: ExitStack) -> tuple[Endpoint, Failover]:
    masters = clusters.start_cluster(field, CLUSTER_MASTERS, *CLUSTER_FAILOVER_OPTIONS)
    replica = clusters.add_member(field, masters, *CLUSTER_FAILOVER_OPTIONS)
    to_replica = wire.Client(replica)
    to_masters = [wire.Client(master) for master in masters]
    master_id = to_masters[0].text(b"CLUSTER", b"MYID")
    servers.wait_until("the replica knows its master", lambda: to_replica.call(b"CLUSTER", b"REPLICATE", master_id) == b"+OK")
    servers.wait_until("the replica follows", lambda: b"master_link_status:up" in to_replica.text(b"INFO", b"replication"))
    servers.wait_until("the masters know the replica", lambda: all(b"slave" in master.text(b"CLUSTER", b"NODES") for master in to_masters))
    endpoint = _in_front_of_cluster(field, masters)

    def fail_over() -> Endpoint:
        _kill_after_stall(masters[0], to_replica)
        servers.wait_until("the replica is promoted", lambda: "Failover election won" in field.log_of(replica))
        clusters.wait_until_up([replica, *masters[1:]])
        return endpoint

    return endpoint, fail_over


def _sentinel(client_of_lockgate: str | None, field: servers.Field, _: ExitStack) -> tuple[Endpoint, Failover]:
    master = field.start_redis("--repl-diskless-sync-delay", "0")
    replica = field.start_redis("--replicaof", "127.0.0.1", str(master.port))
    to_replica = wire.Client(replica)
    servers.wait_until("the replica follows", lambda: b"master_link_status:up" in to_replica.text(b"INFO", b"replication"))
    sentinel = field.start_sentinel(SENTINEL_SETTINGS.format(port=master.port))
    to_sentinel = wire.Client(sentinel)
    servers.wait_until("Sentinel knows the replica", lambda: b"slaves=1" in to_sentinel.text(b"INFO", b"sentinel"))
    before, after = _endpoint("set-nx", [master]), _endpoint("set-nx", [replica])
    if client_of_lockgate:
        started = _start_nodes(field, client_of_lockgate, f"redis-sentinel://127.0.0.1:{sentinel.port}/main")
        before = after = _endpoint(client_of_lockgate, started)

    def fail_over() -> Endpoint:
        _kill_after_stall(master, to_replica)
        servers.wait_until("Sentinel has switched", lambda: "+switch-master" in field.log_of(sentinel))
        return after

    return before, fail_over


def _redlock(field: servers.Field, _: ExitStack) -> tuple[Endpoint, Failover]:
    masters = [field.start_redis() for _ in range(3)]
    return _endpoint("redlock", masters), lambda: _endpoint("redlock", [field.restart_redis(masters[0]), *masters[1:]])


def _of_members(client: str, members: list[peers.Member]) -> Endpoint:
    return Endpoint(client, [member.port for member in members], [member.process.pid for member in members])


def _postgres_with_standby(_: servers.Field, stack: ExitStack) -> tuple[Endpoint, Failover]:
    primary = peers.start_postgres(stack)
    standby = peers.start_postgres(stack, primary)

    def fail_over() -> Endpoint:
        primary.kill()
        peers.promote_postgres(standby)
        return _of_members("postgres", [standby])

    return _of_members("postgres", [primary]), fail_over


def _consensus(name: str, start: StartMembers, is_leader: Callable[[peers.Member], bool]) -> System:
    def start_members(count: int, _: servers.Field, stack: ExitStack) -> tuple[Endpoint, Failover]:
        members = start(stack, count)
        peers.await_leader(members, is_leader)

        def fail_over() -> Endpoint:
            leader = peers.await_leader(members, is_leader)
            leader.kill()
            members.remove(leader)
            peers.await_leader(members, is_leader)
            return _of_members(name.lower(), members)

        return _of_members(name.lower(), members), fail_over

    return System(name, lambda field, stack: start_members(1, field, stack)[0], partial(start_members, 3))


LOCKGATE = System("Lockgate, `LOCK.*`", partial(_lockgate, "lockgate"), partial(_sentinel, "lockgate"))
LIBRARY = System("Lockgate, `SET NX`", partial(_lockgate, "set-nx"), partial(_sentinel, "set-nx"))
POSTGRES = System("PostgreSQL", lambda _, stack: _of_members("postgres", [peers.start_postgres(stack)]), _postgres_with_standby)
ALL = (
    LOCKGATE,
    System("Lockgate, `LOCK.*`, cluster", _cluster, _cluster_with_replica),
    LIBRARY,
    System("Redis, `SET NX`", partial(_redis, "set-nx", 1), partial(_sentinel, None)),
    System("Redlock", partial(_redis, "redlock", 3), _redlock),
    POSTGRES,
    _consensus("etcd", peers.start_etcd, peers.is_etcd_leader),
    _consensus("ZooKeeper", peers.start_zookeeper, peers.is_zookeeper_leader),
)
