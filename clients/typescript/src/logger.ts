import { debuglog } from "node:util";

/** `console`, and the loggers of pino and winston, have this form. */
export interface Logger {
  info(message: string): void;
  warn(message: string): void;
}

const debug = debuglog("lockgate");

/** Without a logger, the messages show under `NODE_DEBUG=lockgate`. A logger that throws must not stop a renewal. */
export function adaptLogger(logger: Logger | undefined): Logger {
  const write = (level: keyof Logger) => (message: string) => {
    try {
      if (logger) logger[level](`lockgate: ${message}`);
      else debug("%s", message);
    } catch (error) {
      debug("the logger has failed: %o", error);
    }
  };
  return { info: write("info"), warn: write("warn") };
}
