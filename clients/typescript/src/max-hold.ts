/** After the loss is reported, the work gets this part of its `ttl` to stop, as after any other loss. */
const GRACE_PART = 0.1;

/** When a hold with a maximum hold time ends. The node is told with each request and renewal, so that it ends even if this process hangs. */
export class MaxHold {
  readonly lengthMs: number;
  readonly isLimited: boolean;
  /** When the lock is released. It never moves to a later time. */
  endsAt = Infinity;
  readonly #graceMs: number;
  /** The node ends the lock no earlier than this. */
  #nodeEndsAt = Infinity;

  constructor(maxHoldMs: number, ttlMs: number) {
    this.#graceMs = ttlMs * GRACE_PART;
    this.lengthMs = maxHoldMs + this.#graceMs;
    this.isLimited = maxHoldMs < Infinity;
  }

  get lostAt(): number {
    return this.endsAt - this.#graceMs;
  }

  start(now: number): void {
    this.endsAt = this.#endAsOf(now);
  }

  timeLeftMs(now: number): number {
    return this.#endAsOf(now) - now;
  }

  confirm(leaseStart: number): void {
    this.#nodeEndsAt = this.#endAsOf(leaseStart);
  }

  /** That connection may stay open, and its node then ends the lock at the time that it knows. */
  leaveConnection(): void {
    this.endsAt = Math.min(this.endsAt, this.#nodeEndsAt);
  }

  /** The count has not begun while the call waits for this key or a later one. */
  #endAsOf(now: number): number {
    return Math.min(this.endsAt, now + this.lengthMs);
  }
}
