//! The built-in command list (Redis 8.2, Redis 7.0 and Valkey 9.1), used to parse ACL rules before the upstream's `COMMAND` reply is known.

use super::command_info::CommandInfo;
use super::keys::{BeginSearch, FindKeys, KeySpec};

/// One command per line: name, arity, flags, categories, and key specifications as `flags/begin/find_keys`. The data comes from real
/// `COMMAND` replies, and a test compares it with them.
const BUILTIN_COMMAND_LIST: &str = include_str!("builtin.txt");

/// Parses the built-in list, nesting subcommands under their parents.
pub(crate) fn builtin_commands() -> Vec<CommandInfo> {
    let mut all: Vec<CommandInfo> = Vec::new();
    for info in BUILTIN_COMMAND_LIST.lines().filter_map(parse_command_line) {
        let parent = info.name.split_once('|').map(|(parent, _)| parent);
        match (parent, all.last_mut()) {
            (Some(parent), Some(last)) if *last.name == *parent => last.subcommands.push(info),
            _ => all.push(info),
        }
    }
    all
}

fn parse_command_line(line: &str) -> Option<CommandInfo> {
    let mut fields = line.split(' ');
    let name = fields.next()?;
    let arity = fields.next()?;
    let split_list = |field: &str| field.split(',').filter(|item| *item != "-").map(str::to_owned).collect::<Vec<_>>();
    let flags = split_list(fields.next()?);
    let categories = split_list(fields.next()?);
    let has = |flag: &str| flags.iter().any(|known| known == flag);
    Some(CommandInfo {
        name: name.into(),
        arity: arity.parse().ok()?,
        categories,
        is_no_auth: has("no_auth"),
        is_module: has("module"),
        key_specs: fields.filter_map(parse_key_spec).collect(),
        ..CommandInfo::default()
    })
}

fn parse_key_spec(text: &str) -> Option<KeySpec> {
    let mut parts = text.split('/');
    let flags = parts.next()?;
    let begin = parts.next()?;
    let find = parts.next()?;
    let begin = match begin.split_once('@') {
        Some((word, from)) => BeginSearch::Keyword { keyword: word.as_bytes().into(), from: from.parse().ok()? },
        None => begin.parse().map_or(BeginSearch::Unknown, BeginSearch::Index),
    };
    let numbers: Vec<i64> = find.split(':').skip(1).filter_map(|number| number.parse().ok()).collect();
    let find_keys = match (find.split(':').next(), numbers.as_slice()) {
        (Some("range"), &[last, step, limit]) => FindKeys::Range { last, step, limit },
        (Some("count"), &[index, first, step]) => FindKeys::Count { index, first, step },
        _ => FindKeys::Unknown,
    };
    let mut spec = KeySpec { begin, find_keys, ..KeySpec::default() };
    flags.split('+').for_each(|flag| spec.apply_flag(flag.as_bytes()));
    Some(spec)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::KeyPermission;

    #[test]
    fn every_line_parses() {
        let all = builtin_commands();
        let count: usize = all.iter().map(|info| 1 + info.subcommands.len()).sum();
        assert_eq!(count, BUILTIN_COMMAND_LIST.lines().count());
        assert!(all.iter().all(|info| !info.name.contains('|')), "a subcommand must follow its parent");
        let set = all.iter().find(|info| &*info.name == "set").expect("SET is listed");
        assert_eq!(
            (set.key_specs.len(), set.key_specs[0].permission, set.key_specs[0].has_variable_flags),
            (1, KeyPermission::READ_WRITE, true)
        );
    }
}
