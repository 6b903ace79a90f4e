//! What a command means for a transaction on a cluster. No I/O.
//!
//! The master judges each command, also a malformed or misplaced one. Lockgate refuses only what one master cannot do for the whole cluster.

use crate::cluster::merge::MergeStrategy;
use crate::cluster::route::{Route, has_unknown_keys, route_command, scan_request_frame};
use crate::cluster::slot::Slot;
use crate::cluster::state_commands::is_state_command;
use crate::links::upstream_info::UpstreamInfo;
use lockgate_resp::commands::{ConnectionEffect, Handling, resolve_handling};
use lockgate_resp::protocol::args::{args, is_one_of};

/// A command from `WATCH` or `MULTI` to the end of the transaction.
pub(super) struct TransactionCommand {
    pub encoded: Vec<u8>,
    /// `None` for a malformed command, except that any `EXEC` ends the transaction.
    pub effect: ConnectionEffect,
    /// It has the wrong number of arguments, or is unknown.
    pub is_malformed: bool,
    /// The slot of the command's first key, unless its keys are known to span several.
    pub slot: Option<Slot>,
    /// Its keys are in several slots, or unknown.
    pub may_span_slots: bool,
    /// It changes a setting of the client's connection, which outlasts the transaction.
    pub is_setting: bool,
    /// It may leave something on the link that another client must not get.
    pub changes_link: bool,
    /// If set, the client gets this error and the transaction aborts.
    pub rejection_error: Option<String>,
}

impl TransactionCommand {
    pub(super) fn new(known: &UpstreamInfo, encoded: Vec<u8>) -> TransactionCommand {
        use ConnectionEffect::{Discard, Exec, Multi, Unwatch, Watch};
        let argv: Vec<&[u8]> = args(&encoded).collect();
        let entry = argv.first().and_then(|name| known.table.find(name));
        let name = entry.map(|entry| &*entry.name).unwrap_or_default();
        let effect = entry.map_or(ConnectionEffect::PermanentState, |entry| match entry.handling {
            Handling::ByArgs(rule) => resolve_handling(rule, &argv).1,
            _ => entry.effect,
        });
        let is_malformed = entry.is_none_or(|entry| !entry.accepts_arg_count(argv.len()))
            || known.acl_catalog.find_command(&argv).is_some_and(|command| !command.accepts_arg_count(argv.len()));
        let route =
            scan_request_frame(&encoded).map_or(Route::DefaultNode, |frame| route_command(known, &encoded, &frame));
        let is_setting = matches!(name, "select" | "hello") || is_state_command(known, &argv);
        let changes_link = is_setting
            || matches!(name, "client" | "readonly" | "asking")
            || !matches!(effect, ConnectionEffect::None | Multi | Exec | Discard | Watch | Unwatch);
        let reason = match () {
            () if is_malformed => None,
            // Some servers leave the error for a wrong password out of the reply to `EXEC`, which then never ends.
            () if has_credentials(name, &argv) => Some("cannot change the user inside a transaction on a cluster"),
            () if !is_setting && needs_several_nodes(name, &argv, &route) => {
                Some("involves several nodes, but a transaction runs on one")
            }
            () => None,
        };
        TransactionCommand {
            effect: if is_malformed && effect != Exec { ConnectionEffect::None } else { effect },
            is_malformed,
            slot: if let Route::Slot(slot) = route { Some(slot) } else { None },
            may_span_slots: matches!(route, Route::Split(..)) || has_unknown_keys(known, &argv),
            is_setting,
            changes_link,
            rejection_error: reason.map(|reason| format!("ERR '{name}' {reason}; send it outside of MULTI")),
            encoded,
        }
    }

    pub(super) fn is_exec(&self) -> bool {
        self.effect == ConnectionEffect::Exec
    }

    pub(super) fn ends_transaction(&self) -> bool {
        matches!(self.effect, ConnectionEffect::Exec | ConnectionEffect::Discard)
    }
}

/// An `AUTH` with more arguments only fails. The session queues one as a placeholder.
fn has_credentials(name: &str, argv: &[&[u8]]) -> bool {
    (name == "auth" && argv.len() <= 3) || (name == "hello" && argv.iter().any(|arg| is_one_of(arg, &["auth"])))
}

fn needs_several_nodes(name: &str, argv: &[&[u8]], route: &Route) -> bool {
    match route {
        _ if matches!(name, "cluster" | "monitor") => true,
        _ if name == "client" && argv.get(1).is_some_and(|subcommand| is_one_of(subcommand, &["tracking"])) => true,
        // For `INFO` and `RANDOMKEY`, the reply of a single master is good enough.
        Route::AllMasters(MergeStrategy::Info | MergeStrategy::AnyNonNil) => false,
        Route::AllMasters(_) | Route::Scan => true,
        _ => name.ends_with("subscribe"),
    }
}
