//! Encodes `COMMAND` entries for `LOCK.*` in the same format as the upstream's entries, which depends on the server version and protocol.

use super::cursor::{Cursor, MalformedReply};
use super::lock_spec::{Argument, ArgumentKind, GROUP, KeyLayout, LockSpec};
use crate::protocol::{args, frame};
use lockgate_core::domain::Resp;

/// The format of the upstream's `COMMAND` entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct EntryFormat {
    pub resp: Resp,
    /// Fields per `COMMAND INFO` entry: originally 6, 7 with ACL categories, and 10 since Redis 7.0.
    pub field_count: usize,
    /// Whether an empty subcommand list is a set (Redis) or an array (Valkey).
    pub has_subcommand_set: bool,
    /// Whether argument descriptions include `display_text` (Redis 7.2 and later).
    pub has_display_text: bool,
}

impl EntryFormat {
    /// The format of the newest servers. Used when the upstream returns no entry to copy the format from.
    pub fn newest(resp: Resp) -> EntryFormat {
        EntryFormat { resp, field_count: 10, has_subcommand_set: true, has_display_text: true }
    }

    /// Detects the format from up to `count` entries, stopping at the first command without subcommands, which shows the empty list's type.
    pub fn from_info_entries(resp: Resp, entries: &[u8], count: usize) -> Result<EntryFormat, MalformedReply> {
        let mut cursor = Cursor::new(entries);
        let mut format = EntryFormat::newest(resp);
        for _ in 0..count {
            format.field_count = cursor.read_aggregate_len()?;
            for _ in 1..format.field_count {
                cursor.skip()?;
            }
            let last = &entries[cursor.position()..];
            if last.starts_with(b"~0\r") || last.starts_with(b"*0\r") {
                format.has_subcommand_set = last[0] == b'~';
                break;
            }
            cursor.skip()?;
        }
        Ok(format)
    }

    /// Detects the format from a `COMMAND DOCS` reply.
    pub fn from_docs(resp: Resp, docs: &[u8]) -> EntryFormat {
        EntryFormat {
            has_display_text: memchr::memmem::find(docs, b"display_text").is_some(),
            ..EntryFormat::newest(resp)
        }
    }
}

/// Encodes one `COMMAND INFO` entry.
pub(super) fn info_entry(spec: &LockSpec, format: EntryFormat) -> Vec<u8> {
    let mut out = FrameWriter::new(format.resp);
    out.array(format.field_count.clamp(6, 10));
    out.bulk(spec.name.as_bytes());
    out.int(spec.arity.into());
    out.simple_string_set(spec.flags);
    for _first_last_step in 0..3 {
        out.int(spec.keys.fixed_key_index().into());
    }
    if format.field_count >= 7 {
        out.simple_string_set(spec.categories);
    }
    if format.field_count >= 8 {
        out.set(0);
    }
    if format.field_count >= 9 {
        key_specifications(&mut out, spec.keys);
    }
    if format.field_count >= 10 {
        if format.has_subcommand_set { out.set(0) } else { out.array(0) }
    }
    out.bytes
}

fn key_specifications(out: &mut FrameWriter, keys: KeyLayout) {
    match keys {
        KeyLayout::None => out.set(0),
        KeyLayout::First(flags) => {
            out.set(1);
            key_specification(out, flags, "range", &[("lastkey", 0), ("keystep", 1), ("limit", 0)]);
        }
        KeyLayout::Counted(flags) => {
            out.set(1);
            key_specification(out, flags, "keynum", &[("keynumidx", 0), ("firstkey", 1), ("keystep", 1)]);
        }
        KeyLayout::FirstAndInner(flags) => {
            out.set(2);
            key_specification(out, flags, "range", &[("lastkey", 0), ("keystep", 1), ("limit", 0)]);
            out.map(3);
            out.bulk(b"flags");
            out.simple_string_set(&["RW", "access", "update", "incomplete"]);
            for search in ["begin_search", "find_keys"] {
                out.bulk(search.as_bytes());
                out.map(2);
                out.pair("type", "unknown");
                out.bulk(b"spec");
                out.map(0);
            }
        }
    }
}

/// Encodes a key specification whose search begins at the first argument.
fn key_specification(out: &mut FrameWriter, flags: &[&str], kind: &str, find: &[(&str, i64)]) {
    out.map(3);
    out.bulk(b"flags");
    out.simple_string_set(flags);
    out.bulk(b"begin_search");
    out.map(2);
    out.pair("type", "index");
    out.bulk(b"spec");
    out.map(1);
    out.bulk(b"index");
    out.int(1);
    out.bulk(b"find_keys");
    out.map(2);
    out.pair("type", kind);
    out.bulk(b"spec");
    out.map(find.len());
    for (name, number) in find {
        out.bulk(name.as_bytes());
        out.int(*number);
    }
}

