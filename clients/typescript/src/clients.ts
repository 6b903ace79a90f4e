// The differences between ioredis and node-redis, and between their plain, Sentinel and cluster clients. Neither library is imported.

import { setTimeout as sleep } from "node:timers/promises";
import { toMap } from "./connection.js";
import { Database } from "./database.js";
import { LockError } from "./errors.js";

export type Argument = string | number | Uint8Array;

/** A client of ioredis (`Redis`, `Cluster`) or node-redis (`createClient`, `createClientPool`, `createSentinel`, `createCluster`). */
export interface Client {
  sendCommand(...args: never[]): unknown;
}

/** One RESP2 connection with the user's address, database, credentials and TLS. It never reconnects, resends or times out by itself, and keeps no process alive. */
export interface Transport {
  connect(): Promise<unknown>;
  send(command: string[]): Promise<unknown>;
  destroy(): void;
}

export interface Adapter {
  readonly keyPrefix: string;
  readonly database: Database;
  /** Runs a command on the user's own client, without its key prefix. */
  call(command: Argument[]): Promise<unknown>;
  /** Successive turns go to different nodes, if the client knows several. `isReplacement` says that the last one has failed or is slow. */
  createTransport(onEnd: (error: unknown) => void, turn: number, isReplacement: boolean): Promise<Transport>;
}

interface Ioredis {
  isCluster: boolean;
  options: { keyPrefix?: string; db?: number; sentinels?: unknown; enableAutoPipelining?: boolean };
  condition?: { select: number } | null;
  /** During a reconnect, this has the database that the client will select again. */
  prevCondition?: { select: number } | null;
  connector?: { sentinelIterator?: { sentinels: unknown } };
  stream?: { unref(): void; destroy(): void };
  call(...command: Argument[]): Promise<unknown>;
  pipeline(): { call(...command: Argument[]): { exec(): Promise<[[Error | null, unknown]]> } };
  nodes(role: "master"): Ioredis[];
  duplicate(overrides: object): Ioredis;
  on(event: string, listener: (error?: unknown) => void): void;
  connect(): Promise<unknown>;
  disconnect(): void;
}

interface NodeRedis {
  _keyPrefix?: string | Buffer;
  options?: { socket?: { host?: string; port?: number }; database?: number; legacyMode?: boolean };
  masters?: unknown[];
  getMasterNode?: unknown;
  destroy?: () => void;
  sendCommand(...args: unknown[]): Promise<unknown>;
  nodeClient(node: unknown): Promise<NodeRedis>;
  execute?: (use: (client: NodeRedis) => NodeRedis) => Promise<NodeRedis>;
  _execute(isReadonly: boolean, use: (client: NodeRedis) => NodeRedis): Promise<NodeRedis>;
  duplicate(overrides: object): NodeRedis;
  on(event: string, listener: (error?: unknown) => void): void;
  connect(): Promise<unknown>;
  disconnect(): Promise<unknown>;
  isOpen: boolean;
  unref(): void;
}

/** A client can be busy with a blocking command for longer than this. */
const CLIENT_INFO_TIMEOUT_MS = 1000;

export function adapt(client: Client): Adapter {
  const { sendCommand, duplicate, execute, getMasterNode, options } = (client ?? {}) as Partial<NodeRedis>;
  if (typeof sendCommand !== "function" || !(duplicate ?? execute ?? getMasterNode) || options?.legacyMode) {
    throw new TypeError("Locks needs a client of ioredis or node-redis, and not a pipeline or a client in legacy mode");
  }
  return "defineCommand" in client ? adaptIoredis(client as unknown as Ioredis) : adaptNodeRedis(client as NodeRedis);
}

/**
 * The clients send only a `Buffer` as bytes, and turn any other `Uint8Array` into text.
 *
 * @internal A program that has not loaded the types of Node.js could not compile its declaration.
 */
export function toBuffer(bytes: Uint8Array): Buffer {
  return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.byteLength);
}

function toClientArgument(arg: Argument): string | Buffer {
  return typeof arg === "number" ? String(arg) : ArrayBuffer.isView(arg) ? toBuffer(arg) : arg;
}

function pick<T>(nodes: T[], turn: number): T {
  const node = nodes[turn % nodes.length];
  if (node === undefined) throw new Error("the cluster client is not connected");
  return node;
}

/** With auto-pipelining, early versions of ioredis 5 leave out the name of the command that `call` gets. An explicit pipeline keeps it. */
async function callIoredis(client: Ioredis, command: Argument[]): Promise<unknown> {
  if (!client.options.enableAutoPipelining) return client.call(...command);
  const [[error, reply]] = await client.pipeline().call(...command).exec();
  if (error) throw error;
  return reply;
}

function adaptIoredis(client: Ioredis): Adapter {
  const database = new Database(() => (client.isCluster ? undefined : ((client.prevCondition ?? client.condition)?.select ?? client.options.db)));
  return {
    keyPrefix: client.options.keyPrefix ?? "",
    database,
    call: (command) => callIoredis(client, command.map(toClientArgument)),
    async createTransport(onEnd, turn) {
      // A cluster client learns its nodes when it connects.
      if (client.isCluster && client.nodes("master").length === 0) await callIoredis(client, ["PING"]);
      const model = client.isCluster ? pick(client.nodes("master"), turn) : client;
      const own = model.duplicate({
        db: database.pin() ?? model.options.db,
        sentinels: model.connector?.sentinelIterator?.sentinels ?? model.options.sentinels,
        protocol: 2,
        replyMapping: "legacy",
        keyPrefix: "",
        stringNumbers: false,
        lazyConnect: true,
        enableReadyCheck: false,
        enableOfflineQueue: false,
        enableAutoPipelining: false,
        autoResendUnfulfilledCommands: false,
        retryStrategy: () => null,
        reconnectOnError: null,
        commandTimeout: undefined,
        socketTimeout: undefined,
        disconnectTimeout: 0,
        sentinelRetryStrategy: () => null,
        sentinelCommandTimeout: 1000,
        failoverDetector: false,
      });
      own.on("error", onEnd);
      own.on("end", () => onEnd(new Error("it was closed")));
      return {
        connect: () => own.connect().then(() => own.stream?.unref()),
        send: (command) => own.call(...command),
        destroy() {
          own.disconnect();
          own.stream?.destroy();
        },
      };
    },
  };
}

