//! ACL selectors: sets of allowed commands, keys, channels and databases. A user has a root selector, plus one per parenthesized rule.

use super::pattern::AclPattern;
use super::rule::RuleError;
use crate::arguments::{has_whitespace_or_nul, truncate_at_nul};
use crate::commands::catalog::{Catalog, CommandId};
use crate::commands::category::Categories;
use crate::commands::key_refs::KeyPermission;
use crate::dialect::Dialect;

/// A bit set with one bit per command in a catalog.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(crate) struct CommandBitSet(Vec<u64>);

impl CommandBitSet {
    fn all(commands: usize, value: bool) -> CommandBitSet {
        CommandBitSet(vec![if value { u64::MAX } else { 0 }; commands.div_ceil(64)])
    }

    pub fn contains(&self, id: CommandId) -> bool {
        self.0.get(id.index() / 64).is_some_and(|word| word >> (id.index() % 64) & 1 == 1)
    }

    fn set(&mut self, id: CommandId, value: bool) {
        if let Some(word) = self.0.get_mut(id.index() / 64) {
            let bit = 1 << (id.index() % 64);
            *word = if value { *word | bit } else { *word & !bit };
        }
    }
}

/// A `+name` or `-name` rule as it was given. The name is a command, or a category with its `@` prefix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CommandRule {
    pub allows: bool,
    pub name: Box<[u8]>,
}

/// The commands that a selector allows.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct AllowedCommands {
    /// Whether all commands are allowed, so that the bit set need not be checked.
    pub all: bool,
    /// Whether the rules start with `+@all`, which also allows commands that the upstream adds later.
    pub allows_future_commands: bool,
    pub allowed: CommandBitSet,
    /// Otherwise denied commands that are allowed with specific first arguments, as in `+select|0`.
    pub first_args: Vec<(CommandId, Vec<Box<[u8]>>)>,
    pub rules: Vec<CommandRule>,
}

impl AllowedCommands {
    pub fn none(catalog: &Catalog) -> Self {
        let allowed = CommandBitSet::all(catalog.len(), false);
        AllowedCommands {
            all: false,
            allows_future_commands: false,
            allowed,
            first_args: Vec::new(),
            rules: Vec::new(),
        }
    }

    /// Applies `+@all` or `-@all`.
    pub fn set_all(&mut self, value: bool, catalog: &Catalog) {
        *self = AllowedCommands {
            all: value,
            allows_future_commands: value,
            allowed: CommandBitSet::all(catalog.len(), value),
            ..AllowedCommands::none(catalog)
        };
    }

    pub fn set_one(&mut self, id: CommandId, value: bool) {
        self.allowed.set(id, value);
        if !value {
            self.all = false;
        }
    }

    /// Allows or denies a command, its subcommands, and the Lockgate commands that inherit from them.
    pub fn set(&mut self, id: CommandId, value: bool, catalog: &Catalog) {
        let command = catalog.command(id);
        self.first_args.retain(|(of, _)| *of != id);
        for one in std::iter::once(&id).chain(&command.subcommands) {
            self.set_one(*one, value);
            for inheritor in &catalog.command(*one).inheriting_commands {
                self.set_one(*inheritor, value);
            }
        }
    }

    pub fn set_category(&mut self, category: Categories, value: bool, catalog: &Catalog, dialect: Dialect) {
        for (id, command) in catalog.iter() {
            if command.categories.intersects(category) && !(dialect.categories_skip_modules && command.is_module) {
                self.set(id, value, catalog);
            }
        }
    }

    /// Records a rule and drops the earlier rules that it overrides.
    fn record_rule(&mut self, allows: bool, name: &[u8]) {
        let name = name.to_ascii_lowercase();
        self.rules.retain(|rule| {
            let rest = rule.name.strip_prefix(name.as_slice());
            rest.is_none_or(|rest| !rest.is_empty() && rest[0] != b'|')
        });
        self.rules.push(CommandRule { allows, name: name.into() });
    }

    /// Reapplies the recorded rules to a new catalog.
    pub fn set_catalog(&mut self, catalog: &Catalog, dialect: Dialect) {
        let rules = std::mem::take(&mut self.rules);
        self.set_all(self.allows_future_commands, catalog);
        for rule in &rules {
            // Keep the rule, because its command may exist again in a later catalog.
            if self.apply(rule.allows, &rule.name, catalog, dialect).is_err() {
                self.rules.push(rule.clone());
            }
        }
    }

    /// Applies `+name` or `-name`, where `name` is a command or a category other than `@all`.
    pub fn apply(&mut self, allows: bool, name: &[u8], catalog: &Catalog, dialect: Dialect) -> Result<(), RuleError> {
        match self.apply_known(allows, name, catalog, dialect) {
            // The rule stays inactive until the upstream's commands are known.
            Err(RuleError::Unknown) if catalog.may_belong_to_module(name) => {
                self.record_rule(allows, name);
                Ok(())
            }
            outcome => outcome,
        }
    }

