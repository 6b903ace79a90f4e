//! Liveness checks: waiters on free keys, deadlocks, orphaned locks and unanswered calls must not persist.

use std::collections::{BTreeMap, BTreeSet};

use super::holds::{Hold, HoldId};
use super::{Attention, Call, Check, Checker, ClientId, Key, client_of_owner, format_keys};
use lockgate_config::VictimConfig;

/// The longest that a key with waiters may stay free when there are no faults.
const FREE_KEY_WAIT_MAX_US: u64 = 1_500_000;
/// The longest that a deadlock may last without faults or network latency.
const DEADLOCK_MAX_US: u64 = 1_000_000;
/// The extra time allowed for a deadlock, in multiples of the maximum latency. Nodes exchange several RPCs before choosing a victim.
const DEADLOCK_LATENCY_FACTOR: u64 = 13;
/// Likewise, for counting the locks of two owners. Each takes an RPC and a read, and an RPC that times out repeats the search.
const LOCK_COUNT_LATENCY_FACTOR: u64 = 12;
/// The longest that an undelivered grant may hold a lock when there are no faults.
const ORPHANED_HOLD_MAX_US: u64 = 1_500_000;
/// How long after the end of its wait a call must have a reply.
const REPLY_DELAY_MAX_US: u64 = 4_000_000;

impl Checker {
    /// The client with a pending call for the key's current hold: either a new grant, or a repeated acquire by the holder.
    pub fn pending_grantee(&self, key: &[u8]) -> Option<ClientId> {
        let hold = self.locks.get(key)?.hold.as_ref()?;
        Some(self.call_for_hold(key, &hold.hold_id)?.request.client_id)
    }

    pub(super) fn call_for_hold(&self, key: &[u8], hold_id: &HoldId) -> Option<&Call> {
        self.calls.values().find(|call| {
            call.request.keys.iter().any(|known| known == key)
                && match (hold_id, &call.request.value) {
                    (HoldId::Fenced(owner, _), None) => *owner == call.request.owner,
                    (HoldId::SetNx(value), Some(known)) => value == known,
                    _ => false,
                }
        })
    }

    pub(super) fn check_no_waiter_on_free_key(&self) {
        for call in self.calls.values().filter(|call| call.request.wait_us > 0) {
            if !self.enforces(Check::FreeKey, !self.is_undisturbed_for(&call.request.keys, FREE_KEY_WAIT_MAX_US)) {
                continue;
            }
            let free_since = |key: &Key| match self.locks.get(key) {
                None => Some(0),
                Some(lock) => lock.hold.is_none().then_some(lock.free_since_us),
            };
            let since: Option<Vec<u64>> = call.request.keys.iter().map(free_since).collect();
            let Some(since) = since.and_then(|since| since.into_iter().max()) else { continue };
            if call.pending_until_us(self.now_us) > since.max(call.sent_us) + FREE_KEY_WAIT_MAX_US {
                self.fail(format!(
                    "client {} is still waiting for the free {:?}",
                    call.request.client_id,
                    format_keys(&call.request.keys)
                ));
            }
        }
    }

    /// How much longer a deadlock may last because its victim is chosen by counting locks.
    pub fn lock_count_max_us(&self) -> u64 {
        let factor = if self.plan.victim == VictimConfig::FewestLocks { LOCK_COUNT_LATENCY_FACTOR } else { 0 };
        factor * self.plan.max_latency_ms * 1000
    }

    pub(super) fn check_no_lasting_deadlock(&self) {
        let search_us = DEADLOCK_MAX_US + DEADLOCK_LATENCY_FACTOR * self.plan.max_latency_ms * 1000;
        let max_us = search_us + self.lock_count_max_us();
        // A search follows the calls of other owners, on any key.
        let is_excused = || !self.is_undisturbed_for(&self.plan.keys, max_us);
        for call in self.calls.values() {
            if let Some(since_us) = call.in_cycle_since_us
                && self.enforces(Check::DeadlockEnds, is_excused())
                && self.now_us > since_us + max_us
            {
                let request = &call.request;
                self.fail(format!(
                    "client {} waits for {:?} in a deadlock that lasts",
                    request.client_id,
                    format_keys(&request.keys)
                ));
            }
        }
    }

    pub(super) fn check_no_orphaned_holds(&self) {
        for (key, lock) in &self.locks {
            let Some(hold) = &lock.hold else { continue };
            // A `SET NX` value cannot be distinguished from other clients' values, so it stays until it expires, as on Redis.
            let is_known = hold.is_reported
                || matches!(hold.hold_id, HoldId::SetNx(_))
                || self.call_for_hold(key, &hold.hold_id).is_some();
            let is_excused = hold.may_be_orphaned
                || (!is_known && lock.was_repeated_elsewhere(hold))
                || !self.is_undisturbed_for(std::slice::from_ref(key), ORPHANED_HOLD_MAX_US);
            if !is_known
                && self.enforces(Check::OrphanedHold, is_excused)
                && self.now_us > hold.started_us.max(hold.abandoned_us) + ORPHANED_HOLD_MAX_US
            {
                self.fail(format!("{} holds {}, and no client knows", hold.hold_id, key.escape_ascii()));
            }
        }
    }

