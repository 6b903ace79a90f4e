//! The inputs that both forwarders need, and the reasons for which forwarding stops.

use crate::session::locks::SetNxFilter;
use crate::session::{Auth, Client, ClientOutput};
use lockgate_acl::Authorizer;
use lockgate_resp::commands::lock_args::LockRequest;
use lockgate_resp::commands::{CommandTable, DedicatedReason};
use lockgate_resp::protocol::error::ProtocolError;
use lockgate_resp::protocol::request::RequestFrame;

/// The session state that stays fixed while one chunk of client input is forwarded.
#[derive(Clone, Copy)]
pub struct PassContext<'a> {
    pub client: &'a Client,
    pub auth: &'a Auth,
    pub table: &'a CommandTable,
    pub filter: &'a SetNxFilter,
    pub authorizer: &'a Authorizer,
    /// `CLIENT PAUSE` is blocking writes on the upstream.
    pub is_paused: bool,
}

/// Something that the session has to handle before it forwards more commands.
pub enum Pause {
    /// The next command must run alone, after all earlier replies. A `LOCK.*` command may come with its parsed form.
    Step(RequestFrame, Option<Box<LockRequest>>),
    /// The next command is incomplete and large enough to be streamed.
    BigRequest,
    /// The following commands need a dedicated link.
    NeedsDedicatedLink(DedicatedReason),
    ProtocolError(ProtocolError),
    /// A command that must be buffered is too long.
    TooLong,
    /// Lockgate must execute a queued command itself to produce the next element of an `EXEC` reply.
    LocalCommandDue,
    /// Lockgate must first check whether the upstream requires a password, or update the client's upstream identity.
    NeedsAdmission,
}

/// Why forwarding has stopped before all complete commands were sent.
pub enum Stop {
    /// The remaining input must wait for replies or buffer space. The session is woken to retry.
    Wait,
    Pause(Pause),
    Close,
}

pub type Flow<T = ()> = Result<T, Stop>;

impl From<Pause> for Stop {
    fn from(pause: Pause) -> Self {
        Stop::Pause(pause)
    }
}

/// Stops forwarding until at most `pending` replies are outstanding.
pub fn wait_for_replies(output: &ClientOutput, pending: u64) -> Flow {
    output.wake_when_pending(pending);
    Err(Stop::Wait)
}
