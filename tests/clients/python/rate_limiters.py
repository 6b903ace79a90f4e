"""Runs two sliding-window rate limiters, and prints their decisions as JSON. With full windows, it prints "pause" and waits for a line.

One is that of the `limits` package. The other is the usual script on a sorted set, which resembles a semaphore: it stores a request's
UUID, and a refused request is repeated with the same UUID. Only time removes an entry.
"""

import json
import sys
import uuid

import redis
from limits import RateLimitItemPerHour
from limits.storage import RedisStorage
from limits.strategies import MovingWindowRateLimiter

SLIDING_WINDOW = """
    local window, request, now, length, limit = KEYS[1], ARGV[1], tonumber(ARGV[2]), tonumber(ARGV[3]), tonumber(ARGV[4])
    redis.call('ZREMRANGEBYSCORE', window, '-inf', now - length)
    if redis.call('ZCARD', window) >= limit then return 0 end
    redis.call('ZADD', window, now, request)
    redis.call('PEXPIRE', window, length)
    return 1
"""
WINDOW_MS = 600_000
# The script gets a simulated time, so its decisions do not depend on the machine's speed.
TICK_MS = WINDOW_MS // 10

port = int(sys.argv[1])
admit = redis.Redis(host="127.0.0.1", port=port).register_script(SLIDING_WINDOW)


def sliding_window(key, limit):
    """Three clients each repeat a request until it is admitted. Returns who was admitted when."""
    requests, admitted = [str(uuid.uuid4()) for _ in range(3)], []
    for tick in range(35):
        # Each tick starts with another client, so a proxy that kept an order of arrival would change the result.
        for client in [(tick + offset) % 3 for offset in range(3)]:
            if admit([key], [requests[client], tick * TICK_MS, WINDOW_MS, limit]):
                admitted.append((tick, client))
                requests[client] = str(uuid.uuid4())
    return admitted


limiter = MovingWindowRateLimiter(RedisStorage(f"redis://127.0.0.1:{port}"))
decisions = {
    "limits": [limiter.hit(RateLimitItemPerHour(5), f"user-{number % 2}") for number in range(16)],
    "one per window": sliding_window("rate:one", 1),
    "four per window": sliding_window("rate:four", 4),
}
print("pause", flush=True)
sys.stdin.readline()
print(json.dumps(decisions))
