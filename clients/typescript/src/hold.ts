import { type Connection, type Listener, type Outcome, STALL_MS, toMap } from "./connection.js";
import { describe, fromReply, LockCancelledError, LockLostError, LockTimeoutError, UnavailableError } from "./errors.js";
import type { Logger } from "./logger.js";
import type { Owner } from "./owner.js";
import type { LockKey, Request } from "./request.js";
import { RETRY_MS, type Session } from "./session.js";

/** A loss is reported after this part of the lease. The rest is for clock drift, and for the block to stop. */
const TRUSTED_PART = 0.9;
const RENEWAL_INTERVAL_MAX_MS = 5000;
/** How long after its wait a call is still retried, so that a single try survives a stale connection. */
const RETRY_GRACE_MS = 500;
/** How long a task waits for its release before that goes on in the background. */
const RELEASE_PATIENCE_MS = 2000;
/** The longest delay that `setTimeout` takes. */
export const DELAY_MAX_MS = 2 ** 31 - 1;

export interface HoldSettings {
  readonly session: Session;
  readonly request: Request;
  readonly key: LockKey;
  readonly owner: Owner;
  /** The end of the wait. */
  readonly deadline: number;
  readonly logger: Logger;
  readonly onLoss: (loss: LockLostError) => void;
}

/** The connections whose end has been logged, and those that are logged as their replacement. */
const loggedConnections = { warn: new WeakSet<Connection>(), info: new WeakSet<Connection>() };

/** One key's lock, from its first request until the server has confirmed its release. All times are those of `performance.now()`. */
export class Hold implements Listener {
  readonly key: LockKey;
  readonly owner: Owner;
  readonly name: string;
  /** Resolves when work can start. */
  readonly granted: Promise<void>;
  fence = 0;
  state: "waiting" | "held" | "ended" = "waiting";
  readonly #settings: HoldSettings;
  #loss: LockLostError | undefined;
  #wasGranted = false;
  #connection: Connection | undefined;
  /** Its last command has stalled, so the next one must neither delay other holds nor be delayed by them. */
  #isIsolated = false;
  #isDisconnected = false;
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

  constructor(settings: HoldSettings) {
    this.#settings = settings;
    this.key = settings.key;
    this.owner = settings.owner;
    this.name = `${this.owner.name} ${this.key.stored}`;
    this.owner.add(this.key.stored);
    settings.session.addHold();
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

  /** Gives up the lock. */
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
    if (!this.#loss) {
      this.#loss = Object.assign(new LockLostError(`the lock ${this.key.quoted} is lost: ${reason}`), { key: this.key.given });
      this.#settings.logger.warn(this.#loss.message);
      this.#settings.onLoss(this.#loss);
    }
    return this.#loss;
  }

  onOutcome(outcome: Outcome): void {
    if (outcome.event === "lost") this.#lostOutcome = outcome;
    else this.#outcome = outcome;
    this.#wake?.();
  }

