//! The calls and holds of a run, as its clients know them.

use std::rc::Rc;

use super::{KEY_COUNT, key_name};
use crate::check_counts::CheckCounts;
use crate::limits::Limit;
use crate::process::World;
use crate::process::checker::{Checker, RunId};
use lockgate_core::mode::LockMode;

/// Without faults or latency, all nodes learn within this time that a waiter has joined or left.
const PROPAGATION_US: u64 = 700_000;
/// The one-way trips that a call needs to reach its queue, and a change to reach every node.
const PROPAGATION_TRIPS: u64 = 14;

/// The checks that can be excused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Check {
    /// Counted for each pair of leases that overlap: together they fit the lock.
    Capacity,
    /// Counted for each new hold: its fence is above all that were returned before its call.
    FenceGrows,
    /// Counted for each repeat of a call: it returns the same fence.
    FenceKept,
    /// Counted for each command on a lease that has not ended: it finds the hold.
    LeaseSurvives,
    /// Counted for each new hold: it has passed no waiter that it keeps out.
    GrantOrder,
    /// Counted periodically for each lock with waiters: it does not have room for all of them for long.
    RoomIsUsed,
    /// Counted periodically for each call in a cycle: the cycle does not last.
    DeadlockIsFound,
    /// Counted for each `DEADLOCK` reply: its call was in a cycle.
    DeadlockIsReal,
    /// Counted for each polled grant with a `ttl`: the upstream has at least that much left of its lease.
    TtlIsLeft,
    /// Counted for each refused, failed or abandoned call: it leaves no hold.
    NoOrphan,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Granted(u64),
    /// Nil or `DEADLOCK`.
    Refused,
    /// An error, such as an unavailable upstream.
    Failed,
    /// The client closed its connection instead of polling.
    Abandoned,
    /// The connection was closed.
    Unknown,
}

/// A `LOCK.ACQUIRE` of an owner that does not hold the lock.
#[derive(Debug, Clone)]
pub struct Call {
    pub key: usize,
    pub owner: String,
    pub mode: LockMode,
    pub level: u8,
    pub wait_ms: u64,
    pub run: RunId,
    pub sent_us: u64,
    pub end: Option<(u64, Outcome)>,
    /// The end of the call, or its deadline if its client may have learned of the end only later.
    pub left_queue_by_us: u64,
    /// The call may wait, and no fault can have kept it from its queue.
    pub is_surely_queued: bool,
    pub was_in_cycle: bool,
    pub in_cycle_since_us: Option<u64>,
    pub is_orphan_checked: bool,
    /// Until then, the call may have an outcome that its client has not polled.
    pub unpolled_until_us: u64,
    /// When a poll last showed that it had no outcome.
    pub polled_us: u64,
}

impl Call {
    pub fn new(
        (key, owner): (usize, &str),
        mode: LockMode,
        level: u8,
        wait_ms: u64,
        (run, sent_us): (RunId, u64),
    ) -> Self {
        let (end, is_surely_queued, was_in_cycle, in_cycle_since_us, is_orphan_checked) = Default::default();
        let owner = owner.to_owned();
        Call {
            key,
            owner,
            mode,
            level,
            wait_ms,
            run,
            sent_us,
            end,
            left_queue_by_us: u64::MAX,
            is_surely_queued,
            was_in_cycle,
            in_cycle_since_us,
            is_orphan_checked,
            unpolled_until_us: 0,
            polled_us: sent_us,
        }
    }

    /// Whether the client would know by `now_us` if the call had ended.
    pub fn is_attended(&self, now_us: u64) -> bool {
        self.unpolled_until_us < now_us
    }
}

/// The latest lease that a node has acknowledged for a hold.
#[derive(Debug, Clone, Copy)]
pub struct Lease {
    pub run: RunId,
    /// When its command was sent.
    pub sent_us: u64,
    /// The hold lasts at least until then.
    pub until_us: u64,
}

#[derive(Debug, Clone)]
pub struct Hold {
    pub key: usize,
    pub owner: String,
    pub mode: LockMode,
    pub fence: u64,
    /// Since when its owner had asked for it.
    pub asked_us: u64,
    pub reported_us: u64,
    pub lease: Lease,
    /// The hold lasts at most until then.
    pub ends_by_us: u64,
    /// If it is `EPHEMERAL`, the run of its connection's node.
    pub bound_to: Option<RunId>,
    /// When a downgrade was sent that has not returned the hold's fence.
    pub downgrade_sent_us: Option<u64>,
}

