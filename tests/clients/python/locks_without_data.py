"""Takes, extends and releases a lock with each library, without touching data. argv[1]: the port."""

import sys

import redis
import redis_lock

client = redis.Redis(port=int(sys.argv[1]))

lock = client.lock("lock:redis-py", timeout=600)
assert lock.acquire(blocking=False)
assert lock.locked() and lock.owned()
assert not client.lock("lock:redis-py", timeout=600).acquire(blocking=False)
assert lock.extend(600)
lock.release()
assert not lock.locked()

signalling = redis_lock.Lock(client, "python-redis-lock", expire=600)
assert signalling.acquire(blocking=False)
signalling.extend()
signalling.release()
assert not signalling.locked()
