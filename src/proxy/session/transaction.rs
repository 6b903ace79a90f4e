//! The commands queued in a transaction, and their mapping to the elements of the `EXEC` reply. No I/O.

use std::collections::VecDeque;

use super::handshake::HelloOption;
use super::lock_transaction::QueuedSnapshots;
use crate::commands::{Channel, CommandMerge};
use crate::domain::{Db, Resp};
use crate::upstream::dial::Credentials;

/// Maximum number of individually tracked commands per transaction. Plain commands are only counted.
pub(super) const NOTED_MAX: usize = 16 << 10;

/// The effect of a command once its reply shows that it ran, immediately or in `EXEC`.
#[derive(Debug)]
pub(super) enum Entry {
    /// The command changes no connection state.
    Plain,
    /// The command changes the connection state.
    Change(Change),
    /// A subscription command, which gets one acknowledgement per channel instead of a reply.
    Channels(ChannelCommand),
    /// `HELLO`, whose reply contains the upstream's client ID and must be rewritten.
    Hello {
        change: Change,
        /// The options that may have been applied if the command fails.
        in_doubt: Vec<HelloOption>,
    },
    /// The reply is rewritten, for example to add `LOCK.*` to `COMMAND`.
    Merge(CommandMerge),
    /// The arguments of a local command. Lockgate executes it if the reply to its stand-in allows.
    Answer(Box<[Box<[u8]>]>),
    /// Replaces a queued command whose permission was revoked. The client gets this text.
    Refused(Box<[u8]>),
    /// An internal command that always fails, queued after a command whose element may be missing. Its error shows where the next element
    /// starts, and is hidden from the client.
    Marker,
}

impl Entry {
    /// Whether the command's `EXEC` element can be missing. Redis 8.2 omits it for a wrong password, so the array is shorter than its
    /// header says.
    pub(super) fn may_be_mute(&self) -> bool {
        matches!(self, Entry::Hello { .. } | Entry::Change(Change::Session(SessionChange::Identity(_))))
    }

    /// The credentials that the command tries to authenticate with.
    pub(super) fn credentials(&self) -> Option<&Credentials> {
        match self {
            Entry::Change(Change::Session(SessionChange::Identity(credentials))) => Some(credentials),
            Entry::Hello { change: Change::Session(SessionChange::Hello { auth: Some(credentials), .. }), .. } => {
                Some(credentials)
            }
            Entry::Hello { in_doubt, .. } => in_doubt.iter().find_map(|option| match option {
                HelloOption::Auth(credentials) => Some(credentials),
                HelloOption::Name(_) => None,
            }),
            _ => None,
        }
    }
}

/// A change of connection state made by a successful command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Change {
    Watch,
    Unwatch,
    Monitor,
    /// `CLIENT TRACKING ON`.
    Tracking { redirect: Option<u64>, is_noloop: bool },
    NoTracking,
    /// A client flag that `RESET` clears.
    Flag,
    /// A client flag that `RESET` does not clear on every server.
    Lasting,
    /// Any change that an unknown command may have made.
    Unknown,
    /// A `CLIENT REPLY` mode, which is emulated and not sent upstream.
    Replies(Replies),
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
    Hello { resp: Option<Resp>, auth: Option<Credentials>, name: Option<Vec<u8>> },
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
pub(super) enum Replies {
    #[default]
    On,
    Off,
    /// Only the next command's reply is suppressed.
    Skip,
}

/// A command of the SUBSCRIBE family.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ChannelCommand {
    pub(super) kind: Channel,
    /// The number of channels or patterns in the command.
    pub(super) names: usize,
    pub(super) came: usize,
}

impl ChannelCommand {
    pub(super) fn named(kind: Channel, names: usize) -> ChannelCommand {
        ChannelCommand { kind, names, came: 0 }
    }
}

