import { setTimeout as sleep } from "node:timers/promises";
import { Acquisition } from "./acquisition.js";
import { adapt, type Adapter, type Argument, type Client } from "./clients.js";
import { describe, fromClient, LockCancelledError, LockError, LockLostError, LockTimeoutError, showsData, withKey } from "./errors.js";
import { type Commons, DELAY_MAX_MS } from "./hold.js";
import { type Holder, type Leader, parseHolders } from "./holders.js";
import { LocalQueues } from "./local-queues.js";
import type { AcquiredLock, Block, Lock } from "./lock.js";
import { adaptLogger, type Logger } from "./logger.js";
import { type Caller, runBlock } from "./nesting.js";
import { observeLeader, watchHolder } from "./observer.js";
import { prefixKeys } from "./prefix.js";
import { type AnyOptions, type Keys, type LeadOptions, type LockOptions, Request } from "./request.js";
import { Session } from "./session.js";

/** What all `Locks` of a client share. */
interface Shared extends Commons {
  readonly adapter: Adapter;
}

/** The code that has made a call, or the lock through which it was made. A campaign has neither. */
type Origin = Caller | Acquisition | undefined;

const CAMPAIGN_PAUSE_MS = 1000;
/** Asking again cannot cure these. An error without a code is the package's own. */
const FINAL_CODES = new Set([undefined, "ERR", "WRONGTYPE", "NOPERM", "NOAUTH", "WRONGPASS"]);

const sharedByClient = new WeakMap<Client, Shared>();
/** Watches the `release` functions, so that a lock which nobody can release is not renewed for ever. */
const droppedReleases = new FinalizationRegistry<() => void>((onDrop) => onDrop());

function findShared(client: Client): Shared {
  let shared = sharedByClient.get(client);
  if (!shared) {
    const adapter = adapt(client);
    shared = { adapter, regular: new Session(adapter), ephemeral: new Session(adapter, true), localQueues: new LocalQueues() };
    sharedByClient.set(client, shared);
  }
  return shared;
}

/** The calls of one `Locks`. */
export class Scope {
  private readonly shared: Shared;
  private readonly logger: Logger;
  private readonly acquisitions = new Set<Acquisition>();
  private readonly name: string;
  private readonly closing = new AbortController();

  constructor(client: Client, logger: Logger | undefined, name: string) {
    if (typeof name !== "string") throw new TypeError("the name of the locks is a string, such as that of the program");
    this.name = name;
    this.shared = findShared(client);
    this.logger = adaptLogger(logger);
  }

  async using<T>(origin: Origin, key: Keys, options: LockOptions, block: Block<T> | undefined): Promise<T> {
    if (typeof block !== "function") throw new TypeError("using() needs a key and a function");
    return await this.run(origin, new Request(this.shared.adapter.keyPrefix, key, options), block);
  }

  /** It has no origin: the server would answer with a key that an enclosing block's owner has, so the call needs an owner of its own. */
  async usingAny<T>(keys: Keys, options: AnyOptions, block: Block<T> | undefined): Promise<T> {
    if (typeof block !== "function") throw new TypeError("usingAny() needs keys and a function");
    return await this.run(undefined, Request.forAny(this.shared.adapter.keyPrefix, keys, options), block);
  }

  private async run<T>(origin: Origin, request: Request, block: Block<T>): Promise<T> {
    const acquisition = await this.start(origin, request);
    let result: T;
    try {
      acquisition.signal.throwIfAborted();
      result = await runBlock(acquisition, block, this.createLock(acquisition));
    } catch (error) {
      await this.end(acquisition);
      // A loss replaces the block's error, which often is only its consequence.
      const { loss } = acquisition;
      throw loss && error !== loss ? Object.assign(new LockLostError(loss.message, { cause: error }), { key: loss.key }) : error;
    }
    await this.end(acquisition);
    acquisition.throwIfLost();
    return result;
  }

  async acquire(origin: Origin, key: Keys, options: LockOptions): Promise<AcquiredLock> {
    return this.createAcquiredLock(await this.start(origin, new Request(this.shared.adapter.keyPrefix, key, options)));
  }

  async acquireAny(keys: Keys, options: AnyOptions): Promise<AcquiredLock> {
    return this.createAcquiredLock(await this.start(undefined, Request.forAny(this.shared.adapter.keyPrefix, keys, options)));
  }

  private createAcquiredLock(acquisition: Acquisition): AcquiredLock {
    acquisition.unref();
    const release = this.createRelease(acquisition);
    droppedReleases.register(release, this.endDropped.bind(this, acquisition), acquisition);
    return { ...this.createLock(acquisition), release, [Symbol.asyncDispose]: release };
  }

  async lead<T>(key: string, value: string, options: LeadOptions, work: Block<T> | undefined): Promise<T> {
    if (typeof work !== "function") throw new TypeError("lead() needs a key, a value and a function");
    const request = Request.forCampaign(this.shared.adapter.keyPrefix, key, value, options);
    for (;;) {
      const term = await this.campaign(request);
      const stopWatching = request.isBound ? undefined : watchHolder(this.shared.adapter, term.findHold(request.keys[0]));
      try {
        term.signal.throwIfAborted();
        const result = await work(this.createLock(term));
        request.signal?.throwIfAborted();
        if (!term.findLoss()) return result;
      } catch (error) {
        if (!term.findLoss()) throw error;
        const isConsequence = error === term.loss || (error as Error | undefined)?.cause === term.loss;
        if (!isConsequence) this.logger.warn(`the work of a leader has failed after its leadership was lost: ${describe(error)}`);
      } finally {
        stopWatching?.();
        await this.end(term);
      }
    }
  }

