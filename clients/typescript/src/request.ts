export type Priority = "low" | "normal" | "high" | "critical" | 0 | 1 | 2 | 3;

export interface LeadOptions {
  /** The lease in milliseconds, 30,000 by default. It is renewed while the lock is held, and bounds how long a crashed holder or a suspended leader keeps it. */
  ttl?: number | undefined;
  /** The longest time in milliseconds for which the lock is held. It then counts as lost, and ends a tenth of `ttl` later, even if this process hangs. */
  maxHold?: number | undefined;
  priority?: Priority | undefined;
  /** Frees the lock as soon as this process dies. It is then also lost whenever its connection ends, as when its node restarts. */
  ephemeral?: boolean | undefined;
  /** Ends the wait with the signal's reason. After the grant, it aborts the block's own signal. */
  signal?: AbortSignal | undefined;
}

export interface AnyOptions extends LeadOptions {
  /** The longest wait in milliseconds: 30,000 by default, 0 for a single try, or `Infinity`. */
  wait?: number | undefined;
  /** Text that `LOCK.INFO` and `LOCK.QUEUE` show. */
  meta?: string | undefined;
}

export interface LockOptions extends AnyOptions {
  /** Holds the lock beside other shared holders. */
  shared?: boolean | undefined;
  /** Makes it a counted lock with this many permits. */
  limit?: number | undefined;
  /** How many of the `limit` permits to take, 1 by default. */
  permits?: number | undefined;
  /** A version, such as a build number. The call throws a `LockSupersededError` when one with a higher version has asked for the lock. */
  supersede?: number | undefined;
}

/** One key, or several that are held together. */
export type Keys = string | readonly string[];

export interface LockKey {
  readonly given: string;
  /** The key on the server, with the prefix. */
  readonly stored: string;
  /** For messages, with control characters escaped. */
  readonly quoted: string;
}

const DEFAULT_WAIT_MS = 30_000;
const DEFAULT_TTL_MS = 30_000;
const NAMED_KEY_OPTIONS = ["shared", "limit", "permits", "supersede"] as const;
const LOCK_ONLY_OPTIONS = ["wait", ...NAMED_KEY_OPTIONS, "meta"] as const;

/** What a task asks for, in the server's terms. */
export class Request {
  readonly keys: readonly [LockKey, ...LockKey[]];
  readonly signal: AbortSignal | undefined;
  readonly isEphemeral: boolean;
  readonly waitMs: number;
  readonly ttlMs: number;
  readonly maxHoldMs: number;
  readonly isExclusive: boolean;
  readonly mode: string;
  readonly priority: Priority | undefined;
  /** A leadership lasts only while this process renews it. */
  isLeadership = false;
  /** The call asks for one of its keys, and not for all. */
  isAny = false;
  /** The options of `LOCK.ACQUIRE`, except for the wait and the lease. The server checks their values. */
  readonly options: string[];

  constructor(prefix: string, keys: Keys, options: LockOptions) {
    const [first, ...others] = (Array.isArray(keys) ? (keys as string[]) : [keys as string]).map((given) => toLockKey(prefix, given));
    if (!first) throw new TypeError("a lock needs at least one key");
    if (typeof options !== "object") throw new TypeError("the options of a lock are an object, such as { ttl: 5000 }");
    const { wait = DEFAULT_WAIT_MS, ttl = DEFAULT_TTL_MS, maxHold = Infinity, priority, shared, limit, permits, meta, supersede } = options;
    if (typeof wait !== "number" || !(wait >= 0)) throw new RangeError("wait must be at least 0 milliseconds");
    if (!Number.isFinite(ttl) || ttl <= 0) throw new RangeError("ttl must be a positive number of milliseconds");
    if (typeof maxHold !== "number" || !(maxHold > 0)) throw new RangeError("maxHold must be a positive number of milliseconds");
    this.maxHoldMs = maxHold;
    this.mode = `${String(Boolean(shared))} ${String(limit)} ${String(permits ?? 1)}`;
    this.keys = [first, ...others];
    this.signal = options.signal;
    this.isEphemeral = Boolean(options.ephemeral);
    this.waitMs = wait;
    this.ttlMs = Math.ceil(ttl);
    this.isExclusive = !shared && limit === undefined;
    this.priority = priority;
    this.options = shared ? ["SHARED"] : [];
    for (const [name, value] of [["PRIORITY", priority], ["LIMIT", limit], ["PERMITS", permits], ["META", meta], ["SUPERSEDE", supersede]] as const) {
      if (value !== undefined) this.options.push(name, String(value));
    }
  }

