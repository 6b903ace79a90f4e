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
    pub(crate) flags: &'static [&'static str],
    /// ACL categories, including the `@` prefix.
    pub categories: &'static [&'static str],
    pub keys: KeyLayout,
    /// A one-sentence description.
    pub summary: &'static str,
    /// The Lockgate version that introduced the command.
    pub(crate) since: &'static str,
    /// The time complexity, as shown by `COMMAND DOCS`.
    pub(crate) complexity: &'static str,
    pub arguments: &'static [Argument],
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
pub(crate) const GROUP: &str = "lock";

const KEY: Argument = required("key", ArgumentKind::Key);
const OWNER: Argument = required("owner", ArgumentKind::String);
const LEVELS: ArgumentKind = ArgumentKind::OneOf(&[
    keyword("low", "LOW"),
    keyword("normal", "NORMAL"),
    keyword("high", "HIGH"),
    keyword("critical", "CRITICAL"),
]);
const TTL: Argument = Argument { display: "ms", ..option("TTL", "ttl-ms", ArgumentKind::Integer) };
const WAIT: Argument = Argument { display: "ms", ..option("WAIT", "wait-ms", ArgumentKind::Integer) };
const PRIORITY: Argument = option("PRIORITY", "level", LEVELS);
const META: Argument = option("META", "text", ArgumentKind::String);
const BINDING: Argument =
    optional("binding", ArgumentKind::OneOf(&[keyword("keepalive", "KEEPALIVE"), keyword("ephemeral", "EPHEMERAL")]));
const FENCE: Argument = option("FENCE", "fence", ArgumentKind::Integer);
const COUNT: Argument = option("COUNT", "count", ArgumentKind::Integer);
const NUMKEYS: Argument = required("numkeys", ArgumentKind::Integer);
const KEYS: Argument = repeated("key", ArgumentKind::Key);
const EXTEND_ARGS: &[Argument] = &[KEY, OWNER, required("ttl", ArgumentKind::Integer), FENCE];
const GUARD_FENCE: Argument = required("fence", ArgumentKind::Integer);
const OPTIONAL_ARGS: Argument = Argument { is_multiple: true, ..optional("arg", ArgumentKind::String) };
const SETTINGS: &[Argument] = &[repeated(
    "data",
    ArgumentKind::Block(&[required("name", ArgumentKind::String), required("value", ArgumentKind::String)]),
)];

/// A template for `LOCK.*` commands with these flags and ACL categories. It has no arguments, no keys and O(1) complexity.
const fn defaults(flags: &'static [&'static str], categories: &'static [&'static str]) -> LockSpec {
    let (name, summary, keys) = ("", "", KeyLayout::None);
    LockSpec { name, arity: 1, flags, categories, keys, summary, since: "0.1.0", complexity: "O(1)", arguments: &[] }
}

// Every `LOCK.*` command is `noscript` and `no_multi`: Lockgate executes it, so it cannot run in an upstream script or transaction.
const BLOCKING: LockSpec =
    defaults(&["write", "denyoom", "noscript", "blocking", "no_multi"], &["@write", "@slow", "@blocking", "@lock"]);
const FAST_WRITE: LockSpec = defaults(&["write", "noscript", "fast", "no_multi"], &["@write", "@fast", "@lock"]);
const MULTI_KEY_WRITE: LockSpec =
    defaults(&["write", "noscript", "movablekeys", "no_multi"], &["@write", "@slow", "@lock"]);
