//! The commands queued in a transaction, and their mapping to the elements of the `EXEC` reply. No I/O.

use std::collections::VecDeque;

use super::handshake::HelloOption;
use super::lock_transaction::QueuedSnapshots;
use lockgate_core::domain::{Db, Resp};
use lockgate_resp::commands::{CommandMerge, SubscriptionKind};
use lockgate_upstream::connect::Credentials;

/// Maximum number of individually tracked commands per transaction. Plain commands are only counted.
pub(super) const TRACKED_COMMANDS_MAX: usize = 16 << 10;

/// The effect of a command once its reply shows that it ran, immediately or in `EXEC`.
#[derive(Debug)]
pub(super) enum CommandEffect {
    /// The command changes no connection state.
    Plain,
    /// The command changes the connection state.
    StateChange(StateChange),
    /// A subscription command, which gets one acknowledgement per channel instead of a reply.
    Channels(ChannelCommand),
    /// `HELLO`, whose reply contains the upstream's client ID and must be rewritten.
    Hello {
        change: StateChange,
        /// The options that may have been applied if the command fails.
        unverified: Vec<HelloOption>,
    },
    /// The reply is rewritten, for example to add `LOCK.*` to `COMMAND`.
    Merge(CommandMerge),
    /// The arguments of a local command. Lockgate executes it if the reply to its stand-in allows.
    Local(Box<[Box<[u8]>]>),
    /// Replaces a queued command whose permission was revoked. The client gets this text.
    Denied(Box<[u8]>),
    /// An internal command that always fails, queued after a command whose element may be missing. Its error shows where the next element
    /// starts, and is hidden from the client.
    Marker,
}

impl CommandEffect {
    /// Whether the command's `EXEC` element can be missing. Redis 8.2 omits it for a wrong password, so the array is shorter than its
    /// header says.
    pub(super) fn may_omit_reply(&self) -> bool {
        matches!(
            self,
            CommandEffect::Hello { .. } | CommandEffect::StateChange(StateChange::Session(SessionChange::Identity(_)))
        )
    }

    /// The credentials that the command tries to authenticate with.
    pub(super) fn credentials(&self) -> Option<&Credentials> {
        match self {
            CommandEffect::StateChange(StateChange::Session(SessionChange::Identity(credentials))) => Some(credentials),
            CommandEffect::Hello {
                change: StateChange::Session(SessionChange::Hello { auth: Some(credentials), .. }),
                ..
            } => Some(credentials),
            CommandEffect::Hello { unverified, .. } => unverified.iter().find_map(|option| match option {
                HelloOption::Auth(credentials) => Some(credentials),
                HelloOption::Name(_) => None,
            }),
            _ => None,
        }
    }
}

/// A change of connection state made by a successful command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum StateChange {
    Watch,
    Unwatch,
    Monitor,
    /// `CLIENT TRACKING ON`.
    Tracking {
        redirect: Option<u64>,
        is_noloop: bool,
    },
    TrackingOff,
    /// A client flag that `RESET` clears.
    Flag,
    /// A client flag that `RESET` does not clear on every server.
    StickyFlag,
    /// Any change that an unknown command may have made.
    Unknown,
    /// A `CLIENT REPLY` mode, which is emulated and not sent upstream.
    ReplyMode(ReplyMode),
    /// A change to the session's link settings or its `CLIENT LIST` entry.
    Session(SessionChange),
}

/// A change of session settings made by a successful command.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum SessionChange {
    /// The database chosen by `SELECT`.
    Db(Db),
    /// The credentials accepted by `AUTH`.
    Identity(Credentials),
    Hello {
        resp: Option<Resp>,
        auth: Option<Credentials>,
        name: Option<Vec<u8>>,
    },
    /// `RESET`: the connection is unauthenticated and in database 0.
    Reset,
}

impl std::fmt::Debug for SessionChange {
    /// Omits passwords.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            SessionChange::Db(_) => "Db",
            SessionChange::Identity(_) => "Identity",
            SessionChange::Hello { .. } => "Hello",
            SessionChange::Reset => "Reset",
        })
    }
}

/// The mode set by `CLIENT REPLY`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum ReplyMode {
    #[default]
    On,
    Off,
    /// Only the next command's reply is suppressed.
    Skip,
}

/// A command of the SUBSCRIBE family.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ChannelCommand {
    pub(super) kind: SubscriptionKind,
    /// The number of channels or patterns in the command.
    pub(super) name_count: usize,
    pub(super) acks_received: usize,
}

