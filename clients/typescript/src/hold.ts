import { type Connection, type Listener, type Outcome, toMap } from "./connection.js";
import { fromReply, LockCancelledError, LockLostError, LockTimeoutError, UnavailableError } from "./errors.js";
import type { Owner } from "./owner.js";
import type { Request } from "./request.js";
import { RETRY_MS, type Session } from "./session.js";

/** A loss is reported after this part of the lease. The rest is for clock drift, and for the block to stop. */
const TRUSTED_PART = 0.9;
const RENEWAL_INTERVAL_MAX_MS = 5000;
/** How long after its wait a call is still retried, so that a single try survives a stale connection. */
const RETRY_GRACE_MS = 500;
/** How long a task waits for its release before that goes on in the background. */
const RELEASE_PATIENCE_MS = 2000;
/** The longest delay that `setTimeout` takes. */
const DELAY_MAX_MS = 2 ** 31 - 1;

/** One task's lock, from its first request until the server has confirmed its release. All times are those of `performance.now()`. */
export class Hold implements Listener {
  readonly request: Request;
  readonly owner: Owner;
  /** Resolves when work can start. */
  readonly granted: Promise<void>;
  fence = 0;
  state: "waiting" | "held" | "ended" = "waiting";
  loss: LockLostError | undefined;
  onLoss: ((loss: LockLostError) => void) | undefined;
  readonly #session: Session;
  readonly #finished: Promise<void>;
  #rejectGrant: (reason: unknown) => void = () => undefined;
  #wake: (() => void) | undefined;
  #outcome: Outcome | undefined;
  #lostOutcome: Outcome | undefined;
  #hasUnansweredRequest = false;
  /** The lease has begun no earlier than this. */
  #leaseStart = 0;
  #leaseMs = 0;
  #lossTimer: NodeJS.Timeout | undefined;

  constructor(session: Session, request: Request, owner: Owner) {
    this.#session = session;
    this.request = request;
    this.owner = owner;
    owner.add(request.key);
    session.add(request.key, owner.name, this);
    let resolveGrant: () => void = () => undefined;
    this.granted = new Promise((resolve, reject) => {
      resolveGrant = resolve;
      this.#rejectGrant = reject;
    });
    this.#finished = this.#run(resolveGrant);
  }

  /** Ends the wait, unless the lock is already granted. */
  cancel(reason: unknown): void {
    if (this.state !== "waiting") return;
    this.state = "ended";
    this.#rejectGrant(reason);
    this.#wake?.();
  }

