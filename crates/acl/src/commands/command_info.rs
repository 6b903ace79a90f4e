//! Command descriptions from which a catalog is built. They come from the upstream, the built-in list, or Lockgate's own commands.

use super::key_refs::KeyPermission;
use super::keys::{BeginSearch, FindKeys, KeySpec};
use super::own::SENTINEL_COMMAND;
use super::tips::Tips;
use lockgate_resp::commands::{KeySpecLayout, LOCK_COMMANDS, LockSpec};

/// The `COMMAND` metadata of a command and its subcommands.
#[derive(Clone, Debug, Default)]
pub(crate) struct CommandInfo {
    pub name: Box<str>,
    pub arity: i32,
    /// ACL category names, without the `@` prefix.
    pub categories: Vec<String>,
    pub is_no_auth: bool,
    pub is_module: bool,
    /// Set if the command has keys that no specification describes: the permission to assume for them.
    pub unlisted_keys: Option<KeyPermission>,
    pub tips: Tips,
    /// Whether its flags leave only the connection as what the command can change.
    pub affects_only_connection: bool,
    pub key_specs: Vec<KeySpec>,
    pub subcommands: Vec<CommandInfo>,
    pub nested_command_index: Option<usize>,
}

/// Pairs of an upstream command and a Lockgate command that inherits its ACL permissions.
pub(crate) const INHERITED_PERMISSIONS: [(&str, &str); 10] = [
    ("info", "lock.stats"),
    ("info", "lock.health"),
    ("info", "lock.nodes"),
    ("info", "lock.freezes"),
    ("slowlog", "lock.slowlog"),
    ("slowlog|get", "lock.slowlog|get"),
    ("slowlog|len", "lock.slowlog|len"),
    ("slowlog|reset", "lock.slowlog|reset"),
    ("slowlog|get", "lock.graph"),
    ("slowlog|get", "lock.deadlocks"),
];

pub(crate) fn lockgate_commands() -> impl Iterator<Item = CommandInfo> {
    let categories = vec!["slow".to_owned(), "connection".to_owned()];
    let sentinel = CommandInfo { name: SENTINEL_COMMAND.into(), arity: -2, categories, ..CommandInfo::default() };
    LOCK_COMMANDS.iter().map(describe_lock_command).chain([sentinel])
}

fn describe_lock_command(spec: &LockSpec) -> CommandInfo {
    let info = CommandInfo {
        name: spec.name.into(),
        arity: spec.arity,
        categories: spec.categories.iter().map(|name| name.trim_start_matches('@').to_owned()).collect(),
        key_specs: key_specs(spec),
        nested_command_index: matches!(spec.keys, KeySpecLayout::FirstAndInner(_)).then_some(3),
        ..CommandInfo::default()
    };
    // The subcommands that ACL rules can name.
    let names: &[&str] = match spec.name {
        "lock.slowlog" => &["get", "len", "reset"],
        "lock.config" => &["get", "set", "setall"],
        _ => &[],
    };
    let subcommand = |name| CommandInfo { name: format!("{}|{name}", spec.name).into(), ..info.clone() };
    CommandInfo { subcommands: names.iter().map(subcommand).collect(), ..info }
}

fn key_specs(spec: &LockSpec) -> Vec<KeySpec> {
    let (flags, find_keys) = match spec.keys {
        KeySpecLayout::None => return Vec::new(),
        // Only the lock key is listed. The command that `LOCK.GUARD` wraps is authorized separately, with its own keys.
        KeySpecLayout::First(flags) | KeySpecLayout::FirstAndInner(flags) => {
            (flags, FindKeys::Range { last: 0, step: 1, limit: 0 })
        }
        KeySpecLayout::Counted(flags) => (flags, FindKeys::Count { index: 0, first: 1, step: 1 }),
    };
    let mut key = KeySpec { begin: BeginSearch::Index(1), find_keys, ..KeySpec::default() };
    flags.iter().for_each(|flag| key.apply_flag(flag.as_bytes()));
    vec![key]
}