const FAST_READ: LockSpec = defaults(&["readonly", "noscript", "fast", "no_multi"], &["@read", "@fast", "@lock"]);
const SLOW_READ: LockSpec = defaults(&["readonly", "noscript", "no_multi"], &["@read", "@slow", "@lock"]);
// Administrative commands are not in `@lock` or `@write`, so that an ACL rule for those categories does not allow them.
const ADMIN_WRITE: LockSpec = defaults(&["write", "admin", "noscript", "no_multi"], &["@admin", "@dangerous"]);
// Commands that reveal other clients' activity have the same categories as `INFO` or `SLOWLOG`.
const LIKE_INFO: LockSpec = defaults(&["readonly", "noscript", "fast", "no_multi"], &["@slow", "@dangerous"]);
const LIKE_SLOWLOG: LockSpec =
    defaults(&["readonly", "noscript", "fast", "no_multi"], &["@admin", "@slow", "@dangerous"]);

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
        keys: KeyLayout::First(UPDATE_KEY_FLAGS),
        summary: "Acquires the lock on a key, optionally waiting in its queue. Safe to repeat.",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY, OWNER, TTL, WAIT, PRIORITY, META, BINDING],
        ..BLOCKING
    },
    LockSpec {
        name: "lock.priority",
        arity: -4,
        keys: KeyLayout::First(UPDATE_KEY_FLAGS),
        summary: "Acquires the lock on a key at a given priority, optionally waiting in its queue.",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY, OWNER, required("level", LEVELS), TTL, WAIT, META, BINDING],
        ..BLOCKING
    },
    LockSpec {
        name: "lock.release",
        arity: -3,
        keys: KeyLayout::First(DELETE_KEY_FLAGS),
        summary: "Releases a lock and hands it to the next waiter.",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY, OWNER, FENCE],
        ..FAST_WRITE
    },
    LockSpec {
        name: "lock.extend",
        arity: -4,
        keys: KeyLayout::First(UPDATE_KEY_FLAGS),
        summary: "Sets the remaining lease of a lock that its owner still holds.",
        arguments: EXTEND_ARGS,
        ..FAST_WRITE
    },
    LockSpec {
        name: "lock.refresh",
        arity: -4,
        keys: KeyLayout::First(UPDATE_KEY_FLAGS),
        summary: "An alias of LOCK.EXTEND.",
        arguments: EXTEND_ARGS,
        ..FAST_WRITE
    },
    LockSpec {
        name: "lock.guard",
        arity: -4,
        keys: KeyLayout::FirstAndInner(READ_KEY_FLAGS),
        summary: "Atomically runs a command if the lock is still held under the given fence.",
        complexity: "O(1) plus the complexity of the command",
        arguments: &[KEY, GUARD_FENCE, required("command", ArgumentKind::String), OPTIONAL_ARGS],
        ..MULTI_KEY_WRITE
    },
    LockSpec {
        name: "lock.transfer",
        arity: -4,
        keys: KeyLayout::First(UPDATE_KEY_FLAGS),
        summary: "Transfers a lock to another owner, skipping the queue.",
        arguments: &[KEY, required("from", ArgumentKind::String), required("to", ArgumentKind::String), TTL, FENCE],
        ..FAST_WRITE
    },
    LockSpec {
        name: "lock.cancel",
        arity: 3,
        keys: KeyLayout::First(&["RW", "update"]),
        summary: "Cancels an owner's wait for a key; the waiting call gets nil.",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY, OWNER],
        ..FAST_WRITE
    },
    LockSpec {
        name: "lock.promote",
        arity: 4,
        keys: KeyLayout::First(&["RW", "update"]),
        summary: "Changes the priority level of a waiter.",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY, OWNER, required("level", LEVELS)],
        ..FAST_WRITE
    },
    LockSpec {
        name: "lock.position",
        arity: 3,
        keys: KeyLayout::First(READ_KEY_FLAGS),
        summary: "Returns an owner's position in the queue for a key.",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY, OWNER],
        ..FAST_READ
    },
    LockSpec {
        name: "lock.info",
        arity: 2,
        keys: KeyLayout::First(READ_KEY_FLAGS),
        summary: "Returns a lock's holder, remaining lease and number of waiters.",
        arguments: &[KEY],
        ..FAST_READ
    },
    LockSpec {
        name: "lock.queue",
        arity: -2,
        keys: KeyLayout::First(READ_KEY_FLAGS),
        summary: "Lists a lock's waiters in grant order.",
        complexity: "O(N) with N being the number of waiters returned",
        arguments: &[KEY, COUNT],
        ..SLOW_READ
    },
    LockSpec {
        name: "lock.list",
        arity: -2,
        summary: "Iterates over the locks in the database, like SCAN.",
        complexity: "O(1) per call, O(N) for a full iteration with N being the number of keys in the database",
        arguments: &[
            required("cursor", ArgumentKind::Integer),
            option("MATCH", "pattern", ArgumentKind::Pattern),
            COUNT,
            option("OWNER", "owner", ArgumentKind::String),
        ],
        ..SLOW_READ
    },
    LockSpec {
        name: "lock.force",
        arity: 2,
        keys: KeyLayout::First(DELETE_KEY_FLAGS),
        summary: "Releases a lock regardless of its holder and hands it to the next waiter.",
        complexity: LOG_WAITERS_COMPLEXITY,
        arguments: &[KEY],
        ..ADMIN_WRITE
    },
    LockSpec {
        name: "lock.acquireall",
        arity: -4,
        flags: &["write", "denyoom", "noscript", "blocking", "movablekeys", "no_multi"],
        keys: KeyLayout::Counted(UPDATE_KEY_FLAGS),
        summary: "Acquires several locks, all or none, holding none while it waits.",
        complexity: LINEAR_KEYS_COMPLEXITY,
        arguments: &[NUMKEYS, KEYS, OWNER, TTL, WAIT, PRIORITY],
        ..BLOCKING
    },
    LockSpec {
        name: "lock.releaseall",
        arity: -4,
        keys: KeyLayout::Counted(DELETE_KEY_FLAGS),
        summary: "Releases several locks and hands each to its next waiter.",
        complexity: LINEAR_KEYS_COMPLEXITY,
        arguments: &[NUMKEYS, KEYS, OWNER],
        ..MULTI_KEY_WRITE
    },
    LockSpec {
        name: "lock.slowlog",
        arity: -2,
        summary: "Returns or resets this node's longest waits and holds.",
        complexity: "O(N) with N being the number of entries returned",
        arguments: &[required(
            "subcommand",
            ArgumentKind::OneOf(&[
                subcommand("get", "GET", &[optional("count", ArgumentKind::Integer)]),
                keyword("reset", "RESET"),
                keyword("len", "LEN"),
            ]),
        )],
        ..LIKE_SLOWLOG
    },
    LockSpec {
        name: "lock.graph",
        flags: SLOW_READ.flags,
        summary: "Returns the wait-for graph of all nodes.",
        complexity: "O(N log(N)) with N being the number of waiting calls",
        ..LIKE_SLOWLOG
    },
    LockSpec {
        name: "lock.deadlocks",
        arity: -1,
        summary: "Returns the detected deadlocks, newest first.",
        complexity: "O(N) with N being the number of deadlocks returned",
        arguments: &[COUNT],
        ..LIKE_SLOWLOG
    },
    LockSpec {
        name: "lock.stats",
        flags: SLOW_READ.flags,
        summary: "Returns this node's lock counters and its wait and hold times.",
        complexity: "O(N) with N being the number of keys with waiters",
        ..LIKE_INFO
    },
    LockSpec {
        name: "lock.health",
        summary: "Returns the upstream's health score (0 to 100) and the reasons for it.",
        ..LIKE_INFO
    },
    LockSpec {
        name: "lock.nodes",
        summary: "Lists the Lockgate nodes on this upstream and shows the leader.",
        complexity: "O(N) with N being the number of nodes",
        ..LIKE_INFO
    },
    LockSpec {
        name: "lock.cleanup",
        summary: "Removes queue entries left by dead nodes.",
        complexity: "O(N) with N being the number of keys upstream",
        ..ADMIN_WRITE
    },
    LockSpec {
        name: "lock.config",
        arity: -3,
        flags: &["admin", "noscript", "no_multi"],
        summary: "Reads or changes Lockgate's configuration at run time.",
        complexity: "O(N) with N being the number of settings",
        arguments: &[required(
            "subcommand",
            ArgumentKind::OneOf(&[
                subcommand("get", "GET", &[repeated("pattern", ArgumentKind::Pattern)]),
                subcommand("set", "SET", SETTINGS),
                subcommand("setall", "SETALL", SETTINGS),
            ]),
        )],
        ..ADMIN_WRITE
    },
    LockSpec {
        name: "lock.help",
        summary: "Lists the LOCK commands.",
        ..defaults(&["noscript", "fast", "no_multi"], &["@fast", "@lock"])
    },
];

/// Looks up a `LOCK.*` command by name, ignoring case.
pub(crate) fn lock_command(name: &[u8]) -> Option<&'static LockSpec> {
    LOCK_COMMANDS.iter().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

impl KeyLayout {
    /// 1 if the first argument is a key, otherwise 0. `COMMAND` reports this value as first key, last key and key step.
    pub(super) fn fixed_key_index(self) -> i32 {
        match self {
            KeyLayout::First(_) | KeyLayout::FirstAndInner(_) => 1,
            KeyLayout::None | KeyLayout::Counted(_) => 0,
        }
    }
}

impl LockSpec {
    /// Whether the command accepts `args` arguments, including its name.
    pub(crate) fn accepts_arg_count(&self, args: usize) -> bool {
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
            assert!(spec.summary.ends_with('.'), "{}", spec.name);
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