    fn apply_known(&mut self, allows: bool, name: &[u8], catalog: &Catalog, dialect: Dialect) -> Result<(), RuleError> {
        if let Some(category) = name.strip_prefix(b"@") {
            let found = catalog.categories().find(category).ok_or(RuleError::Unknown)?;
            self.set_category(found, allows, catalog, dialect);
            self.record_rule(allows, name);
            return Ok(());
        }
        if allows && let Some(separator_index) = name.iter().rposition(|byte| *byte == b'|') {
            return self.allow_subcommand_or_first_arg(name, separator_index, catalog);
        }
        let id = catalog.find_by_name(name).ok_or(RuleError::Unknown)?;
        self.set(id, allows, catalog);
        self.record_rule(allows, catalog.command(id).name.as_bytes());
        Ok(())
    }

    /// Applies `+command|arg`, which allows a subcommand or, for a command without subcommands, a first argument.
    fn allow_subcommand_or_first_arg(
        &mut self,
        name: &[u8],
        separator_index: usize,
        catalog: &Catalog,
    ) -> Result<(), RuleError> {
        let id = catalog.find_by_name(&name[..separator_index]).ok_or(RuleError::Unknown)?;
        let (command, arg) = (catalog.command(id), &name[separator_index + 1..]);
        if command.parent.is_some() {
            return Err(RuleError::FirstArgOfSubcommand);
        }
        // An argument with whitespace could not be parsed back from a saved file.
        if arg.is_empty() || has_whitespace_or_nul(arg) {
            return Err(RuleError::Syntax);
        }
        if command.subcommands.is_empty() {
            self.allow_first_arg(id, arg);
        } else {
            self.set(catalog.find_by_name(name).ok_or(RuleError::Unknown)?, true, catalog);
        }
        self.record_rule(true, name);
        Ok(())
    }

    fn allow_first_arg(&mut self, id: CommandId, arg: &[u8]) {
        match self.first_args.iter_mut().find(|(command_id, _)| *command_id == id) {
            Some((_, first_args)) if first_args.iter().any(|known| known.eq_ignore_ascii_case(arg)) => {}
            Some((_, first_args)) => first_args.push(arg.into()),
            None => self.first_args.push((id, vec![arg.into()])),
        }
    }

    /// Whether the command is allowed with `args`, which includes its name.
    pub fn allows(&self, id: CommandId, args: &[&[u8]]) -> bool {
        self.all || self.allowed.contains(id) || (!self.first_args.is_empty() && self.allows_first_arg(id, args))
    }

    /// Whether the command is allowed with at least some arguments.
    pub fn allows_with_some_args(&self, id: CommandId) -> bool {
        self.all || self.allowed.contains(id) || self.first_args.iter().any(|(command_id, _)| *command_id == id)
    }

    fn allows_first_arg(&self, id: CommandId, args: &[&[u8]]) -> bool {
        let Some(given) = args.get(1).map(|arg| truncate_at_nul(arg)) else { return false };
        let first_args = self.first_args.iter().find(|(command_id, _)| *command_id == id);
        first_args.is_some_and(|(_, first_args)| first_args.iter().any(|word| word.eq_ignore_ascii_case(given)))
    }
}

/// A key pattern and the permissions that it grants.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KeyPattern {
    pub permission: KeyPermission,
    pub pattern: AclPattern,
}

/// A set of allowed commands, keys, channels and databases.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Selector {
    pub commands: AllowedCommands,
    pub all_keys: bool,
    pub keys: Vec<KeyPattern>,
    pub all_channels: bool,
    pub channels: Vec<AclPattern>,
    pub all_databases: bool,
    /// Sorted, for binary search.
    pub databases: Vec<u32>,
}

impl Selector {
    pub fn deny_all(catalog: &Catalog) -> Self {
        Selector {
            commands: AllowedCommands::none(catalog),
            all_keys: false,
            keys: Vec::new(),
            all_channels: false,
            channels: Vec::new(),
            all_databases: true,
            databases: Vec::new(),
        }
    }

    /// Applies one rule.
    pub fn apply(&mut self, rule: &[u8], catalog: &Catalog, dialect: Dialect) -> Result<(), RuleError> {
        let token = truncate_at_nul(rule);
        if self.apply_keyword(token, catalog) || dialect.supports_db_rules && self.apply_database_keyword(token) {
            return Ok(());
        }
        match *rule.first().ok_or(RuleError::Syntax)? {
            b'~' | b'%' => self.allow_keys(rule),
            b'&' => self.allow_channels(&rule[1..]),
            b'+' => self.commands.apply(true, &token[1..], catalog, dialect),
            b'-' => self.commands.apply(false, &token[1..], catalog, dialect),
            _ if dialect.supports_db_rules && token.len() >= 3 && token[..3].eq_ignore_ascii_case(b"db=") => {
                self.databases = databases(&token[3..])?;
                self.all_databases = false;
                Ok(())
            }
            _ => Err(RuleError::Syntax),
        }
    }

