// Producers that each wait for their job's result before they add the next one.
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const { Queue, QueueEvents, Worker } = createRequire(new URL("../../tests/clients/node/", import.meta.url))("bullmq");

const connection = { host: "127.0.0.1", port: Number(process.argv[2]) };
const queue = new Queue("mail", { connection });
const events = new QueueEvents("mail", { connection });
// Each producer listens to both.
for (const emitter of [queue, events]) emitter.setMaxListeners(0);
const workers = Array.from({ length: 4 }, () => new Worker("mail", async (job) => job.data.to, { connection, concurrency: 4 }));
await Promise.all([events, ...workers].map((part) => part.waitUntilReady()));

let passes = 0;
async function produce() {
  for (;;) {
    await (await queue.add("welcome", { to: "ann" })).waitUntilFinished(events);
    passes += 1;
  }
}
for (let producer = 0; producer < 16; producer += 1) void produce();

console.log("ready");
for await (const line of createInterface({ input: process.stdin })) {
  const [startedAt, before] = [performance.now(), passes];
  await sleep(Number(line) * 1000);
  console.log(JSON.stringify({ passes: passes - before, seconds: (performance.now() - startedAt) / 1000 }));
}
