//! A seeded simulation of one lock on several nodes, against a model of the upstream. It covers delays, lost replies, expiry, late,
//! duplicated or lost notifications, direct changes to the key, node crashes and restarts, failovers, slot moves, and clients that wait,
//! retry, release or disconnect.
//!
//! Each run checks that no hold is granted twice, no waiter stays blocked on a free key, no waiter is overtaken, and no undelivered grant
//! or registration is left behind.
//!
//! A failure prints its seed. `LOCKGATE_SEED=n cargo test -p lockgate-sim wait_queue::` replays it with a trace; `LOCKGATE_SEEDS=n`
//! runs more seeds.

mod checks;
mod clients;
mod excuses;
mod faults;
mod slot_moves;
pub(crate) mod upstream;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, HashSet};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use self::checks::Check;
use self::excuses::{HoldHistory, NodeExcuses};
use self::upstream::{GrantRecord, Holder, Key, ModelReply, Script, Upstream};
use crate::check_counts::CheckCounts;
use crate::env::env_number;
use crate::injected::injected_bug;
use lockgate_core::domain::{CallId, MonotonicTime, OwnerId, PriorityLevel, SetNxExpiry};
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
use lockgate_core::locks::*;

const OWNER_COUNT: u64 = 5;
const START_TIME: MonotonicTime = MonotonicTime(1_000_000);
/// Clients stop acting at this time. One run in sixteen uses the longer limit below.
const CLIENTS_STOP_AT: MonotonicTime = MonotonicTime(20_000_000);
const CLIENTS_STOP_AT_LONG: MonotonicTime = MonotonicTime(60_000_000);
/// Maximum clock skew between nodes, and between two runs of the same node.
const SKEW_MAX_US: u64 = 60_000_000;
const CLAIM_MS: u64 = 1000;
const POLL_INTERVAL_MS: u64 = 1000;
const RETRY_BASE_MS: u64 = 50;
const RETRY_MAX_MS: u64 = 2000;
/// How long a node's registration may lag behind its queue: two of the longest round trips.
const REGISTRATION_LAG_US: u64 = 320_000;
const MIN_DATA_LOSS_GAP_MS: u64 = 3000;
/// How long after a data loss every node has received a heartbeat from every other node.
const HEARTBEAT_SYNC_MS: u64 = 2000;
const NODE_TIMEOUT_US: u64 = 3_000_000;

/// The kind of fault that a run enables in addition to those chosen by its seed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RunKind {
    Any,
    Failovers,
    SlotMoves,
}

#[derive(Debug)]
enum SimEvent {
    /// A script reaches the master that it was sent to. `floor` is its fence floor and fence offset.
    ScriptArrives {
        node: usize,
        run_id: u32,
        script: Script,
        delivery: Delivery,
        purpose: ScriptPurpose,
        sent_at: MonotonicTime,
        floor: (u64, u64),
        master: u32,
    },
    ReplyArrives {
        node: usize,
        run_id: u32,
        reply: ModelReply,
        sent: SentScript,
        purpose: ScriptPurpose,
    },
    /// The watch link's read reaches the upstream.
    WatchRead {
        node: usize,
        run_id: u32,
    },
    /// The result of the watch link's read reaches the node, unless the link has been replaced since `read_at`.
    WatchReply {
        node: usize,
        run_id: u32,
        read_at: MonotonicTime,
        observed_lock: Option<ObservedLock>,
        registered: RegisteredWaiter,
    },
    /// An invalidation of the key reaches the node.
    Invalidated {
        node: usize,
        run_id: u32,
    },
    /// The watch link has reconnected.
    WatchReconnects {
        node: usize,
        run_id: u32,
    },
    Retry(u64),
    Timeout(u64),
    ClientAction,
    ClientRelease {
        owner: u64,
        node: usize,
        hold: u64,
    },
    /// The connection of an ephemeral lock closes.
    ConnectionClose {
        node: usize,
        run_id: u32,
        call: u64,
        hold: u64,
        value: Arc<[u8]>,
        lease_ms: u64,
    },
    /// Another node reports that this owner has released the key.
    RemoteRelease {
        node: usize,
        run_id: u32,
        owner: u64,
        at_us: u64,
    },
    /// Another node reports that it has written this claim.
    ClaimAnnounced {
        node: usize,
        run_id: u32,
        call: CallId,
        value: Arc<[u8]>,
    },
    FlushAll,
    /// The last key of the slot has arrived on its new master.
    SlotMoveDone,
    /// A node that is shutting down exits.
    NodeExit {
        node: usize,
        run_id: u32,
    },
    /// A `SET NX` client deletes the key if it still holds it.
    ClientDelete {
        hold: u64,
    },
    Tick {
        node: usize,
        run_id: u32,
    },
    NodeRestart {
        node: usize,
    },
    /// The leader has detected a dead node, and removes the registration that the node had made before it died.
    DeadNodeCleanup {
        node: usize,
        last_call: u64,
    },
}

