import type { Adapter } from "./clients.js";
import { Connection } from "./connection.js";

/** The pause between attempts to connect, or to repeat a command that could not be served. */
export const RETRY_MS = 100;
const CONNECTIONS_MAX = 64;
/** The commands for a master that hangs can occupy all of those. */
const URGENT_CONNECTIONS_MAX = 128;
/** An ephemeral request waits behind no other, because its connection cannot be cut. With this many under way, further ones take turns. */
const EPHEMERAL_REQUESTS_MAX = 8;
/** For this long after a stall, each command gets a connection on which no other is unanswered. */
const ISOLATION_MS = 6000;

/** The connections of one client's holds. All share one, which opens on demand. There are more only while replies are overdue, or for ephemeral holds. */
export class Session {
  /** Its connections have locks that end with them. */
  readonly isEphemeral: boolean;
  readonly #adapter: Adapter;
  readonly #connections = new Set<Connection>();
  /** Wakes the holds that wait while it is busy, oldest first. */
  readonly #queue = new Set<() => void>();
  /** A random start spreads processes over the nodes. */
  #turn = Math.floor(Math.random() * 1000);
  #isolatesUntil = 0;
  #lastFailed: Connection | undefined;
  #holdCount = 0;
  #closesWhenIdle = false;

  constructor(adapter: Adapter, isEphemeral = false) {
    this.isEphemeral = isEphemeral;
    this.#adapter = adapter;
  }

  isBusy(): boolean {
    const connections = this.#connections;
    return this.isEphemeral && connections.size >= EPHEMERAL_REQUESTS_MAX && [...connections].every((connection) => connection.countLoad() > 0);
  }

  /** Each reply ends one such wait. */
  awaitReply(timeoutMs: number): Promise<void> {
    return new Promise((resolve) => {
      const wake = () => {
        clearTimeout(timer);
        this.#queue.delete(wake);
        resolve();
      };
      const timer = setTimeout(wake, timeoutMs).unref();
      this.#queue.add(wake);
    });
  }

  onReply(): void {
    const [wake] = this.#queue;
    wake?.();
  }

  /** It may not be ready yet, or have just failed. `preferred` is taken if it is as good as any. */
  chooseConnection(preferred: Connection | undefined, isUrgent: boolean): Connection {
    const now = performance.now();
    const all = [...this.#connections];
    const flowing = all.filter((connection) => now < connection.stallsAt());
    if (flowing.length < all.length) this.#isolatesUntil = now + ISOLATION_MS;
    const isIsolated = this.isEphemeral || now < this.#isolatesUntil;
    const suitable = flowing.filter((connection) => !isIsolated || connection.countLoad() === 0);
    if (suitable[0]) return preferred && suitable.includes(preferred) ? preferred : suitable[0];
    if (all.length >= (isUrgent ? URGENT_CONNECTIONS_MAX : CONNECTIONS_MAX)) {
      return (flowing.length > 0 ? flowing : all).reduce((best, other) => (other.countLoad() < best.countLoad() ? other : best));
    }
    if (this.#lastFailed && now < this.#lastFailed.openedAt + RETRY_MS) return this.#lastFailed;
    return this.#open();
  }

  /** Closes a connection that has stalled. Its holds repeat their commands, each on a connection of its own. */
  cut(connection: Connection): void {
    this.#isolatesUntil = performance.now() + ISOLATION_MS;
    connection.wasCut = true;
    connection.close(new Error("a reply is overdue, and holds up others"));
  }

  addHold(): void {
    this.#holdCount++;
  }

  removeHold(): void {
    this.#holdCount--;
    this.#closeIfIdle();
  }

  disconnect(): void {
    for (const connection of [...this.#connections]) connection.close();
  }

  /** Closes the connections as soon as they have no hold. */
  close(): void {
    this.#closesWhenIdle = true;
    this.#closeIfIdle();
  }

  #open(): Connection {
    const isReplacement = this.#lastFailed !== undefined || this.#connections.size > 0;
    const connection: Connection = new Connection(
      (onEnd) => this.#adapter.createTransport(onEnd, this.#turn++, isReplacement),
      () => {
        this.#connections.delete(connection);
        this.#lastFailed = connection.listeners.size > 0 ? connection : undefined;
      },
    );
    this.#connections.add(connection);
    return connection;
  }

  #closeIfIdle(): void {
    if (this.#holdCount > 0 || !this.#closesWhenIdle) return;
    this.#closesWhenIdle = false;
    this.disconnect();
  }
}

/** Ephemeral holds end with their connection, so nothing else may give a reason to close it. */
export interface Sessions {
  readonly regular: Session;
  readonly ephemeral: Session;
}
