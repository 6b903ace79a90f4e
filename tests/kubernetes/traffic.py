"""Takes locks from a pod, and prints once a second what has happened so far, as a line of JSON.

    traffic.py HOST [PASSWORD …]

All clients are threads of this process, so it sees two holders without asking Redis. A client whose password is refused tries the next.
"""

import collections
import functools
import itertools
import json
import sys
import threading
import time
import uuid

import redis
from redis.backoff import ConstantBackoff
from redis.retry import Retry

HOST = sys.argv[1]
PORT = 7379
PASSWORDS = sys.argv[2:] or [None]
LEASE_S = 20
# Held through the whole test. Its name matches none of the default rules, and is of the same kind as the other library locks.
STANDING = "orders:999"
ERRORS = (redis.RedisError, redis.exceptions.RedisClusterException, OSError)


class Record:
    def __init__(self):
        self.mutex = threading.Lock()
        # For each key, the earliest time at which each holder's lease can end.
        self.holders = collections.defaultdict(dict)
        self.fences = collections.Counter()
        self.grants = collections.Counter()
        self.errors = collections.Counter()
        self.violations = []

    def enter(self, client, key, owner, lease_end, fence):
        with self.mutex:
            now = time.monotonic()
            self.grants[client] += 1
            if now >= lease_end:
                return
            if any(now < end for end in self.holders[key].values()):
                self.violations.append(f"{time.strftime('%T')} {key} has two holders")
            if fence is not None:
                if fence <= self.fences[key]:
                    self.violations.append(f"{time.strftime('%T')} {key} got the fence {fence} after {self.fences[key]}")
                self.fences[key] = fence
            self.holders[key][owner] = lease_end

    def leave(self, key, owner):
        with self.mutex:
            self.holders[key].pop(owner, None)

    def count_error(self, client, error):
        with self.mutex:
            self.errors[f"{client}: {type(error).__name__} {str(error)[:40]}"] += 1

    def print(self):
        with self.mutex:
            print(json.dumps({"grants": self.grants, "errors": self.errors, "violations": self.violations[:20]}), flush=True)


RECORD = Record()


def connect(mode, password):
    options = {"password": password, "socket_connect_timeout": 2, "socket_timeout": 30}
    if mode == "cluster":
        return redis.RedisCluster(HOST, PORT, **options)
    if mode == "sentinel":
        nodes = redis.Sentinel([(HOST, PORT)], sentinel_kwargs=options)
        (name,) = nodes.sentinels[0].sentinel_masters()
        return nodes.master_for(name, retry=Retry(ConstantBackoff(0.2), 25), **options)
    return redis.Redis(HOST, PORT, **options)


class Client:
    def __init__(self, mode):
        self.mode = mode
        self.passwords = itertools.cycle(PASSWORDS)
        self.password = next(self.passwords)
        self.redis = None

    def call(self, action):
        """Repeats the action until it gets a reply. Returns the reply, and when that attempt began."""
        while True:
            try:
                self.redis = self.redis or connect(self.mode, self.password)
                began = time.monotonic()
                return action(self.redis), began
            except ERRORS as error:
                RECORD.count_error(f"{self.mode} {action.__qualname__}", error)
                if "password" in str(error).lower() or isinstance(error, redis.AuthenticationError):
                    self.password = next(self.passwords)
                self.redis = None
                time.sleep(0.2)


class LibraryLock:
    """redis-py's own lock. It has no fence."""

    def __init__(self, key, lease_s):
        self.key = key
        self.lease_s = lease_s
        self.owner = uuid.uuid4().hex

    def acquire(self, client):
        lock = client.lock(self.key, timeout=self.lease_s)
        # An attempt whose reply was lost may have taken it. Its lease is older then, so it is given up.
        if lock.acquire(blocking=False, token=self.owner):
            return True, None
        if client.get(self.key) == self.owner.encode():
            self.release(client)
        return False, None

    def release(self, client):
        try:
            client.lock(self.key).do_release(self.owner)
        except redis.exceptions.LockNotOwnedError:
            pass


class NativeLock(LibraryLock):
    def acquire(self, client):
        fence = client.execute_command("LOCK.ACQUIRE", self.key, self.owner, "TTL", self.lease_s * 1000, "WAIT", 2000)
        return fence is not None, fence

    def release(self, client):
        client.execute_command("LOCK.RELEASE", self.key, self.owner)


def take(client, lock):
    while True:
        (granted, fence), began = client.call(lock.acquire)
        if granted:
            RECORD.enter(f"{client.mode} {lock.key}", lock.key, lock.owner, began + lock.lease_s, fence)
            return
        time.sleep(0.1)


def work(mode, new_lock, hold_s):
    client = Client(mode)
    while True:
        lock = new_lock()
        take(client, lock)
        time.sleep(hold_s)
        RECORD.leave(lock.key, lock.owner)
        client.call(lock.release)


def main():
    client = Client("plain")
    # Lockgate detects a kind of lock when the first one is released.
    first = LibraryLock("orders:0", LEASE_S)
    take(client, first)
    client.call(first.release)
    take(client, LibraryLock(STANDING, 24 * 3600))
    RECORD.grants.clear()
    workers = [("plain", functools.partial(LibraryLock, STANDING, LEASE_S), 1)]
    for key, hold_s in (("1", 0.05), ("2", 1)):
        workers += [(mode, functools.partial(LibraryLock, f"orders:{key}", LEASE_S), hold_s) for mode in ("plain", "sentinel", "cluster")]
        workers += [(mode, functools.partial(NativeLock, f"native:{key}", LEASE_S), hold_s) for mode in ("plain", "sentinel")]
    threads = [threading.Thread(target=work, args=worker, daemon=True) for worker in workers]
    for thread in threads:
        thread.start()
    RECORD.grants.update({f"{mode} {new_lock().key}": 0 for mode, new_lock, _ in workers[1:]})
    while all(thread.is_alive() for thread in threads):
        RECORD.print()
        time.sleep(1)
    sys.exit("a client has crashed")


if __name__ == "__main__":
    main()
