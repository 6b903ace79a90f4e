//! The command catalog for ACL checks. Each subcommand is a separate entry with its own categories and keys.

use foldhash::HashMap;

use super::category::{Categories, CategoryNames};
use super::channels::ChannelUsage;
use super::command_info::{self, CommandInfo};
use super::databases::DatabaseScope;
use super::key_refs::KeyArgs;
use super::keys::KeyFinder;
use super::own::PatternUse;
use super::tips::Tips;
use super::{builtin, command_reply};
use lockgate_resp::commands::CommandTableError;
use lockgate_resp::commands::errors::arity_allows;
use lockgate_resp::protocol::args::{is_one_of, lowercase_into};

/// The index of a command in its [`Catalog`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct CommandId(u16);

impl CommandId {
    pub(crate) fn index(self) -> usize {
        usize::from(self.0)
    }
}

/// The ACL metadata of a command or subcommand.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Command {
    /// The name as it appears in errors, such as `config|get`.
    pub name: Box<str>,
    /// The number of arguments, including the name. A negative value means at least that many.
    pub arity: i32,
    pub categories: Categories,
    /// Whether the command needs no permission and is allowed before `AUTH`.
    pub(crate) is_no_auth: bool,
    pub(crate) is_module: bool,
    pub tips: Tips,
    /// Whether its flags leave only the connection as what the command can change.
    pub affects_only_connection: bool,
    pub(crate) parent: Option<CommandId>,
    pub(crate) subcommands: Vec<CommandId>,
    /// Lockgate commands that share this command's ACL rules, as `LOCK.STATS` shares those of `INFO`.
    pub(crate) permission_inheritors: Vec<CommandId>,
    pub(crate) keys: KeyFinder,
    pub(crate) channels: Option<ChannelUsage>,
    pub(crate) database_scope: DatabaseScope,
    /// For `LOCK.GUARD`, the argument index of the command that it wraps. The wrapped command is authorized too.
    pub(crate) nested_command_index: Option<usize>,
    pub(crate) indirect_key_access: IndirectKeyAccess,
    pub(crate) pattern_use: Option<PatternUse>,
}

/// Data that a command can access without naming it in its arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum IndirectKeyAccess {
    None,
    /// Keys selected by a pattern: `SORT … BY` and `SORT … GET`.
    KeysByPattern,
    /// Anything that the command's script or function accesses.
    Script,
}

impl IndirectKeyAccess {
    fn for_command(name: &str) -> IndirectKeyAccess {
        match name {
            "sort" | "sort_ro" => IndirectKeyAccess::KeysByPattern,
            "eval" | "evalsha" | "eval_ro" | "evalsha_ro" | "fcall" | "fcall_ro" => IndirectKeyAccess::Script,
            _ => IndirectKeyAccess::None,
        }
    }
}

impl Command {
    /// Finds the keys in `args`, which includes the command name.
    pub fn keys(&self, args: &[&[u8]]) -> KeyArgs {
        self.keys.find(args)
    }

    /// Whether Redis accepts `args` arguments for this command, including its name.
    pub fn accepts_arg_count(&self, args: usize) -> bool {
        arity_allows(self.arity, args)
    }
}

/// The result of looking up a command in a [`Catalog`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CommandLookup {
    /// A command or subcommand.
    Command(CommandId),
    /// The command exists, but the given subcommand does not.
    UnknownSubcommand(CommandId),
    /// The command is not in the catalog.
    UnknownCommand,
}

/// All commands of an upstream, plus Lockgate's own.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Catalog {
    commands: Vec<Command>,
    by_name: HashMap<Box<[u8]>, CommandId>,
    categories: CategoryNames,
    /// Whether this is the built-in catalog, which lacks the commands of the upstream's modules.
    is_builtin: bool,
}

/// The categories added by the modules bundled with Redis 8.
const MODULE_CATEGORIES: [&str; 9] =
    ["search", "json", "timeseries", "bloom", "cuckoo", "cms", "topk", "tdigest", "vectorset"];

/// Upper bound on the length of a command name on any server.
const COMMAND_NAME_MAX_BYTES: usize = 64;

impl Catalog {
    /// The catalog of Redis 8.2 and Valkey 9.1, used until the upstream's `COMMAND` reply is known.
    pub fn builtin() -> Catalog {
        Catalog { is_builtin: true, ..Catalog::with_lockgate_commands(builtin::builtin_commands()) }
    }

