"""Takes a redis-py lock through one node and extends it through another, as behind a load balancer. argv: their ports, and the key."""

import sys

import redis

first, second = (redis.Redis(port=int(port)).lock(sys.argv[3], timeout=60) for port in sys.argv[1:3])
assert first.acquire(blocking=False)
second.local.token = first.local.token
second.extend(540)
