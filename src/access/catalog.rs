//! The command catalog for ACL checks. Each subcommand is a separate entry with its own categories and keys.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use super::builtin;
use super::category::{Categories, CategoryNames};
use super::channels::Channels;
use super::databases::Reach;
use super::keys::{KeyFinder, KeyRefs};
use super::learn;
use super::told::{self, ToldCommand};
use crate::commands::LearnError;

/// The index of a command in its [`Catalog`].
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CommandId(u16);

impl CommandId {
    pub(super) fn index(self) -> usize {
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
    pub is_free: bool,
    pub(super) is_module: bool,
    /// Whether only the command's module can locate its keys.
    pub(super) is_opaque: bool,
    pub(super) parent: Option<CommandId>,
    pub(super) subcommands: Vec<CommandId>,
    /// Lockgate commands that a rule for this command also allows or denies.
    pub(super) followers: Vec<CommandId>,
    pub(super) keys: KeyFinder,
    pub(super) channels: Option<Channels>,
    pub(super) reach: Reach,
    /// The argument index of a nested command (`LOCK.GUARD`), which is authorized as well.
    pub(super) inner_at: Option<usize>,
    pub(super) beyond: Beyond,
}

/// Data that a command can access without naming it in its arguments.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum Beyond {
    #[default]
    Nothing,
    /// Keys selected by a pattern: `SORT … BY` and `SORT … GET`.
    KeysByPattern,
    /// Anything that the command's script or function accesses.
    Script,
}

impl Beyond {
    /// Classifies a lowercase command name.
    fn of(name: &str) -> Beyond {
        match name {
            "sort" | "sort_ro" => Beyond::KeysByPattern,
            "eval" | "evalsha" | "eval_ro" | "evalsha_ro" | "fcall" | "fcall_ro" => Beyond::Script,
            _ => Beyond::Nothing,
        }
    }
}

impl Command {
    /// Finds the keys in `args`, which includes the command name.
    pub fn keys(&self, args: &[&[u8]]) -> KeyRefs {
        self.keys.find(args)
    }

    /// Whether Redis accepts `args` arguments for this command, including its name.
    pub fn takes(&self, args: usize) -> bool {
        let least = self.arity.unsigned_abs() as usize;
        if self.arity < 0 { args >= least } else { args == least }
    }
}

/// The result of looking up a command in a [`Catalog`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Found {
    /// A command or subcommand.
    Command(CommandId),
    /// The command exists, but the given subcommand does not.
    NoSubcommand(CommandId),
    /// The command is not in the catalog.
    Nothing,
}

/// All commands of an upstream, plus Lockgate's own.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Catalog {
    commands: Vec<Command>,
    by_name: HashMap<Box<[u8]>, CommandId, BuildHasherDefault<NameHasher>>,
    categories: CategoryNames,
    /// Whether this is the built-in catalog, which lacks the commands of the upstream's modules.
    is_builtin: bool,
}

/// The categories added by the modules bundled with Redis 8.
const OF_MODULES: [&str; 9] =
    ["search", "json", "timeseries", "bloom", "cuckoo", "cms", "topk", "tdigest", "vectorset"];

/// Upper bound on the length of a command name on any server.
const NAME_MAX: usize = 64;

impl Catalog {
    /// The catalog of Redis 8.2 and Valkey 9.1, used until the upstream's `COMMAND` reply is known.
    pub fn builtin() -> Catalog {
        Catalog { is_builtin: true, ..Catalog::from_told(builtin::commands()) }
    }

    /// Builds a catalog from the upstream's `COMMAND` reply (RESP2 or RESP3), and adds Lockgate's commands.
    pub fn learn(reply: &[u8]) -> Result<Catalog, LearnError> {
        Ok(Catalog::from_told(learn::commands(reply)?))
    }

    /// Like [`Catalog::from_command_reply`], but without Lockgate's commands, so that it matches the upstream's own ACL checks.
    pub fn learn_bare(reply: &[u8]) -> Result<Catalog, LearnError> {
        Ok(Catalog::of(learn::commands(reply)?.into_iter()))
    }

    fn from_told(told: Vec<ToldCommand>) -> Catalog {
        let mut catalog = Catalog::of(told.into_iter().chain(told::of_lockgate()));
        catalog.let_follow();
        catalog
    }

    fn of(told: impl Iterator<Item = ToldCommand>) -> Catalog {
        let mut catalog = Catalog {
            commands: Vec::new(),
            by_name: HashMap::default(),
            categories: CategoryNames::default(),
            is_builtin: false,
        };
        told.for_each(|command| catalog.add(command));
        catalog
    }

    fn add(&mut self, told: ToldCommand) {
        let ToldCommand { subcommands, .. } = &told;
        let subcommands = subcommands.clone();
        let Some(parent) = self.add_one(told, None) else { return };
        for subcommand in subcommands {
            if let Some(id) = self.add_one(subcommand, Some(parent)) {
                self.commands[parent.index()].subcommands.push(id);
            }
        }
    }

