// ES modules get the same classes as CommonJS, so that `instanceof` works and a client has one connection, however the package is loaded.
export * from "./index.js";
