//! Command descriptions from which a catalog is built. They come from the upstream, the built-in list, or Lockgate's own commands.

use super::keys::{BeginSearch, FindKeys, KeyPermission, KeySpec};
use lockgate_resp::commands::{KeyLayout, LOCK_COMMANDS, LockSpec};

/// The `COMMAND` metadata of a command and its subcommands.
#[derive(Clone, Debug)]
pub(super) struct CommandInfo {
    pub name: Box<str>,
    pub arity: i32,
    /// ACL category names, without the `@` prefix.
    pub categories: Vec<String>,
    pub is_no_auth: bool,
    pub is_module: bool,
    /// Whether only the command's module can locate its keys.
    pub has_opaque_keys: bool,
    pub specs: Vec<KeySpec>,
    pub subcommands: Vec<CommandInfo>,
    pub nested_command_index: Option<usize>,
}

/// Pairs of an upstream command and a Lockgate command that inherits its ACL permissions.
pub(super) const INHERITED_PERMISSIONS: [(&str, &str); 9] = [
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
const LOCK_SUBCOMMANDS: [(&str, &[&str]); 2] =
    [("lock.slowlog", &["get", "len", "reset"]), ("lock.config", &["get", "set", "setall"])];

/// Lockgate serves `SENTINEL` for discovery only, which reveals nothing but addresses to connect to.
const SENTINEL: &str = "sentinel";

/// Whether Lockgate provides this command, so that the upstream need not know it.
pub(super) fn is_lockgate_command(name: &str) -> bool {
    name.starts_with("lock.") || name == SENTINEL
}

/// The commands that Lockgate adds.
pub(super) fn lockgate_commands() -> impl Iterator<Item = CommandInfo> {
    let sentinel = CommandInfo {
        name: SENTINEL.into(),
        arity: -2,
        categories: vec!["slow".to_owned(), "connection".to_owned()],
        is_no_auth: false,
        is_module: false,
        has_opaque_keys: false,
        specs: Vec::new(),
        subcommands: Vec::new(),
        nested_command_index: None,
    };
    let lock_commands = LOCK_COMMANDS.iter().map(|spec| {
        let subcommand_names = LOCK_SUBCOMMANDS
            .iter()
            .find(|(name, _)| *name == spec.name)
            .map_or(&[][..], |(_, subcommand_names)| subcommand_names);
        let command_info = |name: String| CommandInfo {
            name: name.into(),
            arity: spec.arity,
            categories: spec.categories.iter().map(|name| name.trim_start_matches('@').to_owned()).collect(),
            is_no_auth: false,
            is_module: false,
            has_opaque_keys: false,
            specs: specs(spec),
            subcommands: Vec::new(),
            nested_command_index: matches!(spec.keys, KeyLayout::FirstAndInner(_)).then_some(3),
        };
        let subcommands =
            subcommand_names.iter().map(|subcommand| command_info(format!("{}|{subcommand}", spec.name))).collect();
        CommandInfo { subcommands, ..command_info(spec.name.to_owned()) }
    });
    lock_commands.chain([sentinel])
}

fn specs(spec: &LockSpec) -> Vec<KeySpec> {
    let (flags, find) = match spec.keys {
        KeyLayout::None => return Vec::new(),
        // The keys of a guarded command are checked when that command is authorized.
        KeyLayout::First(flags) | KeyLayout::FirstAndInner(flags) => {
            (flags, FindKeys::Range { last: 0, step: 1, limit: 0 })
        }
        KeyLayout::Counted(flags) => (flags, FindKeys::Count { index: 0, first: 1, step: 1 }),
    };
    let mut key = KeySpec {
        permission: KeyPermission::NONE,
        is_not_key: false,
        is_incomplete: false,
        has_variable_flags: false,
        begin: BeginSearch::Index(1),
        find,
    };
    flags.iter().for_each(|flag| key.apply_flag(flag.as_bytes()));
    vec![key]
}

impl KeySpec {
    /// Applies one of the key specification flags reported by `COMMAND`.
    pub fn apply_flag(&mut self, flag: &[u8]) {
        match flag {
            b"access" => self.permission = self.permission.union(KeyPermission::READ),
            b"insert" | b"update" | b"delete" => self.permission = self.permission.union(KeyPermission::WRITE),
            b"not_key" => self.is_not_key = true,
            b"incomplete" => self.is_incomplete = true,
            b"variable_flags" => self.has_variable_flags = true,
            _ => {}
        }
    }
}
