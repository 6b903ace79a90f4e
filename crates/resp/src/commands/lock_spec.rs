//! Metadata for the `LOCK.*` commands, as reported by `COMMAND` and `COMMAND DOCS` and used by redis-cli for completion and hints. To add a
//! command, add an entry to [`LOCK_COMMANDS`].

use std::sync::LazyLock;

pub use super::argument::{ArgumentDoc, ArgumentKind};
use super::argument::{keyword_arg, keyword_option, optional_arg, repeated_arg, required_arg, subcommand_arg};
use super::packed_name::{PackedCommandName, pack_command_name};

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
    pub keys: KeySpecLayout,
    /// A one-sentence description.
    pub summary: &'static str,
    /// The Lockgate version that introduced the command.
    pub(crate) since_version: &'static str,
    /// The time complexity, as shown by `COMMAND DOCS`.
    pub(crate) complexity: &'static str,
    pub arguments: &'static [ArgumentDoc],
}

/// The positions of a command's keys. Each variant carries the key specification's flags, such as `RW` or `access`.
#[derive(Clone, Copy, Debug)]
pub enum KeySpecLayout {
    None,
    /// The first argument is the only key.
    First(&'static [&'static str]),
    /// The first argument is the number of keys that follow it.
    Counted(&'static [&'static str]),
    /// The first argument is a key, and a nested command with its own keys follows the second argument (`LOCK.GUARD`).
    FirstAndInner(&'static [&'static str]),
}

/// The command group, as in redis-cli's `HELP @lock`.
pub(crate) const LOCK_COMMAND_GROUP: &str = "lock";

const KEY_ARG: ArgumentDoc = required_arg("key", ArgumentKind::Key);
const PATTERN_ARG: ArgumentDoc = required_arg("pattern", ArgumentKind::Pattern);
const OWNER_ARG: ArgumentDoc = required_arg("owner", ArgumentKind::String);
const PRIORITY_CHOICES: ArgumentKind = ArgumentKind::OneOf(&[
    keyword_arg("low", "LOW"),
    keyword_arg("normal", "NORMAL"),
    keyword_arg("high", "HIGH"),
    keyword_arg("critical", "CRITICAL"),
]);
const TTL_ARG: ArgumentDoc =
    ArgumentDoc { display_text: "ms", ..keyword_option("TTL", "ttl-ms", ArgumentKind::Integer) };
const WAIT_ARG: ArgumentDoc =
    ArgumentDoc { display_text: "ms", ..keyword_option("WAIT", "wait-ms", ArgumentKind::Integer) };
const ASYNC_ARG: ArgumentDoc = ArgumentDoc { is_optional: true, ..keyword_arg("async", "ASYNC") };
const WITHTTL_ARG: ArgumentDoc = ArgumentDoc { is_optional: true, ..keyword_arg("withttl", "WITHTTL") };
const STANDBY_ARG: ArgumentDoc = ArgumentDoc { is_optional: true, ..keyword_arg("standby", "STANDBY") };
const MAXHOLD_ARG: ArgumentDoc =
    ArgumentDoc { display_text: "ms", ..keyword_option("MAXHOLD", "max-hold-ms", ArgumentKind::Integer) };
const SUPERSEDE_ARG: ArgumentDoc = keyword_option("SUPERSEDE", "version", ArgumentKind::Integer);
const PRIORITY_ARG: ArgumentDoc = keyword_option("PRIORITY", "level", PRIORITY_CHOICES);
const META_ARG: ArgumentDoc = keyword_option("META", "text", ArgumentKind::String);
const KEEPALIVE_OR_EPHEMERAL: ArgumentDoc = optional_arg(
    "binding",
    ArgumentKind::OneOf(&[keyword_arg("keepalive", "KEEPALIVE"), keyword_arg("ephemeral", "EPHEMERAL")]),
);
const MODE_ARG: ArgumentDoc = optional_arg(
    "mode",
    ArgumentKind::OneOf(&[
        keyword_arg("shared", "SHARED"),
        required_arg(
            "counted",
            ArgumentKind::Block(&[LIMIT_ARG, keyword_option("PERMITS", "permits", ArgumentKind::Integer)]),
        ),
    ]),
);
const LIMIT_ARG: ArgumentDoc =
    ArgumentDoc { is_optional: false, ..keyword_option("LIMIT", "limit", ArgumentKind::Integer) };
