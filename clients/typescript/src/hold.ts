import { ANY_KEY, type Connection, type Listener, type Outcome, SILENCE_LIMIT_S } from "./connection.js";
import { describe, fromReply, LockCancelledError, LockError, LockLostError, LockTimeoutError, showsData, UnavailableError } from "./errors.js";
import { type LeaseReply, Link } from "./link.js";
import type { LocalQueues } from "./local-queues.js";
import type { Logger } from "./logger.js";
import { MaxHold } from "./max-hold.js";
import type { Owner } from "./owner.js";
import type { LockKey, Request } from "./request.js";
import { RETRY_MS, type Sessions } from "./session.js";

/** A loss is reported after this part of the lease. The rest is for clock drift, and for the block to stop. */
const TRUSTED_PART = 0.9;
/** A lease is renewed after this part. No node renews a leadership, which has to outlast an outage of a third of its lease. */
const RENEWAL_PART = 1 / 3;
const LEADER_RENEWAL_PART = 1 / 5;
const RENEWAL_INTERVAL_MAX_MS = 5000;
/** How long after its wait a call is still retried, so that a single try survives a stale connection. */
const RETRY_GRACE_MS = 500;
/** How long a task waits for its release before that goes on in the background. */
const RELEASE_PATIENCE_MS = 2000;
/** The longest delay that `setTimeout` takes. */
export const DELAY_MAX_MS = 2 ** 31 - 1;

/** What all holds of a client share. */
export interface Commons extends Sessions {
  readonly localQueues: LocalQueues<Hold>;
}

export interface HoldSettings {
  readonly commons: Commons;
  readonly request: Request;
  readonly key: LockKey;
  readonly owner: Owner;
  /** The end of the wait. */
  readonly deadline: number;
  readonly logger: Logger;
}

/** A call that has the hold. */
export interface Observer {
  onLoss(loss: LockLostError): void;
  wasCutShort(): boolean;
}

export function reportLoss(key: LockKey, reason: string, logger?: Logger): LockLostError {
  const loss = Object.assign(new LockLostError(`the lock ${key.quoted} is lost: ${reason}`), { key: key.given });
  logger?.warn(loss.message);
  return loss;
}

/** The connections whose end has been logged, and those that are logged as their replacement. */
const loggedConnections = { warn: new WeakSet<Connection>(), info: new WeakSet<Connection>() };

/** One key's lock, from its first request until the server has confirmed its release. All times are those of `performance.now()`. */
export class Hold implements Listener {
  /** If the call asks for any of several keys, this is the first until one is granted. */
  key: LockKey;
  readonly owner: Owner;
  readonly name: string;
  /** Resolves when work can start. */
  readonly granted: Promise<void>;
  /** Resolves when the server has confirmed the release, or the hold has given up. */
  readonly finished: Promise<void>;
  readonly request: Request;
  readonly startedAt = performance.now();
  fence = 0;
  state: "waiting" | "held" | "ended" = "waiting";
  readonly #settings: HoldSettings;
  #loss: LockLostError | undefined;
  #wasGranted = false;
  /** More than one if the lock was entered again. The last one stays, so that it learns of a loss at the release. */
  readonly #observers = new Set<Observer>();
  /** The node renews a bound lock for the connection of this link. */
  readonly #home: Link;
  /** A renewal or release that hangs closes its connection, which must not cost other ephemeral locks theirs. */
  readonly #regular: Link;
  readonly #maxHold: MaxHold;
  #isDisconnected = false;
  readonly #grant: PromiseWithResolvers<void> = Promise.withResolvers();
  #wake: (() => void) | undefined;
  #outcome: Outcome | undefined;
  #lostOutcome: Outcome | undefined;
  #hasUnansweredRequest = false;
  /** The end of each hold that has passed the lock to this one, or has tried to. */
  readonly #predecessors: Promise<void>[] = [];
  #hasMissedTurn = false;
  #needsRenewal = false;
  /** The lease has begun no earlier than this. */
  #leaseStart = 0;
  #leaseMs = 0;
  #lossTimer: NodeJS.Timeout | undefined;

