"""The Python package across a fork, an interrupt and several event loops. argv: the node's port."""

import asyncio
import os
import signal
import sys
import threading
import time

import redis
import redis.asyncio
from lockgate import AsyncLocks, Locks, LockTimeoutError

PORT = int(sys.argv[1])
client = redis.Redis(port=PORT, socket_timeout=60)
locks = Locks(client)


def await_waiters(key, count):
    while len(client.execute_command("LOCK.QUEUE", key)) != count:
        time.sleep(0.01)


def fork_inside_a_block():
    with locks.hold("fork", ttl=600) as lock:
        child = os.fork()
        if child == 0:
            try:
                with locks.hold("fork", wait=0):
                    os._exit(1)
            except LockTimeoutError:
                pass
            with locks.hold("fork:child") as own:
                assert own.owner != lock.owner
        else:
            assert os.waitpid(child, 0)[1] == 0
            # The child has left the block, and neither the lock nor the connection has gone with it.
            assert lock.guard("SET", "fork:data", "parent")
    if child == 0:
        os._exit(0)
    assert not client.exists("fork")


def interrupt_a_wait():
    def interrupt():
        await_waiters("interrupt", 1)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    signal.signal(signal.SIGINT, signal.default_int_handler)
    client.execute_command("LOCK.ACQUIRE", "interrupt", "rival", "TTL", 600_000)
    try:
        threading.Thread(target=interrupt).start()
        with locks.hold("interrupt", wait=600):
            raise AssertionError("the lock was granted")
    except KeyboardInterrupt:
        await_waiters("interrupt", 0)


def end_event_loops_during_a_block():
    async_locks = AsyncLocks(redis.asyncio.Redis(port=PORT))

    async def hold_forever(is_held):
        async with async_locks.hold("loops", ttl=600):
            is_held.set()
            await asyncio.Event().wait()

    async def main():
        is_held = asyncio.Event()
        task = asyncio.create_task(hold_forever(is_held))
        await is_held.wait()
        return task

    for _ in range(2):
        asyncio.run(main())
        assert not client.exists("loops")


fork_inside_a_block()
interrupt_a_wait()
end_event_loops_during_a_block()
