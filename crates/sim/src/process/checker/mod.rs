//! The checker observes every upstream change, request and reply as it happens, and fails the run at the first violation.

mod async_calls;
mod availability;
mod calls;
mod changes;
mod counts;
mod disturbances;
mod excuses;
mod holds;
mod key_state;
mod liveness;
mod order;
mod positions;
mod replies;
mod survival;
mod waiter_updates;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use async_calls::Attention;
pub use availability::RunId;
use availability::{Availability, GRACE_US};
pub use counts::RunStats;
use disturbances::{Disturbance, Disturbances};
pub use excuses::Check;
use excuses::UnknownOutcome;
pub use holds::HoldId;
use holds::{Hold, LockRecord};
use order::Ticket;

use super::plan::Plan;
use crate::limits::Limit;

/// The index of a simulated client.
pub type ClientId = usize;

/// A key name. Runs use a single database.
pub type Key = Vec<u8>;

/// The time allowed after a fault for links to reconnect and nodes to rediscover each other. Strict checks resume afterwards.
const RECOVERY_US: u64 = 5_000_000;
/// Without faults, all nodes learn within this time that a waiter has joined, changed or left.
const PROPAGATION_US: u64 = 700_000;
/// How long a queue position can outlive its call. A node reserves it for five seconds.
const POSITION_RETENTION_US: u64 = 5_000_000 + PROPAGATION_US;
pub const POSITION_AFTER_TIMEOUT_US: u64 = 1_000_000;

/// The parameters of an acquire call.
#[derive(Debug, Clone)]
pub struct AcquireRequest {
    pub client_id: ClientId,
    pub connection_id: u64,
    pub run: RunId,
    pub keys: Vec<Key>,
    pub owner: Vec<u8>,
    /// The value of a `SET NX`; `None` for `LOCK.*`.
    pub value: Option<Vec<u8>>,
    /// The priority, from 0 to 3.
    pub level: u8,
    /// The leases that the call may get under its rules.
    pub leases: Vec<Lease>,
    /// The META argument.
    pub meta: Vec<u8>,
    pub wait_us: u64,
    /// How long a refused `SET NX` keeps its queue position.
    pub ticket_us: u64,
    /// The absolute expiry of a `SET NX` with `PXAT` or `EXAT`, in Unix ms.
    pub expires_at_ms: Option<u64>,
    /// The call blocks no connection, and its client may learn of its end long afterwards.
    pub is_async: bool,
}

/// A relative or absolute lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lease {
    /// A duration from the time of the grant.
    Ms(u64),
    /// An expiry time in Unix ms.
    UntilMs(u64),
}

impl AcquireRequest {
    /// When the wait ends for a call sent at `since_us`.
    fn deadline_us(&self, since_us: u64) -> u64 {
        (since_us + self.wait_us)
            .min(self.expires_at_ms.map_or(u64::MAX, |expires_at_ms| expires_at_ms.saturating_mul(1000)))
    }

    fn has_key(&self, key: &[u8]) -> bool {
        self.keys.iter().any(|known| known == key)
    }
}

#[derive(Debug)]
struct Call {
    request: AcquireRequest,
    sent_us: u64,
    /// The earliest arrival time that the call may have, counting a position inherited from an earlier call.
    arrival_us: u64,
    /// Its queue position may be that of another call of its owner.
    may_have_inherited: bool,
    /// It was sent during a fault or a recovery, so it may have reached its queue only after that.
    may_be_held_back: bool,
    /// The lowest and highest priority that the call may have after PROMOTE.
    level_range: (u8, u8),
    /// The time from which the call's priority is certain, and that priority.
    promoted: Option<(u64, u8)>,
    /// A CANCEL, release or newer call of the same owner may end this call early.
    may_end: bool,
    /// Another call of the same owner may be at work on one of the keys, and may write the grant that this call receives.
    has_sibling: bool,
    /// When the call was last in a wait-for cycle.
    last_in_cycle_us: Option<u64>,
    /// The call is in a cycle if every key that it needs counts as an edge.
    is_in_cycle: bool,
    /// Since when the call has been in a cycle that Lockgate is certain to see.
    in_cycle_since_us: Option<u64>,
    attention: Attention,
}

