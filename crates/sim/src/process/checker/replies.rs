//! Checks that each reply matches the upstream's state at some moment between request and reply.

use super::holds::{Hold, HoldId, KeyVersion};
use super::{AcquireRequest, Call, Check, Checker, Key, Lease, format_keys};
use crate::process::connection::Reply;
use lockgate_core::value::LockValue;

/// How early a timeout may fire because of clock inaccuracy.
const CLOCK_TOLERANCE_US: u64 = 20_000;
/// The maximum skew of a node's clock when the node starts.
const SKEW_MAX_US: u64 = 2_100_000;

/// The one-way trips from a grant until the node's renewal of it runs.
const RENEWAL_TRIPS: u64 = 6;

impl Checker {
    pub(super) fn history_since(&self, key: &[u8], from_us: u64) -> Vec<KeyVersion> {
        self.lock_record(key).history_since(from_us)
    }

    pub(super) fn was_ever(&self, key: &[u8], from_us: u64, predicate: impl Fn(&KeyVersion) -> bool) -> bool {
        self.history_since(key, from_us).iter().any(predicate)
    }

    /// Marks this owner's pending calls on these keys as possibly ended by a new command.
    pub(super) fn mark_calls_may_end(&mut self, keys: &[Key], owner: &[u8]) {
        let is_target =
            |request: &AcquireRequest| request.owner == owner && request.keys.iter().any(|key| keys.contains(key));
        self.calls.values_mut().filter(|call| is_target(&call.request)).for_each(|call| call.may_end = true);
    }

    /// Checks that a granted lock was written with the requested lease, priority and META.
    pub(super) fn check_grant_options(&self, call: &Call, fences: &[u64]) {
        let Call { request, sent_us: since_us, level_range: (lowest, highest), .. } = call;
        let since_us = *since_us;
        // A newer call can receive the grant that was written for an older call of the same owner, with the older call's options.
        let is_only_call = self.enforces(Check::GrantOptions, call.has_sibling && request.value.is_none());
        for (key, fence) in request.keys.iter().zip(fences) {
            let hold_id = match &request.value {
                Some(value) => HoldId::SetNx(value.clone()),
                None => HoldId::Fenced(request.owner.clone(), *fence),
            };
            let is_single = request.keys.len() == 1 && request.value.is_none();
            if !is_only_call {
                // Any call of the owner may have written the hold, so only check that it existed while this call was pending.
                if !self.was_ever(key, since_us, |state| state.is_held_by(&request.owner, Some(*fence))) {
                    let history = self.history_since(key, since_us);
                    self.fail(format!(
                        "{hold_id} was granted {}, and never held it since: {history:?}",
                        key.escape_ascii()
                    ));
                }
                continue;
            }
            let is_match = |state: &KeyVersion| {
                let Some((of, is_claim)) = state.value.as_deref().map(HoldId::parse) else { return false };
                let is_level = |level: u8| (*lowest..=*highest).contains(&level);
                let has_options = |level: u8, meta: &[u8]| !is_single || (is_level(level) && *meta == request.meta);
                let has_requested_options =
                    state.fields().is_none_or(|fields| has_options(fields.priority.number(), fields.meta));
                of == hold_id
                    && !is_claim
                    && request.leases.iter().any(|lease| state.has_lease(*lease))
                    && has_requested_options
            };
            if !self.was_ever(key, since_us, is_match) {
                let level = request.level;
                let history = self.history_since(key, since_us);
                self.fail(format!(
                    "{hold_id} was granted {}, and it was never written with a lease of {:?} at level {level}: {history:?}",
                    key.escape_ascii(),
                    request.leases
                ));
            }
        }
    }

