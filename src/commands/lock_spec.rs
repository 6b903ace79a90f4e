//! Metadata for the `LOCK.*` commands, as reported by `COMMAND` and `COMMAND DOCS` and used by redis-cli for completion and hints. To add a
//! command, add an entry to [`LOCK_COMMANDS`].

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
    pub keys: Keys,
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
pub enum Keys {
    None,
    /// The first argument is the only key.
    First(&'static [&'static str]),
    /// The first argument is the number of keys that follow it.
    Counted(&'static [&'static str]),
    /// The first argument is a key, and a nested command with its own keys follows the second argument (`LOCK.GUARD`).
    FirstAndInner(&'static [&'static str]),
}

/// An argument description for `COMMAND DOCS`.
#[derive(Debug)]
pub struct Argument {
    /// Unique within the command.
    pub name: &'static str,
    /// The placeholder shown in redis-cli hints.
    pub display: &'static str,
    pub kind: Kind,
    /// The keyword that precedes the value, or for [`ArgumentKind::Token`] the keyword itself.
    pub token: Option<&'static str>,
    pub is_optional: bool,
    /// Whether the argument can be repeated.
    pub is_multiple: bool,
}

/// The type of an argument in `COMMAND DOCS`.
#[derive(Debug)]
pub enum Kind {
    Key,
    /// A binary-safe string.
    Text,
    Integer,
    /// A keyword without a value.
    Word,
    /// A glob pattern.
    Pattern,
    /// Exactly one of the nested arguments.
    OneOf(&'static [Argument]),
    /// All of the nested arguments, in order.
    Block(&'static [Argument]),
}

/// The command group, as in redis-cli's `HELP @lock`.
pub const GROUP: &str = "lock";

const fn plain(name: &'static str, kind: Kind) -> Argument {
    Argument { name, display: name, kind, token: None, is_optional: false, is_multiple: false }
}

const fn several(name: &'static str, kind: Kind) -> Argument {
    Argument { name, display: name, kind, token: None, is_optional: false, is_multiple: true }
}

const fn option(token: &'static str, name: &'static str, display: &'static str, kind: Kind) -> Argument {
    Argument { name, display, kind, token: Some(token), is_optional: true, is_multiple: false }
}

const fn word(name: &'static str, token: &'static str) -> Argument {
    Argument { name, display: name, kind: Kind::Word, token: Some(token), is_optional: false, is_multiple: false }
}

/// Describes a subcommand and its arguments.
const fn block(name: &'static str, token: &'static str, arguments: &'static [Argument]) -> Argument {
    let kind = Kind::Block(arguments);
    Argument { name, display: name, kind, token: Some(token), is_optional: false, is_multiple: false }
}

const KEY: Argument = plain("key", Kind::Key);
const OWNER: Argument = plain("owner", Kind::Text);
const LEVELS: Kind =
    Kind::OneOf(&[word("low", "LOW"), word("normal", "NORMAL"), word("high", "HIGH"), word("critical", "CRITICAL")]);
const TTL: Argument = option("TTL", "ttl-ms", "ms", Kind::Integer);
const WAIT: Argument = option("WAIT", "wait-ms", "ms", Kind::Integer);
const PRIORITY: Argument = option("PRIORITY", "level", "level", LEVELS);
const META: Argument = option("META", "text", "text", Kind::Text);
const BINDING: Argument = Argument {
    name: "binding",
    display: "binding",
    kind: Kind::OneOf(&[word("keepalive", "KEEPALIVE"), word("ephemeral", "EPHEMERAL")]),
    token: None,
    is_optional: true,
    is_multiple: false,
};
const FENCE: Argument = option("FENCE", "fence", "fence", Kind::Integer);
const COUNT: Argument = option("COUNT", "count", "count", Kind::Integer);
const NUMKEYS: Argument = plain("numkeys", Kind::Integer);
const KEYS: Argument = several("key", Kind::Key);

// All are `noscript` and `no_multi`: Lockgate executes these commands, so they cannot run in an upstream script or transaction.
const WAITING: &[&str] = &["write", "denyoom", "noscript", "blocking", "no_multi"];
const WAITING_FOR_MANY: &[&str] = &["write", "denyoom", "noscript", "blocking", "movablekeys", "no_multi"];
const CHANGING: &[&str] = &["write", "noscript", "fast", "no_multi"];
const CHANGING_MANY: &[&str] = &["write", "noscript", "movablekeys", "no_multi"];
const LOOKING: &[&str] = &["readonly", "noscript", "fast", "no_multi"];
const LOOKING_LONG: &[&str] = &["readonly", "noscript", "no_multi"];
const TELLING: &[&str] = &["noscript", "fast", "no_multi"];
const RULING: &[&str] = &["admin", "noscript", "no_multi"];
const RULING_AND_CHANGING: &[&str] = &["write", "admin", "noscript", "no_multi"];

const WAITS: &[&str] = &["@write", "@slow", "@blocking", "@lock"];
const CHANGES: &[&str] = &["@write", "@fast", "@lock"];
const CHANGES_SLOWLY: &[&str] = &["@write", "@slow", "@lock"];
const LOOKS: &[&str] = &["@read", "@fast", "@lock"];
const LOOKS_LONG: &[&str] = &["@read", "@slow", "@lock"];
const TELLS: &[&str] = &["@fast", "@lock"];
// Administrative commands must not be granted by `+@lock` or `+@write`.
const RULES: &[&str] = &["@admin", "@dangerous"];
// Commands that reveal other clients' activity have the same categories as `INFO` or `SLOWLOG`.
const LIKE_INFO: &[&str] = &["@slow", "@dangerous"];
const LIKE_SLOW_LOG: &[&str] = &["@admin", "@slow", "@dangerous"];

const UPDATE: &[&str] = &["RW", "access", "update"];
const DELETE: &[&str] = &["RW", "access", "delete"];
const ACCESS: &[&str] = &["RO", "access"];

const BY_WAITERS: &str = "O(log(N)) with N being the number of waiters for the key";
const BY_KEYS: &str = "O(N) with N being the number of keys";

/// All `LOCK.*` commands, in documentation order.
pub const LOCK_COMMANDS: &[LockSpec] = &[
    LockSpec {
        name: "lock.acquire",
        arity: -3,
        flags: WAITING,
        categories: WAITS,
        keys: Keys::First(UPDATE),
        summary: "Acquires the lock on a key, optionally waiting in its queue. Safe to repeat.",
        since: "0.1.0",
        complexity: BY_WAITERS,
        arguments: &[KEY, OWNER, TTL, WAIT, PRIORITY, META, BINDING],
        returns: "The fencing token, or nil if the lock was not granted in time.",
    },
    LockSpec {
        name: "lock.priority",
        arity: -4,
        flags: WAITING,
        categories: WAITS,
        keys: Keys::First(UPDATE),
        summary: "Acquires the lock on a key at a given priority, optionally waiting in its queue.",
        since: "0.1.0",
        complexity: BY_WAITERS,
        arguments: &[KEY, OWNER, plain("level", LEVELS), TTL, WAIT, META, BINDING],
        returns: "The fencing token, or nil if the lock was not granted in time.",
    },
    LockSpec {
        name: "lock.release",
        arity: -3,
        flags: CHANGING,
        categories: CHANGES,
        keys: Keys::First(DELETE),
        summary: "Releases a lock and hands it to the next waiter.",
        since: "0.1.0",
        complexity: BY_WAITERS,
        arguments: &[KEY, OWNER, FENCE],
        returns: "1 if released, 0 if held by another owner or under another fence, -1 if not held.",
    },
    LockSpec {
        name: "lock.extend",
        arity: -4,
        flags: CHANGING,
        categories: CHANGES,
        keys: Keys::First(UPDATE),
        summary: "Sets the remaining lease of a lock that its owner still holds.",
        since: "0.1.0",
        complexity: "O(1)",
        arguments: EXTEND,
        returns: "1, or 0 if the owner does not hold the lock.",
    },
    LockSpec {
        name: "lock.refresh",
        arity: -4,
        flags: CHANGING,
        categories: CHANGES,
        keys: Keys::First(UPDATE),
        summary: "An alias of LOCK.EXTEND.",
        since: "0.1.0",
        complexity: "O(1)",
        arguments: EXTEND,
        returns: "1, or 0 if the owner does not hold the lock.",
    },
    LockSpec {
        name: "lock.guard",
        arity: -4,
        flags: CHANGING_MANY,
        categories: CHANGES_SLOWLY,
        keys: Keys::FirstAndInner(ACCESS),
        summary: "Atomically runs a command if the lock is still held under the given fence.",
        since: "0.1.0",
        complexity: "O(1) plus the complexity of the command",
        arguments: &[KEY, plain("fence", Kind::Integer), plain("command", Kind::Text), OPTIONAL_ARGS],
        returns: "The command's own reply, or a FENCED error.",
    },
    LockSpec {
        name: "lock.transfer",
        arity: -4,
        flags: CHANGING,
        categories: CHANGES,
        keys: Keys::First(UPDATE),
        summary: "Transfers a lock to another owner, skipping the queue.",
        since: "0.1.0",
        complexity: "O(1)",
        arguments: &[KEY, plain("from", Kind::Text), plain("to", Kind::Text), TTL, FENCE],
        returns: "The new fencing token, or nil if the first owner does not hold the lock.",
    },
    LockSpec {
        name: "lock.cancel",
        arity: 3,
        flags: CHANGING,
        categories: CHANGES,
        keys: Keys::First(&["RW", "update"]),
        summary: "Cancels an owner's wait for a key; the waiting call gets nil.",
        since: "0.1.0",
        complexity: BY_WAITERS,
        arguments: &[KEY, OWNER],
        returns: "1 if the waiter was removed, otherwise 0.",
    },
    LockSpec {
        name: "lock.promote",
        arity: 4,
        flags: CHANGING,
        categories: CHANGES,
        keys: Keys::First(&["RW", "update"]),
        summary: "Changes the priority level of a waiter.",
        since: "0.1.0",
        complexity: BY_WAITERS,
        arguments: &[KEY, OWNER, plain("level", LEVELS)],
        returns: "The waiter's new position, or nil if the owner is not waiting.",
    },
    LockSpec {
        name: "lock.position",
        arity: 3,
        flags: LOOKING,
        categories: LOOKS,
        keys: Keys::First(ACCESS),
        summary: "Returns an owner's position in the queue for a key.",
        since: "0.1.0",
        complexity: BY_WAITERS,
        arguments: &[KEY, OWNER],
        returns: "0 for the holder, the position (from 1) for a waiter, otherwise nil.",
    },
    LockSpec {
        name: "lock.info",
        arity: 2,
        flags: LOOKING,
        categories: LOOKS,
        keys: Keys::First(ACCESS),
        summary: "Returns a lock's holder, remaining lease and number of waiters.",
        since: "0.1.0",
        complexity: "O(1)",
        arguments: &[KEY],
        returns: "A map: key, held, owner, fence, ttl, priority, acquired_at, meta, waiters, node; nil where unknown.",
    },
    LockSpec {
        name: "lock.queue",
        arity: -2,
        flags: LOOKING_LONG,
        categories: LOOKS_LONG,
        keys: Keys::First(ACCESS),
        summary: "Lists a lock's waiters in grant order.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of waiters returned",
        arguments: &[KEY, COUNT],
        returns: "An array of maps: owner, priority, waited, deadline, node.",
    },
    LockSpec {
        name: "lock.list",
        arity: -2,
        flags: LOOKING_LONG,
        categories: LOOKS_LONG,
        keys: Keys::None,
        summary: "Iterates over the locks in the database, like SCAN.",
        since: "0.1.0",
        complexity: "O(1) per call, O(N) for a full iteration with N being the number of keys in the database",
        arguments: &[
            plain("cursor", Kind::Integer),
            option("MATCH", "pattern", "pattern", Kind::Pattern),
            COUNT,
            option("OWNER", "owner", "owner", Kind::Text),
        ],
        returns: "The next cursor and an array of LOCK.INFO maps.",
    },
    LockSpec {
        name: "lock.force",
        arity: 2,
        flags: RULING_AND_CHANGING,
        categories: RULES,
        keys: Keys::First(DELETE),
        summary: "Releases a lock regardless of its holder and hands it to the next waiter.",
        since: "0.1.0",
        complexity: BY_WAITERS,
        arguments: &[KEY],
        returns: "1 if a lock was released, otherwise 0.",
    },
    LockSpec {
        name: "lock.acquireall",
        arity: -4,
        flags: WAITING_FOR_MANY,
        categories: WAITS,
        keys: Keys::Counted(UPDATE),
        summary: "Acquires several locks, all or none, holding none while it waits.",
        since: "0.1.0",
        complexity: BY_KEYS,
        arguments: &[NUMKEYS, KEYS, OWNER, TTL, WAIT, PRIORITY],
        returns: "The fencing tokens in the order of the keys, or nil if the locks were not granted in time.",
    },
    LockSpec {
        name: "lock.releaseall",
        arity: -4,
        flags: CHANGING_MANY,
        categories: CHANGES_SLOWLY,
        keys: Keys::Counted(DELETE),
        summary: "Releases several locks and hands each to its next waiter.",
        since: "0.1.0",
        complexity: BY_KEYS,
        arguments: &[NUMKEYS, KEYS, OWNER],
        returns: "The number of locks released.",
    },
    LockSpec {
        name: "lock.slowlog",
        arity: -2,
        flags: LOOKING,
        categories: LIKE_SLOW_LOG,
        keys: Keys::None,
        summary: "Returns or resets this node's longest waits and holds.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of entries returned",
        arguments: &[plain(
            "subcommand",
            Kind::OneOf(&[block("get", "GET", &[COUNT_OF_ENTRIES]), word("reset", "RESET"), word("len", "LEN")]),
        )],
        returns: "GET: an array of maps: id, when, kind, ms, key, owner; LEN: their number; RESET: OK.",
    },
    LockSpec {
        name: "lock.graph",
        arity: 1,
        flags: LOOKING_LONG,
        categories: LIKE_SLOW_LOG,
        keys: Keys::None,
        summary: "Returns the wait-for graph of all nodes.",
        since: "0.1.0",
        complexity: "O(N log(N)) with N being the number of waiting calls",
        arguments: &[],
        returns: "An array of maps: waiter, resource, holder, waited.",
    },
    LockSpec {
        name: "lock.deadlocks",
        arity: -1,
        flags: LOOKING,
        categories: LIKE_SLOW_LOG,
        keys: Keys::None,
        summary: "Returns the detected deadlocks, newest first.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of deadlocks returned",
        arguments: &[COUNT],
        returns: "An array of maps: when, cycle, victim, policy.",
    },
    LockSpec {
        name: "lock.stats",
        arity: 1,
        flags: LOOKING_LONG,
        categories: LIKE_INFO,
        keys: Keys::None,
        summary: "Returns this node's lock counters and its wait and hold times.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of keys with waiters",
        arguments: &[],
        returns: "A map.",
    },
    LockSpec {
        name: "lock.health",
        arity: 1,
        flags: LOOKING,
        categories: LIKE_INFO,
        keys: Keys::None,
        summary: "Returns the upstream's health score (0 to 100) and the reasons for it.",
        since: "0.1.0",
        complexity: "O(1)",
        arguments: &[],
        returns: "A map.",
    },
    LockSpec {
        name: "lock.nodes",
        arity: 1,
        flags: LOOKING,
        categories: LIKE_INFO,
        keys: Keys::None,
        summary: "Lists the Lockgate nodes on this upstream and shows the leader.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of nodes",
        arguments: &[],
        returns: "An array of maps, one for each node.",
    },
    LockSpec {
        name: "lock.cleanup",
        arity: 1,
        flags: RULING_AND_CHANGING,
        categories: RULES,
        keys: Keys::None,
        summary: "Removes queue entries left by dead nodes.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of keys upstream",
        arguments: &[],
        returns: "The number of entries removed.",
    },
    LockSpec {
        name: "lock.config",
        arity: -3,
        flags: RULING,
        categories: RULES,
        keys: Keys::None,
        summary: "Reads or changes Lockgate's configuration at run time.",
        since: "0.1.0",
        complexity: "O(N) with N being the number of settings",
        arguments: &[plain(
            "subcommand",
            Kind::OneOf(&[
                block("get", "GET", &[several("pattern", Kind::Pattern)]),
                block(
                    "set",
                    "SET",
                    &[several("data", Kind::Block(&[plain("name", Kind::Text), plain("value", Kind::Text)]))],
                ),
                block(
                    "setall",
                    "SETALL",
                    &[several("data", Kind::Block(&[plain("name", Kind::Text), plain("value", Kind::Text)]))],
                ),
            ]),
        )],
        returns: "GET: a map of names and values; SET: OK; SETALL: OK once all nodes have applied it.",
    },
    LockSpec {
        name: "lock.help",
        arity: 1,
        flags: TELLING,
        categories: TELLS,
        keys: Keys::None,
        summary: "Lists the LOCK commands.",
        since: "0.1.0",
        complexity: "O(1)",
        arguments: &[],
        returns: "An array of lines.",
    },
];

const EXTEND: &[Argument] = &[KEY, OWNER, plain("ttl", Kind::Integer), FENCE];
const OPTIONAL_ARGS: Argument =
    Argument { name: "arg", display: "arg", kind: Kind::Text, token: None, is_optional: true, is_multiple: true };
const COUNT_OF_ENTRIES: Argument = Argument {
    name: "count",
    display: "count",
    kind: Kind::Integer,
    token: None,
    is_optional: true,
    is_multiple: false,
};

/// Looks up a `LOCK.*` command by name, ignoring case.
pub fn lock_command(name: &[u8]) -> Option<&'static LockSpec> {
    LOCK_COMMANDS.iter().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

impl Keys {
    /// The index of the command's fixed key, or 0 if it has none. `COMMAND` reports this value as first key, last key and step.
    pub(super) fn fixed_place(self) -> i32 {
        match self {
            Keys::First(_) | Keys::FirstAndInner(_) => 1,
            Keys::None | Keys::Counted(_) => 0,
        }
    }
}

impl LockSpec {
    /// Whether the command accepts `args` arguments, including its name.
    pub fn takes(&self, args: usize) -> bool {
        super::table::arity_allows(self.arity, args)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The minimum and maximum number of command arguments that `argument` can expand to.
    fn words(argument: &Argument) -> (usize, usize) {
        let has_token = usize::from(argument.token.is_some());
        let (least, most) = match argument.kind {
            Kind::Word => (1, 1),
            Kind::OneOf(choices) => {
                let choices = choices.iter().map(words);
                let least = choices.clone().map(|(least, _)| least).min().unwrap_or(0) + has_token;
                (least, choices.map(|(_, most)| most).max().unwrap_or(0).saturating_add(has_token))
            }
            Kind::Block(arguments) => arguments
                .iter()
                .map(words)
                .fold((has_token, has_token), |sum, (least, most)| (sum.0 + least, sum.1.saturating_add(most))),
            _ => (1 + has_token, 1 + has_token),
        };
        (if argument.is_optional { 0 } else { least }, if argument.is_multiple { usize::MAX } else { most })
    }

    #[test]
    fn every_lock_command_is_fully_described() {
        for spec in LOCK_COMMANDS {
            assert!(spec.name.starts_with("lock.") && spec.name == spec.name.to_ascii_lowercase(), "{}", spec.name);
            assert!(spec.summary.ends_with('.') && spec.returns.ends_with('.'), "{}", spec.name);
            let all = Argument { is_multiple: false, ..plain("all", Kind::Block(spec.arguments)) };
            let (least, most) = words(&all);
            let arity = i32::try_from(least).expect("few arguments") + 1;
            assert_eq!(spec.arity, if most > least { -arity } else { arity }, "{}", spec.name);
            let key = spec.arguments.iter().position(|argument| matches!(argument.kind, Kind::Key));
            let expected = match spec.keys {
                Keys::None => None,
                Keys::First(_) | Keys::FirstAndInner(_) => Some(0),
                Keys::Counted(_) => Some(1),
            };
            assert_eq!(key, expected, "{}", spec.name);
            let are_movable = matches!(spec.keys, Keys::Counted(_) | Keys::FirstAndInner(_));
            assert_eq!(spec.flags.contains(&"movablekeys"), are_movable, "{}", spec.name);
        }
    }

    #[test]
    fn what_changes_something_is_a_write_what_looks_is_a_read_and_what_rules_is_neither() {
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