/// Identifies what a script was sent for, so that its reply can be routed.
#[derive(Debug, Clone, Copy)]
enum ScriptPurpose {
    Attempt(CallId),
    HandOver,
    /// A release by this owner; `None` for FORCE.
    Release(Option<u64>),
}

/// What the network does to a script.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Delivery {
    Delivered,
    /// The script runs, and its reply is lost.
    ReplyLost,
    /// The script is lost before it runs, which the sender cannot distinguish from a lost reply.
    RequestLost,
    /// The link is down, so the script is never sent.
    NeverSent,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum ClientState {
    Waiting,
    Done,
}

struct Node {
    queue: WaitQueue,
    /// How far the node's monotonic clock is ahead of simulation time, in µs, not counting drift.
    skew_us: u64,
    /// Incremented on every restart.
    run_id: u32,
    is_up: bool,
    /// The node is shutting down and accepts no new waiters.
    is_shutting_down: bool,
    has_watch: bool,
    is_watch_read_pending: bool,
    is_tracking: bool,
    /// This and the next four fields model the store's fence state.
    floor: u64,
    fence_offset_us: u64,
    max_fence: u64,
    must_reconnect: bool,
    has_new_history: bool,
    /// The delivery time of the last watch link message. Later messages are never delivered before it, which keeps them in order.
    last_watch_delivery: MonotonicTime,
    /// The scheduled ticks. Duplicates are dropped, because each tick schedules the next and their number would never shrink.
    ticks: BTreeSet<MonotonicTime>,
    excuses: NodeExcuses,
}

/// The checker's record of a waiting call, with the worst rank that the call can have. It may have inherited a better position.
#[derive(Debug)]
struct WaiterRecord {
    position: QueuePosition,
    level: PriorityLevel,
    /// From when every script must respect this rank; `None` while the call's own attempt has no refusal.
    known_at: Option<MonotonicTime>,
}

impl WaiterRecord {
    fn rank(&self, settings: &QueueSettings) -> WaiterRank {
        WaiterRank::new(self.level, self.position, settings.promote_after_us)
    }
}

#[derive(Clone)]
struct Client {
    node: usize,
    owner: u64,
    state: ClientState,
    value_spec: ValueSpec,
    level: PriorityLevel,
    /// The client polls with a ticket, and is the same actor as all pollers that write the same value.
    is_poller: bool,
    /// The number of acquire scripts sent.
    attempts: u32,
}

impl Client {
    fn is_same_actor(&self, other: &Client) -> bool {
        self.owner == other.owner || (self.is_poller && other.is_poller)
    }
}

struct Simulation {
    seed: u64,
    rng: fastrand::Rng,
    now: MonotonicTime,
    schedule: BinaryHeap<Reverse<(MonotonicTime, u64)>>,
    scheduled_events: HashMap<u64, SimEvent>,
    last_event_id: u64,
    nodes: Vec<Node>,
    settings: QueueSettings,
    upstream: Upstream,
    last_call: u64,
    calls: BTreeMap<u64, Client>,
    /// Maps each fence to its hold.
    hold_by_fence: HashMap<u64, u64>,
    /// Maps each hold to the owner that it was reported to.
    reported_holds: HashMap<u64, u64>,
    /// For each hold, the last call that it was reported to, and whether that call's connection has closed, which ends the hold.
    last_reported_call: HashMap<u64, (u64, bool)>,
    /// The values of ephemeral grants whose connection has closed.
    closed_values: HashSet<Arc<[u8]>>,
    clients_stop_at: MonotonicTime,
    /// Since when the key has been free while a call is waiting.
    idle_since: Option<MonotonicTime>,
    has_link_faults: bool,
    has_crashes: bool,
    has_failovers: bool,
    kind: RunKind,
    /// How many times the slot has moved.
    move_count: u64,
    move_bug: Option<slot_moves::MoveBug>,
    /// When the current slot move ends.
    move_ends_at: MonotonicTime,
    /// The time of the last data loss.
    last_data_loss: MonotonicTime,
    /// The number of the current master. `replica` is a recent snapshot of its state.
    master: u32,
    replica: Option<(Option<Key>, BTreeMap<usize, upstream::Entry>, u64)>,
    /// Every call has its own owner, so its rank depends only on its level and arrival.
    has_unique_owners: bool,
    /// The calls that the upstream has refused and that are still waiting.
    waiting: BTreeMap<u64, WaiterRecord>,
    hold_histories: HashMap<u64, HoldHistory>,
    /// The registrations that a failover has restored, until their node next checks the key.
    restored_registrations: BTreeMap<usize, CallId>,
    check_counts: CheckCounts<Check>,
    is_tracing: bool,
    changes: u64,
    /// The number of scripts that were sent only to check the key.
    key_check_count: u64,
}

