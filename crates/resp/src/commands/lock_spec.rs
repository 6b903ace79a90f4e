//! Metadata for the `LOCK.*` commands, as reported by `COMMAND` and `COMMAND DOCS` and used by redis-cli for completion and hints. To add a
//! command, add an entry to [`LOCK_COMMANDS`].

pub use super::argument::{Argument, ArgumentKind};
use super::argument::{keyword, option, optional, repeated, required, subcommand};

/// Metadata for one `LOCK.*` command.
#[derive(Debug)]
pub struct LockSpec {
    /// The lowercase command name.
    pub name: &'static str,
    /// The number of arguments, including the name. A negative value means at least that many.
    pub arity: i32,
    /// The flags reported by `COMMAND`.
    pub flags: &'static [&'static str],
    /// ACL categories, including the `@` prefix.
    pub categories: &'static [&'static str],
    pub keys: KeyLayout,
    /// A one-sentence description.
    pub summary: &'static str,
    /// The Lockgate version that introduced the command.
    pub since: &'static str,
    /// The time complexity, as shown by `COMMAND DOCS`.
    pub complexity: &'static str,
    pub arguments: &'static [Argument],
    /// A description of the reply.
    pub returns: &'static str,
}

/// The positions of a command's keys. Each variant carries the key specification's flags, such as `RW` or `access`.
#[derive(Clone, Copy, Debug)]
pub enum KeyLayout {
    None,
    /// The first argument is the only key.
    First(&'static [&'static str]),
    /// The first argument is the number of keys that follow it.
    Counted(&'static [&'static str]),
    /// The first argument is a key, and a nested command with its own keys follows the second argument (`LOCK.GUARD`).
    FirstAndInner(&'static [&'static str]),
}

/// The command group, as in redis-cli's `HELP @lock`.
pub const GROUP: &str = "lock";

const KEY: Argument = required("key", ArgumentKind::Key);
const OWNER: Argument = required("owner", ArgumentKind::String);
const LEVELS: ArgumentKind = ArgumentKind::OneOf(&[
    keyword("low", "LOW"),
    keyword("normal", "NORMAL"),
    keyword("high", "HIGH"),
    keyword("critical", "CRITICAL"),
]);
const TTL: Argument = option("TTL", "ttl-ms", "ms", ArgumentKind::Integer);
const WAIT: Argument = option("WAIT", "wait-ms", "ms", ArgumentKind::Integer);
const PRIORITY: Argument = option("PRIORITY", "level", "level", LEVELS);
const META: Argument = option("META", "text", "text", ArgumentKind::String);
const BINDING: Argument =
    optional("binding", ArgumentKind::OneOf(&[keyword("keepalive", "KEEPALIVE"), keyword("ephemeral", "EPHEMERAL")]));
const FENCE: Argument = option("FENCE", "fence", "fence", ArgumentKind::Integer);
const COUNT: Argument = option("COUNT", "count", "count", ArgumentKind::Integer);
const NUMKEYS: Argument = required("numkeys", ArgumentKind::Integer);
const KEYS: Argument = repeated("key", ArgumentKind::Key);
const EXTEND_ARGS: &[Argument] = &[KEY, OWNER, required("ttl", ArgumentKind::Integer), FENCE];
const OPTIONAL_ARGS: Argument = Argument { is_multiple: true, ..optional("arg", ArgumentKind::String) };
const SETTINGS: &[Argument] = &[repeated(
    "data",
    ArgumentKind::Block(&[required("name", ArgumentKind::String), required("value", ArgumentKind::String)]),
)];

// All are `noscript` and `no_multi`: Lockgate executes these commands, so they cannot run in an upstream script or transaction.
const BLOCKING_FLAGS: &[&str] = &["write", "denyoom", "noscript", "blocking", "no_multi"];
const BLOCKING_MULTI_KEY_FLAGS: &[&str] = &["write", "denyoom", "noscript", "blocking", "movablekeys", "no_multi"];
const WRITE_FLAGS: &[&str] = &["write", "noscript", "fast", "no_multi"];
const WRITE_MULTI_KEY_FLAGS: &[&str] = &["write", "noscript", "movablekeys", "no_multi"];
const FAST_READ_FLAGS: &[&str] = &["readonly", "noscript", "fast", "no_multi"];
const SLOW_READ_FLAGS: &[&str] = &["readonly", "noscript", "no_multi"];
const HELP_FLAGS: &[&str] = &["noscript", "fast", "no_multi"];
const ADMIN_FLAGS: &[&str] = &["admin", "noscript", "no_multi"];
const ADMIN_WRITE_FLAGS: &[&str] = &["write", "admin", "noscript", "no_multi"];

