//! Parses the `CLIENT` subcommands that Lockgate executes for its own clients.
//!
//! The upstream still decides on permissions and syntax. Lockgate first sends it a *probe* under the client's identity: the same subcommand
//! with arguments that are validated the same way, but that affect no upstream client. If the upstream rejects the probe, the command has
//! no effect and the client gets that error.

use crate::protocol::args::{encode_command, is_one_of};
use crate::protocol::number::parse_i64 as parse_integer;

/// A client ID that no server ever assigns.
const NONEXISTENT_CLIENT_ID: &[u8] = b"9223372036854775807";
/// An address that no client can have.
const NONEXISTENT_CLIENT_ADDRESS: &[u8] = b"255.255.255.255:0";

/// A `CLIENT` subcommand that Lockgate executes itself, after the upstream has checked its syntax and the client's permission.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientSubcommand<'a> {
    Id,
    GetName,
    Info,
    GetRedir,
    TrackingInfo,
    /// `LIST`, with its filters.
    List(&'a [&'a [u8]]),
    /// `SETNAME`, with a valid name.
    SetName(&'a [u8]),
    /// `SETINFO`, with an attribute name and a valid value.
    SetInfo(&'a [u8], &'a [u8]),
    /// `CAPA`, with the capabilities that the client announces.
    Capa(&'a [&'a [u8]]),
    /// `KILL`, with either a single address (the legacy form) or filters.
    Kill(&'a [&'a [u8]]),
    Unblock {
        id: i64,
        /// Whether the blocked command ends with an error instead of a timeout.
        with_error: bool,
    },
    Pause {
        ms: u64,
        /// Whether reads are paused as well as writes.
        pauses_reads: bool,
    },
    Unpause,
}

impl<'a> ClientSubcommand<'a> {
    /// Parses a `CLIENT` command, including its name. Returns `None` if the command should be forwarded unchanged, because Lockgate does
    /// not handle the subcommand or because it is malformed.
    pub fn parse(args: &'a [&'a [u8]]) -> Option<Self> {
        let [name, subcommand, rest @ ..] = args else { return None };
        if !name.eq_ignore_ascii_case(b"client") {
            return None;
        }
        Some(match (subcommand.to_ascii_lowercase().as_slice(), rest) {
            (b"id", []) => ClientSubcommand::Id,
            (b"getname", []) => ClientSubcommand::GetName,
            (b"info", []) => ClientSubcommand::Info,
            (b"getredir", []) => ClientSubcommand::GetRedir,
            (b"trackinginfo", []) => ClientSubcommand::TrackingInfo,
            (b"list", filters) => ClientSubcommand::List(filters),
            (b"setname", [name]) if is_valid_client_name(name) => ClientSubcommand::SetName(name),
            (b"setinfo", [field, value]) if is_valid_client_name(value) => ClientSubcommand::SetInfo(field, value),
            (b"capa", [_, ..]) => ClientSubcommand::Capa(rest),
            (b"kill", [_, ..]) => ClientSubcommand::Kill(rest),
            // Extra arguments need no check here: Valkey then ignores the mode, and other servers reject the command.
            (b"unblock", [id, how @ ..]) => {
                let with_error = matches!(how, [how] if how.eq_ignore_ascii_case(b"error"));
                ClientSubcommand::Unblock { id: parse_integer(id)?, with_error }
            }
            (b"pause", [ms, mode @ ..]) => ClientSubcommand::Pause {
                ms: parse_integer(ms).and_then(|ms| u64::try_from(ms).ok())?,
                pauses_reads: !mode.first().is_some_and(|mode| mode.eq_ignore_ascii_case(b"write")),
            },
            (b"unpause", []) => ClientSubcommand::Unpause,
            _ => return None,
        })
    }

    /// Encodes the probe: a harmless variant of the command `args`, with which the upstream checks syntax and permissions.
    pub fn encode_dry_run(&self, args: &[&[u8]]) -> Vec<u8> {
        let mut probe_args = args.to_vec();
        match self {
            // These subcommands are sent unchanged, because they are read-only or must also take effect upstream.
            ClientSubcommand::Id | ClientSubcommand::GetName | ClientSubcommand::Info | ClientSubcommand::GetRedir => {}
            ClientSubcommand::TrackingInfo | ClientSubcommand::Pause { .. } | ClientSubcommand::Unpause => {}
            ClientSubcommand::List([]) => probe_args.extend([&b"ID"[..], NONEXISTENT_CLIENT_ID]),
            ClientSubcommand::List(_) => {}
            ClientSubcommand::SetName(_) => probe_args[2] = b"",
            ClientSubcommand::SetInfo(..) => probe_args[3] = b"",
            // Send a made-up capability, which the upstream accepts and ignores.
            ClientSubcommand::Capa(_) => probe_args.splice(2.., [&b"lockgate"[..]]).for_each(drop),
            ClientSubcommand::Kill([_]) => probe_args[2] = NONEXISTENT_CLIENT_ADDRESS,
            // A `LADDR` filter that matches no client makes the `KILL` harmless. It normally goes last, to override the client's own
            // `LADDR`. Here it goes first, because the client's last filter lacks a value and would consume it.
            ClientSubcommand::Kill(filters) if last_filter_lacks_value(filters) => {
                probe_args.splice(2..2, [&b"LADDR"[..], NONEXISTENT_CLIENT_ADDRESS]).for_each(drop);
            }
            ClientSubcommand::Kill(_) => probe_args.extend([&b"LADDR"[..], NONEXISTENT_CLIENT_ADDRESS]),
            ClientSubcommand::Unblock { .. } => probe_args[2] = NONEXISTENT_CLIENT_ID,
        }
        let mut out = Vec::new();
        encode_command(&probe_args, &mut out);
        out
    }

    /// Whether the upstream's `reply` to the harmless test command allows the real one to run. If not, the client gets `reply`.
    pub fn is_allowed_by_reply(&self, reply: &[u8]) -> bool {
        match self {
            // The test command names an address that no client has, so "No such client" means that `CLIENT KILL` is permitted.
            ClientSubcommand::Kill([_]) => reply.starts_with(b"-ERR No such client"),
            _ => !matches!(reply.first(), None | Some(b'-' | b'!')),
        }
    }
}