    /// Adds one entry. Returns `None` if the name is a duplicate or too long, or the catalog is full.
    fn add_one(&mut self, told: ToldCommand, parent: Option<CommandId>) -> Option<CommandId> {
        let lower = told.name.to_ascii_lowercase();
        if lower.len() > NAME_MAX || self.by_name.contains_key(lower.as_bytes()) {
            return None;
        }
        let id = CommandId(u16::try_from(self.commands.len()).ok()?);
        let categories = told
            .categories
            .iter()
            .fold(Categories::NONE, |all, name| all.and(self.categories.find_or_add(name.as_bytes())));
        let keys = KeyFinder::new(&lower, told.specs);
        let reach = Reach::of(&lower, categories, keys.has_keys());
        self.commands.push(Command {
            name: told.name,
            arity: told.arity,
            categories,
            is_free: told.is_free,
            is_module: told.is_module,
            is_opaque: told.is_opaque,
            parent,
            subcommands: Vec::new(),
            followers: Vec::new(),
            keys,
            channels: Channels::of(&lower),
            reach,
            inner_at: told.inner_at,
            beyond: Beyond::of(&lower),
        });
        self.by_name.insert(lower.into_bytes().into(), id);
        Some(id)
    }

    /// Makes some Lockgate commands inherit the categories and rules of an upstream command, as `LOCK.STATS` does from `INFO`.
    fn let_follow(&mut self) {
        for (leader, follower) in told::FOLLOWERS {
            let (Some(leader), Some(follower)) = (self.named(leader.as_bytes()), self.named(follower.as_bytes()))
            else {
                continue;
            };
            self.commands[follower.index()].categories = self.commands[leader.index()].categories;
            self.commands[leader.index()].followers.push(follower);
        }
    }

    /// Returns the command for `id`, which must come from this catalog.
    pub fn command(&self, id: CommandId) -> &Command {
        &self.commands[id.index()]
    }

    /// Iterates over all commands. Subcommands follow their parent.
    pub fn iter(&self) -> impl Iterator<Item = (CommandId, &Command)> {
        (0..).map(CommandId).zip(&self.commands)
    }

    pub fn len(&self) -> usize {
        self.commands.len()
    }

    pub fn is_empty(&self) -> bool {
        self.commands.is_empty()
    }

    /// Whether a rule may use this unknown name, because it could belong to a module of an upstream that has not been queried yet.
    pub(super) fn may_come(&self, name: &[u8]) -> bool {
        self.is_builtin
            && match name.strip_prefix(b"@") {
                Some(category) => OF_MODULES.iter().any(|known| category.eq_ignore_ascii_case(known.as_bytes())),
                None => name.contains(&b'.'),
            }
    }

    pub fn categories(&self) -> &CategoryNames {
        &self.categories
    }

    /// Looks up a name as written in a rule, such as `get` or `config|get`, ignoring case.
    pub fn named(&self, name: &[u8]) -> Option<CommandId> {
        let mut lower = [0; NAME_MAX];
        let lower = lower.get_mut(..name.len())?;
        lower.copy_from_slice(name);
        lower.make_ascii_lowercase();
        self.by_name.get(&*lower).copied()
    }

    /// Looks up the command or subcommand that `args` invokes, as Redis does. Never allocates.
    pub fn find(&self, args: &[&[u8]]) -> Found {
        let Some((name, rest)) = args.split_first() else { return Found::Nothing };
        let Some(id) = self.named(name).filter(|id| self.command(*id).parent.is_none()) else { return Found::Nothing };
        let command = self.command(id);
        let Some(word) = rest.first().filter(|_| !command.subcommands.is_empty()) else { return Found::Command(id) };
        let is_word = |sub: &&CommandId| {
            let name = self.command(**sub).name.as_bytes();
            name.len() == command.name.len() + 1 + word.len()
                && name[command.name.len() + 1..].eq_ignore_ascii_case(word)
        };
        match command.subcommands.iter().find(is_word) {
            Some(sub) => Found::Command(*sub),
            None => Found::NoSubcommand(id),
        }
    }
}

/// An FNV-1a hasher. It is sufficient because names are short and only the upstream chooses the table's keys.
#[derive(Clone, Copy)]
struct NameHasher(u64);

impl Default for NameHasher {
    fn default() -> Self {
        NameHasher(0xcbf2_9ce4_8422_2325)
    }
}

impl Hasher for NameHasher {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.0 = (self.0 ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        }
    }

    fn write_usize(&mut self, number: usize) {
        self.0 ^= number as u64;
    }

    fn finish(&self) -> u64 {
        // The hash table uses the upper bits, which FNV mixes poorly.
        self.0 ^ self.0.rotate_left(32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(catalog: &Catalog, line: &str) -> String {
        let args: Vec<&[u8]> = line.split_whitespace().map(str::as_bytes).collect();
        match catalog.find(&args) {
            Found::Command(id) => catalog.command(id).name.to_string(),
            Found::NoSubcommand(id) => format!("{}?", catalog.command(id).name),
            Found::Nothing => "?".into(),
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
            assert_eq!(found(&catalog, line), name, "{line}");
        }
        assert_eq!(found(&catalog, &"x".repeat(1000)), "?");
    }

    #[test]
    fn what_tells_of_lockgate_goes_with_what_tells_of_the_upstream() {
        let catalog = Catalog::builtin();
        let categories = |name: &str| catalog.named(name.as_bytes()).map(|id| catalog.command(id).categories);
        assert_eq!(categories("lock.stats"), categories("info"));
        assert_eq!(categories("lock.graph"), categories("slowlog|get"));
        assert_eq!(categories("lock.slowlog|reset"), categories("slowlog|reset"));
        let lock = catalog.categories().find(b"lock").expect("ours");
        for name in ["lock.force", "lock.config", "lock.config|set", "lock.cleanup", "lock.stats"] {
            assert!(!categories(name).expect("ours").has_any(lock), "{name}");
        }
        for name in ["lock.acquire", "lock.info", "lock.guard", "lock.help"] {
            assert!(categories(name).expect("ours").has_any(lock), "{name}");
        }
    }
}
