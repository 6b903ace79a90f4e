//! Decides how to handle commands such as `XREAD` and `SCRIPT`, whose handling depends on their arguments.

use super::handling::{ArgDependent, ConnectionEffect, DedicatedReason, Handling, LocalCommand};
use crate::protocol::args::is_one_of;
use crate::protocol::request::RESERVED_PREFIX;

/// Decides how to handle a command and how it changes connection state. `args` includes the command name. In doubt, the command gets a
/// dedicated upstream connection, which is slower but always correct.
pub fn resolve_handling(family: ArgDependent, args: &[&[u8]]) -> (Handling, ConnectionEffect) {
    let subcommand_is = |names: &[&str]| arg_is_one_of(args, 1, names);
    let raw_stream = |reason| (Handling::Dedicated(reason), ConnectionEffect::Replication);
    let handling = match family {
        ArgDependent::Acl if subcommand_is(&["deluser"]) => Handling::Local(LocalCommand::DeleteUsers),
        ArgDependent::StreamRead if has_block_option(args) => Handling::Dedicated(DedicatedReason::Blocking),
        ArgDependent::Script | ArgDependent::Function if subcommand_is(&["kill"]) => {
            Handling::Dedicated(DedicatedReason::Kill)
        }
        ArgDependent::Script if subcommand_is(&["debug"]) => match arg_is_one_of(args, 2, &["no"]) {
            true => Handling::Dedicated(DedicatedReason::ClientFlags),
            // The next `EVAL` on this connection switches to the script debugger's protocol.
            false => return raw_stream(DedicatedReason::ClientFlags),
        },
        ArgDependent::Flush if args.last().is_some_and(|last| is_one_of(last, &["async"])) => Handling::Shared,
        ArgDependent::Flush => Handling::Dedicated(DedicatedReason::Blocking),
        ArgDependent::Cluster if subcommand_is(&["syncslots"]) => return raw_stream(DedicatedReason::Replication),
        ArgDependent::Cluster if subcommand_is(&READ_ONLY_CLUSTER_SUBCOMMANDS) => Handling::Shared,
        ArgDependent::Module if subcommand_is(&["list", "help"]) => Handling::Shared,
        ArgDependent::Cluster | ArgDependent::Module => Handling::Dedicated(DedicatedReason::Admin),
        ArgDependent::Publish if args.get(1).is_some_and(|channel| is_reserved_channel(channel)) => {
            Handling::Local(LocalCommand::ReservedChannel)
        }
        ArgDependent::Info if args.iter().skip(1).any(|section| is_one_of(section, &["lockgate"])) => {
            Handling::Local(LocalCommand::Info)
        }
        // The session did not treat this script as a lock acquisition, so it runs like any other script.
        ArgDependent::LockScript => Handling::Script,
        // The session has already checked the lock and routing rules for these commands, and none applied.
        ArgDependent::Set | ArgDependent::SetNx | ArgDependent::AnyMaster | ArgDependent::HideAddresses => {
            Handling::Shared
        }
        ArgDependent::Acl | ArgDependent::StreamRead | ArgDependent::Publish | ArgDependent::Info => Handling::Shared,
        ArgDependent::Script | ArgDependent::Function => Handling::Shared,
    };
    (handling, ConnectionEffect::None)
}

/// Whether only Lockgate may publish to `channel`.
pub fn is_reserved_channel(channel: &[u8]) -> bool {
    channel.starts_with(RESERVED_PREFIX)
}