pub(crate) fn owner_id(owner: u64) -> OwnerId {
    OwnerId::new(format!("o{owner}").as_bytes()).unwrap()
}

pub(crate) fn owner_number(owner: &OwnerId) -> u64 {
    std::str::from_utf8(&owner.as_bytes()[1..]).unwrap().parse().unwrap()
}

impl Simulation {
    fn new(seed: u64, kind: RunKind, is_tracing: bool) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let settings = QueueSettings {
            promote_after_us: if rng.bool() { 0 } else { 50_000 },
            max_waiters: rng.usize(2..8),
            position_reservation_ms: 5000,
            poll_interval_ms: if injected_bug("poll-too-rarely") { 3 * POLL_INTERVAL_MS } else { POLL_INTERVAL_MS },
            retry_base_ms: RETRY_BASE_MS,
            retry_max_ms: RETRY_MAX_MS,
            claim_ms: CLAIM_MS,
            queue_key_ttl_ms: 60_000,
        };
        let has_link_faults = rng.u8(..3) == 0;
        let has_unique_owners = rng.u8(..2) == 0;
        let has_crashes = rng.u8(..3) == 0;
        let has_failovers = rng.u8(..4) == 0 || kind == RunKind::Failovers;
        let clients_stop_at = if rng.u8(..16) == 0 { CLIENTS_STOP_AT_LONG } else { CLIENTS_STOP_AT };
        let nodes = (0..rng.usize(1..4)).map(|_| Node::new(settings, 0, START_TIME, rng.u64(..SKEW_MAX_US))).collect();
        Simulation {
            seed,
            rng,
            now: START_TIME,
            schedule: BinaryHeap::new(),
            scheduled_events: HashMap::new(),
            last_event_id: 0,
            nodes,
            settings,
            upstream: Upstream::default(),
            last_call: 0,
            calls: BTreeMap::new(),
            hold_by_fence: HashMap::new(),
            reported_holds: HashMap::new(),
            last_reported_call: HashMap::new(),
            closed_values: HashSet::new(),
            clients_stop_at,
            idle_since: None,
            has_link_faults,
            has_crashes,
            has_failovers,
            kind,
            move_count: 0,
            move_bug: None,
            move_ends_at: MonotonicTime(0),
            last_data_loss: MonotonicTime(0),
            master: 0,
            replica: None,
            has_unique_owners,
            waiting: BTreeMap::new(),
            hold_histories: HashMap::new(),
            restored_registrations: BTreeMap::new(),
            check_counts: CheckCounts::default(),
            is_tracing,
            changes: 0,
            key_check_count: 0,
        }
    }

    fn trace(&mut self, text: impl FnOnce() -> String) {
        if self.is_tracing {
            eprintln!("{:>10} {}", self.now.0, text());
        }
    }

    fn schedule_at(&mut self, at: MonotonicTime, event: SimEvent) {
        self.last_event_id += 1;
        self.schedule.push(Reverse((at, self.last_event_id)));
        self.scheduled_events.insert(self.last_event_id, event);
    }

    fn schedule_after(&mut self, us: u64, event: SimEvent) {
        self.schedule_at(MonotonicTime(self.now.0 + us), event);
    }

    fn run(&mut self) {
        self.schedule_after(0, SimEvent::ClientAction);
        while let Some(Reverse((at, number))) = self.schedule.pop() {
            assert!(at.0 < 600_000_000, "seed {}: the run does not terminate", self.seed);
            self.now = at;
            self.expire();
            if let Some(event) =
                self.scheduled_events.remove(&number).and_then(|event| self.postpone_during_move(event))
            {
                self.handle_event(event);
            }
            self.assert_no_waiter_on_free_key();
        }
        self.expire();
        self.assert_bounded_checks();
        self.assert_nothing_left();
    }

    fn is_current_run(&self, node: usize, run_id: u32) -> bool {
        self.nodes[node].is_up && self.nodes[node].run_id == run_id
    }

    #[expect(clippy::too_many_lines, reason = "one branch for each kind of event")]
    fn handle_event(&mut self, event: SimEvent) {
        match event {
            SimEvent::ScriptArrives { node, run_id, script, delivery, purpose, sent_at, floor, master } => {
                // A script in flight to a failed master is lost.
                // So is a script that runs after a FLUSHALL but was sent before its node learned the fence offset, because it would issue a
                // lower fence (seed 705468; docs/contributing/internals/corner-cases.md).
                let is_outdated = self.upstream.fence_counter == 0 && floor.0 < self.nodes[node].floor;
                let is_lost = (master != self.master || is_outdated) && delivery != Delivery::NeverSent;
                let delivery = if is_lost { Delivery::RequestLost } else { delivery };
                (self.upstream.floor, self.upstream.fence_offset_us) = floor;
                self.run_script(node, run_id, script, delivery, purpose);
                for granted in std::mem::take(&mut self.upstream.unchecked_grants) {
                    self.assert_grant_order(&granted, node, sent_at);
                }
            }
            SimEvent::ReplyArrives { node, run_id, reply, sent, purpose } if self.is_current_run(node, run_id) => {
                self.on_script_reply(node, reply, sent, purpose);
            }
            SimEvent::WatchRead { node, run_id } if self.is_current_run(node, run_id) && self.nodes[node].has_watch => {
                if !self.upstream.tracking_nodes.contains(&node) {
                    self.upstream.tracking_nodes.push(node);
                }
                let (observed_lock, registered) =
                    (self.upstream.observed_lock(node, self.now), self.upstream.registered(node));
                let reply = SimEvent::WatchReply { node, run_id, read_at: self.now, observed_lock, registered };
                self.send_on_watch_link(node, reply);
            }
            SimEvent::WatchReply { node, run_id, read_at, observed_lock, registered }
                if self.is_current_run(node, run_id) && read_at >= self.nodes[node].excuses.watched_since =>
            {
                self.on_watch_reply(node, observed_lock, registered);
            }
            SimEvent::Invalidated { node, run_id } if self.is_current_run(node, run_id) => {
                self.nodes[node].is_tracking = false;
                self.start_watch_read(node);
            }
            SimEvent::WatchReconnects { node, run_id }
                if self.is_current_run(node, run_id) && !self.nodes[node].has_watch =>
            {
                self.nodes[node].has_watch = true;
                self.nodes[node].excuses.watched_since = self.now;
                if std::mem::take(&mut self.nodes[node].has_new_history) {
                    self.record_master(node, true);
                }
                self.start_watch_read(node);
            }
            SimEvent::Retry(call) => self.step_if_waiting(call, Event::Retry(CallId(call))),
            SimEvent::Timeout(call) => self.step_if_waiting(call, Event::Timeout(CallId(call))),
            SimEvent::ClientAction => self.run_client_action(),
            SimEvent::ClientRelease { owner, node, hold }
                if self.nodes[node].is_up && !self.upstream.ended.contains_key(&hold) =>
            {
                self.step(node, Event::Release { owner: Some(owner_id(owner)) });
            }
            SimEvent::ConnectionClose { node, run_id, call, hold, value, lease_ms }
                if self.is_current_run(node, run_id) =>
            {
                self.close_connection(node, (call, hold), value, lease_ms);
            }
            // Without a watch link, the node does not receive the message.
            SimEvent::RemoteRelease { node, run_id, owner, at_us }
                if self.is_current_run(node, run_id) && self.nodes[node].has_watch =>
            {
                self.step(node, Event::ReleasedElsewhere { owner: owner_id(owner), at_us });
            }
            SimEvent::ClaimAnnounced { node, run_id, call, value }
                if self.is_current_run(node, run_id)
                    && self.nodes[node].has_watch
                    && !self.nodes[node].queue.is_idle() =>
            {
                self.record_fence(node, &value);
                self.step(node, Event::ClaimAnnounced { call, value });
            }
            SimEvent::FlushAll => self.flush_all(),
            SimEvent::SlotMoveDone => self.finish_slot_move(),
            SimEvent::NodeExit { node, run_id } if self.is_current_run(node, run_id) => self.crash(node),
            SimEvent::ClientDelete { hold } => {
                if let Some(key) = self.upstream.key.take_if(|key| key.hold == hold) {
                    self.end_hold(key, "deleted by its holder");
                }
            }
            SimEvent::Tick { node, run_id } if self.is_current_run(node, run_id) => {
                self.nodes[node].ticks.remove(&self.now);
                self.step(node, Event::Tick);
            }
            SimEvent::DeadNodeCleanup { node, last_call } => {
                let registered = self.upstream.registered(node);
                if registered.is_some_and(|call| call.0 <= last_call) {
                    self.upstream.queue.remove(&node);
                }
            }
            SimEvent::NodeRestart { node } => self.restart_node(node),
            _ => {}
        }
        self.send_invalidations();
    }

    fn on_watch_reply(&mut self, node: usize, observed_lock: Option<ObservedLock>, registered: RegisteredWaiter) {
        self.nodes[node].is_watch_read_pending = false;
        if let Some(observed_lock) = &observed_lock {
            self.record_fence(node, &observed_lock.value);
        }
        if self.nodes[node].has_watch {
            self.nodes[node].is_tracking = true;
            self.step(node, Event::Observed { observed_lock, registered });
        }
    }

    // ---- The upstream.

    fn expire(&mut self) {
        let Some(key) = self.upstream.expire(self.now) else { return };
        self.changes += 1;
        self.trace(|| format!("upstream: {key:?} expires"));
        self.assert_not_orphaned(&key);
        self.on_hold_ended(&key, None);
        self.send_invalidations();
    }

    fn end_hold(&mut self, key: Key, reason: &'static str) {
        self.trace(|| format!("{key:?} is {reason}"));
        self.upstream.ended.insert(key.hold, reason);
        self.on_hold_ended(&key, None);
        self.changes += 1;
    }

    /// If the key has changed, sends an invalidation to every node that is tracking it.
    fn send_invalidations(&mut self) {
        if std::mem::take(&mut self.changes) == 0 {
            return;
        }
        for node in std::mem::take(&mut self.upstream.tracking_nodes) {
            let run_id = self.nodes[node].run_id;
            self.send_on_watch_link(node, SimEvent::Invalidated { node, run_id });
            if self.has_link_faults && self.rng.u8(..4) == 0 {
                self.send_on_watch_link(node, SimEvent::Invalidated { node, run_id });
            }
        }
    }

    fn run_script(&mut self, node: usize, run_id: u32, script: Script, delivery: Delivery, purpose: ScriptPurpose) {
        let is_run = matches!(delivery, Delivery::Delivered | Delivery::ReplyLost);
        let key_before = self.is_tracing.then(|| format!("{:?}", self.upstream.key));
        let sent = match &script {
            Script::Acquire { grant_input, .. }
            | Script::HandOver { grant_input, .. }
            | Script::Release { grant_input, .. } => grant_input.to_sent_script(),
        };
        if self.has_failovers && self.rng.u8(..4) == 0 {
            // The replica catches up to the current state.
            let upstream = &self.upstream;
            self.replica = Some((upstream.key.clone(), upstream.queue.clone(), upstream.fence_counter));
        }
        if self.is_current_run(node, run_id) {
            self.record_delivery(node, purpose, delivery);
        }
        if matches!((purpose, delivery), (ScriptPurpose::HandOver, Delivery::Delivered)) {
            self.restored_registrations.remove(&node);
        }
        let before = self.upstream.key.clone();
        let entry_before = self.upstream.queue.get(&node).map(|entry| (entry.offer.call, entry.offer.rank));
        let reply = is_run.then(|| self.upstream.run(node, &script, self.now));
        self.excuse_lowered_registration(node, entry_before);
        if is_run && before != self.upstream.key {
            self.changes += 1;
            self.record_write(node, run_id, delivery);
            if delivery == Delivery::Delivered {
                self.announce_claim(node);
            }
            if let Some(before) = before {
                // The hold ended because its own connection closed, so a concurrent repeat may still be granted it.
                if self.closed_values.contains(&before.value())
                    && let Some(reason) = self.upstream.ended.get_mut(&before.hold)
                {
                    *reason = "ended with its connection";
                }
                self.assert_hold_not_stolen(&before, &script);
                if before.is_claim() || self.upstream.key.as_ref().is_none_or(|key| key.hold != before.hold) {
                    // A repeated call that takes its owner's claim does not register the node's next waiter.
                    let registering_node = (!matches!(script, Script::Acquire { .. })).then_some(node);
                    self.on_hold_ended(&before, registering_node);
                }
            }
        }
        self.trace(|| {
            format!(
                "{delivery:?} of node {node}: {script:?}\n    on {}\n    → {reply:?}",
                key_before.unwrap_or_default()
            )
        });
        if let Some(key) = self.upstream.key.as_ref().filter(|key| key.fence > 0) {
            self.hold_by_fence.insert(key.fence, key.hold);
        }
        let reply = reply.filter(|_| delivery == Delivery::Delivered).unwrap_or_else(|| match (&script, delivery) {
            (Script::Acquire { .. }, Delivery::NeverSent) => {
                ModelReply::Acquire(AttemptOutcome::NotSent("away".into()))
            }
            (Script::Acquire { .. }, _) => ModelReply::Acquire(AttemptOutcome::ReplyLost("lost".into())),
            (Script::HandOver { .. }, Delivery::NeverSent) => ModelReply::HandOver(HandOverOutcome::NotSent),
            (Script::HandOver { .. }, _) => ModelReply::HandOver(HandOverOutcome::ReplyLost),
            (Script::Release { .. }, Delivery::NeverSent) => ModelReply::Release(ReleaseScriptOutcome::Unchanged, None),
            (Script::Release { .. }, _) => ModelReply::Release(ReleaseScriptOutcome::ReplyLost, None),
        });
        let reply_delay_us = if delivery == Delivery::NeverSent { 0 } else { self.random_delay_us() };
        self.schedule_after(reply_delay_us, SimEvent::ReplyArrives { node, run_id, reply, sent, purpose });
    }

    /// Tells a node of the claim that a script of `by` has just written for it. The message can arrive long after the claim has ended.
    fn announce_claim(&mut self, by: usize) {
        let Some(key) = &self.upstream.key else { return };
        let claimant = |node| Some((node, key.call_ref(node).filter(|grantee| grantee.is_lock_claim)?.call));
        let Some((node, call)) = (0..self.nodes.len()).filter(|node| *node != by).find_map(claimant) else { return };
        let event = SimEvent::ClaimAnnounced { node, run_id: self.nodes[node].run_id, call, value: key.value() };
        let delay_us = [100, 600, 3000, 50_000][call.0 as usize % 4];
        // The other runs stand for peers of an older format, and for lost messages.
        if self.seed.is_multiple_of(3) {
            self.schedule_after(delay_us, event);
        }
    }

    // ---- The nodes.

    fn random_delay_us(&mut self) -> u64 {
        if self.rng.u8(..20) == 0 { self.rng.u64(1000..80_000) } else { self.rng.u64(50..800) }
    }

    fn send_on_watch_link(&mut self, node: usize, event: SimEvent) {
        let at = MonotonicTime(self.now.0 + self.random_delay_us()).max(self.nodes[node].last_watch_delivery);
        self.nodes[node].last_watch_delivery = at;
        self.schedule_at(at, event);
    }

    fn send(&mut self, node: usize, script: Script, purpose: ScriptPurpose) {
        let has_fault = self.has_link_faults && self.now < self.clients_stop_at && self.rng.u8(..6) == 0;
        let delivery = match self.rng.u8(..3) {
            _ if !has_fault => Delivery::Delivered,
            0 => Delivery::ReplyLost,
            1 => Delivery::RequestLost,
            _ => Delivery::NeverSent,
        };
        let delay = if delivery == Delivery::NeverSent { 0 } else { self.random_delay_us() };
        let run_id = self.nodes[node].run_id;
        if std::mem::take(&mut self.nodes[node].must_reconnect) {
            let is_new_history = std::mem::take(&mut self.nodes[node].has_new_history);
            self.record_master(node, is_new_history);
        }
        // A script that is in flight at the next data loss must come from a node that already knew the fence offset (seed 377804).
        if self.has_failovers && self.now >= self.last_data_loss.plus_ms(HEARTBEAT_SYNC_MS) {
            self.sync_fence_offsets();
        }
        let (floor, master) = ((self.nodes[node].floor, self.nodes[node].fence_offset_us), self.master);
        let event =
            SimEvent::ScriptArrives { node, run_id, script, delivery, purpose, sent_at: self.now, floor, master };
        self.schedule_after(delay, event);
    }

    fn step_if_waiting(&mut self, call: u64, event: Event) {
        let node = self.calls[&call].node;
        if self.calls[&call].state == ClientState::Waiting && self.nodes[node].is_up {
            self.step(node, event);
        }
    }

    fn step(&mut self, node: usize, event: Event) {
        let releaser = match &event {
            Event::Release { owner } => owner.as_ref().map(owner_number),
            _ => None,
        };
        self.trace(|| format!("node {node}: {event:?}"));
        let at = self.nodes[node].to_node_time(self.now);
        for action in self.nodes[node].queue.handle_event(event, at) {
            self.trace(|| format!("    {action:?}"));
            match action {
                Action::SendAttempt { call, rank_input, grant_input } => {
                    self.record_attempt(call);
                    let client = &self.calls[&call.0];
                    let request = AcquireRequest {
                        call,
                        caller: Principal::Call(call),
                        value_spec: client.value_spec.clone(),
                        priority: client.level,
                        may_wait: true,
                        ticket_ms: 0,
                        max_waiters_override: None,
                        inherited_position: None,
                        deadline: None,
                        client: None,
                    };
                    self.send(node, Script::Acquire { request, rank_input, grant_input }, ScriptPurpose::Attempt(call));
                }
                Action::RetryLater { call, after_ms } => self.schedule_after(after_ms * 1000, SimEvent::Retry(call.0)),
                Action::ResumeAttempt(call) => self.schedule_after(1, SimEvent::Retry(call.0)),
                Action::Reply { call, answer } => self.on_call_result(node, call, answer),
                Action::SendRelease(grant_input) => {
                    // The script does not offer its own owner's call.
                    self.excuse_waiters(|_, client| client.node == node && Some(client.owner) == releaser);
                    self.send(node, Script::Release { owner: releaser, grant_input }, ScriptPurpose::Release(releaser));
                }
                Action::SendHandOver { task, grant_input } => {
                    self.key_check_count += u64::from(matches!(task, HandOverTask::Check));
                    let skips_undo = injected_bug("retry-undo-as-check")
                        && matches!(task, HandOverTask::Undo(_))
                        && self.now < self.nodes[node].excuses.retries_until;
                    let task = if skips_undo { HandOverTask::Check } else { task };
                    self.send(node, Script::HandOver { task, grant_input }, ScriptPurpose::HandOver);
                }
            }
        }
        let Node { queue, run_id, .. } = &self.nodes[node];
        if queue.needs_timer()
            && let Some(at) = queue.wake_at()
        {
            // An extra tick is harmless, but a missing one is not.
            let run_id = *run_id;
            let at = self.nodes[node].to_sim_time(at).max(MonotonicTime(self.now.0 + 1));
            if self.nodes[node].ticks.insert(at) {
                self.schedule_at(at, SimEvent::Tick { node, run_id });
            }
        }
        self.start_watch_read(node);
    }

    /// If the node has waiters, makes its watch link read the key, which arms tracking for the next change.
    fn start_watch_read(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        if state.has_watch && !state.is_tracking && !state.is_watch_read_pending && state.queue.waiter_count() > 0 {
            state.is_watch_read_pending = true;
            let (delay_us, run_id) = (self.random_delay_us(), self.nodes[node].run_id);
            self.schedule_after(delay_us, SimEvent::WatchRead { node, run_id });
        }
    }

    fn on_script_reply(&mut self, node: usize, reply: ModelReply, sent: SentScript, purpose: ScriptPurpose) {
        let (ModelReply::Acquire(AttemptOutcome::HandedOver { recipient, .. })
        | ModelReply::HandOver(HandOverOutcome::HandedOver { recipient, .. })
        | ModelReply::Release(ReleaseScriptOutcome::Freed { recipient: Some(recipient), .. }, _)) = &reply
        else {
            if let ModelReply::Acquire(AttemptOutcome::Refused { observed_lock, .. })
            | ModelReply::HandOver(HandOverOutcome::Held { observed_lock, .. }) = &reply
            {
                self.record_fence(node, &observed_lock.value.clone());
            }
            return self.dispatch_reply(node, reply, sent, purpose);
        };
        match recipient {
            GrantRecipient::LocalWaiter { grant, .. } => self.record_fence(node, &grant.value.clone()),
            GrantRecipient::Claimed { value, .. } => self.record_fence(node, &value.clone()),
        }
        self.dispatch_reply(node, reply, sent, purpose);
    }

    fn dispatch_reply(&mut self, node: usize, reply: ModelReply, sent: SentScript, purpose: ScriptPurpose) {
        match (reply, purpose) {
            (ModelReply::Acquire(outcome), ScriptPurpose::Attempt(call)) => {
                if let AttemptOutcome::Refused { arrival_us, .. } | AttemptOutcome::HandedOver { arrival_us, .. } =
                    outcome
                {
                    self.record_waiter(call, arrival_us);
                }
                self.step(node, Event::AttemptReply { call, sent, outcome });
            }
            (ModelReply::HandOver(outcome), _) => self.step(node, Event::HandOverReply { sent, outcome }),
            (ModelReply::Release(outcome, at_us), ScriptPurpose::Release(owner)) => {
                let owner = owner.filter(|_| !matches!(outcome, ReleaseScriptOutcome::ReplyLost));
                if let (Some(owner), Some(at_us)) = (owner, at_us) {
                    self.broadcast_release(node, owner, at_us);
                }
                let ends_calls_of = owner.map(owner_id);
                self.step(node, Event::ReleaseReply { ends_calls_of, sent, outcome });
            }
            (reply, purpose) => unreachable!("{reply:?} to {purpose:?}"),
        }
    }
}