const BLOCKING_CATEGORIES: &[&str] = &["@write", "@slow", "@blocking", "@lock"];
const FAST_WRITE_CATEGORIES: &[&str] = &["@write", "@fast", "@lock"];
const SLOW_WRITE_CATEGORIES: &[&str] = &["@write", "@slow", "@lock"];
const FAST_READ_CATEGORIES: &[&str] = &["@read", "@fast", "@lock"];
const SLOW_READ_CATEGORIES: &[&str] = &["@read", "@slow", "@lock"];
const HELP_CATEGORIES: &[&str] = &["@fast", "@lock"];
// Administrative commands must not be granted by `+@lock` or `+@write`.
const ADMIN_CATEGORIES: &[&str] = &["@admin", "@dangerous"];
// Commands that reveal other clients' activity have the same categories as `INFO` or `SLOWLOG`.
const INFO_CATEGORIES: &[&str] = &["@slow", "@dangerous"];
const SLOWLOG_CATEGORIES: &[&str] = &["@admin", "@slow", "@dangerous"];

const UPDATE_KEY_FLAGS: &[&str] = &["RW", "access", "update"];
const DELETE_KEY_FLAGS: &[&str] = &["RW", "access", "delete"];
const READ_KEY_FLAGS: &[&str] = &["RO", "access"];

const LOG_WAITERS_COMPLEXITY: &str = "O(log(N)) with N being the number of waiters for the key";
const LINEAR_KEYS_COMPLEXITY: &str = "O(N) with N being the number of keys";

