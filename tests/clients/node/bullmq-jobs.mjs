// BullMQ runs plain, prioritized, duplicate, retried, failing and removed jobs with two workers, and prints the outcome as JSON.
// The job IDs look like lock tokens: BullMQ's scripts store them in hashes and sorted sets, and later calls that carry them remove them.
// While jobs are active, it prints "pause" and waits for a line.

import { once } from "node:events";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";
import { Queue, Worker } from "bullmq";

const connection = { host: "127.0.0.1", port: Number(process.argv[2]) };
const JOBS = 24;
const LEASE_MS = 600000;
const jobId = (number) => `5f0c2a9e-7b1d-4f6e-8a3c-${String(number).padStart(12, "0")}`;

const queue = new Queue("jobs", { connection });
for (let number = 0; number < JOBS; number++) {
    const options = { jobId: jobId(number), priority: number % 3, attempts: 2, deduplication: { id: jobId(1000 + number) } };
    await queue.add("square", { number }, options);
    await queue.add("square", { number: -1 }, options);
    await queue.add("square", { number: -1 }, { ...options, jobId: jobId(2000 + number) });
}
for (let number = 100; number < 104; number++) {
    const job = await queue.add("square", { number }, { jobId: jobId(number), delay: LEASE_MS });
    if (number % 2) await job.remove();
}

const runs = Array(JOBS).fill(0);
let paused;

async function pause() {
    console.log("pause");
    await once(createInterface({ input: process.stdin }), "line");
}

async function square(job, token) {
    const { number } = job.data;
    runs[number] += 1;
    if (number >= JOBS - 3) await (paused ??= pause());
    if ((await job.extendLock(token, LEASE_MS)) !== 1) throw new Error("the job's lock is lost");
    if (number % 8 === 0 || (number % 4 === 0 && runs[number] === 1)) throw new Error("planned");
    return number * number;
}

const workers = [0, 1].map(() => new Worker("jobs", square, { connection, concurrency: 3, lockDuration: LEASE_MS }));
while ((await queue.getJobCountByTypes("completed", "failed")) < JOBS) await sleep(20);
await Promise.all(workers.map((worker) => worker.close()));

const jobs = await Promise.all(runs.map((_, number) => queue.getJob(jobId(number))));
console.log(JSON.stringify({ runs, results: jobs.map((job) => job.returnvalue ?? job.failedReason), counts: await queue.getJobCounts() }));
process.exit(0);
