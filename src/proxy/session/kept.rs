//! Records the queued commands and subscriptions of a dedicated link, so that they can be authorized again when the permissions of a
//! Lockgate user change.

use std::collections::HashSet;

use crate::commands::Channel;
use crate::domain::Db;

/// Maximum total size of the recorded commands of a transaction.
const QUEUED_MAX: usize = 1 << 20;
/// Maximum total size of the recorded channel names and patterns.
const NAMES_MAX: usize = 64 << 10;

/// The open transaction and the subscriptions of one dedicated link.
#[derive(Default)]
pub(super) struct Kept {
    /// The latest known version of the user list.
    version: u64,
    queued: Option<QueuedTransaction>,
    channels: HashSet<Box<[u8]>>,
    sharded: HashSet<Box<[u8]>>,
    patterns: HashSet<Box<[u8]>>,
    bytes: usize,
    has_more: bool,
}

/// The commands sent so far in an open transaction.
struct QueuedTransaction {
    /// The version of the user list at `MULTI`.
    version: u64,
    commands: Vec<Vec<u8>>,
    bytes: usize,
    /// The database of the last queued `SELECT`.
    db: Option<Db>,
}

impl Kept {
    pub fn rights_change(&mut self, version: u64) {
        self.version = version;
    }

    /// Records that `MULTI` was sent.
    pub fn opens(&mut self) {
        let version = self.version;
        self.queued.get_or_insert_with(|| QueuedTransaction { version, commands: Vec::new(), bytes: 0, db: None });
    }

    /// Records that `EXEC` or `DISCARD` was sent.
    pub fn closes(&mut self) {
        self.queued = None;
    }

    /// Records `command` if a transaction is open.
    pub fn queues(&mut self, command: &[u8]) {
        if let Some(queued) = &mut self.queued {
            queued.bytes = queued.bytes.saturating_add(command.len());
            match queued.bytes <= QUEUED_MAX {
                true => queued.commands.push(command.to_vec()),
                false => queued.commands = Vec::new(),
            }
        }
    }

    /// Records a queued `SELECT`, which sets the database of the commands after it.
    pub fn selects(&mut self, db: Db) {
        if let Some(queued) = &mut self.queued {
            queued.db = Some(db);
        }
    }

    /// The database of the next command: that of the last queued `SELECT`, or else the connection's `db`.
    pub fn db(&self, db: Db) -> Db {
        self.queued.as_ref().and_then(|queued| queued.db).unwrap_or(db)
    }

    /// Records that a command was too large to be stored, so the transaction cannot be rechecked.
    pub fn queues_too_much(&mut self) {
        if let Some(queued) = &mut self.queued {
            (queued.bytes, queued.commands) = (usize::MAX, Vec::new());
        }
    }

    /// Whether the user list has changed since the transaction began.
    pub fn is_stale(&self) -> bool {
        self.queued.as_ref().is_some_and(|queued| queued.version != self.version)
    }

    /// Takes the queued commands. Returns `None` if they exceeded the size limit.
    pub fn take_queued(&mut self) -> Option<Vec<Vec<u8>>> {
        self.queued.take().filter(|queued| queued.bytes <= QUEUED_MAX).map(|queued| queued.commands)
    }

    pub fn subscribes(&mut self, kind: Channel, names: &[&[u8]]) {
        for name in names {
            if self.bytes.saturating_add(name.len()) > NAMES_MAX {
                self.has_more = true;
                return;
            }
            if self.of(kind).insert((*name).into()) {
                self.bytes += name.len();
            }
        }
    }

    /// Removes `names`, or all subscriptions of this kind if `names` is empty.
    pub fn unsubscribes(&mut self, kind: Channel, names: &[&[u8]]) {
        let all = self.of(kind);
        match names {
            [] => all.clear(),
            names => all.retain(|name| !names.contains(&&**name)),
        }
        self.bytes = self.channels().chain(self.patterns.iter().map(|name| &**name)).map(<[u8]>::len).sum();
    }

    /// The subscribed channels, including shard channels.
    pub fn channels(&self) -> impl Iterator<Item = &[u8]> {
        self.channels.iter().chain(&self.sharded).map(|name| &**name)
    }

    /// The subscribed patterns. After an overflow, also yields a pattern that no rule allows.
    pub fn patterns(&self) -> impl Iterator<Item = &[u8]> {
        self.patterns.iter().map(|name| &**name).chain(self.has_more.then_some(&b"\0"[..]))
    }

    fn of(&mut self, kind: Channel) -> &mut HashSet<Box<[u8]>> {
        match kind {
            Channel::Plain => &mut self.channels,
            Channel::Shard => &mut self.sharded,
            Channel::Pattern => &mut self.patterns,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_is_stale_when_users_have_changed_since_it_began() {
        let mut kept = Kept::default();
        kept.queues(b"GET a");
        kept.opens();
        kept.queues(b"GET b");
        assert!(!kept.is_stale());
        kept.rights_change(2);
        assert!(kept.is_stale());
        assert_eq!(kept.take_queued(), Some(vec![b"GET b".to_vec()]));
        assert!(!kept.is_stale());
        kept.opens();
        kept.queues(&vec![0; QUEUED_MAX + 1]);
        assert_eq!(kept.take_queued(), None, "the transaction exceeded the size limit");
        kept.opens();
        kept.closes();
        kept.rights_change(3);
        assert!(!kept.is_stale());
    }

    #[test]
    fn channels_are_known_until_they_are_left() {
        let mut kept = Kept::default();
        kept.subscribes(Channel::Plain, &[b"a", b"b"]);
        kept.subscribes(Channel::Pattern, &[b"p*"]);
        kept.unsubscribes(Channel::Plain, &[b"a"]);
        assert_eq!((kept.channels().count(), kept.patterns().count()), (1, 1));
        kept.subscribes(Channel::Shard, &[b"b"]);
        kept.unsubscribes(Channel::Plain, &[]);
        assert_eq!((kept.channels().count(), kept.patterns().count()), (1, 1), "shard channels are tracked separately");
        kept.unsubscribes(Channel::Shard, &[]);
        assert_eq!((kept.channels().count(), kept.patterns().count()), (0, 1));
        kept.subscribes(Channel::Plain, &[&vec![0; NAMES_MAX + 1]]);
        assert_eq!(kept.patterns().count(), 2, "an overflow adds a placeholder pattern");
    }
}