const FENCE_ARG: ArgumentDoc = keyword_option("FENCE", "fence", ArgumentKind::Integer);
const COUNT_ARG: ArgumentDoc = keyword_option("COUNT", "count", ArgumentKind::Integer);
const NUMKEYS_ARG: ArgumentDoc = required_arg("numkeys", ArgumentKind::Integer);
const KEYS_ARG: ArgumentDoc = repeated_arg("key", ArgumentKind::Key);
const EXTEND_ARGS: &[ArgumentDoc] =
    &[KEY_ARG, OWNER_ARG, required_arg("ttl", ArgumentKind::Integer), FENCE_ARG, WITHTTL_ARG];
const FORCE_ARGS: &[ArgumentDoc] = &[KEY_ARG, keyword_option("OWNER", "owner", ArgumentKind::String), FENCE_ARG];
const REQUIRED_FENCE_ARG: ArgumentDoc = required_arg("fence", ArgumentKind::Integer);
const GUARDED_COMMAND_ARGS: ArgumentDoc =
    ArgumentDoc { is_repeatable: true, ..optional_arg("arg", ArgumentKind::String) };
const CONFIG_SET_ARGS: &[ArgumentDoc] = &[repeated_arg(
    "data",
    ArgumentKind::Block(&[required_arg("name", ArgumentKind::String), required_arg("value", ArgumentKind::String)]),
)];

/// A template for `LOCK.*` commands with these flags and ACL categories. It has no arguments, no keys and O(1) complexity.
const fn spec_template(flags: &'static [&'static str], categories: &'static [&'static str]) -> LockSpec {
    let name = "";
    let summary = "";
    let keys = KeySpecLayout::None;
    LockSpec {
        name,
        arity: 1,
        flags,
        categories,
        keys,
        summary,
        since_version: "0.1.0",
        complexity: "O(1)",
        arguments: &[],
    }
}

// Every `LOCK.*` command is `noscript` and `no_multi`: Lockgate executes it, so it cannot run in an upstream script or transaction.
const BLOCKING_SPEC: LockSpec = spec_template(
    &["write", "denyoom", "noscript", "blocking", "no_multi"],
    &["@write", "@slow", "@blocking", "@lock"],
);
const FAST_WRITE_SPEC: LockSpec =
    spec_template(&["write", "noscript", "fast", "no_multi"], &["@write", "@fast", "@lock"]);
const MULTI_KEY_WRITE_SPEC: LockSpec =
    spec_template(&["write", "noscript", "movablekeys", "no_multi"], &["@write", "@slow", "@lock"]);
const FAST_READ_SPEC: LockSpec =
    spec_template(&["readonly", "noscript", "fast", "no_multi"], &["@read", "@fast", "@lock"]);
const SLOW_READ_SPEC: LockSpec = spec_template(&["readonly", "noscript", "no_multi"], &["@read", "@slow", "@lock"]);
// Administrative commands are not in `@lock` or `@write`, so that an ACL rule for those categories does not allow them.
const ADMIN_WRITE_SPEC: LockSpec =
    spec_template(&["write", "admin", "noscript", "no_multi"], &["@admin", "@dangerous"]);
// Commands that reveal other clients' activity have the same categories as `INFO` or `SLOWLOG`.
const INFO_LIKE_SPEC: LockSpec = spec_template(&["readonly", "noscript", "fast", "no_multi"], &["@slow", "@dangerous"]);
const SLOWLOG_LIKE_SPEC: LockSpec =
    spec_template(&["readonly", "noscript", "fast", "no_multi"], &["@admin", "@slow", "@dangerous"]);

const UPDATE_KEY_FLAGS: &[&str] = &["RW", "access", "update"];
const DELETE_KEY_FLAGS: &[&str] = &["RW", "access", "delete"];
const READ_KEY_FLAGS: &[&str] = &["RO", "access"];

const O_LOG_WAITERS_DOC: &str = "O(log(N)) with N being the number of waiters for the key";
const O_N_KEYS_DOC: &str = "O(N) with N being the number of keys";

