//! Parses the parts of a `COMMAND` reply that ACL rules need: names, categories, tips, key specifications and subcommands.

use super::command_info::CommandInfo;
use super::key_refs::KeyPermission;
use super::keys::{BeginSearch, FindKeys, KeySpec};
use super::tips::Tips;
use lockgate_resp::commands::command_reply::{CommandInfoHeader, read_command_count};
use lockgate_resp::commands::cursor::{MalformedReply, ReplyCursor};
use lockgate_resp::commands::{CommandFlags, CommandTableError};
use lockgate_resp::protocol::frame::{self, Value};

/// Limit on the number of commands, and of subcommands per command. No real server comes close.
const COMMANDS_MAX: usize = 10_000;

/// Parses a RESP2 or RESP3 `COMMAND` reply. Sorts the commands by name, because the server's order can change between calls.
pub(crate) fn parse_commands(reply: &[u8]) -> Result<Vec<CommandInfo>, CommandTableError> {
    let mut cursor = ReplyCursor::new(reply);
    let mut all = Vec::new();
    for _ in 0..read_command_count(&mut cursor)?.min(COMMANDS_MAX) {
        all.extend(parse_command_entry(&mut cursor, true)?);
    }
    sort_by_name(&mut all);
    Ok(all)
}

fn sort_by_name(entries: &mut [CommandInfo]) {
    entries.sort_by(|one, other| one.name.cmp(&other.name));
    entries.iter_mut().for_each(|entry| sort_by_name(&mut entry.subcommands));
}

/// Parses one entry, which has 7 fields before Redis 7.0 and 10 since. Returns `None` if its name is not UTF-8.
fn parse_command_entry(
    cursor: &mut ReplyCursor<'_>,
    may_have_subcommands: bool,
) -> Result<Option<CommandInfo>, MalformedReply> {
    let CommandInfoHeader { name, arity, flags, key_range, remaining_fields } = CommandInfoHeader::read(cursor)?;
    let mut categories = Vec::new();
    let mut key_specs = Vec::new();
    let mut subcommands = Vec::new();
    let mut tips = Tips::default();
    for field in remaining_fields {
        match field {
            6 => {
                for _ in 0..cursor.read_aggregate_len()? {
                    let name = cursor.read_text()?;
                    categories.push(String::from_utf8_lossy(name.strip_prefix(b"@").unwrap_or(name)).into_owned());
                }
            }
            7 => {
                let field = frame::decode(cursor.read_raw_value()?);
                let listed = field.iter().filter_map(Value::as_array).flatten();
                listed.filter_map(Value::as_bytes).for_each(|tip| tips.add(tip));
            }
            8 => {
                for _ in 0..cursor.read_aggregate_len()? {
                    let offset = cursor.position();
                    key_specs.push(parse_key_spec(cursor.read_raw_value()?).ok_or(MalformedReply { offset })?);
                }
            }
            9 if may_have_subcommands => {
                for _ in 0..cursor.read_aggregate_len()?.min(COMMANDS_MAX) {
                    subcommands.extend(parse_command_entry(cursor, false)?);
                }
            }
            _ => cursor.skip_value()?,
        }
    }
    let is_module = flags.contains(CommandFlags::MODULE);
    // A module computes such keys itself, and a server before Redis 7.0 has no specifications.
    let has_unlisted_keys = flags.contains(CommandFlags::MOVABLE_KEYS) && (is_module || key_specs.is_empty());
    let assumed_permission =
        if flags.contains(CommandFlags::READONLY) { KeyPermission::READ } else { KeyPermission::READ_WRITE };
    if key_specs.is_empty() {
        key_specs.extend(legacy_key_spec(key_range));
    }
    Ok(str::from_utf8(name).ok().map(|name| CommandInfo {
        name: name.into(),
        arity,
        categories,
        is_no_auth: flags.contains(CommandFlags::NO_AUTH),
        is_module,
        unlisted_keys: has_unlisted_keys.then_some(assumed_permission),
        tips,
        affects_only_connection: flags.affect_only_connection(),
        key_specs,
        subcommands,
        nested_command_index: None,
    }))
}

/// Builds a key specification from the first key, last key and step of a server before Redis 7.0. The access type is unknown, so both read
/// and write permission are required.
fn legacy_key_spec([first, last, step]: [i64; 3]) -> Option<KeySpec> {
    let find_keys = FindKeys::Range { last: if last < 0 { last } else { last.saturating_sub(first) }, step, limit: 0 };
    let begin = BeginSearch::Index(first);
    (first > 0).then(|| KeySpec { permission: KeyPermission::READ_WRITE, begin, find_keys, ..KeySpec::default() })
}

/// Parses an encoded key specification. Returns `None` if it is malformed.
fn parse_key_spec(encoded: &[u8]) -> Option<KeySpec> {
    let fields = frame::decode(encoded).ok().filter(is_map)?;
    let mut spec = KeySpec::default();
    for (name, value) in fields.map_entries() {
        match name.as_bytes()? {
            b"flags" => {
                for flag in value.as_array()? {
                    spec.apply_flag(flag.as_bytes()?);
                }
            }
            b"begin_search" | b"find_keys" if !is_key_search_map(value) => return None,
            b"begin_search" => spec.begin = parse_begin_search(value),
            b"find_keys" => spec.find_keys = parse_find_keys(value),
            _ => {}
        }
    }
    Some(spec)
}

fn is_key_search_map(value: &Value<'_>) -> bool {
    is_map(value)
        && value.get("type").is_none_or(|kind| kind.as_bytes().is_some())
        && value.get("spec").is_none_or(is_map)
}

/// RESP2 sends a map as a flat array.
fn is_map(value: &Value<'_>) -> bool {
    matches!(value, Value::Map(_) | Value::Array(_))
}

/// Reads the integer field `name` from the `spec` of a `begin_search` or `find_keys` map; 0 if it is missing.
fn key_spec_number(search: &Value<'_>, name: &str) -> i64 {
    search.get("spec").and_then(|spec| spec.get(name)?.as_integer()).unwrap_or_default()
}

fn parse_begin_search(search: &Value<'_>) -> BeginSearch {
    let keyword = search.get("spec").and_then(|spec| spec.get("keyword")?.as_bytes());
    match (search.get("type").and_then(Value::as_str), keyword) {
        (Some("index"), _) => BeginSearch::Index(key_spec_number(search, "index")),
        (Some("keyword"), Some(keyword)) => {
            BeginSearch::Keyword { keyword: keyword.into(), from: key_spec_number(search, "startfrom") }
        }
        _ => BeginSearch::Unknown,
    }
}

fn parse_find_keys(search: &Value<'_>) -> FindKeys {
    let number = |name| key_spec_number(search, name);
    let step = key_spec_number(search, "keystep");
    match search.get("type").and_then(Value::as_str) {
        Some("range") => FindKeys::Range { last: number("lastkey"), step, limit: number("limit") },
        Some("keynum") => FindKeys::Count { index: number("keynumidx"), first: number("firstkey"), step },
        _ => FindKeys::Unknown,
    }
}
