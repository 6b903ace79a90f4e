//! Checks the grant order, allowing for priorities, arrival times, PROMOTE, `promote_after` and poll tickets.

use super::holds::{Hold, HoldId, KeyVersion, LockRecord};
use super::{AcquireRequest, Call, Check, Checker, EndedCall, PROPAGATION_US, RECOVERY_US};
use crate::process::START_TIME_US;

/// How long order checks are suspended after a forced release. It may remove a claim, whose waiter is unregistered until its node notices.
const FORCED_RELEASE_GRACE_US: u64 = 1_500_000;
/// A ticket that expires within this time may already have expired by the node's clock.
const TICKET_MARGIN_US: u64 = 20_000;

/// A poller that was refused and has not given up.
#[derive(Debug, Clone, Copy)]
pub struct Ticket {
    connection: u64,
    level: u8,
    ticket_us: u64,
    /// The time of the first attempt, which is the earliest possible queue position.
    earliest_us: u64,
    /// The time from which the poller certainly has a queue position.
    certain_us: u64,
    /// The earliest possible start of the ticket: when the last attempt was sent, plus its wait.
    sent_us: u64,
    /// The latest possible start of the ticket: when the last refusal arrived.
    pub(super) refused_us: u64,
}

/// A bound on a waiter's rank. An overtaken waiter is given its lowest priority and latest arrival, and the overtaking one its highest and
/// earliest.
#[derive(Debug, Clone, Copy)]
pub(super) struct RankBound {
    pub(super) level: u8,
    pub(super) arrival_us: u64,
}

impl Checker {
    /// Whether `one` certainly ranks ahead of `other`, which must be a best-case bound.
    pub(super) fn ranks_ahead(&self, one: RankBound, other: RankBound) -> bool {
        let came_first = |ahead_us: i64| (one.arrival_us + PROPAGATION_US) as i64 - ahead_us < other.arrival_us as i64;
        let levels = i64::from(one.level) - i64::from(other.level);
        match self.plan.promote_after_ms {
            0 => levels > 0 || (levels == 0 && came_first(0)),
            // Each priority level counts as arriving `promote_after` earlier.
            ms => came_first(levels * ms as i64 * 1000),
        }
    }

    /// Updates the poller's ticket after a refused call.
    pub(super) fn update_ticket(&mut self, call: &Call, refusal: &str) {
        let AcquireRequest { value: Some(value), ticket_us, connection_id: connection, level, .. } = &call.request
        else {
            return;
        };
        let ticket_key = (call.request.keys[0].clone(), value.clone());
        if *ticket_us == 0 || refusal != "nil" {
            self.tickets.remove(&ticket_key);
            return;
        }
        let before = self.tickets.get(&ticket_key).copied();
        // A ticket carries over only on the same connection, and therefore the same node.
        let continues = |ticket: &Ticket| {
            ticket.connection == *connection && call.sent_us + TICKET_MARGIN_US < ticket.sent_us + ticket.ticket_us
        };
        // With a full queue, the poller gets nil and no ticket. A poller whose absolute expiry has passed when its claim arrives gives up
        // both the claim and its position.
        let is_expired = call.request.expires_at_ms.is_some_and(|expires_at_ms| self.may_have_expired(expires_at_ms));
        let waited_until_us = call.sent_us + call.request.wait_us;
        // A wait that ended early may have been cancelled, which leaves no ticket.
        let may_be_cancelled = call.request.wait_us > 0 && (self.now_us < waited_until_us || call.may_end);
        let has_none =
            is_expired || may_be_cancelled || self.may_be_full(&ticket_key.0, call.request.client_id, call.sent_us);
        let ticket = Ticket {
            connection: *connection,
            level: *level,
            ticket_us: *ticket_us,
            earliest_us: before.map_or(call.sent_us, |before| before.earliest_us),
            certain_us: match has_none {
                true => u64::MAX,
                false => before.filter(continues).map_or(self.now_us, |before| before.certain_us.min(self.now_us)),
            },
            sent_us: waited_until_us,
            refused_us: self.now_us,
        };
        self.tickets.insert(ticket_key, ticket);
    }

    /// Removes the ticket of a poller that got the lock or gave up.
    pub(super) fn remove_ticket(&mut self, request: &AcquireRequest) {
        if let Some(value) = &request.value {
            self.tickets.remove(&(request.keys[0].clone(), value.clone()));
        }
    }