    /// Builds a catalog from the upstream's `COMMAND` reply (RESP2 or RESP3), and adds Lockgate's commands.
    pub fn from_command_reply(reply: &[u8]) -> Result<Catalog, CommandTableError> {
        Ok(Catalog::with_lockgate_commands(command_reply::parse_commands(reply)?))
    }

    /// Like [`Catalog::from_command_reply`], but without Lockgate's commands, so that it matches the upstream's own ACL checks.
    pub fn without_lock_commands(reply: &[u8]) -> Result<Catalog, CommandTableError> {
        Ok(Catalog::from_command_infos(command_reply::parse_commands(reply)?))
    }

    /// Builds a catalog of `infos` plus Lockgate's commands. Some of the latter copy an upstream command's ACL, as `LOCK.STATS` copies
    /// `INFO`.
    fn with_lockgate_commands(mut infos: Vec<CommandInfo>) -> Catalog {
        infos.extend(command_info::lockgate_commands());
        let mut catalog = Catalog::from_command_infos(infos);
        for (source, inheritor) in command_info::INHERITED_PERMISSIONS {
            let ids = catalog.find_by_name(source.as_bytes()).zip(catalog.find_by_name(inheritor.as_bytes()));
            let Some((source, inheritor)) = ids else { continue };
            catalog.commands[inheritor.index()].categories = catalog.command(source).categories;
            catalog.commands[source.index()].permission_inheritors.push(inheritor);
        }
        catalog
    }

    fn from_command_infos(infos: Vec<CommandInfo>) -> Catalog {
        let mut catalog = Catalog::default();
        for info in infos {
            catalog.add(info, None);
        }
        catalog
    }

    /// Adds a command and its subcommands. Returns `None` if the name is a duplicate or too long, or the catalog is full.
    fn add(&mut self, info: CommandInfo, parent: Option<CommandId>) -> Option<CommandId> {
        let lower = info.name.to_ascii_lowercase();
        if lower.len() > COMMAND_NAME_MAX_BYTES || self.by_name.contains_key(lower.as_bytes()) {
            return None;
        }
        let id = CommandId(u16::try_from(self.commands.len()).ok()?);
        let mut categories = Categories::NONE;
        for name in &info.categories {
            categories = categories.union(self.categories.find_or_add(name.as_bytes()));
        }
        let keys = KeyFinder::new(&lower, info.key_specs, info.unlisted_keys);
        let database_scope = DatabaseScope::for_command(&lower, categories, keys.has_keys());
        self.commands.push(Command {
            name: info.name,
            arity: info.arity,
            categories,
            is_no_auth: info.is_no_auth,
            is_module: info.is_module,
            tips: info.tips,
            affects_only_connection: info.affects_only_connection,
            parent,
            subcommands: Vec::new(),
            permission_inheritors: Vec::new(),
            keys,
            channels: ChannelUsage::for_command(&lower),
            database_scope,
            nested_command_index: info.nested_command_index,
            indirect_key_access: IndirectKeyAccess::for_command(&lower),
            pattern_use: PatternUse::for_command(&lower),
        });
        self.by_name.insert(lower.into_bytes().into(), id);
        let subcommands = info.subcommands.into_iter().filter_map(|info| self.add(info, Some(id))).collect();
        self.commands[id.index()].subcommands = subcommands;
        Some(id)
    }

    /// Returns the command for `id`, which must come from this catalog.
    pub fn command(&self, id: CommandId) -> &Command {
        &self.commands[id.index()]
    }

    /// Iterates over all commands. Subcommands follow their parent.
    pub fn iter(&self) -> impl Iterator<Item = (CommandId, &Command)> {
        (0..).map(CommandId).zip(&self.commands)
    }

    pub(crate) fn commands_in_category(&self, category: Categories) -> impl Iterator<Item = (CommandId, &Command)> {
        self.iter().filter(move |(_, command)| command.categories.intersects(category))
    }

    pub fn command_count(&self) -> usize {
        self.commands.len()
    }

    /// Whether the unknown command or category `name` could come from a module. Only true until the upstream's command list is loaded.
    pub(crate) fn may_belong_to_module(&self, name: &[u8]) -> bool {
        self.is_builtin
            && match name.strip_prefix(b"@") {
                Some(category) => is_one_of(category, &MODULE_CATEGORIES),
                None => name.contains(&b'.'),
            }
    }

