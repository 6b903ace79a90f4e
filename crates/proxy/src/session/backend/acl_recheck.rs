//! Records the queued commands and subscriptions of a dedicated link, so that they can be authorized again when the permissions of a
//! Lockgate user change.

use std::collections::HashSet;

use lockgate_core::domain::Db;
use lockgate_resp::commands::SubscriptionKind;

const TRANSACTION_RECORD_MAX_BYTES: usize = 1 << 20;
const CHANNEL_NAMES_MAX_BYTES: usize = 64 << 10;

/// The open transaction and the subscriptions of one dedicated link.
#[derive(Default)]
pub struct AclRecheckState {
    pub user_list_version: u64,
    transaction: Option<QueuedTransaction>,
    /// The subscribed channels and patterns, indexed by `SubscriptionKind`.
    subscriptions: [HashSet<Box<[u8]>>; 3],
    subscription_bytes: usize,
    has_too_many_channels: bool,
}

/// The commands sent so far in an open transaction.
#[derive(Default)]
struct QueuedTransaction {
    /// The version of the user list at `MULTI`.
    user_list_version: u64,
    commands: Vec<Vec<u8>>,
    total_bytes: usize,
    db: Option<Db>,
}

impl AclRecheckState {
    pub fn new(user_list_version: u64) -> Self {
        AclRecheckState { user_list_version, ..Default::default() }
    }

    pub fn begin_transaction(&mut self) {
        self.transaction
            .get_or_insert(QueuedTransaction { user_list_version: self.user_list_version, ..Default::default() });
    }

    pub fn end_transaction(&mut self) {
        self.transaction = None;
    }

    /// Records `command` if a transaction is open.
    pub fn record_command(&mut self, command: &[u8]) {
        if let Some(queued) = &mut self.transaction {
            queued.total_bytes = queued.total_bytes.saturating_add(command.len());
            match queued.total_bytes <= TRANSACTION_RECORD_MAX_BYTES {
                true => queued.commands.push(command.to_vec()),
                false => queued.commands = Vec::new(),
            }
        }
    }

    /// Records a queued `SELECT`, which sets the database of the commands after it.
    pub fn record_select(&mut self, db: Db) {
        if let Some(queued) = &mut self.transaction {
            queued.db = Some(db);
        }
    }

    pub fn effective_db(&self, db: Db) -> Db {
        self.transaction.as_ref().and_then(|queued| queued.db).unwrap_or(db)
    }

    /// Records that a command was too large to be stored, so the transaction cannot be rechecked.
    pub fn mark_transaction_too_large(&mut self) {
        if let Some(queued) = &mut self.transaction {
            (queued.total_bytes, queued.commands) = (usize::MAX, Vec::new());
        }
    }

    pub fn has_stale_transaction(&self) -> bool {
        self.transaction.as_ref().is_some_and(|queued| queued.user_list_version != self.user_list_version)
    }

    /// Takes the queued commands. Returns `None` if they exceeded the size limit.
    pub fn take_queued_commands(&mut self) -> Option<Vec<Vec<u8>>> {
        self.transaction
            .take()
            .filter(|queued| queued.total_bytes <= TRANSACTION_RECORD_MAX_BYTES)
            .map(|queued| queued.commands)
    }

    pub fn record_subscribe(&mut self, kind: SubscriptionKind, names: &[&[u8]]) {
        for name in names {
            if self.subscription_bytes.saturating_add(name.len()) > CHANNEL_NAMES_MAX_BYTES {
                self.has_too_many_channels = true;
                return;
            }
            if self.subscriptions[kind as usize].insert((*name).into()) {
                self.subscription_bytes += name.len();
            }
        }
    }

    /// Removes `names`, or all subscriptions of this kind if `names` is empty.
    pub fn record_unsubscribe(&mut self, kind: SubscriptionKind, names: &[&[u8]]) {
        self.subscriptions[kind as usize].retain(|name| !names.is_empty() && !names.contains(&&**name));
        self.subscription_bytes = self.subscriptions.iter().flatten().map(|name| name.len()).sum();
    }

    /// The subscribed channels, including shard channels.
    pub fn channels(&self) -> impl Iterator<Item = &[u8]> {
        self.subscribed_names(SubscriptionKind::Channel).chain(self.subscribed_names(SubscriptionKind::Shard))
    }

    /// The subscribed patterns. If some subscriptions did not fit in the record, adds a pattern that fails the ACL check.
    pub fn patterns(&self) -> impl Iterator<Item = &[u8]> {
        self.subscribed_names(SubscriptionKind::Pattern).chain(self.has_too_many_channels.then_some(&b"*\0"[..]))
    }

    fn subscribed_names(&self, kind: SubscriptionKind) -> impl Iterator<Item = &[u8]> {
        self.subscriptions[kind as usize].iter().map(|name| &**name)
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
        assert!(!recheck.has_stale_transaction());
        recheck.user_list_version = 2;
        assert!(recheck.has_stale_transaction());
        assert_eq!(recheck.take_queued_commands(), Some(vec![b"GET b".to_vec()]));
        assert!(!recheck.has_stale_transaction());
        recheck.begin_transaction();
        recheck.record_command(&vec![0; TRANSACTION_RECORD_MAX_BYTES + 1]);
        assert_eq!(recheck.take_queued_commands(), None, "the transaction exceeded the size limit");
        recheck.begin_transaction();
        recheck.end_transaction();
        recheck.user_list_version = 3;
        assert!(!recheck.has_stale_transaction());
    }

    #[test]
    fn channels_are_tracked_until_unsubscribed() {
        let mut recheck = AclRecheckState::default();
        recheck.record_subscribe(SubscriptionKind::Channel, &[b"a", b"b"]);
        recheck.record_subscribe(SubscriptionKind::Pattern, &[b"p*"]);
        recheck.record_unsubscribe(SubscriptionKind::Channel, &[b"a"]);
        assert_eq!((recheck.channels().count(), recheck.patterns().count()), (1, 1));
        recheck.record_subscribe(SubscriptionKind::Shard, &[b"b"]);
        recheck.record_unsubscribe(SubscriptionKind::Channel, &[]);
        assert_eq!(
            (recheck.channels().count(), recheck.patterns().count()),
            (1, 1),
            "shard channels are tracked separately"
        );
        recheck.record_unsubscribe(SubscriptionKind::Shard, &[]);
        assert_eq!((recheck.channels().count(), recheck.patterns().count()), (0, 1));
        recheck.record_subscribe(SubscriptionKind::Channel, &[&vec![0; CHANNEL_NAMES_MAX_BYTES + 1]]);
        assert_eq!(recheck.patterns().count(), 2, "an overflow adds a placeholder pattern");
    }
}
