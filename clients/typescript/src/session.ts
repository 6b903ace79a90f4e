import type { Adapter } from "./clients.js";
import { Connection, type Upstream } from "./connection.js";

/** The pause between attempts to connect, or to repeat a command that could not be served. */
export const RETRY_MS = 100;
const CONNECTIONS_MAX = 32;

/** The connections of one client's holds. All share one, which opens on demand. There are more only while replies are overdue. */
export class Session {
  readonly upstream: Upstream = {};
  readonly #adapter: Adapter;
  readonly #connections = new Set<Connection>();
  readonly #reserved = new WeakSet<Connection>();
  #lastFailed: Connection | undefined;
  #holdCount = 0;
  #closesWhenIdle = false;

  constructor(adapter: Adapter) {
    this.#adapter = adapter;
  }

  /** With `isIsolated`, one that no other hold uses. It may not be ready yet, or have just failed. */
  chooseConnection(isIsolated: boolean): Connection {
    const now = performance.now();
    const isFull = this.#connections.size >= CONNECTIONS_MAX;
    for (const connection of this.#connections) {
      const isReserved = this.#reserved.has(connection);
      const isSuitable = isFull || (isIsolated ? isReserved && connection.listeners.size === 0 : !isReserved);
      if (isSuitable && now < connection.stallsAt()) return connection;
    }
    const [oldest] = this.#connections;
    if (oldest && isFull) return oldest;
    if (this.#lastFailed && now < this.#lastFailed.openedAt + RETRY_MS) return this.#lastFailed;
    const connection = this.#open();
    if (isIsolated) this.#reserved.add(connection);
    return connection;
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
      (onEnd) => this.#adapter.createTransport(onEnd, isReplacement),
      () => {
        this.#connections.delete(connection);
        this.#lastFailed = connection.listeners.size > 0 ? connection : undefined;
      },
      this.upstream,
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