/// All `LOCK.*` commands, in documentation order.
pub const LOCK_COMMANDS: &[LockSpec] = &[
    LockSpec {
        name: "lock.acquire",
        arity: -3,
        flags: BLOCKING_FLAGS,
        categories: BLOCKING_CATEGORIES,
        keys: KeyLayout::First(UPDATE_KEY_FLAGS),
        summary: "Acquires the lock on a key, optionally waiting in its queue. Safe to repeat.",
        since: "0.1.0",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY, OWNER, TTL, WAIT, PRIORITY, META, BINDING],
        returns: "The fencing token, or nil if the lock was not granted in time.",
    },
    LockSpec {
        name: "lock.priority",
        arity: -4,
        flags: BLOCKING_FLAGS,
        categories: BLOCKING_CATEGORIES,
        keys: KeyLayout::First(UPDATE_KEY_FLAGS),
        summary: "Acquires the lock on a key at a given priority, optionally waiting in its queue.",
        since: "0.1.0",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY, OWNER, required("level", LEVELS), TTL, WAIT, META, BINDING],
        returns: "The fencing token, or nil if the lock was not granted in time.",
    },
    LockSpec {
        name: "lock.release",
        arity: -3,
        flags: WRITE_FLAGS,
        categories: FAST_WRITE_CATEGORIES,
        keys: KeyLayout::First(DELETE_KEY_FLAGS),
        summary: "Releases a lock and hands it to the next waiter.",
        since: "0.1.0",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY, OWNER, FENCE],
        returns: "1 if released, 0 if held by another owner or under another fence, -1 if not held.",
    },
    LockSpec {
        name: "lock.extend",
        arity: -4,
        flags: WRITE_FLAGS,
        categories: FAST_WRITE_CATEGORIES,
        keys: KeyLayout::First(UPDATE_KEY_FLAGS),
        summary: "Sets the remaining lease of a lock that its owner still holds.",
        since: "0.1.0",
        complexity: "O(1)",
        arguments: EXTEND_ARGS,
        returns: "1, or 0 if the owner does not hold the lock.",
    },
    LockSpec {
        name: "lock.refresh",
        arity: -4,
        flags: WRITE_FLAGS,
        categories: FAST_WRITE_CATEGORIES,
        keys: KeyLayout::First(UPDATE_KEY_FLAGS),
        summary: "An alias of LOCK.EXTEND.",
        since: "0.1.0",
        complexity: "O(1)",
        arguments: EXTEND_ARGS,
        returns: "1, or 0 if the owner does not hold the lock.",
    },
    LockSpec {
        name: "lock.guard",
        arity: -4,
        flags: WRITE_MULTI_KEY_FLAGS,
        categories: SLOW_WRITE_CATEGORIES,
        keys: KeyLayout::FirstAndInner(READ_KEY_FLAGS),
        summary: "Atomically runs a command if the lock is still held under the given fence.",
        since: "0.1.0",
        complexity: "O(1) plus the complexity of the command",
        arguments: &[
            KEY,
            required("fence", ArgumentKind::Integer),
            required("command", ArgumentKind::String),
            OPTIONAL_ARGS,
        ],
        returns: "The command's own reply, or a FENCED error.",
    },
    LockSpec {
        name: "lock.transfer",
        arity: -4,
        flags: WRITE_FLAGS,
        categories: FAST_WRITE_CATEGORIES,
        keys: KeyLayout::First(UPDATE_KEY_FLAGS),
        summary: "Transfers a lock to another owner, skipping the queue.",
        since: "0.1.0",
        complexity: "O(1)",
        arguments: &[KEY, required("from", ArgumentKind::String), required("to", ArgumentKind::String), TTL, FENCE],
        returns: "The new fencing token, or nil if the first owner does not hold the lock.",
    },
    LockSpec {
        name: "lock.cancel",
        arity: 3,
        flags: WRITE_FLAGS,
        categories: FAST_WRITE_CATEGORIES,
        keys: KeyLayout::First(&["RW", "update"]),
        summary: "Cancels an owner's wait for a key; the waiting call gets nil.",
        since: "0.1.0",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY, OWNER],
        returns: "1 if the waiter was removed, otherwise 0.",
    },
    LockSpec {
        name: "lock.promote",
        arity: 4,
        flags: WRITE_FLAGS,
        categories: FAST_WRITE_CATEGORIES,
        keys: KeyLayout::First(&["RW", "update"]),
        summary: "Changes the priority level of a waiter.",
        since: "0.1.0",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY, OWNER, required("level", LEVELS)],
        returns: "The waiter's new position, or nil if the owner is not waiting.",
    },
    LockSpec {
        name: "lock.position",
        arity: 3,
        flags: FAST_READ_FLAGS,
        categories: FAST_READ_CATEGORIES,
        keys: KeyLayout::First(READ_KEY_FLAGS),
        summary: "Returns an owner's position in the queue for a key.",
        since: "0.1.0",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY, OWNER],
        returns: "0 for the holder, the position (from 1) for a waiter, otherwise nil.",
    },
    LockSpec {
        name: "lock.info",
        arity: 2,
        flags: FAST_READ_FLAGS,
        categories: FAST_READ_CATEGORIES,
        keys: KeyLayout::First(READ_KEY_FLAGS),
        summary: "Returns a lock's holder, remaining lease and number of waiters.",
        since: "0.1.0",
        complexity: "O(1)",
        arguments: &[KEY],
        returns: "A map: key, held, owner, fence, ttl, priority, acquired_at, meta, waiters, node; nil where unknown.",
    },
    LockSpec {
        name: "lock.queue",
        arity: -2,
        flags: SLOW_READ_FLAGS,
        categories: SLOW_READ_CATEGORIES,
        keys: KeyLayout::First(READ_KEY_FLAGS),
        summary: "Lists a lock's waiters in grant order.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of waiters returned",
        arguments: &[KEY, COUNT],
        returns: "An array of maps: owner, priority, waited, deadline, node.",
    },
    LockSpec {
        name: "lock.list",
        arity: -2,
        flags: SLOW_READ_FLAGS,
        categories: SLOW_READ_CATEGORIES,
        keys: KeyLayout::None,
        summary: "Iterates over the locks in the database, like SCAN.",
        since: "0.1.0",
        complexity: "O(1) per call, O(N) for a full iteration with N being the number of keys in the database",
        arguments: &[
            required("cursor", ArgumentKind::Integer),
            option("MATCH", "pattern", "pattern", ArgumentKind::Pattern),
            COUNT,
            option("OWNER", "owner", "owner", ArgumentKind::String),
        ],
        returns: "The next cursor and an array of LOCK.INFO maps.",
    },
    LockSpec {
        name: "lock.force",
        arity: 2,
        flags: ADMIN_WRITE_FLAGS,
        categories: ADMIN_CATEGORIES,
        keys: KeyLayout::First(DELETE_KEY_FLAGS),
        summary: "Releases a lock regardless of its holder and hands it to the next waiter.",
        since: "0.1.0",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY],
        returns: "1 if a lock was released, otherwise 0.",
    },
    LockSpec {
        name: "lock.acquireall",
        arity: -4,
        flags: BLOCKING_MULTI_KEY_FLAGS,
        categories: BLOCKING_CATEGORIES,
        keys: KeyLayout::Counted(UPDATE_KEY_FLAGS),
        summary: "Acquires several locks, all or none, holding none while it waits.",
        since: "0.1.0",
        complexity: LINEAR_KEYS_COMPLEXITY,
        arguments: &[NUMKEYS, KEYS, OWNER, TTL, WAIT, PRIORITY],
        returns: "The fencing tokens in the order of the keys, or nil if the locks were not granted in time.",
    },
    LockSpec {
        name: "lock.releaseall",
        arity: -4,
        flags: WRITE_MULTI_KEY_FLAGS,
        categories: SLOW_WRITE_CATEGORIES,
        keys: KeyLayout::Counted(DELETE_KEY_FLAGS),
        summary: "Releases several locks and hands each to its next waiter.",
        since: "0.1.0",
        complexity: LINEAR_KEYS_COMPLEXITY,
        arguments: &[NUMKEYS, KEYS, OWNER],
        returns: "The number of locks released.",
    },
    LockSpec {
        name: "lock.slowlog",
        arity: -2,
        flags: FAST_READ_FLAGS,
        categories: SLOWLOG_CATEGORIES,
        keys: KeyLayout::None,
        summary: "Returns or resets this node's longest waits and holds.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of entries returned",
        arguments: &[required(
            "subcommand",
            ArgumentKind::OneOf(&[
                subcommand("get", "GET", &[optional("count", ArgumentKind::Integer)]),
                keyword("reset", "RESET"),
                keyword("len", "LEN"),
            ]),
        )],
        returns: "GET: an array of maps: id, when, kind, ms, key, owner; LEN: their number; RESET: OK.",
    },
    LockSpec {
        name: "lock.graph",
        arity: 1,
        flags: SLOW_READ_FLAGS,
        categories: SLOWLOG_CATEGORIES,
        keys: KeyLayout::None,
        summary: "Returns the wait-for graph of all nodes.",
        since: "0.1.0",
        complexity: "O(N log(N)) with N being the number of waiting calls",
        arguments: &[],
        returns: "An array of maps: waiter, resource, holder, waited.",
    },
    LockSpec {
        name: "lock.deadlocks",
        arity: -1,
        flags: FAST_READ_FLAGS,
        categories: SLOWLOG_CATEGORIES,
        keys: KeyLayout::None,
        summary: "Returns the detected deadlocks, newest first.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of deadlocks returned",
        arguments: &[COUNT],
        returns: "An array of maps: when, cycle, victim, policy.",
    },
    LockSpec {
        name: "lock.stats",
        arity: 1,
        flags: SLOW_READ_FLAGS,
        categories: INFO_CATEGORIES,
        keys: KeyLayout::None,
        summary: "Returns this node's lock counters and its wait and hold times.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of keys with waiters",
        arguments: &[],
        returns: "A map.",
    },
    LockSpec {
        name: "lock.health",
        arity: 1,
        flags: FAST_READ_FLAGS,
        categories: INFO_CATEGORIES,
        keys: KeyLayout::None,
        summary: "Returns the upstream's health score (0 to 100) and the reasons for it.",
        since: "0.1.0",
        complexity: "O(1)",
        arguments: &[],
        returns: "A map.",
    },
    LockSpec {
        name: "lock.nodes",
        arity: 1,
        flags: FAST_READ_FLAGS,
        categories: INFO_CATEGORIES,
        keys: KeyLayout::None,
        summary: "Lists the Lockgate nodes on this upstream and shows the leader.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of nodes",
        arguments: &[],
        returns: "An array of maps, one for each node.",
    },
    LockSpec {
        name: "lock.cleanup",
        arity: 1,
        flags: ADMIN_WRITE_FLAGS,
        categories: ADMIN_CATEGORIES,
        keys: KeyLayout::None,
        summary: "Removes queue entries left by dead nodes.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of keys upstream",
        arguments: &[],
        returns: "The number of entries removed.",
    },
    LockSpec {
        name: "lock.config",
        arity: -3,
        flags: ADMIN_FLAGS,
        categories: ADMIN_CATEGORIES,
        keys: KeyLayout::None,
        summary: "Reads or changes Lockgate's configuration at run time.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of settings",
        arguments: &[required(
            "subcommand",
            ArgumentKind::OneOf(&[
                subcommand("get", "GET", &[repeated("pattern", ArgumentKind::Pattern)]),
                subcommand("set", "SET", SETTINGS),
                subcommand("setall", "SETALL", SETTINGS),
            ]),
        )],
        returns: "GET: a map of names and values; SET: OK; SETALL: OK once all nodes have applied it.",
    },
    LockSpec {
        name: "lock.help",
        arity: 1,
        flags: HELP_FLAGS,
        categories: HELP_CATEGORIES,
        keys: KeyLayout::None,
        summary: "Lists the LOCK commands.",
        since: "0.1.0",
        complexity: "O(1)",
        arguments: &[],
        returns: "An array of lines.",
    },
];

