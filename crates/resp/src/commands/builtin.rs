//! The built-in table of commands in Redis 6.2+ and Valkey 7.2+, each with an explicitly chosen handling. Newer commands are added from the
//! upstream's `COMMAND` reply (see [`CommandTable::from_command_reply`](super::CommandTable::from_command_reply)).

use super::flags::CommandFlags;
use super::handling::{ArgDependent, ConnectionEffect, DedicatedReason, Handling, LocalCommand, SubscriptionKind};

/// Commands with the same handling, flags, key positions and arity. The upstream's `COMMAND` reply later overrides all but the handling.
#[derive(Clone, Copy)]
pub(super) struct CommandGroup {
    pub handling: Handling,
    pub effect: ConnectionEffect,
    pub flags: CommandFlags,
    pub keys: KeyRange,
    pub arity: i32,
    /// The command names, separated by spaces.
    pub names: &'static str,
}

/// First key, last key and key step, as reported by `COMMAND`.
type KeyRange = [i32; 3];

const NO_KEYS: KeyRange = [0, 0, 0];
const ONE_KEY: KeyRange = [1, 1, 1];
const TWO_KEYS: KeyRange = [1, 2, 1];
const ALL_KEYS: KeyRange = [1, -1, 1];

const NONE: CommandFlags = CommandFlags::NONE;
const READ: CommandFlags = CommandFlags::READONLY;
const WRITE: CommandFlags = CommandFlags::WRITE;
const READ_MOVABLE: CommandFlags = READ.union(CommandFlags::MOVABLE_KEYS);
const WRITE_MOVABLE: CommandFlags = WRITE.union(CommandFlags::MOVABLE_KEYS);

const fn shared(flags: CommandFlags, keys: KeyRange, arity: i32, names: &'static str) -> CommandGroup {
    CommandGroup { handling: Handling::Shared, effect: ConnectionEffect::None, flags, keys, arity, names }
}

const fn dedicated(
    reason: DedicatedReason,
    flags: CommandFlags,
    keys: KeyRange,
    arity: i32,
    names: &'static str,
) -> CommandGroup {
    CommandGroup { handling: Handling::Dedicated(reason), ..shared(flags, keys, arity, names) }
}

const fn subscription(effect: ConnectionEffect, keys: KeyRange, arity: i32, names: &'static str) -> CommandGroup {
    dedicated(DedicatedReason::Subscribe, NONE, keys, arity, names).with_effect(effect)
}

const fn by_args(
    family: ArgDependent,
    flags: CommandFlags,
    keys: KeyRange,
    arity: i32,
    names: &'static str,
) -> CommandGroup {
    CommandGroup { handling: Handling::ByArgs(family), ..shared(flags, keys, arity, names) }
}

const fn local(command: LocalCommand, arity: i32, names: &'static str) -> CommandGroup {
    CommandGroup { handling: Handling::Local(command), ..shared(NONE, NO_KEYS, arity, names) }
}

const fn script(flags: CommandFlags, names: &'static str) -> CommandGroup {
    CommandGroup { handling: Handling::Script, ..shared(flags.union(CommandFlags::MOVABLE_KEYS), NO_KEYS, -3, names) }
}

impl CommandGroup {
    const fn with_effect(self, effect: ConnectionEffect) -> CommandGroup {
        CommandGroup { effect, ..self }
    }
}