impl Node {
    /// Converts simulation time to the node's clock, which is ahead by `skew_us` and runs 0.1 % fast.
    fn to_node_time(&self, now: MonotonicTime) -> MonotonicTime {
        MonotonicTime(now.0 + self.skew_us + now.0 / 1000)
    }

    /// Converts the node's clock to simulation time, rounding up.
    fn to_sim_time(&self, at: MonotonicTime) -> MonotonicTime {
        MonotonicTime((at.0.saturating_sub(self.skew_us)) * 1000 / 1001 + 2)
    }

    fn new(settings: QueueSettings, run_id: u32, now: MonotonicTime, skew_us: u64) -> Self {
        let queue = WaitQueue::new(settings, MonotonicTime(now.0 + skew_us + now.0 / 1000));
        Node {
            queue,
            skew_us,
            run_id,
            is_up: true,
            is_shutting_down: false,
            has_watch: true,
            is_watch_read_pending: false,
            is_tracking: false,
            floor: now.0,
            fence_offset_us: 0,
            max_fence: 0,
            must_reconnect: false,
            has_new_history: false,
            last_watch_delivery: now,
            ticks: BTreeSet::new(),
            excuses: NodeExcuses::default(),
        }
    }
}

/// The default number of simulation runs in `cargo test`.
const SEEDS: u64 = 1500;

