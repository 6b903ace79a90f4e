// Runs blocks of the installed package on request. argv: the project's folder, and the client's settings as JSON.
// tests/clients/python/packages/driver.py describes the requests and events.

import { readFileSync } from "node:fs";
import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { setTimeout as sleep } from "node:timers/promises";

const require = createRequire(`${process.argv[2]}/`);
const { Locks } = require("lockgate");
const settings = JSON.parse(process.argv[3]);
const otherNode = { host: settings.host, port: settings.other_port };
const now = () => Number(process.hrtime.bigint()) / 1e9;
const emit = (id, event, more) => console.log(JSON.stringify({ id, event, at: now(), ...more }));
const defined = (object) => Object.fromEntries(Object.entries(object).filter(([, value]) => value !== undefined));

function connectIoredis({ library, mode, host, port, db, username, password, ca, protocol, prefix, timeout, auto_pipelining }) {
  const { default: Redis, Cluster } = require(library);
  const tls = ca && { ca: readFileSync(ca) };
  const timeoutMs = timeout && timeout * 1000;
  const options = defined({ db, username, password, tls, protocol, keyPrefix: prefix, commandTimeout: timeoutMs });
  if (auto_pipelining) options.enableAutoPipelining = true;
  const address = mode === "sentinel" ? { sentinels: [{ host, port }, otherNode], name: "mymaster" } : { host, port };
  const client = mode === "cluster" ? new Cluster([address], { redisOptions: options }) : new Redis({ ...address, ...options });
  client.on("error", () => {});
  return { client, disconnect: () => client.disconnect() };
}

async function connectNodeRedis({ library, mode, host, port, db, username, password, ca, protocol, prefix, timeout }) {
  const { createClient, createClientPool, createCluster, createSentinel } = require(library);
  const socket = { host, port, ...(ca && { tls: true, ca: readFileSync(ca) }) };
  const common = defined({ RESP: protocol, keyPrefix: prefix, commandOptions: timeout && { timeout: timeout * 1000 } });
  const login = defined({ database: db, username, password });
  const create = {
    plain: () => createClient({ socket, ...login, ...common }),
    pool: () => createClientPool({ socket, ...login, ...common }),
    sentinel: () => createSentinel({ name: "mymaster", sentinelRootNodes: [socket, otherNode], nodeClientOptions: login, ...common }),
    cluster: () => createCluster({ rootNodes: [{ socket }], defaults: login, ...common }),
  };
  const client = create[mode]();
  client.on("error", () => {});
  if (!settings.unconnected) await client.connect();
  return { client, disconnect: () => client.isOpen && (client.destroy ?? client.disconnect).call(client) };
}

const { client, disconnect } = await (settings.library.startsWith("ioredis") ? connectIoredis : connectNodeRedis)(settings);
if (settings.select) await (client.select ? client.select(settings.select) : client.sendCommand(["SELECT", String(settings.select)]));
const locks = new Locks(client, { name: settings.name });
const tasks = new Map();

function start(request) {
  const task = { controller: new AbortController(), inbox: [], wake: () => {} };
  tasks.set(request.id, task);
  return (through = locks) => hold(through, request, task);
}

async function hold(through, { op, id, key, value, is_any, options: { wait, ttl, max_hold, ...options } }, task) {
  const times = { wait: wait && wait * 1000, ttl: ttl && ttl * 1000, maxHold: max_hold && max_hold * 1000 };
  try {
    const call = [{ ...options, ...times, signal: task.controller.signal }, (lock) => serveBlock(id, task, lock, op === "lead")];
    await (op === "lead" ? locks.lead(key, value, ...call) : through[is_any ? "usingAny" : "using"](key, ...call));
    emit(id, "done", { error: null });
  } catch (error) {
    emit(id, "done", { error: nameError(error), text: error.message });
  }
}

function nameError({ name, message }) {
  return { AbortError: "cancelled", RangeError: "ValueError" }[name] ?? (message.startsWith("WRONGTYPE") ? "ResponseError" : name);
}

async function serveBlock(id, task, lock, endsAtLoss) {
  const { key, fence, owner, waited, signal, guard } = lock;
  signal.addEventListener("abort", () => {
    if (signal.reason.name === "LockLostError") emit(id, "lost");
    task.wake();
  });
  emit(id, "held", { key, fence, owner, waited: waited / 1000 });
  for (;;) {
    task.controller.signal.throwIfAborted();
    if (endsAtLoss && signal.aborted) return;
    const request = task.inbox.shift();
    if (!request) await new Promise((resolve) => (task.wake = resolve));
    else if (request.op === "end") return;
    else if (request.op === "guard") emit(id, "guarded", { error: await guard(...request.command).then(() => null, nameError) });
    else if (request.is_awaited) await request.run();
    else request.run(request.is_through ? lock : undefined);
  }
}

const emitLeader = (id, leader) => emit(id, "leader", leader ?? { value: null, owner: null, fence: null });

async function observe({ id, key }) {
  for await (const leader of locks.observe(key)) emitLeader(id, leader);
  emit(id, "done", { error: null });
}

let isContending = true;

async function contend(keys) {
  const pick = () => keys[Math.floor(Math.random() * keys.length)];
  while (isContending) {
    const key = pick();
    const signal = Math.random() < 0.2 ? AbortSignal.timeout(Math.floor(Math.random() * 200)) : undefined;
    try {
      await locks.using(key, { wait: 600_000, signal }, async ({ fence }) => {
        const start = now();
        await sleep(Math.random() * 10);
        emit("load", "worked", { key, fence, start });
      });
    } catch (error) {
      emit("load", error === signal?.reason ? "cancelled" : "failed", { text: error.stack });
    }
  }
}

for await (const line of createInterface({ input: process.stdin })) {
  const request = JSON.parse(line);
  if (["hold", "lead"].includes(request.op)) request.run = start(request);
  if (request.to !== undefined) {
    tasks.get(request.to).inbox.push(request);
    tasks.get(request.to).wake();
  } else if (request.run) request.run();
  else if (request.op === "observe") observe(request);
  else if (request.op === "leader") locks.leader(request.key).then((leader) => emitLeader(request.id, leader));
  else if (request.op === "select") client.select(request.db).then(() => emit("client", "selected"));
  else if (request.op === "cancel") tasks.get(request.id).controller.abort();
  else if (request.op === "close") locks.close().then(() => emit("locks", "closed"));
  else if (request.op === "contend") Promise.all(Array.from({ length: request.tasks }, () => contend(request.keys))).then(() => emit("load", "done"));
  else if (request.op === "stop") isContending = false;
}
// The locks are not closed, because an idle package must let the process end.
await disconnect();
