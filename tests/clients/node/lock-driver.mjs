// The Node.js driver of the lock library tests. python/lock_libraries/driver.py describes the line protocol.
//
// An adapter takes a port, the lock's name and the lease in ms, and returns `acquire(blocking)`. That resolves to a function which releases
// the lock, or to nothing if it was refused. Each adapter keeps the library's default retry interval.

import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { Redis } from "ioredis";

const host = "127.0.0.1";
const HOUR_MS = 3600000;

async function ioredis(port) {
    const client = new Redis({ host, port });
    await client.ping();
    return client;
}

const sharedClients = new Map();

function sharedIoredis(port) {
    if (!sharedClients.has(port)) sharedClients.set(port, ioredis(port));
    return sharedClients.get(port);
}

async function nodeRedis(module, port) {
    const { createClient } = await import(module);
    return createClient({ socket: { host, port } }).connect();
}

// Turns the error with which a library reports a refusal into no result.
function unless(name) {
    return (error) => {
        if (error.name !== name) throw error;
    };
}

function redlock5(load, connect) {
    return async (port, name, leaseMs) => {
        const Redlock = await load();
        const redlock = new Redlock([await connect(port)]);
        return async (blocking) => {
            const lock = await redlock.acquire([name], leaseMs, { retryCount: blocking ? -1 : 0 }).catch(unless("ExecutionError"));
            return lock && (() => lock.release());
        };
    };
}

function redisSemaphore(create, connect) {
    return async (port, name, lockTimeout) => {
        const [library, client] = [await import("redis-semaphore"), await connect(port)];
        return async (blocking) => {
            const lock = create(library, client, name, { lockTimeout, acquireTimeout: HOUR_MS, acquireAttemptsLimit: blocking ? Infinity : 1 });
            return (await lock.tryAcquire()) && (() => lock.release());
        };
    };
}

const loadRedlock5 = async () => (await import("redlock")).default;
const mutex = ({ Mutex }, client, name, options) => new Mutex(client, name, options);
const semaphore = ({ Semaphore }, client, name, options) => new Semaphore(client, name, 2, options);

const adapters = {
    "redlock-5": redlock5(loadRedlock5, ioredis),
    "redlock-5-shared": redlock5(loadRedlock5, sharedIoredis),
    "sesamecare-redlock": redlock5(async () => (await import("@sesamecare-oss/redlock")).Redlock, ioredis),
    mutex: redisSemaphore(mutex, ioredis),
    "mutex-shared": redisSemaphore(mutex, sharedIoredis),
    semaphore: redisSemaphore(semaphore, ioredis),

    async "redlock-4"(port, name, leaseMs) {
        const [{ default: Redlock }, client] = [await import("redlock4"), await ioredis(port)];
        return async (blocking) => {
            const lock = await new Redlock([client], { retryCount: blocking ? -1 : 0 }).lock(name, leaseMs).catch(unless("LockError"));
            return lock && (() => lock.unlock());
        };
    },

    async "ioredis-lock"(port, name, timeout) {
        const [{ createLock }, client] = [await import("@microfleet/ioredis-lock"), await ioredis(port)];
        return async (blocking) => {
            const lock = await createLock(client, { timeout, retries: blocking ? Infinity : 0 }).acquire(name).catch(unless("LockAcquisitionError"));
            return lock && (() => lock.release());
        };
    },

    async verrou(port, name, leaseMs) {
        const [{ LockFactory }, { RedisStore }] = [await import("@verrou/core"), await import("@verrou/core/drivers/redis")];
        const factory = new LockFactory(new RedisStore({ connection: await ioredis(port) }));
        return async (blocking) => {
            const lock = factory.createLock(name, leaseMs);
            return (await (blocking ? lock.acquire() : lock.acquireImmediately())) && (() => lock.release());
        };
    },

    async "node-redisson"(port, name, leaseMs) {
        const { Redisson } = await import("node-redisson");
        const redisson = new Redisson({ redis: { options: { host, port } } });
        await redisson.redis.ping();
        const lock = redisson.getLock(name);
        return async (blocking) => (await lock.tryLock(blocking ? false : 0, leaseMs)) && (() => lock.unlock());
    },

    async "redis-lock"(port, name, leaseMs) {
        const { default: redisLock } = await import("redis-lock");
        const lock = redisLock(await nodeRedis("redis4", port));
        return () => lock(name, leaseMs);
    },

    async "simple-redis-mutex"(port, name, timeout) {
        // The module keeps one subscription, to the first server that it sees. Each contender gets its own, as in a process of its own.
        const require = createRequire(import.meta.url);
        delete require.cache[require.resolve("simple-redis-mutex")];
        const [{ lock, tryLock }, client] = [require("simple-redis-mutex"), await nodeRedis("redis", port)];
        return async (blocking) => {
            if (blocking) return lock(client, name, { timeout });
            const [isGranted, release] = await tryLock(client, name, { timeout });
            return isGranted && release;
        };
    },
};

const contenders = new Map();

async function run(id, verb, adapter, port, name, leaseMs) {
    if (verb === "open") {
        contenders.set(id, { acquire: await adapters[adapter](Number(port), name, Number(leaseMs)) });
        return "opened";
    }
    const contender = contenders.get(id);
    if (verb === "release") {
        await contender.release();
        return "released";
    }
    contender.release = await contender.acquire(verb === "acquire");
    return contender.release ? "granted" : "refused";
}

for await (const line of createInterface({ input: process.stdin })) {
    const [id, ...request] = line.split(" ");
    run(id, ...request)
        .catch((error) => `error ${JSON.stringify(String(error))}`)
        .then((reply) => console.log(`${id} ${reply}`));
}
process.exit(0);