    pub(super) fn check_no_overdue_replies(&self) {
        for call in self.calls.values() {
            let keys = &call.request.keys;
            if !self.enforces(Check::ReplyComes, !self.is_undisturbed_for(keys, REPLY_DELAY_MAX_US)) {
                continue;
            }
            let until = call.sent_us.max(self.disturbed_until_us(keys)) + call.request.wait_us + REPLY_DELAY_MAX_US;
            if call.pending_until_us(self.now_us) > until {
                self.fail(format!(
                    "client {} has no answer about {:?}",
                    call.request.client_id,
                    format_keys(&call.request.keys)
                ));
            }
        }
    }

    /// Recomputes which calls are in a wait-for cycle.
    pub(super) fn update_cycles(&mut self) {
        if !self.has_distinct_owners() || self.plan.has_async_calls {
            return self.update_shared_owner_cycles();
        }
        let mut needs = WaitForGraph::new();
        let mut waits_for = WaitForGraph::new();
        for call in self.calls.values() {
            let client_id = call.request.client_id;
            let is_blocking = |key: &&Key| {
                let hold = self.locks.get(*key).and_then(|lock| lock.hold.as_ref());
                hold.is_some_and(|hold| hold.hold_id.owner() != call.request.owner)
            };
            let keys: Vec<&Key> = call.request.keys.iter().filter(is_blocking).collect();
            let holders = || keys.iter().filter_map(|key| self.holder(key, false));
            // A call needs all its keys but waits for one at a time. The wait-for edge is certain only if a single key is blocked.
            needs.entry(client_id).or_default().extend(keys.iter().filter_map(|key| self.holder(key, true)));
            // A `SET NX` may wait for itself on a key that its client still has as a `LOCK.*` lock, after a release that has failed.
            let has_own_hold = |key: &Key| {
                let hold = self.locks.get(key).and_then(|lock| lock.hold.as_ref());
                hold.is_some_and(
                    |hold| matches!(&hold.hold_id, HoldId::Fenced(owner, _) if *owner == call.request.owner),
                )
            };
            if call.request.value.is_some() && call.request.keys.iter().any(has_own_hold) {
                needs.entry(client_id).or_default().extend([client_id]);
            }
            if keys.len() == 1 {
                waits_for.entry(client_id).or_default().extend(holders());
            }
        }
        for call in self.calls.values_mut() {
            let client_id = call.request.client_id;
            if reaches_itself(&waits_for, client_id) {
                call.in_cycle_since_us.get_or_insert(self.now_us);
            } else {
                call.in_cycle_since_us = None;
            }
            let was_in_cycle = std::mem::replace(&mut call.is_in_cycle, reaches_itself(&needs, client_id));
            if was_in_cycle || call.is_in_cycle {
                call.last_in_cycle_us = Some(self.now_us);
            }
        }
    }

    /// Recomputes cycles when an owner can have several calls. It waits for whatever any of them waits for.
    fn update_shared_owner_cycles(&mut self) {
        let waiter = |(id, call): (&u64, &Call)| {
            let request = &call.request;
            let is_set_nx = request.value.is_some();
            let holds = request.keys.iter().filter_map(|key| Some((key, self.locks.get(key)?.hold.as_ref()?)));
            let is_blocking = |(_, hold): &(&Key, &Hold)| {
                is_set_nx || matches!(hold.hold_id, HoldId::SetNx(_)) || hold.hold_id.owner() != request.owner
            };
            // A `SET NX` value belongs to its connection, but only if a rule treated it as a lock.
            let is_known = |(key, hold): (&Key, &Hold)| {
                let is_lock = || {
                    client_of_owner(hold.hold_id.owner()).is_some_and(|client_id| self.plan.is_lock_key(key, client_id))
                };
                (!matches!(hold.hold_id, HoldId::SetNx(_)) || is_lock()).then(|| hold.clone())
            };
            let is_unread = |other: &&Call| other.request.client_id == request.client_id && other.request.is_async;
            let unread = self.calls.values().filter(is_unread).filter(|_| !request.is_async);
            let is_granted = |other: &Call| {
                let hold = self.locks.get(&other.request.keys[0])?.hold.as_ref()?;
                other.matches_hold(&hold.hold_id).then(|| hold.hold_id.clone())
            };
            Waiter {
                call: *id,
                is_certain: !matches!(call.attention, Attention::Away { .. }),
                unread_grants: unread.filter_map(is_granted).collect(),
                owner: (!is_set_nx).then(|| request.owner.clone()),
                connection: self.connections.get(&request.client_id).copied().filter(|_| !request.is_async),
                blocking_holds: holds.filter(is_blocking).map(is_known).collect(),
            }
        };
        let waiters: Vec<Waiter> = self.calls.iter().map(waiter).collect();
        for waiter in &waiters {
            let Some(call) = self.calls.get_mut(&waiter.call) else { continue };
            if waiter.is_in_cycle(&waiters, true) {
                call.in_cycle_since_us.get_or_insert(self.now_us);
            } else {
                call.in_cycle_since_us = None;
            }
            let was_in_cycle = std::mem::replace(&mut call.is_in_cycle, waiter.is_in_cycle(&waiters, false));
            if was_in_cycle || call.is_in_cycle {
                call.last_in_cycle_us = Some(self.now_us);
            }
        }
    }

