//! Tracks the clients' acquire calls, release intents and their results.

use super::excuses::MAX_TRIPS;
use super::holds::{Hold, HoldId};
use super::{
    AcquireRequest, Attention, Call, Checker, ClientId, EndedCall, Key, POSITION_AFTER_TIMEOUT_US,
    POSITION_RETENTION_US, PROPAGATION_US, RECOVERY_US, ReleaseIntent, RunId, format_keys,
};

/// A deadlock victim must have been in a cycle within this time.
const VICTIM_CYCLE_WINDOW_US: u64 = 1_000_000;

impl Checker {
    pub fn on_connect(&mut self, client_id: ClientId, connection: u64) {
        self.connections.insert(client_id, connection);
    }

    pub fn on_disconnect(&mut self, client_id: ClientId) {
        self.connections.remove(&client_id);
        self.disconnects.push((client_id, self.now_us));
        self.ephemeral_calls.retain(|(request, _)| request.client_id != client_id);
    }

    pub fn on_ephemeral_call(&mut self, request: &AcquireRequest, run: RunId) {
        self.ephemeral_calls.push((request.clone(), run));
        if self.availability.is_stopped_in_order(run) {
            self.on_connections_closing(run);
        }
    }

    /// Records that a node is about to close its clients' connections, which releases their `EPHEMERAL` holds before they notice.
    pub(super) fn on_connections_closing(&mut self, closing: RunId) {
        for (request, _) in self.ephemeral_calls.extract_if(.., |(_, run)| *run == closing).collect::<Vec<_>>() {
            self.add_disconnect_intent(&request.keys[0], &request.owner, request.connection_id);
        }
    }

    /// Records the start of an acquire call and returns its ID.
    pub fn on_acquire(&mut self, request: AcquireRequest) -> u64 {
        self.last_id += 1;
        self.counts.calls += 1;
        self.trace(|| {
            let kind = if request.value.is_some() { ", by SET NX" } else { "" };
            let client_id = request.client_id;
            let level = request.level;
            let ms = request.wait_us / 1000;
            format!(
                "client {client_id} asks for {:?} at level {level}, waits {ms} ms{kind}",
                format_keys(&request.keys)
            )
        });
        self.mark_calls_may_end(&request.keys, &request.owner);
        request.keys.iter().for_each(|key| self.on_key_used(request.run, key));
        if let (Some(value), Some(at_ms)) = (&request.value, request.expires_at_ms) {
            let earliest_ms = self.absolute_expiries.entry((request.keys[0].clone(), value.clone())).or_insert(at_ms);
            *earliest_ms = at_ms.min(*earliest_ms);
        }
        let kept = self.inherited_arrival_us(&request);
        let (levels, may_end) = self.in_flight_effects(&request);
        let has_sibling = self.mark_siblings(&request);
        let call = Call {
            sent_us: self.now_us,
            arrival_us: kept.unwrap_or(self.now_us),
            may_have_inherited: kept.is_some(),
            may_be_held_back: self.had_fault_since(self.now_us),
            level_range: levels,
            promoted: None,
            may_end,
            has_sibling,
            request,
            last_in_cycle_us: None,
            is_in_cycle: false,
            in_cycle_since_us: None,
            attention: Attention::Blocked,
        };
        self.calls.insert(self.last_id, call);
        self.update_cycles();
        self.last_id
    }

    /// Marks the owner's pending calls on these keys as having a sibling. Returns whether the new call has one: a pending call, or an ended
    /// one whose grant may not have been undone yet.
    fn mark_siblings(&mut self, request: &AcquireRequest) -> bool {
        let is_sibling =
            |keys: &[Key], owner: &[u8]| owner == request.owner && keys.iter().any(|key| request.has_key(key));
        let may_be_running =
            |ended: &EndedCall| self.now_us < ended.at_us + 2 * PROPAGATION_US || !self.is_fault_free_for(0);
        let mut has_sibling = self
            .ended_calls
            .iter()
            .any(|((keys, owner), all)| is_sibling(keys, owner) && all.iter().any(may_be_running));
        for call in self.calls.values_mut().filter(|call| is_sibling(&call.request.keys, &call.request.owner)) {
            (call.has_sibling, has_sibling) = (true, true);
        }
        has_sibling
    }

