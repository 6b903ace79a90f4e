import { type Adapter, type Argument, toBuffer } from "./clients.js";
import { describe } from "./errors.js";

/** Puts the client's key prefix before the keys of a command. The clients do not do that inside `LOCK.GUARD`, so the server is asked for them. */
export async function prefixKeys(adapter: Adapter, command: Argument[]): Promise<Argument[]> {
  if (adapter.keyPrefix === "" || command.length === 1) return command;
  const keys = await findKeys(adapter, command);
  let isKey = command.map((arg, at) => at > 0 && keys.includes(toText(arg)));
  if (isKey.filter(Boolean).length > keys.length) {
    // A value equals a key, so the candidates are replaced by their positions.
    const markers = command.map((arg, at) => (isKey[at] ? `key at ${String(at)}` : arg));
    const marked = await findKeys(adapter, markers);
    isKey = markers.map((marker, at) => isKey[at] === true && marked.includes(toText(marker)));
  }
  const prefix = Buffer.from(adapter.keyPrefix);
  return command.map((arg, at) => (isKey[at] ? Buffer.concat([prefix, toBytes(arg)]) : arg));
}

async function findKeys(adapter: Adapter, command: Argument[]): Promise<string[]> {
  try {
    return ((await adapter.call(["COMMAND", "GETKEYS", ...command])) as Argument[]).map(toText);
  } catch (error) {
    if (describe(error).includes("no key arguments")) return [];
    throw error;
  }
}

function toBytes(arg: Argument): Buffer {
  return typeof arg === "object" ? toBuffer(arg) : Buffer.from(String(arg));
}

function toText(arg: Argument): string {
  return toBytes(arg).toString();
}
