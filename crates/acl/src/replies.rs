//! Encodes the replies to `ACL` subcommands.

use crate::dialect::Dialect;
use crate::log::LogEntry;
use crate::rules::describe::SelectorText;
use crate::users::Users;
use lockgate_core::domain::Resp;
use lockgate_resp::protocol::frame;

pub(super) fn bulk_array(items: impl Iterator<Item = impl AsRef<[u8]>>, out: &mut Vec<u8>) {
    let items: Vec<_> = items.collect();
    frame::array(items.len(), out);
    items.iter().for_each(|item| frame::bulk(item, out));
}

/// Appends the reply to `ACL GETUSER`.
pub(super) fn user(users: &Users, name: &[u8], resp: Resp, out: &mut Vec<u8>) {
    let (catalog, dialect) = (users.catalog(), users.dialect());
    let Some(user) = users.get(name) else { return frame::null(resp, out) };
    let selectors = user.selectors(catalog, dialect);
    let Some((root, extra_selectors)) = selectors.split_first() else { return frame::null(resp, out) };
    frame::map(resp, 3 + field_count(root), out);
    frame::bulk("flags", out);
    let flags = user.flags();
    frame::set(resp, flags.len(), out);
    flags.iter().for_each(|flag| frame::bulk(flag, out));
    frame::bulk("passwords", out);
    bulk_array(user.passwords(), out);
    selector(root, out);
    frame::bulk("selectors", out);
    frame::array(extra_selectors.len(), out);
    for extra in extra_selectors {
        frame::map(resp, field_count(extra), out);
        selector(extra, out);
    }
}

fn field_count(text: &SelectorText) -> usize {
    3 + usize::from(text.databases.is_some())
}

fn selector(text: &SelectorText, out: &mut Vec<u8>) {
    for (name, value) in [("commands", &text.commands), ("keys", &text.keys), ("channels", &text.channels)] {
        frame::bulk(name, out);
        frame::bulk(value, out);
    }
    if let Some(databases) = &text.databases {
        frame::bulk("databases", out);
        frame::bulk(databases, out);
    }
}

/// Appends the reply to `ACL LOG`. Servers before 7.2 omit entry IDs and timestamps.
pub(super) fn log(entries: &[&LogEntry], dialect: Dialect, resp: Resp, now_ms: u64, out: &mut Vec<u8>) {
    frame::array(entries.len(), out);
    for entry in entries {
        frame::map(resp, if dialect.lists_rules_verbatim { 10 } else { 7 }, out);
        number("count", entry.count, out);
        for (name, text) in [
            ("reason", entry.reason.name().as_bytes()),
            ("context", entry.context.name().as_bytes()),
            ("object", &entry.object),
            ("username", &entry.user),
        ] {
            frame::bulk(name, out);
            frame::bulk(text, out);
        }
        frame::bulk("age-seconds", out);
        let age = entry.age_s(now_ms).to_string();
        match resp {
            Resp::V2 => frame::bulk(age, out),
            Resp::V3 => frame::line(format!(",{age}"), out),
        }
        frame::bulk("client-info", out);
        frame::bulk(&entry.client_info, out);
        if dialect.lists_rules_verbatim {
            number("entry-id", entry.id, out);
            number("timestamp-created", entry.created_ms, out);
            number("timestamp-last-updated", entry.updated_ms, out);
        }
    }
}

fn number(name: &str, number: u64, out: &mut Vec<u8>) {
    frame::bulk(name, out);
    frame::integer(i64::try_from(number).unwrap_or(i64::MAX), out);
}

const HELP: &[&str] = &[
    "ACL <subcommand> [<arg> [value] [opt] ...]. Subcommands are:",
    "CAT [<category>]",
    "    List the command categories, or the commands in one category.",
    "DELUSER <username> [<username> ...]",
    "    Delete users and close their connections.",
    "DRYRUN <username> <command> [<arg> ...]",
    "    Check whether a user may run a command, without running it.",
    "GETUSER <username>",
    "    Show a user's permissions.",
    "GENPASS [<bits>]",
    "    Generate a password with that many bits (default 256).",
    "LIST",
    "    List all users in ACL file format.",
    "LOAD",
    "    Reload the ACL file.",
    "LOG [<count> | RESET]",
    "    Show recent denials, newest first, or clear them.",
    "SAVE",
    "    Write the users to the ACL file.",
    "SETUSER <username> <rule> [<rule> ...]",
    "    Create or modify a user by applying rules in order.",
    "USERS",
    "    List all user names.",
    "WHOAMI",
    "    Show the user of this connection.",
    "HELP",
    "    Print this help.",
];

/// Appends the reply to `ACL HELP`.
pub(super) fn help(out: &mut Vec<u8>) {
    frame::array(HELP.len(), out);
    HELP.iter().for_each(|line| frame::simple(line, out));
}
