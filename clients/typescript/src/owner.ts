import { randomFillSync } from "node:crypto";
import { openSync, readSync } from "node:fs";
import { hostname } from "node:os";
import { startupSnapshot } from "node:v8";

const RANDOM_BYTES = 10;

/** The descriptor of the kernel's generator, or null if that cannot be used. */
let randomFile: number | null | undefined;

/** `node:crypto` keeps its generator in the process's memory, which a snapshot of the machine copies. So it only stands in for the kernel's. */
function drawRandomPart(): string {
  const bytes = Buffer.alloc(RANDOM_BYTES);
  try {
    // A start-up snapshot keeps no descriptor open.
    if (randomFile === undefined && !startupSnapshot.isBuildingSnapshot()) randomFile = openSync("/dev/urandom", "r");
    if (typeof randomFile === "number" && readSync(randomFile, bytes) === RANDOM_BYTES) return bytes.toString("hex");
  } catch {
    // Windows has no such file, and a sandbox can forbid it.
    randomFile = null;
  }
  return randomFillSync(bytes).toString("hex");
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
