//! ACL selectors: sets of allowed commands, keys, channels and databases. A user has a root selector, plus one per parenthesized rule.

use super::pattern::AclPattern;
use super::rule::RuleError;
use crate::arguments::{has_whitespace_or_nul, truncate_at_nul};
use crate::commands::catalog::{Catalog, CommandId};
use crate::commands::category::Categories;
use crate::commands::key_refs::KeyPermission;
use crate::dialect::Dialect;
use lockgate_resp::commands::glob::CompiledGlob;

/// A `+name` or `-name` rule as it was given. The name is a command, or a category with its `@` prefix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct CommandRule {
    pub is_allow: bool,
    pub name: Box<[u8]>,
}

/// The commands that a selector allows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct AllowedCommands {
    /// Whether every command is allowed, which skips the per-command lookup.
    pub allows_all: bool,
    /// Whether the rules start with `+@all`, which also allows commands that the upstream adds later.
    pub allows_future_commands: bool,
    /// For each command in the catalog, whether it is allowed with any arguments.
    is_allowed_by_id: Vec<bool>,
    /// Otherwise denied commands that are allowed with specific first arguments, as in `+select|0`.
    allowed_first_args: Vec<(CommandId, Vec<Box<[u8]>>)>,
    pub rules: Vec<CommandRule>,
}

impl AllowedCommands {
    /// Creates the set that `+@all` gives if `all` is true, or that `-@all` gives otherwise.
    pub fn new(allows_all: bool, catalog: &Catalog) -> Self {
        AllowedCommands {
            allows_all,
            allows_future_commands: allows_all,
            is_allowed_by_id: vec![allows_all; catalog.command_count()],
            ..Self::default()
        }
    }

    /// Whether the command is allowed whatever its arguments are.
    pub fn contains(&self, id: CommandId) -> bool {
        self.is_allowed_by_id.get(id.index()) == Some(&true)
    }

    /// The first arguments with which the command is allowed even if it is otherwise denied.
    pub fn allowed_first_args(&self, id: CommandId) -> &[Box<[u8]>] {
        self.allowed_first_args.iter().find(|(command, _)| *command == id).map_or(&[], |(_, args)| args)
    }

    /// Allows or denies a command and its subcommands. Lockgate commands that share their permissions (`LOCK.STATS` with `INFO`) follow.
    pub fn set_allowed(&mut self, id: CommandId, allows: bool, catalog: &Catalog) {
        self.allows_all &= allows;
        self.allowed_first_args.retain(|(command, _)| *command != id);
        for command in std::iter::once(&id).chain(&catalog.command(id).subcommands) {
            for affected in std::iter::once(command).chain(&catalog.command(*command).permission_inheritors) {
                if let Some(allowed) = self.is_allowed_by_id.get_mut(affected.index()) {
                    *allowed = allows;
                }
            }
        }
    }

    pub fn set_category_allowed(&mut self, category: Categories, allows: bool, catalog: &Catalog, dialect: Dialect) {
        for (id, command) in catalog.commands_in_category(category) {
            if !(dialect.categories_exclude_modules && command.is_module) {
                self.set_allowed(id, allows, catalog);
            }
        }
    }

    /// Records a rule and drops the earlier rules that it overrides.
    fn record_rule(&mut self, is_allow: bool, name: &[u8]) {
        let name = name.to_ascii_lowercase();
        self.rules.retain(|rule| {
            let rest = rule.name.strip_prefix(name.as_slice());
            rest.is_none_or(|rest| !rest.is_empty() && rest[0] != b'|')
        });
        self.rules.push(CommandRule { is_allow, name: name.into() });
    }

    /// Reapplies the recorded rules to a new catalog.
    pub fn set_catalog(&mut self, catalog: &Catalog, dialect: Dialect) {
        let rules = std::mem::take(&mut self.rules);
        *self = AllowedCommands::new(self.allows_future_commands, catalog);
        for rule in &rules {
            // Keep the rule, because its command may exist again in a later catalog.
            if self.apply_rule(rule.is_allow, &rule.name, catalog, dialect).is_err() {
                self.rules.push(rule.clone());
            }
        }
    }

    /// Applies `+name` or `-name`, where `name` is a command or a category other than `@all`.
    pub fn apply_rule(
        &mut self,
        allows: bool,
        name: &[u8],
        catalog: &Catalog,
        dialect: Dialect,
    ) -> Result<(), RuleError> {
        match self.apply_catalog_rule(allows, name, catalog, dialect) {
            // The name may be a module's command. Keep the rule, without effect, until the upstream's command list is known.
            Err(RuleError::Unknown) if catalog.may_belong_to_module(name) => {
                self.record_rule(allows, name);
                Ok(())
            }
            outcome => outcome,
        }
    }

    fn apply_catalog_rule(
        &mut self,
        allows: bool,
        name: &[u8],
        catalog: &Catalog,
        dialect: Dialect,
    ) -> Result<(), RuleError> {
        if let Some(category) = name.strip_prefix(b"@") {
            let found = catalog.categories().find(category).ok_or(RuleError::Unknown)?;
            self.set_category_allowed(found, allows, catalog, dialect);
            self.record_rule(allows, name);
            return Ok(());
        }
        if allows && let Some(separator) = name.iter().rposition(|byte| *byte == b'|') {
            return self.allow_with_first_arg(name, separator, catalog);
        }
        let id = catalog.find_by_name(name).ok_or(RuleError::Unknown)?;
        self.set_allowed(id, allows, catalog);
        self.record_rule(allows, catalog.command(id).name.as_bytes());
        Ok(())
    }

