// The spans of a call, if the program has set up OpenTelemetry. The package never loads that itself.

import { describe, LockTimeoutError } from "./errors.js";
import type { Request } from "./request.js";

type Attributes = Record<string, string | number>;

interface Span {
  setAttribute(name: string, value: string | number): unknown;
  setStatus(status: { code: number; message: string }): unknown;
  end(): void;
}

interface Tracer {
  startSpan(name: string, options: { attributes: Attributes }): Span;
}

interface Registry {
  trace?: { getTracer(name: string): Tracer };
}

/** Every copy of `@opentelemetry/api` 1 finds the program's provider here, wherever it is installed or bundled. */
const REGISTRY = Symbol.for("opentelemetry.js.api.1");
const STATUS_ERROR = 2;

/** `lock.wait` and then `lock.hold`, below the caller's span. */
export class Trace {
  readonly #tracer: Tracer;
  readonly #request: Request;
  #span: Span | undefined;

  private constructor(tracer: Tracer, request: Request) {
    this.#tracer = tracer;
    this.#request = request;
    this.#span = this.#startSpan("lock.wait", {});
  }

  static start(request: Request): Trace | undefined {
    const provider = (Reflect.get(globalThis, REGISTRY) as Registry | undefined)?.trace;
    return provider && new Trace(provider.getTracer("lockgate"), request);
  }

  startHold(key: string, fence: number): void {
    this.#span?.setAttribute("lock.fence", fence);
    this.#span?.end();
    this.#span = this.#startSpan("lock.hold", { "lock.key": key, "lock.fence": fence });
  }

  /** `error` is why the wait has failed, or the loss. */
  end(error: unknown): void {
    const isMissedTry = this.#request.waitMs === 0 && error instanceof LockTimeoutError;
    if (error !== undefined && !isMissedTry) {
      this.#span?.setAttribute("error.type", error instanceof Error ? error.name : "_OTHER");
      this.#span?.setStatus({ code: STATUS_ERROR, message: describe(error) });
    }
    this.#span?.end();
    this.#span = undefined;
  }

  #startSpan(name: string, attributes: Attributes): Span {
    return this.#tracer.startSpan(name, { attributes: { "lock.key": this.#request.keys[0].stored, ...attributes } });
  }
}