  static forCampaign(prefix: string, key: string, value: string, options: LeadOptions): Request {
    if (typeof key !== "string" || typeof value !== "string") throw new TypeError("lead() needs a key, and a string such as the leader's address");
    if (typeof options !== "object") throw new TypeError("the options of a leadership are an object, such as { signal }");
    const misplaced = LOCK_ONLY_OPTIONS.find((name) => (options as LockOptions)[name] !== undefined);
    if (misplaced) throw new TypeError(`a leadership has no option '${misplaced}'`);
    const request = new Request(prefix, key, { ...options, wait: Infinity, meta: value });
    request.options.push("STANDBY");
    request.isLeadership = true;
    return request;
  }

  static forAny(prefix: string, keys: Keys, options: AnyOptions): Request {
    const request = new Request(prefix, Array.isArray(keys) ? [...new Set<string>(keys)] : keys, options);
    const misplaced = NAMED_KEY_OPTIONS.find((name) => (options as LockOptions)[name] !== undefined);
    if (misplaced) throw new TypeError(`a call for any of several locks has no option '${misplaced}'`);
    request.isAny = true;
    return request;
  }

  /**
   * Whether the node renews the lock for a connection.
   * `KEEPALIVE` with `MAXHOLD` would not do for a leadership: a connection that the leader has left can stay open, and then ends the lock.
   */
  get isBound(): boolean {
    return this.isEphemeral || !this.isLeadership;
  }

  /** `leftMs` is what is left of the maximum hold time. */
  toLeaseMs(leftMs: number): string {
    return formatMs(Math.min(this.ttlMs, leftMs));
  }

  toLeaseOptions(leftMs: number): string[] {
    if (!this.isBound) return ["TTL", this.toLeaseMs(leftMs)];
    const limitMs = this.isLeadership ? Math.min(this.ttlMs, leftMs) : leftMs;
    return ["TTL", formatMs(this.ttlMs), this.isEphemeral ? "EPHEMERAL" : "KEEPALIVE", ...(limitMs < Infinity ? ["MAXHOLD", formatMs(limitMs)] : [])];
  }

  toKeyList(): string[] {
    return [String(this.keys.length), ...this.keys.map((key) => key.stored)];
  }

  /** Whether a hold of this request gives all that `other` asks for. */
  covers(other: Request): boolean {
    return this.isExclusive || this.mode === other.mode;
  }

  /** Each key once, in the order of its bytes, as in the Python package. For any of several keys, one hold asks for all of them. */
  sortedKeys(): readonly LockKey[] {
    if (this.keys.length === 1) return this.keys;
    if (this.isAny) return [this.keys[0]];
    const distinct = [...new Map(this.keys.map((key) => [key.stored, key])).values()];
    return distinct.sort((one, other) => Buffer.compare(Buffer.from(one.stored), Buffer.from(other.stored)));
  }
}

function formatMs(ms: number): string {
  return String(Math.min(Math.max(Math.ceil(ms), 1), Number.MAX_SAFE_INTEGER));
}

function toLockKey(prefix: string, given: string): LockKey {
  if (typeof given !== "string") throw new TypeError("the key of a lock is a string, or an array of strings");
  // Outcomes name the key as the server got it, which differs if it has a lone surrogate.
  const stored = (prefix + given).toWellFormed();
  return { given, stored, quoted: `'${JSON.stringify(stored).slice(1, -1)}'` };
}
