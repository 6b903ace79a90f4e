"""The servers, users and settings of docs/deploy/production.md, on the loopback.

One Sentinel stands for the three, because a split vote would take a minute.
"""

import re
from contextlib import ExitStack

from servers.ports import HOST
from servers.redis_servers import DOWN_AFTER_MS, MASTER_NAME
from servers.topologies import WithSentinel
from servers.wait import eventually

from .driver import CLIENTS

GUIDE = (CLIENTS.parents[1] / "docs/deploy/production.md").read_text()
ADMIN = {"username": "admin", "password": "change-me-admin"}
APP = {"username": "app", "password": "change-me-app"}
# The drivers ask for this name.
NODE_CONFIG = """
nodes.secret = "change-me-nodes"
nodes.master_name = "mymaster"
links.hold = "15s"
lock_keys = [{ match = "lock:*", fair = true }]
"""


class Production(WithSentinel):
    """Its servers need a login, so only the Sentinel can be asked."""

    def __init__(self, cleanup: ExitStack) -> None:
        super().__init__(cleanup, replicas=2)
        [self._sentinel] = self.sentinels
        eventually("the Sentinel knows the replicas", lambda: "slaves=2" in self._sentinel.run("INFO", "sentinel"))
        users = re.findall(r"^user (.*)", GUIDE.partition("`/etc/redis/users.acl`:")[2].split("```")[1], re.MULTILINE)
        settings = re.findall(r"^(masteruser|masterauth|min-replicas-to-write) (.*)", GUIDE, re.MULTILINE)
        for server in (*self.masters, *self.replicas):
            for name, value in settings:
                server.run("CONFIG", "SET", name, value)
            # `default` is switched off last.
            for user in reversed(users):
                server.run("ACL", "SETUSER", *user.split())
        self._sentinel.run("SENTINEL", "SET", MASTER_NAME, "auth-user", "sentinel", "auth-pass", "change-me-sentinel")

    def url(self) -> str:
        return f"redis-sentinel://lockgate:change-me-lockgate@{HOST}:{self._sentinel.port}/{MASTER_NAME}"

    def fail_over(self) -> None:
        """Kills the master. Only then does the Sentinel get its short timeout, so that no stall starts a failover."""
        [old] = self.masters
        old.kill()
        [(name, value)] = re.findall(r"^sentinel (down-after-milliseconds) main (.*)", GUIDE, re.MULTILINE)
        self._sentinel.run("SENTINEL", "SET", MASTER_NAME, name, value, "failover-timeout", 5000)
        eventually("the Sentinel has promoted a replica", lambda: self._sentinel.master_port() != old.port)
        self._sentinel.run("SENTINEL", "SET", MASTER_NAME, name, DOWN_AFTER_MS)
