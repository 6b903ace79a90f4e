"""The Python package in programs as people write them. argv: the node's port."""

import asyncio
import concurrent.futures
import contextlib
import contextvars
import functools
import gc
import inspect
import logging
import os
import pickle
import random
import signal
import subprocess
import sys
import threading
import time
import typing
import unittest.mock
import warnings

import lockgate
import redis
import redis.asyncio
from lockgate import (
    AsyncLocks,
    DeadlockError,
    LockError,
    LockLostError,
    Locks,
    LockTimeoutError,
)

PORT = int(sys.argv[1])
TIMEOUT_S = 60
client = redis.Redis(port=PORT, socket_timeout=TIMEOUT_S)
locks = Locks(client)
checks = []


def check(function):
    checks.append(function)
    return function


def eventually(condition):
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def await_waiters(key, count):
    eventually(lambda: len(client.execute_command("LOCK.QUEUE", key)) == count)


def await_free(*keys):
    eventually(lambda: not client.exists(*keys))


@contextlib.contextmanager
def raises(kind, key=None):
    try:
        yield
    except kind as error:
        assert key is None or pickle.loads(pickle.dumps(error)).key == key, error.key
    else:
        raise AssertionError(f"no {kind.__name__}")


def count_open_files():
    return len(os.listdir("/proc/self/fd"))


@check
def fork_inside_a_block():
    warnings.filterwarnings("ignore", ".* is multi-threaded")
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


@check
def guard_in_a_child_after_the_lease_that_it_has_inherited():
    with raises(LockLostError), locks.hold("fork:lease", ttl=3) as lock:
        child = os.fork()
        if child == 0:
            code = 1
            try:
                time.sleep(3)
                assert lock.guard("SET", "fork:data", "child") and not lock.lost
                client.execute_command("LOCK.RELEASE", lock.key, lock.owner)
                with raises(LockLostError):
                    lock.guard("SET", "fork:data", "late")
                code = 0
            finally:
                os._exit(code)
        status = os.waitpid(child, 0)[1]
    assert status == 0 and client.get("fork:data") == b"child"


@check
def refuse_a_client_that_has_selected_another_database():
    def create_clients(library):
        pool = library.BlockingConnectionPool(port=PORT, db=1)
        return [library.Redis(port=PORT, db=1, single_connection_client=True), library.Redis(port=PORT, db=1), library.Redis.from_pool(pool)]

    for moved in create_clients(redis):
        with moved:
            moved.select(2)
            for _ in range(2):
                with raises(LockError):
                    Locks(moved).acquire("selected")
            moved.select(1)
            with Locks(moved).hold("selected") as lock:
                moved.execute_command("select", 2)
                with raises(LockError, "selected"):
                    lock.guard("GET", "key")
                with raises(LockError, "other"):
                    lock.acquire("other")
                with raises(LockError, "selected"):
                    next(Locks(moved).observe("selected"))

    def select_on_connect(connection):
        connection.on_connect()
        connection.send_command("SELECT", 2)
        connection.read_response()

    with redis.Redis(port=PORT, redis_connect_func=select_on_connect) as hooked:
        assert not hooked.exists("selected")
        with Locks(hooked).hold("selected"):
            assert hooked.exists("selected") and not client.exists("selected")

    async def main():
        for moved in create_clients(redis.asyncio):
            async with moved:
                await moved.select(2)
                with raises(LockError):
                    await AsyncLocks(moved).acquire("selected")
                await moved.select(1)
                async with AsyncLocks(moved).hold("selected") as lock:
                    await moved.select(2)
                    with raises(LockError):
                        await lock.guard("GET", "key")

    asyncio.run(main())


@check
def pass_on_the_result_or_error_of_a_leader_unless_it_has_lost():
    fences = []

    def work(lock):
        fences.append(lock.fence)
        if len(fences) == 1:
            client.execute_command("LOCK.FORCE", "lead")
            lock.lost.wait()
            raise KeyError
        return "result"

    assert locks.lead("lead", "me", work) == "result" and fences[0] < fences[1]
    with raises(ZeroDivisionError):
        locks.lead("lead", "me", lambda _lock: 1 / 0)
    with raises(TypeError):
        locks.lead("lead", "me", work, shared=True)
    assert locks.leader("lead") is None