    /// The earliest queue position that this call may inherit from another call of the same owner: one that has timed out, one whose client disconnected, or one
    /// that is still waiting and gets nil when this call supersedes it. If clients share an owner, refused calls count too, because the
    /// call that superseded them may have ended and left its position reserved.
    fn inherited_arrival_us(&self, request: &AcquireRequest) -> Option<u64> {
        if request.value.is_some() {
            return None;
        }
        let is_shared = |keys: &[Key]| keys.iter().any(|key| request.has_key(key));
        let is_shared_owner = self.plan.shared_owner_count > 0;
        let is_kept = |ended: &&EndedCall| {
            let is_reserved = (ended.keeps_position || is_shared_owner) && ended.may_be_reserved_at(self.now_us);
            is_reserved || self.now_us < ended.kept_after_nil_until_us
        };
        let ended = self.ended_calls.iter().filter(|((keys, owner), _)| *owner == request.owner && is_shared(keys));
        let kept = ended.flat_map(|(_, all)| all).filter(is_kept).map(|ended| ended.arrival_us);
        let is_same_owner = |call: &&Call| {
            call.request.owner == request.owner && call.request.value.is_none() && is_shared(&call.request.keys)
        };
        kept.chain(self.calls.values().filter(is_same_owner).map(|call| call.arrival_us)).min()
    }

    /// Records that this owner's ephemeral hold may be released when the connection closes, or has closed.
    pub fn add_disconnect_intent(&mut self, key: &[u8], owner: &[u8], connection: u64) {
        self.add_release_intent(key, owner, None);
        self.release_intents.last_mut().expect("just added").connection = Some(connection);
    }

    /// Records that a client is about to end a hold, and returns the intent's ID.
    pub fn add_release_intent(&mut self, key: &[u8], owner: &[u8], fence: Option<u64>) -> u64 {
        self.trace(|| format!("{} may end its hold of {} ({fence:?})", owner.escape_ascii(), key.escape_ascii()));
        self.mark_calls_may_end(&[key.to_vec()], owner);
        self.push_intent(key, owner, fence)
    }

    fn push_intent(&mut self, key: &[u8], owner: &[u8], fence: Option<u64>) -> u64 {
        self.last_id += 1;
        let key = key.to_vec();
        let owner = owner.to_vec();
        let id = self.last_id;
        let since_us = self.now_us;
        self.release_intents.push(ReleaseIntent { key, owner, id, since_us, connection: None, fence });
        id
    }

    /// Records a release intent with a stale fence. The hold may still exist, because its release is in flight or data loss restored it.
    /// Otherwise the intent does not affect the owner's pending calls.
    pub fn add_stale_release_intent(&mut self, key: &[u8], owner: &[u8], fence: u64) -> u64 {
        let hold_id = HoldId::Fenced(owner.to_vec(), fence);
        if self.locks.get(key).and_then(|lock| lock.hold.as_ref()).is_some_and(|hold| hold.hold_id == hold_id) {
            return self.add_release_intent(key, owner, Some(fence));
        }
        self.push_intent(key, owner, Some(fence))
    }