  /** Gives up the lock after its block. */
  async end(): Promise<void> {
    this.checkLease();
    this.state = "ended";
    clearTimeout(this.#lossTimer);
    this.#wake?.();
    let timer: NodeJS.Timeout | undefined;
    await Promise.race([this.#finished, new Promise((resolve) => (timer = setTimeout(resolve, RELEASE_PATIENCE_MS)))]);
    clearTimeout(timer);
  }

  /** Timers are late while the event loop is blocked, so whoever depends on the lease reads the clock. */
  checkLease(): void {
    if (this.state === "held" && this.#timeUntil(TRUSTED_PART) <= 0) this.lose("its lease could not be renewed in time");
  }

  lose(reason: string): LockLostError {
    if (!this.loss) {
      this.loss = new LockLostError(`the lock '${this.request.key}' is lost: ${reason}`);
      this.onLoss?.(this.loss);
    }
    return this.loss;
  }

  onOutcome(outcome: Outcome): void {
    if (outcome.event === "lost") this.#lostOutcome = outcome;
    else this.#outcome = outcome;
    this.#wake?.();
  }

  onDisconnect(): void {
    this.#wake?.();
  }

  async #run(resolveGrant: () => void): Promise<void> {
    try {
      const connection = await this.#acquire();
      if (connection) {
        resolveGrant();
        await this.#keep(connection);
      }
    } catch (error) {
      this.cancel(error);
    }
    if (this.fence !== 0 || this.#hasUnansweredRequest) await this.#release();
    if (this.#hasUnansweredRequest) this.owner.retire();
    this.owner.remove(this.request.key);
    this.#session.remove(this.request.key, this.owner.name);
  }

  /** Returns the connection that has the lock, or nothing after a cancellation. Asking again is safe, and keeps the position in the queue. */
  async #acquire(): Promise<Connection | undefined> {
    const { key, waitMs } = this.request;
    const deadline = performance.now() + waitMs;
    while (this.#is("waiting")) {
      try {
        const connection = await this.#session.connect();
        const isGranted = this.#is("waiting") && (await this.#ask(connection, deadline));
        if (!this.#is("waiting")) break;
        if (isGranted) {
          if (this.#timeUntil(0.5) <= 0) throw new UnavailableError(`the lease of '${key}' was half over when its grant arrived`);
          this.state = "held";
          this.#startLossTimer();
          return connection;
        }
        // A wait ends early if the server caps it.
        if (performance.now() >= deadline) throw new LockTimeoutError(`the lock '${key}' was not free within ${String(waitMs)} ms`);
      } catch (error) {
        if (!(error instanceof UnavailableError) || performance.now() > deadline + RETRY_GRACE_MS) throw error;
        await this.#sleep(RETRY_MS);
      }
    }
    return undefined;
  }

  /** Makes one request, and follows it to its outcome even after a cancellation, because that may be a grant. */
  async #ask(connection: Connection, deadline: number): Promise<boolean> {
    const { key, options } = this.request;
    const sentAt = performance.now();
    const waitMs = Math.min(Math.ceil(deadline - sentAt), DELAY_MAX_MS);
    const wait = waitMs > 0 ? ["WAIT", String(waitMs), "ASYNC"] : [];
    this.#outcome = undefined;
    this.#lostOutcome = undefined;
    try {
      const reply = (await connection.call("LOCK.ACQUIRE", key, this.owner.name, ...options, ...wait)) as number | null;
      if (reply === null) return false;
      if (reply === 0) {
        const outcome = await this.#awaitOutcome(connection);
        if (outcome.event === "timeout") return false;
        if (outcome.event === "cancelled") throw new LockCancelledError(`the wait for '${key}' was cancelled`);
        if (outcome.event === "failed") throw fromReply(outcome.reason ?? "ERR");
        this.fence = outcome.fence ?? 0;
        this.#leaseStart = Math.max(sentAt, outcome.polledAt);
        this.#leaseMs = outcome.ttl ?? 0;
        // Otherwise the lease may be nearly over, and a repeat starts a new one.
        if (this.#timeUntil(1) > this.request.ttlMs * 0.75 || !this.#is("waiting")) return true;
        return (await this.#renew(connection)) || (await this.#ask(connection, deadline));
      }
      this.fence = reply;
      await this.#measureLease(connection, sentAt);
      return true;
    } catch (error) {
      if (error instanceof UnavailableError) this.#hasUnansweredRequest = true;
      throw error;
    }
  }

  async #awaitOutcome(connection: Connection): Promise<Outcome> {
    let isCancelSent = false;
    while (!this.#outcome) {
      if (connection.failure) throw new UnavailableError(connection.failure.message);
      if (this.#is("waiting") || isCancelSent) {
        await this.#sleep();
      } else {
        isCancelSent = true;
        await connection.call("LOCK.CANCEL", this.request.key, this.owner.name).catch(() => undefined);
      }
    }
    return this.#outcome;
  }

  /** Renews the lease until the block ends. The node does that too, but only a reply tells this process that the lock is still held. */
  async #keep(first: Connection): Promise<void> {
    let connection = first;
    while (this.#is("held")) {
      const lost = this.#lostOutcome;
      if (lost && (lost.fence ?? this.fence) === this.fence) this.lose(`the server reports '${lost.reason ?? ""}'`);
      const dueInMs = Math.min(this.#timeUntil(1 / 3), this.#leaseStart + RENEWAL_INTERVAL_MAX_MS - performance.now());
      if (!this.#is("held")) break;
      if (this.loss || (dueInMs > 0 && !connection.failure)) {
        await this.#sleep(this.loss ? undefined : dueInMs);
        continue;
      }
      try {
        connection = await this.#session.connect();
        if (!this.#is("held")) break;
        if (await this.#renew(connection)) this.#startLossTimer();
        else this.lose("it has expired or was taken away");
      } catch {
        await this.#sleep(RETRY_MS);
      }
    }
  }

  /** Starts a new lease, and binds the lock to this connection. Returns whether the lock is still held. */
  async #renew(connection: Connection): Promise<boolean> {
    const { key, ttlMs } = this.request;
    const sentAt = performance.now();
    const fence = String(this.fence);
    if ((await connection.call("LOCK.ACQUIRE", key, this.owner.name, "TTL", String(ttlMs), "FENCE", fence, "KEEPALIVE")) === null) return false;
    await this.#measureLease(connection, sentAt);
    return true;
  }

  /** Reads the length of a lease that began after `sentAt`, because the server may have capped it. */
  async #measureLease(connection: Connection, sentAt: number): Promise<void> {
    const { key, ttlMs } = this.request;
    // PTTL is faster, because it involves no other node. On a quorum it would wait for the first server, which can be down.
    let leftMs = connection.hasOneUpstream ? Number(await connection.call("PTTL", key).catch(() => 0)) : 0;
    if (leftMs <= 0) {
      const [hold] = (await connection.call("LOCK.HOLDERS", key, "OWNER", this.owner.name)) as unknown[];
      leftMs = hold ? Number(toMap(hold).ttl) : 0;
    }
    this.#leaseStart = sentAt;
    this.#leaseMs = Math.min(leftMs, ttlMs);
  }

  /** Retries for one lease, after which the lock has expired unless a node renews it. */
  async #release(): Promise<void> {
    const { key, ttlMs } = this.request;
    const startedAt = performance.now();
    // An unanswered request may have got another fence.
    const fence = this.#hasUnansweredRequest ? [] : ["FENCE", String(this.fence)];
    for (let isRepeat = false; ; isRepeat = true) {
      try {
        const connection = await this.#session.connect();
        const reply = await connection.call("LOCK.RELEASE", key, this.owner.name, ...fence);
        if (reply !== 1 && !isRepeat) this.lose("it was no longer held at its release");
        return;
      } catch (error) {
        const limitMs = this.#session.isClosing ? RELEASE_PATIENCE_MS : ttlMs;
        if (!(error instanceof UnavailableError) || performance.now() - startedAt > limitMs) {
          // The node must not go on renewing the lock. The other holds move to a new connection.
          this.#session.disconnect();
          this.owner.retire();
          return;
        }
        await new Promise((resolve) => setTimeout(resolve, RETRY_MS).unref());
      }
    }
  }

  #startLossTimer(): void {
    clearTimeout(this.#lossTimer);
    this.checkLease();
    if (!this.#is("held") || this.loss) return;
    this.#lossTimer = setTimeout(() => this.#startLossTimer(), Math.min(this.#timeUntil(TRUSTED_PART), DELAY_MAX_MS));
  }

  /** The time until this part of the lease has passed. */
  #timeUntil(part: number): number {
    return this.#leaseStart + this.#leaseMs * part - performance.now();
  }

  /** The compiler would assume that a comparison of `state` still holds after an `await`. */
  #is(state: Hold["state"]): boolean {
    return this.state === state;
  }

  /** Ends early at an outcome, a disconnect or a change of the state. */
  async #sleep(ms?: number): Promise<void> {
    let timer: NodeJS.Timeout | undefined;
    await new Promise<void>((resolve) => {
      this.#wake = resolve;
      if (ms !== undefined) timer = setTimeout(resolve, ms);
    });
    clearTimeout(timer);
  }
}
