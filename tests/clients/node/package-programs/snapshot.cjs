// For `node --build-snapshot`. Each process that starts from the snapshot tries one lock, prints what it has got, and leaves it held.

const { readFileSync } = require("node:fs");
const { createRequire } = require("node:module");
const { startupSnapshot } = require("node:v8");
const { compileFunction } = require("node:vm");

const modules = new Map();

/** Does a bundler's job, because only built-in modules can be required while a snapshot is built. */
function load(name) {
  if (name.startsWith("node:")) return require(name);
  if (!modules.has(name)) {
    modules.set(name, {});
    compileFunction(readFileSync(`node_modules/lockgate/dist/${name}`, "utf8"), ["exports", "require"])(modules.get(name), load);
  }
  return modules.get(name);
}

const { Locks } = load("./index.js");

startupSnapshot.setDeserializeMainFunction(async () => {
  const { Redis } = createRequire(`${process.cwd()}/`)("ioredis");
  const client = new Redis(Number(process.env.NODE_PORT));
  const lock = await new Locks(client).tryAcquire("snapshot", { ttl: 600_000 });
  console.log(JSON.stringify({ pid: process.pid, owner: lock?.owner ?? null }));
  client.disconnect();
});
