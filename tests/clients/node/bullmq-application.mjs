// A BullMQ producer and two workers at their default settings: node bullmq-application.mjs PORT PORT. Each worker has its own node.
// It answers each line of its input, which is one of the commands below, with a line of JSON, and ends with its input.

import { createInterface } from "node:readline";
import { Queue, Worker } from "bullmq";

const connections = process.argv.slice(2).map((port) => ({ host: "127.0.0.1", port: Number(port) }));
const report = (error) => console.error(`BullMQ: ${error.message}`);

let added = 0;
let pausedJobs = 0;
let resumed;
let resume;

async function square(job) {
    pausedJobs += 1;
    await resumed;
    pausedJobs -= 1;
    return job.data.number ** 2;
}

const queue = new Queue("invoices", { connection: connections[0] }).on("error", report);
for (const connection of connections) new Worker("invoices", square, { connection }).on("error", report);

const commands = {
    /** Does not wait for Redis, which may be down. Returns how many jobs have been submitted in all. */
    submit(count) {
        for (let left = Number(count); left > 0; left--) queue.add("square", { number: added++ }).catch(report);
        return added;
    },
    /** From now on, a worker stops in the middle of its next job. */
    pause: () => void (resumed = new Promise((resolve) => { resume = resolve; })),
    resume: () => resume(),
    paused: () => pausedJobs,
    counts: () => queue.getJobCounts(),
    results: async () => (await queue.getCompleted()).map((job) => job.returnvalue),
};

for await (const line of createInterface({ input: process.stdin })) {
    const [name, ...parameters] = line.split(" ");
    console.log(JSON.stringify((await commands[name](...parameters)) ?? null));
}
process.exit(0);
