import type { Adapter, Transport } from "./clients.js";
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
  onOutcome(outcome: Outcome): void;
  onDisconnect(): void;
}

const POLL_WAIT_MS = 1000;
/** A poll is always under way, so a node that is silent for this long is frozen or cut off. */
const SILENCE_LIMIT_S = 4;

/** Converts a map of RESP2, which is a flat array. */
export function toMap(reply: unknown): Record<string, unknown> {
  const fields = reply as unknown[];
  const map: Record<string, unknown> = {};
  for (let at = 0; at < fields.length; at += 2) map[String(fields[at])] = fields[at + 1];
  return map;
}

/** One connection, from its handshake to its end. It polls for outcomes all the time. */
export class Connection {
  /** Why the connection has ended. */
  failure: LockError | undefined;
  /** Resolves after the handshake, or after its failure. */
  readonly settled: Promise<void>;
  /** Whether the node is known to have one upstream server, and so no quorum. */
  hasOneUpstream = false;
  readonly #listener: Listener;
  readonly #rejecters = new Set<(error: LockError) => void>();
  readonly #watchdog: NodeJS.Timeout;
  #transport: Transport | undefined;
  #keepsProcessAlive = true;
  /** Counted in ticks, so that a blocked event loop is not taken for a silent node. */
  #silentSeconds = 0;

  constructor(adapter: Adapter, listener: Listener) {
    this.#listener = listener;
    this.#watchdog = setInterval(() => {
      if (++this.#silentSeconds > SILENCE_LIMIT_S) this.close(new Error(`no reply for ${String(SILENCE_LIMIT_S)} s`));
    }, 1000);
    const close = (error: unknown) => this.close(error);
    this.settled = this.#untilClosed(this.#open(adapter)).then(() => void this.#poll().catch(close), close);
  }

  /** Rejects with a `LockError`. */
  async call(...command: string[]): Promise<unknown> {
    if (this.failure || !this.#transport) throw new UnavailableError(this.failure?.message);
    const reply = this.#transport.send(command).finally(() => (this.#silentSeconds = 0));
    return this.#untilClosed(reply);
  }

  keepProcessAlive(isWanted: boolean): void {
    this.#keepsProcessAlive = isWanted;
    if (this.failure) return;
    this.#transport?.keepProcessAlive(isWanted);
    if (isWanted) this.#watchdog.ref();
    else this.#watchdog.unref();
  }

  close(cause: unknown): void {
    if (this.failure) return;
    this.failure = fromClient(cause);
    clearInterval(this.#watchdog);
    for (const reject of this.#rejecters) reject(new UnavailableError(this.failure.message));
    this.#transport?.destroy();
    this.#listener.onDisconnect();
  }

  #untilClosed<T>(promise: Promise<T>): Promise<T> {
    return new Promise((resolve, reject) => {
      this.#rejecters.add(reject);
      void promise.then(resolve, (error: unknown) => reject(fromClient(error))).finally(() => this.#rejecters.delete(reject));
    });
  }

  async #open(adapter: Adapter): Promise<void> {
    const transport = await adapter.createTransport((error) => this.close(error));
    if (this.failure) return;
    this.#transport = transport;
    try {
      await transport.connect();
    } finally {
      // A socket that was still connecting can survive `close`.
      if (this.failure as LockError | undefined) transport.destroy();
    }
    this.keepProcessAlive(this.#keepsProcessAlive);
    await this.#checkServer();
    const health = await this.call("LOCK.HEALTH").catch(() => []);
    this.hasOneUpstream = (toMap(health).upstreams as unknown[] | undefined)?.length === 1;
  }

  async #checkServer(): Promise<void> {
    try {
      await this.call("LOCK.POLL");
    } catch (error) {
      if (!(error instanceof LockError && /^ERR unknown\b/i.test(error.message))) throw error;
      const isLockgate = await this.call("LOCK.HELP").then(Array.isArray, () => false);
      throw new UnsupportedServerError(
        isLockgate
          ? "this Lockgate is too old: the package needs version 0.3.0 or later"
          : "the server is not Lockgate: connect the client to a Lockgate node (port 7379 by default) in front of Redis",
      );
    }
  }

  async #poll(): Promise<never> {
    for (;;) {
      const polledAt = performance.now();
      for (const entry of (await this.call("LOCK.POLL", "WAIT", String(POLL_WAIT_MS))) as unknown[]) {
        this.#listener.onOutcome({ ...toMap(entry), polledAt } as Outcome);
      }
    }
  }
}
