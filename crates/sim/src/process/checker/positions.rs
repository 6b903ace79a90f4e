//! Checks the queue positions and waiters reported by POSITION, PROMOTE, CANCEL, QUEUE and INFO.

use super::holds::LockRecord;
use super::{AcquireRequest, Call, Check, Checker, ClientId, EndedCall, Key, POSITION_RETENTION_US, PROPAGATION_US};
use crate::process::connection::Reply;
use lockgate_core::domain::PriorityLevel;

/// How long a query waits for other nodes.
const RPC_TIMEOUT_US: u64 = 200_000;
/// The highest network latency at which other nodes still answer an RPC within 200 ms.
const RPC_SAFE_LATENCY_MS: u64 = 20;

impl Checker {
    /// Whether a query sent at `sent_us` must have heard from every node. One that took less than the timeout did not leave a node out.
    fn has_all_nodes(&self, sent_us: u64) -> bool {
        let is_in_time = self.plan.node_count == 1
            || self.plan.max_latency_ms <= RPC_SAFE_LATENCY_MS
            || self.now_us < sent_us + RPC_TIMEOUT_US;
        self.enforces(Check::WaitersListed, !is_in_time || !self.is_fault_free_for(PROPAGATION_US))
    }

    /// Whether a rule limits the key's queue for this client, and the limit may have been reached since `sent_us`.
    pub(super) fn may_be_full(&self, key: &[u8], client_id: ClientId, sent_us: u64) -> bool {
        self.plan.queue_limit(key, client_id).is_some_and(|limit| self.max_waiters(key, sent_us) >= limit)
    }

    /// Checks the reply to POSITION or PROMOTE: a position, 0 for the holder, or nil.
    pub fn check_position_reply(
        &mut self,
        key: &[u8],
        owner: &[u8],
        sent_us: u64,
        (position, may_hold): (Option<i64>, bool),
    ) {
        self.counts.queries += 1;
        let owner_name = owner.escape_ascii();
        let key_name = key.escape_ascii();
        match position {
            Some(0) if may_hold => {
                if !self.was_ever(key, sent_us, |state| state.has_owner(owner) && !state.is_claim()) {
                    self.fail(format!("POSITION says that {owner_name} holds {key_name}, and it never did"));
                }
            }
            Some(position) if position > 0 => {
                self.check_may_be_waiting(key, owner, sent_us);
                let min = self.best_position(key, owner, sent_us);
                let max = self.max_waiters(key, sent_us) + 1;
                let is_fault_free = self.is_fault_free_for(POSITION_RETENTION_US);
                if is_fault_free && !(min..=max).contains(&(position as usize)) {
                    self.fail(format!("{owner_name} has position {position} for {key_name}, not {min} to {max}"));
                }
            }
            None => {
                let lock = self.lock_record(key);
                let is_waiting = self.calls.values().any(|call| {
                    call.request.owner == owner
                        && call.request.value.is_none()
                        && self.is_certainly_waiting(call, key, sent_us, lock)
                });
                let had_lock =
                    self.was_ever(key, sent_us.saturating_sub(PROPAGATION_US), |state| state.has_owner(owner));
                if self.has_all_nodes(sent_us) && is_waiting && !had_lock {
                    self.fail(format!("{owner_name} waits for {key_name}, and it is said not to"));
                }
            }
            Some(other) => self.fail(format!("{other} is not a position of {owner_name} for {key_name}")),
        }
    }

    /// Checks a CANCEL that returned 1.
    pub fn check_cancel_success(&mut self, key: &[u8], owner: &[u8], sent_us: u64) {
        self.counts.queries += 1;
        self.check_may_be_waiting(key, owner, sent_us);
    }

