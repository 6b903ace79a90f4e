// The Node.js driver of the lock library tests. python/lock_libraries/driver.py describes the line protocol.
//
// An adapter has two functions. `connect(port)` returns what the tasks of an application share: `redis`, `close()` and whatever the library
// needs. `acquire(client, { name, leaseMs, verb, signal })` resolves to a function which releases the lock, or to nothing if it was refused.
// Each adapter keeps the library's default retry interval. Only redis-semaphore can be cancelled.

import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { Redis } from "ioredis";

const host = "127.0.0.1";
const HOUR_MS = 3600000;

async function ioredis(port, options = {}) {
    const redis = new Redis({ host, port, ...options });
    return { redis, close: () => redis.disconnect() };
}

async function nodeRedis(module, port) {
    const { createClient } = await import(module);
    const redis = await createClient({ socket: { host, port } }).on("error", () => {}).connect();
    return { redis, close: () => redis.quit() };
}

function ioredisWith(module, options = {}) {
    return async (port) => ({ library: await import(module), ...(await ioredis(port, options)) });
}

// Turns the error with which a library reports a refusal into no result.
function unless(name) {
    return (error) => {
        if (error.name !== name) throw error;
    };
}

const REDLOCK_RETRIES = { try: { retryCount: 0 }, acquire: { retryCount: -1 }, wait: {} };

function redlock5(module, exported, options = {}) {
    return {
        async connect(port) {
            const { library, ...client } = await ioredisWith(module, options)(port);
            return { ...client, redlock: new library[exported]([client.redis]) };
        },
        async acquire({ redlock }, { name, leaseMs, verb }) {
            const lock = await redlock.acquire([name], leaseMs, REDLOCK_RETRIES[verb]).catch(unless("ExecutionError"));
            return lock && (() => lock.release());
        },
    };
}

function redisSemaphore(create, options = {}) {
    const limits = { try: { acquireAttemptsLimit: 1 }, acquire: { acquireTimeout: HOUR_MS }, wait: {} };
    return {
        connect: ioredisWith("redis-semaphore", options),
        async acquire({ library, redis }, { name, leaseMs, verb, signal }) {
            const lock = create(library, redis, name, { lockTimeout: leaseMs, ...limits[verb] });
            return (await lock.tryAcquire(signal)) && (() => lock.release());
        },
    };
}

const newMutex = ({ Mutex }, redis, name, options) => new Mutex(redis, name, options);

async function acquireRedlock4({ library: { default: Redlock }, redis, legacy = redis }, { name, leaseMs, verb }) {
    const lock = await new Redlock([legacy], REDLOCK_RETRIES[verb]).lock(name, leaseMs).catch(unless("LockError"));
    return lock && (() => lock.unlock());
}

