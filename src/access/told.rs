//! Command descriptions from which a catalog is built. They come from the upstream, the built-in list, or Lockgate's own commands.

use super::keys::{Begin, Find, KeySpec, Touch};
use crate::commands::{Keys, LOCK_COMMANDS, LockSpec};

/// The `COMMAND` metadata of a command and its subcommands.
#[derive(Clone, Debug)]
pub(super) struct ToldCommand {
    pub name: Box<str>,
    pub arity: i32,
    /// ACL category names, without the `@` prefix.
    pub categories: Vec<String>,
    pub is_free: bool,
    pub is_module: bool,
    /// Whether only the command's module can locate its keys.
    pub is_opaque: bool,
    pub specs: Vec<KeySpec>,
    pub subcommands: Vec<ToldCommand>,
    pub inner_at: Option<usize>,
}

/// Pairs of an upstream command and a Lockgate command that inherits its ACL permissions.
pub(super) const FOLLOWERS: [(&str, &str); 9] = [
    ("info", "lock.stats"),
    ("info", "lock.health"),
    ("info", "lock.nodes"),
    ("slowlog", "lock.slowlog"),
    ("slowlog|get", "lock.slowlog|get"),
    ("slowlog|len", "lock.slowlog|len"),
    ("slowlog|reset", "lock.slowlog|reset"),
    ("slowlog|get", "lock.graph"),
    ("slowlog|get", "lock.deadlocks"),
];

/// The Lockgate commands that have subcommands for ACL rules to name.
const WITH_WORDS: [(&str, &[&str]); 2] =
    [("lock.slowlog", &["get", "len", "reset"]), ("lock.config", &["get", "set", "setall"])];

/// Lockgate serves `SENTINEL` for discovery only, which reveals nothing but addresses to connect to.
const SENTINEL: &str = "sentinel";

/// Whether Lockgate provides this command, so that the upstream need not know it.
pub(super) fn is_of_lockgate(name: &str) -> bool {
    name.starts_with("lock.") || name == SENTINEL
}

/// The commands that Lockgate adds.
pub(super) fn of_lockgate() -> impl Iterator<Item = ToldCommand> {
    let sentinel = ToldCommand {
        name: SENTINEL.into(),
        arity: -2,
        categories: vec!["slow".to_owned(), "connection".to_owned()],
        is_free: false,
        is_module: false,
        is_opaque: false,
        specs: Vec::new(),
        subcommands: Vec::new(),
        inner_at: None,
    };
    let ours = LOCK_COMMANDS.iter().map(|spec| {
        let words = WITH_WORDS.iter().find(|(name, _)| *name == spec.name).map_or(&[][..], |(_, words)| words);
        let one = |name: String| ToldCommand {
            name: name.into(),
            arity: spec.arity,
            categories: spec.categories.iter().map(|name| name.trim_start_matches('@').to_owned()).collect(),
            is_free: false,
            is_module: false,
            is_opaque: false,
            specs: specs(spec),
            subcommands: Vec::new(),
            inner_at: matches!(spec.keys, Keys::FirstAndInner(_)).then_some(3),
        };
        let subcommands = words.iter().map(|word| one(format!("{}|{word}", spec.name))).collect();
        ToldCommand { subcommands, ..one(spec.name.to_owned()) }
    });
    ours.chain([sentinel])
}

fn specs(spec: &LockSpec) -> Vec<KeySpec> {
    let (flags, find) = match spec.keys {
        Keys::None => return Vec::new(),
        // The keys of a guarded command are checked when that command is authorized.
        Keys::First(flags) | Keys::FirstAndInner(flags) => (flags, Find::Range { last: 0, step: 1, limit: 0 }),
        Keys::Counted(flags) => (flags, Find::Count { index: 0, first: 1, step: 1 }),
    };
    let mut key = KeySpec {
        touch: Touch::NONE,
        is_not_key: false,
        is_incomplete: false,
        is_variable: false,
        begin: Begin::Index(1),
        find,
    };
    flags.iter().for_each(|flag| key.flag(flag.as_bytes()));
    vec![key]
}

impl KeySpec {
    /// Applies one of the key specification flags reported by `COMMAND`.
    pub fn flag(&mut self, flag: &[u8]) {
        match flag {
            b"access" => self.touch = self.touch.and(Touch::READ),
            b"insert" | b"update" | b"delete" => self.touch = self.touch.and(Touch::WRITE),
            b"not_key" => self.is_not_key = true,
            b"incomplete" => self.is_incomplete = true,
            b"variable_flags" => self.is_variable = true,
            _ => {}
        }
    }
}