    /// Checks that an owner who was reported as waiting may really have been waiting.
    fn check_may_be_waiting(&self, key: &[u8], owner: &[u8], sent_us: u64) {
        // A call that was just granted is no longer in `calls`.
        let had_lock = self.was_ever(key, sent_us.saturating_sub(PROPAGATION_US), |state| state.has_owner(owner));
        let waits = self.calls.values().any(|call| call.request.owner == owner && call.request.has_key(key));
        let mut ended = self.recently_ended_calls(key, sent_us).filter(|(of, _)| *of == owner);
        if self.is_fault_free_for(POSITION_RETENTION_US) && !had_lock && !waits && ended.next().is_none() {
            let owner_name = owner.escape_ascii();
            let key = key.escape_ascii();
            self.fail(format!("{owner_name} is said to wait for {key}, and does not"));
        }
    }

    pub(super) fn recently_ended_calls(&self, key: &[u8], sent_us: u64) -> impl Iterator<Item = (&[u8], &EndedCall)> {
        let is_about = move |(of, _): &(&(Vec<Key>, Vec<u8>), &Vec<EndedCall>)| of.0.iter().any(|known| known == key);
        let all =
            self.ended_calls.iter().filter(is_about).flat_map(|((_, of), all)| all.iter().map(|one| (&of[..], one)));
        all.filter(move |(_, ended)| ended.may_be_reserved_at(sent_us))
    }

    pub(super) fn lock_record(&self, key: &[u8]) -> &LockRecord {
        static NONE: LockRecord = LockRecord::NEVER_HELD;
        self.locks.get(key).unwrap_or(&NONE)
    }

    /// Upper bound on the number of waiters since `sent_us`.
    fn max_waiters(&self, key: &[u8], sent_us: u64) -> usize {
        let calls = self.calls.values().filter(|call| call.request.has_key(key)).count();
        let pollers = self.tickets.keys().filter(|(of, _)| of == key).count();
        // Each change in the key's history may be a waiter that has since been granted.
        calls + pollers + self.recently_ended_calls(key, sent_us).count() + self.history_since(key, sent_us).len()
    }

    /// The calls that are certainly waiting. Empty if some node may not answer in time.
    fn certain_waiters(&self, key: &[u8], sent_us: u64) -> impl Iterator<Item = &Call> {
        let has_all_nodes = self.has_all_nodes(sent_us);
        let lock = self.lock_record(key);
        self.calls.values().filter(move |call| {
            // A call whose grant is in flight is no longer waiting.
            let is_granted = || self.was_ever(key, call.sent_us, |state| call.matches_value(state.value.as_deref()));
            has_all_nodes && self.is_certainly_waiting(call, key, sent_us, lock) && !is_granted()
        })
    }

    /// The best position that this owner can have.
    fn best_position(&self, key: &[u8], owner: &[u8], sent_us: u64) -> usize {
        let owner_calls: Vec<&Call> =
            self.calls.values().filter(|call| call.request.owner == owner && call.request.has_key(key)).collect();
        let [call] = owner_calls[..] else { return 1 };
        let has_older = self.recently_ended_calls(key, sent_us).any(|(of, _)| of == owner)
            || self.was_ever(key, sent_us, |state| state.has_owner(owner));
        if has_older || call.request.keys.len() > 1 || call.request.value.is_some() {
            return 1;
        }
        let best = super::order::RankBound { level: call.level_range_at(self.now_us).1, arrival_us: call.arrival_us };
        let is_before = |other: &&Call| other.request.owner != owner && self.ranks_ahead(self.worst_rank(other), best);
        1 + self.certain_waiters(key, sent_us).filter(is_before).count()
    }

    /// Checks the number of waiters reported by INFO.
    pub(super) fn check_waiter_count(&self, key: &[u8], sent_us: u64, waiters: &Reply) {
        let Reply::Integer(waiters) = waiters else { self.fail(format!("{waiters:?} is no number of waiters")) };
        let min = self.certain_waiters(key, sent_us).count();
        let max = self.max_waiters(key, sent_us);
        if self.is_fault_free_for(POSITION_RETENTION_US) && !(min..=max).contains(&(*waiters as usize)) {
            self.fail(format!("{waiters} wait for {}, not {min} to {max}", key.escape_ascii()));
        }
    }

