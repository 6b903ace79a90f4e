//! Decides how a command is handled on a dedicated link.

use crate::wire::command_handling;
use lockgate_resp::commands::{CommandTable, ConnectionEffect, DedicatedReason, Handling};
use lockgate_resp::protocol::request::RequestFrame;

#[derive(Clone, Copy)]
pub enum DedicatedPlan {
    Forward { effect: ConnectionEffect, is_blocking: bool, is_known: bool },
    Local,
    Disconnect,
}

impl DedicatedPlan {
    /// Whether the command is forwarded, is answered at once, and leaves the connection as it is.
    pub fn is_stateless(self) -> bool {
        matches!(self, DedicatedPlan::Forward { effect: ConnectionEffect::None, is_blocking: false, is_known: true })
    }

    /// Whether the command must be complete before any of it is forwarded.
    pub fn must_be_buffered(self) -> bool {
        use ConnectionEffect::{Exec, Subscribe, Unsubscribe};
        matches!(
            self,
            DedicatedPlan::Local | DedicatedPlan::Forward { effect: Exec | Subscribe(_) | Unsubscribe(_), .. }
        )
    }
}

/// Decides how a dedicated link handles the command `name`. `argv` holds the arguments that have arrived so far.
pub fn plan_dedicated_command(table: &CommandTable, name: &[u8], argv: &[&[u8]]) -> DedicatedPlan {
    let Some(entry) = table.find(name) else {
        return DedicatedPlan::Forward { effect: ConnectionEffect::None, is_blocking: false, is_known: false };
    };
    let (handling, effect) = command_handling(entry, argv);
    // A command with the wrong arity is rejected and changes nothing, except that `EXEC` still ends the transaction.
    let has_effect = argv.is_empty() || entry.accepts_arg_count(argv.len()) || effect == ConnectionEffect::Exec;
    let effect = if has_effect { effect } else { ConnectionEffect::None };
    let is_blocking = handling == Handling::Dedicated(DedicatedReason::Blocking);
    match handling {
        // It succeeds only while tracking is on, and the client keeps its link then anyway.
        Handling::Local(_) if is_client_caching(argv) => {
            DedicatedPlan::Forward { effect: ConnectionEffect::None, is_blocking, is_known: true }
        }
        Handling::Local(_) => DedicatedPlan::Local,
        Handling::Disconnect => DedicatedPlan::Disconnect,
        _ => DedicatedPlan::Forward { effect, is_blocking, is_known: true },
    }
}

/// Whether the command `name` is an `EXEC` with arguments, which from Valkey 9.2 on are conditions on keys.
pub fn is_conditional_exec(name: &[u8], frame: &RequestFrame) -> bool {
    frame.arg_count > 1 && name.eq_ignore_ascii_case(b"exec")
}

pub fn is_client_caching(argv: &[&[u8]]) -> bool {
    matches!(argv, [name, subcommand, _] if name.eq_ignore_ascii_case(b"client") && subcommand.eq_ignore_ascii_case(b"caching"))
}