  constructor(settings: HoldSettings, observer: Observer) {
    this.#settings = settings;
    this.key = settings.key;
    this.owner = settings.owner;
    this.name = `${this.owner.name} ${settings.request.isAny ? ANY_KEY : this.key.stored}`;
    this.owner.add(this.key.stored);
    this.request = settings.request;
    // The release may have to name all of the keys, and must not end a nested lock.
    if (this.request.isAny) for (const key of this.request.keys) this.owner.retire(key.stored);
    this.#observers.add(observer);
    const { regular, ephemeral } = settings.commons;
    this.#regular = new Link(regular, this);
    this.#home = this.request.isEphemeral ? new Link(ephemeral, this) : this.#regular;
    this.#maxHold = new MaxHold(this.request.maxHoldMs, this.request.ttlMs);
    this.granted = this.#grant.promise;
    this.finished = this.#run();
  }

  /** Ends the wait, unless the lock is already granted. */
  cancel(reason: unknown): void {
    if (this.state !== "waiting") return;
    this.state = "ended";
    this.#hasMissedTurn = true;
    this.#grant.reject(reason);
    this.#wake?.();
  }

  join(observer: Observer): void {
    this.#observers.add(observer);
    if (this.#loss) observer.onLoss(this.#loss);
  }

  /** Begins to count the maximum hold time, unless an earlier observer has done so. */
  startMaxHold(): void {
    if (!this.#maxHold.isLimited) return;
    this.#maxHold.start(performance.now());
    this.#startLossTimer();
  }

  /** Asks the server whether the lock is still held. */
  renewAtOnce(): void {
    this.#needsRenewal = true;
    this.#wake?.();
  }

  /** The last observer gives up the lock. */
  async leave(observer: Observer): Promise<void> {
    if (!this.#observers.has(observer)) return;
    this.checkLease();
    if (this.#observers.size > 1) {
      this.#observers.delete(observer);
      return;
    }
    this.#hasMissedTurn ||= observer.wasCutShort();
    this.state = "ended";
    clearTimeout(this.#lossTimer);
    this.#wake?.();
    let timer: NodeJS.Timeout | undefined;
    await Promise.race([this.finished, new Promise((resolve) => (timer = setTimeout(resolve, RELEASE_PATIENCE_MS)))]);
    clearTimeout(timer);
  }

  /** Timers are late while the event loop is blocked, so whoever depends on the lease reads the clock. */
  checkLease(): void {
    if (this.state !== "held") return;
    if (performance.now() >= this.#maxHold.lostAt) this.lose("it has reached its maximum hold time");
    else if (this.#timeUntil(TRUSTED_PART) <= 0) this.lose("its lease could not be renewed in time");
  }

  lose(reason: string): LockLostError {
    if (!this.#loss) {
      this.#loss = reportLoss(this.key, reason, this.#settings.logger);
      for (const observer of [...this.#observers]) observer.onLoss(this.#loss);
      if (this.#is("held")) this.#wake?.();
    }
    return this.#loss;
  }

  onOutcome(outcome: Outcome): void {
    this.checkLease();
    if (outcome.event === "lost") this.#lostOutcome = outcome;
    else this.#outcome = outcome;
    this.#wake?.();
  }

  onDisconnect(): void {
    const failed = this.#home.connection?.failure ? this.#home.connection : this.#regular.connection;
    if (!this.#isDisconnected) this.#logOnce("warn", failed, failed?.failure?.message ?? "");
    if (this.#is("held")) this.#checkEphemeral(this.#home.connection);
    this.#isDisconnected = true;
    this.#wake?.();
  }

  async #run(): Promise<void> {
    try {
      if (await this.#acquire()) {
        this.#grant.resolve();
        await this.#keep();
      }
    } catch (error) {
      this.cancel(error);
    }
    // A transfer must not arrive after the release.
    if (this.#predecessors.length > 0) await Promise.all(this.#predecessors);
    const heir = this.#chooseHeir();
    const isPassedOn = heir && (await this.#passOn(heir));
    if (!isPassedOn && (this.fence !== 0 || this.#isFenceInDoubt())) await this.#release();
    if (this.#hasUnansweredRequest) this.owner.retire(this.key.stored);
    this.owner.remove(this.key.stored);
    this.#home.close();
    if (this.#regular !== this.#home) this.#regular.close();
  }

  /** Returns false after a cancellation. Asking again is safe, and keeps the position in the queue. */
  async #acquire(): Promise<boolean> {
    const { request, deadline } = this.#settings;
    while (this.#is("waiting")) {
      const askedAt = performance.now();
      try {
        const connection = await this.#connect(this.#home);
        const isGranted = this.#is("waiting") && (await this.#ask(connection));
        if (!this.#is("waiting")) break;
        if (isGranted) {
          if (this.#timeUntil(0.5) <= 0) throw new UnavailableError(`the lease of ${this.key.quoted} was half over when its grant arrived`);
          this.state = "held";
          this.#wasGranted = true;
          this.#startLossTimer();
          return true;
        }
        // A wait ends early if the server caps it, or does not queue.
        if (performance.now() >= deadline) throw new LockTimeoutError(`${this.#describeBusy()} within ${String(request.waitMs)} ms`);
        await this.#sleep(Math.min(askedAt + RETRY_MS, deadline) - performance.now());
      } catch (error) {
        if (!this.#mayAskAgain(error)) throw error;
        await this.#sleep(RETRY_MS);
      }
    }
    return false;
  }

  #describeBusy(): string {
    const { isAny, keys } = this.request;
    return isAny ? `none of the locks ${keys.map((key) => key.quoted).join(", ")} was free` : `the lock ${this.key.quoted} was not free`;
  }

  #mayAskAgain(error: unknown): boolean {
    const lateMs = performance.now() - this.#settings.deadline;
    if (error instanceof UnavailableError) return lateMs <= (this.#home.connection?.wasCut ? SILENCE_LIMIT_S * 1000 : RETRY_GRACE_MS);
    // The server has capped the wait during a freeze.
    return error instanceof LockError && error.code === "FROZEN" && lateMs < 0;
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
      const options = [...request.toLeaseOptions(this.#maxHold.timeLeftMs(sentAt)), ...request.options, ...wait];
      const command = request.isAny ? this.#nameAllKeys("LOCK.ACQUIREANY", ...options) : this.#nameKey("LOCK.ACQUIRE", ...options);
      const { number, leaseMs, key } = await this.#home.callForLease(command, false);
      if (number === null) return false;
      if (number !== 0) {
        this.#recordGrant(key, number);
        this.#startLease(sentAt, leaseMs);
        return true;
      }
      if (!(await this.#awaitGrant(connection, sentAt))) return false;
      if (this.#timeUntil(1) > Math.min(request.ttlMs, this.#maxHold.lengthMs) * 0.75 || !this.#is("waiting")) return true;
      // The lease may be nearly over, so work starts only on a new one.
      return (await this.#renew(this.#home)) || (await this.#ask(connection));
    } catch (error) {
      if (error instanceof UnavailableError) this.#hasUnansweredRequest = true;
      throw error;
    }
  }

  #nameKey(command: string, ...options: string[]): string[] {
    return [command, this.key.stored, this.owner.name, ...options];
  }

  #nameAllKeys(command: string, ...options: string[]): string[] {
    return [command, ...this.request.toKeyList(), this.owner.name, ...options];
  }

  #recordGrant(stored: string | undefined, fence: number): void {
    this.fence = fence;
    if (!this.request.isAny) return;
    this.owner.remove(this.key.stored);
    this.key = this.request.keys.find((key) => key.stored === stored) as LockKey;
    this.owner.add(this.key.stored);
  }

  async #awaitGrant(connection: Connection, sentAt: number): Promise<boolean> {
    const { localQueues } = this.#settings.commons;
    localQueues.join(this.key.stored, this);
    const outcome = await this.#awaitOutcome(connection).finally(() => localQueues.leave(this.key.stored, this));
    if (outcome.event === "failed") throw fromReply(outcome.reason ?? "ERR");
    // A request whose connection has closed can run late, and then replaces its repeat.
    if (outcome.event === "cancelled" && outcome.reason !== "replaced" && outcome.reason !== "off" && this.#is("waiting")) {
      throw new LockCancelledError(`the wait for ${this.key.quoted} was cancelled`);
    }
    if (outcome.event !== "granted") return false;
    this.#recordGrant(outcome.key, outcome.fence ?? 0);
    this.#startLease(Math.max(sentAt, outcome.polledAt), outcome.ttl ?? 0);
    return true;
  }

  async #awaitOutcome(connection: Connection): Promise<Outcome> {
    connection.expectOutcome(this);
    let isCancelSent = false;
    while (!this.#outcome) {
      if (connection.failure) throw new UnavailableError(connection.failure.message);
      if (this.#is("waiting") || isCancelSent) {
        await this.#sleep();
      } else {
        isCancelSent = true;
        await this.#home.call(this.#nameKey("LOCK.CANCEL")).catch(() => undefined);
      }
    }
    return this.#outcome;
  }

  /** Renews the lease until the hold ends. The node does that too for a bound lock, but only a reply tells this process that it is still held. */
  async #keep(): Promise<void> {
    const renewalPart = this.request.isLeadership ? LEADER_RENEWAL_PART : RENEWAL_PART;
    let hasFailed = false;
    while (this.#is("held") && !this.#loss) {
      const lost = this.#lostOutcome;
      if (lost && (lost.fence ?? this.fence) === this.fence) {
        this.lose(`the server reports '${lost.reason ?? ""}'`);
        break;
      }
      const dueInMs = Math.min(this.#timeUntil(renewalPart), this.#leaseStart + RENEWAL_INTERVAL_MAX_MS - performance.now());
      if (dueInMs > 0 && !this.#needsRenewal && !this.#home.connection?.failure && !hasFailed) {
        await this.#sleep(dueInMs);
        continue;
      }
      this.#needsRenewal = false;
      try {
        this.#checkEphemeral(this.#home.connection);
        await this.#connectForRenewal();
        if (!this.#is("held")) break;
        if (await this.#renew(this.#regular)) this.#startLossTimer();
        else this.lose("it has expired or was taken away");
        hasFailed = false;
      } catch (error) {
        if (!hasFailed) this.#settings.logger.warn(`the lock ${this.key.quoted} could not be renewed, which is tried again: ${describe(error)}`);
        hasFailed = true;
        if (this.#is("held")) await this.#sleep(RETRY_MS);
      }
    }
    await this.#awaitEnd();
  }

  async #connectForRenewal(): Promise<void> {
    const earlier = this.#home.connection;
    const connecting = this.#connect(this.#regular, true);
    if (this.request.isBound && this.#home.connection !== earlier) {
      this.#maxHold.leaveConnection();
      this.#startLossTimer();
    }
    await connecting;
  }

  async #awaitEnd(): Promise<void> {
    while (this.#is("held")) {
      const leftMs = this.#maxHold.endsAt - performance.now();
      if (leftMs > 0) await this.#sleep(Math.min(leftMs, DELAY_MAX_MS));
      else this.state = "ended";
    }
  }

  /** Starts a new lease, and moves a bound lock that is not ephemeral to the link's connection. Returns whether the lock is still held. */
  async #renew(link: Link): Promise<boolean> {
    const sentAt = performance.now();
    const { number, leaseMs } = await this.#sendRenewal(link);
    if (!number) return false;
    // The node's limit is moved and reported only on the lock's own connection. That is safe to use now that the upstream has answered.
    if (link !== this.#home && (this.#maxHold.isLimited || this.request.isLeadership)) return this.#renew(this.#home);
    this.#startLease(sentAt, leaseMs);
    return true;
  }

  async #sendRenewal(link: Link): Promise<LeaseReply> {
    const leftMs = this.#maxHold.timeLeftMs(performance.now());
    const fence = ["FENCE", String(this.fence)];
    const mayAbandon = this.#is("held") && link === this.#regular;
    try {
      return await (link === this.#home && this.request.isBound
        ? link.callForLease(this.#nameKey("LOCK.ACQUIRE", ...this.request.toLeaseOptions(leftMs), ...fence), mayAbandon)
        : link.callForLease(this.#nameKey("LOCK.EXTEND", this.request.toLeaseMs(leftMs), ...fence), mayAbandon));
    } catch (error) {
      if (showsData(error)) return { number: null, leaseMs: 0 };
      throw error;
    }
  }

  #startLease(sentAt: number, leaseMs: number): void {
    this.#leaseStart = sentAt;
    this.#leaseMs = leaseMs;
    this.#maxHold.confirm(sentAt);
  }

  /** Whether the owner may hold the lock under a fence that no reply has told. */
  #isFenceInDoubt(): boolean {
    return this.#hasUnansweredRequest || this.#predecessors.length > 0;
  }

  /** The later call that gets a grant which came too late, if the lock is overloaded. */
  #chooseHeir(): Hold | undefined {
    // An heir passes nothing on, or the lock might never return to the queue.
    if (!this.#hasMissedTurn || this.fence === 0 || this.#hasUnansweredRequest || this.#predecessors.length > 0) return undefined;
    return this.#settings.commons.localQueues.chooseHeir(this.key.stored, this, performance.now());
  }

  /** Returns whether the heir has the lock. */
  async #passOn(heir: Hold): Promise<boolean> {
    heir.#predecessors.push(this.finished);
    try {
      await this.#connect(this.#regular);
      return Boolean(await this.#regular.call(this.#nameKey("LOCK.TRANSFER", heir.owner.name, "FENCE", String(this.fence))));
    } catch {
      return false;
    }
  }

  /** Retries for one lease, after which the lock has expired unless a node renews it. */
  async #release(): Promise<void> {
    const { request, logger } = this.#settings;
    const giveUpAt = performance.now() + request.ttlMs;
    const ownConnection = this.#home.connection;
    let sentCount = 0;
    for (;;) {
      try {
        this.#checkEphemeral(ownConnection);
        await this.#connect(this.#regular);
        sentCount++;
        const reply = (await this.#regular.call(this.#nameRelease())) as number;
        if (reply < 1 && this.#wasGranted && sentCount === 1) this.lose("it was no longer held at its release");
        return;
      } catch (error) {
        this.#checkEphemeral(ownConnection);
        if (showsData(error)) {
          if (this.#wasGranted) this.lose("it was no longer held at its release");
          return;
        }
        // Giving up closes the connection, and an outage is no reason to cost its other ephemeral locks.
        const isConnected = request.isEphemeral && !ownConnection?.failure;
        if (!(error instanceof UnavailableError) || (performance.now() > giveUpAt && !isConnected)) {
          if (this.fence !== 0) logger.warn(`the lock ${this.key.quoted} could not be released, and is left to expire: ${describe(error)}`);
          // The node must not go on renewing the lock. The other holds move to a new connection.
          if (request.isBound && (isConnected || !request.isEphemeral)) this.#home.session.disconnect();
          this.#hasUnansweredRequest = true;
          return;
        }
        await this.#sleep(RETRY_MS);
      }
    }
  }

  #nameRelease(): string[] {
    if (!this.#isFenceInDoubt()) return this.#nameKey("LOCK.RELEASE", "FENCE", String(this.fence));
    return this.request.isAny ? this.#nameAllKeys("LOCK.RELEASEALL") : this.#nameKey("LOCK.RELEASE");
  }

  /** The end of the connection can show only at the release, if the event loop was blocked until then. */
  #checkEphemeral(connection: Connection | undefined): void {
    if (this.#settings.request.isEphemeral && this.#wasGranted && connection?.failure) {
      this.lose(`it is ephemeral, and ${connection.failure.message}`);
    }
  }

  /** Rejects with a `LockError` if this attempt fails. */
  async #connect(link: Link, isRenewal = false): Promise<Connection> {
    const connection = await link.connect(isRenewal);
    if (this.#isDisconnected) this.#logOnce("info", connection, "reconnected to Lockgate");
    this.#isDisconnected = false;
    return connection;
  }

  /** Logs what has happened to the connection, unless another of its holds has done so. */
  #logOnce(level: keyof Logger, connection: Connection | undefined, message: string): void {
    const logged = loggedConnections[level];
    if (!connection || logged.has(connection)) return;
    logged.add(connection);
    this.#settings.logger[level](message);
  }

  #startLossTimer(): void {
    clearTimeout(this.#lossTimer);
    this.checkLease();
    if (!this.#is("held") || this.#loss) return;
    const leftMs = Math.min(this.#timeUntil(TRUSTED_PART), this.#maxHold.lostAt - performance.now(), DELAY_MAX_MS);
    this.#lossTimer = setTimeout(() => this.#startLossTimer(), leftMs).unref();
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