    /// Checks the reply to QUEUE, which has an entry for each waiter in grant order and one for each node that did not answer.
    pub fn check_queue_reply(&mut self, key: &[u8], sent_us: u64, reply: &[Reply]) {
        self.counts.queries += 1;
        let entries: Vec<(&[u8], u8)> = reply.iter().filter_map(parse_queue_entry).collect();
        let key_name = key.escape_ascii();
        if self.plan.promote_after_ms == 0 && !entries.is_sorted_by(|one, other| one.1 >= other.1) {
            self.fail(format!("QUEUE of {key_name} is out of order: {entries:?}"));
        }
        if !self.is_fault_free_for(POSITION_RETENTION_US) {
            return;
        }
        let max = self.max_waiters(key, sent_us);
        if entries.len() > max {
            self.fail(format!("QUEUE of {key_name} has {} entries, and {max} can wait", entries.len()));
        }
        for (index, (owner, level)) in entries.iter().enumerate() {
            let best_position = self.best_position(key, owner, sent_us);
            if index + 1 < best_position {
                self.fail(format!(
                    "QUEUE of {key_name} has entry {index} ahead of position {best_position}: {entries:?}"
                ));
            }
            let is_match = |call: &Call| {
                let (lowest, highest) = call.level_range_at(sent_us);
                // A multi-key call waits with the priority of each key's rule.
                let is_multi_key = call.request.keys.len() > 1;
                call.listed_owner() == *owner && (is_multi_key || (lowest..=highest).contains(level))
            };
            let is_known = self.calls.values().any(|call| call.request.has_key(key) && is_match(call));
            let is_poller = self.tickets.keys().any(|(of, value)| of == key && value == owner);
            let was_known = self.recently_ended_calls(key, sent_us).any(|(of, _)| owner.starts_with(of));
            let had_lock = self.was_ever(key, sent_us.saturating_sub(PROPAGATION_US), |state| {
                state.has_owner(owner) || state.value.as_deref() == Some(owner) || state.is_claim()
            });
            if !is_known && !is_poller && !was_known && !had_lock {
                let owner_name = owner.escape_ascii();
                self.fail(format!("QUEUE of {key_name} has {owner_name} at level {level}, which matches no call"));
            }
        }
        let is_missing = |call: &&Call| !entries.iter().any(|(owner, _)| call.listed_owner() == *owner);
        if let Some(call) = self.certain_waiters(key, sent_us).find(is_missing) {
            self.fail(format!("QUEUE of {key_name} does not have client {}: {entries:?}", call.request.client_id));
        }
    }
}

impl Call {
    /// The owner name that queries show for this call.
    fn listed_owner(&self) -> &[u8] {
        self.request.value.as_ref().unwrap_or(&self.request.owner)
    }

    /// Whether the value is this call's hold, or may be its claim.
    fn matches_value(&self, value: Option<&[u8]>) -> bool {
        let AcquireRequest { owner, value: own, .. } = &self.request;
        let Some(value) = value else { return false };
        match (lockgate_core::value::LockValue::parse(value), own) {
            (Some(fields), None) => fields.owner == owner,
            (Some(fields), Some(_)) => fields.is_claim,
            (None, own) => own.as_deref() == Some(value),
        }
    }
}

/// Parses the owner and priority of a QUEUE entry; `None` if the entry describes a node.
fn parse_queue_entry(reply: &Reply) -> Option<(&[u8], u8)> {
    let Reply::Array(fields) = reply else { return None };
    let reply_field = |name: &str| {
        let mut pairs = fields.chunks(2);
        pairs.find(|pair| pair[0] == Reply::Bytes(name.into())).map(|pair| &pair[1])
    };
    match (reply_field("owner")?, reply_field("priority")?) {
        (Reply::Bytes(owner), Reply::Bytes(level)) => Some((owner, PriorityLevel::parse(level)?.number())),
        _ => None,
    }
}
