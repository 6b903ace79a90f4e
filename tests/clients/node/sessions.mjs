// ioredis, BullMQ and node-redis with their default settings. tests/upstream/client_libraries/driver.rs describes the requests.

import { createInterface } from "node:readline";
import { Cluster, Redis } from "ioredis6";
import { createClient, createCluster, createSentinel } from "redis";
import { bullmqProgram, ioredisProgram } from "./programs.mjs";

// Longer than any test, so that a slow machine ends no lock.
const LEASE_MS = "1200000";
const UNLOCK_SCRIPT = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) end return 0";

const sessions = new Map();
const programs = new Map();
// A call that an error concerns fails too.
const ignore = () => {};

async function connectIoredis(mode, name, addresses) {
    const create = {
        single: () => new Redis(addresses[0]),
        sentinel: () => new Redis({ sentinels: addresses, name }),
        cluster: () => new Cluster(addresses),
        "cluster-replica": () => new Cluster(addresses, { scaleReads: "all" }),
    };
    const client = create[mode]().on("error", ignore);
    await client.ping();
    return client;
}

/** BullMQ makes its own ioredis clients, except for a cluster. */
function bullmqConnection(mode, name, addresses) {
    if (mode === "cluster") return new Cluster(addresses).on("error", ignore);
    return mode === "sentinel" ? { sentinels: addresses, name } : addresses[0];
}

async function connectNodeRedis(mode, name, addresses) {
    if (mode === "sentinel") {
        const sentinel = await createSentinel({ name, sentinelRootNodes: addresses }).on("error", ignore).connect();
        return (_, ...words) => sentinel.sendCommand(false, words);
    }
    if (mode === "cluster") {
        const rootNodes = addresses.map((socket) => ({ socket }));
        const cluster = await createCluster({ rootNodes }).on("error", ignore).connect();
        return (key, ...words) => cluster.sendCommand(key, false, words);
    }
    const client = await createClient({ socket: addresses[0] }).on("error", ignore).connect();
    return (_, ...words) => client.sendCommand(words);
}

async function connect(session, library, mode, name, ...listed) {
    const addresses = listed.map((address) => address.split(":")).map(([host, port]) => ({ host, port: Number(port) }));
    if (library === "BullMQ") {
        programs.set(session, bullmqProgram(bullmqConnection(mode, name, addresses)));
    } else if (library === "ioredis") {
        const client = await connectIoredis(mode, name, addresses);
        sessions.set(session, (_, ...words) => client.call(...words));
        programs.set(session, ioredisProgram(client));
    } else {
        sessions.set(session, await connectNodeRedis(mode, name, addresses));
    }
    return "OK";
}

async function run(session, verb, ...args) {
    if (verb === "connect") return connect(session, ...args);
    if (verb === "work") return programs.get(session)(...args);
    const [key, value] = args;
    const words = {
        set: ["SET", key, value],
        mget: ["MGET", key, value],
        lock: ["SET", key, value, "NX", "PX", LEASE_MS],
        unlock: ["EVAL", UNLOCK_SCRIPT, "1", key, value],
        acquire: ["LOCK.ACQUIRE", key, value, "TTL", LEASE_MS],
        release: ["LOCK.RELEASE", key, value],
    }[verb];
    const reply = await sessions.get(session)(key, ...words);
    return verb.endsWith("lock") ? Boolean(reply) : [reply].flat().map(String).join(" ");
}

function describe(error) {
    if (error instanceof AggregateError) return error.errors.map(describe).join("\t");
    // ioredis throws only the `EXECABORT` of a transaction, and attaches the errors that have caused it.
    if (error.previousErrors?.length > 0) return error.previousErrors.map(describe).join("\t");
    const cause = error.lastNodeError ? ` Cause: ${error.lastNodeError.message}` : "";
    return `${error.constructor.name}: ${error.message}${cause}`.replaceAll("\n", " ");
}

for await (const line of createInterface({ input: process.stdin })) {
    const [session, ...request] = line.split(" ");
    run(session, ...request).then(
        (reply) => console.log(`${session} ${reply}`),
        (error) => console.log(`${session} error ${describe(error)}`),
    );
}
process.exit(0);
