//! Looks up this node's hold on a key of a forwarded command.

use std::sync::Arc;

use lockgate_core::recovery::{KnownLock, Snapshot};
use lockgate_node::hold_id::HoldId;
use lockgate_store::forwarded::LockRecord;

use super::context::WriteContext;

/// What this node knows about its own hold on a key.
#[derive(Default)]
pub(super) struct OwnHold {
    /// This node has a lease or a hold on the key, or the session has a lock call on it in flight.
    pub exists: bool,
    /// The value of the hold, if that is believed to be held.
    pub value: Option<Arc<[u8]>>,
    /// A bit for each of the command's tokens that is the value of the lease, or one of its members.
    pub leased_tokens: u32,
    /// Whether the leased key is a hash or sorted set. `None` if there is no lease.
    pub is_collection: Option<bool>,
    /// The lock's record, if the lock has time left.
    pub record: Option<LockRecord>,
}

impl OwnHold {
    #[inline]
    pub fn find(context: WriteContext<'_, '_>, name: &[u8], key_hash: u64, is_library_key: bool) -> OwnHold {
        let targets = context.targets;
        let leases = targets.node.store.leases();
        let read = |lock: KnownLock<'_>| {
            let record = LockRecord { number: lock.number, until: lock.until };
            (lock.value.map(Arc::<[u8]>::from), (lock.until > leases.now()).then_some(record))
        };
        let lock = leases.is_in_use().then(|| leases.read_lock(key_hash, context.db, name, read)).flatten();
        // With recovery, any hold on another key is in the ledger.
        let may_have_hold =
            lock.is_some() || is_library_key || (!leases.is_recording() && targets.holds.started_hold_count() > 0);
        let hold =
            may_have_hold.then(|| targets.holds.table().held_id(key_hash, || targets.node.clock.now())).flatten();
        if lock.is_none() && hold.is_none() {
            return OwnHold { exists: context.source.has_call_on(key_hash), ..OwnHold::default() };
        }
        let tokens = || context.command.carried_values().iter().map(|&(_, token)| token);
        let is_held = |value: &[u8]| hold == Some(HoldId::from_value(value)) && !context.source.has_call_on(key_hash);
        let (lease, record) = lock.unwrap_or_default();
        let snapshot = lease.as_deref().and_then(Snapshot::parse);
        // An unprotected lock has no lease, and its release has to be logged too.
        let is_leased = |token: &[u8]| match (&snapshot, &lease) {
            (Some(lock), _) => lock.get(token).is_some(),
            (None, Some(value)) => **value == *token,
            (None, None) => is_held(token),
        };
        OwnHold {
            exists: true,
            leased_tokens: tokens().enumerate().map(|(index, token)| u32::from(is_leased(token)) << index).sum(),
            is_collection: lease.is_some().then_some(snapshot.is_some()),
            record,
            value: lease
                .filter(|value| is_held(value))
                .or_else(|| tokens().find(|token| is_held(token)).map(Arc::from)),
        }
    }
}
