"""Runs blocks of the installed package on request. argv: the client's settings as JSON. packages/driver.py describes the requests and events."""

import asyncio
import json
import queue
import random
import sys
import threading
import time

import lockgate
import redis
import redis.asyncio

SETTINGS = json.loads(sys.argv[1])
LOCKS_OPTIONS = {"prefix": SETTINGS.get("prefix", ""), "name": SETTINGS.get("name", "")}
output_mutex = threading.Lock()
stop = threading.Event()
inboxes = {}


def emit(name, event, **more):
    line = json.dumps({"id": name, "event": event, "at": time.monotonic(), **more})
    with output_mutex:
        print(line, flush=True)


def emit_leader(name, leader):
    emit(name, "leader", **(leader._asdict() if leader else dict.fromkeys(lockgate.Leader._fields)))


def connect(library):
    names = {"db": "db", "username": "username", "password": "password", "protocol": "protocol", "timeout": "socket_timeout"}
    options = {names[name]: value for name, value in SETTINGS.items() if name in names}
    if "protocol" in SETTINGS:
        options["decode_responses"] = True
    if "ca" in SETTINGS:
        options.update(ssl=True, ssl_ca_certs=SETTINGS["ca"])
    address = (SETTINGS["host"], SETTINGS["port"])
    if SETTINGS["mode"] == "sentinel":
        return library.Sentinel([address, (address[0], SETTINGS["other_port"])]).master_for("mymaster", **options)
    return (library.RedisCluster if SETTINGS["mode"] == "cluster" else library.Redis)(host=address[0], port=address[1], **options)


def start_block(locks, request):
    hold = locks.hold_any if request.get("is_any") else locks.hold
    return hold(request["key"], **request["options"])


def choose_round(keys):
    """Returns a key, and for one round in five the time after which the wait is given up."""
    return random.choice(keys), random.uniform(0, 0.2) if random.random() < 0.2 else None


class Threads:
    Inbox = queue.SimpleQueue

    def __init__(self):
        self.locks = lockgate.Locks(connect(redis), **LOCKS_OPTIONS)

    def spawn(self, function, *arguments, name=None):
        thread = threading.Thread(target=function, args=arguments, name=name, daemon=True)
        thread.start()
        return thread

    def hold(self, request, through=None):
        name = request["id"]
        try:
            with start_block(through or self.locks, request) as lock:
                emit(name, "held", key=lock.key.decode(), fence=lock.fence, owner=lock.owner, waited=lock.waited)
                self.spawn(lambda: lock.lost.wait() and emit(name, "lost"))
                while (inner := inboxes[name].get())["op"] != "end":
                    if inner["op"] == "guard":
                        self.guard(name, lock, inner["command"])
                    elif inner["is_awaited"]:
                        self.hold(inner)
                    else:
                        self.spawn(self.hold, inner, lock if inner.get("is_through") else None)
            emit(name, "done", error=None)
        except (lockgate.LockError, ValueError) as error:
            emit(name, "done", error=type(error).__name__, text=str(error))

    def lead(self, request):
        name = request["id"]

        def work(lock):
            emit(name, "held", key=lock.key.decode(), fence=lock.fence, owner=lock.owner, waited=lock.waited)
            self.spawn(lambda: lock.lost.wait() and inboxes[name].put({"op": "lost"}))
            while (inner := inboxes[name].get())["op"] == "guard":
                self.guard(name, lock, inner["command"])
            if inner["op"] == "lost":
                emit(name, "lost")

        try:
            self.locks.lead(request["key"], request["value"], work, **request["options"])
            emit(name, "done", error=None)
        except lockgate.LockError as error:
            emit(name, "done", error=type(error).__name__, text=str(error))

    def leader(self, request):
        emit_leader(request["id"], self.locks.leader(request["key"]))

    def observe(self, request):
        for leader in self.locks.observe(request["key"]):
            emit_leader(request["id"], leader)
        emit(request["id"], "done", error=None)

    def guard(self, name, lock, command):
        try:
            lock.guard(*command)
            emit(name, "guarded", error=None)
        except (lockgate.LockError, redis.RedisError) as error:
            emit(name, "guarded", error=type(error).__name__)

    def close(self, _request):
        self.locks.close()
        emit("locks", "closed")

    def contend(self, request):
        for thread in [self.spawn(self.take_turns, request["keys"]) for _ in range(request["tasks"])]:
            thread.join()
        emit("load", "done")

    def take_turns(self, keys):
        while not stop.is_set():
            key, patience = choose_round(keys)
            try:
                # A thread cannot be cancelled, so its wait ends instead.
                with self.locks.hold(key, wait=patience or 600) as lock:
                    start = time.monotonic()
                    time.sleep(random.uniform(0, 0.01))
                    emit("load", "worked", key=key, fence=lock.fence, start=start)
            except lockgate.LockError as error:
                has_given_up = patience and isinstance(error, lockgate.LockTimeoutError | lockgate.UnavailableError)
                emit("load", "cancelled" if has_given_up else "failed", text=repr(error))


