//! The upstream side of a session: shared links while its connection has no state, and a dedicated link while it has.

mod acl_recheck;
mod dedicated;
mod invalidations;
mod pattern_message;
mod plan;
mod queued_writes;
mod replies;
mod shared;
mod state;

pub use self::acl_recheck::AclRecheckState;
pub use self::dedicated::{
    DedicatedBackend, EXEC_MARKER_COMMAND, FAILING_COMMAND, ForwardOutcome, NOOP_WRITE, is_write_command,
};
pub use self::plan::{is_conditional_exec, plan_dedicated_command};
pub use self::shared::{
    Admission, CallOrder, CallTicket, CommandKind, Effect, HeldCommands, NewCall, SendCommand, SharedLinks, Ticket,
    Turn, WaitMode, WaitingCall,
};
pub use self::state::{
    CommandEffect, ConnectionState, ExpectedReply, QueuedLockSnapshots, ReplyMode, SessionChange, StateChange,
};

/// The links that carry a session's commands.
pub enum Backend {
    Shared(SharedLinks),
    Dedicated(Box<DedicatedBackend>),
}

impl Backend {
    pub fn dedicated(&self) -> Option<&DedicatedBackend> {
        if let Backend::Dedicated(dedicated) = self { Some(dedicated) } else { None }
    }

    pub fn dedicated_mut(&mut self) -> Option<&mut DedicatedBackend> {
        if let Backend::Dedicated(dedicated) = self { Some(dedicated) } else { None }
    }
}
