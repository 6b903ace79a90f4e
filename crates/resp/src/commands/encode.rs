//! Encodes `COMMAND` entries for `LOCK.*` in the same format as the upstream's entries, which depends on the server version and protocol.

use super::cursor::{MalformedReply, ReplyCursor};
use super::lock_spec::{ArgumentDoc, ArgumentKind, KeySpecLayout, LOCK_COMMAND_GROUP, LockSpec};
use crate::protocol::frame::Value;
use lockgate_core::domain::Resp;

/// The format of the upstream's `COMMAND` entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CommandInfoFormat {
    pub resp_version: Resp,
    /// Fields per `COMMAND INFO` entry: originally 6, 7 with ACL categories, and 10 since Redis 7.0.
    pub field_count: usize,
    /// Whether an empty subcommand list is a set (Redis) or an array (Valkey).
    pub encodes_subcommands_as_set: bool,
    /// Whether argument descriptions include `display_text` (Redis 7.2 and later).
    pub has_display_text: bool,
}

impl CommandInfoFormat {
    /// The format of the newest servers. Used when the upstream returns no entry to copy the format from.
    pub fn for_newest_server(resp_version: Resp) -> CommandInfoFormat {
        CommandInfoFormat { resp_version, field_count: 10, encodes_subcommands_as_set: true, has_display_text: true }
    }

    /// Detects the server's format from up to `count` `COMMAND INFO` entries. Stops at the first command without subcommands, whose entry
    /// shows whether the server encodes an empty list as a set or as an array.
    pub fn from_info_entries(resp: Resp, entries: &[u8], count: usize) -> Result<CommandInfoFormat, MalformedReply> {
        let mut cursor = ReplyCursor::new(entries);
        let mut format = CommandInfoFormat::for_newest_server(resp);
        for _ in 0..count {
            format.field_count = cursor.read_aggregate_len()?;
            for _ in 1..format.field_count {
                cursor.skip_value()?;
            }
            let last = &entries[cursor.position()..];
            if last.starts_with(b"~0\r") || last.starts_with(b"*0\r") {
                format.encodes_subcommands_as_set = last[0] == b'~';
                break;
            }
            cursor.skip_value()?;
        }
        Ok(format)
    }

    /// Detects the format from a `COMMAND DOCS` reply.
    pub fn from_docs_reply(resp: Resp, docs: &[u8]) -> CommandInfoFormat {
        let has_display_text = memchr::memmem::find(docs, b"display_text").is_some();
        CommandInfoFormat { has_display_text, ..CommandInfoFormat::for_newest_server(resp) }
    }
}

/// Encodes one `COMMAND INFO` entry.
pub(super) fn command_info_entry(spec: &LockSpec, format: CommandInfoFormat) -> Vec<u8> {
    let mut fields = vec![Value::bulk(spec.name), Value::Integer(spec.arity.into()), flags_as_set(spec.flags)];
    // `COMMAND` reports first key, last key and key step. All three are 1 for a command with one fixed key, and otherwise 0.
    fields.extend([spec.keys.fixed_key_index().into(); 3].map(Value::Integer));
    let tips = Value::Set(Vec::new());
    let subcommands = if format.encodes_subcommands_as_set { Value::Set(Vec::new()) } else { Value::Array(Vec::new()) };
    fields.extend([flags_as_set(spec.categories), tips, Value::Set(key_specs(spec.keys)), subcommands]);
    fields.truncate(format.field_count.max(6));
    Value::Array(fields).encode(format.resp_version)
}

pub(super) fn flags_as_set<'a>(flags: &[&'a str]) -> Value<'a> {
    Value::Set(flags.iter().map(|flag| Value::Simple(flag.as_bytes())).collect())
}

fn key_specs(keys: KeySpecLayout) -> Vec<Value<'static>> {
    let search = |kind: &'static str, numbers: &[(&'static str, i64)]| {
        let spec = numbers.iter().map(|&(name, number)| (name, Value::Integer(number))).collect();
        Value::map(vec![("type", Value::bulk(kind)), ("spec", Value::map(spec))])
    };
    let key_spec = |flags: &[&'static str], begin, find| {
        Value::map(vec![("flags", flags_as_set(flags)), ("begin_search", begin), ("find_keys", find)])
    };
    let first_argument = search("index", &[("index", 1)]);
    let one_key = search("range", &[("lastkey", 0), ("keystep", 1), ("limit", 0)]);
    let counted_keys = search("keynum", &[("keynumidx", 0), ("firstkey", 1), ("keystep", 1)]);
    match keys {
        KeySpecLayout::None => Vec::new(),
        KeySpecLayout::First(flags) => vec![key_spec(flags, first_argument, one_key)],
        KeySpecLayout::Counted(flags) => vec![key_spec(flags, first_argument, counted_keys)],
        KeySpecLayout::FirstAndInner(flags) => vec![
            key_spec(flags, first_argument, one_key),
            key_spec(&["RW", "access", "update", "incomplete"], search("unknown", &[]), search("unknown", &[])),
        ],
    }
}

/// Encodes one `COMMAND DOCS` entry: the command name and its documentation map.
pub(super) fn command_docs_entry(spec: &LockSpec, format: CommandInfoFormat) -> Vec<u8> {
    let texts = [
        ("summary", spec.summary),
        ("since", spec.since_version),
        ("group", LOCK_COMMAND_GROUP),
        ("complexity", spec.complexity),
    ];
    let mut fields = Vec::from(texts.map(|(name, text)| (name, Value::bulk(text))));
    // Like Redis, omit the `arguments` field for a command without arguments.
    if !spec.arguments.is_empty() {
        fields.push(("arguments", describe_arguments(spec.arguments, format)));
    }
    [Value::bulk(spec.name).encode(format.resp_version), Value::map(fields).encode(format.resp_version)].concat()
}

fn describe_arguments(arguments: &[ArgumentDoc], format: CommandInfoFormat) -> Value<'static> {
    Value::Array(arguments.iter().map(|argument| describe_argument(argument, format)).collect())
}

fn describe_argument(argument: &ArgumentDoc, format: CommandInfoFormat) -> Value<'static> {
    let (kind, nested) = match argument.kind {
        ArgumentKind::Key => ("key", None),
        ArgumentKind::String => ("string", None),
        ArgumentKind::Integer => ("integer", None),
        ArgumentKind::Pattern => ("pattern", None),
        ArgumentKind::Token => ("pure-token", None),
        ArgumentKind::OneOf(nested) => ("oneof", Some(nested)),
        ArgumentKind::Block(nested) => ("block", Some(nested)),
    };
    let mut fields = vec![("name", Value::bulk(argument.name)), ("type", Value::bulk(kind))];
    if format.has_display_text && nested.is_none() {
        fields.push(("display_text", Value::bulk(argument.display_text)));
    }
    if matches!(argument.kind, ArgumentKind::Key) {
        fields.push(("key_spec_index", Value::Integer(0)));
    }
    fields.extend(argument.keyword.map(|token| ("token", Value::bulk(token))));
    let mut flags = Vec::from_iter(argument.is_optional.then_some("optional"));
    flags.extend(argument.is_repeatable.then_some("multiple"));
    if !flags.is_empty() {
        fields.push(("flags", flags_as_set(&flags)));
    }
    fields.extend(nested.map(|nested| ("arguments", describe_arguments(nested, format))));
    Value::map(fields)
}