/// A call that ended without a lock.
#[derive(Debug, Clone, Copy)]
struct EndedCall {
    at_us: u64,
    arrival_us: u64,
    level: u8,
    /// The queue position stays reserved, usually because the client disconnected.
    keeps_position: bool,
    /// Until when the owner keeps the position after a nil, or 0.
    kept_after_nil_until_us: u64,
    /// When its node has noticed the end at the latest, and begun to count the reservation. `u64::MAX` until a fault is over.
    noticed_us: u64,
    /// Until when the call may still reach its queue, or 0. One without `WAIT` runs even if its client has left, as any command on Redis does.
    may_arrive_until_us: u64,
}

impl EndedCall {
    fn may_be_reserved_at(&self, at_us: u64) -> bool {
        at_us < self.noticed_us.saturating_add(POSITION_RETENTION_US)
    }
}

/// A client action that may end a hold. Every release of a reported hold must match one.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ReleaseIntent {
    key: Key,
    owner: Vec<u8>,
    id: u64,
    /// The intent lasts until its command is answered, or, counted from this time, can no longer be running.
    since_us: u64,
    /// The connection whose closing will end the hold. The intent does not age while it is open.
    connection: Option<u64>,
    /// If set, the intent applies only to the hold with this fence.
    fence: Option<u64>,
}

/// Checks the lock invariants throughout one simulation run.
pub struct Checker {
    seed: u64,
    now_us: u64,
    /// Print a trace of the run.
    is_tracing: bool,
    locks: BTreeMap<Key, LockRecord>,
    calls: BTreeMap<u64, Call>,
    release_intents: Vec<ReleaseIntent>,
    /// The `EPHEMERAL` calls of open connections, each with the run of its node.
    ephemeral_calls: Vec<(AcquireRequest, RunId)>,
    /// Release intents that have been matched to the end of a hold.
    consumed_intents: Vec<ReleaseIntent>,
    last_id: u64,
    /// The highest fence returned to any client.
    max_returned_fence: u64,
    returned_fences: BTreeSet<u64>,
    /// Every fence written upstream, whether or not it was returned to a client.
    written_fences: BTreeSet<u64>,
    last_fault_us: u64,
    /// The current fault has left a master without a roster.
    has_lost_roster: bool,
    is_fault_active: bool,
    pub availability: Availability,
    disturbances: Disturbances,
    /// What the last failover has lost, until its recovery is over.
    losses: Vec<(Key, HoldId, survival::Loss)>,
    plan: Plan,
    /// When the server was last flushed, or 0.
    pub flushed_us: u64,
    /// When the lead of fences over the clock was last forgotten, or 0.
    pub fence_lead_lost_us: u64,
    /// The highest value that the fence counter has had.
    max_counter: u64,
    /// The sum of the forward jumps of each node's clock, in µs.
    clock_jumps_us: BTreeMap<usize, u64>,
    /// Every CANCEL and PROMOTE of the run.
    waiter_updates: Vec<waiter_updates::WaiterUpdate>,
    unknown_outcomes: Vec<UnknownOutcome>,
    /// Recent calls that ended without a lock, by keys and owner. There can be several, because each node reserves positions separately.
    ended_calls: BTreeMap<(Vec<Key>, Vec<u8>), Vec<EndedCall>>,
    /// Pollers that were refused and have not given up, by key and value.
    tickets: BTreeMap<(Key, Vec<u8>), Ticket>,
    /// The earliest `PXAT` or `EXAT` time with which each `SET NX` value was sent, in Unix ms.
    absolute_expiries: BTreeMap<(Key, Vec<u8>), u64>,
    /// The open connection of each client.
    connections: BTreeMap<ClientId, u64>,
    /// When clients have closed or lost a connection.
    disconnects: Vec<(ClientId, u64)>,
    violation: RefCell<Option<String>>,
    pub counts: RunStats,
}

