//! Tracks how CANCEL and PROMOTE may have affected pending calls.

use lockgate_store::promotions::PROMOTION_LIFETIME_MS;

use super::{AcquireRequest, Checker, Key, PROPAGATION_US};

impl Checker {
    /// Records the start of a CANCEL, or of a PROMOTE to `level`. It may affect the owner's pending calls, and calls that start before it
    /// completes. Returns the index to pass to `finish_waiter_update`.
    pub fn start_waiter_update(&mut self, key: &[u8], owner: &[u8], level: Option<u8>) -> usize {
        let sent_us = self.now_us;
        let update = WaiterUpdate { key: key.to_vec(), owner: owner.to_vec(), level, sent_us, finished_us: None };
        for call in self.calls.values_mut().filter(|call| update.applies_to(&call.request)) {
            update.apply(&mut call.level_range, &mut call.may_end);
            call.promoted = None;
        }
        self.waiter_updates.push(update);
        self.waiter_updates.len() - 1
    }

    /// Records the reply to a CANCEL or PROMOTE. If a waiter was promoted and only one call could have been the target, that call is
    /// certain to have the new priority after `PROPAGATION_US`.
    pub fn finish_waiter_update(&mut self, update_index: usize, was_promoted: bool) {
        let now_us = self.now_us;
        self.waiter_updates[update_index].finished_us = Some(now_us);
        let WaiterUpdate { key, owner, level, sent_us, .. } = &self.waiter_updates[update_index];
        let Some(level) = level.filter(|_| was_promoted) else { return };
        let overlaps = |other: &WaiterUpdate| {
            other.key == *key
                && other.owner == *owner
                && other.finished_us.is_none_or(|finished_at| finished_at >= *sent_us)
        };
        let has_concurrent_update = self.waiter_updates.iter().filter(|other| overlaps(other)).count() > 1;
        let is_unambiguous =
            !has_concurrent_update && self.recently_ended_calls(key, *sent_us).all(|(of, _)| of != owner);
        let key = key.clone();
        let owner = owner.clone();
        let sent_us = *sent_us;
        for call in self.calls.values_mut() {
            let is_target =
                call.request.owner == owner && call.request.keys == [key.clone()] && call.request.value.is_none();
            if is_unambiguous && is_target && !call.has_sibling && call.sent_us < sent_us {
                call.promoted = Some((now_us + PROPAGATION_US, level));
            }
        }
    }

    /// Returns a new call's possible priority range and whether it may be ended, given the CANCEL, PROMOTE and release commands still in
    /// flight for its owner.
    pub(super) fn in_flight_effects(&self, request: &AcquireRequest) -> ((u8, u8), bool) {
        let mut levels = (request.level, request.level);
        // A release that already ran upstream can still end the owner's calls when its reply reaches the node.
        let mut intents = self.release_intents.iter().chain(&self.consumed_intents);
        let mut may_end = intents.any(|intent| intent.owner == request.owner && request.keys.contains(&intent.key));
        // An earlier call of the same owner may reach the queue after this one and supersede it, either because it is still in flight or
        // because it acquires several keys one at a time.
        may_end |= self.calls.values().any(|call| {
            let other = &call.request;
            let may_arrive_later = other.keys.len() > 1 || self.now_us < call.sent_us + self.command_time_max_us();
            may_arrive_later && other.owner == request.owner && request.keys.iter().any(|key| other.has_key(key))
        });
        let mut ended_calls = request.keys.iter().flat_map(|key| self.recently_ended_calls(key, self.now_us));
        may_end |= ended_calls.any(|(owner, ended)| owner == request.owner && self.now_us < ended.may_arrive_until_us);
        for update in self.waiter_updates.iter().filter(|update| update.applies_to(request)) {
            // A promotion is stored for the calls that repeat the wait.
            let effect_us = if update.level.is_some() { PROMOTION_LIFETIME_MS * 1000 } else { PROPAGATION_US };
            if update.finished_us.is_none_or(|finished_at| self.now_us < finished_at + effect_us) {
                update.apply(&mut levels, &mut may_end);
            }
        }
        (levels, may_end)
    }
}

/// A PROMOTE, or a CANCEL if `level` is `None`.
#[derive(Debug)]
pub struct WaiterUpdate {
    key: Key,
    owner: Vec<u8>,
    level: Option<u8>,
    pub(super) sent_us: u64,
    /// When the command was answered, or could no longer be running.
    pub(super) finished_us: Option<u64>,
}

impl WaiterUpdate {
    fn applies_to(&self, request: &AcquireRequest) -> bool {
        request.owner == self.owner && request.keys.contains(&self.key)
    }

    fn apply(&self, levels: &mut (u8, u8), may_end: &mut bool) {
        match self.level {
            Some(level) => *levels = (levels.0.min(level), levels.1.max(level)),
            None => *may_end = true,
        }
    }
}