pub struct History {
    pub world: Rc<World>,
    pub calls: Vec<Call>,
    pub holds: Vec<Hold>,
    /// For each lock, since when it has had room for every waiter without granting one.
    pub unused_since_us: [Option<u64>; KEY_COUNT],
    pub counts: CheckCounts<Check>,
    /// The grants that no fault can have affected, as indexes into `calls`.
    pub orderly_grants: Vec<usize>,
}

/// Whether two requests can never hold one lock together.
pub fn excludes(one: LockMode, other: LockMode) -> bool {
    one.is_exclusive() || !other.fits_beside(one.limit(), one.permits())
}

impl History {
    pub fn new(world: Rc<World>) -> Self {
        let (calls, holds, unused_since_us, counts, orderly_grants) = Default::default();
        History { world, calls, holds, unused_since_us, counts, orderly_grants }
    }

    pub fn now_us(&self) -> u64 {
        self.world.net.unix_us()
    }

    pub fn propagation_us(&self) -> u64 {
        PROPAGATION_US + PROPAGATION_TRIPS * self.world.plan.max_latency_ms * 1000
    }

    pub fn checker<T>(&self, read: impl FnOnce(&Checker) -> T) -> T {
        self.world.checker(|checker| read(checker))
    }

    pub fn had_fault_since(&self, since_us: u64) -> bool {
        self.checker(|checker| checker.had_fault_since(since_us))
    }

    /// Whether a fault can be holding up the calls on the lock.
    pub fn is_disturbed(&self, key: usize) -> bool {
        self.checker(|checker| !checker.is_undisturbed_for(&[key_name(key).into()], 0))
    }

    pub fn record_use(&self, call: &Call) {
        self.world.checker(|checker| checker.on_key_used(call.run, key_name(call.key).as_bytes()));
    }

    /// Counts one occasion for `check`, and returns whether it must be enforced.
    pub fn enforces(&mut self, check: Check, is_excused: bool) -> bool {
        self.current_counts().record(check, is_excused)
    }

    /// Like `enforces`, for a check of exclusion, fences or leases.
    pub fn enforces_guarantee(&mut self, check: Check, limit: Option<Limit>) -> bool {
        self.current_counts().record_guarantee(check, limit)
    }

    fn current_counts(&mut self) -> &mut CheckCounts<Check> {
        if self.checker(|checker| checker.counts.faults > 0) {
            self.counts.record_fault();
        }
        &mut self.counts
    }

    pub fn fail(&self, message: String) -> ! {
        panic!("seed {}: at {}: {message}", self.world.seed, self.now_us() % 1_000_000_000)
    }

    /// The calls that are unanswered and may wait.
    pub fn waiting_calls(&self) -> impl Iterator<Item = (usize, &Call)> {
        self.calls.iter().enumerate().filter(|(_, call)| call.end.is_none() && call.wait_ms > 0)
    }

    /// Records a call that is about to be sent, and returns its index.
    pub fn begin_call(&mut self, call: Call) -> usize {
        self.record_use(&call);
        self.calls.push(call);
        self.mark_possible_cycles();
        self.calls.len() - 1
    }

    pub fn end_call(&mut self, index: usize, outcome: Outcome) {
        let Call { sent_us, wait_ms, polled_us, .. } = self.calls[index];
        self.calls[index].left_queue_by_us = match outcome {
            _ if self.calls[index].is_attended(self.now_us()) => self.now_us(),
            Outcome::Granted(_) => self.now_us(),
            // It may have been granted unseen, and its lease may have ended since.
            Outcome::Abandoned | Outcome::Unknown => polled_us,
            // It has left its queue at its deadline, however late its client polls.
            Outcome::Refused | Outcome::Failed => self.now_us().min(sent_us + wait_ms * 1000),
        };
        self.calls[index].end = Some((self.now_us(), outcome));
        self.calls[index].is_surely_queued = wait_ms > 0 && !self.had_fault_since(sent_us);
        if matches!(outcome, Outcome::Granted(_)) {
            self.unused_since_us[self.calls[index].key] = None;
            if self.enforces(Check::GrantOrder, self.had_fault_since(sent_us)) {
                self.orderly_grants.push(index);
            }
        }
    }
}
