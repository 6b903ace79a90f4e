// Bull or BullMQ (argv[3]) runs one job that outlives its lock renewals. Both keep the job's `…:lock` key with the queue's data.
// With argv[4] the job takes that many seconds under the library's default settings; without, it renews its lock a few times.

import assert from "node:assert/strict";
import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";

const connection = { port: Number(process.argv[2]), host: "127.0.0.1" };
const seconds = Number(process.argv[4] ?? 0);
const LEASE_MS = 600000;
let runs = 0;

async function work(renew) {
    runs += 1;
    if (seconds > 0) return sleep(seconds * 1000);
    for (let round = 0; round < 3; round++) assert.equal(await renew(), 1, "the renewal finds the lock");
}

async function completion(emitter) {
    const failed = once(emitter, "failed").then(([, error]) => Promise.reject(error));
    await Promise.race([once(emitter, "completed"), failed]);
}

async function withBull() {
    const { default: Queue } = await import("bull");
    const queue = new Queue("bull", { redis: connection, settings: seconds > 0 ? {} : { lockDuration: LEASE_MS } });
    const completed = completion(queue);
    queue.process((job) => work(() => job.extendLock(LEASE_MS)));
    const job = await queue.add({});
    await completed;
    assert.equal(await job.getState(), "completed");
    assert.equal(await queue.client.exists(job.lockKey()), 0);
    await queue.close();
}

async function withBullMq() {
    const { Queue, Worker } = await import("bullmq");
    const queue = new Queue("bullmq", { connection });
    const options = seconds > 0 ? { connection } : { connection, lockDuration: LEASE_MS };
    const worker = new Worker("bullmq", (job, token) => work(() => job.extendLock(token, LEASE_MS)), options);
    const completed = completion(worker);
    const job = await queue.add("job", {});
    await completed;
    assert.equal(await job.getState(), "completed");
    await Promise.all([worker.close(), queue.close()]);
}

await (process.argv[3] === "bullmq" ? withBullMq() : withBull());
assert.equal(runs, 1);
console.log("completed once");
