//! Records the queued commands and subscriptions of a dedicated link, so that they can be authorized again when the permissions of a
//! Lockgate user change.

use std::collections::HashSet;

use lockgate_core::domain::Db;
use lockgate_resp::commands::SubscriptionKind;

const QUEUED_MAX_BYTES: usize = 1 << 20;
const CHANNEL_NAMES_MAX_BYTES: usize = 64 << 10;

/// The open transaction and the subscriptions of one dedicated link.
#[derive(Default)]
pub struct AclRecheckState {
    pub users_version: u64,
    queued: Option<QueuedTransaction>,
    /// The subscribed channels and patterns, indexed by `SubscriptionKind`.
    names: [HashSet<Box<[u8]>>; 3],
    name_bytes: usize,
    has_overflowed: bool,
}

/// The commands sent so far in an open transaction.
#[derive(Default)]
struct QueuedTransaction {
    /// The version of the user list at `MULTI`.
    users_version: u64,
    commands: Vec<Vec<u8>>,
    bytes: usize,
    db: Option<Db>,
}

impl AclRecheckState {
    pub fn new(users_version: u64) -> Self {
        AclRecheckState { users_version, ..Default::default() }
    }

    pub fn begin_transaction(&mut self) {
        self.queued.get_or_insert(QueuedTransaction { users_version: self.users_version, ..Default::default() });
    }

    pub fn end_transaction(&mut self) {
        self.queued = None;
    }

    /// Records `command` if a transaction is open.
    pub fn record_command(&mut self, command: &[u8]) {
        if let Some(queued) = &mut self.queued {
            queued.bytes = queued.bytes.saturating_add(command.len());
            match queued.bytes <= QUEUED_MAX_BYTES {
                true => queued.commands.push(command.to_vec()),
                false => queued.commands = Vec::new(),
            }
        }
    }

    /// Records a queued `SELECT`, which sets the database of the commands after it.
    pub fn record_select(&mut self, db: Db) {
        if let Some(queued) = &mut self.queued {
            queued.db = Some(db);
        }
    }

    pub fn effective_db(&self, db: Db) -> Db {
        self.queued.as_ref().and_then(|queued| queued.db).unwrap_or(db)
    }

    /// Records that a command was too large to be stored, so the transaction cannot be rechecked.
    pub fn mark_transaction_too_large(&mut self) {
        if let Some(queued) = &mut self.queued {
            (queued.bytes, queued.commands) = (usize::MAX, Vec::new());
        }
    }

    pub fn is_stale(&self) -> bool {
        self.queued.as_ref().is_some_and(|queued| queued.users_version != self.users_version)
    }

    /// Takes the queued commands. Returns `None` if they exceeded the size limit.
    pub fn take_queued(&mut self) -> Option<Vec<Vec<u8>>> {
        self.queued.take().filter(|queued| queued.bytes <= QUEUED_MAX_BYTES).map(|queued| queued.commands)
    }

    pub fn record_subscribe(&mut self, kind: SubscriptionKind, names: &[&[u8]]) {
        for name in names {
            if self.name_bytes.saturating_add(name.len()) > CHANNEL_NAMES_MAX_BYTES {
                self.has_overflowed = true;
                return;
            }
            if self.names[kind as usize].insert((*name).into()) {
                self.name_bytes += name.len();
            }
        }
    }

    /// Removes `names`, or all subscriptions of this kind if `names` is empty.
    pub fn record_unsubscribe(&mut self, kind: SubscriptionKind, names: &[&[u8]]) {
        self.names[kind as usize].retain(|name| !names.is_empty() && !names.contains(&&**name));
        self.name_bytes = self.names.iter().flatten().map(|name| name.len()).sum();
    }

    /// The subscribed channels, including shard channels.
    pub fn channels(&self) -> impl Iterator<Item = &[u8]> {
        self.names_of(SubscriptionKind::Plain).chain(self.names_of(SubscriptionKind::Shard))
    }

    /// The subscribed patterns. If some subscriptions did not fit in the record, adds a pattern that fails the ACL check.
    pub fn patterns(&self) -> impl Iterator<Item = &[u8]> {
        self.names_of(SubscriptionKind::Pattern).chain(self.has_overflowed.then_some(&b"\0"[..]))
    }

    fn names_of(&self, kind: SubscriptionKind) -> impl Iterator<Item = &[u8]> {
        self.names[kind as usize].iter().map(|name| &**name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transaction_is_stale_when_users_have_changed_since_it_began() {
        let mut recheck = AclRecheckState::default();
        recheck.record_command(b"GET a");
        recheck.begin_transaction();
        recheck.record_command(b"GET b");
        assert!(!recheck.is_stale());
        recheck.users_version = 2;
        assert!(recheck.is_stale());
        assert_eq!(recheck.take_queued(), Some(vec![b"GET b".to_vec()]));
        assert!(!recheck.is_stale());
        recheck.begin_transaction();
        recheck.record_command(&vec![0; QUEUED_MAX_BYTES + 1]);
        assert_eq!(recheck.take_queued(), None, "the transaction exceeded the size limit");
        recheck.begin_transaction();
        recheck.end_transaction();
        recheck.users_version = 3;
        assert!(!recheck.is_stale());
    }

    #[test]
    fn channels_are_tracked_until_unsubscribed() {
        let mut recheck = AclRecheckState::default();
        recheck.record_subscribe(SubscriptionKind::Plain, &[b"a", b"b"]);
        recheck.record_subscribe(SubscriptionKind::Pattern, &[b"p*"]);
        recheck.record_unsubscribe(SubscriptionKind::Plain, &[b"a"]);
        assert_eq!((recheck.channels().count(), recheck.patterns().count()), (1, 1));
        recheck.record_subscribe(SubscriptionKind::Shard, &[b"b"]);
        recheck.record_unsubscribe(SubscriptionKind::Plain, &[]);
        assert_eq!(
            (recheck.channels().count(), recheck.patterns().count()),
            (1, 1),
            "shard channels are tracked separately"
        );
        recheck.record_unsubscribe(SubscriptionKind::Shard, &[]);
        assert_eq!((recheck.channels().count(), recheck.patterns().count()), (0, 1));
        recheck.record_subscribe(SubscriptionKind::Plain, &[&vec![0; CHANNEL_NAMES_MAX_BYTES + 1]]);
        assert_eq!(recheck.patterns().count(), 2, "an overflow adds a placeholder pattern");
    }
}