/// Whether the last `CLIENT KILL` filter lacks its value. `ID` and `NOT-ID` can take several values.
fn last_filter_lacks_value(filters: &[&[u8]]) -> bool {
    let mut rest = filters;
    while let [arg, _, after @ ..] = rest {
        let is_id = is_one_of(arg, &["id", "not-id"]);
        let more = after.iter().take_while(|arg| is_id && parse_integer(arg).is_some()).count();
        rest = &after[more..];
    }
    !rest.is_empty()
}

/// Client names and attribute values are truncated to this many bytes.
const CLIENT_NAME_MAX_BYTES: usize = 4 << 10;

pub fn truncate_client_name(name: &[u8]) -> &[u8] {
    &name[..name.len().min(CLIENT_NAME_MAX_BYTES)]
}

/// Whether servers accept this client name or attribute value: printable ASCII without spaces, possibly empty.
pub(crate) fn is_valid_client_name(arg: &[u8]) -> bool {
    arg.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::args::args;

    fn probe_for(line: &str) -> Option<String> {
        let probe_args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let sent = ClientSubcommand::parse(&probe_args)?.encode_dry_run(&probe_args);
        Some(args(&sent).map(String::from_utf8_lossy).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn probes_affect_no_upstream_client() {
        for (line, sent) in [
            ("CLIENT ID", "CLIENT ID"),
            ("client Kill 1.2.3.4:5", "client Kill 255.255.255.255:0"),
            ("CLIENT KILL ID 5", "CLIENT KILL ID 5 LADDR 255.255.255.255:0"),
            ("CLIENT KILL LADDR a:1 SKIPME no", "CLIENT KILL LADDR a:1 SKIPME no LADDR 255.255.255.255:0"),
            ("CLIENT KILL TYPE normal ID", "CLIENT KILL LADDR 255.255.255.255:0 TYPE normal ID"),
            ("CLIENT KILL ID 5 6 user", "CLIENT KILL LADDR 255.255.255.255:0 ID 5 6 user"),
            ("CLIENT KILL ID 5 6 7", "CLIENT KILL ID 5 6 7 LADDR 255.255.255.255:0"),
            ("CLIENT UNBLOCK 5 error", "CLIENT UNBLOCK 9223372036854775807 error"),
            ("CLIENT UNBLOCK 5 error x", "CLIENT UNBLOCK 9223372036854775807 error x"),
            ("CLIENT SETNAME bob", "CLIENT SETNAME "),
            ("CLIENT SETINFO lib-name x", "CLIENT SETINFO lib-name "),
            ("CLIENT CAPA redirect more", "CLIENT CAPA lockgate"),
            ("CLIENT LIST", "CLIENT LIST ID 9223372036854775807"),
            ("CLIENT LIST TYPE normal", "CLIENT LIST TYPE normal"),
            ("CLIENT PAUSE 5 WRITE", "CLIENT PAUSE 5 WRITE"),
        ] {
            assert_eq!(probe_for(line).as_deref(), Some(sent), "{line}");
        }
    }

    #[test]
    fn invalid_subcommands_are_forwarded_unchanged() {
        for line in [
            "CLIENT",
            "CLIENT NOSUCH",
            "CLIENT ID x",
            "CLIENT SETNAME a\nb",
            "CLIENT SETNAME",
            "CLIENT KILL",
            "CLIENT UNBLOCK +5",
            "CLIENT UNBLOCK 05",
            "CLIENT UNBLOCK x",
            "CLIENT PAUSE x",
            "CLIENT PAUSE -1",
            "CLIENT UNPAUSE 1",
            "CLIENT CAPA",
        ] {
            assert_eq!(probe_for(line), None, "{line}");
        }
    }

    #[test]
    fn no_such_client_counts_as_accepted() {
        let old = [&b"CLIENT"[..], b"KILL", b"1.2.3.4:5"];
        let old = ClientSubcommand::parse(&old).expect("well formed");
        assert!(old.is_allowed_by_reply(b"-ERR No such client\r\n"));
        assert!(!old.is_allowed_by_reply(b"-NOPERM this user\r\n"));
        let new = [&b"CLIENT"[..], b"KILL", b"ID", b"5"];
        let new = ClientSubcommand::parse(&new).expect("well formed");
        assert!(new.is_allowed_by_reply(b":0\r\n"));
        assert!(!new.is_allowed_by_reply(b"-ERR syntax error\r\n"));
    }
}
