// Connects with ioredis, takes a lock with npm's redlock, extends and releases it. argv: the port, ioredis5 or ioredis6.

import Redlock from "redlock";

const { Redis } = await import(process.argv[3]);

setTimeout(() => process.exit(1), 15000).unref();
const started = performance.now();
const elapsed = () => `${((performance.now() - started) / 1000).toFixed(2)} s`;
const redis = new Redis({ port: Number(process.argv[2]), host: "127.0.0.1", db: 2, connectionName: "once" });
const lock = await new Redlock([redis]).acquire(["lock:once"], 20000);
console.log(`locked after ${elapsed()}`);
await (await lock.extend(20000)).release();
console.log(`released after ${elapsed()}`);
await redis.quit();