    /// Checks that a new holder did not overtake a known waiter.
    pub(super) fn check_grant_order(&self, key: &[u8], hold_id: &HoldId, lock: &LockRecord) {
        let was_forced = lock.forced_us.is_some_and(|at| self.now_us < at + FORCED_RELEASE_GRACE_US);
        // A `SET NX` on a key without a rule is passed through and ignores the queue.
        let is_passthrough = !self.is_intercepted(key, hold_id);
        // If an owner's lease expired before all nodes knew of the grant, a poll sent earlier may grant it the lock again.
        let was_recent_holder = lock.past_holds.last().is_some_and(|past| {
            past.hold_id.owner() == hold_id.owner() && past.started_us + PROPAGATION_US > self.now_us
        });
        // The owner of a hold that a failover may have brought back gets a new fence when it asks again.
        let is_repeat = lock.past_holds.last().is_some_and(|past| {
            past.predates_failover
                && past.hold_id.owner() == hold_id.owner()
                && lock.history.iter().nth_back(1).is_some_and(|before| before.is_hold(&past.hold_id))
        });
        let is_excused = !self.is_fault_free_for(PROPAGATION_US)
            || was_forced
            || is_passthrough
            || was_recent_holder
            || is_repeat
            || self.is_starting(self.now_us);
        let next = if is_excused { None } else { self.best_rank(key, hold_id) };
        self.enforces(Check::GrantOrder, next.is_none());
        let Some(next) = next else { return };
        for call in self.calls.values() {
            if self.is_certainly_waiting(call, key, self.now_us, lock) && self.ranks_ahead(self.worst_rank(call), next)
            {
                let one = &call.request;
                let since = call.sent_us % 1_000_000_000;
                if !call.matches_hold(hold_id) {
                    let client_id = one.client_id;
                    let level = one.level;
                    let key = key.escape_ascii();
                    self.fail(format!(
                        "{hold_id} begins to hold {key}, before client {client_id} who waits for it since {since} at level {level}"
                    ));
                }
            }
        }
        for ((_, value), ticket) in self.tickets.iter().filter(|((of, _), _)| of == key) {
            let poller = HoldId::SetNx(value.clone());
            let is_valid = ticket.certain_us.saturating_add(PROPAGATION_US) < self.now_us
                && self.now_us + TICKET_MARGIN_US < ticket.sent_us + ticket.ticket_us
                && poller != *hold_id;
            let rank = RankBound { level: ticket.level, arrival_us: ticket.certain_us };
            if is_valid && self.ranks_ahead(rank, next) && !lock.past_holds.iter().any(|past| past.hold_id == poller) {
                let key = key.escape_ascii();
                let since = ticket.certain_us % 1_000_000_000;
                self.fail(format!("{hold_id} begins to hold {key}, before {poller} who polls for it since {since}"));
            }
        }
    }

    /// Calls wait for their node's first round before they queue, and the nodes do not complete that at the same moment.
    fn is_starting(&self, at_us: u64) -> bool {
        at_us < self.started_by_us()
    }

    fn started_by_us(&self) -> u64 {
        START_TIME_US + self.command_time_max_us()
    }

    /// The worst rank that the call may have.
    pub(super) fn worst_rank(&self, call: &Call) -> RankBound {
        let held_back_until_us =
            if call.may_be_held_back { self.last_fault_us + RECOVERY_US } else { self.started_by_us() };
        RankBound { level: call.level_range_at(self.now_us).0, arrival_us: call.sent_us.max(held_back_until_us) }
    }

    /// The best rank that the new holder may have had; `None` if it is unknown.
    fn best_rank(&self, key: &[u8], hold_id: &HoldId) -> Option<RankBound> {
        let calls: Vec<&Call> =
            self.calls.values().filter(|call| call.request.has_key(key) && call.matches_hold(hold_id)).collect();
        if calls.is_empty() || calls.iter().any(|call| call.request.keys.len() > 1) {
            return None;
        }
        // A grant made for an older call of the owner just as it timed out goes to the newer call.
        let is_set_nx = matches!(hold_id, HoldId::SetNx(_));
        let is_recent = |older: &EndedCall| !is_set_nx && self.now_us < older.at_us + 2 * PROPAGATION_US;
        let ended = self.recently_ended_calls(key, self.now_us);
        let older =
            ended.filter(|(owner, older)| *owner == hold_id.owner() && is_recent(older)).map(|(_, older)| older);
        let of_older = older.map(|older| RankBound { level: older.level, arrival_us: older.arrival_us });
        let of_call =
            |call: &&Call| RankBound { level: call.level_range_at(self.now_us).1, arrival_us: call.arrival_us };
        let polled = match hold_id {
            HoldId::SetNx(value) => self.tickets.get(&(key.to_vec(), value.clone())),
            _ => None,
        };
        let of_ticket = polled.map(|ticket| RankBound { level: ticket.level, arrival_us: ticket.earliest_us });
        let all = calls.iter().map(of_call).chain(of_older).chain(of_ticket);
        all.reduce(|one, other| RankBound {
            level: one.level.max(other.level),
            arrival_us: one.arrival_us.min(other.arrival_us),
        })
    }

    /// Whether all nodes knew by `at_us` that the call waits for only this key, and the call is certain to keep waiting.
    pub(super) fn is_certainly_waiting(&self, call: &Call, key: &[u8], at_us: u64, lock: &LockRecord) -> bool {
        let request = &call.request;
        // The call may have been granted, or have repeated, a lease that expired before its client read that.
        let was_granted = |past: &Hold| {
            let is_repeat = |version: &KeyVersion| version.since_us >= call.sent_us && version.is_hold(&past.hold_id);
            past.hold_id.owner() == request.owner
                && (past.started_us >= call.sent_us || lock.history_since(call.sent_us).iter().any(is_repeat))
        };
        request.keys == [key]
            && request.wait_us > 0
            && call.sent_us + PROPAGATION_US < at_us
            && !self.is_starting(at_us)
            && request.deadline_us(call.sent_us) > self.now_us + PROPAGATION_US
            && request.expires_at_ms.is_none_or(|expires_at_ms| !self.may_have_expired(expires_at_ms))
            && !call.may_end
            && !self.may_have_failed_unread(call, lock)
            && !lock.past_holds.iter().any(was_granted)
    }
}

impl Call {
    /// The lowest and highest priority that the call may have at `now_us`.
    pub(super) fn level_range_at(&self, now_us: u64) -> (u8, u8) {
        match self.promoted {
            Some((since_us, level)) if since_us <= now_us => (level, level),
            _ => self.level_range,
        }
    }

    /// Whether the hold belongs to this call or to another call of its owner.
    pub(super) fn matches_hold(&self, hold_id: &HoldId) -> bool {
        match (hold_id, &self.request.value) {
            (HoldId::Fenced(owner, _), None) => *owner == self.request.owner,
            (HoldId::SetNx(value), Some(known)) => value == known,
            _ => false,
        }
    }
}
