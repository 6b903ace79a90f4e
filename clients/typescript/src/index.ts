export type { Argument, Client } from "./clients.js";
export {
  DeadlockError,
  LockCancelledError,
  LockError,
  LockLostError,
  LockTimeoutError,
  UnavailableError,
  UnsupportedServerError,
} from "./errors.js";
export { type Lock, Locks } from "./locks.js";
export type { LockOptions, Priority } from "./request.js";
