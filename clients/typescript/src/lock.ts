/// <reference lib="esnext.disposable" preserve="true" />

import type { Argument } from "./clients.js";

interface OptionalFences {
  /** The fence of each key, in the order of the call. */
  readonly fences?: unknown;
}

/**
 * Every real lock has `fences`, but a program's fake of `Lock` may leave it out. It is therefore optional, and yet reads without `undefined`:
 * a mapped type keeps a member optional, and adds no `undefined` to a type that mentions `void`.
 */
type Fences = { [Name in keyof OptionalFences]: readonly number[] | (readonly number[] & void) };

/** What a block gets. With several keys, `key`, `owner`, `fence` and `guard` are those of the first that the call has named. */
export interface Lock extends Fences {
  /** The key on the server, with the client's prefix. */
  readonly key: string;
  readonly owner: string;
  /** The fencing token, which is greater than that of every earlier holder. */
  readonly fence: number;
  /** Aborted with a `LockLostError` when the lock is lost, and with the reason of the call's own `signal`. */
  readonly signal: AbortSignal;
  /** Runs a command, such as `guard("SET", key, value)`, only if the lock is still held. Otherwise it throws a `LockLostError`. */
  readonly guard: (name: string, ...args: Argument[]) => Promise<unknown>;
}

/** A lock without a block. `await using` releases it at the end of its scope. */
export interface AcquiredLock extends Lock, AsyncDisposable {
  /** Gives up the lock. Throws a `LockLostError` if it was lost meanwhile. A second release does nothing more. */
  readonly release: () => Promise<void>;
}

export type Block<T> = (lock: Lock) => T | PromiseLike<T>;