@check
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


@check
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


@check
def end_the_program_while_a_lock_is_held():
    start = f"import asyncio, contextlib, redis, redis.asyncio, lockgate\nlocks = lockgate.Locks(redis.Redis(port={PORT}))\n"
    holders = [
        "stack = contextlib.ExitStack()\nstack.enter_context(locks.hold('exit', ttl=600))",
        "def rows():\n  with locks.hold('exit', ttl=600):\n    yield\nleft = rows()\nnext(left)",
        "lock = locks.acquire('exit', ttl=600)",
        f"async def main():\n  return await lockgate.AsyncLocks(redis.asyncio.Redis(port={PORT})).acquire('exit', ttl=600)\nasyncio.run(main())",
    ]
    for holder in holders:
        for ending, code in [("", 0), ("raise KeyError", 1)]:
            result = subprocess.run([sys.executable, "-c", f"{start}{holder}\n{ending}"], capture_output=True, timeout=TIMEOUT_S, check=False)
            assert result.returncode == code and result.stderr.count(b"Traceback") == code and (code or not result.stderr), result
            await_free("exit")


@check
def abandon_generators_to_the_collector():
    def rows(key):
        with locks.hold(key, ttl=600):
            yield

    thresholds = gc.get_threshold()
    # The collector then also runs on the package's own thread.
    gc.set_threshold(20, 1, 1)
    keys = [f"generator:{number}" for number in range(100)]
    for key in keys:
        cycle = [rows(key)]
        cycle.append(cycle)
        next(cycle[0])
    gc.set_threshold(*thresholds)
    del cycle
    gc.collect()
    await_free(*keys)


@check
def raise_from_a_signal_handler_at_any_point():
    class TimeLimit(Exception):
        pass

    def on_alarm(*_):
        if is_armed:
            raise TimeLimit

    signal.signal(signal.SIGALRM, on_alarm)
    keys = [f"alarm:{number}" for number in range(1500)]
    # An exception inside of a finalizer is printed.
    gc.disable()
    sys.unraisablehook = lambda _: None
    interruptions = 0
    for key in keys:
        try:
            is_armed = True
            signal.setitimer(signal.ITIMER_REAL, random.uniform(0.00001, 0.002))
            with locks.hold(key, ttl=600):
                pass
            is_armed = False
        except TimeLimit:
            is_armed = False
            interruptions += 1
    signal.setitimer(signal.ITIMER_REAL, 0)
    sys.unraisablehook = sys.__unraisablehook__
    gc.enable()
    assert interruptions
    await_free(*keys)


@check
def drop_a_lock_without_ending_it():
    locks.hold("dropped:block", ttl=600).__enter__()
    started = time.monotonic()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always", RuntimeWarning)
        locks.acquire("dropped:lock", ttl=2)
        await_free("dropped:block", "dropped:lock")
    assert time.monotonic() - started >= 2 and any("dropped:lock" in str(warning.message) for warning in caught)


@check
def take_a_lock_again_right_after_closing_its_generator():
    def rows():
        with locks.hold("again"):
            yield

    for _ in range(50):
        for _ in rows():
            break
        with locks.hold("again"):
            pass


