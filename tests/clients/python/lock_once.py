"""Connects with redis-py, takes its Lock, extends and releases it. argv: the port, the RESP version."""

import sys
import time

import redis


def main(port: int, protocol: int) -> None:
    started = time.monotonic()
    client = redis.Redis(port=port, protocol=protocol, db=2, client_name="once", socket_timeout=15)
    with client.lock("lock:once", timeout=20, blocking_timeout=15) as lock:
        print(f"locked after {time.monotonic() - started:.2f} s")
        lock.extend(20)
    print(f"released after {time.monotonic() - started:.2f} s")


main(int(sys.argv[1]), int(sys.argv[2]))