/// Looks up a `LOCK.*` command by name, ignoring case.
pub fn lock_command(name: &[u8]) -> Option<&'static LockSpec> {
    LOCK_COMMANDS.iter().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

impl KeyLayout {
    /// The index of the command's fixed key, or 0 if it has none. `COMMAND` reports this value as first key, last key and step.
    pub(super) fn fixed_key_index(self) -> i32 {
        match self {
            KeyLayout::First(_) | KeyLayout::FirstAndInner(_) => 1,
            KeyLayout::None | KeyLayout::Counted(_) => 0,
        }
    }
}

impl LockSpec {
    /// Whether the command accepts `args` arguments, including its name.
    pub fn accepts_arg_count(&self, args: usize) -> bool {
        super::errors::arity_allows(self.arity, args)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The minimum and maximum number of command arguments that `argument` can expand to.
    fn arg_count_range(argument: &Argument) -> (usize, usize) {
        let has_token = usize::from(argument.token.is_some());
        let (min, max) = match argument.kind {
            ArgumentKind::Token => (1, 1),
            ArgumentKind::OneOf(choices) => {
                let choices = choices.iter().map(arg_count_range);
                let min = choices.clone().map(|(min, _)| min).min().unwrap_or(0) + has_token;
                (min, choices.map(|(_, max)| max).max().unwrap_or(0).saturating_add(has_token))
            }
            ArgumentKind::Block(arguments) => arguments
                .iter()
                .map(arg_count_range)
                .fold((has_token, has_token), |sum, (min, max)| (sum.0 + min, sum.1.saturating_add(max))),
            _ => (1 + has_token, 1 + has_token),
        };
        (if argument.is_optional { 0 } else { min }, if argument.is_multiple { usize::MAX } else { max })
    }

    #[test]
    fn every_lock_command_is_fully_described() {
        for spec in LOCK_COMMANDS {
            assert!(spec.name.starts_with("lock.") && spec.name == spec.name.to_ascii_lowercase(), "{}", spec.name);
            assert!(spec.summary.ends_with('.') && spec.returns.ends_with('.'), "{}", spec.name);
            let all = Argument { is_multiple: false, ..required("all", ArgumentKind::Block(spec.arguments)) };
            let (min, max) = arg_count_range(&all);
            let arity = i32::try_from(min).expect("few arguments") + 1;
            assert_eq!(spec.arity, if max > min { -arity } else { arity }, "{}", spec.name);
            let key = spec.arguments.iter().position(|argument| matches!(argument.kind, ArgumentKind::Key));
            let expected = match spec.keys {
                KeyLayout::None => None,
                KeyLayout::First(_) | KeyLayout::FirstAndInner(_) => Some(0),
                KeyLayout::Counted(_) => Some(1),
            };
            assert_eq!(key, expected, "{}", spec.name);
            let are_movable = matches!(spec.keys, KeyLayout::Counted(_) | KeyLayout::FirstAndInner(_));
            assert_eq!(spec.flags.contains(&"movablekeys"), are_movable, "{}", spec.name);
        }
    }

    #[test]
    fn flags_and_acl_categories_are_consistent() {
        for spec in LOCK_COMMANDS {
            let has = |flag: &str| spec.flags.contains(&flag);
            if ["lock.force", "lock.config", "lock.cleanup"].contains(&spec.name) {
                assert!(has("admin"), "{}", spec.name);
                assert_eq!(spec.categories, ["@admin", "@dangerous"], "{}", spec.name);
                continue;
            }
            assert!(!has("admin"), "{}", spec.name);
            if ["lock.stats", "lock.health", "lock.nodes"].contains(&spec.name) {
                assert_eq!(spec.categories, ["@slow", "@dangerous"], "{}", spec.name);
                continue;
            }
            if ["lock.slowlog", "lock.graph", "lock.deadlocks"].contains(&spec.name) {
                assert_eq!(spec.categories, ["@admin", "@slow", "@dangerous"], "{}", spec.name);
                continue;
            }
            assert!(!has("write") || !has("readonly"), "{}", spec.name);
            assert_eq!(has("write"), spec.categories.contains(&"@write"), "{}", spec.name);
            assert_eq!(has("readonly"), spec.categories.contains(&"@read"), "{}", spec.name);
            assert!(spec.categories.contains(&"@lock"), "{}", spec.name);
        }
    }

    #[test]
    fn a_lock_command_is_found_in_any_case() {
        assert_eq!(lock_command(b"Lock.Acquire").map(|spec| spec.name), Some("lock.acquire"));
        assert!(lock_command(b"lock.acquir").is_none());
    }
}