  async *observe(key: string, signal: AbortSignal | undefined): AsyncGenerator<Leader | null, void> {
    if (typeof key !== "string") throw new TypeError("observe() needs a key");
    const change = this.shared.adapter.database.findChange();
    if (change) throw withKey(change, key);
    yield* observeLeader(this.shared.adapter, key, AbortSignal.any([this.closing.signal, ...(signal ? [signal] : [])]), this.logger);
    signal?.throwIfAborted();
  }

  async holders(key: string): Promise<Holder[]> {
    const { adapter } = this.shared;
    if (typeof key !== "string") throw new TypeError("holders() needs a key");
    try {
      return parseHolders(await adapter.call(["LOCK.HOLDERS", adapter.keyPrefix + key]));
    } catch (error) {
      throw withKey(fromClient(error), key);
    }
  }

  async close(): Promise<void> {
    this.closing.abort();
    this.shared.regular.close();
    this.shared.ephemeral.close();
    const refusal = new LockCancelledError("the locks are closed");
    const waiting = [...this.acquisitions].filter((acquisition) => !acquisition.isHeld);
    for (const acquisition of this.acquisitions) {
      if (acquisition.isHeld) acquisition.lose("the locks are closed");
      else acquisition.cancel(refusal);
    }
    await Promise.all(waiting.map((acquisition) => acquisition.end(refusal)));
  }

  private async campaign(request: Request): Promise<Acquisition> {
    for (;;) {
      try {
        return await this.start(undefined, request);
      } catch (error) {
        request.signal?.throwIfAborted();
        if (!(error instanceof LockError) || (FINAL_CODES.has(error.code) && !(error instanceof LockLostError))) throw error;
        this.logger.warn(`the campaign for ${request.keys[0].quoted} has failed, and starts again: ${error.message}`);
        await sleep(CAMPAIGN_PAUSE_MS);
      }
    }
  }

  private async start(origin: Origin, request: Request): Promise<Acquisition> {
    const { adapter } = this.shared;
    const refusal = this.closing.signal.aborted ? new LockCancelledError("the locks are closed") : adapter.database.findChange();
    if (refusal) throw withKey(refusal, request.keys[0].given);
    request.signal?.throwIfAborted();
    const acquisition = new Acquisition(adapter, this.shared, request, this.logger, this.name);
    this.acquisitions.add(acquisition);
    try {
      await acquisition.start(origin);
      return acquisition;
    } catch (error) {
      await this.end(acquisition, error);
      throw error;
    }
  }

  private async end(acquisition: Acquisition, refusal?: unknown): Promise<void> {
    droppedReleases.unregister(acquisition);
    await acquisition.end(refusal);
    this.acquisitions.delete(acquisition);
  }

  private createRelease(acquisition: Acquisition): () => Promise<void> {
    return async () => {
      await this.end(acquisition);
      acquisition.throwIfLost();
    };
  }

  /** A program that has dropped its lock may be at work all the same, and expect the lock to last for its `ttl`. */
  private endDropped(acquisition: Acquisition): void {
    const { ttlMs } = acquisition.request;
    const message = `the lock ${acquisition.keys[0].quoted} was dropped without a release, and ends in ${String(ttlMs)} ms`;
    this.logger.warn(message);
    // That is a mistake in the program, which has to show without a logger too.
    process.emitWarning(message, "LockgateWarning");
    const end = () => {
      acquisition.lose("it was dropped without a release");
      void this.end(acquisition);
    };
    setTimeout(end, Math.min(ttlMs, DELAY_MAX_MS)).unref();
  }

  private createLock(acquisition: Acquisition): Required<Lock> {
    const { adapter } = this.shared;
    const { keys } = acquisition;
    const hold = acquisition.findHold(keys[0]);
    const guard = async (...command: Argument[]) => {
      const prefixed = await prefixKeys(adapter, command);
      acquisition.throwUnlessHeld();
      const change = adapter.database.findChange();
      if (change) throw withKey(change, hold.key.given);
      try {
        return await adapter.call(["LOCK.GUARD", hold.key.stored, hold.fence, ...prefixed]);
      } catch (error) {
        throw (await this.showsLoss(error, hold.key.stored)) ? hold.lose(describe(error)) : error;
      }
    };
    const fences = keys.map((key) => acquisition.findHold(key).fence);
    const using = <T>(key: Keys, ...rest: [Block<T>] | [LockOptions | undefined, Block<T>]) =>
      rest.length === 1 ? this.using(acquisition, key, {}, rest[0]) : this.using(acquisition, key, rest[0] ?? {}, rest[1]);
    const acquire = (key: Keys, options: LockOptions = {}) => this.acquire(acquisition, key, options);
    const tryAcquire = (key: Keys, options: LockOptions = {}) => acquire(key, { ...options, wait: options.wait ?? 0 }).catch(ignoreTimeout);
    const { signal, waitedMs: waited } = acquisition;
    return { key: hold.key.stored, owner: hold.owner.name, fence: hold.fence, fences, waited, signal, guard, using, acquire, tryAcquire };
  }

  /** Takes the error of a guarded command. `WRONGTYPE` can be about the lock's key or the command's. */
  private async showsLoss(error: unknown, key: string): Promise<boolean> {
    if (describe(error).startsWith("WRONGTYPE ")) return this.shared.adapter.call(["LOCK.HOLDERS", key]).then(() => false, showsData);
    return describe(error).startsWith("FENCED ") || showsData(error);
  }
}

function ignoreTimeout(error: unknown): null {
  if (error instanceof LockTimeoutError) return null;
  throw error;
}