    /// Retires a release intent whose command was answered, so that it cannot justify a later release.
    pub fn finish_release_intent(&mut self, intent: u64, did_release: bool) {
        if did_release {
            self.mark_release_answered(intent);
        }
        let Some(at) = self.release_intents.iter().position(|known| known.id == intent) else {
            self.consumed_intents.retain(|known| known.id != intent);
            return;
        };
        let finished = self.release_intents.remove(at);
        // If this command released the hold but a similar intent was consumed for it, restore that intent: its command may still run.
        let is_similar = |known: &ReleaseIntent| known.key == finished.key && known.owner == finished.owner;
        // Prefer the latest of the same kind. An unanswered intent stays consumed forever and is the wrong one to restore.
        let is_same_kind =
            |known: &ReleaseIntent| known.fence == finished.fence && known.connection == finished.connection;
        let of_same_kind = self.consumed_intents.iter().rposition(|known| is_similar(known) && is_same_kind(known));
        let taken = of_same_kind.or_else(|| self.consumed_intents.iter().position(is_similar));
        if let (true, Some(at)) = (did_release, taken) {
            self.release_intents.push(self.consumed_intents.remove(at));
        }
    }

    /// Checks and records a grant. `fences` is in key order, and is 0 for SET NX.
    pub fn on_granted(&mut self, call: u64, fences: &[u64]) {
        let Some(call) = self.calls.remove(&call) else { return };
        self.counts.grants += 1;
        self.remove_ticket(&call.request);
        if self.was_already_expired(&call) {
            return self.update_cycles();
        }
        self.check_grant_options(&call, fences);
        let Call { request, sent_us: since_us, .. } = call;
        self.counts.waits += u64::from(self.now_us > since_us + 30_000 && request.wait_us > 0);
        for (key, fence) in request.keys.iter().zip(fences) {
            let hold_id = match &request.value {
                Some(value) => HoldId::SetNx(value.clone()),
                None => HoldId::Fenced(request.owner.clone(), *fence),
            };
            self.on_hold_reported(key, &hold_id, Some(request.client_id), since_us);
        }
        self.update_cycles();
    }

    /// Whether this is a SET NX on a free key with an absolute expiry in the past. As on Redis, it returns OK and the key stays free.
    fn was_already_expired(&self, call: &Call) -> bool {
        let Call { request, sent_us: since_us, .. } = call;
        if request.expires_at_ms.is_none_or(|expires_at_ms| expires_at_ms.saturating_mul(1000) > self.now_us) {
            return false;
        }
        let key = &request.keys[0];
        let was_written = self.was_ever(key, *since_us, |state| state.value == request.value);
        !was_written && self.was_ever(key, *since_us, |state| state.value.is_none())
    }

    /// Checks and records that a hold was reported to a client.
    pub fn on_hold_reported(&mut self, key: &[u8], hold_id: &HoldId, client_id: Option<ClientId>, sent_us: u64) {
        self.trace(|| format!("granted: {hold_id} holds {}", key.escape_ascii()));
        // The owner's other calls may have got the hold too, without their clients having read that yet.
        let has_sibling = self.calls.values().any(|call| {
            call.request.owner == hold_id.owner()
                && call.request.has_key(key)
                && Some(call.request.client_id) != client_id
        });
        let lock = self.locks.entry(key.to_vec()).or_default();
        let present = lock.hold.as_mut().filter(|hold| hold.hold_id == *hold_id);
        let Some(hold) = present.or_else(|| lock.past_holds.iter_mut().rev().find(|hold| hold.hold_id == *hold_id))
        else {
            self.fail(format!("{hold_id} was granted {} and never held it", key.escape_ascii()));
        };
        let connection = client_id.and_then(|client_id| self.connections.get(&client_id).copied());
        hold.is_shared |= has_sibling || (hold.reported_on.is_some() && hold.reported_on != connection);
        hold.earlier_connections.extend(hold.reported_on.filter(|earlier| Some(*earlier) != connection));
        hold.reported_on = connection;
        hold.reported_us.get_or_insert(self.now_us);
        hold.last_reported_us = Some(self.now_us);
        let was_reported = std::mem::replace(&mut hold.is_reported, true);
        let hold_copy = hold.clone();
        // The reply may come from a master that has been replaced by one with the claim.
        if hold_copy.is_claim && !self.was_ever(key, sent_us, |version| version.is_hold(hold_id)) {
            self.fail(format!("{hold_id} was granted {} while it was only a claim", key.escape_ascii()));
        }
        if let Some(at_us) = hold_copy.undone_us {
            let ms = (self.now_us - at_us) / 1000;
            self.fail(format!("{hold_id} was granted {} {ms} ms after it was undone", key.escape_ascii()));
        }
        // `Limit::FenceCounterLost` also covers a fence that was issued before the loss, and is returned after it.
        if let (HoldId::Fenced(_, fence), false) = (hold_id, was_reported)
            && !self.is_fence_forgotten(&hold_copy)
        {
            if !self.returned_fences.insert(*fence) {
                self.fail(format!(
                    "{hold_id} was granted {}, and that fence had been returned before",
                    key.escape_ascii()
                ));
            }
            self.max_returned_fence = self.max_returned_fence.max(*fence);
        }
        self.on_lease_granted(key, hold_id, sent_us);
    }

