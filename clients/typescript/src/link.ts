import { type Connection, type Listener, STALL_MS } from "./connection.js";
import { UnavailableError } from "./errors.js";
import type { Session } from "./session.js";

/** A blocked event loop sees a stall before it has read its socket, so it looks again this much later. */
const SECOND_LOOK_MS = 50;

export interface LeaseReply {
  /** The reply that the command has without `WITHTTL`. */
  readonly number: number | null;
  /** 0 if no lease has started. */
  readonly leaseMs: number;
  /** The key that `LOCK.ACQUIREANY` has got. */
  readonly key?: string | undefined;
}

/** The commands of one hold on one connection at a time. All reject with a `LockError`. */
export class Link {
  readonly session: Session;
  connection: Connection | undefined;
  readonly #listener: Listener;
  #wasAbandoned = false;
  /** Its last command that had none before it has got no reply, so its own master may be the one that hangs. */
  #isSlow = false;

  constructor(session: Session, listener: Listener) {
    this.session = session;
    this.#listener = listener;
    session.addHold();
  }

  close(): void {
    this.connection?.detach(this.#listener);
    this.session.removeHold();
  }

  async connect(isRenewal: boolean): Promise<Connection> {
    const patientUntil = performance.now() + STALL_MS;
    while (this.session.isBusy() && performance.now() < patientUntil) await this.session.awaitReply(patientUntil - performance.now());
    this.connection?.detach(this.#listener);
    const connection = this.session.chooseConnection(isRenewal ? undefined : this.connection, !isRenewal && !this.#isSlow);
    this.connection = connection;
    connection.attach(this.#listener);
    await connection.settled;
    if (connection.failure) throw connection.failure;
    return connection;
  }

  call(command: string[]): Promise<unknown> {
    return this.#send(command, false);
  }

  /** Sends an acquire or `LOCK.EXTEND`, and learns the lease in the same round trip, because the server may have capped it. */
  async callForLease(command: string[], mayAbandon: boolean): Promise<LeaseReply> {
    const reply = await this.#send([...command, "WITHTTL"], mayAbandon);
    if (!Array.isArray(reply)) return { number: reply as number | null, leaseMs: 0 };
    return { key: reply.at(-3) as string | undefined, number: reply.at(-2) as number, leaseMs: reply.at(-1) as number };
  }

  /** `mayAbandon` is for a command that does no harm if it runs late. Any other gets past one that hangs by closing the connection. */
  async #send(command: string[], mayAbandon: boolean): Promise<unknown> {
    const connection = this.connection as Connection;
    const isBehind = connection.hasCalls();
    const mayCut = isBehind && !(mayAbandon || this.#isSlow || this.session.isEphemeral);
    this.#isSlow ||= !isBehind;
    const reply = Promise.withResolvers<unknown>();
    connection.call(...command).then(reply.resolve, reply.reject);
    const abandon = () => {
      this.#wasAbandoned = true;
      reply.reject(new UnavailableError("its reply is overdue"));
    };
    let stopWatching: (() => void) | undefined;
    if (mayCut) stopWatching = watchForStall(connection, () => this.session.cut(connection));
    // A command that is slow by itself gets its time at the second attempt.
    else if (mayAbandon && (isBehind || !this.#wasAbandoned)) stopWatching = watchForStall(connection, abandon);
    try {
      const value = await reply.promise;
      this.#isSlow = this.#wasAbandoned = false;
      return value;
    } finally {
      stopWatching?.();
      this.session.onReply();
    }
  }
}

/** Returns the function that ends the watch. */
function watchForStall(connection: Connection, onStall: () => void): () => void {
  let timer: NodeJS.Timeout | undefined;
  const look = (wasStalled: boolean) => {
    const leftMs = Math.min(connection.stallsAt() - performance.now(), STALL_MS);
    if (leftMs <= 0 && wasStalled) onStall();
    else timer = setTimeout(look, leftMs > 0 ? leftMs : SECOND_LOOK_MS, leftMs <= 0).unref();
  };
  look(false);
  return () => clearTimeout(timer);
}
