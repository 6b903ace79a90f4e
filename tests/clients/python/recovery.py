"""redis-py's own Lock across a restart from an older snapshot. argv: the ports of two nodes.
Prints a line when the server is to be restarted, and continues when standard input ends."""

import sys
import time

import redis
from redis.lock import Lock

first, second = (redis.Redis(port=int(port)) for port in sys.argv[1:3])


def take(name: str) -> Lock:
    lock = first.lock(name, timeout=300)
    assert lock.acquire(blocking=False), name
    return lock


def through_second_node(lock: Lock) -> Lock:
    """The same hold, as behind a load balancer."""
    other = second.lock(lock.name, timeout=300)
    other.local.token = lock.local.token
    return other


extended, released = take("lock:extended"), take("lock:released")
first.save()
new = take("lock:new")
# Two nodes cannot order a grant and a release that are only a few round trips apart.
time.sleep(0.3)
through_second_node(extended).extend(300)
through_second_node(released).release()
print("ready", flush=True)
sys.stdin.read()

for held in (new, extended):
    assert not second.lock(held.name, timeout=300).acquire(blocking=False), held.name
    assert held.owned(), held.name
assert first.ttl(extended.name) > 300
assert second.lock(released.name, timeout=300).acquire(blocking=False)
new.reacquire()
new.release()