/// How a `CLIENT` subcommand changes the state of the upstream connection on which it runs.
pub fn client_subcommand_effect(args: &[&[u8]]) -> ConnectionEffect {
    let lowercase = |at: usize| args.get(at).map(|arg| arg.to_ascii_lowercase()).unwrap_or_default();
    match (lowercase(1).as_slice(), lowercase(2).as_slice()) {
        (b"reply", b"on") => ConnectionEffect::ReplyOn,
        (b"reply", b"off") => ConnectionEffect::ReplyOff,
        (b"reply", b"skip") => ConnectionEffect::ReplySkip,
        (b"tracking", b"off") => ConnectionEffect::TrackingOff,
        (b"tracking", _) => ConnectionEffect::TrackingOn,
        (b"caching", _) => ConnectionEffect::SetFlag,
        (b"no-evict" | b"no-touch" | b"capa" | b"import-source", _) => ConnectionEffect::PermanentState,
        _ => ConnectionEffect::None,
    }
}

/// The read-only `CLUSTER` subcommands, which can share a connection. Others may block (`SETSLOT` on Valkey) or stream (`SYNCSLOTS`).
const READ_ONLY_CLUSTER_SUBCOMMANDS: [&str; 16] = [
    "count-failure-reports",
    "countkeysinslot",
    "getkeysinslot",
    "getslotmigrations",
    "help",
    "info",
    "keyslot",
    "links",
    "myid",
    "myshardid",
    "nodes",
    "replicas",
    "shards",
    "slaves",
    "slot-stats",
    "slots",
];

fn arg_is_one_of(args: &[&[u8]], at: usize, keywords: &[&str]) -> bool {
    args.get(at).is_some_and(|arg| is_one_of(arg, keywords))
}