  onDisconnect(): void {
    if (!this.#isDisconnected) this.#logOnce("warn", this.#connection?.failure?.message ?? "");
    this.#isDisconnected = true;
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
    this.owner.remove(this.key.stored);
    this.#connection?.detach(this);
    this.#settings.session.removeHold();
  }

  /** Returns the connection that has the lock, or nothing after a cancellation. Asking again is safe, and keeps the position in the queue. */
  async #acquire(): Promise<Connection | undefined> {
    const { request, deadline } = this.#settings;
    while (this.#is("waiting")) {
      const askedAt = performance.now();
      try {
        const connection = await this.#connect();
        const isGranted = this.#is("waiting") && (await this.#ask(connection));
        if (!this.#is("waiting")) break;
        if (isGranted) {
          if (this.#timeUntil(0.5) <= 0) throw new UnavailableError(`the lease of ${this.key.quoted} was half over when its grant arrived`);
          this.state = "held";
          this.#wasGranted = true;
          this.#startLossTimer();
          return connection;
        }
        // A wait ends early if the server caps it.
        if (performance.now() >= deadline) throw new LockTimeoutError(`the lock ${this.key.quoted} was not free within ${String(request.waitMs)} ms`);
        await this.#sleep(Math.min(askedAt + RETRY_MS, deadline) - performance.now());
      } catch (error) {
        if (!(error instanceof UnavailableError) || performance.now() > deadline + RETRY_GRACE_MS) throw error;
        await this.#sleep(RETRY_MS);
      }
    }
    return undefined;
  }

  /** Makes one request, and follows it to its outcome even after a cancellation, because that may be a grant. */
  async #ask(connection: Connection): Promise<boolean> {
    const { request, deadline } = this.#settings;
    const sentAt = performance.now();
    const waitMs = Math.min(Math.ceil(deadline - sentAt), DELAY_MAX_MS);
    const wait = waitMs > 0 ? ["WAIT", String(waitMs), "ASYNC"] : [];
    this.#outcome = undefined;
    this.#lostOutcome = undefined;
    try {
      const { reply, lease } = await this.#callAndReadLease(connection, "LOCK.ACQUIRE", [...request.options, ...wait]);
      if (reply === null) return false;
      if (reply === 0) {
        const outcome = await this.#awaitOutcome(connection);
        if (outcome.event === "timeout") return false;
        if (outcome.event === "cancelled") throw new LockCancelledError(`the wait for ${this.key.quoted} was cancelled`);
        if (outcome.event === "failed") throw fromReply(outcome.reason ?? "ERR");
        this.fence = outcome.fence ?? 0;
        this.#leaseStart = Math.max(sentAt, outcome.polledAt);
        this.#leaseMs = outcome.ttl ?? 0;
        // Otherwise the lease may be nearly over, and a repeat starts a new one.
        if (this.#timeUntil(1) > request.ttlMs * 0.75 || !this.#is("waiting")) return true;
        return (await this.#renew(connection)) || (await this.#ask(connection));
      }
      this.fence = reply;
      this.#startLease(sentAt, await lease);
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
        await this.#call(connection, "LOCK.CANCEL", []).catch(() => undefined);
      }
    }
    return this.#outcome;
  }

  /** Renews the lease until the hold ends. The node does that too, but only a reply tells this process that the lock is still held. */
  async #keep(first: Connection): Promise<void> {
    const { request, logger } = this.#settings;
    let connection = first;
    let hasFailed = false;
    while (this.#is("held")) {
      const lost = this.#lostOutcome;
      if (lost && (lost.fence ?? this.fence) === this.fence) this.lose(`the server reports '${lost.reason ?? ""}'`);
      this.#checkEphemeral(connection);
      const dueInMs = Math.min(this.#timeUntil(1 / 3), this.#leaseStart + RENEWAL_INTERVAL_MAX_MS - performance.now());
      if (!this.#is("held")) break;
      if (this.#loss || (dueInMs > 0 && !connection.failure && !hasFailed)) {
        await this.#sleep(this.#loss ? undefined : dueInMs);
        continue;
      }
      try {
        if (!request.isEphemeral) connection = await this.#connect();
        if (!this.#is("held")) break;
        if (await this.#renew(connection)) this.#startLossTimer();
        else this.lose("it has expired or was taken away");
        hasFailed = false;
      } catch (error) {
        if (!hasFailed) logger.warn(`the lock ${this.key.quoted} could not be renewed, which is tried again: ${describe(error)}`);
        hasFailed = true;
        if (!connection.failure || !request.isEphemeral) await this.#sleep(RETRY_MS);
      }
    }
  }

  /** Starts a new lease, and binds a lock that is not ephemeral to this connection. Returns whether the lock is still held. */
  async #renew(connection: Connection): Promise<boolean> {
    const { ttlMs, isEphemeral } = this.#settings.request;
    const sentAt = performance.now();
    const options = [String(ttlMs), "FENCE", String(this.fence)];
    const mayAbandon = this.#is("held") && !isEphemeral && !this.#isIsolated;
    const renewal = isEphemeral
      ? this.#callAndReadLease(connection, "LOCK.EXTEND", options)
      : this.#callAndReadLease(connection, "LOCK.ACQUIRE", ["TTL", ...options, "KEEPALIVE"]);
    const renewed = renewal.then(({ reply, lease }) => (reply ? lease : null));
    const leftMs = await (mayAbandon ? this.#untilStalled(connection, renewed) : renewed);
    if (leftMs !== null) this.#startLease(sentAt, leftMs);
    return leftMs !== null;
  }

  /** Abandons a call whose reply is overdue. That is for calls which do no harm if they run late. */
  async #untilStalled<T>(connection: Connection, call: Promise<T>): Promise<T> {
    let timer: NodeJS.Timeout | undefined;
    const stalled = new Promise<never>((_, reject) => {
      const check = () => {
        const leftMs = Math.min(connection.stallsAt() - performance.now(), STALL_MS);
        this.#isIsolated ||= leftMs <= 0;
        if (leftMs <= 0) reject(new UnavailableError("its reply is overdue"));
        else timer = setTimeout(check, leftMs).unref();
      };
      check();
    });
    return Promise.race([call, stalled]).finally(() => clearTimeout(timer));
  }

  /**
   * Also reads the lease in the same round trip, because the server may have capped it. `PTTL` is faster, but gives that of the longest holder,
   * waits for a master that hangs, and may not be permitted.
   */
  async #callAndReadLease(connection: Connection, name: string, options: string[]) {
    const { request, session } = this.#settings;
    const readHolders = async () => {
      const [hold] = (await connection.call("LOCK.HOLDERS", this.key.stored, "OWNER", this.owner.name)) as unknown[];
      return hold ? Number(toMap(hold).ttl) : 0;
    };
    const reply = this.#call(connection, name, options) as Promise<number | null>;
    const canUsePttl = request.isExclusive && session.upstream.isOneServer;
    const lease = canUsePttl ? connection.call("PTTL", this.key.stored).then(Number, readHolders) : readHolders();
    lease.catch(() => undefined);
    return { reply: await reply, lease };
  }

  #startLease(sentAt: number, leftMs: number): void {
    this.#leaseStart = sentAt;
    this.#leaseMs = Math.min(Math.max(leftMs, 0), this.#settings.request.ttlMs);
  }

  /** Retries for one lease, after which the lock has expired unless a node renews it. */
  async #release(): Promise<void> {
    const { session, request, logger } = this.#settings;
    const giveUpAt = performance.now() + request.ttlMs;
    // An unanswered request may have got another fence.
    const fence = this.#hasUnansweredRequest ? [] : ["FENCE", String(this.fence)];
    const ownConnection = this.#connection;
    let sentCount = 0;
    for (;;) {
      try {
        this.#checkEphemeral(ownConnection);
        const connection = await this.#connect();
        sentCount++;
        const reply = await this.#call(connection, "LOCK.RELEASE", fence);
        if (reply !== 1 && this.#wasGranted && sentCount === 1) this.lose("it was no longer held at its release");
        return;
      } catch (error) {
        this.#checkEphemeral(ownConnection);
        if (!(error instanceof UnavailableError) || performance.now() > giveUpAt) {
          if (this.fence !== 0) logger.warn(`the lock ${this.key.quoted} could not be released, and is left to expire: ${describe(error)}`);
          // The node must not go on renewing the lock. The other holds move to a new connection.
          session.disconnect();
          this.owner.retire();
          return;
        }
        await this.#sleep(RETRY_MS);
      }
    }
  }

  /** The end of the connection can show only at the release, if the event loop was blocked until then. */
  #checkEphemeral(connection: Connection | undefined): void {
    if (this.#settings.request.isEphemeral && this.#wasGranted && connection?.failure) {
      this.lose(`it is ephemeral, and ${connection.failure.message}`);
    }
  }

  /** Rejects with a `LockError` if this attempt fails. */
  async #connect(): Promise<Connection> {
    this.#connection?.detach(this);
    const connection = (this.#connection = this.#settings.session.chooseConnection(this.#isIsolated));
    connection.attach(this);
    await connection.settled;
    if (connection.failure) throw connection.failure;
    if (this.#isDisconnected) this.#logOnce("info", "reconnected to Lockgate");
    this.#isDisconnected = false;
    return connection;
  }

  async #call(connection: Connection, name: string, options: string[]): Promise<unknown> {
    const sentAt = performance.now();
    try {
      return await connection.call(name, this.key.stored, this.owner.name, ...options);
    } finally {
      // The reply to an abandoned call says nothing about the present connection.
      if (connection === this.#connection) this.#isIsolated = performance.now() - sentAt >= STALL_MS;
    }
  }

  /** Logs what has happened to the connection, unless another of its holds has done so. */
  #logOnce(level: keyof Logger, message: string): void {
    const logged = loggedConnections[level];
    if (!this.#connection || logged.has(this.#connection)) return;
    logged.add(this.#connection);
    this.#settings.logger[level](message);
  }

  #startLossTimer(): void {
    clearTimeout(this.#lossTimer);
    this.checkLease();
    if (!this.#is("held") || this.#loss) return;
    this.#lossTimer = setTimeout(() => this.#startLossTimer(), Math.min(this.#timeUntil(TRUSTED_PART), DELAY_MAX_MS)).unref();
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
      if (ms !== undefined) timer = setTimeout(resolve, Math.max(ms, 0)).unref();
    });
    clearTimeout(timer);
  }
}