    pub fn categories(&self) -> &CategoryNames {
        &self.categories
    }

    /// Looks up a name as written in a rule, such as `get` or `config|get`, ignoring case.
    pub fn find_by_name(&self, name: &[u8]) -> Option<CommandId> {
        self.by_name.get(lowercase_into(name, &mut [0; COMMAND_NAME_MAX_BYTES])?).copied()
    }

    /// The command or subcommand that `args` invokes, if the catalog has it.
    pub fn find_command(&self, args: &[&[u8]]) -> Option<&Command> {
        let CommandLookup::Command(id) = self.find(args) else { return None };
        Some(self.command(id))
    }

    /// The command whose keys only the upstream can name: `args`, or the one that its `LOCK.GUARD` wraps.
    pub fn command_with_unknown_keys<'a, 'b>(&self, args: &'a [&'b [u8]]) -> Option<&'a [&'b [u8]]> {
        let args = args.get(self.find_command(args)?.nested_command_index.unwrap_or(0)..)?;
        self.find_command(args)?.keys(args).is_incomplete().then_some(args)
    }

    /// Looks up the command or subcommand that `args` invokes, as Redis does. Never allocates.
    pub fn find(&self, args: &[&[u8]]) -> CommandLookup {
        let Some((name, rest)) = args.split_first() else { return CommandLookup::UnknownCommand };
        let Some(id) = self.find_by_name(name).filter(|id| self.command(*id).parent.is_none()) else {
            return CommandLookup::UnknownCommand;
        };
        let command = self.command(id);
        let Some(subcommand) = rest.first().filter(|_| !command.subcommands.is_empty()) else {
            return CommandLookup::Command(id);
        };
        let is_requested = |sub: &&CommandId| {
            let name = self.command(**sub).name.as_bytes();
            name.len() == command.name.len() + 1 + subcommand.len()
                && name[command.name.len() + 1..].eq_ignore_ascii_case(subcommand)
        };
        let found = command.subcommands.iter().find(is_requested);
        found.copied().map_or(CommandLookup::UnknownSubcommand(id), CommandLookup::Command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lookup(catalog: &Catalog, line: &str) -> String {
        let args: Vec<&[u8]> = line.split_whitespace().map(str::as_bytes).collect();
        match catalog.find(&args) {
            CommandLookup::Command(id) => catalog.command(id).name.to_string(),
            CommandLookup::UnknownSubcommand(id) => format!("{}?", catalog.command(id).name),
            CommandLookup::UnknownCommand => "?".into(),
        }
    }

    #[test]
    fn commands_and_subcommands_are_found_in_any_case() {
        let catalog = Catalog::builtin();
        for (line, name) in [
            ("GET k", "get"),
            ("Config GET x", "config|get"),
            ("CONFIG", "config"),
            ("config nosuch", "config?"),
            ("config|get x", "?"),
            ("nosuch", "?"),
            ("", "?"),
            ("LOCK.Acquire k o", "lock.acquire"),
            ("lock.slowlog RESET", "lock.slowlog|reset"),
        ] {
            assert_eq!(lookup(&catalog, line), name, "{line}");
        }
        assert_eq!(lookup(&catalog, &"x".repeat(1000)), "?");
    }

    #[test]
    fn lock_status_commands_inherit_upstream_categories() {
        let catalog = Catalog::builtin();
        let categories = |name: &str| catalog.find_by_name(name.as_bytes()).map(|id| catalog.command(id).categories);
        assert_eq!(categories("lock.stats"), categories("info"));
        assert_eq!(categories("lock.graph"), categories("slowlog|get"));
        assert_eq!(categories("lock.slowlog|reset"), categories("slowlog|reset"));
        let lock = catalog.categories().find(b"lock").expect("ours");
        for name in ["lock.force", "lock.config", "lock.config|set", "lock.cleanup", "lock.stats"] {
            assert!(!categories(name).expect("ours").intersects(lock), "{name}");
        }
        for name in ["lock.acquire", "lock.info", "lock.guard", "lock.help"] {
            assert!(categories(name).expect("ours").intersects(lock), "{name}");
        }
    }
}