    /// The client that could release the key's current hold, if known. `include_uncertain` also returns a possible holder: a poller's value
    /// names the connection of its first attempt, but a later connection may have got the lock.
    fn holder(&self, key: &[u8], include_uncertain: bool) -> Option<ClientId> {
        let hold = self.locks.get(key)?.hold.as_ref().filter(|hold| !hold.is_claim && !hold.is_provisional)?;
        let client_id = client_of_owner(hold.hold_id.owner())?;
        let is_set_nx = |call: &Call| call.request.client_id == client_id && call.request.value.is_some();
        if let HoldId::SetNx(value) = &hold.hold_id {
            // A `SET NX` value belongs to its connection, but only if a rule treated it as a lock, and only a `SET NX` blocks its release.
            if !self.plan.is_lock_key(key, client_id) || !self.calls.values().any(is_set_nx) {
                return None;
            }
            let connection = value.split(|byte| *byte == b'.').nth(1).and_then(|text| std::str::from_utf8(text).ok());
            let connection: u64 = connection?.parse().ok()?;
            let may_be_another = include_uncertain
                && self.plan.has_tickets
                && hold.reported_on.is_none_or(|reported_on| self.connections.get(&client_id) == Some(&reported_on));
            self.connections.get(&client_id).filter(|known| **known == connection || may_be_another)?;
        } else if !include_uncertain {
            // A waiting `SET NX` is identified only by its connection, so it is not linked to a hold that was granted on another
            // connection. Nor is it linked to a hold that was reported on several connections, because each of their nodes knows that hold.
            let is_known = !hold.is_shared
                && hold.reported_on.is_some()
                && hold.reported_on.as_ref() == self.connections.get(&client_id);
            if self.calls.values().any(is_set_nx) && !is_known {
                return None;
            }
        }
        Some(client_id)
    }
}

/// A pending call in a run where an owner can have several.
struct Waiter {
    call: u64,
    /// `None` for a SET NX.
    owner: Option<Vec<u8>>,
    /// The connection that the call blocks.
    connection: Option<u64>,
    /// The holds that may have been granted to `ASYNC` calls of that connection.
    unread_grants: Vec<HoldId>,
    /// `false` if the call may have ended without its client knowing.
    is_certain: bool,
    /// The holds that block the call. An entry is `None` if no known client could release it.
    blocking_holds: Vec<Option<Hold>>,
}

impl Waiter {
    /// Whether this waiter's client could release `hold`. With `for_certain`, only if Lockgate is certain to know that too.
    fn could_release(&self, hold: &Hold, for_certain: bool) -> bool {
        let is_own_connection = |connection: Option<u64>| connection.is_some() && connection == self.connection;
        match &hold.hold_id {
            HoldId::Claimed(_) => false,
            HoldId::SetNx(_) if self.owner.is_some() => false,
            HoldId::SetNx(value) => {
                let connection =
                    value.split(|byte| *byte == b'.').nth(1).and_then(|text| std::str::from_utf8(text).ok());
                // A poller keeps its value when it reconnects.
                is_own_connection(connection.and_then(|text| text.parse().ok()))
                    || (!for_certain && is_own_connection(hold.reported_on))
            }
            HoldId::Fenced(owner, _) => {
                let is_certain = self.owner.is_none() && !hold.is_shared;
                self.owner.as_ref() == Some(owner)
                    || (is_own_connection(hold.reported_on) && (is_certain || !for_certain))
                    || (!for_certain && self.connection.is_some_and(|own| hold.earlier_connections.contains(&own)))
                    || (!for_certain && self.unread_grants.contains(&hold.hold_id))
            }
        }
    }

    fn is_in_cycle(&self, all: &[Waiter], for_certain: bool) -> bool {
        let mut seen = BTreeSet::new();
        let mut todo = vec![self];
        while let Some(next) = todo.pop() {
            // The wait-for edge is certain only if a single key is blocked.
            if for_certain && (next.blocking_holds.len() > 1 || !next.is_certain) {
                continue;
            }
            for other in all
                .iter()
                .filter(|other| next.blocking_holds.iter().flatten().any(|hold| other.could_release(hold, for_certain)))
            {
                if other.call == self.call {
                    return true;
                }
                if seen.insert(other.call) {
                    todo.push(other);
                }
            }
        }
        false
    }
}

/// Maps each client to the clients that it waits for.
type WaitForGraph = BTreeMap<ClientId, BTreeSet<ClientId>>;

fn reaches_itself(waits: &WaitForGraph, client_id: ClientId) -> bool {
    let mut seen = BTreeSet::new();
    let mut todo = vec![client_id];
    while let Some(next) = todo.pop() {
        for other in waits.get(&next).into_iter().flatten() {
            if *other == client_id {
                return true;
            }
            if seen.insert(*other) {
                todo.push(*other);
            }
        }
    }
    false
}