impl Checker {
    pub fn new(seed: u64, is_tracing: bool, plan: Plan) -> Self {
        Checker {
            seed,
            now_us: 0,
            is_tracing,
            locks: BTreeMap::new(),
            calls: BTreeMap::new(),
            release_intents: Vec::new(),
            ephemeral_calls: Vec::new(),
            consumed_intents: Vec::new(),
            last_id: 0,
            max_returned_fence: 0,
            returned_fences: BTreeSet::new(),
            written_fences: BTreeSet::new(),
            last_fault_us: 0,
            has_lost_roster: false,
            is_fault_active: false,
            availability: Availability::new(plan.max_latency_ms),
            disturbances: Disturbances::new(plan.max_latency_ms),
            losses: Vec::new(),
            plan,
            flushed_us: 0,
            fence_lead_lost_us: 0,
            max_counter: 0,
            clock_jumps_us: BTreeMap::new(),
            waiter_updates: Vec::new(),
            unknown_outcomes: Vec::new(),
            ended_calls: BTreeMap::new(),
            tickets: BTreeMap::new(),
            absolute_expiries: BTreeMap::new(),
            connections: BTreeMap::new(),
            disconnects: Vec::new(),
            violation: RefCell::default(),
            counts: RunStats::default(),
        }
    }

    /// Sets the time and runs the liveness checks.
    pub fn check_liveness(&mut self, now_us: u64) {
        self.now_us = now_us;
        self.expire_excuses();
        for Call { request, .. } in self.calls.values() {
            request.keys.iter().for_each(|key| self.disturbances.on_key_used(request.run, key, now_us));
        }
        self.check_no_waiter_on_free_key();
        self.check_no_lasting_deadlock();
        self.check_no_orphaned_holds();
        self.check_no_overdue_replies();
        if self.is_fault_free_for(0) {
            self.check_recovered();
        }
    }

    /// Advances the checker's time, which never goes backwards.
    pub fn advance_to(&mut self, now_us: u64) {
        self.now_us = self.now_us.max(now_us);
    }

    /// Prints a line if tracing is enabled.
    pub fn trace(&self, text: impl FnOnce() -> String) {
        if self.is_tracing {
            eprintln!("{:>10} {}", self.now_us % 1_000_000_000, text());
        }
    }

    pub(super) fn fail(&self, message: String) -> ! {
        let mut violation = self.violation.borrow_mut();
        violation.get_or_insert_with(|| format!("seed {}: at {}: {message}", self.seed, self.now_us % 1_000_000_000));
        drop(violation);
        // Unwind the current task. `World::advance` reports the stored violation.
        std::panic::resume_unwind(Box::new("checker violation"));
    }

    /// Whether each client has its own owner name, which makes the wait-for graph unambiguous.
    fn has_distinct_owners(&self) -> bool {
        self.plan.shared_owner_count == 0
    }

    /// The first violation, if any.
    pub fn violation(&self) -> Option<String> {
        self.violation.borrow().clone()
    }

    /// Records the start or end of a fault in the network, a node or the server.
    pub fn set_fault_active(&mut self, is_fault_active: bool, message: &str) {
        self.trace(|| format!("---- {message}"));
        self.counts.faults += u64::from(is_fault_active);
        self.counts.checks.get_mut().record_fault();
        self.is_fault_active = is_fault_active;
        // A node that is interrupted in a recovery begins its wait for a dead one again.
        if is_fault_active && self.plan.recovers && self.availability.is_recovering() {
            self.disturbances.on_data_loss();
        }
        if !is_fault_active {
            for ended in self.ended_calls.values_mut().flatten() {
                ended.noticed_us = ended.noticed_us.min(self.now_us);
            }
            // On a promoted master, a new node's wait begins only when the node reaches it.
            if std::mem::take(&mut self.has_lost_roster) && self.availability.has_new_node() {
                self.last_fault_us = self.now_us + GRACE_US;
            }
        }
        self.last_fault_us = self.last_fault_us.max(self.now_us);
        if !is_fault_active {
            self.disturbances.limit_recovery(self.last_fault_us + RECOVERY_US);
        }
    }

