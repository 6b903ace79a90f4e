import { types } from "node:util";

/** The base of all errors of this package. It is thrown itself if the server refuses a call, for example with `QUEUEFULL` or `NOPERM`. */
export class LockError extends Error {
  override readonly name: string = this.constructor.name;
  /** The first word of the server's error, if there was one. */
  code: string | undefined;
  /** The key of the lock, as the call has named it. */
  key?: string | undefined;
}

/** The lock was not granted within `wait`. */
export class LockTimeoutError extends LockError {}

/** The wait could never end, because it is part of a cycle. Leave the enclosing locks and start over. */
export class DeadlockError extends LockError {}

/** The wait was ended by `LOCK.CANCEL` or `close()`. */
export class LockCancelledError extends LockError {}

/** A call with a higher `supersede` has asked for the lock, so this one's work is out of date. */
export class LockSupersededError extends LockError {}

/** The lock was lost before its block ended, so somebody else may have worked at the same time. */
export class LockLostError extends LockError {}

/** Lockgate or its upstream did not serve the call before the wait ended. */
export class UnavailableError extends LockError {}

/** The server is plain Redis. */
export class UnsupportedServerError extends LockError {}

const TRANSIENT = /^(UNAVAILABLE|NOREPLICAS|LOADING|BUSY|READONLY|MASTERDOWN|CLUSTERDOWN|TRYAGAIN)\b/;
const TYPES = new Map<string | undefined, typeof LockError>([["DEADLOCK", DeadlockError], ["SUPERSEDED", LockSupersededError]]);

/** Converts the text of an error reply. */
export function fromReply(text: string): LockError {
  const code = text.split(" ", 1)[0];
  const Type = TRANSIENT.test(text) ? UnavailableError : (TYPES.get(code) ?? LockError);
  return Object.assign(new Type(text), { code });
}

/** Whether the key holds something that is no lock, so that nobody holds it. */
export function showsData(error: unknown): boolean {
  return /^WRONGTYPE |^ERR .* is not a lock$/s.test(describe(error));
}

/** Returns a copy of a `LockError`, because the failure of a connection goes to the calls of many keys. Anything else stays as it is. */
export function withKey(error: unknown, key: string): unknown {
  if (!(error instanceof LockError) || error.key !== undefined) return error;
  const Type = error.constructor as typeof LockError;
  return Object.assign(new Type(error.message, "cause" in error ? { cause: error.cause } : {}), { code: error.code, key });
}

/** Under Jest, the errors of Node.js itself are no instances of `Error`. */
export function describe(error: unknown): string {
  return types.isNativeError(error) || error instanceof Error ? error.message || error.name : String(error);
}

/** Converts what a client has thrown. The clients share no error classes, so a reply is told from a broken connection by its code. */
export function fromClient(error: unknown): LockError {
  if (error instanceof LockError) return error;
  const text = describe(error);
  if (/^[A-Z]{3,} /.test(text) && !text.startsWith("ERR max number of clients")) return fromReply(text);
  return new UnavailableError(`the connection to Lockgate failed: ${text}`, { cause: error });
}
