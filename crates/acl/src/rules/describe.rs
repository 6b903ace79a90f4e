//! Formats permissions as ACL rules for `ACL LIST`, `ACL GETUSER` and `ACL SAVE`. Parsing the output restores the same permissions.

use super::selector::{AllowedCommands, KeyPattern, Selector};
use crate::commands::catalog::{Catalog, CommandId};
use crate::commands::category::Categories;
use crate::commands::key_refs::KeyPermission;
use crate::dialect::Dialect;

/// The `ACL GETUSER` fields of one selector.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SelectorText {
    pub commands: Vec<u8>,
    pub keys: Vec<u8>,
    pub channels: Vec<u8>,
    /// `None` if the dialect has no `db=` rules.
    pub databases: Option<Vec<u8>>,
}

impl SelectorText {
    pub(crate) fn from_selector(selector: &Selector, catalog: &Catalog, dialect: Dialect) -> SelectorText {
        let keys =
            if selector.all_keys { b"~*".to_vec() } else { join_with_spaces(selector.keys.iter().map(key_rule)) };
        let channels = match selector.all_channels {
            true => b"&*".to_vec(),
            false => join_with_spaces(selector.channels.iter().map(|pattern| [b"&", pattern.text()].concat())),
        };
        let databases = dialect.supports_db_rules.then(|| match selector.all_databases {
            true => b"alldbs".to_vec(),
            false => database_rule(selector).unwrap_or_default(),
        });
        SelectorText { commands: command_rules(&selector.commands, catalog, dialect), keys, channels, databases }
    }
}

/// Formats the rules that recreate `selector`, on one line.
pub(crate) fn rules(selector: &Selector, catalog: &Catalog, dialect: Dialect) -> Vec<u8> {
    let mut tokens = resource_rules(selector);
    tokens.push(command_rules(&selector.commands, catalog, dialect));
    join_with_spaces(tokens.into_iter())
}

/// The key, channel and database rules of `selector`.
pub(crate) fn resource_rules(selector: &Selector) -> Vec<Vec<u8>> {
    let mut tokens: Vec<Vec<u8>> = Vec::new();
    if selector.all_keys {
        tokens.push(b"~*".to_vec());
    }
    tokens.extend(selector.keys.iter().map(key_rule));
    tokens.push(if selector.all_channels { b"&*".to_vec() } else { b"resetchannels".to_vec() });
    tokens.extend(selector.channels.iter().map(|pattern| [b"&", pattern.text()].concat()));
    if !selector.all_databases {
        tokens.push(database_rule(selector).unwrap_or_else(|| b"resetdbs".to_vec()));
    }
    tokens
}

fn join_with_spaces(tokens: impl Iterator<Item = Vec<u8>>) -> Vec<u8> {
    tokens.collect::<Vec<_>>().join(&b' ')
}

fn key_rule(key: &KeyPattern) -> Vec<u8> {
    let sign: &[u8] =
        match (key.permission.contains(KeyPermission::READ), key.permission.contains(KeyPermission::WRITE)) {
            (true, false) => b"%R~",
            (false, true) => b"%W~",
            _ => b"~",
        };
    [sign, key.pattern.text()].concat()
}

fn database_rule(selector: &Selector) -> Option<Vec<u8>> {
    if selector.databases.is_empty() {
        return None;
    }
    let numbers: Vec<String> = selector.databases.iter().map(u32::to_string).collect();
    Some(format!("db={}", numbers.join(",")).into_bytes())
}

fn command_rules(commands: &AllowedCommands, catalog: &Catalog, dialect: Dialect) -> Vec<u8> {
    let mut tokens = vec![if commands.allows_future_commands { b"+@all".to_vec() } else { b"-@all".to_vec() }];
    if dialect.lists_rules_verbatim {
        tokens.extend(commands.rules.iter().map(|rule| signed_rule(rule.allows, &rule.name)));
    } else {
        reconstruct_rules(commands, catalog, dialect, &mut tokens);
    }
    join_with_spaces(tokens.into_iter())
}

fn signed_rule(allows: bool, name: &[u8]) -> Vec<u8> {
    [if allows { b"+" } else { b"-" }, name].concat()
}

/// Reconstructs command rules as Redis 7.0 does, since it does not store them. Greedily adds the best category while one fixes more
/// commands than it breaks, then corrects the remaining commands individually.
fn reconstruct_rules(commands: &AllowedCommands, catalog: &Catalog, dialect: Dialect, tokens: &mut Vec<Vec<u8>>) {
    let adds = !commands.allows_future_commands;
    let mut reconstructed = AllowedCommands::none(catalog);
    reconstructed.set_all(commands.allows_future_commands, catalog);
    let mut remaining = commands.clone();
    let mut used_categories = Categories::NONE;
    while let Some((name, category)) = best_category(&remaining, used_categories, adds, catalog) {
        reconstructed.set_category(category, adds, catalog, dialect);
        remaining.set_category(category, !adds, catalog, dialect);
        used_categories = used_categories.union(category);
        tokens.push(signed_rule(adds, [b"@", name.as_bytes()].concat().as_slice()));
    }
    for (id, command) in catalog.iter() {
        let is_allowed = commands.allowed.contains(id);
        if is_allowed != reconstructed.allowed.contains(id) {
            tokens.push(signed_rule(is_allowed, command.name.as_bytes()));
            reconstructed.set(id, is_allowed, catalog);
        }
        if !is_allowed {
            append_first_arg_rules(commands, id, command.name.as_bytes(), tokens);
        }
    }
}

fn append_first_arg_rules(commands: &AllowedCommands, id: CommandId, name: &[u8], tokens: &mut Vec<Vec<u8>>) {
    for (_, args) in commands.first_args.iter().filter(|(command_id, _)| *command_id == id) {
        tokens.extend(args.iter().map(|arg| [b"+", name, b"|", arg].concat()));
    }
}

/// Picks the category with the fewest mismatched commands, among those with more matches than mismatches. Ties go to the one with more
/// matches, then to the first.
fn best_category<'c>(
    remaining: &AllowedCommands,
    used_categories: Categories,
    adds: bool,
    catalog: &'c Catalog,
) -> Option<(&'c str, Categories)> {
    let mut best: Option<(usize, usize, &str, Categories)> = None;
    for (name, category) in catalog.categories().iter().filter(|(_, category)| !used_categories.intersects(*category)) {
        let members = catalog.iter().filter(|(_, command)| command.categories.intersects(category));
        let (mut mismatches, mut matches) = (0, 0);
        for (id, _) in members {
            if remaining.allowed.contains(id) == adds {
                matches += 1;
            } else {
                mismatches += 1;
            }
        }
        let is_better = best.is_none_or(|(best_mismatches, best_matches, ..)| {
            mismatches < best_mismatches || mismatches == best_mismatches && matches > best_matches
        });
        if matches > mismatches && is_better {
            best = Some((mismatches, matches, name, category));
        }
    }
    best.map(|(_, _, name, category)| (name, category))
}
