// The package under OpenTelemetry's SDK. argv: a folder from which that can be loaded, as it cannot from the package.

const assert = require("node:assert/strict");
const { createRequire } = require("node:module");
const { Redis } = require("ioredis");
const { Locks } = require("lockgate");

const { InMemorySpanExporter, NodeTracerProvider, SimpleSpanProcessor } = createRequire(`${process.argv[2]}/`)("@opentelemetry/sdk-trace-node");

const RIVAL_LEASE_MS = 300;
const STATUS_ERROR = 2;
const exporter = new InMemorySpanExporter();
const provider = new NodeTracerProvider({ spanProcessors: [new SimpleSpanProcessor(exporter)] });

/** Returns the result of `serve`, and the name, the attributes and the success of each span below the request's. */
function request(serve) {
  exporter.reset();
  return provider.getTracer("test").startActiveSpan("request", async (root) => {
    const result = await serve();
    await provider.forceFlush();
    const spans = exporter.getFinishedSpans();
    for (const span of spans) assert.deepEqual(span.parentSpanContext, root.spanContext());
    return [result, spans.map(({ name, attributes, status }) => [name, attributes, status.code !== STATUS_ERROR])];
  });
}

async function expectWaitAndHold(key, serve) {
  const [lock, spans] = await request(serve);
  const attributes = { "lock.key": key, "lock.fence": lock.fence };
  assert.deepEqual(spans, [
    ["lock.wait", attributes, true],
    ["lock.hold", attributes, true],
  ]);
  return lock;
}

async function main() {
  const client = new Redis(Number(process.env.NODE_PORT));
  const locks = new Locks(client);
  // The provider comes after the first lock.
  await locks.using("traced:early", () => undefined);
  provider.register();

  await client.call("LOCK.ACQUIRE", "traced:block", "rival", "TTL", RIVAL_LEASE_MS);
  const { waited } = await expectWaitAndHold("traced:block", () => locks.using("traced:block", (lock) => lock));
  const [seconds, nanoseconds] = exporter.getFinishedSpans()[0].duration;
  assert(seconds * 1e3 + nanoseconds / 1e6 >= waited / 2);
  await expectWaitAndHold("traced:leader", () => locks.lead("traced:leader", "ann", (lock) => lock));
  await expectWaitAndHold("traced:twice", async () => {
    const lock = await locks.acquire("traced:twice");
    await lock.release();
    await lock.release();
    return lock;
  });

  await client.call("LOCK.ACQUIRE", "traced:taken", "rival", "TTL", 600_000);
  const [, refused] = await request(async () => {
    assert.equal(await locks.tryAcquire("traced:taken"), null);
    await assert.rejects(locks.acquire("traced:taken", { signal: AbortSignal.timeout(10) }));
  });
  assert.deepEqual(refused, [
    ["lock.wait", { "lock.key": "traced:taken" }, true],
    ["lock.wait", { "lock.key": "traced:taken", "error.type": "TimeoutError" }, false],
  ]);

  const [, [, [, lost, isOk]]] = await request(() => assert.rejects(locks.using("traced:forced", ({ key }) => client.call("LOCK.FORCE", key))));
  assert.deepEqual([lost["error.type"], isOk], ["LockLostError", false]);
  client.disconnect();
}

main();
