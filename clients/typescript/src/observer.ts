import { setTimeout as sleep } from "node:timers/promises";
import type { Adapter } from "./clients.js";
import { type Connection, type Listener, toMap } from "./connection.js";
import { UnavailableError, withKey } from "./errors.js";
import { DELAY_MAX_MS, type Hold } from "./hold.js";
import { type Leader, toLeader } from "./holders.js";
import type { Logger } from "./logger.js";
import { RETRY_MS, Session } from "./session.js";

/** It is below the silence limit, so a node that hangs is told from a leader that stays. */
const WAIT_MS = 2000;

/** It keeps the connection from being closed as idle. */
const listener: Listener = { name: "", onOutcome: () => undefined, onDisconnect: () => undefined };

const silentLogger: Logger = { info: () => undefined, warn: () => undefined };

type Info = Parameters<typeof toLeader>[0];

/** Yields who leads, and then each change, until `signal` is aborted. `LOCK.OBSERVE` blocks its connection, so each observer has its own. */
export async function* observeLeader(adapter: Adapter, key: string, signal: AbortSignal, logger: Logger): AsyncGenerator<Leader | null, void> {
  const session = new Session(adapter);
  const disconnect = () => session.disconnect();
  signal.addEventListener("abort", disconnect);
  // No socket of the package keeps the process alive.
  const keepAlive = setInterval(() => undefined, DELAY_MAX_MS);
  let last: Info | undefined;
  let isInterrupted = false;
  try {
    while (!signal.aborted) {
      const askedAt = performance.now();
      const previous = last;
      try {
        last = (await readChange(session.chooseConnection(undefined, false), adapter.keyPrefix + key, last)) ?? last;
        isInterrupted = false;
      } catch (error) {
        if (!(error instanceof UnavailableError)) throw withKey(error, key);
        if (!isInterrupted && !(signal.aborted as boolean)) logger.warn(`the leader of '${key}' cannot be observed, which is tried again: ${error.message}`);
        isInterrupted = true;
      }
      if (last && (!previous || toLeader(previous)?.fence !== toLeader(last)?.fence)) {
        keepAlive.unref();
        yield toLeader(last);
        keepAlive.ref();
      } else {
        await sleep(Math.max(askedAt + RETRY_MS - performance.now(), 0));
      }
    }
  } finally {
    clearInterval(keepAlive);
    signal.removeEventListener("abort", disconnect);
    disconnect();
  }
}

/**
 * Notices at once that a lock has changed hands. The node reports that by itself only for a lock that it renews.
 * Renewals find every loss too, so a failure of the watch is not reported. Returns the function that ends the watch.
 */
export function watchHolder(adapter: Adapter, hold: Hold): () => void {
  const controller = new AbortController();
  const watch = async () => {
    for await (const holder of observeLeader(adapter, hold.key.given, controller.signal, silentLogger)) {
      if (holder?.fence !== hold.fence) hold.renewAtOnce();
    }
  };
  watch().catch(() => undefined);
  return () => controller.abort();
}

/** Returns undefined if the lock still has the holder of `last` after a while. */
async function readChange(connection: Connection, key: string, last: Info | undefined): Promise<Info | undefined> {
  connection.attach(listener);
  await connection.settled;
  if (connection.failure) throw connection.failure;
  const seenFence = String(last?.fence || (last?.owner === null ? 0 : -1));
  const reply = await (last ? connection.call("LOCK.OBSERVE", key, seenFence, "WAIT", String(WAIT_MS)) : connection.call("LOCK.INFO", key));
  return reply ? (toMap(reply) as Info) : undefined;
}
