//! Parses the `CLIENT` subcommands that Lockgate executes for its own clients.
//!
//! The upstream still decides on permissions and syntax. Lockgate first sends it a *probe* under the client's identity: the same subcommand
//! with arguments that are validated the same way, but that affect no upstream client. If the upstream rejects the probe, the command has
//! no effect and the client gets that error.

use crate::protocol::args::encode_command;

/// A client ID that no server ever assigns.
const NOBODY: &[u8] = b"9223372036854775807";
/// An address that no client can have.
const NOWHERE: &[u8] = b"255.255.255.255:0";

/// A `CLIENT` command that Lockgate executes once the upstream has accepted its probe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientCall<'a> {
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
        /// The ID of the client to unblock.
        id: i64,
        /// Whether the blocked command ends with an error instead of a timeout.
        with_error: bool,
    },
    Pause {
        ms: u64,
        /// Whether reads are paused as well as writes.
        is_of_all: bool,
    },
    Unpause,
}

impl<'a> ClientCall<'a> {
    /// Parses a command, including its name. Returns `None` if it should be forwarded unchanged: the subcommand is not handled locally, or
    /// is malformed and will be rejected by the upstream.
    pub fn read(args: &'a [&'a [u8]]) -> Option<Self> {
        let [name, subcommand, rest @ ..] = args else { return None };
        if !name.eq_ignore_ascii_case(b"client") {
            return None;
        }
        Some(match (subcommand.to_ascii_lowercase().as_slice(), rest) {
            (b"id", []) => ClientCall::Id,
            (b"getname", []) => ClientCall::GetName,
            (b"info", []) => ClientCall::Info,
            (b"getredir", []) => ClientCall::GetRedir,
            (b"trackinginfo", []) => ClientCall::TrackingInfo,
            (b"list", filters) => ClientCall::List(filters),
            (b"setname", [name]) if is_plain_word(name) => ClientCall::SetName(name),
            (b"setinfo", [field, value]) if is_plain_word(value) => ClientCall::SetInfo(field, value),
            (b"capa", [_, ..]) => ClientCall::Capa(rest),
            (b"kill", [_, ..]) => ClientCall::Kill(rest),
            // Extra arguments need no check here: Valkey then ignores the mode, and other servers reject the command.
            (b"unblock", [id, how @ ..]) => {
                let with_error = matches!(how, [how] if how.eq_ignore_ascii_case(b"error"));
                ClientCall::Unblock { id: integer(id)?, with_error }
            }
            (b"pause", [ms, mode @ ..]) => ClientCall::Pause {
                ms: integer(ms).and_then(|ms| u64::try_from(ms).ok())?,
                is_of_all: !mode.first().is_some_and(|mode| mode.eq_ignore_ascii_case(b"write")),
            },
            (b"unpause", []) => ClientCall::Unpause,
            _ => return None,
        })
    }

    /// Encodes the probe that is sent upstream in place of the command `args`.
    pub fn stand_in(&self, args: &[&[u8]]) -> Vec<u8> {
        let mut words = args.to_vec();
        match self {
            // These are sent unchanged, because they are read-only or must also take effect upstream.
            ClientCall::Id | ClientCall::GetName | ClientCall::Info | ClientCall::GetRedir => {}
            ClientCall::TrackingInfo | ClientCall::Pause { .. } | ClientCall::Unpause => {}
            ClientCall::List([]) => words.extend([&b"ID"[..], NOBODY]),
            ClientCall::List(_) => {}
            ClientCall::SetName(_) => words[2] = b"",
            ClientCall::SetInfo(..) => words[3] = b"",
            // The upstream accepts and ignores unknown capabilities.
            ClientCall::Capa(_) => words.splice(2.., [&b"lockgate"[..]]).for_each(drop),
            ClientCall::Kill([_]) => words[2] = NOWHERE,
            // The `LADDR` filter goes last so that it overrides the client's, unless the last filter lacks a value and would consume it.
            ClientCall::Kill(filters) if ends_without_value(filters) => {
                words.splice(2..2, [&b"LADDR"[..], NOWHERE]).for_each(drop);
            }
            ClientCall::Kill(_) => words.extend([&b"LADDR"[..], NOWHERE]),
            ClientCall::Unblock { .. } => words[2] = NOBODY,
        }
        let mut out = Vec::new();
        encode_command(&words, &mut out);
        out
    }

    /// Whether the upstream's `reply` to the probe allows the command to run. If not, `reply` is returned to the client.
    pub fn is_accepted(&self, reply: &[u8]) -> bool {
        match self {
            // The probe's address matches no client, so this error means that the command was permitted.
            ClientCall::Kill([_]) => reply.starts_with(b"-ERR No such client"),
            _ => !matches!(reply.first(), None | Some(b'-' | b'!')),
        }
    }
}

/// Whether the last filter lacks its value. `ID` and `NOT-ID` can take several values.
fn ends_without_value(filters: &[&[u8]]) -> bool {
    let mut rest = filters;
    while let [word, _, behind @ ..] = rest {
        let is_id = word.eq_ignore_ascii_case(b"id") || word.eq_ignore_ascii_case(b"not-id");
        let more = behind.iter().take_while(|word| is_id && integer(word).is_some()).count();
        rest = &behind[more..];
    }
    !rest.is_empty()
}

/// Client names and attribute values are truncated to this many bytes.
const NAME_KEPT: usize = 4 << 10;

/// Truncates a client name or attribute value to the stored length.
pub fn kept_name(name: &[u8]) -> &[u8] {
    &name[..name.len().min(NAME_KEPT)]
}

/// Whether servers accept this client name or attribute value: printable ASCII without spaces, possibly empty.
pub fn is_plain_word(word: &[u8]) -> bool {
    word.iter().all(|byte| (b'!'..=b'~').contains(byte))
}

/// Parses an integer in the canonical form that Redis requires.
pub fn integer(text: &[u8]) -> Option<i64> {
    let number: i64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    (number.to_string().as_bytes() == text).then_some(number)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::args::args;

    fn stand_in(line: &str) -> Option<String> {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        let sent = ClientCall::read(&words)?.stand_in(&words);
        Some(args(&sent).map(String::from_utf8_lossy).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn what_goes_upstream_touches_nobody_there() {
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
            assert_eq!(stand_in(line).as_deref(), Some(sent), "{line}");
        }
    }

    #[test]
    fn what_the_upstream_will_refuse_goes_there_as_it_is() {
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
            assert_eq!(stand_in(line), None, "{line}");
        }
    }

    #[test]
    fn a_refusal_is_told_from_nobody_found() {
        let old = [&b"CLIENT"[..], b"KILL", b"1.2.3.4:5"];
        let old = ClientCall::read(&old).expect("well formed");
        assert!(old.is_accepted(b"-ERR No such client\r\n"));
        assert!(!old.is_accepted(b"-NOPERM this user\r\n"));
        let new = [&b"CLIENT"[..], b"KILL", b"ID", b"5"];
        let new = ClientCall::read(&new).expect("well formed");
        assert!(new.is_accepted(b":0\r\n"));
        assert!(!new.is_accepted(b"-ERR syntax error\r\n"));
    }
}
