// Calls arrive far faster than one lock serves them, and give up by their signals, until enough turns were passed on.

const assert = require("node:assert/strict");
const { setTimeout: sleep } = require("node:timers/promises");
const { Redis } = require("ioredis");
const { Locks } = require("lockgate");

const KEY = "overloaded";
const PASSED_TURNS = 5;
const TIMEOUT_MS = 60_000;

async function main() {
  const client = new Redis(Number(process.env.NODE_PORT));
  const locks = new Locks(client);
  const calls = [];
  let lastFence = 0;
  let isWorking = false;
  const work = async ({ fence }) => {
    assert(!isWorking && fence > lastFence);
    [isWorking, lastFence] = [true, fence];
    await sleep(50);
    isWorking = false;
  };
  const countPassedTurns = async () => (await client.call("LOCK.HISTORY", KEY, "COUNT", 10_000)).flat().filter((field) => field === "transferred").length;
  const deadline = performance.now() + TIMEOUT_MS;
  while ((await countPassedTurns()) < PASSED_TURNS) {
    assert(performance.now() < deadline);
    for (let count = 0; count < 50; count++) {
      const signal = AbortSignal.timeout(300);
      calls.push(locks.using(KEY, { signal, ttl: 600_000 }, work).catch((error) => assert.equal(error, signal.reason)));
      await sleep(10);
    }
  }
  await Promise.all(calls);
  // A turn that was passed to a call which had left would keep the lock for its lease.
  await locks.using(KEY, { wait: TIMEOUT_MS }, work);
  client.disconnect();
}

main();