/** node-redis does not tell which database it has selected, so the server is asked. `onAnswer` is also called if that takes too long to wait for. */
function askDatabase(client: NodeRedis, onAnswer: (db: number) => void): Promise<unknown> {
  const ask = async () => {
    const db = /\bdb=(\d+)/.exec(String(await client.sendCommand(["CLIENT", "INFO"]).catch(() => "")))?.[1];
    if (db !== undefined) onAnswer(Number(db));
  };
  return client.isOpen ? Promise.race([ask(), sleep(CLIENT_INFO_TIMEOUT_MS, undefined, { ref: false })]) : Promise.resolve();
}

/** A pool or a Sentinel client has several connections, and a `SELECT` moves only one. The returned function takes any, and asks until that passes. */
function refuseSelect(): (member: NodeRedis) => Promise<void> {
  let asking: Promise<unknown> | undefined;
  let selected: number | undefined;
  return async (member) => {
    await (asking ??= askDatabase(member, (db) => (selected = db)));
    if (selected === undefined || selected === (member.options?.database ?? 0)) return;
    asking = undefined;
    throw new LockError(`one of the client's connections has selected database ${String(selected)}; create the client with that database`);
  };
}

/** Asks for the database of a plain client once, and notes later calls of `select`. */
function followSelect(client: NodeRedis): { database: Database; learn: () => Promise<unknown> } {
  let selected = client.options?.database ?? 0;
  let learning: Promise<unknown> | undefined;
  for (const name of ["select", "SELECT"]) {
    const select = Reflect.get(client, name) as (this: unknown, ...args: unknown[]) => Promise<unknown>;
    Reflect.set(client, name, async function (this: unknown, ...args: unknown[]) {
      const reply = await select.apply(this, args);
      selected = Number(args.at(-1));
      return reply;
    });
  }
  const learn = () => (learning ??= askDatabase(client, (db) => (selected = db)));
  return { database: new Database(() => selected), learn };
}

/** Every node is a Sentinel, and answers for any name. If the client has mapped this node's address, the others could lead anywhere from here. */
async function findOtherNodes(own: NodeRedis): Promise<object[]> {
  const ask = async (subcommand: string) => (await own.sendCommand(["SENTINEL", subcommand, "lockgate"]).catch(() => [])) as unknown[];
  const [master, others] = await Promise.all([ask("GET-MASTER-ADDR-BY-NAME"), ask("SENTINELS")]);
  const nodes = others.map(toMap).map(({ ip, port }) => ({ host: ip, port: Number(port) }));
  const { host, port } = own.options?.socket ?? {};
  const isListed = [{ host: master[0], port: Number(master[1]) }, ...nodes].some((node) => node.host === host && node.port === port);
  return isListed ? nodes : [];
}

function adaptNodeRedis(client: NodeRedis): Adapter {
  const isCluster = client.masters !== undefined;
  const isSentinel = client.getMasterNode !== undefined;
  const selection = isCluster || isSentinel || client.execute ? undefined : followSelect(client);
  const database = selection?.database ?? new Database(() => undefined);
  const checkDatabase = selection?.learn ?? (isCluster ? undefined : refuseSelect());
  /** The other nodes of a Sentinel client, which itself stays with a node that is frozen. */
  let otherNodes: { model: NodeRedis; address: object }[] = [];
  const findPlainClient = async (turn: number) => {
    if ((isCluster || isSentinel) && !client.isOpen) throw new LockError("the client is not connected: call its connect() before the first lock");
    if (isCluster) return client.nodeClient(pick(client.masters ?? [], turn));
    if (isSentinel) return client._execute(false, (master) => master);
    return client.execute ? client.execute((pooled) => pooled) : client;
  };
  return {
    keyPrefix: client._keyPrefix?.toString() ?? "",
    database,
    call(command) {
      const args = command.map(toClientArgument);
      if (isCluster) return client.sendCommand(undefined, false, args);
      return isSentinel ? client.sendCommand(false, args) : client.sendCommand(args);
    },
    async createTransport(onEnd, turn, isReplacement) {
      const other = isReplacement ? pick([null, ...otherNodes], turn) : null;
      const model = other?.model ?? (await findPlainClient(turn));
      await checkDatabase?.(model);
      const db = database.pin();
      const own = model.duplicate({
        socket: { ...model.options?.socket, ...other?.address, reconnectStrategy: false, socketTimeout: undefined },
        RESP: 2,
        commandOptions: { timeout: undefined },
        commandsQueueMaxLength: undefined,
        clientSideCache: undefined,
        emitInvalidate: false,
        maintNotifications: "disabled",
        pingInterval: undefined,
      });
      own.on("error", onEnd);
      return {
        async connect() {
          await own.connect();
          own.unref();
          if (db !== undefined && db !== (own.options?.database ?? 0)) await own.sendCommand(["SELECT", String(db)]);
          if (!isSentinel || other) return;
          otherNodes = (await findOtherNodes(own)).map((address) => ({ model, address }));
        },
        send: (command) => own.sendCommand(command),
        destroy() {
          if (!own.isOpen) return;
          if (own.destroy) own.destroy();
          else void own.disconnect();
        },
      };
    },
  };
}
