export type { Argument, Client } from "./clients.js";
export {
  DeadlockError,
  LockCancelledError,
  LockError,
  LockLostError,
  LockSupersededError,
  LockTimeoutError,
  UnavailableError,
  UnsupportedServerError,
} from "./errors.js";
export type { Holder, Leader } from "./holders.js";
export type { AcquiredLock, Lock } from "./lock.js";
export { Locks, type LocksOptions } from "./locks.js";
export type { Logger } from "./logger.js";
export type { AnyOptions, Keys, LeadOptions, LockOptions, Priority } from "./request.js";
