// Which blocks wait for a call. The server finds a deadlock only if such a block shares its owner with the call, and finds false ones if
// any other block does.
//
// A block's context passes to every task that it starts, awaited or not. V8's asynchronous stack trace has only the functions that await
// the caller, so each block runs in a function with a name of its own. The trace follows native `await` and promise chains, but not the
// callbacks that a compiler puts in their place. Where a block could be missing for such a reason, it counts as waiting.

import { AsyncLocalStorage } from "node:async_hooks";
import type { Acquisition } from "./acquisition.js";

interface Block {
  readonly acquisition: Acquisition;
  readonly functionName: string;
  /** A compiler for a target before ES2017 turns an async function into a plain one. */
  readonly isNativeAsync: boolean;
}

const STACK_FRAMES_MAX = 500;
/** An async function that returns a promise is linked to it two microtasks later. */
const LINKING_MICROTASKS = 3;
const PROBE_NAME = "lockgateProbe_";
/** The frames of code that settles a promise by hand, as a compiled async function does. */
const UNTRACEABLE_FRAME = /^\s*at (new \w*Promise|Generator\.(next|throw))\b/m;

/** The blocks in which the running task was started, outermost first. */
const enclosing = new AsyncLocalStorage<Block[]>();
let blockCount = 0;

function findEnclosing(): Block[] {
  return (enclosing.getStore() ?? []).filter((block) => block.acquisition.isHeld);
}

/** Returns a function that awaits `run`, and has this name in a stack trace. */
function nameFrame<T>(name: string, run: () => T | PromiseLike<T>): () => Promise<T> {
  return Object.defineProperty(async () => await run(), "name", { value: name });
}

function captureStack(): string {
  const { stackTraceLimit } = Error;
  Reflect.set(Error, "stackTraceLimit", STACK_FRAMES_MAX);
  const error = new Error();
  Reflect.set(Error, "stackTraceLimit", stackTraceLimit);
  return String(error.stack);
}

async function captureLinkedStack(): Promise<string> {
  for (let count = 0; count < LINKING_MICROTASKS; count++) await Promise.resolve();
  return captureStack();
}

/** The stack has `PROBE_NAME` only if this runtime traces both `await` and promise chains. */
const captureAsyncStack = nameFrame(PROBE_NAME, () => captureLinkedStack().then(String));

/** The callbacks that `Promise.all` and the like pass to `then` are built in, and the trace follows them. */
function isProgramFunction(value: unknown): boolean {
  return typeof value === "function" && !Function.prototype.toString.call(value).includes("[native code]");
}

export function runBlock<A, T>(acquisition: Acquisition, block: (argument: A) => T | PromiseLike<T>, argument: A): Promise<T> {
  const functionName = `lockgateBlock${String(++blockCount)}_`;
  const isNativeAsync = Object.prototype.toString.call(block) === "[object AsyncFunction]";
  return enclosing.run([...findEnclosing(), { acquisition, functionName, isNativeAsync }], nameFrame(functionName, () => block(argument)));
}

/** The code that has made one call for a lock. */
export class Caller {
  readonly isInBlock = findEnclosing().length > 0;
  readonly #stackAtCall = this.isInBlock ? captureStack() : "";
  /** False for a call that the program only starts, perhaps with a `catch`. No block waits for that, whatever the runtime. */
  #isResultTaken = false;
  /** The program takes both the result and the error by callbacks, as a compiled `await` or a timeout helper does. */
  #awaitsWithCallbacks = false;
  /** Set while a call is being made, so that one which it passes on to another method has the same caller. */
  static #current: Caller | undefined;

  /** Makes the call, and notes what the program does with its promise. */
  static watch<T>(call: (caller: Caller) => Promise<T>): Promise<T> {
    if (Caller.#current) return call(Caller.#current);
    const caller = (Caller.#current = new Caller());
    try {
      return caller.isInBlock ? caller.#watchPromise(call(caller)) : call(caller);
    } finally {
      Caller.#current = undefined;
    }
  }

  /** A native `await` calls no `then`, but it reads the promise's `constructor`. So does `then` itself. */
  #watchPromise<T>(promise: Promise<T>): Promise<T> {
    const nativeThen = promise.then.bind(promise);
    const then: typeof nativeThen = (onResult, onError) => {
      const isResultTaken = this.#isResultTaken || typeof onResult === "function";
      const chained = nativeThen(onResult, onError);
      this.#isResultTaken = isResultTaken;
      this.#awaitsWithCallbacks ||= isProgramFunction(onResult) && typeof onError === "function";
      return this.#watchPromise(chained);
    };
    const { constructor } = promise;
    const onAwait = () => {
      this.#isResultTaken = true;
      return constructor;
    };
    Reflect.defineProperty(promise, "constructor", { get: onAwait, configurable: true });
    return Object.defineProperty(promise, "then", { value: then, configurable: true, writable: true });
  }

  /** The locks of the blocks that wait for the call or may do so, outermost first. The call itself has to await this. */
  async findWaitingBlocks(): Promise<Acquisition[]> {
    const stack = await captureAsyncStack();
    const isTraceable = stack.includes(PROBE_NAME) && !this.#awaitsWithCallbacks && !UNTRACEABLE_FRAME.test(this.#stackAtCall);
    const wouldShow = (block: Block) => isTraceable && (block.isNativeAsync || this.#stackAtCall.includes(block.functionName));
    const mayWait = (block: Block) => stack.includes(block.functionName) || (this.#isResultTaken && !wouldShow(block));
    return findEnclosing().flatMap((block) => (mayWait(block) ? [block.acquisition] : []));
  }
}