    /// Checks and records a call that ended without a lock.
    pub fn on_refused(&mut self, call: u64, refusal: &str) {
        let Some(call) = self.calls.remove(&call) else { return };
        self.record_ended_call(&call, false);
        if call.request.wait_us <= MAX_TRIPS * self.plan.max_latency_ms * 1000 && call.may_have_inherited {
            // A call without WAIT, or whose wait ends before its attempt, preserves the queue position that it inherited from an earlier call.
            let latest = self.ended_calls.get_mut(&(call.request.keys.clone(), call.request.owner.clone()));
            if let Some(latest) = latest.and_then(|all| all.last_mut()) {
                latest.keeps_position = true;
            }
        }
        self.update_ticket(&call, refusal);
        let pending_us = call.pending_until_us(self.now_us);
        let Call { request, last_in_cycle_us, is_in_cycle, sent_us: since_us, may_end, .. } = call;
        self.trace(|| format!("client {} is refused: {refusal}", request.client_id));
        if refusal.starts_with("DEADLOCK") {
            self.counts.victims += 1;
            let was_in_cycle =
                is_in_cycle || last_in_cycle_us.is_some_and(|at| pending_us <= at + VICTIM_CYCLE_WINDOW_US);
            if !was_in_cycle && !self.had_fault_since(since_us) {
                self.fail(format!("client {} was aborted without a deadlock: {refusal}", request.client_id));
            }
        }
        if refusal.starts_with("UNAVAILABLE") {
            self.mark_request_unknown(&request);
        }
        self.check_refusal_cause(&request, since_us, refusal, last_in_cycle_us.is_some() || is_in_cycle || may_end);
        self.update_cycles();
    }

    /// Records that a client disconnected without waiting for the call's reply.
    pub fn on_call_abandoned(&mut self, call: u64) {
        if let Some(call) = self.calls.remove(&call) {
            self.record_ended_call(&call, true);
            let request = call.request;
            self.trace(|| format!("client {} leaves", request.client_id));
            // A client that half-closes after a call without WAIT may still read the reply, so a grant stays until its lease expires.
            if request.wait_us == 0 || self.had_fault_since(self.now_us.saturating_sub(1)) {
                self.mark_request_unknown(&request);
            }
        }
        self.update_cycles();
    }

    /// Records that the connection was lost, so the call's outcome is unknown.
    pub fn on_connection_lost(&mut self, call: u64) {
        if let Some(call) = self.calls.remove(&call) {
            self.record_ended_call(&call, true);
            self.trace(|| format!("client {} lost the connection", call.request.client_id));
            self.mark_request_unknown(&call.request);
        }
        self.update_cycles();
    }