/// The commands queued in a transaction, in order. Adjacent plain commands are stored as one count.
#[derive(Default)]
pub(super) struct Queue {
    runs: VecDeque<QueuedRun>,
    len: u32,
    noted: usize,
    markers: u64,
    is_aborted: bool,
    /// Only on a quorum, if the transaction writes lock keys.
    pub(super) snapshots: Option<QueuedSnapshots>,
}

enum QueuedRun {
    Plain(u64),
    Noted(Entry),
}

impl Queue {
    pub(super) fn push(&mut self, entry: Entry) {
        match entry {
            Entry::Marker => self.markers += u64::from(!self.is_aborted),
            _ => self.len = self.len.saturating_add(1),
        }
        match (entry, self.runs.back_mut()) {
            (Entry::Plain, Some(QueuedRun::Plain(n))) => *n += 1,
            (Entry::Plain, _) => self.runs.push_back(QueuedRun::Plain(1)),
            (entry, _) => {
                self.noted += 1;
                self.runs.push_back(QueuedRun::Noted(entry));
            }
        }
    }

    /// Records a rejected command. `EXEC` will run nothing, and the upstream still replies `QUEUED` but stores no more commands.
    pub(super) fn is_aborted(&mut self) {
        self.is_aborted = true;
    }

    pub(super) fn was_aborted(&self) -> bool {
        self.is_aborted
    }

    pub(super) fn push_plain(&mut self, n: u64) {
        self.len = self.len.saturating_add(u32::try_from(n).unwrap_or(u32::MAX));
        match self.runs.back_mut() {
            Some(QueuedRun::Plain(have)) => *have += n,
            _ => self.runs.push_back(QueuedRun::Plain(n)),
        }
    }

    /// The number of queued markers, which are hidden from the client.
    pub(super) fn markers(&self) -> u64 {
        self.markers
    }

    pub(super) fn is_front_marked(&self) -> bool {
        matches!(self.runs.get(1), Some(QueuedRun::Noted(Entry::Marker)))
    }

    /// The arguments of each queued local command, in order.
    pub(super) fn answers(&self) -> impl Iterator<Item = &[Box<[u8]>]> {
        self.runs.iter().filter_map(|run| match run {
            QueuedRun::Noted(Entry::Answer(words)) => Some(&**words),
            _ => None,
        })
    }

    pub(super) fn is_front_marker(&self) -> bool {
        matches!(self.runs.front(), Some(QueuedRun::Noted(Entry::Marker)))
    }

    /// The number of queued client commands, excluding markers.
    pub(super) fn len(&self) -> u32 {
        self.len
    }

    /// The number of entries whose `EXEC` elements need individual handling.
    pub(super) fn noted(&self) -> usize {
        self.noted
    }

    /// The entry that the next element of the reply belongs to.
    pub(super) fn front(&self) -> &Entry {
        match self.runs.front() {
            Some(QueuedRun::Noted(entry)) => entry,
            _ => &Entry::Plain,
        }
    }

    pub(super) fn front_channels(&mut self) -> Option<&mut ChannelCommand> {
        match self.runs.front_mut() {
            Some(QueuedRun::Noted(Entry::Channels(channels))) => Some(channels),
            _ => None,
        }
    }

    pub(super) fn pop(&mut self) -> Entry {
        match self.runs.pop_front() {
            Some(QueuedRun::Plain(n)) => {
                if n > 1 {
                    self.runs.push_front(QueuedRun::Plain(n - 1));
                }
                Entry::Plain
            }
            Some(QueuedRun::Noted(entry)) => entry,
            None => Entry::Plain,
        }
    }
}

/// The progress of reading an `EXEC` reply.
pub(super) struct Reading {
    /// The number of unread elements, including the current one.
    pub(super) left: u64,
    pub(super) queue: Queue,
    /// The transaction ran `CLIENT REPLY SKIP`, so the command after `EXEC` gets no reply.
    pub(super) skips_next: bool,
    /// The client has received the array header.
    pub(super) was_begun: bool,
}

#[cfg(test)]
#[path = "transaction_tests.rs"]
mod tests;