/// All `LOCK.*` commands, in documentation order.
pub const LOCK_COMMANDS: &[LockSpec] = &[
    LockSpec {
        name: "lock.acquire",
        arity: -3,
        keys: KeySpecLayout::First(UPDATE_KEY_FLAGS),
        summary: "Acquires the lock on a key, optionally waiting in its queue. Safe to repeat.",
        complexity: O_LOG_WAITERS_DOC,
        arguments: &[
            KEY_ARG,
            OWNER_ARG,
            TTL_ARG,
            WAIT_ARG,
            PRIORITY_ARG,
            META_ARG,
            KEEPALIVE_OR_EPHEMERAL,
            MODE_ARG,
            FENCE_ARG,
            ASYNC_ARG,
            WITHTTL_ARG,
            STANDBY_ARG,
            MAXHOLD_ARG,
            SUPERSEDE_ARG,
        ],
        ..BLOCKING_SPEC
    },
    LockSpec {
        name: "lock.priority",
        arity: -4,
        keys: KeySpecLayout::First(UPDATE_KEY_FLAGS),
        summary: "Acquires the lock on a key at a given priority, optionally waiting in its queue.",
        complexity: O_LOG_WAITERS_DOC,
        arguments: &[
            KEY_ARG,
            OWNER_ARG,
            required_arg("level", PRIORITY_CHOICES),
            TTL_ARG,
            WAIT_ARG,
            META_ARG,
            KEEPALIVE_OR_EPHEMERAL,
            MODE_ARG,
            ASYNC_ARG,
            WITHTTL_ARG,
            STANDBY_ARG,
            MAXHOLD_ARG,
            SUPERSEDE_ARG,
        ],
        ..BLOCKING_SPEC
    },
    // It has the categories of LOCK.ACQUIRE, so that a rule that allows a call also allows reading its outcome.
    LockSpec {
        name: "lock.poll",
        arity: -1,
        flags: &["write", "noscript", "blocking", "no_multi"],
        summary: "Returns the outcomes of this connection's ASYNC calls and its lost locks, optionally waiting for one.",
        since_version: "0.3.0",
        complexity: "O(N) with N being the number of outcomes returned",
        arguments: &[WAIT_ARG],
        ..BLOCKING_SPEC
    },
    LockSpec {
        name: "lock.release",
        arity: -3,
        keys: KeySpecLayout::First(DELETE_KEY_FLAGS),
        summary: "Releases a lock and hands it to the next waiter.",
        complexity: O_LOG_WAITERS_DOC,
        arguments: &[KEY_ARG, OWNER_ARG, FENCE_ARG],
        ..FAST_WRITE_SPEC
    },
    LockSpec {
        name: "lock.extend",
        arity: -4,
        keys: KeySpecLayout::First(UPDATE_KEY_FLAGS),
        summary: "Sets the remaining lease of a lock that its owner still holds.",
        arguments: EXTEND_ARGS,
        ..FAST_WRITE_SPEC
    },
    LockSpec {
        name: "lock.refresh",
        arity: -4,
        keys: KeySpecLayout::First(UPDATE_KEY_FLAGS),
        summary: "An alias of LOCK.EXTEND.",
        arguments: EXTEND_ARGS,
        ..FAST_WRITE_SPEC
    },
    LockSpec {
        name: "lock.guard",
        arity: -4,
        keys: KeySpecLayout::FirstAndInner(READ_KEY_FLAGS),
        summary: "Atomically runs a command if the lock is still held under the given fence.",
        complexity: "O(1) plus the complexity of the command",
        arguments: &[KEY_ARG, REQUIRED_FENCE_ARG, required_arg("command", ArgumentKind::String), GUARDED_COMMAND_ARGS],
        ..MULTI_KEY_WRITE_SPEC
    },
    LockSpec {
        name: "lock.transfer",
        arity: -4,
        keys: KeySpecLayout::First(UPDATE_KEY_FLAGS),
        summary: "Transfers a lock to another owner, skipping the queue.",
        arguments: &[
            KEY_ARG,
            required_arg("from", ArgumentKind::String),
            required_arg("to", ArgumentKind::String),
            TTL_ARG,
            FENCE_ARG,
        ],
        ..FAST_WRITE_SPEC
    },
    LockSpec {
        name: "lock.cancel",
        arity: 3,
        keys: KeySpecLayout::First(&["RW", "update"]),
        summary: "Cancels an owner's wait for a key; the waiting call gets nil.",
        complexity: O_LOG_WAITERS_DOC,
        arguments: &[KEY_ARG, OWNER_ARG],
        ..FAST_WRITE_SPEC
    },
    LockSpec {
        name: "lock.promote",
        arity: 4,
        keys: KeySpecLayout::First(&["RW", "update"]),
        summary: "Changes the priority level of a waiter.",
        complexity: O_LOG_WAITERS_DOC,
        arguments: &[KEY_ARG, OWNER_ARG, required_arg("level", PRIORITY_CHOICES)],
        ..FAST_WRITE_SPEC
    },
    LockSpec {
        name: "lock.position",
        arity: 3,
        keys: KeySpecLayout::First(READ_KEY_FLAGS),
        summary: "Returns an owner's position in the queue for a key.",
        complexity: O_LOG_WAITERS_DOC,
        arguments: &[KEY_ARG, OWNER_ARG],
        ..FAST_READ_SPEC
    },
    LockSpec {
        name: "lock.info",
        arity: 2,
        keys: KeySpecLayout::First(READ_KEY_FLAGS),
        summary: "Returns a lock's holder, remaining lease and number of waiters.",
        arguments: &[KEY_ARG],
        ..FAST_READ_SPEC
    },
    LockSpec {
        name: "lock.holders",
        arity: -2,
        keys: KeySpecLayout::First(READ_KEY_FLAGS),
        summary: "Lists a lock's holders in the order of their fences.",
        since_version: "0.2.0",
        complexity: "O(N) with N being the number of holders returned",
        arguments: &[KEY_ARG, keyword_option("OWNER", "owner", ArgumentKind::String)],
        ..SLOW_READ_SPEC
    },
    LockSpec {
        name: "lock.observe",
        arity: -3,
        flags: &["readonly", "noscript", "blocking", "no_multi"],
        categories: &["@read", "@slow", "@blocking", "@lock"],
        keys: KeySpecLayout::First(READ_KEY_FLAGS),
        summary: "Waits until a lock's holder is not the one with the given fence, and returns its state.",
        since_version: "0.2.0",
        arguments: &[KEY_ARG, REQUIRED_FENCE_ARG, WAIT_ARG],
        ..SLOW_READ_SPEC
    },
    LockSpec {
        name: "lock.queue",
        arity: -2,
        keys: KeySpecLayout::First(READ_KEY_FLAGS),
        summary: "Lists a lock's waiters in grant order.",
        complexity: "O(N) with N being the number of waiters returned",
        arguments: &[KEY_ARG, COUNT_ARG],
        ..SLOW_READ_SPEC
    },
    LockSpec {
        name: "lock.history",
        arity: -2,
        keys: KeySpecLayout::First(READ_KEY_FLAGS),
        summary: "Lists a lock's latest events on all nodes, newest first.",
        since_version: "0.2.0",
        complexity: "O(N) with N being the number of events that a node keeps",
        arguments: &[
            KEY_ARG,
            COUNT_ARG,
            optional_arg(
                "party",
                ArgumentKind::OneOf(&[
                    ArgumentDoc { keyword: Some("OWNER"), ..OWNER_ARG },
                    ArgumentDoc { keyword: Some("WHO"), ..PATTERN_ARG },
                ]),
            ),
            keyword_option("SINCE", "since-unix-ms", ArgumentKind::Integer),
            keyword_option("UNTIL", "until-unix-ms", ArgumentKind::Integer),
            ArgumentDoc { is_optional: true, ..keyword_arg("glob", "GLOB") },
        ],
        ..SLOW_READ_SPEC
    },
    LockSpec {
        name: "lock.profile",
        arity: -1,
        summary: "Returns the waits, holds and overruns of each family of locks on all nodes.",
        since_version: "0.5.0",
        complexity: "O(N) with N being the number of families",
        arguments: &[
            COUNT_ARG,
            keyword_option(
                "BY",
                "total",
                ArgumentKind::OneOf(&[
                    keyword_arg("waited", "WAITED"),
                    keyword_arg("held", "HELD"),
                    keyword_arg("grants", "GRANTS"),
                    keyword_arg("overruns", "OVERRUNS"),
                ]),
            ),
        ],
        ..SLOW_READ_SPEC
    },
    LockSpec {
        name: "lock.list",
        arity: -2,
        summary: "Iterates over the locks in the database, like SCAN.",
        complexity: "O(1) per call, O(N) for a full iteration with N being the number of keys in the database",
        arguments: &[
            required_arg("cursor", ArgumentKind::Integer),
            keyword_option("MATCH", "pattern", ArgumentKind::Pattern),
            COUNT_ARG,
            keyword_option("OWNER", "owner", ArgumentKind::String),
            ArgumentDoc { is_optional: true, ..keyword_arg("noscan", "NOSCAN") },
        ],
        ..SLOW_READ_SPEC
    },
    LockSpec {
        name: "lock.force",
        arity: -2,
        keys: KeySpecLayout::First(DELETE_KEY_FLAGS),
        summary: "Releases a lock regardless of its holder and hands it to the next waiter.",
        complexity: O_LOG_WAITERS_DOC,
        arguments: FORCE_ARGS,
        ..ADMIN_WRITE_SPEC
    },
    LockSpec {
        name: "lock.import",
        arity: -3,
        keys: KeySpecLayout::First(&["RW", "insert"]),
        summary: "Creates a hold that was granted elsewhere, unless the lock has a holder.",
        since_version: "0.7.0",
        arguments: &[
            KEY_ARG,
            OWNER_ARG,
            ArgumentDoc { is_optional: true, ..keyword_arg("plain", "PLAIN") },
            TTL_ARG,
            FENCE_ARG,
            keyword_option("SINCE", "unix-ms", ArgumentKind::Integer),
            PRIORITY_ARG,
            META_ARG,
            MODE_ARG,
        ],
        ..ADMIN_WRITE_SPEC
    },
    LockSpec {
        name: "lock.freeze",
        arity: -3,
        summary: "Stops new grants of the locks that match a pattern, on all nodes.",
        since_version: "0.2.0",
        arguments: &[
            PATTERN_ARG,
            required_arg("reason", ArgumentKind::String),
            TTL_ARG,
            keyword_option("ALLOW", "level", PRIORITY_CHOICES),
        ],
        ..ADMIN_WRITE_SPEC
    },
    LockSpec {
        name: "lock.thaw",
        arity: 2,
        summary: "Ends the freeze with this pattern.",
        since_version: "0.2.0",
        arguments: &[PATTERN_ARG],
        ..ADMIN_WRITE_SPEC
    },
    LockSpec {
        name: "lock.freezes",
        summary: "Lists the freezes of the database.",
        since_version: "0.2.0",
        complexity: "O(N) with N being the number of freezes",
        ..INFO_LIKE_SPEC
    },
    LockSpec {
        name: "lock.acquireall",
        arity: -4,
        flags: &["write", "denyoom", "noscript", "blocking", "movablekeys", "no_multi"],
        keys: KeySpecLayout::Counted(UPDATE_KEY_FLAGS),
        summary: "Acquires several locks, all or none, holding none while it waits.",
        complexity: O_N_KEYS_DOC,
        arguments: &[NUMKEYS_ARG, KEYS_ARG, OWNER_ARG, TTL_ARG, WAIT_ARG, PRIORITY_ARG],
        ..BLOCKING_SPEC
    },
    LockSpec {
        name: "lock.acquireany",
        arity: -4,
        flags: &["write", "denyoom", "noscript", "blocking", "movablekeys", "no_multi"],
        keys: KeySpecLayout::Counted(UPDATE_KEY_FLAGS),
        summary: "Acquires the first of several locks that is free or becomes free. Safe to repeat.",
        since_version: "0.7.0",
        complexity: O_N_KEYS_DOC,
        arguments: &[
            NUMKEYS_ARG,
            KEYS_ARG,
            OWNER_ARG,
            TTL_ARG,
            WAIT_ARG,
            PRIORITY_ARG,
            META_ARG,
            KEEPALIVE_OR_EPHEMERAL,
            ASYNC_ARG,
            WITHTTL_ARG,
            STANDBY_ARG,
            MAXHOLD_ARG,
        ],
        ..BLOCKING_SPEC
    },
    LockSpec {
        name: "lock.releaseall",
        arity: -4,
        keys: KeySpecLayout::Counted(DELETE_KEY_FLAGS),
        summary: "Releases several locks and hands each to its next waiter.",
        complexity: O_N_KEYS_DOC,
        arguments: &[NUMKEYS_ARG, KEYS_ARG, OWNER_ARG],
        ..MULTI_KEY_WRITE_SPEC
    },
    LockSpec {
        name: "lock.slowlog",
        arity: -2,
        summary: "Returns or resets this node's longest waits and holds.",
        complexity: "O(N) with N being the number of entries returned",
        arguments: &[required_arg(
            "subcommand",
            ArgumentKind::OneOf(&[
                subcommand_arg("get", "GET", &[optional_arg("count", ArgumentKind::Integer)]),
                keyword_arg("reset", "RESET"),
                keyword_arg("len", "LEN"),
            ]),
        )],
        ..SLOWLOG_LIKE_SPEC
    },
    LockSpec {
        name: "lock.graph",
        flags: SLOW_READ_SPEC.flags,
        summary: "Returns the wait-for graph of all nodes.",
        complexity: "O(N log(N)) with N being the number of waiting calls",
        ..SLOWLOG_LIKE_SPEC
    },
    LockSpec {
        name: "lock.deadlocks",
        arity: -1,
        summary: "Returns the detected deadlocks, newest first.",
        complexity: "O(N) with N being the number of deadlocks returned",
        arguments: &[COUNT_ARG],
        ..SLOWLOG_LIKE_SPEC
    },
    LockSpec {
        name: "lock.stats",
        flags: SLOW_READ_SPEC.flags,
        summary: "Returns this node's lock counters and its wait and hold times.",
        complexity: "O(N) with N being the number of keys with waiters",
        ..INFO_LIKE_SPEC
    },
    LockSpec {
        name: "lock.health",
        summary: "Returns the upstream's health score (0 to 100) and the reasons for it.",
        ..INFO_LIKE_SPEC
    },
    LockSpec {
        name: "lock.nodes",
        summary: "Lists the Lockgate nodes on this upstream and shows the leader.",
        complexity: "O(N) with N being the number of nodes",
        ..INFO_LIKE_SPEC
    },
    LockSpec {
        name: "lock.cleanup",
        summary: "Removes queue entries left by dead nodes.",
        complexity: "O(N) with N being the number of keys upstream",
        ..ADMIN_WRITE_SPEC
    },
    LockSpec {
        name: "lock.endguard",
        summary: "Ends the restart guard, so that locks are granted again.",
        since_version: "0.6.0",
        complexity: "O(1)",
        ..ADMIN_WRITE_SPEC
    },
    LockSpec {
        name: "lock.forget",
        arity: 2,
        summary: "Makes all nodes forget a family of keys that was wrongly detected as locks.",
        since_version: "0.6.0",
        complexity: "O(N) with N being the number of held locks",
        arguments: &[PATTERN_ARG],
        ..ADMIN_WRITE_SPEC
    },
    LockSpec {
        name: "lock.config",
        arity: -3,
        flags: &["admin", "noscript", "no_multi"],
        summary: "Reads or changes Lockgate's configuration at run time.",
        complexity: "O(N) with N being the number of settings",
        arguments: &[required_arg(
            "subcommand",
            ArgumentKind::OneOf(&[
                subcommand_arg("get", "GET", &[repeated_arg("pattern", ArgumentKind::Pattern)]),
                subcommand_arg("set", "SET", CONFIG_SET_ARGS),
                subcommand_arg("setall", "SETALL", CONFIG_SET_ARGS),
            ]),
        )],
        ..ADMIN_WRITE_SPEC
    },
    LockSpec {
        name: "lock.help",
        summary: "Lists the LOCK commands.",
        ..spec_template(&["noscript", "fast", "no_multi"], &["@fast", "@lock"])
    },
];

