"""One Sentinel failover: the time from `kill -9` of the master to Sentinel's `+promoted-slave`, and to the first grant."""

import time
from pathlib import Path

from lock_figures import wire
from side_by_side import servers

SETTINGS = "sentinel monitor main 127.0.0.1 {port} 2\nsentinel down-after-milliseconds main 1000\nsentinel failover-timeout main 3000\n"


def measure(binary: Path) -> dict[str, float]:
    with servers.Field(binary) as field:
        master = field.start_redis("--repl-diskless-sync-delay", "0")
        replica = field.start_redis("--replicaof", "127.0.0.1", str(master.port))
        servers.wait_until("the replica follows", lambda: b"master_link_status:up" in wire.Client(replica).text(b"INFO", b"replication"))
        sentinels = [field.start_sentinel(SETTINGS.format(port=master.port)) for _ in range(3)]
        for sentinel in map(wire.Client, sentinels):
            servers.wait_until("the Sentinels know all servers", lambda: b"slaves=1,sentinels=3" in sentinel.text(b"INFO", b"sentinel"))
        places = ",".join(f"127.0.0.1:{sentinel.port}" for sentinel in sentinels)
        client = wire.Client(field.start_lockgate(f"redis-sentinel://{places}/main"))
        client.call(b"LOCK.ACQUIRE", b"before", wire.OWNER)
        master.process.kill()
        killed = time.monotonic()
        master.process.wait()
        client.ask(b"LOCK.ACQUIRE", b"during", wire.OWNER, b"WAIT", b"50000")
        servers.wait_until("a Sentinel reports the promotion", lambda: any("+promoted-slave" in field.log_of(one) for one in sentinels))
        promoted_s = time.monotonic() - killed
        if not (reply := client.line()).startswith(b":"):
            raise OSError(f"the waiting call got {reply!r}")
        return {"promoted_s": promoted_s, "granted_s": time.monotonic() - killed}