@check
def close_an_event_loop_during_a_block():
    program = f"""
import asyncio, gc, sys, redis.asyncio, lockgate
async def job():
    async with lockgate.AsyncLocks(redis.asyncio.Redis(port={PORT})).hold("closed loop", ttl=600, ephemeral=True):
        asyncio.get_running_loop().stop()
        await asyncio.sleep(600)
loop = asyncio.new_event_loop()
loop.create_task(job())
loop.run_forever()
loop.close()
gc.collect()
print(flush=True)
sys.stdin.read()
"""
    with subprocess.Popen([sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as child:
        assert child.stdout.readline()
        await_free("closed loop")


@check
def lose_an_ephemeral_lock_while_the_event_loop_is_blocked():
    async def main():
        with raises(LockLostError):
            async with AsyncLocks(redis.asyncio.Redis(port=PORT)).hold("blocked", ephemeral=True):
                client.client_kill(locks.holders("blocked")[0].client)
                await_free("blocked")

    asyncio.run(main())


@check
def make_locks_or_a_client_for_each_request():
    async def request(async_client):
        async with AsyncLocks(async_client).hold("request"):
            pass

    async def serve():
        async_client = redis.asyncio.Redis(port=PORT)
        for _ in range(100):
            await request(async_client)
        assert count_open_files() < files + 20

    files = count_open_files()
    for _ in range(100):
        with Locks(client).hold("request"), Locks(client) as closed, closed.hold("request:2"):
            pass
    assert count_open_files() <= files + 1
    for _ in range(30):
        with Locks(redis.Redis(port=PORT)).hold("request"):
            pass
    asyncio.run(serve())


@check
def acquire_and_release_without_a_block():
    lock = locks.acquire(["manual:b", "manual:a"], meta="a note")
    assert lock.key == b"manual:b" and lock.fences[0] == lock.fence > lock.fences[1]
    for protocol in (2, 3):
        [holder] = Locks(redis.Redis(port=PORT, protocol=protocol, decode_responses=protocol == 2), prefix="manual:").holders("b")
        assert (holder.owner, holder.fence, holder.meta) == (lock.owner, lock.fence, "a note") and 0 < holder.ttl <= 30
    assert locks.try_acquire("manual:a") is None
    with raises(LockTimeoutError, "manual:a"):
        locks.acquire(["manual:0", "manual:a"], wait=0.01)
    releaser = threading.Thread(target=lock.release)
    releaser.start()
    releaser.join()
    lock.release()
    await_free("manual:0", "manual:a", "manual:b")
    assert locks.holders("manual:a") == [] and not lock.lost
    with raises(LockLostError, "manual:a"), locks.try_acquire("manual:a") as lock:
        client.execute_command("LOCK.FORCE", "manual:a")
        assert lock.lost.wait(TIMEOUT_S)
    with raises(LockError, "lockgate:own"):
        locks.try_acquire("lockgate:own")
    with raises(TypeError):
        Locks(client.pipeline())

    async def main():
        async_locks = AsyncLocks(redis.asyncio.Redis(port=PORT))
        lock = await async_locks.acquire("manual")
        assert await async_locks.try_acquire("manual") is None and (await async_locks.holders("manual"))[0].fence == lock.fence
        await lock.release()
        async with await async_locks.try_acquire("manual", wait=TIMEOUT_S):
            pass

    asyncio.run(main())


@check
def find_the_deadlock_of_a_gathered_task():
    async def main():
        async_locks = AsyncLocks(redis.asyncio.Redis(port=PORT))
        async with async_locks.hold("gathered"):
            with raises(DeadlockError, "gathered"):
                await asyncio.gather(async_locks.acquire("gathered"))

    asyncio.run(main())


async def in_task_group(call):
    async with asyncio.TaskGroup() as group:
        task = group.create_task(call)
    return task.result()


async def in_busy_task_group(call):
    async with asyncio.TaskGroup() as group:
        task = group.create_task(call)
        await asyncio.sleep(0.01)
    return task.result()


async def in_timeout(call):
    async with asyncio.timeout(TIMEOUT_S):
        return await call


async def by_wait(call):
    [task], _ = await asyncio.wait([asyncio.ensure_future(call)])
    return task.result()


async def by_as_completed(call):
    return await next(iter(asyncio.as_completed([call])))


async def by_nested_gather(call):
    [[result]] = await asyncio.gather(asyncio.gather(call))
    return result


async def by_wait_for(call):
    return await asyncio.wait_for(call, TIMEOUT_S)


async def by_shield(call):
    return await asyncio.shield(call)


async def by_several_helpers(call):
    return await by_wait_for(by_shield(by_nested_gather(call)))


WAYS_TO_WAIT = [asyncio.ensure_future, by_wait, by_as_completed, by_nested_gather, by_wait_for, by_shield, by_several_helpers]
WAYS_TO_WAIT += [in_task_group, in_busy_task_group, in_timeout]


def run_with_each_task_factory(main):
    async def run(factory):
        asyncio.get_running_loop().set_task_factory(factory)
        await main(AsyncLocks(redis.asyncio.Redis(port=PORT)))

    for factory in (None, asyncio.eager_task_factory):
        asyncio.run(run(factory))


async def find_owner(async_locks, key):
    async with async_locks.hold(key) as lock:
        return lock.owner


@check
def find_a_deadlock_however_a_block_waits_for_its_task():
    async def main(async_locks):
        async def lock_inner(key):
            try:
                await find_owner(async_locks, key)
            except LockError as error:
                return type(error)

        async def lock_both(first, second, wait, held):
            async with async_locks.hold(first):
                held[first].set()
                await held[second].wait()
                return await wait(lock_inner(second))

        for wait in WAYS_TO_WAIT:
            held = {"left": asyncio.Event(), "right": asyncio.Event()}
            errors = await asyncio.gather(lock_both("left", "right", wait, held), lock_both("right", "left", wait, held))
            assert set(errors) == {DeadlockError, None}, (wait, errors)

    run_with_each_task_factory(main)


@check
def exclude_the_tasks_that_a_block_waits_for():
    async def main(async_locks):
        holders = []

        async def work():
            async with async_locks.hold("siblings:inner") as lock:
                holders.append(lock)
                await asyncio.sleep(0.002)
                assert holders == [lock]
                holders.clear()

        async with async_locks.hold("siblings"):
            await asyncio.gather(*(wait(work()) for wait in WAYS_TO_WAIT * 2))
            # The block can stop waiting, so its own key is no deadlock.
            successor = asyncio.ensure_future(find_owner(async_locks, "siblings"))
            assert not (await asyncio.wait([successor], timeout=0.02))[0]
        await successor

    run_with_each_task_factory(main)


@check
def share_no_owner_with_a_task_that_outlives_its_block():
    async def main(async_locks):
        async def start_in_block(start, wait):
            found = asyncio.get_running_loop().create_future()

            async def background():
                found.set_result(await wait(find_owner(async_locks, "detached:inner")))

            async with async_locks.hold("detached") as lock:
                task = start(background())
                tasks.add(task)
                task.add_done_callback(tasks.discard)
                assert await found != lock.owner, (start, wait)

        tasks = set()
        for wait in WAYS_TO_WAIT:
            await start_in_block(asyncio.ensure_future, wait)
            async with asyncio.TaskGroup() as group:
                await start_in_block(group.create_task, wait)

    run_with_each_task_factory(main)


@check
def share_the_owner_with_a_thread_or_event_loop_that_has_the_blocks_context():
    def find_inner_owner():
        with locks.hold("context:inner") as inner:
            return inner.owner

    async def in_event_loop():
        return find_inner_owner()

    async def main():
        with locks.hold("context") as lock:
            assert await asyncio.get_running_loop().run_in_executor(None, contextvars.copy_context().run, find_inner_owner) == lock.owner

    with locks.hold("context") as lock, concurrent.futures.ThreadPoolExecutor() as pool:
        assert pool.submit(contextvars.copy_context().run, find_inner_owner).result() == lock.owner
        assert asyncio.run(in_event_loop()) == lock.owner
    asyncio.run(main())


@check
def evaluate_every_public_annotation():
    classes = [getattr(lockgate, name) for name in lockgate.__all__]
    factories = [Locks.hold, AsyncLocks.hold, lockgate.Lock.lost.func, lockgate.AsyncLock.lost.func]
    classes += [typing.get_type_hints(factory)["return"] for factory in factories]
    for kind in classes:
        typing.get_type_hints(typing.get_origin(kind) or kind)
        for name, member in inspect.getmembers(kind):
            function = getattr(member, "func", member)
            is_public = not name.startswith("_") or name.endswith("__")
            if is_public and (inspect.isfunction(function) or hasattr(function, "__wrapped__")):
                typing.get_type_hints(function)
    assert typing.get_type_hints(lockgate.Lock.fence) == {"return": int}


@check
def fake_a_lock_by_setting_its_attributes():
    for kind in (lockgate.Lock, lockgate.AsyncLock):
        fake = kind.__new__(kind)
        fake.key, fake.owner, fake.fence, fake.fences, fake.lost = b"key", "owner", 7, [7], threading.Event()
        assert (fake.key, fake.owner, fake.fence, fake.fences) == (b"key", "owner", 7, [7])


@check
def decorate_every_kind_of_function():
    def is_held():
        return bool(client.exists("decorated"))

    def rows():
        yield is_held()

    async def is_held_after_a_pause():
        await asyncio.sleep(0)
        return is_held()

    async def async_rows():
        yield await is_held_after_a_pause()

    def hide(function):
        return functools.wraps(function)(lambda: function())

    async def transaction():
        try:
            yield is_held()
        except KeyError:
            assert is_held()

    async def main():
        for decorate in (locks.hold("decorated"), AsyncLocks(redis.asyncio.Redis(port=PORT)).hold("decorated")):
            # The second call would block the first if it waited on the event loop's thread.
            assert await asyncio.gather(*[decorate(is_held_after_a_pause)() for _ in range(2)]) == [True, True]
            assert await decorate(lambda: is_held_after_a_pause())()
            assert [row async for row in decorate(async_rows)()] == [True]
            assert await asyncio.gather(*[decorate(hide(is_held_after_a_pause))() for _ in range(2)]) == [True, True]
            assert [row async for row in decorate(hide(async_rows))()] == [True]
            for manager in (decorate(contextlib.asynccontextmanager(transaction)), contextlib.asynccontextmanager(decorate(transaction))):
                async with manager() as was_held:
                    assert was_held
                    raise KeyError

    decorate = locks.hold("decorated")
    assert decorate(is_held)() and decorate(is_held).__name__ == "is_held" and list(decorate(rows)()) == [True]
    with decorate(contextlib.contextmanager(rows))() as was_held:
        assert was_held and is_held()
    assert list(decorate(hide(rows))()) == [True]
    asyncio.run(main())
    await_free("decorated")


@check
def draw_each_owner_from_the_system():
    """A copy of the process would repeat whatever it keeps between two calls."""
    with unittest.mock.patch("os.urandom", wraps=os.urandom) as urandom:
        for count in (1, 2):
            with locks.hold(["drawn:a", "drawn:b"]) as lock, lock.hold("drawn:c") as inner:
                assert inner.owner == lock.owner and urandom.call_count == count


@check
def pass_on_the_turns_of_calls_that_give_up():
    """Calls arrive far faster than the lock serves them, until enough turns were passed on."""
    fences = [0]

    async def work(async_locks):
        async with async_locks.hold("overloaded", ttl=600, wait=TIMEOUT_S) as lock:
            assert lock.fence > fences[-1]
            fences.append(lock.fence)
            await asyncio.sleep(0.05)
            assert lock.fence == fences[-1]

    async def give_up(async_locks):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0.3):
                await work(async_locks)

    async def count_passed_turns(async_client):
        return str(await async_client.execute_command("LOCK.HISTORY", "overloaded", "COUNT", 10_000)).count("transferred")

    async def main():
        async with redis.asyncio.Redis(port=PORT, socket_timeout=TIMEOUT_S) as async_client:
            async_locks = AsyncLocks(async_client)
            async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as calls:
                while await count_passed_turns(async_client) < 5:
                    for _ in range(50):
                        calls.create_task(give_up(async_locks))
                        await asyncio.sleep(0.01)
            # A turn that was passed to a call which had left would keep the lock for its lease.
            await work(async_locks)

    asyncio.run(main())


@check
def log_reconnections_and_losses():
    messages = []
    handler = logging.Handler()
    handler.emit = lambda record: messages.append(f"{record.levelname} {record.getMessage()}")
    logging.getLogger("lockgate").addHandler(handler)
    logging.getLogger("lockgate").setLevel(logging.INFO)
    with raises(LockLostError), locks.hold("logged\n") as lock:
        assert client.client_kill(locks.holders("logged\n")[0].client)
        eventually(lambda: "INFO reconnected to Lockgate" in messages)
        client.execute_command("LOCK.FORCE", "logged\n")
        lock.lost.wait()
    assert messages[0].startswith("WARNING the connection to Lockgate failed"), messages
    eventually(lambda: any(message.startswith("WARNING the lock 'logged\\n' is lost") for message in messages))


for function in checks:
    print(function.__name__, flush=True)
    function()