    /// Records that a new master has no roster. A new node waits there for `grace` before it starts to wait for a dead one.
    pub fn on_master_without_roster(&mut self) {
        self.has_lost_roster = true;
        self.last_fault_us = self.now_us + GRACE_US;
    }

    pub fn on_node_started(&mut self, node_index: usize) {
        self.availability.on_started(node_index, self.now_us);
        self.disturbances.add(Disturbance::Start(self.availability.run_of(node_index)), self.now_us, self.now_us);
    }

    pub fn on_node_stopped(&mut self, node_index: usize, is_orderly: bool) {
        self.availability.on_stopped(node_index, is_orderly, self.now_us);
        self.disturbances.add(Disturbance::Stop(self.availability.run_of(node_index)), self.now_us, self.now_us);
        if is_orderly {
            self.on_connections_closing(self.availability.run_of(node_index));
        }
    }

    /// Records that a node, or every node, cannot reach the master from now on for `duration_ms`.
    pub fn on_outage(&mut self, node_index: Option<usize>, duration_ms: u64) {
        let end_us = self.now_us + duration_ms * 1000;
        self.availability.on_outage(node_index, self.now_us, end_us);
        let run = node_index.and_then(|node_index| self.availability.latest_run(node_index));
        self.disturbances.add(Disturbance::Outage(run), self.now_us, end_us);
    }

    /// Records that another server starts to take over. `awaits_earlier_nodes` says that a new node waits there for all others.
    pub fn on_failover_begun(&mut self, awaits_earlier_nodes: bool) {
        self.availability.on_failover_begun(awaits_earlier_nodes, self.now_us);
        self.disturbances.on_data_loss();
    }

    /// Records that the first round on the latest master is complete.
    pub fn on_recovered(&mut self) {
        self.trace(|| "---- the round is complete".into());
        self.availability.on_recovered(self.now_us);
        // A flush has no round whose end could be seen.
        if self.flushed_us == 0 || self.now_us > self.flushed_us + RECOVERY_US {
            self.disturbances.on_recovered(self.now_us);
        }
    }

    /// Records that a client has a call on `key` at the node.
    pub fn on_key_used(&mut self, run: RunId, key: &[u8]) {
        self.disturbances.on_key_used(run, key, self.now_us);
    }

    /// Whether no fault can have held up the calls on `keys` in the last `us`.
    pub fn is_undisturbed_for(&self, keys: &[Key], us: u64) -> bool {
        self.now_us >= self.disturbed_until_us(keys).saturating_add(us)
    }

    /// No fault excuses anything beyond `RECOVERY_US` after the last one.
    fn disturbed_until_us(&self, keys: &[Key]) -> u64 {
        let limit_us = if self.is_fault_active { u64::MAX } else { self.last_fault_us + RECOVERY_US };
        self.disturbances.until_us(keys).min(limit_us)
    }

    pub fn on_clock_step(&mut self, node_index: usize, step_us: i64) {
        *self.clock_jumps_us.entry(node_index).or_default() += u64::try_from(step_us).unwrap_or(0);
    }

    /// Lowers the required fence to the server's `counter` or the current time, unless a node remembers how far a failover moved fences
    /// ahead of the clock (docs/contributing/internals/corner-cases.md).
    pub fn lower_fence_floor(&mut self, counter: Option<u64>) {
        if !self.availability.is_fence_lead_known(self.now_us) {
            self.forget_fence_lead(counter);
        }
    }

    /// Like `lower_fence_floor`, when a node that may not know that lead meets a master. Without recovery, it may grant before it has heard a peer.
    pub fn lower_fence_floor_for_uninformed_node(&mut self, counter: Option<u64>) {
        match !self.plan.recovers && counter.is_none_or(|counter| counter < self.max_counter) {
            true => self.forget_fence_lead(counter),
            false => self.lower_fence_floor(counter),
        }
    }

