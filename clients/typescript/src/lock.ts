/// <reference lib="esnext.disposable" preserve="true" />

import type { Argument } from "./clients.js";
import type { Keys, LockOptions } from "./request.js";

interface Additions {
  /** The fence of each key, in the order of the call. */
  readonly fences?: readonly number[];
  /** The milliseconds from the call until the grant. */
  readonly waited?: number;
  /** Like `Locks.using`, but for this lock's owner. Only its keys, and those of the locks it was taken through, are entered again. */
  readonly using?: <T>(key: Keys, ...rest: [block: Block<T>] | [options: LockOptions, block: Block<T>]) => Promise<T>;
  /** Like `using`, without a block. */
  readonly acquire?: (key: Keys, options?: LockOptions) => Promise<AcquiredLock>;
  /** Like `acquire`, but returns null if the lock is not free within `wait`, which is 0 by default. */
  readonly tryAcquire?: (key: Keys, options?: LockOptions) => Promise<AcquiredLock | null>;
}

/** It mentions `void`, and has no values. The compiler would turn `number & void` into `never` too early. */
type NoValue = { kind: 1 } & { kind: 2 } & void;

/**
 * Every real lock has these members, but a program's fake of `Lock` may leave them out. They are therefore optional, and yet read without
 * `undefined`: a mapped type keeps a member optional, and adds no `undefined` to a type that mentions `void`.
 */
type Present = { [Name in keyof Additions]: NonNullable<Additions[Name]> | NoValue };

/** What a block gets. With several keys, `key`, `owner`, `fence` and `guard` are those of the first that the call has named, or of the one that it has got. */
export interface Lock extends Present {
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
