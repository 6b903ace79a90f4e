import { DeadlockError, type LockLostError, LockTimeoutError, withKey } from "./errors.js";
import { DELAY_MAX_MS, Hold } from "./hold.js";
import type { Logger } from "./logger.js";
import type { Caller } from "./nesting.js";
import { Owner } from "./owner.js";
import type { LockKey, Request } from "./request.js";
import type { Session } from "./session.js";

/** The holds of one call, which are granted, lost and ended together. It takes its keys in sorted order, so that two calls cannot deadlock. */
export class Acquisition {
  readonly request: Request;
  readonly holds: Hold[] = [];
  isHeld = false;
  loss: LockLostError | undefined;
  /** Aborted at a loss, and by the call's own signal. */
  readonly #controller = new AbortController();
  readonly #client: object;
  readonly #session: Session;
  readonly #logger: Logger;
  /** Keeps the process alive, which no socket or timer of a hold does. */
  readonly #keepAlive = setInterval(() => undefined, DELAY_MAX_MS);
  #cancellation: { reason: unknown } | undefined;
  readonly #onAbort = () => {
    this.cancel(this.request.signal?.reason);
    this.#controller.abort(this.request.signal?.reason);
  };

  constructor(client: object, session: Session, request: Request, logger: Logger) {
    this.#client = client;
    this.#session = session;
    this.request = request;
    this.#logger = logger;
    request.signal?.addEventListener("abort", this.#onAbort);
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  /** Resolves when work can start. `end` has to follow in any case. */
  async start(caller: Caller): Promise<void> {
    const deadline = performance.now() + this.request.waitMs;
    let outer = caller.isInBlock ? (await this.#findWaitingBlocks(caller)).at(-1)?.holds.at(-1) : undefined;
    for (const key of this.request.sortedKeys()) {
      if (this.#cancellation) break;
      const owner = outer?.owner.canNest(outer.key.stored, key.stored) ? outer.owner : new Owner();
      const onLoss = (loss: LockLostError) => this.#onLoss(loss);
      outer = new Hold({ session: this.#session, request: this.request, key, owner, deadline, logger: this.#logger, onLoss });
      this.holds.push(outer);
      try {
        await outer.granted;
      } catch (error) {
        throw withKey(await this.#explain(error, key, caller), key.given);
      }
    }
    if (this.#cancellation) throw withKey(this.#cancellation.reason, this.request.keys[0].given);
    this.signal.throwIfAborted();
    this.isHeld = true;
  }

  /** Ends the wait, unless the locks are already granted. */
  cancel(reason: unknown): void {
    this.#cancellation ??= { reason };
    this.holds.at(-1)?.cancel(reason);
  }

  /** Leaves the queue, or gives up the locks. */
  async end(): Promise<void> {
    this.isHeld = false;
    this.#keepAlive.ref();
    await Promise.all(this.holds.map((hold) => hold.end()));
    clearInterval(this.#keepAlive);
    this.request.signal?.removeEventListener("abort", this.#onAbort);
  }

  /** Lets the process end while the locks are held. */
  unref(): void {
    this.#keepAlive.unref();
  }

  findHold(key: LockKey): Hold {
    return this.holds.find((hold) => hold.key.stored === key.stored) as Hold;
  }

  throwIfLost(): void {
    for (const hold of this.holds) hold.checkLease();
    if (this.loss) throw this.loss;
  }

  #onLoss(loss: LockLostError): void {
    this.loss ??= loss;
    this.#controller.abort(loss);
  }

  async #findWaitingBlocks(caller: Caller): Promise<Acquisition[]> {
    return (await caller.findWaitingBlocks()).filter((outer) => outer.#client === this.#client);
  }

  /** A block can await a call together with something else, as in `Promise.race`, so a wait for its own key is a deadlock only at its end. */
  async #explain(error: unknown, key: LockKey, caller: Caller): Promise<unknown> {
    if (!(error instanceof LockTimeoutError) || this.request.waitMs === 0 || !caller.isInBlock) return error;
    const isInTheWay = ({ request }: Acquisition) =>
      (request.isExclusive || this.request.isExclusive) && request.keys.some((held) => held.stored === key.stored);
    if (!(await this.#findWaitingBlocks(caller)).some(isInTheWay)) return error;
    return new DeadlockError(`the lock ${key.quoted} is held by an enclosing block, and locks are not re-entrant`);
  }
}