class Tasks:
    Inbox = asyncio.Queue

    def __init__(self):
        self.client = connect(redis.asyncio)
        self.locks = lockgate.AsyncLocks(self.client, **LOCKS_OPTIONS)
        self.tasks = {}

    def spawn(self, function, *arguments, name=None):
        task = asyncio.create_task(function(*arguments))
        self.tasks[name or task] = task
        return task

    async def hold(self, request, through=None):
        name = request["id"]
        try:
            async with start_block(through or self.locks, request) as lock:
                emit(name, "held", key=lock.key.decode(), fence=lock.fence, owner=lock.owner, waited=lock.waited)
                self.spawn(self.report_loss, name, lock)
                while (inner := await inboxes[name].get())["op"] != "end":
                    if inner["op"] == "guard":
                        await self.guard(name, lock, inner["command"])
                    elif inner["is_awaited"]:
                        await self.hold(inner)
                    else:
                        self.spawn(self.hold, inner, lock if inner.get("is_through") else None, name=inner["id"])
            emit(name, "done", error=None)
        except (lockgate.LockError, ValueError) as error:
            emit(name, "done", error=type(error).__name__, text=str(error))
        except asyncio.CancelledError:
            emit(name, "done", error="cancelled")
            raise

    async def lead(self, request):
        name = request["id"]

        async def end_at_loss(lock):
            await lock.lost.wait()
            inboxes[name].put_nowait({"op": "lost"})

        async def work(lock):
            emit(name, "held", key=lock.key.decode(), fence=lock.fence, owner=lock.owner, waited=lock.waited)
            self.spawn(end_at_loss, lock)
            while (inner := await inboxes[name].get())["op"] == "guard":
                await self.guard(name, lock, inner["command"])
            if inner["op"] == "lost":
                emit(name, "lost")

        try:
            await self.locks.lead(request["key"], request["value"], work, **request["options"])
            emit(name, "done", error=None)
        except lockgate.LockError as error:
            emit(name, "done", error=type(error).__name__, text=str(error))
        except asyncio.CancelledError:
            emit(name, "done", error="cancelled")
            raise

    async def leader(self, request):
        emit_leader(request["id"], await self.locks.leader(request["key"]))

    async def observe(self, request):
        async for leader in self.locks.observe(request["key"]):
            emit_leader(request["id"], leader)
        emit(request["id"], "done", error=None)

    async def report_loss(self, name, lock):
        await lock.lost.wait()
        emit(name, "lost")

    async def guard(self, name, lock, command):
        try:
            await lock.guard(*command)
            emit(name, "guarded", error=None)
        except (lockgate.LockError, redis.RedisError) as error:
            emit(name, "guarded", error=type(error).__name__)

    async def close(self, _request):
        await self.locks.close()
        emit("locks", "closed")

    async def contend(self, request):
        await asyncio.gather(*(self.take_turns(request["keys"]) for _ in range(request["tasks"])))
        emit("load", "done")

    async def take_turns(self, keys):
        while not stop.is_set():
            key, patience = choose_round(keys)
            try:
                async with asyncio.timeout(patience), self.locks.hold(key, wait=600) as lock:
                    start = time.monotonic()
                    await asyncio.sleep(random.uniform(0, 0.01))
                    emit("load", "worked", key=key, fence=lock.fence, start=start)
            except (TimeoutError, lockgate.LockError) as error:
                emit("load", "cancelled" if isinstance(error, TimeoutError) else "failed", text=repr(error))


def dispatch(runner, line):
    request = json.loads(line)
    if request["op"] in ("hold", "lead"):
        inboxes[request["id"]] = runner.Inbox()
    if "to" in request:
        inboxes[request["to"]].put_nowait(request)
    elif request["op"] == "stop":
        stop.set()
    elif request["op"] == "cancel":
        runner.tasks[request["id"]].cancel()
    else:
        runner.spawn(getattr(runner, request["op"]), request, name=request.get("id"))


async def serve_tasks():
    runner = Tasks()
    while line := await asyncio.to_thread(sys.stdin.readline):
        dispatch(runner, line)
    await runner.client.aclose()


def serve_threads():
    runner = Threads()
    for line in sys.stdin:
        dispatch(runner, line)


# The locks are not closed, because an idle package must let the process end.
if SETTINGS["library"] == "asyncio":
    asyncio.run(serve_tasks())
else:
    serve_threads()
