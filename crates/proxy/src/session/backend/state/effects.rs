//! What a command does to its connection once its reply shows that it ran.

use crate::session::auth::{HelloCommand, HelloOption};
use lockgate_core::domain::{Db, Resp};
use lockgate_resp::commands::{ReplyRewriter, SubscriptionKind};
use lockgate_upstream::connect::Credentials;

pub type DeferredCommandArgs = Box<[Box<[u8]>]>;

/// The effect of a command once its reply shows that it ran, immediately or in `EXEC`.
#[cfg_attr(test, derive(Debug))]
pub enum CommandEffect {
    None,
    StateChange(StateChange),
    /// A subscription command, which gets one acknowledgement per channel instead of a reply.
    Channels(SubscriptionCommand),
    /// `HELLO`, whose reply contains the upstream's client ID and must be rewritten.
    Hello {
        change: StateChange,
        /// The options that may have been applied if the command fails.
        unverified: Vec<HelloOption>,
    },
    /// The reply is rewritten, for example to add `LOCK.*` to `COMMAND`.
    Merge(ReplyRewriter),
    /// A queued command that Lockgate executes itself, if the upstream accepts the placeholder that was queued for it.
    Local(DeferredCommandArgs),
    /// A queued command whose permission was revoked before `EXEC`. The client gets this error in its place.
    Denied(Box<[u8]>),
    /// A command that always fails, queued after one whose reply may be missing from `EXEC`. Its error shows where the next reply starts,
    /// and is hidden from the client.
    Marker,
}

impl CommandEffect {
    /// Whether the command's reply can be missing from the `EXEC` array. Redis 8.2 omits it for a wrong password, so the array is shorter
    /// than its header says.
    pub fn may_omit_reply(&self) -> bool {
        matches!(self, Self::Hello { .. } | Self::StateChange(StateChange::Session(SessionChange::Identity(_))))
    }

    /// The credentials that the command tries to authenticate with.
    pub fn credentials(&self) -> Option<&Credentials> {
        use StateChange::Session;
        match self {
            Self::StateChange(Session(SessionChange::Identity(auth))) => Some(auth),
            Self::Hello { change: Session(SessionChange::Hello { auth: Some(auth), .. }), .. } => Some(auth),
            Self::Hello { unverified, .. } => unverified.iter().find_map(HelloOption::credentials),
            _ => None,
        }
    }
}

impl From<StateChange> for CommandEffect {
    fn from(change: StateChange) -> Self {
        CommandEffect::StateChange(change)
    }
}

impl From<SessionChange> for CommandEffect {
    fn from(change: SessionChange) -> Self {
        StateChange::Session(change).into()
    }
}

impl From<HelloCommand> for CommandEffect {
    fn from(hello: HelloCommand) -> Self {
        let resp = hello.resp;
        let auth = hello.auth().cloned();
        let name = hello.client_name().map(<[u8]>::to_vec);
        let change = match hello.is_fully_parsed {
            true => StateChange::Session(SessionChange::Hello { resp, auth, name }),
            // The upstream may accept an option that Lockgate does not know.
            false => StateChange::Unknown,
        };
        CommandEffect::Hello { change, unverified: if hello.is_atomic() { Vec::new() } else { hello.options } }
    }
}

/// A change of connection state made by a successful command.
#[cfg_attr(test, derive(Debug))]
pub enum StateChange {
    Watch,
    Unwatch,
    Monitor,
    Tracking {
        redirect: Option<u64>,
        is_noloop: bool,
        is_optin: bool,
    },
    TrackingOff,
    /// A client flag that `RESET` clears.
    Flag,
    /// A client flag that `RESET` does not clear on every server.
    StickyFlag,
    /// A command that Lockgate does not know has run, and may have changed any state.
    Unknown,
    /// A `CLIENT REPLY` mode, which is emulated and not sent upstream.
    ReplyMode(ReplyMode),
    /// A change to the session's link settings or its `CLIENT LIST` entry.
    Session(SessionChange),
}

/// A change of session settings made by a successful command.
#[derive(PartialEq)]
pub enum SessionChange {
    Db(Db),
    Identity(Credentials),
    Hello {
        resp: Option<Resp>,
        auth: Option<Credentials>,
        name: Option<Vec<u8>>,
    },
    /// `RESET`: the connection is unauthenticated and in database 0.
    Reset,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ReplyMode {
    #[default]
    On,
    Off,
    /// Only the next command's reply is suppressed.
    Skip,
}

/// A command of the SUBSCRIBE family.
#[derive(Debug)]
pub struct SubscriptionCommand {
    pub kind: SubscriptionKind,
    /// The number of channels or patterns in the command.
    pub channel_count: usize,
    pub acks_received: usize,
}
