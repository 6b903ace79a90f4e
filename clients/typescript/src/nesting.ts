// Which block waits for a call. Only such a block shares its owner with the call, because the server would otherwise find false deadlocks.
//
// A block's context passes to every task that it starts, awaited or not. V8's asynchronous stack trace has only the functions that await
// the caller, so each block runs in a function with a name of its own. Without such traces, a deadlock ends with its wait.

import { AsyncLocalStorage } from "node:async_hooks";
import type { Acquisition } from "./acquisition.js";

interface Block {
  readonly acquisition: Acquisition;
  readonly functionName: string;
}

const STACK_FRAMES_MAX = 500;
/** An async function that returns a promise is linked to it two microtasks later. */
const LINKING_MICROTASKS = 3;

/** The blocks in which the running task was started, outermost first. */
const enclosing = new AsyncLocalStorage<Block[]>();
let blockCount = 0;

function findEnclosing(): Block[] {
  return (enclosing.getStore() ?? []).filter((block) => block.acquisition.isHeld);
}

export function isInBlock(): boolean {
  return findEnclosing().length > 0;
}

export function runBlock<T>(acquisition: Acquisition, block: () => T | PromiseLike<T>): Promise<T> {
  const functionName = `lockgateBlock${String(++blockCount)}_`;
  const run = Object.defineProperty(async () => await block(), "name", { value: functionName });
  return enclosing.run([...findEnclosing(), { acquisition, functionName }], run);
}

/** The locks of the blocks that await the caller, outermost first. */
export async function findAwaitingBlocks(): Promise<Acquisition[]> {
  for (let count = 0; count < LINKING_MICROTASKS; count++) await Promise.resolve();
  const { stackTraceLimit } = Error;
  Reflect.set(Error, "stackTraceLimit", STACK_FRAMES_MAX);
  const error = new Error();
  Reflect.set(Error, "stackTraceLimit", stackTraceLimit);
  const stack = String(error.stack);
  return findEnclosing().flatMap((block) => (stack.includes(block.functionName) ? [block.acquisition] : []));
}
