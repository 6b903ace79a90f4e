import type { Adapter } from "./clients.js";
import { Connection, type Listener } from "./connection.js";

/** The pause between attempts to connect, or to repeat a command that could not be served. */
export const RETRY_MS = 100;
const IDLE_MS = 10_000;

/** Shares one connection among all holds: opens it on demand, replaces it when it ends, and closes it when it is idle. */
export class Session {
  readonly #adapter: Adapter;
  readonly #listeners = new Map<string, Listener>();
  #connection: Connection | undefined;
  #openedAt = 0;
  #idleTimer: NodeJS.Timeout | undefined;
  isClosing = false;

  constructor(adapter: Adapter) {
    this.#adapter = adapter;
  }

  /** Rejects with a `LockError` if this attempt fails. */
  async connect(): Promise<Connection> {
    if (!this.#connection || (this.#connection.failure && performance.now() - this.#openedAt >= RETRY_MS)) {
      this.#openedAt = performance.now();
      this.#connection = new Connection(this.#adapter, {
        onOutcome: (outcome) => this.#listeners.get(`${outcome.owner} ${outcome.key}`)?.onOutcome(outcome),
        onDisconnect: () => this.#listeners.forEach((listener) => listener.onDisconnect()),
      });
    }
    const connection = this.#connection;
    await connection.settled;
    if (connection.failure) throw connection.failure;
    return connection;
  }

  add(key: string, owner: string, listener: Listener): void {
    clearTimeout(this.#idleTimer);
    if (this.#listeners.size === 0) this.#connection?.keepProcessAlive(true);
    this.#listeners.set(`${owner} ${key}`, listener);
  }

  remove(key: string, owner: string): void {
    this.#listeners.delete(`${owner} ${key}`);
    this.#closeIfIdle();
  }

  disconnect(): void {
    this.#connection?.close(new Error("it was closed"));
  }

  /** Closes the connection as soon as the last hold has ended. */
  close(): void {
    this.isClosing = true;
    this.#closeIfIdle();
  }

  #closeIfIdle(): void {
    if (this.#listeners.size > 0) return;
    this.#connection?.keepProcessAlive(false);
    if (this.isClosing) this.disconnect();
    else this.#idleTimer = setTimeout(() => this.disconnect(), IDLE_MS).unref();
  }
}
