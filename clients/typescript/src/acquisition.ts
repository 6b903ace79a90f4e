import { DeadlockError, type LockLostError, LockTimeoutError, withKey } from "./errors.js";
import { type Commons, DELAY_MAX_MS, Hold, type Observer, reportLoss } from "./hold.js";
import type { Logger } from "./logger.js";
import type { Caller } from "./nesting.js";
import { Owner } from "./owner.js";
import type { LockKey, Request } from "./request.js";
import { Trace } from "./tracing.js";

/** The holds of one call, which are granted, lost and ended together. It takes its keys in sorted order, so that two calls cannot deadlock. */
export class Acquisition implements Observer {
  readonly request: Request;
  readonly holds: Hold[] = [];
  isHeld = false;
  waitedMs = 0;
  loss: LockLostError | undefined;
  /** Aborted at a loss, and by the call's own signal. */
  readonly #controller = new AbortController();
  readonly #client: object;
  readonly #commons: Commons;
  readonly #logger: Logger;
  readonly #name: string;
  readonly #startedAt = performance.now();
  readonly #trace: Trace | undefined;
  /** Keeps the process alive, which no socket or timer of a hold does. */
  readonly #keepAlive = setInterval(() => undefined, DELAY_MAX_MS);
  /** The holds of the lock through which the call was made, and of those that it was taken through. Only these can be entered again. */
  #enclosing = new Map<string, Hold>();
  /** The first unfinished hold of each key, among all calls that are related by such nesting. */
  #family = new Map<string, Hold>();
  /** Ends a wait for another call of the family. */
  #interrupt: (() => void) | undefined;
  #cancellation: { reason: unknown } | undefined;
  readonly #onAbort = () => {
    this.cancel(this.request.signal?.reason);
    this.#controller.abort(this.request.signal?.reason);
  };

  constructor(client: object, commons: Commons, request: Request, logger: Logger, name: string) {
    this.#name = name;
    this.#client = client;
    this.#commons = commons;
    this.request = request;
    this.#logger = logger;
    this.#trace = Trace.start(request);
    request.signal?.addEventListener("abort", this.#onAbort);
  }

  get signal(): AbortSignal {
    return this.#controller.signal;
  }

  /** The keys that it holds or is to hold, in the order of the call. */
  get keys(): Request["keys"] {
    return this.request.isAny && this.holds[0] ? [this.holds[0].key] : this.request.keys;
  }

  /** Resolves when work can start. `end` has to follow in any case. `origin` is the lock through which the call was made, if there is one. */
  async start(origin: Caller | Acquisition | undefined): Promise<void> {
    const deadline = this.#startedAt + this.request.waitMs;
    const caller = origin instanceof Acquisition ? undefined : origin;
    let givenOwner: Owner | undefined;
    if (origin instanceof Acquisition) {
      origin.throwUnlessHeld();
      givenOwner = origin.findHold(origin.keys[0]).owner;
      this.#enclosing = new Map([...origin.#enclosing, ...origin.holds.map((hold) => [hold.key.stored, hold] as const)]);
      this.#family = origin.#family;
    }
    let outer = caller?.isInBlock ? (await this.#findWaitingBlocks(caller)).at(-1)?.holds.at(-1) : undefined;
    for (const key of this.request.sortedKeys()) {
      try {
        const enclosing = this.#enclosing.get(key.stored);
        const isEntered = enclosing?.state === "held";
        while (!isEntered && this.request.isExclusive && this.#family.has(key.stored) && !this.#cancellation) await this.#awaitFinish(key, deadline);
        if (this.#cancellation) break;
        if (isEntered) this.#enterAgain(enclosing);
        else await this.#addHold(key, findOwner(key, givenOwner, outer) ?? new Owner(this.#name), deadline).granted;
        outer = this.holds.at(-1);
      } catch (error) {
        throw withKey(caller ? await this.#explain(error, key, caller) : error, key.given);
      }
    }
    if (this.#cancellation) throw withKey(this.#cancellation.reason, this.request.keys[0].given);
    this.signal.throwIfAborted();
    this.isHeld = true;
    this.waitedMs = performance.now() - this.#startedAt;
    for (const hold of this.holds) hold.startMaxHold();
    this.#trace?.startHold(this.keys[0].stored, this.findHold(this.keys[0]).fence);
  }

  /** Ends the wait, unless the locks are already granted. */
  cancel(reason: unknown): void {
    this.#cancellation ??= { reason };
    this.holds.at(-1)?.cancel(reason);
    this.#interrupt?.();
  }

  /** Leaves the queue, or gives up the locks. `refusal` is why the wait has failed. */
  async end(refusal?: unknown): Promise<void> {
    this.isHeld = false;
    this.#keepAlive.ref();
    await Promise.all(this.holds.map((hold) => hold.leave(this)));
    clearInterval(this.#keepAlive);
    this.request.signal?.removeEventListener("abort", this.#onAbort);
    this.#trace?.end(refusal ?? this.loss);
  }

  /** Lets the process end while the locks are held. */
  unref(): void {
    this.#keepAlive.unref();
  }

  findHold(key: LockKey): Hold {
    return this.holds.find((hold) => hold.key.stored === key.stored) as Hold;
  }

  findLoss(): LockLostError | undefined {
    for (const hold of this.holds) hold.checkLease();
    return this.loss;
  }

  throwIfLost(): void {
    const loss = this.findLoss();
    if (loss) throw loss;
  }

  /** After a release the key can still be held, by another call that has entered it. */
  throwUnlessHeld(): void {
    this.throwIfLost();
    if (!this.isHeld) throw reportLoss(this.keys[0], "it was released");
  }

  /** Tells only this call, and no other that has entered its keys. */
  lose(reason: string): void {
    if (!this.loss) this.onLoss(reportLoss(this.keys[0], reason, this.#logger));
  }

  /** Whether the call's signal was aborted after it had spent most of its time waiting. */
  wasCutShort(): boolean {
    return Boolean(this.request.signal?.aborted) && performance.now() - this.#startedAt < 2 * this.waitedMs;
  }

  onLoss(loss: LockLostError): void {
    this.loss ??= loss;
    this.#controller.abort(loss);
  }

  #addHold(key: LockKey, owner: Owner, deadline: number): Hold {
    const hold = new Hold({ commons: this.#commons, request: this.request, key, owner, deadline, logger: this.#logger }, this);
    this.holds.push(hold);
    if (!this.request.isAny && !this.#family.has(key.stored)) {
      this.#family.set(key.stored, hold);
      void hold.finished.then(() => this.#family.delete(key.stored));
    }
    return hold;
  }

  #enterAgain(hold: Hold): void {
    if (!hold.request.covers(this.request)) throw new DeadlockError(`the owner of the lock ${hold.key.quoted} already holds it in another mode`);
    this.holds.push(hold);
    hold.join(this);
  }

  /** Takes turns with another call of the family. Waiting on the server would need another owner, which would hide deadlocks. */
  async #awaitFinish(key: LockKey, deadline: number): Promise<void> {
    const hold = this.#family.get(key.stored) as Hold;
    const leftMs = deadline - performance.now();
    if (leftMs <= 0) throw new LockTimeoutError(`the lock ${key.quoted} was not free within ${String(this.request.waitMs)} ms`);
    let timer: NodeJS.Timeout | undefined;
    await new Promise<void>((resolve) => {
      this.#interrupt = resolve;
      timer = setTimeout(resolve, Math.min(leftMs, DELAY_MAX_MS));
      void hold.finished.then(resolve);
    });
    clearTimeout(timer);
  }

  async #findWaitingBlocks(caller: Caller): Promise<Acquisition[]> {
    return (await caller.findWaitingBlocks()).filter((outer) => outer.#client === this.#client);
  }

  /** A block can await a call together with something else, as in `Promise.race`, so a wait for its own key is a deadlock only at its end. */
  async #explain(error: unknown, key: LockKey, caller: Caller): Promise<unknown> {
    if (!(error instanceof LockTimeoutError) || this.request.waitMs === 0 || !caller.isInBlock) return error;
    const isInTheWay = ({ request, keys }: Acquisition) =>
      (request.isExclusive || this.request.isExclusive) && keys.some((held) => held.stored === key.stored);
    if (!(await this.#findWaitingBlocks(caller)).some(isInTheWay)) return error;
    return new DeadlockError(`the lock ${key.quoted} is held by an enclosing block, and locks are not re-entrant`);
  }
}

function findOwner(key: LockKey, given: Owner | undefined, outer: Hold | undefined): Owner | undefined {
  if (given?.canTake(key.stored)) return given;
  return outer?.owner.canNest(outer.key.stored, key.stored) ? outer.owner : undefined;
}
