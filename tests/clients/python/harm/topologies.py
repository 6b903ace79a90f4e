"""Redis deployments, and the ways in which they restart."""

import itertools

import redis
from redis.crc import REDIS_CLUSTER_HASH_SLOTS, key_slot

from .ports import HOST
from .servers import MASTER_NAME, ClusterServer, Sentinel, Server
from .wait import eventually


class Topology:
    """Subclasses set `masters` and `replicas`, and define `url`."""

    replicas = ()

    @property
    def servers(self):
        """Every process."""
        return [*self.masters, *self.replicas]

    def connect(self):
        """An application's client that bypasses Lockgate."""
        return redis.Redis(host=HOST, port=self.masters[0].port)

    def master_of(self, _key):
        return self.masters[0]

    def key_on_each_master(self, prefix):
        def key_on(master):
            keys = (f"{prefix}:{number}" for number in itertools.count())
            return next(key for key in keys if self.master_of(key) is master)

        return [key_on(master) for master in self.masters]

    def back_up(self):
        return [master.back_up() for master in self.masters]

    def restart(self):
        """A restart that loses nothing."""
        for replica in self.replicas:
            replica.kill()
        for master in self.masters:
            master.shut_down()
        self._start()

    def restart_empty(self):
        self.restore([None] * len(self.masters))

    def restore(self, backups):
        """Follows docs/operate/backup.md."""
        for server in [*self.replicas, *self.masters]:
            server.kill()
        for master, backup in zip(self.masters, backups, strict=True):
            master.replace_data(backup)
        self._start()

    def fail_over(self):
        """Without a replica, the equivalent of a planned failover is a restart that loses nothing."""
        self.restart()

    def _start(self):
        for replica in self.replicas:
            replica.replace_data(None)
        for server in [*self.masters, *self.replicas]:
            server.start()
        self._await_ready()

    def _await_ready(self):
        """A lone server is ready as soon as it has started."""


class OneServer(Topology):
    def __init__(self, cleanup):
        self.masters = [Server(cleanup)]

    def url(self):
        return f"redis://{HOST}:{self.masters[0].port}"


class WithSentinel(Topology):
    """A master, a replica and a Sentinel."""

    def __init__(self, cleanup):
        self.masters = [Server(cleanup)]
        self.replicas = [Server(cleanup, master=self.masters[0])]
        self._await_ready()
        self._sentinel = Sentinel(cleanup, self.masters[0])

    @property
    def servers(self):
        return [*super().servers, self._sentinel]

    def url(self):
        return f"redis-sentinel://{HOST}:{self._sentinel.port}/{MASTER_NAME}"

    def fail_over(self):
        [old] = self.masters
        [new] = self.replicas
        offset = old.client.info("replication")["master_repl_offset"]
        eventually("the replica is in sync", lambda: new.client.info("replication")["slave_repl_offset"] >= offset)
        eventually("the Sentinel promotes the replica", lambda: self._try_to_promote(new))
        old.master = new
        new.master = None
        self.masters = [new]
        self.replicas = [old]
        self._await_ready()

    def _try_to_promote(self, replica):
        # The Sentinel refuses or abandons a failover if a server stalls, so the request is repeated.
        if self._sentinel.master_port() == replica.port:
            return True
        self._sentinel.request_failover()
        return False

    def _await_ready(self):
        replica = self.replicas[0].client
        eventually("the replica follows", lambda: replica.info("replication").get("master_link_status") == "up")


class Cluster(Topology):
    """Three masters."""

    def __init__(self, cleanup):
        self.masters = [ClusterServer(cleanup) for _ in range(3)]
        for number, master in enumerate(self.masters):
            slots = [slot for slot in range(REDIS_CLUSTER_HASH_SLOTS) if self._master_of_slot(slot) is master]
            master.client.execute_command("CLUSTER", "SET-CONFIG-EPOCH", number + 1)
            master.client.execute_command("CLUSTER", "ADDSLOTSRANGE", slots[0], slots[-1])
        for master, other in itertools.permutations(self.masters, 2):
            master.client.execute_command("CLUSTER", "MEET", HOST, other.port, other.bus_port)
        self._await_ready()

    def url(self):
        return "redis-cluster://" + ",".join(f"{HOST}:{master.port}" for master in self.masters)

    def connect(self):
        return redis.RedisCluster(host=HOST, port=self.masters[0].port)

    def master_of(self, key):
        return self._master_of_slot(key_slot(key.encode()))

    def _master_of_slot(self, slot):
        return self.masters[slot * len(self.masters) // REDIS_CLUSTER_HASH_SLOTS]

    def _await_ready(self):
        def is_up(master):
            return b"cluster_state:ok" in master.client.execute_command("CLUSTER", "INFO")

        eventually("the cluster is up", lambda: all(map(is_up, self.masters)))
