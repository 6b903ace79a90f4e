//! The end of a hold by a client's own command, such as a library's `DEL` or release script. It reaches the table of holds, the statistics,
//! the events and the history, also if another node has granted the lock.

use std::sync::Arc;

use lockgate_core::detect::{KeyContent, KeyScope};
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::group::is_group_marker;
use lockgate_core::locks::Event;
use lockgate_core::value::{LockValue, owner_of};
use lockgate_telemetry::events::{EventClient, LockEventKind};

use super::record::HoldRecord;
use crate::history::{HistoryEvent, HistoryKind};
use crate::hold_id::HoldId;
use crate::peers::{RpcArgs, RpcRequest, encode_number, parse_number};
use crate::shared::NodeContext;
use crate::value::parse_fence;

/// Says that a command through the sender has ended a hold: how many µs ago it was sent, the hold's ID, and if that is 0, the ID of the
/// key's present hold. The node that has granted it responds with how long it was held, in µs, and its owner if known.
const RPC_HOLD_ENDED: &str = "ended";
/// How long that message is assumed to take at most.
const MESSAGE_DELAY_MAX_MS: u64 = 200;

/// Which hold of a key has ended.
#[derive(Debug, Clone, Copy)]
enum EndedHold {
    Known(HoldId),
    /// Any `SET NX` hold from before the command, except the one that the key has now.
    Except(Option<HoldId>),
}

impl EndedHold {
    /// Ends the hold in this node's table. The command was sent between the two times.
    fn take(self, shared: &NodeContext, key: &LockKey, [earliest, latest]: [MonotonicTime; 2]) -> Option<HoldRecord> {
        shared.holds.by_key.take_released(key, earliest, |hold, is_replaced| match self {
            EndedHold::Known(id) => hold.id == id,
            EndedHold::Except(present) => {
                let was_held = hold.id.fence().is_none() && hold.granted_at() <= latest && hold.is_held(latest);
                was_held && (is_replaced || Some(hold.id) != present)
            }
        })
    }
}

/// A command that has deleted a lock.
pub struct Release {
    pub key: LockKey,
    /// The deleted value, if it is known.
    pub value: Option<Arc<[u8]>>,
    pub client: Arc<EventClient>,
    /// The next grant can be recorded before the reply arrives, but not before this.
    pub sent_at: MonotonicTime,
}

impl Release {
    /// Reports the end of the hold. `present` is the key's hold after the command, which matters only if the value is unknown.
    pub fn report(self, shared: &Arc<NodeContext>, scope: KeyScope, present: Option<HoldId>) {
        let ended = self.ended_hold(present);
        if self.value.as_deref().is_some_and(is_group_marker) || self.end_hold(shared, ended) {
            return;
        }
        let node = shared.clone();
        shared.tasks.spawn(Box::pin(async move {
            // The command may have been pipelined behind the client's own lock call, whose task has recorded the grant by now.
            let release = Release { sent_at: node.now(), ..self };
            if !release.end_hold(&node, ended) {
                Release { sent_at: self.sent_at, ..release }.end_foreign_hold(&node, scope, ended).await;
            }
        }));
    }

    /// Reports the end of a hold that this node has granted.
    pub fn end_own_hold(&self, shared: &NodeContext) {
        self.end_hold(shared, self.ended_hold(None));
    }

    fn ended_hold(&self, present: Option<HoldId>) -> EndedHold {
        self.value.as_ref().map_or(EndedHold::Except(present), |value| EndedHold::Known(HoldId::from_value(value)))
    }

    /// Returns `false` if this node has not granted the hold.
    fn end_hold(&self, shared: &NodeContext, ended: EndedHold) -> bool {
        let Some(hold) = ended.take(shared, &self.key, [self.sent_at; 2]) else { return false };
        let owner = self.owner().or_else(|| tracked_owner(shared, &self.key, hold.id)).unwrap_or_default();
        let held_us = self.sent_at.micros_since(hold.granted_at());
        remove_from_user_index(shared, &self.key, &hold);
        self.record_history(shared, Some(held_us));
        self.emit(shared, &owner, Some(held_us), false);
        true
    }

