//! The inputs that both forwarders need, and the reasons for which forwarding stops.

use crate::session::backend::WaitingCall;
use crate::session::locks::{LockCommandFilter, ObservedPipeline};
use crate::session::{Client, ClientOutput, SessionAuth};
use lockgate_acl::Authorizer;
use lockgate_engine::{Observation, WritePlan};
use lockgate_resp::commands::lock_args::LockRequest;
use lockgate_resp::commands::{CommandTable, DedicatedReason};
use lockgate_resp::protocol::error::ProtocolError;
use lockgate_resp::protocol::request::RequestFrame;

/// The session state that stays fixed while one chunk of client input is forwarded.
#[derive(Clone, Copy)]
pub struct ForwardContext<'a> {
    pub client: &'a Client,
    pub auth: &'a SessionAuth,
    pub table: &'a CommandTable,
    pub lock_filter: &'a LockCommandFilter,
    pub authorizer: &'a Authorizer,
    /// `CLIENT PAUSE` is blocking writes on the upstream.
    pub are_writes_paused: bool,
}

/// Something that the session has to handle before it forwards more commands.
pub enum Interruption {
    /// The next command must run alone, after all earlier replies. A `LOCK.*` command may come with its parsed form.
    SerialCommand(RequestFrame, Option<Box<LockRequest>>),
    /// The next command is a write that must run alone, with this plan.
    SerialWrite(RequestFrame, WritePlan),
    /// Writes to locks are queued on the dedicated link, and wait for their reads.
    ObservedPipeline(Box<ObservedPipeline>),
    /// The last part of a streamed write that concerns a lock has arrived.
    StreamedWrite(RequestFrame, Box<Observation>),
    /// A blocking lock call did not end in its batch.
    WaitingCall(Box<WaitingCall>),
    /// The diverted commands whose invalidations are hidden have been answered.
    HiddenWritesAnswered,
    /// The next command is incomplete and large enough to be streamed.
    BigRequest,
    /// The next bytes are the last of a streamed command that may name one of Lockgate's keys.
    StreamedReservedKey(RequestFrame),
    /// The following commands need a dedicated link.
    NeedsDedicatedLink(DedicatedReason),
    ProtocolError(ProtocolError),
    /// A command that must be buffered is too long.
    TooLong,
    /// Lockgate must execute a queued command itself to produce the next element of an `EXEC` reply.
    LocalCommandDue,
    /// Lockgate must first check whether the upstream requires a password, or update the client's upstream identity.
    NeedsAuthCheck,
}

impl Interruption {
    /// Whether the session runs one command of the client for it.
    pub fn has_command(&self) -> bool {
        use Interruption::{SerialCommand, SerialWrite, StreamedReservedKey, StreamedWrite, WaitingCall};
        matches!(
            self,
            SerialCommand(..) | SerialWrite(..) | StreamedWrite(..) | StreamedReservedKey(_) | WaitingCall(_)
        )
    }
}

/// Why forwarding has stopped before all complete commands were sent.
pub enum ForwardStop {
    /// The remaining input must wait for replies or buffer space. The session is woken to retry.
    Wait,
    Interrupted(Interruption),
    Close,
}

pub type ForwardResult<T = ()> = Result<T, ForwardStop>;

impl From<Interruption> for ForwardStop {
    fn from(pause: Interruption) -> Self {
        ForwardStop::Interrupted(pause)
    }
}

/// Stops forwarding until at most `pending` replies are outstanding.
pub fn wait_for_replies(output: &ClientOutput, pending: u64) -> ForwardResult {
    output.wake_at_pending_count(pending);
    Err(ForwardStop::Wait)
}

#[inline]
pub fn is_canonical_frame(frame: &RequestFrame) -> bool {
    frame.is_multibulk && !frame.has_non_crlf_ending && !frame.has_reserved_arg
}