/// Looks up a `LOCK.*` command by name, ignoring case.
pub(crate) fn find_lock_command(name: &[u8]) -> Option<&'static LockSpec> {
    static PACKED_NAMES: LazyLock<Vec<PackedCommandName>> =
        LazyLock::new(|| LOCK_COMMANDS.iter().map(|spec| pack_command_name(spec.name.as_bytes())).collect());
    let packed = pack_command_name(name);
    let index = PACKED_NAMES.iter().position(|known| *known == packed)?;
    // A name with trailing NUL bytes packs to the same value.
    LOCK_COMMANDS.get(index).filter(|spec| spec.name.len() == name.len())
}

impl KeySpecLayout {
    /// 1 if the first argument is a key, otherwise 0. `COMMAND` reports this value as first key, last key and key step.
    pub(super) fn fixed_key_index(self) -> i32 {
        match self {
            KeySpecLayout::First(_) | KeySpecLayout::FirstAndInner(_) => 1,
            KeySpecLayout::None | KeySpecLayout::Counted(_) => 0,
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
    use crate::commands::packed_name::PACKED_NAME_MAX_BYTES;

    #[test]
    fn a_command_is_found_by_its_exact_name_in_any_case() {
        for LockSpec { name, .. } in LOCK_COMMANDS {
            assert!(name.len() <= PACKED_NAME_MAX_BYTES, "{name}");
            assert_eq!(find_lock_command(name.to_uppercase().as_bytes()).map(|spec| spec.name), Some(*name));
            assert!(find_lock_command(format!("{name}\0").as_bytes()).is_none(), "{name}");
        }
    }

    /// The minimum and maximum number of command arguments that `argument` can expand to.
    fn arg_count_range(argument: &ArgumentDoc) -> (usize, usize) {
        let has_token = usize::from(argument.keyword.is_some());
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
        (if argument.is_optional { 0 } else { min }, if argument.is_repeatable { usize::MAX } else { max })
    }

    #[test]
    fn every_lock_command_is_fully_described() {
        for spec in LOCK_COMMANDS {
            assert!(spec.name.starts_with("lock.") && spec.name == spec.name.to_ascii_lowercase(), "{}", spec.name);
            assert!(spec.summary.ends_with('.'), "{}", spec.name);
            let all = ArgumentDoc { is_repeatable: false, ..required_arg("all", ArgumentKind::Block(spec.arguments)) };
            let (min, max) = arg_count_range(&all);
            let arity = i32::try_from(min).expect("few arguments") + 1;
            assert_eq!(spec.arity, if max > min { -arity } else { arity }, "{}", spec.name);
            let key = spec.arguments.iter().position(|argument| matches!(argument.kind, ArgumentKind::Key));
            let expected = match spec.keys {
                KeySpecLayout::None => None,
                KeySpecLayout::First(_) | KeySpecLayout::FirstAndInner(_) => Some(0),
                KeySpecLayout::Counted(_) => Some(1),
            };
            assert_eq!(key, expected, "{}", spec.name);
            let are_movable = matches!(spec.keys, KeySpecLayout::Counted(_) | KeySpecLayout::FirstAndInner(_));
            assert_eq!(spec.flags.contains(&"movablekeys"), are_movable, "{}", spec.name);
        }
    }

    #[test]
    fn flags_and_acl_categories_are_consistent() {
        for spec in LOCK_COMMANDS {
            let has = |flag: &str| spec.flags.contains(&flag);
            if [
                "lock.force",
                "lock.import",
                "lock.freeze",
                "lock.thaw",
                "lock.config",
                "lock.cleanup",
                "lock.endguard",
                "lock.forget",
            ]
            .contains(&spec.name)
            {
                assert!(has("admin"), "{}", spec.name);
                assert_eq!(spec.categories, ["@admin", "@dangerous"], "{}", spec.name);
                continue;
            }
            assert!(!has("admin"), "{}", spec.name);
            if ["lock.stats", "lock.health", "lock.nodes", "lock.freezes"].contains(&spec.name) {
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
        assert_eq!(find_lock_command(b"Lock.Acquire").map(|spec| spec.name), Some("lock.acquire"));
        assert!(find_lock_command(b"lock.acquir").is_none());
    }
}
