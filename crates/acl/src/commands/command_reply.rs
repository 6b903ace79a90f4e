//! Parses the parts of a `COMMAND` reply that ACL rules need: names, categories, key specifications and subcommands.

use super::command_info::CommandInfo;
use super::key_refs::KeyPermission;
use super::keys::{BeginSearch, FindKeys, KeySpec};
use lockgate_resp::commands::command_reply::{EntryHeader, read_entry_count};
use lockgate_resp::commands::cursor::{Cursor, MalformedReply, Token};
use lockgate_resp::commands::{CommandFlags, CommandTableError};

/// Limit on the number of commands, and of subcommands per command. No real server comes close.
const COMMANDS_MAX: usize = 10_000;

/// Parses a RESP2 or RESP3 `COMMAND` reply. The result is sorted by name, because a server's hash table order can change while it runs.
pub(crate) fn parse_commands(reply: &[u8]) -> Result<Vec<CommandInfo>, CommandTableError> {
    let mut cursor = Cursor::new(reply);
    let mut all = Vec::new();
    for _ in 0..read_entry_count(&mut cursor)?.min(COMMANDS_MAX) {
        all.extend(parse_entry(&mut cursor, true)?);
    }
    sort_by_name(&mut all);
    Ok(all)
}

fn sort_by_name(entries: &mut [CommandInfo]) {
    entries.sort_by(|one, other| one.name.cmp(&other.name));
    entries.iter_mut().for_each(|entry| sort_by_name(&mut entry.subcommands));
}

/// Parses one entry, which has 7 fields before Redis 7.0 and 10 since. Returns `None` if its name is not UTF-8.
fn parse_entry(cursor: &mut Cursor<'_>, may_have_subcommands: bool) -> Result<Option<CommandInfo>, MalformedReply> {
    let EntryHeader { name, arity, flags, keys, remaining_fields } = EntryHeader::read(cursor)?;
    let (mut categories, mut specs, mut subcommands) = (Vec::new(), Vec::new(), Vec::new());
    for field in remaining_fields.clone() {
        match field {
            6 => {
                for _ in 0..cursor.read_aggregate_len()? {
                    let name = cursor.read_text()?;
                    categories.push(String::from_utf8_lossy(name.strip_prefix(b"@").unwrap_or(name)).into_owned());
                }
            }
            8 => {
                for _ in 0..cursor.read_aggregate_len()? {
                    specs.push(parse_key_spec(cursor)?);
                }
            }
            9 if may_have_subcommands => {
                for _ in 0..cursor.read_aggregate_len()?.min(COMMANDS_MAX) {
                    subcommands.extend(parse_entry(cursor, false)?);
                }
            }
            _ => cursor.skip()?,
        }
    }
    if !remaining_fields.contains(&8) {
        specs.extend(legacy_key_spec(keys));
    }
    Ok(str::from_utf8(name).ok().map(|name| CommandInfo {
        name: name.into(),
        arity,
        categories,
        is_no_auth: flags.contains(CommandFlags::NO_AUTH),
        is_module: flags.contains(CommandFlags::MODULE),
        has_opaque_keys: flags.contains(CommandFlags::MODULE.union(CommandFlags::MOVABLE_KEYS)),
        specs,
        subcommands,
        nested_command_index: None,
    }))
}

/// Builds a key specification from the first key, last key and step of a server before Redis 7.0. The access type is unknown, so both read
/// and write permission are required.
fn legacy_key_spec([first, last, step]: [i64; 3]) -> Option<KeySpec> {
    let find = FindKeys::Range { last: if last < 0 { last } else { last.saturating_sub(first) }, step, limit: 0 };
    (first > 0)
        .then(|| KeySpec { permission: KeyPermission::READ_WRITE, ..KeySpec::new(BeginSearch::Index(first), find) })
}

fn parse_key_spec(cursor: &mut Cursor<'_>) -> Result<KeySpec, MalformedReply> {
    let mut spec = KeySpec::new(BeginSearch::Unknown, FindKeys::Unknown);
    for _ in 0..cursor.read_aggregate_len()? / 2 {
        match cursor.read_text()? {
            b"flags" => {
                for _ in 0..cursor.read_aggregate_len()? {
                    spec.apply_flag(cursor.read_text()?);
                }
            }
            b"begin_search" => spec.begin = parse_begin_search(cursor)?,
            b"find_keys" => spec.find = parse_find_keys(cursor)?,
            _ => cursor.skip()?,
        }
    }
    Ok(spec)
}

/// The name-value pairs in the `spec` of a `begin_search` or `find_keys` map.
type SearchFields<'a> = Vec<(&'a [u8], Token<'a>)>;

/// Parses a `begin_search` or `find_keys` map into its `type` and `spec`.
fn parse_search<'a>(cursor: &mut Cursor<'a>) -> Result<(&'a [u8], SearchFields<'a>), MalformedReply> {
    let (mut kind, mut fields) = (&[][..], Vec::new());
    for _ in 0..cursor.read_aggregate_len()? / 2 {
        match cursor.read_text()? {
            b"type" => kind = cursor.read_text()?,
            b"spec" => {
                for _ in 0..cursor.read_aggregate_len()? / 2 {
                    fields.push((cursor.read_text()?, cursor.next()?));
                }
            }
            _ => cursor.skip()?,
        }
    }
    Ok((kind, fields))
}

fn number(fields: &[(&[u8], Token<'_>)], name: &[u8]) -> i64 {
    fields
        .iter()
        .find_map(|(field, value)| match value {
            Token::Int(number) if *field == name => Some(*number),
            _ => None,
        })
        .unwrap_or_default()
}

fn parse_begin_search(cursor: &mut Cursor<'_>) -> Result<BeginSearch, MalformedReply> {
    let (kind, fields) = parse_search(cursor)?;
    let keyword = fields.iter().find_map(|(name, value)| match value {
        Token::Text(keyword) if *name == b"keyword" => Some(*keyword),
        _ => None,
    });
    Ok(match (kind, keyword) {
        (b"index", _) => BeginSearch::Index(number(&fields, b"index")),
        (b"keyword", Some(keyword)) => {
            BeginSearch::Keyword { keyword: keyword.into(), from: number(&fields, b"startfrom") }
        }
        _ => BeginSearch::Unknown,
    })
}

fn parse_find_keys(cursor: &mut Cursor<'_>) -> Result<FindKeys, MalformedReply> {
    let (kind, fields) = parse_search(cursor)?;
    let number = |name: &str| number(&fields, name.as_bytes());
    Ok(match kind {
        b"range" => FindKeys::Range { last: number("lastkey"), step: number("keystep"), limit: number("limit") },
        b"keynum" => FindKeys::Count { index: number("keynumidx"), first: number("firstkey"), step: number("keystep") },
        _ => FindKeys::Unknown,
    })
}
