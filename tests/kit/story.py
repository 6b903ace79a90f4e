"""The compose file at work: a queue over two nodes, a master that dies and comes back, what Prometheus sees of it, a backup.

unshare --net --mount python tests/kit/story.py LOCKGATE-BINARY
"""

import json
import os
import subprocess
import sys
import threading
import time
import urllib.parse
import urllib.request

import redis

from stage import CONFIGS, Stage

PASSWORD = "change-me"
PATIENCE_S = int(os.environ.get("PATIENCE_S", 120))


def eventually(what, look):
    """What `look` finds, once it finds something."""
    end, last = time.monotonic() + PATIENCE_S, None
    while time.monotonic() < end:
        try:
            if found := look():
                print(f"{what}: {str(found)[:120]}", flush=True)
                return found
        except (OSError, redis.RedisError, KeyError, IndexError) as error:
            last = error
        time.sleep(0.1)
    raise AssertionError(f"this did not come about: {what} ({last})")


def ask(place, *words):
    with redis.Redis(host=place, port=7379, password=PASSWORD, socket_timeout=PATIENCE_S) as client:
        return client.execute_command(*words)


def role(place):
    with redis.Redis(host=place, password=PASSWORD, socket_timeout=5) as client:
        return client.execute_command("ROLE")[0]


def knows(sentinel):
    """How many replicas and other Sentinels. A Sentinel can also list a running backup as a replica, with port 0."""
    with redis.Redis(host=sentinel, port=26379, password=PASSWORD, decode_responses=True, socket_timeout=5) as client:
        told = client.execute_command("SENTINEL MASTER", "main")
        replicas = client.execute_command("SENTINEL", "REPLICAS", "main")
    return str(sum(str(fields(replica)["port"]) != "0" for replica in replicas)), str(fields(told)["num-other-sentinels"])


def fields(reply):
    return reply if isinstance(reply, dict) else dict(zip(reply[::2], reply[1::2]))


def query(text):
    url = "http://prometheus:9090/api/v1/query?" + urllib.parse.urlencode({"query": text})
    with urllib.request.urlopen(url, timeout=10) as answer:
        return json.load(answer)["data"]["result"]


def main():
    with Stage(sys.argv[1]) as stage:
        first = eventually("a lock", lambda: ask("lockgate-1", "LOCK.ACQUIRE", "orders:1", "ann", "TTL", "600000"))
        got = []
        bob = threading.Thread(target=lambda: got.append(wait_in_line("lockgate-2")), daemon=True)
        bob.start()
        eventually("bob waits", lambda: ask("lockgate-1", "LOCK.POSITION", "orders:1", "bob") == 1)
        eventually("both replicas follow", lambda: ask("lockgate-1", "WAIT", 2, 1000) == 2)

        for sentinel in ("sentinel-1", "sentinel-2", "sentinel-3"):
            eventually(f"{sentinel} knows everybody", lambda place=sentinel: knows(place) == ("2", "2"))

        stage.kill("redis-1")
        eventually("another master", lambda: [it for it in ("redis-2", "redis-3") if role(it) == b"master"])
        eventually("ann lets go", lambda: ask("lockgate-1", "LOCK.RELEASE", "orders:1", "ann") == 1)
        bob.join(PATIENCE_S)
        assert got and got[0] > first, f"bob got {got} after {first}"
        stage.start("redis-1")
        eventually("the old master follows", lambda: role("redis-1") == b"slave")

        eventually("both nodes are seen", lambda: len(query('up{job="lockgate"} == 1')) == 2)
        eventually("Prometheus knows whom to tell", lambda: query("prometheus_notifications_alertmanagers_discovered")
                   or urllib.request.urlopen("http://prometheus:9090/api/v1/alertmanagers", timeout=5).read().count(b"url"))
        for board in sorted((CONFIGS / "grafana/dashboards").glob("*.json")):
            for panel in json.loads(board.read_text())["panels"]:
                for target in panel["targets"]:
                    query(target["expr"].replace("$__rate_interval", "1m"))

        stage.kill("backup")
        stage.start("backup")
        eventually("a backup", lambda: query("lockgate_backup_ok == 1"))
        drill = [str(CONFIGS / "redis/failover-drill.sh"), "sentinel-1", "lockgate-1"]
        eventually("three servers again", lambda: ask("lockgate-1", "WAIT", 2, 1000) == 2)
        subprocess.run(drill, check=True, env={**os.environ, "REDISCLI_AUTH": PASSWORD})
    print("all of it works")


def wait_in_line(place):
    """Asks again where a connection ends, as clients do; the place in line is kept."""
    return eventually("bob", lambda: ask(place, "LOCK.ACQUIRE", "orders:1", "bob", "TTL", "60000", "WAIT", str(PATIENCE_S * 1000)))


if __name__ == "__main__":
    main()
