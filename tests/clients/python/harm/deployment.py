"""One side of the comparison: Redis, with or without two nodes in front of it."""

import itertools
from dataclasses import dataclass

import redis

from .node import Node
from .ports import HOST
from .wait import eventually


@dataclass(frozen=True)
class Rules:
    """The lock rules of the nodes."""

    arguments: tuple = ()
    config: str = ""


class Deployment:
    """`clients` are the application's two clients, at redis-py's default settings. Each uses its own node, if there are nodes."""

    def __init__(self, cleanup, topology, binary=None, rules=None):
        self.topology = topology
        names = ["node-a", "node-b"] if binary else []
        self.nodes = [Node(cleanup, binary, name, topology.url(), rules) for name in names]
        self.clients = [redis.Redis(host=HOST, port=node.port) for node in self.nodes]
        self._probes = itertools.count()
        self.settle()

    def settle(self):
        """Waits until each node knows the other, has recovered every master, and has delivered its events so far."""
        if not self.nodes:
            # After a failover the master has another address.
            self.clients = [self.topology.connect(), self.topology.connect()]
        for node in self.nodes:
            eventually(f"{node.name} knows its peer", lambda node=node: len(node.call("LOCK.NODES")) == 2)
            eventually(f"{node.name} grants locks", lambda node=node: self._probe(node))
        for node in self.nodes:
            self._await_events(node)

    def restart_node(self, number):
        self.nodes[number].terminate()
        self.nodes[number].start()

    def _probe(self, node):
        """Takes and releases a lock on each master, which waits for a recovery there. Returns the owner, or None if that failed."""
        owner = f"probe-{next(self._probes)}-end"
        for key in self.topology.key_on_each_master(f"probe:{owner}"):
            if not node.call("LOCK.ACQUIRE", key, owner) or node.call("LOCK.RELEASE", key, owner) != 1:
                return None
        return owner

    def _await_events(self, node):
        owners = []

        def has_delivered():
            streams = node.event_streams().values()
            if all(any(owner in stream for owner in owners) for stream in streams):
                return True
            # Events are not published while a subscriber is still connecting, so one probe may not be enough.
            owners.extend(filter(None, [self._probe(node)]))
            return False

        eventually(f"a lock of {node.name} is in its events and its audit log", has_delivered)