/// Whether an `XREAD` or `XREADGROUP` has the `BLOCK` option. Skips option values, because a group or consumer may be named "block".
fn has_block_option(args: &[&[u8]]) -> bool {
    let mut rest = args.get(1..).unwrap_or_default();
    while let Some(option) = rest.first() {
        let option_len = match option.to_ascii_lowercase().as_slice() {
            b"block" => return true,
            b"streams" => return false,
            b"group" => 3,
            b"count" | b"claim" => 2,
            _ => 1,
        };
        rest = rest.get(option_len..).unwrap_or_default();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn handling_of(family: ArgDependent, line: &str) -> Handling {
        let args: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        resolve_handling(family, &args).0
    }

    #[test]
    fn a_stream_read_needs_a_dedicated_link_only_if_it_may_block() {
        let blocking = Handling::Dedicated(DedicatedReason::Blocking);
        assert_eq!(handling_of(ArgDependent::StreamRead, "XREAD COUNT 2 STREAMS s 0"), Handling::Shared);
        assert_eq!(handling_of(ArgDependent::StreamRead, "XREAD STREAMS block 0"), Handling::Shared);
        assert_eq!(handling_of(ArgDependent::StreamRead, "XREADGROUP GROUP block block STREAMS s >"), Handling::Shared);
        assert_eq!(handling_of(ArgDependent::StreamRead, "XREAD Count 2 bLOCK 0 STREAMS s $"), blocking);
        assert_eq!(handling_of(ArgDependent::StreamRead, "XREADGROUP GROUP g c NOACK BLOCK 5 STREAMS s >"), blocking);
        assert_eq!(handling_of(ArgDependent::StreamRead, "XREADGROUP GROUP g c CLAIM 9 BLOCK 5 STREAMS s >"), blocking);
        assert_eq!(handling_of(ArgDependent::StreamRead, "XREAD"), Handling::Shared);
    }

    #[test]
    fn killing_a_script_does_not_queue_behind_it() {
        assert_eq!(handling_of(ArgDependent::Script, "script kill"), Handling::Dedicated(DedicatedReason::Kill));
        assert_eq!(handling_of(ArgDependent::Function, "FUNCTION KILL"), Handling::Dedicated(DedicatedReason::Kill));
        assert_eq!(handling_of(ArgDependent::Script, "SCRIPT LOAD x"), Handling::Shared);
        assert_eq!(handling_of(ArgDependent::Function, "FUNCTION LIST"), Handling::Shared);
    }

    #[test]
    fn the_script_debugger_makes_the_connection_raw() {
        assert_eq!(
            resolve_handling(ArgDependent::Script, &[b"SCRIPT", b"DEBUG", b"YES"]),
            (Handling::Dedicated(DedicatedReason::ClientFlags), ConnectionEffect::Replication)
        );
    }

    #[test]
    fn a_synchronous_flush_uses_a_dedicated_link() {
        assert_eq!(handling_of(ArgDependent::Flush, "FLUSHALL ASYNC"), Handling::Shared);
        assert_eq!(handling_of(ArgDependent::Flush, "FLUSHALL"), Handling::Dedicated(DedicatedReason::Blocking));
        assert_eq!(handling_of(ArgDependent::Flush, "FLUSHDB SYNC"), Handling::Dedicated(DedicatedReason::Blocking));
    }

    #[test]
    fn read_only_cluster_subcommands_are_shared() {
        assert_eq!(handling_of(ArgDependent::Cluster, "CLUSTER SLOTS"), Handling::Shared);
        assert_eq!(
            handling_of(ArgDependent::Cluster, "CLUSTER SETSLOT 1 STABLE"),
            Handling::Dedicated(DedicatedReason::Admin)
        );
        assert_eq!(
            handling_of(ArgDependent::Cluster, "CLUSTER SYNCSLOTS X"),
            Handling::Dedicated(DedicatedReason::Replication)
        );
        assert_eq!(handling_of(ArgDependent::Cluster, "CLUSTER"), Handling::Dedicated(DedicatedReason::Admin));
        assert_eq!(handling_of(ArgDependent::Module, "MODULE LIST"), Handling::Shared);
        assert_eq!(handling_of(ArgDependent::Module, "MODULE LOAD x"), Handling::Dedicated(DedicatedReason::Admin));
    }

    #[test]
    fn clients_cannot_publish_to_reserved_channels() {
        let refused = Handling::Local(LocalCommand::ReservedChannel);
        for line in ["PUBLISH lockgate:nodes x", "SPUBLISH lockgate: x", "PUBLISH lockgate:events x"] {
            assert_eq!(handling_of(ArgDependent::Publish, line), refused, "{line}");
        }
        for line in ["PUBLISH lockgate x", "PUBLISH a:lockgate: lockgate:", "PUBLISH Lockgate:nodes x", "PUBLISH"] {
            assert_eq!(handling_of(ArgDependent::Publish, line), Handling::Shared, "{line}");
        }
    }

    #[test]
    fn info_is_local_if_the_lockgate_section_is_requested() {
        assert_eq!(handling_of(ArgDependent::Info, "INFO"), Handling::Shared);
        assert_eq!(handling_of(ArgDependent::Info, "INFO everything"), Handling::Shared);
        assert_eq!(handling_of(ArgDependent::Info, "INFO Lockgate"), Handling::Local(LocalCommand::Info));
        assert_eq!(handling_of(ArgDependent::Info, "INFO server lockgate"), Handling::Local(LocalCommand::Info));
    }

    #[test]
    fn client_subcommands_report_their_connection_effect() {
        assert_eq!(client_subcommand_effect(&[b"CLIENT", b"REPLY", b"skip"]), ConnectionEffect::ReplySkip);
        assert_eq!(client_subcommand_effect(&[b"CLIENT", b"TRACKING", b"on"]), ConnectionEffect::TrackingOn);
        assert_eq!(client_subcommand_effect(&[b"CLIENT", b"TRACKING", b"OFF"]), ConnectionEffect::TrackingOff);
        assert_eq!(client_subcommand_effect(&[b"CLIENT", b"NO-EVICT", b"on"]), ConnectionEffect::PermanentState);
        assert_eq!(client_subcommand_effect(&[b"CLIENT", b"ID"]), ConnectionEffect::None);
        assert_eq!(client_subcommand_effect(&[b"CLIENT"]), ConnectionEffect::None);
    }
}
