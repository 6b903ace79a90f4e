//! The end of a hold by a client's own command, such as a library's `DEL` or release script. Such a command does not say which hold it has
//! ended, and another node may have granted that.

use std::sync::Arc;

use lockgate_core::detect::{KeyContent, KeyScope};
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::group::is_group_marker;
use lockgate_core::value::{LockValue, owner_of};
use lockgate_node::Node;
use lockgate_node::hold_id::HoldId;
use lockgate_node::peers::query;
use lockgate_node::peers::response::EndedGrant;
use lockgate_telemetry::events::EventClient;

use super::lifecycle::Holds;
use super::record::HoldRecord;
use super::record::MESSAGE_DELAY_MAX_MS;
use crate::events::{EndCause, Ended, HoldChange};
use crate::value::parse_fence;

/// Which hold of a key has ended.
#[derive(Debug, Clone, Copy)]
enum EndedHold {
    Known(HoldId),
    /// Any `SET NX` hold from before the command, except the one that the key has now.
    Except(Option<HoldId>),
}

/// A client's command that has deleted a lock.
pub struct Deletion {
    pub key: LockKey,
    /// The deleted value, if it is known.
    pub value: Option<Arc<[u8]>>,
    pub client: Arc<EventClient>,
    /// The next grant can be recorded before the reply arrives, but not before this.
    pub sent_at: MonotonicTime,
}

impl Deletion {
    fn ended_hold(&self, present: Option<HoldId>) -> EndedHold {
        self.value.as_ref().map_or(EndedHold::Except(present), |value| EndedHold::Known(HoldId::from_value(value)))
    }

    fn owner(&self) -> Option<&[u8]> {
        let is_claim = |value: &&[u8]| LockValue::parse(value).is_some_and(|fields| fields.is_claim);
        self.value.as_deref().filter(|value| !is_claim(value)).map(owner_of)
    }

    fn to_change<'a>(&'a self, cause: EndCause<'a>, owner: &'a [u8], hold: Option<HoldId>) -> HoldChange<'a> {
        let fence = self.value.as_deref().and_then(parse_fence);
        HoldChange::Ended(Ended { cause, owner, hold, fence, client: Some(&self.client) })
    }
}

/// Finds the hold that a deletion has ended, on this node or on a peer.
pub struct Deletions {
    node: Arc<Node>,
    holds: Arc<Holds>,
}

impl Deletions {
    pub fn new(node: Arc<Node>, holds: Arc<Holds>) -> Self {
        Deletions { node, holds }
    }

    /// Reports the end of the hold. `present` is the key's hold after the command, which matters only if the value is unknown.
    pub fn report(self: &Arc<Self>, deletion: Deletion, scope: KeyScope, present: Option<HoldId>) {
        let ended = deletion.ended_hold(present);
        if deletion.value.as_deref().is_some_and(is_group_marker) || self.end_hold(&deletion, ended, deletion.sent_at) {
            return;
        }
        let this = self.clone();
        self.node.tasks.spawn(Box::pin(async move {
            // The command may have been pipelined behind the client's own lock call, whose task has recorded the grant by now.
            if !this.end_hold(&deletion, ended, this.node.clock.now()) {
                this.end_foreign_hold(&deletion, scope, ended).await;
            }
        }));
    }

    /// Like [`Self::report`], if `present` is from a read that was sent at `read_at`, after the command. A later grant is another hold.
    pub async fn report_read(
        &self,
        deletion: Deletion,
        scope: KeyScope,
        present: Option<HoldId>,
        read_at: MonotonicTime,
    ) {
        let ended = deletion.ended_hold(present);
        if ![deletion.sent_at, read_at].into_iter().any(|at| self.end_hold(&deletion, ended, at)) {
            self.end_foreign_hold(&deletion, scope, ended).await;
        }
    }

    /// Reports the end of a hold that this node has granted.
    pub fn report_own(&self, deletion: &Deletion) {
        self.end_hold(deletion, deletion.ended_hold(None), deletion.sent_at);
    }

