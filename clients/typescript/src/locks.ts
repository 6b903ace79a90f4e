/// <reference lib="es2018.asyncgenerator" preserve="true" />

import type { Client } from "./clients.js";
import { LockTimeoutError } from "./errors.js";
import { type Holder, type Leader, toLeader } from "./holders.js";
import type { AcquiredLock, Block } from "./lock.js";
import type { Logger } from "./logger.js";
import { Caller } from "./nesting.js";
import type { AnyOptions, Keys, LeadOptions, LockOptions } from "./request.js";
import { Scope } from "./scope.js";

export interface LocksOptions {
  /** Gets reconnections, failed renewals and losses. Without it they show under `NODE_DEBUG=lockgate`. */
  logger?: Logger | undefined;
  /** Goes before the host and the process ID in each owner. */
  name?: string | undefined;
}

/** A private member with a name could clash with one of a program's subclass, and a `#` member would not work through a `Proxy`. */
const scope = Symbol("scope");

/** Lockgate's locks for any number of tasks. All `Locks` of a client share one connection, which has the client's settings. */
export class Locks {
  private readonly [scope]: Scope;

  constructor(client: Client, options: LocksOptions = {}) {
    this[scope] = new Scope(client, options.logger, options.name ?? "");
  }

  /** Waits for the lock, runs `block` while renewing it, and releases it. Throws a `LockLostError` if the lock was lost meanwhile. */
  using<T>(key: Keys, block: Block<T>): Promise<T>;
  using<T>(key: Keys, options: LockOptions, block: Block<T>): Promise<T>;
  using<T>(key: Keys, second: LockOptions | Block<T> | undefined, third?: Block<T>): Promise<T> {
    const [options = {}, block] = typeof second === "function" ? [{}, second] : [second, third];
    return Caller.watch((caller) => this[scope].using(caller, key, options, block));
  }

  /** Waits for the lock, and renews it until its `release()`. It does not keep the process alive. */
  acquire(key: Keys, options: LockOptions = {}): Promise<AcquiredLock> {
    return Caller.watch((caller) => this[scope].acquire(caller, key, options));
  }

  /** Like `acquire`, but returns null if the lock is not free within `wait`, which is 0 by default. */
  tryAcquire(key: Keys, options: LockOptions = {}): Promise<AcquiredLock | null> {
    // It goes through `acquire`, which a subclass may override.
    return Caller.watch(async () => {
      try {
        return await this.acquire(key, { ...options, wait: options.wait ?? 0 });
      } catch (error) {
        if (error instanceof LockTimeoutError) return null;
        throw error;
      }
    });
  }

  /** Like `using`, for the first of the keys that is free or becomes free. The lock's `key` says which. */
  usingAny<T>(keys: readonly string[], block: Block<T>): Promise<T>;
  usingAny<T>(keys: readonly string[], options: AnyOptions, block: Block<T>): Promise<T>;
  usingAny<T>(keys: readonly string[], second: AnyOptions | Block<T> | undefined, third?: Block<T>): Promise<T> {
    const [options = {}, block] = typeof second === "function" ? [{}, second] : [second, third];
    return this[scope].usingAny(keys, options, block);
  }

  /** Like `usingAny`, without a block. */
  acquireAny(keys: readonly string[], options: AnyOptions = {}): Promise<AcquiredLock> {
    return this[scope].acquireAny(keys, options);
  }

  /** Lists who holds the lock now, in any process. */
  holders(key: string): Promise<Holder[]> {
    return this[scope].holders(key);
  }

  /**
   * Campaigns until it leads, and then calls `work`, while followers see `value`. When `work` ends, it resigns and passes the result on.
   * If the leadership is lost, the `signal` that `work` gets is aborted. When `work` has ended, the campaign starts again.
   */
  lead<T>(key: string, value: string, work: Block<T>): Promise<T>;
  lead<T>(key: string, value: string, options: LeadOptions, work: Block<T>): Promise<T>;
  lead<T>(key: string, value: string, third: LeadOptions | Block<T> | undefined, fourth?: Block<T>): Promise<T> {
    if (typeof third === "function" && fourth !== undefined) return Promise.reject(new TypeError("the options of lead go before its work"));
    const [options = {}, work] = typeof third === "function" ? [{}, third] : [third, fourth];
    return this[scope].lead(key, value, options, work);
  }

  /** Who leads now, in any process. */
  async leader(key: string): Promise<Leader | null> {
    const [holder] = await this.holders(key);
    return holder ? toLeader(holder) : null;
  }

  /** Yields who leads now, and then each change, until `close()`. It outlasts outages, and has a connection of its own. */
  observe(key: string, options: { signal?: AbortSignal | undefined } = {}): AsyncGenerator<Leader | null, void> {
    return this[scope].observe(key, options.signal);
  }

  /** Ends all waits, and tells holders that their locks are lost. The connection closes after the last release. The client stays open. */
  close(): Promise<void> {
    return this[scope].close();
  }
}