    async fn end_foreign_hold(&self, shared: &NodeContext, scope: KeyScope, ended: EndedHold) {
        let ids = match ended {
            EndedHold::Known(id) => [Some(id), None],
            EndedHold::Except(present) => [None, present],
        };
        if ids[0].is_some() || ids[1].is_none() {
            self.record_history(shared, None);
        }
        let numbers =
            [shared.now().micros_since(self.sent_at)].into_iter().chain(ids.map(|id| id.map_or(0, |id| id.0)));
        let request = RpcRequest::for_key(RPC_HOLD_ENDED, &self.key, numbers.map(encode_number).collect::<RpcArgs>());
        let responses = shared.rpc.query_since_format(3, request).await.received;
        let granted = responses.iter().find_map(|(_, fields)| Some((parse_number(fields.first()?)?, fields.get(1)?)));
        let is_lock = |value: &Arc<[u8]>| scope.is_lock(KeyContent::String { value, has_known_holder: false });
        match (granted, self.owner()) {
            (Some((held_us, tracked)), owner) => {
                self.emit(shared, owner.as_deref().unwrap_or(tracked), Some(held_us), true)
            }
            // Its node is gone. A key that is no lock by itself may have been data.
            (None, Some(owner)) if self.value.as_ref().is_some_and(is_lock) => self.emit(shared, &owner, None, true),
            _ => {}
        }
    }

    fn owner(&self) -> Option<Arc<[u8]>> {
        let is_claim = |value: &&[u8]| LockValue::parse(value).is_some_and(|fields| fields.is_claim);
        self.value.as_deref().filter(|value| !is_claim(value)).map(|value| owner_of(value).into())
    }

    /// The history takes the owner from the grant, and drops a release without one.
    fn record_history(&self, shared: &NodeContext, elapsed_us: Option<u64>) {
        let event = HistoryEvent::new(HistoryKind::Released, b"", self.sent_at);
        shared.holds.history.record(&self.key, &HistoryEvent { elapsed_us, client: Some(&self.client.label), ..event });
    }

    fn emit(&self, shared: &NodeContext, owner: &[u8], held_us: Option<u64>, is_foreign: bool) {
        shared.holds.count_release(is_foreign);
        let fence = self.value.as_deref().and_then(parse_fence);
        shared.stats.emit_client_event(
            Some(&self.client),
            LockEventKind::Released { held_us },
            &self.key,
            owner,
            fence,
            self.sent_at,
        );
    }
}

/// The owner of the hold `id`, which is known only while events have a consumer.
fn tracked_owner(shared: &NodeContext, key: &LockKey, id: HoldId) -> Option<Arc<[u8]>> {
    shared.holds.by_expiry.owner(key).filter(|owner| id.fence().is_some() || HoldId::from_set_nx_value(owner) == id)
}

fn remove_from_user_index(shared: &NodeContext, key: &LockKey, hold: &HoldRecord) {
    shared.holds.by_user.remove_if(&hold.client.user, key, |holder| HoldId::from_holder(holder) == hold.id);
}

/// Starts the hand-over to this node's waiters, one round trip before the watch link could.
pub fn report_freed_key(shared: &NodeContext, key: &LockKey) {
    if shared.shards.total_waiters() > 0 && shared.shards.waiter_count(key) > 0 {
        shared.shards.dispatch_without_link(key, Event::PossiblyFreed, shared.now());
    }
    shared.change_hints().inspect(|hints| hints.add(&key.name));
}

pub fn answer_release_rpc(shared: &NodeContext, request: &RpcRequest) -> Option<RpcArgs> {
    let key = Some(&request.key).filter(|_| request.method == RPC_HOLD_ENDED)?;
    let latest = MonotonicTime(shared.now().0.saturating_sub(request.numeric_arg(0)?));
    let earliest = MonotonicTime(latest.0.saturating_sub(MESSAGE_DELAY_MAX_MS * 1000));
    let [id, present] = [request.numeric_arg(1)?, request.numeric_arg(2)?].map(HoldId::from_number);
    let Some(hold) = id.map_or(EndedHold::Except(present), EndedHold::Known).take(shared, key, [earliest, latest])
    else {
        return Some(RpcArgs::new());
    };
    let owner = tracked_owner(shared, key, hold.id).unwrap_or_default();
    shared.holds.by_expiry.remove_of(key, &owner);
    remove_from_user_index(shared, key, &hold);
    Some(vec![encode_number(latest.micros_since(hold.granted_at())), owner.to_vec()])
}
