// A lock that nobody can release any more lasts for one more lease. It needs --expose-gc.

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { Redis } = require("ioredis");
const { Locks } = require("lockgate");

const TTL_MS = 2000;

async function main() {
  assert.equal((await import("lockgate")).Locks, Locks);
  const client = new Redis(Number(process.env.NODE_PORT));
  const locks = new Locks(client);
  const warnings = [];
  process.removeAllListeners("warning").on("warning", (warning) => warnings.push(warning.name));
  const { release } = await locks.acquire("kept");
  const started = performance.now();
  await locks.acquire("dropped", { ttl: TTL_MS }).then(() => undefined);
  while (await client.exists("dropped")) {
    globalThis.gc();
    await sleep(50);
  }
  assert(performance.now() - started >= TTL_MS);
  assert.deepEqual(warnings, ["LockgateWarning"]);
  await release();
  client.disconnect();
}

main();
