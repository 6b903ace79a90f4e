export type Priority = "low" | "normal" | "high" | "critical" | 0 | 1 | 2 | 3;

export interface LockOptions {
  /** The longest wait in milliseconds: 30,000 by default, 0 for a single try, or `Infinity`. */
  wait?: number | undefined;
  /** The lease in milliseconds, 30,000 by default. It is renewed while the block runs, and bounds how long a crashed holder keeps the lock. */
  ttl?: number | undefined;
  priority?: Priority | undefined;
  /** Holds the lock beside other shared holders. */
  shared?: boolean | undefined;
  /** Makes it a counted lock with this many permits. */
  limit?: number | undefined;
  /** How many of the `limit` permits to take, 1 by default. */
  permits?: number | undefined;
  /** Text that `LOCK.INFO` and `LOCK.QUEUE` show. */
  meta?: string | undefined;
  /** Ends the wait with the signal's reason. After the grant, it aborts the block's own signal. */
  signal?: AbortSignal | undefined;
}

const DEFAULT_WAIT_MS = 30_000;
const DEFAULT_TTL_MS = 30_000;

/** What a task asks for, in the server's terms. */
export class Request {
  readonly key: string;
  readonly waitMs: number;
  readonly ttlMs: number;
  readonly isExclusive: boolean;
  /** The options of `LOCK.ACQUIRE`, except for the wait. The server checks their values. */
  readonly options: string[];

  constructor(key: string, options: LockOptions) {
    const { wait = DEFAULT_WAIT_MS, ttl = DEFAULT_TTL_MS, priority, shared, limit, permits, meta } = options;
    if (typeof wait !== "number" || !(wait >= 0)) throw new RangeError("wait must be at least 0 milliseconds");
    if (!Number.isFinite(ttl) || ttl <= 0) throw new RangeError("ttl must be a positive number of milliseconds");
    // Outcomes name the key as the server got it, which differs if it has a lone surrogate.
    this.key = Buffer.from(key).toString();
    this.waitMs = wait;
    this.ttlMs = Math.ceil(ttl);
    this.isExclusive = !shared && limit === undefined;
    const values = { TTL: this.ttlMs, PRIORITY: priority, LIMIT: limit, PERMITS: permits, META: meta };
    this.options = Object.entries(values).flatMap(([name, value]) => (value === undefined ? [] : [name, String(value)]));
    this.options.push("KEEPALIVE", ...(shared ? ["SHARED"] : []));
  }
}
