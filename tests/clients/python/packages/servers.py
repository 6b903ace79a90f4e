"""A Lockgate node, and what the scenarios ask it."""

import functools

from servers import nodes
from servers.ports import HOST
from servers.wait import eventually
from servers.wire import connect_for_inspection


class Node(nodes.Node):
    def __init__(self, cleanup, binary, upstream_url, config="", **login):
        self._login = login
        super().__init__(cleanup, binary, upstream_url, "workers = 1\n" + config)

    @functools.cached_property
    def client(self):
        return connect_for_inspection(host=HOST, port=self.port, decode_responses=True, **self._login)

    def await_waiters(self, key, count):
        # An entry without an owner names a node that did not answer.
        eventually(f"{count} calls wait for {key}", lambda: sum(entry["owner"] is not None for entry in self.call("LOCK.QUEUE", key)) == count)

    def await_free(self, key):
        eventually(f"{key} is free", lambda: not self.call("LOCK.INFO", key)["held"])
