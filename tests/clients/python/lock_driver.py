"""The Python driver of the lock library tests. `lock_libraries/driver.py` describes the line protocol.

An adapter takes a port, the lock's name and the lease in ms, and returns `acquire(blocking) -> bool` and `release()`. Each imports its
library when it is first used, and keeps the library's default retry interval.
"""

import asyncio
import logging
import os
import queue
import sys
import threading

import imitations
import redis

HOST = "127.0.0.1"


def connect(port, client_class=redis.Redis):
    client = client_class(host=HOST, port=port)
    client.ping()
    return client


def redis_py(port, name, lease_ms):
    lock = connect(port).lock(name, timeout=lease_ms / 1000)
    return lambda blocking: lock.acquire(blocking=blocking), lock.release


def redis_py_asyncio(port, name, lease_ms):
    import redis.asyncio

    run = asyncio.Runner().run
    client = redis.asyncio.Redis(host=HOST, port=port)
    run(client.initialize())
    lock = client.lock(name, timeout=lease_ms / 1000)

    async def release():
        await lock.release()

    return lambda blocking: run(lock.acquire(blocking=blocking)), lambda: run(release())


def cashews(port, name, lease_ms):
    from cashews import Cache, LockedError

    run = asyncio.Runner().run
    cache = Cache()
    cache.setup(f"redis://{HOST}:{port}", suppress=False)
    run(cache.init())
    held = []

    def acquire(blocking):
        # By default cashews retries without a pause.
        lock = cache.lock(name, expire=lease_ms / 1000, wait=blocking, check_interval=0.1)
        try:
            run(lock.__aenter__())
        except LockedError:
            return False
        held.append(lock)
        return True

    return acquire, lambda: run(held.pop().__aexit__(None, None, None))


def pottery(port, name, lease_ms):
    from pottery import Redlock

    lock = Redlock(key=name, masters={connect(port)}, auto_release_time=lease_ms / 1000)
    return lambda blocking: lock.acquire(blocking=blocking), lock.release


def python_redis_lock(port, name, lease_ms):
    from redis_lock import Lock

    # The default read timeout would end the library's BLPOP.
    client = redis.Redis(host=HOST, port=port, socket_timeout=None)
    client.ping()
    lock = Lock(client, name, expire=lease_ms // 1000)
    return lambda blocking: lock.acquire(blocking=blocking), lock.release


def redlock_py(port, name, lease_ms):
    from redlock import Redlock

    client = connect(port)
    held = []

    def acquire(blocking):
        lock = Redlock([client], retry_count=sys.maxsize if blocking else 1).lock(name, lease_ms)
        if lock:
            held.append(lock)
        return bool(lock)

    return acquire, lambda: Redlock([client]).unlock(held.pop())


def sherlock(port, name, lease_ms):
    from sherlock import RedisLock

    lock = RedisLock(name, client=connect(port), expire=lease_ms // 1000, timeout=3600)
    return lambda blocking: lock.acquire(blocking=blocking), lock.release


def walrus(port, name, lease_ms):
    from walrus import Database

    # The default read timeout would end the library's BLPOP.
    database = Database(host=HOST, port=port, socket_timeout=None)
    database.ping()
    lock = database.lock(name, ttl=lease_ms)
    return lambda blocking: lock.acquire(block=blocking), lock.release


def imitation(lock_class):
    def adapter(port, name, lease_ms):
        lock = lock_class(connect(port), name, lease_ms)
        return lock.acquire, lock.release

    return adapter


ADAPTERS = {
    "redis-py": redis_py,
    "redis-py-asyncio": redis_py_asyncio,
    "cashews": cashews,
    "pottery": pottery,
    "python-redis-lock": python_redis_lock,
    "redlock-py": redlock_py,
    "sherlock": sherlock,
    "walrus": walrus,
    "redisson": imitation(imitations.RedissonLock),
    "redisson-fair": imitation(imitations.RedissonFairLock),
    "redisson-write": imitation(imitations.RedissonWriteLock),
    "redisson-read": imitation(imitations.RedissonReadLock),
    "redisson-fenced": imitation(imitations.RedissonFencedLock),
    "spring": imitation(imitations.SpringSpinLock),
    "spring-pubsub": imitation(imitations.SpringPubSubLock),
}

# Contenders are opened one at a time, because concurrent imports of one package can see it half initialized.
opening = threading.Lock()


def serve(contender, requests):
    def reply(text):
        os.write(sys.stdout.fileno(), f"{contender} {text}\n".encode())

    while True:
        try:
            match requests.get():
                case ["open", adapter, port, name, lease_ms]:
                    with opening:
                        acquire, release = ADAPTERS[adapter](int(port), name, int(lease_ms))
                    reply("opened")
                case ["release"]:
                    release()
                    reply("released")
                case [verb]:
                    reply("granted" if acquire(verb == "acquire") else "refused")
        except Exception as error:  # noqa: BLE001 - the harness reports it
            reply(f"error {error!r}")


def main():
    # python-redis-lock logs every refusal.
    logging.disable(logging.WARNING)
    contenders = {}
    for line in sys.stdin:
        contender, *request = line.split()
        if contender not in contenders:
            contenders[contender] = queue.SimpleQueue()
            threading.Thread(target=serve, args=(contender, contenders[contender]), daemon=True).start()
        contenders[contender].put(request)


main()