    fn apply_keyword(&mut self, keyword: &[u8], catalog: &Catalog) -> bool {
        match keyword.to_ascii_lowercase().as_slice() {
            b"allkeys" | b"~*" => (self.all_keys, self.keys) = (true, Vec::new()),
            b"resetkeys" => (self.all_keys, self.keys) = (false, Vec::new()),
            b"allchannels" | b"&*" => (self.all_channels, self.channels) = (true, Vec::new()),
            b"resetchannels" => (self.all_channels, self.channels) = (false, Vec::new()),
            b"allcommands" | b"+@all" => self.commands.set_all(true, catalog),
            b"nocommands" | b"-@all" => self.commands.set_all(false, catalog),
            _ => return false,
        }
        true
    }

    fn apply_database_keyword(&mut self, keyword: &[u8]) -> bool {
        match keyword.to_ascii_lowercase().as_slice() {
            b"alldbs" => (self.all_databases, self.databases) = (true, Vec::new()),
            b"resetdbs" => (self.all_databases, self.databases) = (false, Vec::new()),
            _ => return false,
        }
        true
    }

    fn allow_keys(&mut self, rule: &[u8]) -> Result<(), RuleError> {
        if self.all_keys {
            return Err(RuleError::KeyPatternAfterAllKeys);
        }
        let (permission, pattern) = parse_key_rule(rule)?;
        if has_whitespace_or_nul(pattern) {
            return Err(RuleError::Syntax);
        }
        match self.keys.iter_mut().find(|known| known.pattern.text() == pattern) {
            Some(known) => known.permission = known.permission.union(permission),
            None => self.keys.push(KeyPattern { permission, pattern: AclPattern::new(pattern) }),
        }
        Ok(())
    }

    fn allow_channels(&mut self, pattern: &[u8]) -> Result<(), RuleError> {
        if self.all_channels {
            return Err(RuleError::ChannelPatternAfterAllChannels);
        }
        if has_whitespace_or_nul(pattern) {
            return Err(RuleError::Syntax);
        }
        if !self.channels.iter().any(|known| known.text() == pattern) {
            self.channels.push(AclPattern::new(pattern));
        }
        Ok(())
    }

    pub fn allows_key(&self, key: &[u8], permission: KeyPermission) -> bool {
        self.all_keys
            || self.keys.iter().any(|known| known.permission.contains(permission) && known.pattern.matches(key))
    }

    pub fn can_read_all_keys(&self) -> bool {
        self.all_keys
            || self
                .keys
                .iter()
                .any(|known| known.permission.contains(KeyPermission::READ) && known.pattern.text() == b"*")
    }

    pub fn allows_channel(&self, channel: &[u8]) -> bool {
        self.all_channels || self.channels.iter().any(|known| known.matches(channel))
    }

    /// Whether a `PSUBSCRIBE` pattern is allowed. It must equal an allowed pattern literally.
    pub fn allows_channel_pattern(&self, pattern: &[u8]) -> bool {
        self.all_channels || self.channels.iter().any(|known| truncate_at_nul(pattern) == known.text())
    }

    pub fn allows_database(&self, db: u32) -> bool {
        self.all_databases || self.databases.binary_search(&db).is_ok()
    }
}

/// Parses `~pattern`, `%R~pattern`, `%W~pattern` or `%RW~pattern` into permissions and a pattern. As in Redis, a rule that ends before the
/// `~` has an empty pattern.
fn parse_key_rule(rule: &[u8]) -> Result<(KeyPermission, &[u8]), RuleError> {
    if rule[0] == b'~' {
        return Ok((KeyPermission::READ_WRITE, &rule[1..]));
    }
    let mut permission = KeyPermission::NONE;
    for (at, byte) in rule.iter().enumerate().skip(1) {
        permission = match byte.to_ascii_uppercase() {
            b'R' if !permission.contains(KeyPermission::READ) => permission.union(KeyPermission::READ),
            b'W' if !permission.contains(KeyPermission::WRITE) => permission.union(KeyPermission::WRITE),
            b'~' if permission != KeyPermission::NONE => return Ok((permission, &rule[at + 1..])),
            _ => return Err(RuleError::Syntax),
        };
    }
    if permission == KeyPermission::NONE { Err(RuleError::Syntax) } else { Ok((permission, &[])) }
}

/// Parses the list of a `db=` rule into sorted, distinct database numbers.
fn databases(list: &[u8]) -> Result<Vec<u32>, RuleError> {
    let mut numbers = list.split(|byte| *byte == b',').map(parse_database).collect::<Result<Vec<u32>, _>>()?;
    numbers.sort_unstable();
    numbers.dedup();
    Ok(numbers)
}

/// Parses one database number, which may have leading whitespace and a sign.
fn parse_database(text: &[u8]) -> Result<u32, RuleError> {
    let start = text.iter().position(|byte| !matches!(byte, b' ' | b'\t'..=b'\r')).unwrap_or(text.len());
    let number = &text[start..];
    let digits = number.strip_prefix(b"+").or(number.strip_prefix(b"-")).unwrap_or(number);
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return Err(RuleError::Syntax);
    }
    let number = std::str::from_utf8(number).ok().and_then(|number| number.parse::<i32>().ok());
    number.and_then(|number| u32::try_from(number).ok()).ok_or(RuleError::NoSuchDatabase)
}