    fn forget_fence_lead(&mut self, counter: Option<u64>) {
        if !self.plan.recovers || counter.is_none_or(|counter| counter < self.max_returned_fence) {
            self.max_returned_fence = self.max_returned_fence.min(self.now_us.max(counter.unwrap_or(0)));
            self.returned_fences.retain(|fence| *fence <= self.max_returned_fence);
            self.fence_lead_lost_us = self.now_us;
            self.enforces_guarantee(Check::LatestFence, Some(Limit::FenceCounterLost));
        }
    }

    /// Whether the hold's fence was ahead of the clock when that lead was forgotten (`Limit::FenceCounterLost`).
    fn is_fence_forgotten(&self, hold: &Hold) -> bool {
        hold.first_written_us < self.fence_lead_lost_us
            && matches!(hold.hold_id, HoldId::Fenced(_, fence) if fence > self.fence_lead_lost_us)
    }

    pub(super) fn is_fault_free_for(&self, us: u64) -> bool {
        !self.is_fault_active && self.now_us >= self.last_fault_us + RECOVERY_US + us
    }

    /// Whether a pipeline sent at `sent_us` must have taken effect in order. A retry after a lost link runs behind the commands that
    /// followed it.
    pub fn keeps_pipeline_order(&self, sent_us: u64) -> bool {
        self.enforces(Check::PipelineOrder, self.had_fault_since(sent_us))
    }

    /// Why a lease that `run` wrote at `since_us` or later may be lost by now.
    pub fn lease_limit(&self, run: RunId, since_us: u64) -> Option<Limit> {
        if self.flushed_us >= since_us {
            Some(Limit::Flushed)
        } else if !self.availability.had_failover_since(since_us) {
            None
        } else if self.plan.recovers {
            self.availability.lease_limit(run, since_us, self.now_us)
        } else {
            Some(Limit::RecoveryOff)
        }
    }

    /// Why a hold that was granted at `since_us` may get a new fence when its owner repeats the call.
    pub fn new_fence_limit(&self, since_us: u64) -> Option<Limit> {
        let nodes = &self.availability;
        let is_excused = match self.plan.recovers {
            true if !nodes.had_failover_since(since_us) => false,
            true => {
                nodes.may_have_missed_a_node(since_us, self.now_us)
                    || nodes.has_missed_a_crashed_node(since_us, self.now_us)
            }
            // The nodes find out about a failover one by one.
            false => nodes.has_failovers() && self.had_fault_since(since_us),
        };
        let after_stop = || nodes.may_list_a_stopped_node(since_us, self.now_us).then_some(Limit::NewFenceAfterStop);
        is_excused.then_some(Limit::NewFence).or_else(|| self.late_node_limit(since_us)).or_else(after_stop)
    }

    fn late_node_limit(&self, since_us: u64) -> Option<Limit> {
        (self.plan.recovers && self.availability.may_have_recovered_late(since_us, self.now_us))
            .then_some(Limit::NewFenceAfterReturn)
    }

    /// Why a hold that was granted at `since_us` and has ended may be granted to its owner again, with its fence.
    pub fn old_fence_limit(&self, since_us: u64) -> Option<Limit> {
        let nodes = &self.availability;
        let may_be_back = !self.plan.recovers || nodes.may_have_missed_a_node(since_us, self.now_us);
        (nodes.had_failover_since(since_us) && may_be_back).then_some(Limit::OldFence)
    }

    /// Checks that no call is unanswered at the end of the run.
    pub fn check_no_pending_calls(&self) {
        if let Some((call, open)) = self.calls.first_key_value() {
            self.fail(format!("call {call} of client {} has no answer", open.request.client_id));
        }
    }
}

/// The client that uses this owner name, in runs where each client has its own.
fn client_of_owner(owner: &[u8]) -> Option<ClientId> {
    std::str::from_utf8(owner.strip_prefix(b"p")?).ok()?.parse().ok()
}

fn format_keys(keys: &[Key]) -> Vec<String> {
    keys.iter().map(|key| key.escape_ascii().to_string()).collect()
}