    /// Checks that a refusal has a cause: a timeout, a competing holder or waiter, or a command that ended the call.
    pub(super) fn check_refusal_cause(&self, request: &AcquireRequest, since_us: u64, refusal: &str, may_end: bool) {
        if !self.enforces(Check::RefusalCause, self.had_fault_since(since_us) || may_end) {
            return;
        }
        let code = refusal.split(' ').next().unwrap_or_default();
        let is_full = || request.keys.iter().any(|key| self.may_be_full(key, request.client_id, since_us));
        let was_data = || request.keys.iter().any(|key| self.was_ever(key, since_us, KeyVersion::is_data));
        let has_passed_half = |lease: &Lease| matches!(lease, Lease::Ms(ms) if since_us + *ms * 500 <= self.now_us);
        let is_brief =
            |lease: &Lease| matches!(lease, Lease::Ms(ms) if *ms <= RENEWAL_TRIPS * self.plan.max_latency_ms);
        match code {
            // An absolute expiry is compared with both the upstream's clock and the node's.
            "nil" if request.expires_at_ms.is_some_and(|expires_at_ms| self.may_have_expired(expires_at_ms)) => {}
            "nil" if request.wait_us > 0 => {
                if self.now_us + CLOCK_TOLERANCE_US < since_us + request.wait_us {
                    self.fail(format!("client {} is answered nil before its wait ended", request.client_id));
                }
            }
            "nil" => {
                let keys = &request.keys;
                let owner = &request.owner;
                let is_blocking = |state: &KeyVersion| {
                    state.value.is_some() && (request.value.is_some() || !state.is_held_by(owner, None))
                };
                let had_waiters = |key: &Key| {
                    let is_of_key = |of: &[Key]| of.contains(key);
                    self.calls.values().any(|call| is_of_key(&call.request.keys))
                        || self.tickets.keys().any(|(of, _)| of == key)
                        || self.ended_calls.iter().any(|((of, _), all)| {
                            is_of_key(of) && all.iter().any(|ended| ended.may_be_reserved_at(since_us))
                        })
                };
                if !keys.iter().any(|key| self.was_ever(key, since_us, is_blocking) || had_waiters(key)) {
                    self.fail(format!("client {} is answered nil, and nothing was in its way", request.client_id));
                }
            }
            "DEADLOCK" => {}
            "QUEUEFULL" if is_full() => {}
            // A waiter that has read its grant from the key renews it, which may take a second attempt with the script's text.
            "UNAVAILABLE" if refusal.contains("did not confirm the grant") && request.leases.iter().any(is_brief) => {}
            "UNAVAILABLE" if refusal.contains("its lease ended") && request.leases.iter().any(has_passed_half) => {}
            "ERR" if refusal.contains("is not a lock") && was_data() => {}
            _ => self.fail(format!("client {} is answered an error without a cause: {refusal}", request.client_id)),
        }
    }

    pub(super) fn may_have_expired(&self, expires_at_ms: u64) -> bool {
        let jumps_us = self.clock_jumps_us.values().max().unwrap_or(&0);
        expires_at_ms.saturating_mul(1000) <= self.now_us + SKEW_MAX_US + jumps_us
    }

    /// Checks the reply to EXTEND.
    pub fn check_extend_reply(
        &mut self,
        key: &[u8],
        (owner, fence): (&[u8], Option<u64>),
        lease_ms: u64,
        sent_us: u64,
        was_extended: bool,
    ) {
        self.counts.extensions += u64::from(was_extended);
        let holds = |state: &KeyVersion| state.is_held_by(owner, fence);
        let has_lease = |state: &KeyVersion| holds(state) && state.lease_ms() == Some(lease_ms);
        if was_extended {
            self.mark_answered(key, sent_us, has_lease);
            // An extension tells the owner that it holds the lock, even if it has not read the grant.
            let hold = self.locks.get_mut(key).and_then(|lock| lock.hold.as_mut());
            let is_extended = |hold: &&mut Hold| matches!(&hold.hold_id, HoldId::Fenced(holder, of) if holder == owner && fence.is_none_or(|fence| fence == *of));
            if let Some(hold) = hold.filter(is_extended) {
                hold.may_be_orphaned = true;
            }
        }
        let owner_name = owner.escape_ascii();
        let key_name = key.escape_ascii();
        match was_extended {
            true if !self.was_ever(key, sent_us, has_lease) => {
                self.fail(format!(
                    "{owner_name} was told that {key_name} is extended to {lease_ms} ms, and it never was"
                ));
            }
            false if !self.was_ever(key, sent_us, |state| !holds(state)) => {
                self.fail(format!("{owner_name} holds {key_name} ({fence:?}), and could not extend it"));
            }
            _ => {}
        }
    }

    /// Checks a refused GUARD: at some moment the lock must not have been held with that fence.
    pub fn check_guard_refusal(&self, key: &[u8], hold_id: &HoldId, sent_us: u64) {
        let holds = |state: &KeyVersion| state.value.as_deref().map(HoldId::parse) == Some((hold_id.clone(), false));
        if !self.was_ever(key, sent_us, |state| !holds(state)) {
            self.fail(format!("{hold_id} holds {}, and a guarded command was refused", key.escape_ascii()));
        }
        self.check_not_lost(key, hold_id, sent_us);
    }

    /// Checks the reply to RELEASE.
    pub fn check_release_reply(&mut self, key: &[u8], (owner, fence): (&[u8], Option<u64>), sent_us: u64, reply: i64) {
        self.counts.releases += u64::from(reply == 1);
        let is_owned = |state: &KeyVersion| {
            state
                .fields()
                .is_some_and(|fields| fields.owner == owner && fence.is_none_or(|fence| fence == fields.fence.0))
        };
        let is_consistent = match reply {
            // Releasing the owner's claim also returns 1.
            1 => self.was_ever(key, sent_us, is_owned),
            0 => self.was_ever(key, sent_us, |state| state.value.is_some() && !is_owned(state)),
            _ => self.was_ever(key, sent_us, |state| state.value.is_none()),
        };
        if !is_consistent {
            let history = self.history_since(key, sent_us);
            self.fail(format!(
                "RELEASE of {} by {} ({fence:?}) is answered {reply}: {history:?}",
                key.escape_ascii(),
                owner.escape_ascii()
            ));
        }
    }

