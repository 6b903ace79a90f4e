import { AsyncLocalStorage } from "node:async_hooks";
import { adapt, type Adapter, type Argument, type Client } from "./clients.js";
import { DeadlockError, LockCancelledError, LockLostError, LockTimeoutError } from "./errors.js";
import { Hold } from "./hold.js";
import { Owner } from "./owner.js";
import { prefixKeys } from "./prefix.js";
import { type LockOptions, Request } from "./request.js";
import { Session } from "./session.js";

/** What a block gets. */
export interface Lock {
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

type Block<T> = (lock: Lock) => T | PromiseLike<T>;

/** The holds in whose blocks the running task was started, outermost first. */
const enclosingHolds = new AsyncLocalStorage<Hold[]>();

/** Lockgate's locks for any number of tasks, over one connection that has the settings of the given client. */
export class Locks {
  private readonly adapter: Adapter;
  private readonly session: Session;
  private readonly holds = new Set<Hold>();

  constructor(client: Client) {
    this.adapter = adapt(client);
    this.session = new Session(this.adapter);
  }

  /** Waits for the lock, runs `block` while renewing it, and releases it. Throws a `LockLostError` if the lock was lost meanwhile. */
  using<T>(key: string, block: Block<T>): Promise<T>;
  using<T>(key: string, options: LockOptions, block: Block<T>): Promise<T>;
  async using<T>(key: string, second: LockOptions | Block<T> | undefined, third?: Block<T>): Promise<T> {
    const [options = {}, block] = typeof second === "function" ? [{}, second] : [second, third];
    if (typeof key !== "string" || typeof block !== "function") throw new TypeError("using() needs a key and a function");
    if (this.session.isClosing) throw new LockCancelledError("the locks are closed");
    options.signal?.throwIfAborted();
    const enclosing = (enclosingHolds.getStore() ?? []).filter((outer) => outer.state === "held");
    const request = new Request(this.adapter.keyPrefix + key, options);
    const hold = new Hold(this.session, request, this.chooseOwner(request, enclosing));
    const controller = new AbortController();
    const onAbort = () => {
      hold.cancel(options.signal?.reason);
      controller.abort(options.signal?.reason);
    };
    hold.onLoss = (loss) => controller.abort(loss);
    options.signal?.addEventListener("abort", onAbort);
    this.holds.add(hold);
    try {
      await this.awaitGrant(hold, enclosing);
      const lock = this.createLock(hold, controller.signal);
      return await runBlock(hold, () => {
        controller.signal.throwIfAborted();
        return enclosingHolds.run([...enclosing, hold], block, lock);
      });
    } finally {
      this.holds.delete(hold);
      options.signal?.removeEventListener("abort", onAbort);
    }
  }

  /** Ends all waits, and tells running blocks that their locks are lost. The connection closes after the last block. The client stays open. */
  async close(): Promise<void> {
    this.session.close();
    for (const hold of this.holds) {
      hold.cancel(new LockCancelledError("the locks are closed"));
      if (hold.state === "held") hold.lose("the locks are closed");
    }
    await Promise.all([...this.holds].filter((hold) => hold.state === "ended").map((hold) => hold.end()));
  }

  private chooseOwner(request: Request, enclosing: Hold[]): Owner {
    const outer = enclosing.filter((hold) => this.holds.has(hold)).at(-1);
    return outer?.owner.canNest(outer.request.key, request.key) ? outer.owner : new Owner();
  }

  private async awaitGrant(hold: Hold, enclosing: Hold[]): Promise<void> {
    try {
      await hold.granted;
    } catch (error) {
      await hold.end();
      // Whether a block awaits a task that it has started cannot be known, so this deadlock shows only at the end of the wait.
      const { key, isExclusive } = hold.request;
      const isInTheWay = (outer: Hold) =>
        this.holds.has(outer) && outer.request.key === key && (isExclusive || outer.request.isExclusive);
      if (error instanceof LockTimeoutError && hold.request.waitMs > 0 && enclosing.some(isInTheWay)) {
        throw new DeadlockError(`the lock '${key}' is held by an enclosing block, and locks are not re-entrant`);
      }
      throw error;
    }
  }

  private createLock(hold: Hold, signal: AbortSignal): Lock {
    const { key } = hold.request;
    const guard = async (...command: Argument[]) => {
      const prefixed = await prefixKeys(this.adapter, command);
      hold.checkLease();
      if (hold.loss) throw hold.loss;
      try {
        return await this.adapter.call(["LOCK.GUARD", key, hold.fence, ...prefixed]);
      } catch (error) {
        if (!(error instanceof Error && error.message.startsWith("FENCED "))) throw error;
        throw hold.lose(error.message);
      }
    };
    return { key, owner: hold.owner.name, fence: hold.fence, signal, guard };
  }
}

/** Runs the block and releases the lock. A loss replaces the block's result or error, which often is only its consequence. */
async function runBlock<T>(hold: Hold, block: () => T | PromiseLike<T>): Promise<T> {
  let result: T;
  try {
    result = await block();
  } catch (error) {
    await hold.end();
    throw hold.loss && error !== hold.loss ? new LockLostError(hold.loss.message, { cause: error }) : error;
  }
  await hold.end();
  if (hold.loss) throw hold.loss;
  return result;
}
