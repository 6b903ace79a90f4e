//! Formats permissions as ACL rules for `ACL LIST`, `ACL GETUSER` and `ACL SAVE`. Parsing the output restores the same permissions.

use std::cmp::Reverse;

use super::selector::{AllowedCommands, KeyPattern, Selector};
use crate::commands::catalog::{Catalog, CommandId};
use crate::commands::category::Categories;
use crate::commands::key_refs::KeyPermission;
use crate::dialect::Dialect;

/// The `ACL GETUSER` fields of one selector.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SelectorDescription {
    pub commands: Vec<u8>,
    pub keys: Vec<u8>,
    pub channels: Vec<u8>,
    /// The selector's `db=` rule; `None` if the server version has no per-database permissions.
    pub databases: Option<Vec<u8>>,
}

impl SelectorDescription {
    pub(crate) fn from_selector(selector: &Selector, catalog: &Catalog, dialect: Dialect) -> SelectorDescription {
        let keys = key_rules(selector).join(&b' ');
        let channels = channel_rules(selector).join(&b' ');
        let databases = dialect.supports_db_rules.then(|| match selector.all_databases {
            true => b"alldbs".to_vec(),
            false => database_rule(selector).unwrap_or_default(),
        });
        SelectorDescription { commands: command_rules(&selector.commands, catalog, dialect), keys, channels, databases }
    }
}

/// Formats the rules that recreate `selector`, on one line.
pub(crate) fn format_selector(selector: &Selector, catalog: &Catalog, dialect: Dialect) -> Vec<u8> {
    let mut tokens = key_channel_db_rules(selector);
    tokens.push(command_rules(&selector.commands, catalog, dialect));
    tokens.join(&b' ')
}

pub(crate) fn key_channel_db_rules(selector: &Selector) -> Vec<Vec<u8>> {
    let mut tokens = key_rules(selector);
    if !selector.all_channels {
        tokens.push(b"resetchannels".to_vec());
    }
    tokens.extend(channel_rules(selector));
    if !selector.all_databases {
        tokens.push(database_rule(selector).unwrap_or_else(|| b"resetdbs".to_vec()));
    }
    tokens
}

fn key_rules(selector: &Selector) -> Vec<Vec<u8>> {
    let rule = |key: &KeyPattern| match key.permission {
        KeyPermission::READ => [b"%R~", key.pattern.text()].concat(),
        KeyPermission::WRITE => [b"%W~", key.pattern.text()].concat(),
        _ => [b"~", key.pattern.text()].concat(),
    };
    if selector.all_keys { vec![b"~*".to_vec()] } else { selector.keys.iter().map(rule).collect() }
}

fn channel_rules(selector: &Selector) -> Vec<Vec<u8>> {
    let rules = selector.channels.iter().map(|pattern| [b"&", pattern.text()].concat());
    if selector.all_channels { vec![b"&*".to_vec()] } else { rules.collect() }
}

fn database_rule(selector: &Selector) -> Option<Vec<u8>> {
    let numbers: Vec<String> = selector.databases.iter().map(u32::to_string).collect();
    (!numbers.is_empty()).then(|| format!("db={}", numbers.join(",")).into_bytes())
}

fn command_rules(commands: &AllowedCommands, catalog: &Catalog, dialect: Dialect) -> Vec<u8> {
    let mut tokens = vec![allow_or_deny_rule(commands.allows_future_commands, b"@all")];
    if dialect.lists_rules_verbatim {
        tokens.extend(commands.rules.iter().map(|rule| allow_or_deny_rule(rule.is_allow, &rule.name)));
    } else {
        derive_command_rules(commands, catalog, dialect, &mut tokens);
    }
    tokens.join(&b' ')
}

pub(crate) fn allow_or_deny_rule(allows: bool, name: &[u8]) -> Vec<u8> {
    [if allows { b"+" } else { b"-" }, name].concat()
}

/// Derives command rules from the set of allowed commands, as Redis 7.0 does. Greedily adds category rules while they match more commands
/// than they mismatch, then adds a rule for each command that still differs.
fn derive_command_rules(commands: &AllowedCommands, catalog: &Catalog, dialect: Dialect, tokens: &mut Vec<Vec<u8>>) {
    let adds = !commands.allows_future_commands;
    let mut reconstructed = AllowedCommands::new(commands.allows_future_commands, catalog);
    let mut remaining = commands.clone();
    let mut used_categories = Categories::NONE;
    while let Some((name, category)) = best_matching_category(&remaining, used_categories, adds, catalog) {
        reconstructed.set_category_allowed(category, adds, catalog, dialect);
        remaining.set_category_allowed(category, !adds, catalog, dialect);
        used_categories = used_categories.union(category);
        tokens.push(allow_or_deny_rule(adds, [b"@", name.as_bytes()].concat().as_slice()));
    }
    for (id, command) in catalog.iter() {
        let is_allowed = commands.contains(id);
        if is_allowed != reconstructed.contains(id) {
            tokens.push(allow_or_deny_rule(is_allowed, command.name.as_bytes()));
            reconstructed.set_allowed(id, is_allowed, catalog);
        }
        if !is_allowed {
            tokens.extend(first_arg_rules(commands, id, &command.name));
        }
    }
}

/// The `+name|arg` rules that allow the command `id` with specific first arguments.
pub(crate) fn first_arg_rules(commands: &AllowedCommands, id: CommandId, name: &str) -> Vec<Vec<u8>> {
    commands.allowed_first_args(id).iter().map(|arg| [b"+", name.as_bytes(), b"|", arg].concat()).collect()
}

/// Picks the next category rule: the one that gets the fewest commands wrong, provided it gets more right than wrong. Ties go to the
/// category with more correct commands, then to the first.
fn best_matching_category<'c>(
    remaining: &AllowedCommands,
    used_categories: Categories,
    adds: bool,
    catalog: &'c Catalog,
) -> Option<(&'c str, Categories)> {
    let unused = catalog.categories().iter().filter(|(_, category)| !used_categories.intersects(*category));
    let candidates = unused.filter_map(|(name, category)| {
        let matches = catalog.commands_in_category(category).filter(|(id, _)| remaining.contains(*id) == adds).count();
        let mismatches = catalog.commands_in_category(category).count() - matches;
        (matches > mismatches).then_some(((mismatches, Reverse(matches)), (name, category)))
    });
    candidates.min_by_key(|(rank, _)| *rank).map(|(_, best)| best)
}
