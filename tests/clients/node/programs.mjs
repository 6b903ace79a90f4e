// Programs on ioredis and BullMQ, with their default settings. Each returns the function that does one round of its work.
// tests/upstream/client_libraries/driver.rs describes a round.

import { randomUUID } from "node:crypto";
import { FlowProducer, Queue, QueueEvents, Worker } from "bullmq";

const TASKS = 50;
const LEASE_MS = 30000;
const JOB_TIMEOUT_MS = 3000;
const STORE_SCRIPT = "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('GET', KEYS[1])";
const RELEASE_SCRIPT = "if redis.call('GET', KEYS[1]) == ARGV[1] then return redis.call('DEL', KEYS[1]) else return 0 end";

function expectEqual(actual, expected) {
    if (actual !== expected) throw new Error(`wrong reply: ${actual} instead of ${expected}`);
}

/** Waits for all tasks, and throws their errors together with the `reported` ones, which it removes. */
async function finish(tasks, reported = []) {
    const outcomes = await Promise.allSettled(tasks);
    const errors = [...reported.splice(0), ...outcomes.filter(({ status }) => status === "rejected").map(({ reason }) => reason)];
    if (errors.length > 0) throw new AggregateError(errors);
    return outcomes.every(({ value }) => value);
}

/** Tasks that start at once share one connection and its custom commands. Their keys are spread over all slots. */
export function ioredisProgram(client) {
    client.defineCommand("store", { numberOfKeys: 1, lua: STORE_SCRIPT });
    client.defineCommand("release", { numberOfKeys: 1, lua: RELEASE_SCRIPT });

    async function runTask(prefix, task, round) {
        // The keys of every fifth task are in the slot that moves.
        const name = task % 5 === 0 ? `{b}${task}` : task;
        const lock = `${prefix}:mutex:${name}:${round}`;
        const token = randomUUID();
        expectEqual(await client.store(`${prefix}:data:${name}`, token), token);
        if ((await client.set(lock, token, "PX", LEASE_MS, "NX")) === null) return false;
        if ((await client.release(lock, token)) !== 1) throw new Error("the lock is not held");
        return true;
    }

    return (prefix, round) => finish(Array.from({ length: TASKS }, (_, task) => runTask(prefix, task, round)));
}

/** A job and a flow go through a worker. `FlowProducer` calls its scripts in a transaction, where ioredis does not repeat them. */
export function bullmqProgram(connection) {
    const reported = [];
    let parts;

    function start(name) {
        // A queue's keys must share a slot.
        const options = { connection, prefix: "{b}" };
        const watch = (part) => part.on("error", (error) => reported.push(error));
        watch(new Worker(name, async (job) => job.data.round, options));
        return { queue: watch(new Queue(name, options)), flows: watch(new FlowProducer(options)), events: watch(new QueueEvents(name, options)) };
    }

    async function awaitResult(job) {
        try {
            expectEqual(await job.waitUntilFinished(parts.events, JOB_TIMEOUT_MS), job.data.round);
            return true;
        } catch (error) {
            if (error.message.includes("timed out before finishing")) return false;
            throw error;
        }
    }

    return (prefix, round) => {
        const queueName = prefix.replaceAll(":", "-");
        parts ??= start(queueName);
        const step = (name) => ({ name, queueName, data: { round } });
        const job = parts.queue.add("single", { round });
        const flow = parts.flows.add({ ...step("parent"), children: [step("child")] }).then((tree) => tree.job);
        return finish([job.then(awaitResult), flow.then(awaitResult)], reported);
    };
}
