//! Encodes the replies to `ACL` subcommands.

use crate::dialect::Dialect;
use crate::log::AclLog;
use crate::rules::describe::SelectorDescription;
use crate::users::Users;
use lockgate_core::domain::Resp;
use lockgate_resp::protocol::frame::{self, Value};

pub(super) fn getuser_reply(users: &Users, name: &[u8], resp: Resp) -> Vec<u8> {
    let Some(user) = users.get(name) else { return Value::Null.encode(resp) };
    let passwords = Vec::from_iter(user.password_hashes());
    let selectors = user.selectors(users.catalog(), users.dialect());
    let mut fields = vec![
        ("flags", Value::Set(user.flags().into_iter().map(Value::bulk).collect())),
        ("passwords", Value::Array(passwords.iter().map(Value::bulk).collect())),
    ];
    fields.extend(getuser_selector_fields(&selectors[0]));
    fields.push((
        "selectors",
        Value::Array(selectors[1..].iter().map(getuser_selector_fields).map(Value::map).collect()),
    ));
    Value::map(fields).encode(resp)
}

fn getuser_selector_fields(text: &SelectorDescription) -> Vec<(&str, Value<'_>)> {
    let mut fields = vec![("commands", &text.commands), ("keys", &text.keys), ("channels", &text.channels)];
    fields.extend(text.databases.as_ref().map(|databases| ("databases", databases)));
    fields.into_iter().map(|(name, rules)| (name, Value::Bulk(rules))).collect()
}

/// The reply to `ACL LOG count`. Servers before 7.2 omit entry IDs and timestamps.
pub(super) fn log(log: &AclLog, count: usize, dialect: Dialect, resp: Resp, now_ms: u64) -> Vec<u8> {
    let integer = |number: u64| Value::Integer(i64::try_from(number).unwrap_or(i64::MAX));
    let entries = log.entries().take(count);
    let mut out = Vec::new();
    frame::write_array_header(entries.len(), &mut out);
    for entry in entries {
        let age = entry.age_s(now_ms).to_string();
        let mut fields = vec![
            ("count", integer(entry.count)),
            ("reason", Value::bulk(entry.reason.name())),
            ("context", Value::bulk(entry.context.name())),
            ("object", Value::Bulk(&entry.object)),
            ("username", Value::Bulk(&entry.user)),
            ("age-seconds", Value::Double(age.as_bytes())),
            ("client-info", Value::Bulk(&entry.client_info)),
        ];
        if dialect.lists_rules_verbatim {
            fields.push(("entry-id", integer(entry.id)));
            fields.push(("timestamp-created", integer(entry.created_ms)));
            fields.push(("timestamp-last-updated", integer(entry.updated_ms)));
        }
        out.extend(Value::map(fields).encode(resp));
    }
    out
}

const ACL_HELP_LINES: &[&str] = &[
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

pub(super) fn acl_help_reply(resp: Resp) -> Vec<u8> {
    Value::Array(ACL_HELP_LINES.iter().map(|line| Value::Simple(line.as_bytes())).collect()).encode(resp)
}