/// The share of its occasions on which each check must be enforced after a fault, so that the excuses cannot grow unnoticed.
const MIN_ENFORCED_PERCENT: [(Check, u64); 6] = [
    (Check::OrphanedLock, 90),
    (Check::StolenHold, 50),
    (Check::GrantOrder, 30),
    (Check::GrantOrderWithSharedOwners, 20),
    (Check::FreeKey, 90),
    (Check::LeftoverRegistration, 90),
];

#[test]
fn lock_invariants_hold_in_random_runs() {
    run_seeds(RunKind::Any, SEEDS);
}

#[test]
fn lock_invariants_hold_with_failovers() {
    run_seeds(RunKind::Failovers, SEEDS / 10);
}

#[test]
fn lock_invariants_hold_with_slot_moves() {
    run_seeds(RunKind::SlotMoves, SEEDS / 5);
}

/// Runs seeds until enough runs were of this kind. A run without the required failover or move is checked, but not counted.
fn run_seeds(kind: RunKind, default_runs: u64) {
    if let Some(seed) = env_number("LOCKGATE_SEED") {
        return Simulation::new(seed, kind, true).run();
    }
    let first = env_number("LOCKGATE_FIRST_SEED").unwrap_or(0);
    let (wanted, completed) = (env_number("LOCKGATE_SEEDS").unwrap_or(default_runs), AtomicU64::new(0));
    let (next, failed) = (AtomicU64::new(first), AtomicU64::new(u64::MAX));
    let check_counts = Mutex::new(CheckCounts::default());
    let workers = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while failed.load(Ordering::Relaxed) == u64::MAX && completed.load(Ordering::Relaxed) < wanted {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let run_once = || {
                        let mut sim = Simulation::new(seed, kind, false);
                        sim.run();
                        check_counts.lock().expect("not poisoned").merge(sim.check_counts);
                        match kind {
                            RunKind::Any => true,
                            RunKind::Failovers => sim.master > 0,
                            RunKind::SlotMoves => sim.move_count > 0,
                        }
                    };
                    match std::panic::catch_unwind(run_once) {
                        Ok(counts) => completed.fetch_add(u64::from(counts), Ordering::Relaxed),
                        Err(_) => failed.fetch_min(seed, Ordering::Relaxed),
                    };
                }
            });
        }
    });
    let check_counts = check_counts.into_inner().expect("not poisoned");
    println!("{kind:?}: {} runs of {} seeds\n{check_counts}", completed.into_inner(), next.into_inner() - first);
    let failed = failed.into_inner();
    assert!(
        failed == u64::MAX,
        "seed {failed} failed; LOCKGATE_SEED={failed} cargo test -p lockgate-sim wait_queue:: prints its trace"
    );
    if wanted >= default_runs {
        for (check, percent) in MIN_ENFORCED_PERCENT {
            check_counts.assert_enforced_after_faults(check, percent);
        }
    }
}
