/* global afterAll, beforeAll, describe, expect, test */

const { execFileSync } = require("node:child_process");
const { readdirSync } = require("node:fs");
const { setTimeout: sleep } = require("node:timers/promises");
const { Redis } = require("ioredis");
const { createClient, createCluster } = require("redis");
const { DeadlockError, LockError, LockLostError, Locks, LockTimeoutError } = require("lockgate");

const port = Number(process.env.NODE_PORT);
const countOpenFiles = () => readdirSync("/proc/self/fd").length;
const failureOf = (promise) => promise.then(() => undefined, (error) => error);
const admin = new Redis(port);
afterAll(() => admin.disconnect());

async function eventually(condition) {
  while (!(await condition())) await sleep(10);
}

describe.each([
  ["ioredis", async () => new Redis(port), (client) => client.disconnect()],
  ["node-redis", () => createClient({ socket: { port } }).connect(), (client) => client.destroy()],
  ["node-redis with RESP2", () => createClient({ socket: { port }, RESP: 2 }).connect(), (client) => client.destroy()],
])("%s", (_, connect, disconnect) => {
  let client;
  let locks;
  beforeAll(async () => {
    client = await connect();
    locks = new Locks(client);
  });
  afterAll(async () => {
    await locks.close();
    disconnect(client);
  });

  test("guard stores the bytes of a Uint8Array", async () => {
    const bytes = new Uint8Array([0, ...Buffer.from("paid"), 255]).subarray(1);
    await locks.using("bytes", ({ guard }) => guard("SET", "bytes:data", bytes));
    expect([...(await admin.getBuffer("bytes:data"))]).toEqual([...bytes]);
  });

  test("a lock needs no block", async () => {
    const lock = await locks.acquire(["manual:b", "manual:a"], { meta: "a note" });
    expect(lock.fences[0]).toBe(lock.fence);
    expect(await locks.holders("manual:a")).toMatchObject([{ owner: lock.owner, fence: lock.fences[1], meta: "a note", permits: 1 }]);
    expect(await locks.tryAcquire("manual:a")).toBeNull();
    const timeout = await failureOf(locks.acquire(["manual:0", "manual:a"], { wait: 10 }));
    expect([timeout.constructor, timeout.key]).toEqual([LockTimeoutError, "manual:a"]);
    await lock.release();
    await lock.release();
    await eventually(async () => (await admin.exists("manual:0", "manual:a", "manual:b")) === 0);
    expect(await failureOf(locks.tryAcquire("lockgate:own"))).toMatchObject({ code: "ERR", key: "lockgate:own" });
  });

  test("a block shares its owner with the calls that it awaits, and with no other", async () => {
    const ownerOf = (key) => locks.using(key, (lock) => lock.owner);
    const returned = async (key) => ownerOf(key);
    for (const call of [ownerOf, returned, async (key) => (await Promise.all([returned(key)]))[0]]) {
      await locks.using("outer", async ({ owner }) => expect(await call("inner")).toBe(owner));
    }
    await locks.using("outer", async ({ owner }) => {
      let other;
      ownerOf("inner").then((name) => (other = name));
      await eventually(() => other);
      expect(other).not.toBe(owner);
    });
    expect(await failureOf(locks.using("outer", () => locks.acquire("outer", { wait: 10 })))).toBeInstanceOf(DeadlockError);
  });

  test("an ephemeral lock whose connection ends while the event loop is blocked is lost", async () => {
    const block = async () => {
      const [{ client: address }] = await locks.holders("blocked");
      execFileSync("redis-cli", ["-p", String(port), "CLIENT", "KILL", address]);
    };
    expect(await failureOf(locks.using("blocked", { ephemeral: true }, block))).toBeInstanceOf(LockLostError);
  });

  test("a Locks for each request costs no connection", async () => {
    await locks.using("request", () => undefined);
    const files = countOpenFiles();
    for (let count = 0; count < 100; count++) await new Locks(client).using("request", () => undefined);
    expect(countOpenFiles()).toBeLessThanOrEqual(files + 1);
  });

  test("reconnections and losses are logged", async () => {
    const messages = [];
    const logger = { info: (text) => messages.push(`info ${text}`), warn: (text) => messages.push(`warn ${text}`) };
    const lock = await new Locks(client, { logger }).acquire("logged\n");
    await admin.client("KILL", (await locks.holders("logged\n"))[0].client);
    await eventually(() => messages.includes("info lockgate: reconnected to Lockgate"));
    await admin.call("LOCK.FORCE", "logged\n");
    const loss = await failureOf(lock.release());
    expect([loss.constructor, loss.key]).toEqual([LockLostError, "logged\n"]);
    expect(messages).toContainEqual(expect.stringMatching(/^warn lockgate: the connection to Lockgate failed/));
    expect(messages.at(-1)).toMatch(/^warn lockgate: the lock 'logged\\n' is lost/);
  });
});

test("a client that cannot work is refused at once", async () => {
  expect(() => new Locks(admin.pipeline())).toThrow(TypeError);
  const unconnected = new Locks(createCluster({ rootNodes: [{ socket: { port } }] }));
  expect((await failureOf(unconnected.acquire("any", { wait: Infinity }))).constructor).toBe(LockError);
});