    fn record_ended_call(&mut self, call: &Call, keeps_position: bool) {
        if keeps_position {
            self.remove_ticket(&call.request);
        }
        let Call { request, arrival_us, .. } = call;
        // If this owner holds the lock, the node may have reported the hold on this connection too, without the client reading it.
        for key in &request.keys {
            if let Some(hold) = self.locks.get_mut(key).and_then(|lock| lock.hold.as_mut()) {
                hold.is_shared |= hold.hold_id.owner() == request.owner;
                if call.attention != Attention::Blocked && hold.hold_id.owner() == request.owner {
                    hold.abandoned_us = self.now_us;
                    self.counts.unread_grants += u64::from(keeps_position && !hold.is_reported && !hold.is_claim);
                }
            }
        }
        let may_arrive = keeps_position && request.wait_us == 0 && request.value.is_none();
        let ended = EndedCall {
            at_us: self.now_us,
            arrival_us: *arrival_us,
            level: request.level,
            keeps_position,
            kept_after_nil_until_us: match request.wait_us {
                _ if request.value.is_some() => 0,
                // A call that does not wait renews the position that it has inherited.
                0 if *arrival_us < call.sent_us => self.now_us + POSITION_RETENTION_US,
                0 => 0,
                _ => self.now_us + POSITION_AFTER_TIMEOUT_US,
            },
            noticed_us: if keeps_position && self.is_fault_active { u64::MAX } else { self.now_us },
            may_arrive_until_us: if may_arrive { call.sent_us + self.command_time_max_us() } else { 0 },
        };
        let is_recent = |ended: &EndedCall| ended.may_be_reserved_at(self.now_us);
        let has_left_before = self.ended_calls.iter().any(|((keys, owner), all)| {
            let is_same = *owner == request.owner && keys.iter().any(|key| request.keys.contains(key));
            is_same && keeps_position && all.iter().any(|ended| ended.keeps_position && is_recent(ended))
        });
        let all = self.ended_calls.entry((request.keys.clone(), request.owner.clone())).or_default();
        all.retain(is_recent);
        all.push(ended);
        // If an owner abandons a call on one node and its retry on another, neither node knows whether the other delivered the grant.
        if has_left_before {
            self.mark_request_unknown(&call.request);
        }
    }

    pub(super) fn mark_request_unknown(&mut self, request: &AcquireRequest) {
        for key in &request.keys {
            self.mark_outcome_unknown(key, &request.owner);
        }
    }

    /// Checks that the hold no longer exists after RELEASE returned 1.
    pub fn check_hold_ended(&mut self, key: &[u8], owner: &[u8], fence: u64) {
        let hold_id = HoldId::Fenced(owner.to_vec(), fence);
        // A hold with an end has come back in a failover since, which `check_recovered` judges.
        let is_held = |hold: &Hold| hold.hold_id == hold_id && hold.end.is_none();
        if self.locks.get(key).and_then(|lock| lock.hold.as_ref()).is_some_and(is_held) {
            self.fail(format!("{hold_id} was told that {} is released, and still holds it", key.escape_ascii()));
        }
    }

    /// Checks a reply that says the owner does not hold the lock with this fence.
    pub fn check_not_holder(&mut self, key: &[u8], owner: &[u8], fence: u64, sent_us: u64) {
        let hold_id = HoldId::Fenced(owner.to_vec(), fence);
        // A failover may have brought back a hold that had ended when the command ran.
        let holds = |hold: &Hold| hold.hold_id == hold_id && hold.is_reported && hold.end.is_none();
        // A late node may have restored it while the reply was on its way.
        let was_missing = self.was_ever(key, sent_us, |version| !version.is_hold(&hold_id));
        if !was_missing && self.locks.get(key).and_then(|lock| lock.hold.as_ref()).is_some_and(holds) {
            self.fail(format!("{hold_id} holds {} and was told that it does not", key.escape_ascii()));
        }
        self.check_not_lost(key, &hold_id, sent_us);
    }

    pub fn had_fault_since(&self, us: u64) -> bool {
        self.is_fault_active || self.last_fault_us + RECOVERY_US > us
    }
}