/// Encodes one `COMMAND DOCS` entry: the command name and its documentation map.
pub(super) fn docs(spec: &LockSpec, format: EntryFormat) -> Vec<u8> {
    let mut out = FrameWriter::new(format.resp);
    out.bulk(spec.name.as_bytes());
    // Like Redis, omit the `arguments` field for a command without arguments.
    let has_arguments = !spec.arguments.is_empty();
    out.map(4 + usize::from(has_arguments));
    out.pair("summary", spec.summary);
    out.pair("since", spec.since);
    out.pair("group", GROUP);
    out.pair("complexity", spec.complexity);
    if has_arguments {
        out.bulk(b"arguments");
        arguments(&mut out, spec.arguments, format);
    }
    out.bytes
}

fn arguments(out: &mut FrameWriter, list: &[Argument], format: EntryFormat) {
    out.array(list.len());
    for argument in list {
        self::argument(out, argument, format);
    }
}

fn argument(out: &mut FrameWriter, argument: &Argument, format: EntryFormat) {
    let (kind, inner) = match argument.kind {
        ArgumentKind::Key => ("key", None),
        ArgumentKind::String => ("string", None),
        ArgumentKind::Integer => ("integer", None),
        ArgumentKind::Pattern => ("pattern", None),
        ArgumentKind::Token => ("pure-token", None),
        ArgumentKind::OneOf(inner) => ("oneof", Some(inner)),
        ArgumentKind::Block(inner) => ("block", Some(inner)),
    };
    let is_key = matches!(argument.kind, ArgumentKind::Key);
    let shows_display = format.has_display_text && inner.is_none();
    let mut flags = Vec::new();
    flags.extend(argument.is_optional.then_some("optional"));
    flags.extend(argument.is_multiple.then_some("multiple"));
    let extras = [shows_display, is_key, argument.token.is_some(), !flags.is_empty(), inner.is_some()];
    out.map(2 + extras.into_iter().filter(|&is_present| is_present).count());
    out.pair("name", argument.name);
    out.pair("type", kind);
    if shows_display {
        out.pair("display_text", argument.display);
    }
    if is_key {
        out.bulk(b"key_spec_index");
        out.int(0);
    }
    if let Some(token) = argument.token {
        out.pair("token", token);
    }
    if !flags.is_empty() {
        out.bulk(b"flags");
        out.simple_string_set(&flags);
    }
    if let Some(inner) = inner {
        out.bulk(b"arguments");
        arguments(out, inner, format);
    }
}

/// Encodes the elements of a `COMMAND GETKEYS` or `COMMAND LIST` reply.
pub(super) fn bulk_strings(strings: &[&[u8]]) -> Vec<u8> {
    let mut out = FrameWriter::new(Resp::V2);
    strings.iter().for_each(|string| out.bulk(string));
    out.bytes
}

/// Encodes the elements of a `COMMAND GETKEYSANDFLAGS` reply.
pub(super) fn keys_and_flags(keys: &[&[u8]], flags: &[&str], resp: Resp) -> Vec<u8> {
    let mut out = FrameWriter::new(resp);
    for key in keys {
        out.array(2);
        out.bulk(key);
        out.simple_string_set(flags);
    }
    out.bytes
}

/// Encodes a request to the upstream.
pub(super) fn request(command: &[&[u8]]) -> Vec<u8> {
    let mut out = Vec::new();
    args::encode_command(command, &mut out);
    out
}

/// Encodes the header of an array of `count` elements or a map of `count` pairs.
pub(super) fn aggregate_header(count: usize, is_map: bool, resp: Resp) -> Vec<u8> {
    let mut out = FrameWriter::new(resp);
    if is_map {
        out.map(count)
    } else {
        out.array(count)
    }
    out.bytes
}

/// A buffer that encodes frames in one RESP version.
struct FrameWriter {
    bytes: Vec<u8>,
    resp: Resp,
}

impl FrameWriter {
    fn new(resp: Resp) -> Self {
        FrameWriter { bytes: Vec::new(), resp }
    }

    fn array(&mut self, count: usize) {
        frame::array(count, &mut self.bytes);
    }

    fn set(&mut self, count: usize) {
        frame::set(self.resp, count, &mut self.bytes);
    }

    fn map(&mut self, pairs: usize) {
        frame::map(self.resp, pairs, &mut self.bytes);
    }

    fn int(&mut self, number: i64) {
        frame::integer(number, &mut self.bytes);
    }

    fn bulk(&mut self, text: &[u8]) {
        frame::bulk(text, &mut self.bytes);
    }

    fn pair(&mut self, name: &str, text: &str) {
        self.bulk(name.as_bytes());
        self.bulk(text.as_bytes());
    }

    fn simple_string_set(&mut self, strings: &[&str]) {
        self.set(strings.len());
        for string in strings {
            frame::simple(string, &mut self.bytes);
        }
    }
}