    /// Applies `+command|arg`, which allows a subcommand or, for a command without subcommands, a first argument.
    fn allow_with_first_arg(&mut self, name: &[u8], separator: usize, catalog: &Catalog) -> Result<(), RuleError> {
        let id = catalog.find_by_name(&name[..separator]).ok_or(RuleError::Unknown)?;
        let command = catalog.command(id);
        let arg = &name[separator + 1..];
        if command.parent.is_some() {
            return Err(RuleError::FirstArgOfSubcommand);
        }
        // An argument with whitespace could not be parsed back from a saved file.
        if arg.is_empty() || has_whitespace_or_nul(arg) {
            return Err(RuleError::Syntax);
        }
        if command.subcommands.is_empty() {
            self.add_first_arg(id, arg);
        } else {
            self.set_allowed(catalog.find_by_name(name).ok_or(RuleError::Unknown)?, true, catalog);
        }
        self.record_rule(true, name);
        Ok(())
    }

    fn add_first_arg(&mut self, id: CommandId, arg: &[u8]) {
        match self.allowed_first_args.iter_mut().find(|(command_id, _)| *command_id == id) {
            Some((_, first_args)) if first_args.iter().any(|known| known.eq_ignore_ascii_case(arg)) => {}
            Some((_, first_args)) => first_args.push(arg.into()),
            None => self.allowed_first_args.push((id, vec![arg.into()])),
        }
    }

    /// Whether the command is allowed with `args`, which includes its name.
    pub fn allows(&self, id: CommandId, args: &[&[u8]]) -> bool {
        let is_given =
            |allowed: &[u8]| args.get(1).is_some_and(|arg| allowed.eq_ignore_ascii_case(truncate_at_nul(arg)));
        self.allows_all || self.contains(id) || self.allowed_first_args(id).iter().any(|allowed| is_given(allowed))
    }

    /// Whether the command is allowed with at least some arguments.
    pub fn allows_with_some_args(&self, id: CommandId) -> bool {
        self.allows_all || self.contains(id) || !self.allowed_first_args(id).is_empty()
    }
}

/// A key pattern and the permissions that it grants.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct KeyPattern {
    pub permission: KeyPermission,
    pub pattern: AclPattern,
}

/// A set of allowed commands, keys, channels and databases.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Selector {
    pub commands: AllowedCommands,
    pub all_keys: bool,
    pub keys: Vec<KeyPattern>,
    pub all_channels: bool,
    pub channels: Vec<AclPattern>,
    pub all_databases: bool,
    /// The allowed database numbers, sorted for binary search.
    pub databases: Vec<u32>,
}

impl Selector {
    pub fn deny_all(catalog: &Catalog) -> Self {
        Selector { commands: AllowedCommands::new(false, catalog), all_databases: true, ..Selector::default() }
    }

    pub fn apply_rule(&mut self, rule: &[u8], catalog: &Catalog, dialect: Dialect) -> Result<(), RuleError> {
        let token = truncate_at_nul(rule);
        match token.to_ascii_lowercase().as_slice() {
            b"allkeys" | b"~*" => (self.all_keys, self.keys) = (true, Vec::new()),
            b"resetkeys" => (self.all_keys, self.keys) = (false, Vec::new()),
            b"allchannels" | b"&*" => (self.all_channels, self.channels) = (true, Vec::new()),
            b"resetchannels" => (self.all_channels, self.channels) = (false, Vec::new()),
            b"allcommands" | b"+@all" => self.commands = AllowedCommands::new(true, catalog),
            b"nocommands" | b"-@all" => self.commands = AllowedCommands::new(false, catalog),
            [b'~' | b'%', ..] => self.allow_keys(rule)?,
            [b'&', ..] => self.allow_channels(&rule[1..])?,
            [sign @ (b'+' | b'-'), ..] => self.commands.apply_rule(*sign == b'+', &token[1..], catalog, dialect)?,
            _ if !dialect.supports_db_rules => return Err(RuleError::Syntax),
            b"alldbs" => (self.all_databases, self.databases) = (true, Vec::new()),
            b"resetdbs" => (self.all_databases, self.databases) = (false, Vec::new()),
            [b'd', b'b', b'=', list @ ..] => (self.all_databases, self.databases) = (false, parse_databases(list)?),
            _ => return Err(RuleError::Syntax),
        }
        Ok(())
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

    /// Whether all keys, channels and databases are allowed.
    pub fn allows_all_resources(&self) -> bool {
        self.all_keys && self.all_channels && self.all_databases
    }

    pub fn allows_key(&self, key: &[u8], permission: KeyPermission) -> bool {
        self.all_keys
            || self.keys.iter().any(|known| known.permission.contains(permission) && known.pattern.matches(key))
    }

    /// Whether one of its patterns allows every key that matches `pattern`.
    pub fn allows_pattern(&self, pattern: &[u8], permission: KeyPermission) -> bool {
        let pattern = CompiledGlob::new(pattern);
        let covers = |known: &KeyPattern| CompiledGlob::new(known.pattern.text()).covers(&pattern);
        self.all_keys || self.keys.iter().any(|known| known.permission.contains(permission) && covers(known))
    }

    pub fn can_read_all_keys(&self) -> bool {
        let mut readable = self.keys.iter().filter(|known| known.permission.contains(KeyPermission::READ));
        self.all_keys || readable.any(|known| known.pattern.text() == b"*")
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
fn parse_databases(list: &[u8]) -> Result<Vec<u32>, RuleError> {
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
