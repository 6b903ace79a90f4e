"""The compose file at work: a queue over two nodes, a master that dies and comes back, what Prometheus sees of it, a backup,
and a new password.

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
NEW_PASSWORD = "n3w"
SERVERS = ("redis-1", "redis-2", "redis-3")
SENTINELS = ("sentinel-1", "sentinel-2", "sentinel-3")
NODES = ("lockgate-1", "lockgate-2")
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


def ask(place, *words, port=7379, password=PASSWORD):
    with redis.Redis(host=place, port=port, password=password, socket_timeout=PATIENCE_S) as client:
        return client.execute_command(*words)


def role(place, password=PASSWORD):
    with redis.Redis(host=place, password=password, socket_timeout=5) as client:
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


def check_announced_addresses(stage):
    def announced():
        return {(host.decode(), port) for _, _, (host, port, *_), *_ in ask("lockgate-1", "CLUSTER", "SLOTS")}

    eventually("both nodes have an address", lambda: announced() == {(stage.places[node], 7379) for node in NODES})


def check_library_locks_are_found():
    """The README's first example, whose key matches none of the default rules."""
    with redis.Redis(host="lockgate-1", port=7379, password=PASSWORD) as client:
        with client.lock("invoices:1", timeout=30):
            pass
        with client.lock("invoices:2", timeout=30):
            eventually("a library's lock is listed", lambda: "invoices:2" in str(client.execute_command("LOCK.LIST", "0")))


def change_password(stage):
    """Restarts the services one by one, as Kubernetes does. A Redis goes first, when no Sentinel knows the new password."""
    assert ask("lockgate-1", "LOCK.ACQUIRE", "orders:2", "ann", "TTL", "600000")
    (master,) = [it for it in SERVERS if role(it) == b"master"]
    replica, other_replica = [it for it in SERVERS if it != master]
    stage.configure(REDIS_PASSWORD=NEW_PASSWORD)
    assert not stage.is_healthy(master) and not stage.is_healthy("sentinel-1"), "a probe passes with a wrong password"
    stage.restart(replica)
    eventually("Redis waits for the Sentinels", lambda: "refuses REDIS_PASSWORD" in stage.log(replica))
    stage.restart("sentinel-3")
    eventually("the new replica follows the old master", lambda: ask(replica, "INFO", port=6379, password=NEW_PASSWORD)["master_link_status"] == "up")
    eventually("the old password still works", lambda: ask("lockgate-1", "LOCK.ACQUIRE", "orders:3", "ann"))
    for name in ("sentinel-2", "sentinel-1", other_replica, master):
        stage.restart(name)
        eventually(f"{name} is healthy", lambda name=name: stage.is_healthy(name))
    for name in (*NODES, "backup"):
        stage.restart(name)
    for name in (*SERVERS, *SENTINELS):
        assert not stage.is_healthy(name, REDISCLI_AUTH=PASSWORD), f"{name} still accepts the old password"
    eventually("one master", lambda: sorted(role(it, NEW_PASSWORD) for it in SERVERS) == [b"master", b"slave", b"slave"])
    eventually("a quorum", lambda: ask("sentinel-1", "SENTINEL", "CKQUORUM", "main", port=26379, password=NEW_PASSWORD).startswith(b"OK 3"))
    eventually("ann still had her lock", lambda: ask("lockgate-2", "LOCK.RELEASE", "orders:2", "ann", password=NEW_PASSWORD) == 1)


def main():
    with Stage(sys.argv[1]) as stage:
        first = eventually("a lock", lambda: ask("lockgate-1", "LOCK.ACQUIRE", "orders:1", "ann", "TTL", "600000"))
        check_announced_addresses(stage)
        check_library_locks_are_found()
        got = []
        bob = threading.Thread(target=lambda: got.append(wait_in_line("lockgate-2")), daemon=True)
        bob.start()
        eventually("bob waits", lambda: ask("lockgate-1", "LOCK.POSITION", "orders:1", "bob") == 1)
        eventually("both replicas follow", lambda: ask("lockgate-1", "WAIT", 2, 1000) == 2)

        for sentinel in SENTINELS:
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

        stage.restart("backup")
        eventually("a backup", lambda: query("lockgate_backup_ok == 1"))
        drill = [str(CONFIGS / "redis/failover-drill.sh"), "sentinel-1", "lockgate-1"]
        eventually("three servers again", lambda: ask("lockgate-1", "WAIT", 2, 1000) == 2)
        subprocess.run(drill, check=True, env={**os.environ, "REDISCLI_AUTH": PASSWORD})
        eventually("one master with two replicas", lambda: sorted(map(role, SERVERS)) == [b"master", b"slave", b"slave"])
        eventually("both follow it", lambda: ask("lockgate-1", "WAIT", 2, 1000) == 2)
        change_password(stage)
    print("all of it works")


def wait_in_line(place):
    """Asks again where a connection ends, as clients do; the place in line is kept."""
    return eventually("bob", lambda: ask(place, "LOCK.ACQUIRE", "orders:1", "bob", "TTL", "60000", "WAIT", str(PATIENCE_S * 1000)))


if __name__ == "__main__":
    main()