const adapters = {
    "redlock-5": redlock5("redlock", "default"),
    "redlock-5-auto-pipelining": redlock5("redlock", "default", { enableAutoPipelining: true }),
    "sesamecare-redlock": redlock5("@sesamecare-oss/redlock", "Redlock"),
    mutex: redisSemaphore(newMutex),
    "mutex-auto-pipelining": redisSemaphore(newMutex, { enableAutoPipelining: true }),
    semaphore: redisSemaphore(({ Semaphore }, redis, name, options) => new Semaphore(redis, name, 2, options)),

    "redlock-4": { connect: ioredisWith("redlock4"), acquire: acquireRedlock4 },

    "redlock-4-node-redis": {
        async connect(port) {
            const client = await nodeRedis("redis", port);
            // The library expects the callbacks of node-redis 3.
            const withCallback = (name) => (...args) => {
                const callback = args.pop();
                client.redis.sendCommand([name, ...args.flat().map(String)]).then((reply) => void callback(null, reply), (error) => void callback(error));
            };
            const legacy = { eval: withCallback("EVAL"), evalsha: withCallback("EVALSHA") };
            return { ...client, library: await import("redlock4"), legacy };
        },
        acquire: acquireRedlock4,
    },

    "ioredis-lock": {
        connect: ioredisWith("@microfleet/ioredis-lock"),
        async acquire({ library, redis }, { name, leaseMs, verb }) {
            const limit = { try: { retries: 0 }, acquire: { retries: Infinity }, wait: {} }[verb];
            const lock = await library.createLock(redis, { timeout: leaseMs, ...limit }).acquire(name).catch(unless("LockAcquisitionError"));
            return lock && (() => lock.release());
        },
    },

    verrou: {
        async connect(port) {
            const { library, ...client } = await ioredisWith("@verrou/core")(port);
            const { RedisStore } = await import("@verrou/core/drivers/redis");
            return { ...client, factory: new library.LockFactory(new RedisStore({ connection: client.redis })) };
        },
        async acquire({ factory }, { name, leaseMs, verb }) {
            const lock = factory.createLock(name, leaseMs);
            return (await (verb === "try" ? lock.acquireImmediately() : lock.acquire())) && (() => lock.release());
        },
    },

    "node-redisson": {
        async connect(port) {
            const { Redisson } = await import("node-redisson");
            const redisson = new Redisson({ redis: { options: { host, port } } });
            // The timer of a past wait still unsubscribes, and would throw if the subscriber's connection were closed too.
            return { redisson, redis: redisson.redis, close: () => redisson.redis.disconnect() };
        },
        async acquire({ redisson }, { name, leaseMs, verb }) {
            const lock = redisson.getLock(name);
            return (await lock.tryLock(verb === "try" ? 0 : false, leaseMs)) && (() => lock.unlock());
        },
    },

    "redis-lock": {
        connect: async (port) => ({ library: await import("redis-lock"), ...(await nodeRedis("redis4", port)) }),
        acquire: ({ library, redis }, { name, leaseMs }) => library.default(redis)(name, leaseMs),
    },

    "simple-redis-mutex": {
        async connect(port) {
            // The module keeps one subscription, to the first server that it sees. Each client gets its own, as in a process of its own.
            const require = createRequire(import.meta.url);
            delete require.cache[require.resolve("simple-redis-mutex")];
            return { library: require("simple-redis-mutex"), ...(await nodeRedis("redis", port)) };
        },
        async acquire({ library, redis }, { name, leaseMs, verb }) {
            if (verb !== "try") return library.lock(redis, name, { timeout: leaseMs });
            const [isGranted, release] = await library.tryLock(redis, name, { timeout: leaseMs });
            return isGranted && release;
        },
    },
};

const contenders = new Map();
// For each client, its promise and the number of its contenders.
const clients = new Map();

async function open(id, adapterName, port, name, leaseMs, clientName) {
    const adapter = adapters[adapterName];
    const clientKey = clientName ? `${adapterName} ${port} ${clientName}` : id;
    if (!clients.has(clientKey)) clients.set(clientKey, { connecting: adapter.connect(Number(port)), users: 0 });
    clients.get(clientKey).users += 1;
    const client = await clients.get(clientKey).connecting;
    await client.redis.ping();
    contenders.set(id, { adapter, client, clientKey, name, leaseMs: Number(leaseMs) });
    return "opened";
}

async function acquire(contender, verb) {
    const { adapter, client, name, leaseMs } = contender;
    contender.controller = new AbortController();
    const { signal } = contender.controller;
    try {
        contender.release = await adapter.acquire(client, { name, leaseMs, verb, signal });
    } catch (error) {
        if (signal.aborted && (error === signal.reason || error.name === "AbortError")) return "cancelled";
        throw error;
    }
    if (contender.release) return "granted";
    return verb === "try" ? "refused" : "gave-up";
}

async function close(id) {
    const { client, clientKey } = contenders.get(id);
    contenders.delete(id);
    clients.get(clientKey).users -= 1;
    if (clients.get(clientKey).users === 0) {
        clients.delete(clientKey);
        await client.close();
    }
    return "closed";
}

async function run(id, verb, ...args) {
    const contender = contenders.get(id);
    switch (verb) {
        case "open":
            return open(id, ...args);
        case "try":
        case "acquire":
        case "wait":
            return acquire(contender, verb);
        case "release":
            await contender.release();
            return "released";
        case "get": {
            const started = performance.now();
            await contender.client.redis.get("unrelated");
            return `got ${Math.round(1000 * (performance.now() - started))}`;
        }
        case "swap": {
            const { redis } = contender.client;
            return `was ${await (redis.getSet ? redis.getSet(...args) : redis.getset(...args))}`;
        }
        case "close":
            return close(id);
        default:
            throw new Error(`unknown request '${verb}'`);
    }
}

for await (const line of createInterface({ input: process.stdin })) {
    const [id, ...request] = line.split(" ");
    if (request[0] === "cancel") {
        contenders.get(id)?.controller?.abort();
        continue;
    }
    run(id, ...request)
        .catch((error) => `error ${JSON.stringify(String(error))}`)
        .then((reply) => console.log(`${id} ${reply}`));
}
process.exit(0);