/// Each row ends with the flags, the key positions, the arity and the names of the commands that it defines.
#[rustfmt::skip]
pub(super) const BUILTIN_COMMANDS: &[CommandGroup] = &[
    // Commands that concern the connection itself.
    local(LocalCommand::Auth, -2, "auth"),
    local(LocalCommand::Client, -2, "client"),
    local(LocalCommand::Command, -1, "command"),
    local(LocalCommand::Hello, -1, "hello"),
    local(LocalCommand::Quit, -1, "quit"),
    local(LocalCommand::Reset, 1, "reset"),
    local(LocalCommand::Select, 2, "select"),
    CommandGroup { handling: Handling::Disconnect, ..shared(NONE, NO_KEYS, -1, "host: post") },
    // These commands change nothing on a connection without `MULTI`, `WATCH` or `READONLY`, so there they can use a shared connection.
    shared(NONE, NO_KEYS, 1, "discard").with_effect(ConnectionEffect::Discard),
    shared(NONE, NO_KEYS, 1, "exec").with_effect(ConnectionEffect::Exec),
    shared(NONE, NO_KEYS, 1, "unwatch").with_effect(ConnectionEffect::Unwatch),
    shared(NONE, NO_KEYS, 1, "readwrite"),
    // Commands that need a dedicated upstream connection.
    dedicated(DedicatedReason::Admin, NONE, NO_KEYS, -2, "debug"),
    dedicated(DedicatedReason::Admin, NONE, NO_KEYS, -1, "failover"),
    dedicated(DedicatedReason::Admin, NONE, NO_KEYS, -2, "hotkeys").with_effect(ConnectionEffect::PermanentState),
    dedicated(DedicatedReason::Admin, WRITE_MOVABLE, [3, 3, 1], -6, "migrate"),
    dedicated(DedicatedReason::Admin, WRITE, [2, 2, 1], 3, "pfdebug"),
    dedicated(DedicatedReason::Admin, NONE, NO_KEYS, 1, "pfselftest save"),
    dedicated(DedicatedReason::Admin, NONE, NO_KEYS, 3, "replicaof slaveof"),
    dedicated(DedicatedReason::Admin, WRITE, NO_KEYS, -5, "trimslots"),
    dedicated(DedicatedReason::Blocking, WRITE, TWO_KEYS, 6, "blmove"),
    dedicated(DedicatedReason::Blocking, WRITE_MOVABLE, NO_KEYS, -5, "blmpop bzmpop"),
    dedicated(DedicatedReason::Blocking, WRITE, [1, -2, 1], -3, "blpop brpop bzpopmax bzpopmin"),
    dedicated(DedicatedReason::Blocking, WRITE, TWO_KEYS, 4, "brpoplpush"),
    dedicated(DedicatedReason::ClientFlags, NONE, NO_KEYS, 1, "asking readonly").with_effect(ConnectionEffect::SetFlag),
    dedicated(DedicatedReason::Kill, NONE, NO_KEYS, -1, "shutdown"),
    dedicated(DedicatedReason::Module, WRITE, ONE_KEY, -1, "vadd"),
    dedicated(DedicatedReason::Module, READ, ONE_KEY, -1, "vsim"),
    dedicated(DedicatedReason::Monitor, NONE, NO_KEYS, 1, "monitor").with_effect(ConnectionEffect::Monitor),
    dedicated(DedicatedReason::Replication, NONE, NO_KEYS, -3, "psync").with_effect(ConnectionEffect::Replication),
    dedicated(DedicatedReason::Replication, NONE, NO_KEYS, -1, "replconf").with_effect(ConnectionEffect::Replication),
    dedicated(DedicatedReason::Replication, NONE, NO_KEYS, 1, "sync").with_effect(ConnectionEffect::Replication),
    dedicated(DedicatedReason::Transaction, NONE, NO_KEYS, 1, "multi").with_effect(ConnectionEffect::Multi),
    dedicated(DedicatedReason::Wait, NONE, NO_KEYS, 3, "wait").with_effect(ConnectionEffect::Wait),
    dedicated(DedicatedReason::Wait, NONE, NO_KEYS, 4, "waitaof").with_effect(ConnectionEffect::Wait),
    dedicated(DedicatedReason::Watch, NONE, ALL_KEYS, -2, "watch").with_effect(ConnectionEffect::Watch),
    subscription(ConnectionEffect::Subscribe(SubscriptionKind::Pattern), NO_KEYS, -2, "psubscribe"),
    subscription(ConnectionEffect::Subscribe(SubscriptionKind::Plain), NO_KEYS, -2, "subscribe"),
    subscription(ConnectionEffect::Subscribe(SubscriptionKind::Shard), ALL_KEYS, -2, "ssubscribe"),
    subscription(ConnectionEffect::Unsubscribe(SubscriptionKind::Pattern), NO_KEYS, -1, "punsubscribe"),
    subscription(ConnectionEffect::Unsubscribe(SubscriptionKind::Plain), NO_KEYS, -1, "unsubscribe"),
    subscription(ConnectionEffect::Unsubscribe(SubscriptionKind::Shard), ALL_KEYS, -1, "sunsubscribe"),
    // Commands whose handling depends on their arguments.
    by_args(ArgDependent::Acl, NONE, NO_KEYS, -2, "acl"),
    by_args(ArgDependent::Cluster, NONE, NO_KEYS, -2, "cluster"),
    by_args(ArgDependent::Flush, WRITE, NO_KEYS, -1, "flushall flushdb"),
    by_args(ArgDependent::Flush, WRITE, NO_KEYS, -3, "sflush"),
    by_args(ArgDependent::Function, NONE, NO_KEYS, -2, "function"),
    by_args(ArgDependent::HideAddresses, NONE, NO_KEYS, 1, "role"),
    by_args(ArgDependent::Info, NONE, NO_KEYS, -1, "info"),
    by_args(ArgDependent::Module, NONE, NO_KEYS, -2, "module"),
    by_args(ArgDependent::Publish, NONE, NO_KEYS, 3, "publish"),
    by_args(ArgDependent::Publish, NONE, ONE_KEY, 3, "spublish"),
    by_args(ArgDependent::Script, NONE, NO_KEYS, -2, "script"),
    by_args(ArgDependent::Set, WRITE, ONE_KEY, -3, "set"),
    by_args(ArgDependent::SetNx, WRITE, ONE_KEY, 3, "setnx"),
    by_args(ArgDependent::StreamRead, READ_MOVABLE, NO_KEYS, -4, "xread"),
    by_args(ArgDependent::StreamRead, WRITE_MOVABLE, NO_KEYS, -7, "xreadgroup"),
    // The remaining commands are stateless and non-blocking, and have exactly one reply.
    script(NONE, "eval evalsha fcall"),
    script(READ, "eval_ro evalsha_ro fcall_ro"),
    shared(NONE, NO_KEYS, 1, "bgrewriteaof lastsave time"),
    shared(NONE, NO_KEYS, 2, "echo"),
    shared(NONE, NO_KEYS, -1, "bgsave ping"),
    shared(NONE, NO_KEYS, -2, "commandlog config latency memory object pubsub slowlog xgroup xinfo"),
    // Read-only commands.
    shared(READ, NO_KEYS, 1, "dbsize randomkey"),
    shared(READ, NO_KEYS, 2, "keys"),
    shared(READ, NO_KEYS, -1, "lolwut"),
    shared(READ, NO_KEYS, -2, "scan stralgo"),
    shared(READ, ONE_KEY, 2, "digest dump expiretime get hgetall hkeys hlen hvals llen pexpiretime pttl scard"),
    shared(READ, ONE_KEY, 2, "smembers strlen ttl type xlen zcard"),
    shared(READ, ONE_KEY, 3, "getbit hexists hget hstrlen lindex sismember zrank zrevrank zscore"),
    shared(READ, ONE_KEY, 4, "getrange lrange substr zcount zlexcount"),
    shared(READ, ONE_KEY, -1, "vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember"),
    shared(READ, ONE_KEY, -2, "bitcount bitfield_ro clusterscan geohash geopos hrandfield srandmember zrandmember"),
    shared(READ, ONE_KEY, -3, "bitpos hmget hscan lpos smismember sscan xpending zmscore zscan"),
    shared(READ, ONE_KEY, -4, "geodist xrange xrevrange zrange zrangebylex zrangebyscore zrevrange zrevrangebylex"),
    shared(READ, ONE_KEY, -4, "zrevrangebyscore"),
    shared(READ, ONE_KEY, -5, "georadiusbymember_ro hexpiretime hpexpiretime hpttl httl"),
    shared(READ, ONE_KEY, -6, "georadius_ro"),
    shared(READ, ONE_KEY, -7, "geosearch"),
    shared(READ, TWO_KEYS, -3, "lcs"),
    shared(READ, ALL_KEYS, -2, "exists mget sdiff sinter sunion touch"),
    shared(READ_MOVABLE, NO_KEYS, -3, "sintercard zdiff zinter zintercard zunion"),
    shared(READ_MOVABLE, ONE_KEY, -2, "sort_ro"),
    shared(READ.union(CommandFlags::MAY_REPLICATE), ALL_KEYS, -2, "pfcount"),
    // Write commands.
    shared(WRITE, NO_KEYS, 3, "swapdb"),
    shared(WRITE, ONE_KEY, 2, "decr getdel incr persist"),
    shared(WRITE, ONE_KEY, 3, "append decrby delifeq getset incrby incrbyfloat move"),
    shared(WRITE, ONE_KEY, 4, "hincrby hincrbyfloat hsetnx lrem lset ltrim psetex setbit setex setrange zincrby"),
    shared(WRITE, ONE_KEY, 4, "zremrangebylex zremrangebyrank zremrangebyscore"),
    shared(WRITE, ONE_KEY, 5, "linsert"),
    shared(WRITE, ONE_KEY, -1, "vrem vsetattr"),
    shared(WRITE, ONE_KEY, -2, "bitfield delex getex lpop pfadd rpop spop xcfgset zpopmax zpopmin"),
    shared(WRITE, ONE_KEY, -3, "expire expireat hdel lpush lpushx pexpire pexpireat rpush rpushx sadd srem xdel"),
    shared(WRITE, ONE_KEY, -3, "xsetid zrem"),
    shared(WRITE, ONE_KEY, -4, "hmset hset restore restore-asking xack xtrim zadd"),
    shared(WRITE, ONE_KEY, -5, "geoadd hgetdel hgetex hpersist xadd xdelex"),
    shared(WRITE, ONE_KEY, -6, "hexpire hexpireat hpexpire hpexpireat hsetex xackdel xautoclaim xclaim"),
    shared(WRITE, TWO_KEYS, 3, "rename renamenx rpoplpush"),
    shared(WRITE, TWO_KEYS, 4, "smove"),
    shared(WRITE, TWO_KEYS, 5, "lmove"),
    shared(WRITE, TWO_KEYS, -3, "copy"),
    shared(WRITE, TWO_KEYS, -5, "zrangestore"),
    shared(WRITE, TWO_KEYS, -8, "geosearchstore"),
    shared(WRITE, ALL_KEYS, -2, "del pfmerge unlink"),
    shared(WRITE, ALL_KEYS, -3, "sdiffstore sinterstore sunionstore"),
    shared(WRITE, [1, -1, 2], -3, "mset msetnx"),
    shared(WRITE, [2, -1, 1], -4, "bitop"),
    shared(WRITE_MOVABLE, NO_KEYS, -4, "lmpop msetex zmpop"),
    shared(WRITE_MOVABLE, ONE_KEY, -2, "sort"),
    shared(WRITE_MOVABLE, ONE_KEY, -4, "zdiffstore zinterstore zunionstore"),
    shared(WRITE_MOVABLE, ONE_KEY, -5, "georadiusbymember"),
    shared(WRITE_MOVABLE, ONE_KEY, -6, "georadius"),
];
