// redlock asks for several keys right after a release, while another client waits for one of them. argv: the ports of two nodes.

import assert from "node:assert/strict";
import { setTimeout as sleep } from "node:timers/promises";
import { Redis } from "ioredis";
import Redlock from "redlock";

const LEASE_MS = 600_000;
/** The lock is kept for the waiter at least this long after its retry. */
const SLEEP_MS = 800;
const [first, second] = process.argv.slice(2).map((port) => new Redis({ host: "127.0.0.1", port: Number(port) }));

/** A stall can only weaken this check. @param {string[]} keys @param {string} awaited */
async function check(keys, awaited) {
    const looping = new Redlock([first], { retryCount: 0 });
    const held = await looping.acquire(keys, LEASE_MS);
    const startedAt = performance.now();
    const waiter = new Redlock([second], { retryCount: -1, retryDelay: SLEEP_MS, retryJitter: 0 }).acquire([awaited], LEASE_MS);
    // An entry without an owner names a node that did not answer.
    while (!(await first.call("LOCK.QUEUE", awaited)).some(([, owner]) => owner !== null)) await sleep(10);
    // The answer of the other node also shows that its message about the waiter has arrived.
    await first.call("LOCK.QUEUE", awaited);
    await held.release();
    const overtaking = await looping.acquire(keys, LEASE_MS).catch((/** @type {Error} */ error) => assert.equal(error.name, "ExecutionError"));
    const isInTime = performance.now() - startedAt < 2 * SLEEP_MS;
    assert.ok(!overtaking || !isInTime, `${keys} has overtaken the waiter of ${awaited}`);
    await overtaking?.release();
    await (await waiter).release();
    await looping.acquire(keys, LEASE_MS, { retryCount: -1 });
}

await Promise.all([check(["job:1", "job:2"], "job:1"), check(["job:3", "job:4", "job:5"], "job:5"), check(["no-rule", "job:6"], "job:6")]);
process.exit(0);