    /// Checks the count returned by RELEASEALL.
    pub fn check_release_all_reply(&mut self, keys: &[Key], owner: &[u8], sent_us: u64, reply: i64) {
        let is_owned = |state: &KeyVersion| state.fields().is_some_and(|fields| fields.owner == owner);
        let max = keys.iter().filter(|key| self.was_ever(key, sent_us, is_owned)).count() as i64;
        let min = keys.iter().filter(|key| !self.was_ever(key, sent_us, |state| !is_owned(state))).count() as i64;
        self.counts.releases += u64::try_from(reply).unwrap_or(0);
        if !(min..=max).contains(&reply) {
            let owner_name = owner.escape_ascii();
            let keys = format_keys(keys);
            self.fail(format!("RELEASEALL of {keys:?} by {owner_name} is answered {reply}, not {min} to {max}"));
        }
    }

    /// Checks a successful TRANSFER: the sender held the lock, and `hold_id` was written with the requested lease.
    pub fn check_transfer_success(
        &mut self,
        key: &[u8],
        (owner, fence): (&[u8], Option<u64>),
        (hold_id, lease_ms): (&HoldId, Option<u64>),
        sent_us: u64,
    ) {
        let is_match = |state: &KeyVersion| {
            let of = state.value.as_deref().map(HoldId::parse);
            of == Some((hold_id.clone(), false)) && lease_ms.is_none_or(|lease_ms| state.lease_ms() == Some(lease_ms))
        };
        let is_owned = |state: &KeyVersion| state.is_held_by(owner, fence);
        if !self.was_ever(key, sent_us, is_owned) || !self.was_ever(key, sent_us, is_match) {
            let history = self.history_since(key, sent_us);
            let owner_name = owner.escape_ascii();
            self.fail(format!("{hold_id} is given {} by {owner_name} ({fence:?}): {history:?}", key.escape_ascii()));
        }
        self.on_hold_reported(key, hold_id, None, sent_us);
    }

    /// Checks a TRANSFER that returned nil: at some moment the sender did not hold the lock with that fence.
    pub fn check_transfer_refusal(&self, key: &[u8], (owner, fence): (&[u8], Option<u64>), sent_us: u64) {
        if !self.was_ever(key, sent_us, |state| !state.is_held_by(owner, fence)) {
            let owner_name = owner.escape_ascii();
            let key = key.escape_ascii();
            self.fail(format!("{owner_name} holds {key} ({fence:?}), and could not transfer it"));
        }
    }

    /// Checks the reply to INFO, a flat list of names and values.
    pub fn check_info_reply(&mut self, key: &[u8], sent_us: u64, reply: &[Reply]) {
        self.counts.queries += 1;
        let reply_field = |name: &str| {
            let mut pairs = reply.chunks(2);
            pairs.find(|pair| pair[0] == Reply::Bytes(name.into())).map_or(&Reply::Nil, |pair| &pair[1])
        };
        let bulk = |bytes: &[u8]| Reply::Bytes(bytes.to_vec());
        let is_match = |state: &KeyVersion| {
            // INFO reports a claimed key as free.
            let value = state.value.as_deref().filter(|_| !state.is_claim());
            let fields = value.and_then(LockValue::parse);
            let number = |number: u64| Reply::Integer(number as i64);
            let owner = fields.as_ref().map(|fields| fields.owner).or(value);
            let ttl_matches = match (reply_field("ttl"), state.expires_at_ms) {
                (Reply::Nil, _) => value.is_none(),
                (_, _) if value.is_none() => false,
                (Reply::Integer(-1), until) => until.is_none(),
                (Reply::Integer(ttl), Some(until)) => {
                    let max = until.saturating_sub(sent_us.max(state.since_us) / 1000);
                    let min = until.saturating_sub(self.now_us / 1000 + 1);
                    (min..=max).contains(&u64::try_from(*ttl).unwrap_or(u64::MAX))
                }
                _ => false,
            };
            let expected_fields =
                fields.as_ref().map_or([Reply::Nil, Reply::Nil, Reply::Nil, Reply::Nil, Reply::Nil], |fields| {
                    [
                        number(fields.fence.0),
                        bulk(fields.priority.name().as_ref()),
                        number(fields.acquired_at_ms),
                        bulk(fields.meta),
                        bulk(fields.node),
                    ]
                });
            let names = ["fence", "priority", "acquired_at", "meta", "node"];
            // A `SET NX` value has neither field, so they come from the granting node if it remembers them.
            let is_from_node = |name| value.is_some() && fields.is_none() && matches!(name, "acquired_at" | "node");
            *reply_field("held") == Reply::Integer(i64::from(value.is_some()))
                && *reply_field("owner") == owner.map_or(Reply::Nil, bulk)
                && ttl_matches
                && names
                    .into_iter()
                    .zip(expected_fields)
                    .all(|(name, expected)| *reply_field(name) == expected || is_from_node(name))
        };
        self.check_waiter_count(key, sent_us, reply_field("waiters"));
        if !self.was_ever(key, sent_us, is_match) {
            let history = self.history_since(key, sent_us);
            self.fail(format!(
                "INFO of {} matches no state of the key: {reply:?}, but {history:?}",
                key.escape_ascii()
            ));
        }
    }
}
