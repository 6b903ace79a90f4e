"""A cluster whose masters have a replica each, and the two ways to move a slot in it."""

import time

from lock_figures import wire
from side_by_side import servers
from topology_figures import clusters

MASTERS = 3
KEYS_PER_MIGRATE = b"10"
ATOMIC_MOVE_RETRY_S = 0.2
# Frequent pings spread the roles quickly. The long timeout keeps a busy machine from causing a failover.
OPTIONS = ("--repl-diskless-sync-delay", "0", "--cluster-node-timeout", "60000", "--cluster-ping-interval", "200")


class ReplicatedCluster:
    """Masters are named by their index, and slots by a key."""

    def __init__(self, field: servers.Field) -> None:
        self.masters = clusters.start_cluster(field, MASTERS, *OPTIONS)
        self.url = f"redis-cluster://127.0.0.1:{self.masters[0].port}"
        self._clients = [wire.Client(master) for master in self.masters]
        self._ids = [client.text(b"CLUSTER", b"MYID") for client in self._clients]
        self._is_valkey = b"server_name:valkey" in self._clients[0].text(b"INFO", b"server")
        members = list(self.masters)
        for master in range(MASTERS):
            members.append(self._add_replica(field, members, master))
        clusters.wait_until_up(members)
        servers.wait_until("the masters know the replicas", lambda: all(one.text(b"CLUSTER", b"NODES").count(b"slave") == MASTERS for one in self._clients))

    def _add_replica(self, field: servers.Field, members: list[servers.Target], master: int) -> servers.Target:
        replica = clusters.add_member(field, members, *OPTIONS, "--dbfilename", f"replica-{master}.rdb")
        client = wire.Client(replica)
        servers.wait_until("the servers have met", lambda: client.call(b"CLUSTER", b"REPLICATE", self._ids[master]) == b"+OK")
        servers.wait_until("the replica follows", lambda: b"state=online" in self._clients[master].text(b"INFO", b"replication"))
        return replica

    def owner_of(self, key: bytes) -> int:
        return next(master for master in range(MASTERS) if self._serves(master, key))

    def move_key_by_key(self, key: bytes, source: int, target: int) -> None:
        """Does what `redis-cli --cluster reshard` does."""
        slot, port = self._slot_of(key), b"%d" % self.masters[target].port
        self._run(target, b"CLUSTER", b"SETSLOT", slot, b"IMPORTING", self._ids[source])
        self._run(source, b"CLUSTER", b"SETSLOT", slot, b"MIGRATING", self._ids[target])
        while keys := self._keys_in(source, slot):
            self._run(source, b"MIGRATE", b"127.0.0.1", port, b"", b"0", b"60000", b"KEYS", *keys)
        for master in dict.fromkeys([target, source, *range(MASTERS)]):
            self._run(master, b"CLUSTER", b"SETSLOT", slot, b"NODE", self._ids[target])
        self._await_owner(key, target)

    def move_atomically(self, key: bytes, source: int, target: int) -> None:
        slot, asked_at = self._slot_of(key), 0.0

        def has_moved() -> bool:
            nonlocal asked_at
            # A server refuses the request while it is busy with this move or the previous one, and can give a move up.
            if time.monotonic() > asked_at + ATOMIC_MOVE_RETRY_S:
                asked_at = time.monotonic()
                client = self._clients[source if self._is_valkey else target]
                words = [b"MIGRATESLOTS", b"SLOTSRANGE", slot, slot, b"NODE", self._ids[target]] if self._is_valkey else [b"MIGRATION", b"IMPORT", slot, slot]
                client.ask(b"CLUSTER", *words)
                client.words()
            return self._serves(target, key)

        servers.wait_until("the slot has moved", has_moved)
        self._await_owner(key, target)

    def _await_owner(self, key: bytes, owner: int) -> None:
        redirect = b":%d" % self.masters[owner].port
        others = [client for master, client in enumerate(self._clients) if master != owner]
        servers.wait_until("the masters agree on the slot", lambda: self._serves(owner, key) and all(one.call(b"EXISTS", key).endswith(redirect) for one in others))

    def _serves(self, master: int, key: bytes) -> bool:
        return self._clients[master].call(b"EXISTS", key).startswith(b":")

    def _slot_of(self, key: bytes) -> bytes:
        return self._clients[0].call(b"CLUSTER", b"KEYSLOT", key)[1:]

    def _keys_in(self, master: int, slot: bytes) -> list[bytes]:
        self._clients[master].ask(b"CLUSTER", b"GETKEYSINSLOT", slot, KEYS_PER_MIGRATE)
        return self._clients[master].words()

    def _run(self, master: int, *words: bytes) -> None:
        if not (reply := self._clients[master].call(*words)).startswith(b"+"):
            raise OSError(f"{b' '.join(words[:4])!r} got {reply!r}")
