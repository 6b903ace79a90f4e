"""The two ways to move a slot of a cluster."""

import contextlib
import time

from servers.ports import HOST
from servers.redis_servers import Server
from servers.topologies import Cluster, key_slot
from servers.wait import eventually
from servers.wire import ErrorReply

KEYS_PER_MIGRATE = 10
ATOMIC_MOVE_RETRY_S = 0.2


def move_key_by_key(cluster: Cluster, key: str, source: Server, target: Server) -> None:
    """Does what `redis-cli --cluster reshard` does."""
    slot = key_slot(key)
    target_id = target.run("CLUSTER", "MYID")
    target.run("CLUSTER", "SETSLOT", slot, "IMPORTING", source.run("CLUSTER", "MYID"))
    source.run("CLUSTER", "SETSLOT", slot, "MIGRATING", target_id)
    while keys := source.run("CLUSTER", "GETKEYSINSLOT", slot, KEYS_PER_MIGRATE):
        source.run("MIGRATE", HOST, target.port, "", 0, 60_000, "KEYS", *keys)
    for master in dict.fromkeys([target, source, *cluster.masters]):
        master.run("CLUSTER", "SETSLOT", slot, "NODE", target_id)
    _await_agreement(cluster, key, target)


def move_atomically(cluster: Cluster, key: str, source: Server, target: Server) -> None:
    slot = key_slot(key)
    is_valkey = source.info("server").get("server_name") == "valkey"
    asked_at = 0.0

    def has_moved() -> bool:
        nonlocal asked_at
        # A server refuses the request while it is busy with this move or the previous one, and can give a move up.
        if time.monotonic() > asked_at + ATOMIC_MOVE_RETRY_S:
            asked_at = time.monotonic()
            with contextlib.suppress(ErrorReply):
                if is_valkey:
                    source.run("CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", slot, slot, "NODE", target.run("CLUSTER", "MYID"))
                else:
                    target.run("CLUSTER", "MIGRATION", "IMPORT", slot, slot)
        return _owner_port(target, key) == target.port

    eventually("the slot has moved", has_moved)
    _await_agreement(cluster, key, target)


def _owner_port(master: Server, key: str) -> int:
    try:
        master.run("EXISTS", key)
    except ErrorReply as redirect:
        return int(str(redirect).rpartition(":")[2]) if str(redirect).startswith("MOVED") else 0
    return master.port


def _await_agreement(cluster: Cluster, key: str, owner: Server) -> None:
    eventually("the masters agree on the slot", lambda: all(_owner_port(master, key) == owner.port for master in cluster.masters))
