// Tasks that share one ioredis connection. Each takes a free lock, reads, writes and releases. benchmarks/proxies/tasks.py has the arguments.
import { randomUUID } from "node:crypto";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const Redis = createRequire(new URL("../../tests/clients/node/", import.meta.url))("ioredis6");

const [port, topology, taskCount, lock, leaseMs, releaseScript] = process.argv.slice(2);
const address = { host: "127.0.0.1", port: Number(port) };
const redis = topology === "cluster" ? new Redis.Cluster([address]) : new Redis(address);
redis.defineCommand("release", { numberOfKeys: 1, lua: releaseScript });

// Each function returns something true if it has succeeded.
const [take, release] = {
  none: [() => true, () => true],
  library: [(key, token) => redis.set(key, token, "PX", leaseMs, "NX"), (key, token) => redis.release(key, token)],
  native: [(key, token) => redis.call("LOCK.ACQUIRE", key, token, "TTL", leaseMs), (key, token) => redis.call("LOCK.RELEASE", key, token)],
}[lock];

let passes = 0;
async function work(task) {
  // The tasks of a service are not in step.
  await sleep(task);
  const key = `order:${process.pid * 1000 + task}`;
  for (;;) {
    const token = randomUUID();
    if (!(await take(key, token))) throw new Error(`${key} is not granted`);
    await redis.set(`total:${task}`, Number(await redis.get(`total:${task}`)) + 1);
    if (!(await release(key, token))) throw new Error(`${key} is not released`);
    passes += 1;
  }
}
await redis.ping();
for (let task = 0; task < Number(taskCount); task += 1) void work(task);

console.log("ready");
for await (const line of createInterface({ input: process.stdin })) {
  const [startedAt, before] = [performance.now(), passes];
  await sleep(Number(line) * 1000);
  console.log(JSON.stringify({ passes: passes - before, seconds: (performance.now() - startedAt) / 1000 }));
}
