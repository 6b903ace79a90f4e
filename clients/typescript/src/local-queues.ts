// Keeps a lock in use while its callers give up faster than it serves them.
//
// The head of such a queue has always just given up, and its `LOCK.CANCEL` is still on its way. It is granted the lock and releases it, and by then
// the same is true of the next. So a call whose turn has come too late passes that turn to a later call of this process.

import type { Request } from "./request.js";

/** One missed turn is chance, and changes no order. A second one within this time is overload. */
const OVERLOAD_MS = 1000;
/** An heir has waited for at most this part of the time after which its predecessor gave up, so it has time left for its work. */
const HEIR_AGE_PART = 0.5;

interface Waiter {
  readonly request: Request;
  readonly startedAt: number;
  readonly state: string;
}

/** An heir that waits for any of several keys could get a second one. */
function canInherit(request: Request): boolean {
  return request.isExclusive && !request.isLeadership && !request.isAny;
}

/** The calls of one client that are in a queue on the server, by key and oldest first. */
export class LocalQueues<W extends Waiter> {
  readonly #queues = new Map<string, { readonly waiters: Set<W>; missedAt: number }>();

  join(key: string, waiter: W): void {
    const queue = this.#queues.get(key);
    if (queue) queue.waiters.add(waiter);
    else this.#queues.set(key, { waiters: new Set([waiter]), missedAt: -Infinity });
  }

  leave(key: string, waiter: W): void {
    const waiters = this.#queues.get(key)?.waiters;
    waiters?.delete(waiter);
    if (waiters?.size === 0) this.#queues.delete(key);
  }

  /** Notes that `quitter` has missed its turn. */
  chooseHeir(key: string, quitter: W, now: number): W | undefined {
    const queue = this.#queues.get(key);
    if (!queue || !canInherit(quitter.request)) return undefined;
    const isOverloaded = now < queue.missedAt + OVERLOAD_MS;
    queue.missedAt = now;
    if (!isOverloaded) return undefined;
    const earliestStart = now - (now - quitter.startedAt) * HEIR_AGE_PART;
    return [...queue.waiters].find(
      ({ request, startedAt, state }) =>
        canInherit(request) && request.priority === quitter.request.priority && startedAt >= earliestStart && state === "waiting",
    );
  }
}