impl ChannelCommand {
    pub(super) fn new(kind: SubscriptionKind, names: usize) -> ChannelCommand {
        ChannelCommand { kind, name_count: names, acks_received: 0 }
    }
}

/// The commands queued in a transaction, in order. Adjacent plain commands are stored as one count.
#[derive(Default)]
pub(super) struct TransactionQueue {
    runs: VecDeque<QueuedRun>,
    len: u32,
    tracked_count: usize,
    marker_count: u64,
    abort: bool,
    /// Only on a quorum, if the transaction writes lock keys.
    pub(super) snapshots: Option<QueuedSnapshots>,
}

enum QueuedRun {
    Plain(u64),
    Tracked(CommandEffect),
}

impl TransactionQueue {
    pub(super) fn push(&mut self, entry: CommandEffect) {
        match entry {
            CommandEffect::Marker => self.marker_count += u64::from(!self.abort),
            _ => self.len = self.len.saturating_add(1),
        }
        match (entry, self.runs.back_mut()) {
            (CommandEffect::Plain, Some(QueuedRun::Plain(n))) => *n += 1,
            (CommandEffect::Plain, _) => self.runs.push_back(QueuedRun::Plain(1)),
            (entry, _) => {
                self.tracked_count += 1;
                self.runs.push_back(QueuedRun::Tracked(entry));
            }
        }
    }

    /// Records a rejected command. `EXEC` will run nothing, and the upstream still replies `QUEUED` but stores no more commands.
    pub(super) fn abort(&mut self) {
        self.abort = true;
    }

    pub(super) fn has_aborted(&self) -> bool {
        self.abort
    }

    pub(super) fn push_plain(&mut self, n: u64) {
        self.len = self.len.saturating_add(u32::try_from(n).unwrap_or(u32::MAX));
        match self.runs.back_mut() {
            Some(QueuedRun::Plain(count)) => *count += n,
            _ => self.runs.push_back(QueuedRun::Plain(n)),
        }
    }

    /// The number of queued markers, which are hidden from the client.
    pub(super) fn marker_count(&self) -> u64 {
        self.marker_count
    }

    pub(super) fn is_front_followed_by_marker(&self) -> bool {
        matches!(self.runs.get(1), Some(QueuedRun::Tracked(CommandEffect::Marker)))
    }

    /// The arguments of each queued local command, in order.
    pub(super) fn local_commands(&self) -> impl Iterator<Item = &[Box<[u8]>]> {
        self.runs.iter().filter_map(|run| match run {
            QueuedRun::Tracked(CommandEffect::Local(argv)) => Some(&**argv),
            _ => None,
        })
    }

    pub(super) fn is_front_marker(&self) -> bool {
        matches!(self.runs.front(), Some(QueuedRun::Tracked(CommandEffect::Marker)))
    }

    /// The number of queued client commands, excluding markers.
    pub(super) fn len(&self) -> u32 {
        self.len
    }

    /// The number of entries whose `EXEC` elements need individual handling.
    pub(super) fn tracked_count(&self) -> usize {
        self.tracked_count
    }

    /// The entry that the next element of the reply belongs to.
    pub(super) fn front(&self) -> &CommandEffect {
        match self.runs.front() {
            Some(QueuedRun::Tracked(entry)) => entry,
            _ => &CommandEffect::Plain,
        }
    }

    pub(super) fn front_channels(&mut self) -> Option<&mut ChannelCommand> {
        match self.runs.front_mut() {
            Some(QueuedRun::Tracked(CommandEffect::Channels(channels))) => Some(channels),
            _ => None,
        }
    }

    pub(super) fn pop(&mut self) -> CommandEffect {
        match self.runs.pop_front() {
            Some(QueuedRun::Plain(n)) => {
                if n > 1 {
                    self.runs.push_front(QueuedRun::Plain(n - 1));
                }
                CommandEffect::Plain
            }
            Some(QueuedRun::Tracked(entry)) => entry,
            None => CommandEffect::Plain,
        }
    }
}

/// The progress of reading an `EXEC` reply.
pub(super) struct ExecProgress {
    /// The number of unread elements, including the current one.
    pub(super) remaining: u64,
    pub(super) queue: TransactionQueue,
    /// The transaction ran `CLIENT REPLY SKIP`, so the command after `EXEC` gets no reply.
    pub(super) skips_next: bool,
    /// The client has received the array header.
    pub(super) was_header_sent: bool,
}

#[cfg(test)]
#[path = "transaction_tests.rs"]
mod tests;