    /// Returns `false` if this node had not granted the hold `at` that time.
    fn end_hold(&self, deletion: &Deletion, ended: EndedHold, at: MonotonicTime) -> bool {
        let key = &deletion.key;
        let Some(hold) = self.take(key, ended, at, at) else { return false };
        let tracked_owner = deletion.owner().map_or_else(|| self.tracked_owner(key, hold.id), |_| None);
        let owner = deletion.owner().or(tracked_owner.as_deref()).unwrap_or_default();
        let cause = EndCause::Deleted { held_us: at.micros_since(hold.granted_at()) };
        self.holds.apply(key, deletion.to_change(cause, owner, Some(hold.id)), at);
        true
    }

    async fn end_foreign_hold(&self, deletion: &Deletion, scope: KeyScope, ended: EndedHold) {
        let Deletion { key, value, sent_at, .. } = deletion;
        let (hold, present) = match ended {
            EndedHold::Known(id) => (Some(id), None),
            EndedHold::Except(present) => (None, present),
        };
        if present.is_none() {
            self.holds.apply(key, deletion.to_change(EndCause::DeletedUnknown, b"", None), *sent_at);
        }
        let [hold_number, present_number] = [hold, present].map(|id| id.map_or(0, |id| id.0));
        let sent_ago_us = self.node.clock.now().micros_since(*sent_at);
        let request =
            query::HoldEnded { key: key.clone(), sent_ago_us, hold: hold_number, present_hold: present_number };
        let responses = self.node.rpc.query_all(request).await;
        let granted = responses.values().flatten().next();
        let is_lock = |value: &Arc<[u8]>| scope.is_lock(KeyContent::String { value, has_known_holder: false });
        let (held_us, owner) = match (granted, deletion.owner()) {
            (Some(grant), owner) => (Some(grant.held_us), owner.unwrap_or(&grant.owner)),
            // Its node is gone. A key that is no lock by itself may have been data.
            (None, Some(owner)) if value.as_ref().is_some_and(is_lock) => (None, owner),
            _ => return,
        };
        self.holds.apply(key, deletion.to_change(EndCause::DeletedForeign { held_us }, owner, hold), *sent_at);
    }

    pub fn end_hold_for_peer(
        &self,
        key: &LockKey,
        sent_ago_us: u64,
        hold: u64,
        present_hold: u64,
    ) -> Option<EndedGrant> {
        let latest = MonotonicTime(self.node.clock.now().0.saturating_sub(sent_ago_us));
        let earliest = MonotonicTime(latest.0.saturating_sub(MESSAGE_DELAY_MAX_MS * 1000));
        let [id, present] = [hold, present_hold].map(HoldId::from_number);
        let hold = self.take(key, id.map_or(EndedHold::Except(present), EndedHold::Known), earliest, latest)?;
        let owner = self.tracked_owner(key, hold.id).unwrap_or_default();
        let ended = Ended {
            cause: EndCause::DeletedThroughPeer,
            owner: &owner,
            hold: Some(hold.id),
            fence: None,
            client: None,
        };
        self.holds.apply(key, HoldChange::Ended(ended), latest);
        Some(EndedGrant { held_us: latest.micros_since(hold.granted_at()), owner: owner.to_vec() })
    }

    /// Takes the hold out of the table, so that only one command can have ended it. The command was sent between the two times.
    fn take(
        &self,
        key: &LockKey,
        ended: EndedHold,
        earliest: MonotonicTime,
        latest: MonotonicTime,
    ) -> Option<HoldRecord> {
        self.holds.table().take_released(key, earliest, |hold, is_replaced| match ended {
            EndedHold::Known(id) => hold.id == id,
            EndedHold::Except(present) => {
                let was_held = hold.id.fence().is_none() && hold.granted_at() <= latest && hold.is_held(latest);
                was_held && (is_replaced || Some(hold.id) != present)
            }
        })
    }

    /// The owner of the hold `id`, which is known only while events have a consumer.
    fn tracked_owner(&self, key: &LockKey, id: HoldId) -> Option<Arc<[u8]>> {
        self.holds.by_expiry().owner(key).filter(|owner| id.fence().is_some() || HoldId::from_set_nx_value(owner) == id)
    }
}
