// Does the job of a role of configs/users.acl with ioredis and npm's redlock at their default settings. argv: the URL, the role, ioredis5 or ioredis6.

import assert from "node:assert/strict";
import { once } from "node:events";
import Redlock from "redlock";

const [url, role, library] = process.argv.slice(2);
const { Redis } = await import(library);

setTimeout(() => process.exit(1), 30000).unref();
const redis = new Redis(url);
assert.equal(await redis.ping(), "PONG");
if (role !== "monitor") {
    const lock = await new Redlock([redis]).acquire(["locks:node"], 20000);
    await (await lock.extend(20000)).release();
    assert.equal(await redis.exists("locks:node"), 0);
}
if (role === "app") {
    assert.deepEqual(await redis.multi().set("app:b", 1).incr("app:b").exec(), [[null, "OK"], [null, 2]]);
    const subscriber = redis.duplicate();
    await subscriber.psubscribe("app:*");
    const received = once(subscriber, "pmessage");
    await redis.publish("app:news", "hello");
    assert.equal((await received)[2], "hello");
    await subscriber.quit();
}
await redis.quit();
