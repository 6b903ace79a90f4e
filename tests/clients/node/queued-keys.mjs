// redlock asks for several keys while a call waits in the queue of one of them. argv: the ports of two nodes.

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { Redis } from "ioredis";
import Redlock from "redlock";

const LEASE_MS = 600_000;
const ROUNDS = 5;
const ports = process.argv.slice(2).map(Number);
const connect = (/** @type {number} */ node) => new Redis({ host: "127.0.0.1", port: ports[node] });

/** @param {Redis} client @param {string} key @param {number} count */
async function awaitWaiters(client, key, count) {
    // An entry without an owner names a node that did not answer.
    const waiters = async () => /** @type {unknown[][]} */ (await client.call("LOCK.QUEUE", key)).filter(([, owner]) => owner !== null);
    while ((await waiters()).length < count) await sleep(10);
}

/** The attempt follows the release in one pipeline, and so is there before any hand-over. @param {string} prefix @param {number} node */
async function checkNativeWaiter(prefix, node) {
    const [client, waiter, keys] = [connect(0), connect(node), [`${prefix}:${node}:1`, `${prefix}:${node}:2`]];
    const looping = new Redlock([client], { retryCount: 0 });
    for (let round = 0; round < ROUNDS; round++) {
        const held = await looping.acquire(keys, LEASE_MS);
        const granted = waiter.call("LOCK.ACQUIRE", keys[round % 2], "ann", "WAIT", LEASE_MS);
        await awaitWaiters(client, keys[round % 2], 1);
        await Promise.all([held.release(), assert.rejects(looping.acquire(keys, LEASE_MS), `${keys} has overtaken its waiter`)]);
        await granted;
        await waiter.call("LOCK.RELEASE", keys[round % 2], "ann");
    }
}

/** Under a rule with `wait`, the attempt has its own position between the waiters for one key. */
async function checkOrder() {
    const [observer, order] = [connect(0), []];
    const held = await new Redlock([observer]).acquire(["queued:a"], LEASE_MS);
    const lock = async (/** @type {number} */ node, /** @type {string[]} */ keys, /** @type {string} */ name) => {
        const lock = await new Redlock([connect(node)], { retryCount: -1 }).acquire(keys, LEASE_MS);
        order.push(name);
        await lock.release();
    };
    const first = lock(1, ["queued:a"], "first");
    await awaitWaiters(observer, "queued:a", 1);
    const second = lock(0, ["queued:b", "queued:a"], "second");
    await awaitWaiters(observer, "queued:a", 2);
    await held.release();
    await Promise.all([first, second]);
    assert.deepEqual(order, ["first", "second"]);
}

await Promise.all([...["lock", "job"].flatMap((prefix) => [0, 1].map((node) => checkNativeWaiter(prefix, node))), checkOrder()]);
process.exit(0);
