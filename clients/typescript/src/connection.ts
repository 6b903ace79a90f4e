import type { Transport } from "./clients.js";
import { fromClient, LockError, UnavailableError, UnsupportedServerError } from "./errors.js";

/** An entry of a `LOCK.POLL` reply. */
export interface Outcome {
  event: "granted" | "timeout" | "cancelled" | "failed" | "lost";
  key: string;
  owner: string;
  fence: number | null;
  ttl: number | null;
  reason: string | null;
  /** When the poll was sent. The outcome was delivered after that. */
  polledAt: number;
}

export interface Listener {
  /** Its owner and its key, with a space between them. */
  readonly name: string;
  onOutcome(outcome: Outcome): void;
  onDisconnect(): void;
}

/** The key in the name of a listener that waits for any of several locks. No lock can have it. */
export const ANY_KEY = "lockgate:any";
/** Replies come in order, so a command for a master that hangs delays all later ones. After this long, others use another connection. */
export const STALL_MS = 300;
const POLL_WAIT_MS = 1000;
/** Each command ends the poll. While no call waits for an outcome, the next poll follows this much later, so that a short hold costs none. */
const POLL_PAUSE_MS = 20;
/** A poll is always under way, so a node that is silent for this long is frozen or cut off. */
export const SILENCE_LIMIT_S = 4;
const IDLE_LIMIT_S = 10;
/** A program that makes a client for each request would otherwise keep a connection for each. */
const IDLE_CONNECTIONS_MAX = 8;

/** The connections without a listener, oldest first. */
const idleConnections = new Set<Connection>();

/** Converts a map of RESP2, which is a flat array. */
export function toMap(reply: unknown): Record<string, unknown> {
  const fields = reply as unknown[];
  const map: Record<string, unknown> = {};
  for (let at = 0; at < fields.length; at += 2) map[String(fields[at])] = fields[at + 1];
  return map;
}

/** One connection, from its handshake to its end. It polls for outcomes all the time, and does not keep the process alive. */
export class Connection {
  /** Why the connection has ended. */
  failure: LockError | undefined;
  /** It was closed to free the commands behind one that hangs. */
  wasCut = false;
  /** Resolves after the handshake, or after its failure. */
  readonly settled: Promise<void>;
  readonly openedAt = performance.now();
  readonly listeners = new Map<string, Listener>();
  readonly #onClose: () => void;
  readonly #rejecters = new Set<(error: LockError) => void>();
  readonly #ticker = setInterval(() => this.#onTick(), 1000).unref();
  readonly #waiters = new Set<Listener>();
  #endPollPause: (() => void) | undefined;
  #transport: Transport | undefined;
  /** The calls without a reply, except for the poll. */
  #callCount = 0;
  /** A hold has chosen the connection, and is about to send a command. */
  #isClaimed = false;
  #quietSince = 0;
  /** Counted in ticks, so that a blocked event loop is not taken for a silent node. */
  #silentSeconds = 0;
  #idleSeconds = 0;

  constructor(createTransport: (onEnd: (error: unknown) => void) => Promise<Transport>, onClose: () => void) {
    this.#onClose = onClose;
    const close = (error: unknown) => this.close(error);
    this.settled = this.#untilClosed(this.#open(createTransport(close))).then(() => void this.#poll().catch(close), close);
  }

  attach(listener: Listener): void {
    this.listeners.set(listener.name, listener);
    this.#isClaimed = true;
    this.#idleSeconds = 0;
    idleConnections.delete(this);
  }

  detach(listener: Listener): void {
    this.listeners.delete(listener.name);
    this.#waiters.delete(listener);
    this.#isClaimed = false;
    if (this.listeners.size > 0 || this.failure) return;
    const [oldest] = idleConnections.add(this);
    if (idleConnections.size > IDLE_CONNECTIONS_MAX) oldest?.close();
  }

  /** Polls without pauses for as long as `listener` is attached. */
  expectOutcome(listener: Listener): void {
    this.#waiters.add(listener);
    this.#endPollPause?.();
  }

  /** Rejects with a `LockError`. */
  async call(...command: string[]): Promise<unknown> {
    this.#isClaimed = false;
    if (this.#callCount++ === 0) this.#quietSince = performance.now();
    try {
      return await this.#send(command);
    } finally {
      this.#callCount--;
    }
  }

  hasCalls(): boolean {
    return this.#callCount > 0;
  }

  /** How many commands a new one would have to wait for. */
  countLoad(): number {
    return this.#callCount + Number(this.#isClaimed);
  }

  stallsAt(): number {
    return this.#callCount > 0 ? this.#quietSince + STALL_MS : Infinity;
  }

  close(cause: unknown = new Error("it was closed")): void {
    if (this.failure) return;
    this.failure = fromClient(cause);
    clearInterval(this.#ticker);
    idleConnections.delete(this);
    for (const reject of this.#rejecters) reject(new UnavailableError(this.failure.message));
    this.#transport?.destroy();
    this.#onClose();
    for (const listener of this.listeners.values()) listener.onDisconnect();
  }

  #onTick(): void {
    if (++this.#silentSeconds > SILENCE_LIMIT_S) this.close(new Error(`no reply for ${String(SILENCE_LIMIT_S)} s`));
    else if (this.listeners.size === 0 && ++this.#idleSeconds >= IDLE_LIMIT_S) this.close();
  }

  async #send(command: string[]): Promise<unknown> {
    if (this.failure || !this.#transport) throw new UnavailableError(this.failure?.message);
    const reply = this.#transport.send(command).finally(() => {
      this.#silentSeconds = 0;
      this.#quietSince = performance.now();
    });
    return this.#untilClosed(reply);
  }

  #untilClosed<T>(promise: Promise<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      this.#rejecters.add(reject);
      void promise.then(resolve, (error: unknown) => reject(fromClient(error))).finally(() => this.#rejecters.delete(reject));
    });
  }

  async #open(created: Promise<Transport>): Promise<void> {
    const transport = await created;
    if (this.failure) return;
    this.#transport = transport;
    try {
      await transport.connect();
    } finally {
      // A socket that was still connecting can survive `close`.
      if (this.failure as LockError | undefined) transport.destroy();
    }
    await this.#checkServer();
  }

  async #checkServer(): Promise<void> {
    try {
      await this.#send(["LOCK.POLL"]);
    } catch (error) {
      if (!(error instanceof LockError && /^ERR unknown\b/i.test(error.message))) throw error;
      throw new UnsupportedServerError(
        "the server is not Lockgate: connect the client to a Lockgate node (port 7379 by default) in front of Redis",
      );
    }
  }

  async #poll(): Promise<never> {
    for (;;) {
      const polledAt = performance.now();
      for (const entry of (await this.#send(["LOCK.POLL", "WAIT", String(POLL_WAIT_MS)])) as unknown[]) {
        const outcome = { ...toMap(entry), polledAt } as Outcome;
        (this.listeners.get(`${outcome.owner} ${outcome.key}`) ?? this.listeners.get(`${outcome.owner} ${ANY_KEY}`))?.onOutcome(outcome);
      }
      if (this.#waiters.size === 0) await this.#pausePolls();
    }
  }

  async #pausePolls(): Promise<void> {
    let timer: NodeJS.Timeout | undefined;
    await new Promise<void>((resolve) => {
      this.#endPollPause = resolve;
      timer = setTimeout(resolve, POLL_PAUSE_MS).unref();
    });
    clearTimeout(timer);
  }
}
