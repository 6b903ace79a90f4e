import { randomBytes } from "node:crypto";
import { closeSync, openSync, readSync } from "node:fs";
import { hostname } from "node:os";

const RANDOM_BYTES = 10;

/** `node:crypto` keeps its generator in the process's memory, which a snapshot of the machine copies. So it only stands in for the kernel's. */
function drawRandomPart(): string {
  try {
    const bytes = Buffer.alloc(RANDOM_BYTES);
    const file = openSync("/dev/urandom", "r");
    try {
      if (readSync(file, bytes) === RANDOM_BYTES) return bytes.toString("hex");
    } finally {
      closeSync(file);
    }
  } catch {
    // Windows has no such file, and a sandbox can forbid it.
  }
  return randomBytes(RANDOM_BYTES).toString("hex");
}

/**
 * An owner name and its holds, outermost first.
 *
 * The server takes an owner for one actor, and its calls on one key for repeats. A nested lock therefore shares the name only if it extends the
 * chain with a new key. Tasks that run side by side get names of their own, so they exclude each other and cause no false deadlock.
 */
export class Owner {
  readonly name: string;
  #keys: string[] = [];
  readonly #retiredKeys = new Set<string>();

  constructor(programName: string) {
    // Nothing of it is kept for the next owner, because a memory snapshot would copy that.
    this.name = `${programName && `${programName}:`}${hostname()}:${String(process.pid)}:${drawRandomPart()}`.toWellFormed();
  }

  canTake(key: string): boolean {
    return !this.#keys.includes(key) && !this.#retiredKeys.has(key);
  }

  canNest(outerKey: string, key: string): boolean {
    return this.#keys.at(-1) === outerKey && this.canTake(key);
  }

  add(key: string): void {
    this.#keys.push(key);
  }

  remove(key: string): void {
    this.#keys = this.#keys.filter((other) => other !== key);
  }

  /** Ends the sharing for a key, because a command with this name got no reply and could still affect a later call. */
  retire(key: string): void {
    this.#retiredKeys.add(key);
  }
}
