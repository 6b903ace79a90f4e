//! A seeded simulation of one lock on several nodes, against a model of the upstream. It covers delays, lost replies, expiry, late,
//! duplicated or lost notifications, direct changes to the key, node crashes and restarts, failovers, slot moves, and clients that wait,
//! retry, release or disconnect.
//!
//! Each run checks that no hold is granted twice, no waiter stays blocked on a free key, no waiter is overtaken, and no undelivered grant
//! or registration is left behind.
//!
//! A failure prints its seed. `LOCKGATE_SEED=n cargo test --lib simulation` replays it with a trace; `LOCKGATE_SEEDS=n` runs more seeds.

mod clients;
mod disasters;
mod moves;
pub(crate) mod upstream;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use self::upstream::{Answered, Given, Holder, Key, Script, Upstream};
use super::rank::{Place, Rank};
use super::*;
use crate::domain::{CallId, Level, Moment, OwnerId, PlainLease};

const OWNERS: u64 = 5;
const BEGINS: Moment = Moment(1_000_000);
/// Clients stop acting at this time. One run in sixteen uses the longer limit below.
const ACT_UNTIL: Moment = Moment(20_000_000);
const ACT_LONG_UNTIL: Moment = Moment(60_000_000);
/// Maximum clock skew between nodes, and between two runs of the same node.
const SKEW_MAX_US: u64 = 60_000_000;
const CLAIM_MS: u64 = 1000;
/// How long a node's registration may lag behind its queue: two of the longest round trips.
const SETTLES_US: u64 = 320_000;
const DISASTERS_APART_MS: u64 = 3000;
/// How long after a data loss every node has received a heartbeat from every other node.
const HEARD_AFTER_MS: u64 = 2000;
const NODE_TIMEOUT_US: u64 = 3_000_000;

/// The kind of fault that a run enables in addition to those chosen by its seed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LifeKind {
    Any,
    Failovers,
    Moves,
}

#[derive(Debug)]
enum Due {
    /// A script reaches the master that it was sent to. `floor` is its fence floor and fence offset.
    Runs {
        node: usize,
        life: u32,
        script: Script,
        fate: Fate,
        tag: Tag,
        floor: (u64, u64),
        master: u32,
    },
    Returns {
        node: usize,
        life: u32,
        reply: Answered,
        sent: Sent,
        tag: Tag,
    },
    /// The watch link's read reaches the upstream.
    Looks {
        node: usize,
        life: u32,
    },
    /// The result of the watch link's read reaches the node.
    Observes {
        node: usize,
        life: u32,
        seen: Option<Seen>,
        registered: Registered,
    },
    /// An invalidation of the key reaches the node.
    Invalidated {
        node: usize,
        life: u32,
    },
    /// The watch link has reconnected.
    WatchReturns {
        node: usize,
        life: u32,
    },
    TriesAgain(u64),
    TimesOut(u64),
    Acts,
    Releases {
        owner: u64,
        node: usize,
        hold: u64,
    },
    /// The connection of an ephemeral lock closes.
    Closes {
        node: usize,
        life: u32,
        call: u64,
        hold: u64,
        value: Arc<[u8]>,
        lease_ms: u64,
    },
    /// Another node reports that this owner has released the key.
    HearsOfRelease {
        node: usize,
        life: u32,
        owner: u64,
        at_us: u64,
    },
    Flushes,
    /// The last key of the slot has arrived on its new master.
    SlotHasMoved,
    /// A node that is shutting down exits.
    Dies {
        node: usize,
        life: u32,
    },
    /// A `SET NX` client deletes the key if it still holds it.
    Deletes {
        hold: u64,
    },
    Ticks {
        node: usize,
        life: u32,
    },
    Restarts {
        node: usize,
    },
    /// The leader has detected a dead node, and removes the registration that the node had made before it died.
    Cleans {
        node: usize,
        last_call: u64,
    },
}

/// Identifies what a script was sent for, so that its reply can be routed.
#[derive(Debug, Clone, Copy)]
enum Tag {
    Try(CallId),
    HandOver,
    /// A release by this owner; `None` for FORCE.
    Release(Option<u64>),
}

/// What the network does to a script.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Fate {
    Arrives,
    /// The script runs, and its reply is lost.
    LosesReply,
    /// The script is lost before it runs, which the sender cannot distinguish from a lost reply.
    LosesScript,
    /// The link is down, so the script is never sent.
    NeverSent,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Told {
    Waiting,
    Over,
}

struct Node {
    line: Line,
    /// How far the node's monotonic clock is ahead of simulation time, in µs, not counting drift.
    skew_us: u64,
    /// Incremented on every restart.
    life: u32,
    is_up: bool,
    /// The node is shutting down and accepts no new waiters.
    is_leaving: bool,
    has_watch: bool,
    is_looking: bool,
    is_armed: bool,
    /// This and the next four fields model the store's fence state.
    floor: u64,
    ahead: u64,
    fence_max: u64,
    must_dial: bool,
    has_other_history: bool,
    /// The delivery time of the last watch link message. Later messages are never delivered before it, which keeps them in order.
    watch_at: Moment,
    /// The scheduled ticks. Duplicates are dropped, because each tick schedules the next and their number would never shrink.
    ticks: BTreeSet<Moment>,
}

/// The checker's record of a waiting call.
#[derive(Debug)]
struct Waits {
    place: Place,
    level: Level,
    /// Since when the call's node has had it queued at this level.
    known: Option<Moment>,
}

impl Waits {
    fn rank(&self, rules: &LineRules) -> Rank {
        Rank::new(self.level, self.place, rules.promote_after_us)
    }
}

struct Client {
    node: usize,
    owner: u64,
    told: Told,
    form: Form,
    level: Level,
    /// The client polls with a ticket, and is the same actor as all pollers that write the same value.
    is_poller: bool,
}

struct World {
    seed: u64,
    dice: fastrand::Rng,
    now: Moment,
    due: BinaryHeap<Reverse<(Moment, u64)>>,
    todo: HashMap<u64, Due>,
    last_due: u64,
    nodes: Vec<Node>,
    rules: LineRules,
    upstream: Upstream,
    last_call: u64,
    calls: BTreeMap<u64, Client>,
    /// Maps each fence to its hold.
    holds: HashMap<u64, u64>,
    /// Maps each hold to the owner that it was reported to.
    told: HashMap<u64, u64>,
    /// For each hold, the last call that it was reported to, and whether that call's connection has closed, which ends the hold.
    told_last: HashMap<u64, (u64, bool)>,
    /// The values of ephemeral grants whose connection has closed.
    closed: HashSet<Arc<[u8]>>,
    acts_until: Moment,
    /// Since when the key has been free while a call is waiting.
    idle_since: Option<Moment>,
    faults: bool,
    crashes: bool,
    failovers: bool,
    kind: LifeKind,
    /// How many times the slot has moved.
    moves: u64,
    move_bug: Option<moves::MoveBug>,
    /// When the current slot move ends.
    moves_until: Moment,
    /// The time of the last data loss.
    disaster: Moment,
    /// The number of the current master. `replica` is a recent snapshot of its state.
    master: u32,
    replica: Option<(Option<Key>, BTreeMap<usize, upstream::Entry>, u64)>,
    /// Every call has its own owner, so its rank depends only on its level and arrival.
    is_orderly: bool,
    /// The calls that the upstream has refused and that are still waiting.
    waiting: HashMap<u64, Waits>,
    is_told: bool,
    changes: u64,
    /// The number of scripts that were sent only to check the key.
    looks: u64,
}

pub(crate) fn owner_id(owner: u64) -> OwnerId {
    OwnerId::new(format!("o{owner}").as_bytes()).unwrap()
}

pub(crate) fn owner_number(owner: &OwnerId) -> u64 {
    std::str::from_utf8(&owner.as_bytes()[1..]).unwrap().parse().unwrap()
}

impl World {
    fn new(seed: u64, kind: LifeKind, is_told: bool) -> Self {
        let mut dice = fastrand::Rng::with_seed(seed);
        let rules = LineRules {
            promote_after_us: if dice.bool() { 0 } else { 50_000 },
            waiting_max: dice.usize(2..8),
            place_kept_ms: 5000,
            look_every_ms: 1000,
            retry_base_ms: 50,
            retry_max_ms: 2000,
            claim_ms: CLAIM_MS,
            queue_kept_ms: 60_000,
        };
        let faults = dice.u8(..3) == 0;
        let is_orderly = dice.u8(..2) == 0;
        let crashes = dice.u8(..3) == 0;
        let failovers = dice.u8(..4) == 0 || kind == LifeKind::Failovers;
        let acts_until = if dice.u8(..16) == 0 { ACT_LONG_UNTIL } else { ACT_UNTIL };
        let nodes = (0..dice.usize(1..4)).map(|_| Node::new(rules, 0, BEGINS, dice.u64(..SKEW_MAX_US))).collect();
        World {
            seed,
            dice,
            now: BEGINS,
            due: BinaryHeap::new(),
            todo: HashMap::new(),
            last_due: 0,
            nodes,
            rules,
            upstream: Upstream::default(),
            last_call: 0,
            calls: BTreeMap::new(),
            holds: HashMap::new(),
            told: HashMap::new(),
            told_last: HashMap::new(),
            closed: HashSet::new(),
            acts_until,
            idle_since: None,
            faults,
            crashes,
            failovers,
            kind,
            moves: 0,
            move_bug: None,
            moves_until: Moment(0),
            disaster: Moment(0),
            master: 0,
            replica: None,
            is_orderly,
            waiting: HashMap::new(),
            is_told,
            changes: 0,
            looks: 0,
        }
    }

    fn say(&mut self, text: impl FnOnce() -> String) {
        if self.is_told {
            eprintln!("{:>10} {}", self.now.0, text());
        }
    }

    fn at(&mut self, at: Moment, due: Due) {
        self.last_due += 1;
        self.due.push(Reverse((at, self.last_due)));
        self.todo.insert(self.last_due, due);
    }

    fn after(&mut self, us: u64, due: Due) {
        self.at(Moment(self.now.0 + us), due);
    }

    fn run(&mut self) {
        self.after(0, Due::Acts);
        while let Some(Reverse((at, number))) = self.due.pop() {
            assert!(at.0 < 600_000_000, "seed {}: the run does not terminate", self.seed);
            self.now = at;
            self.expire();
            if let Some(due) = self.todo.remove(&number).and_then(|due| self.unless_held(due)) {
                self.happens(due);
            }
            self.nobody_sleeps_before_a_free_key();
        }
        self.expire();
        self.nobody_looks_without_end();
        for (call, client) in &self.calls {
            assert_ne!(client.told, Told::Waiting, "seed {}: call {call} has no answer", self.seed);
        }
        for (number, node) in self.nodes.iter().enumerate() {
            let (seed, line) = (self.seed, &node.line);
            assert!(!node.is_up || line.is_idle(), "seed {seed}: node {number} has a queue that is not idle: {line:?}");
        }
        let living = |node: &usize| self.nodes[*node].is_up;
        let left: Vec<_> = self.upstream.queue.keys().filter(|node| living(node)).collect();
        // A failover can restore an old registration. It expires with the queue key, or costs one claim.
        let is_excused = self.failovers;
        assert!(
            is_excused || left.is_empty(),
            "seed {}: nodes {left:?} stay registered: {:?}",
            self.seed,
            self.upstream.queue
        );
    }

    /// Checks that nodes do not busy-loop: the number of key checks is bounded by the calls, the key changes and the elapsed time.
    fn nobody_looks_without_end(&self) {
        let seconds = self.now.since_us(BEGINS) / 1_000_000 + 1;
        let most = 20 * (self.last_call + self.upstream.holds + 10) + 4 * seconds * self.nodes.len() as u64;
        assert!(self.looks <= most, "seed {}: {} checks exceed the limit of {most}", self.seed, self.looks);
    }

    fn is_of(&self, node: usize, life: u32) -> bool {
        self.nodes[node].is_up && self.nodes[node].life == life
    }

    fn happens(&mut self, due: Due) {
        match due {
            Due::Runs { node, life, script, fate, tag, floor, master } => {
                // A script in flight to a failed master is lost.
                // So is a script that runs after a FLUSHALL but was sent before its node learned the fence offset, because it would issue a
                // lower fence (seed 705468; docs/locks.md, "Corner cases").
                let is_outdated = self.upstream.counter == 0 && floor.0 < self.nodes[node].floor;
                let is_lost = (master != self.master || is_outdated) && fate != Fate::NeverSent;
                let fate = if is_lost { Fate::LosesScript } else { fate };
                (self.upstream.floor, self.upstream.ahead) = floor;
                self.runs(node, life, script, fate, tag);
            }
            Due::Returns { node, life, reply, sent, tag } if self.is_of(node, life) => {
                self.returns(node, reply, sent, tag);
            }
            Due::Looks { node, life } if self.is_of(node, life) && self.nodes[node].has_watch => {
                if !self.upstream.armed.contains(&node) {
                    self.upstream.armed.push(node);
                }
                let (seen, registered) = (self.upstream.seen(node, self.now), self.upstream.registered(node));
                self.by_watch(node, Due::Observes { node, life, seen, registered });
            }
            Due::Observes { node, life, seen, registered } if self.is_of(node, life) => {
                self.observes(node, seen, registered);
            }
            Due::Invalidated { node, life } if self.is_of(node, life) => {
                self.nodes[node].is_armed = false;
                self.watch(node);
            }
            Due::WatchReturns { node, life } if self.is_of(node, life) => {
                self.nodes[node].has_watch = true;
                if std::mem::take(&mut self.nodes[node].has_other_history) {
                    self.met_master(node, true);
                }
                self.watch(node);
            }
            Due::TriesAgain(call) => self.step_of(call, Event::TriesAgain(CallId(call))),
            Due::TimesOut(call) => self.step_of(call, Event::TimesOut(CallId(call))),
            Due::Acts => self.acts(),
            Due::Releases { owner, node, hold }
                if self.nodes[node].is_up && !self.upstream.ended.contains_key(&hold) =>
            {
                self.step(node, Event::Releases { owner: Some(owner_id(owner)) });
            }
            Due::Closes { node, life, call, hold, value, lease_ms } if self.is_of(node, life) => {
                self.closes(node, (call, hold), value, lease_ms);
            }
            // Without a watch link, the node does not receive the message.
            Due::HearsOfRelease { node, life, owner, at_us }
                if self.is_of(node, life) && self.nodes[node].has_watch =>
            {
                self.step(node, Event::ReleasedElsewhere { owner: owner_id(owner), at_us });
            }
            Due::Flushes => self.is_flushed(),
            Due::SlotHasMoved => self.slot_has_moved(),
            Due::Dies { node, life } if self.is_of(node, life) => self.crash(node),
            Due::Deletes { hold } => {
                if let Some(key) = self.upstream.key.take_if(|key| key.hold == hold) {
                    self.ends(key, "deleted by its holder");
                }
            }
            Due::Ticks { node, life } if self.is_of(node, life) => {
                self.nodes[node].ticks.remove(&self.now);
                self.step(node, Event::Tick);
            }
            Due::Cleans { node, last_call } => {
                let registered = self.upstream.registered(node);
                if registered.is_some_and(|call| call.0 <= last_call) {
                    self.upstream.queue.remove(&node);
                }
            }
            Due::Restarts { node } => self.begins_anew(node),
            _ => {}
        }
        self.told_of_changes();
    }

    fn observes(&mut self, node: usize, seen: Option<Seen>, registered: Registered) {
        self.nodes[node].is_looking = false;
        if let Some(seen) = &seen {
            self.learns(node, &seen.value);
        }
        if self.nodes[node].has_watch {
            self.nodes[node].is_armed = true;
            self.step(node, Event::Observed { seen, registered });
        }
    }

    // ---- The upstream.

    fn expire(&mut self) {
        let Some(key) = self.upstream.expire(self.now) else { return };
        self.changes += 1;
        self.say(|| format!("upstream: {key:?} expires"));
        // An undelivered grant must not be left to expire, unless a link failed or its node died. A SET NX value is never undone.
        // One more exception: if an owner repeats an undelivered grant on another node and disconnects there too, the hold is left to
        // expire, because that node cannot know that the first node never delivered the grant.
        let has_wandered = matches!(key.holder, Holder::Lock { is_repeat: true, .. }) && self.nodes.len() > 1;
        let is_lock = matches!(key.holder, Holder::Lock { .. }) && !has_wandered;
        let is_ghost = is_lock && !self.told.contains_key(&key.hold) && !key.is_claim();
        // A grant cannot be undone while its slot is moving.
        let is_excused = self.faults || self.crashes || self.failovers || self.is_move_felt();
        assert!(!is_ghost || is_excused, "seed {}: {key:?} expired without having been delivered or undone", self.seed);
        self.told_of_changes();
    }

    fn ends(&mut self, key: Key, why: &'static str) {
        self.say(|| format!("{key:?} is {why}"));
        self.upstream.ended.insert(key.hold, why);
        self.changes += 1;
    }

    /// If the key has changed, sends an invalidation to every node that is tracking it.
    fn told_of_changes(&mut self) {
        if std::mem::take(&mut self.changes) == 0 {
            return;
        }
        for node in std::mem::take(&mut self.upstream.armed) {
            let life = self.nodes[node].life;
            self.by_watch(node, Due::Invalidated { node, life });
            if self.faults && self.dice.u8(..4) == 0 {
                self.by_watch(node, Due::Invalidated { node, life });
            }
        }
    }

    fn runs(&mut self, node: usize, life: u32, script: Script, fate: Fate, tag: Tag) {
        let is_run = matches!(fate, Fate::Arrives | Fate::LosesReply);
        let shown = self.is_told.then(|| format!("{:?}", self.upstream.key));
        let (sent, at) = match &script {
            Script::Acquire { turn, .. } | Script::HandOver { turn, .. } | Script::Release { turn, .. } => {
                (turn.sent(), turn.at)
            }
        };
        if self.failovers && self.dice.u8(..4) == 0 {
            // The replica catches up to the current state.
            let upstream = &self.upstream;
            self.replica = Some((upstream.key.clone(), upstream.queue.clone(), upstream.counter));
        }
        let before = self.upstream.key.clone();
        let reply = is_run.then(|| self.upstream.run(node, &script, self.now));
        if is_run && before != self.upstream.key {
            self.changes += 1;
            if let Some(before) = before {
                // The hold ended because its own connection closed, so a concurrent repeat may still be granted it.
                if self.closed.contains(&before.value())
                    && let Some(why) = self.upstream.ended.get_mut(&before.hold)
                {
                    *why = "ended with its connection";
                }
                self.nothing_is_taken_from_its_holder(&before, &script);
            }
        }
        self.say(|| {
            format!("{fate:?} of node {node}: {script:?}\n    on {}\n    → {reply:?}", shown.unwrap_or_default())
        });
        if let Some(Answered::Acquire(Tried::Refused { arrival_us, .. } | Tried::HandedOver { arrival_us, .. })) =
            &reply
            && let Script::Acquire { asked, standing, .. } = &script
            && standing.waits
        {
            let place =
                Place { arrival_us: standing.arrival_us.unwrap_or(*arrival_us), first_call: standing.first_call };
            let client = &self.calls[&asked.call.0];
            if client.told == Told::Waiting && !client.is_poller {
                self.waiting.insert(asked.call.0, Waits { place, level: asked.level, known: None });
            }
        }
        if let Some(key) = self.upstream.key.as_ref().filter(|key| key.fence > 0) {
            self.holds.insert(key.fence, key.hold);
        }
        for given in std::mem::take(&mut self.upstream.given) {
            let at = self.nodes[node].world(at);
            self.nobody_is_overtaken(&given, at);
        }
        let reply = reply.filter(|_| fate == Fate::Arrives).unwrap_or_else(|| match (&script, fate) {
            (Script::Acquire { .. }, Fate::NeverSent) => Answered::Acquire(Tried::NotReached("away".into())),
            (Script::Acquire { .. }, _) => Answered::Acquire(Tried::Lost("lost".into())),
            (Script::HandOver { .. }, Fate::NeverSent) => Answered::HandOver(Handing::NotReached),
            (Script::HandOver { .. }, _) => Answered::HandOver(Handing::Lost),
            (Script::Release { .. }, Fate::NeverSent) => Answered::Release(Released::Kept, None),
            (Script::Release { .. }, _) => Answered::Release(Released::Lost, None),
        });
        let back = if fate == Fate::NeverSent { 0 } else { self.delay() };
        self.after(back, Due::Returns { node, life, reply, sent, tag });
    }

    // ---- The nodes.

    fn delay(&mut self) -> u64 {
        if self.dice.u8(..20) == 0 { self.dice.u64(1000..80_000) } else { self.dice.u64(50..800) }
    }

    fn by_watch(&mut self, node: usize, due: Due) {
        let at = Moment(self.now.0 + self.delay()).max(self.nodes[node].watch_at);
        self.nodes[node].watch_at = at;
        self.at(at, due);
    }

    fn send(&mut self, node: usize, script: Script, tag: Tag) {
        let has_fault = self.faults && self.now < self.acts_until && self.dice.u8(..6) == 0;
        let fate = match self.dice.u8(..3) {
            _ if !has_fault => Fate::Arrives,
            0 => Fate::LosesReply,
            1 => Fate::LosesScript,
            _ => Fate::NeverSent,
        };
        let delay = if fate == Fate::NeverSent { 0 } else { self.delay() };
        let life = self.nodes[node].life;
        if std::mem::take(&mut self.nodes[node].must_dial) {
            let other_history = std::mem::take(&mut self.nodes[node].has_other_history);
            self.met_master(node, other_history);
        }
        // A script that is in flight at the next data loss must come from a node that already knew the fence offset (seed 377804).
        if self.failovers && self.now >= self.disaster.plus_ms(HEARD_AFTER_MS) {
            self.all_hear_how_far_fences_are();
        }
        let (floor, master) = ((self.nodes[node].floor, self.nodes[node].ahead), self.master);
        self.after(delay, Due::Runs { node, life, script, fate, tag, floor, master });
    }

    fn step_of(&mut self, call: u64, event: Event) {
        let node = self.calls[&call].node;
        if self.calls[&call].told == Told::Waiting && self.nodes[node].is_up {
            self.step(node, event);
        }
    }

    fn step(&mut self, node: usize, event: Event) {
        let releaser = match &event {
            Event::Releases { owner } => owner.as_ref().map(owner_number),
            _ => None,
        };
        self.say(|| format!("node {node}: {event:?}"));
        let at = self.nodes[node].clock(self.now);
        for action in self.nodes[node].line.step(event, at) {
            self.say(|| format!("    {action:?}"));
            match action {
                Action::Try { call, standing, turn } => {
                    let client = &self.calls[&call.0];
                    let asked = AskedFor {
                        call,
                        actor: Actor::Call(call),
                        form: client.form.clone(),
                        level: client.level,
                        may_wait: true,
                        ticket_ms: 0,
                        queue_max: None,
                        place: None,
                        deadline: None,
                    };
                    self.send(node, Script::Acquire { asked, standing, turn }, Tag::Try(call));
                }
                Action::TryLater { call, after_ms } => self.after(after_ms * 1000, Due::TriesAgain(call.0)),
                Action::GoOn(call) => self.after(1, Due::TriesAgain(call.0)),
                Action::Answer { call, answer } => self.answered(node, call, answer),
                Action::Release(turn) => {
                    self.send(node, Script::Release { owner: releaser, turn }, Tag::Release(releaser));
                }
                Action::HandOver { task, turn } => {
                    self.looks += u64::from(matches!(task, Task::Look));
                    self.send(node, Script::HandOver { task, turn }, Tag::HandOver);
                }
            }
        }
        let Node { line, life, .. } = &self.nodes[node];
        if line.needs_timer()
            && let Some(at) = line.wake_at()
        {
            // An extra tick is harmless, but a missing one is not.
            let life = *life;
            let at = self.nodes[node].world(at).max(Moment(self.now.0 + 1));
            if self.nodes[node].ticks.insert(at) {
                self.at(at, Due::Ticks { node, life });
            }
        }
        self.watch(node);
    }

    /// If the node has waiters, makes its watch link read the key, which arms tracking for the next change.
    fn watch(&mut self, node: usize) {
        let state = &mut self.nodes[node];
        if state.has_watch && !state.is_armed && !state.is_looking && state.line.waiting() > 0 {
            state.is_looking = true;
            let (late, life) = (self.delay(), self.nodes[node].life);
            self.after(late, Due::Looks { node, life });
        }
    }

    fn returns(&mut self, node: usize, reply: Answered, sent: Sent, tag: Tag) {
        let (Answered::Acquire(Tried::HandedOver { handed, .. })
        | Answered::HandOver(Handing::To { handed, .. })
        | Answered::Release(Released::Freed { handed: Some(handed), .. }, _)) = &reply
        else {
            if let Answered::Acquire(Tried::Refused { seen, .. }) | Answered::HandOver(Handing::Held { seen, .. }) =
                &reply
            {
                self.learns(node, &seen.value.clone());
            }
            return self.returned(node, reply, sent, tag);
        };
        match handed {
            Handed::To { grant, .. } => self.learns(node, &grant.value.clone()),
            Handed::Claimed { value, .. } => self.learns(node, &value.clone()),
        }
        self.returned(node, reply, sent, tag);
    }

    fn returned(&mut self, node: usize, reply: Answered, sent: Sent, tag: Tag) {
        match (reply, tag) {
            (Answered::Acquire(outcome), Tag::Try(call)) => {
                if let Some(waits) = self.waiting.get_mut(&call.0) {
                    waits.known.get_or_insert(self.now);
                }
                self.step(node, Event::Tried { call, sent, outcome });
            }
            (Answered::HandOver(outcome), _) => self.step(node, Event::HandedOver { sent, outcome }),
            (Answered::Release(outcome, at_us), Tag::Release(owner)) => {
                let owner = owner.filter(|_| !matches!(outcome, Released::Lost));
                if let (Some(owner), Some(at_us)) = (owner, at_us) {
                    self.others_hear_of_release(node, owner, at_us);
                }
                let ends_calls_of = owner.map(owner_id);
                self.step(node, Event::Released { ends_calls_of, sent, outcome });
            }
            (reply, tag) => unreachable!("{reply:?} to {tag:?}"),
        }
    }

    // ---- Invariants.

    /// Checks that a grant, made by a script sent at `sent`, did not overtake a better-ranked waiter.
    fn nobody_is_overtaken(&mut self, given: &Given, sent: Moment) {
        self.waiting.remove(&given.call);
        // Faults can let a claim expire unconfirmed, which is the only case in which a waiter may be overtaken.
        if !self.is_orderly || self.faults || self.crashes || self.failovers {
            return;
        }
        let settles_us = self.settles_us();
        for (other, waits) in &self.waiting {
            let (rank, is_known) = (waits.rank(&self.rules), waits.known.is_some_and(|at| at.0 + settles_us < sent.0));
            let is_living = self.calls[other].told == Told::Waiting && is_known;
            assert!(!is_living || rank >= given.rank, "seed {}: {given:?} overtakes call {other} {waits:?}", self.seed);
        }
    }

    /// Checks that a script that changed the key from `before` did not undo a hold that a client still relies on.
    fn nothing_is_taken_from_its_holder(&self, before: &Key, script: &Script) {
        let is_same_hold = self.upstream.key.as_ref().is_some_and(|key| key.hold == before.hold);
        let ended = self.upstream.ended.get(&before.hold);
        let is_due = is_same_hold || ended.is_some_and(|why| *why != "undone");
        // Only an undelivered grant, or an ephemeral one whose connection has closed, may be undone.
        let was_told = self.told_last.get(&before.hold).is_some_and(|(_, is_over)| !is_over);
        let seed = self.seed;
        assert!(is_due || !was_told, "seed {seed}: {before:?} was taken from its holder by {script:?}");
    }

    fn nobody_sleeps_before_a_free_key(&mut self) {
        let waits: Vec<usize> =
            (0..self.nodes.len()).filter(|n| self.nodes[*n].is_up && self.nodes[*n].line.waiting() > 0).collect();
        let is_idle = self.upstream.key.is_none() && !waits.is_empty() && self.now >= self.moves_until;
        let since = match (is_idle, self.idle_since) {
            (false, _) => None,
            (true, since) => Some(since.unwrap_or(self.now)),
        };
        self.idle_since = since;
        let patience_ms = if self.faults || self.failovers { 8000 } else { 400 };
        if let Some(since) = since {
            let slept_us = self.now.since_us(since);
            let seed = self.seed;
            assert!(slept_us < patience_ms * 1000, "seed {seed}: {waits:?} stayed blocked on a free key for {slept_us} µs");
        }
    }
}

impl Node {
    /// Converts simulation time to the node's clock, which is ahead by `skew_us` and runs 0.1 % fast.
    fn clock(&self, now: Moment) -> Moment {
        Moment(now.0 + self.skew_us + now.0 / 1000)
    }

    /// Converts the node's clock to simulation time, rounding up.
    fn world(&self, at: Moment) -> Moment {
        Moment((at.0.saturating_sub(self.skew_us)) * 1000 / 1001 + 2)
    }

    fn new(rules: LineRules, life: u32, now: Moment, skew_us: u64) -> Self {
        let line = Line::new(rules, Moment(now.0 + skew_us + now.0 / 1000));
        Node {
            line,
            skew_us,
            life,
            is_up: true,
            is_leaving: false,
            has_watch: true,
            is_looking: false,
            is_armed: false,
            floor: now.0,
            ahead: 0,
            fence_max: 0,
            must_dial: false,
            has_other_history: false,
            watch_at: now,
            ticks: BTreeSet::new(),
        }
    }
}

/// The default number of simulation runs in `cargo test`.
const SEEDS: u64 = 1500;

#[test]
fn no_life_of_a_lock_breaks_a_promise() {
    play(LifeKind::Any, SEEDS);
}

#[test]
fn no_life_with_failovers_breaks_a_promise() {
    play(LifeKind::Failovers, SEEDS / 10);
}

#[test]
fn no_life_with_moving_slots_breaks_a_promise() {
    play(LifeKind::Moves, SEEDS / 5);
}

/// Regression test: a hold was reported to its owner through one node, and another node undid it after losing the reply to a repeat.
#[test]
fn a_hold_reported_through_another_node_is_not_taken_back() {
    World::new(8356, LifeKind::Moves, false).run();
}

/// Two forced releases handed the key to the same call, and a later call that was never answered repeated the second grant.
#[test]
fn a_second_grant_to_an_answered_call_is_given_back_after_a_repeat() {
    World::new(54_889, LifeKind::Moves, false).run();
}

/// Runs seeds until enough runs were of this kind. A run without the required failover or move is checked, but not counted.
fn play(kind: LifeKind, usual: u64) {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    if let Some(seed) = number("LOCKGATE_SEED") {
        return World::new(seed, kind, true).run();
    }
    let first = number("LOCKGATE_FIRST_SEED").unwrap_or(0);
    let (wanted, played) = (number("LOCKGATE_SEEDS").unwrap_or(usual), AtomicU64::new(0));
    let (next, failed) = (AtomicU64::new(first), AtomicU64::new(u64::MAX));
    let workers = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while failed.load(Ordering::Relaxed) == u64::MAX && played.load(Ordering::Relaxed) < wanted {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    let life = || {
                        let mut world = World::new(seed, kind, false);
                        world.run();
                        match kind {
                            LifeKind::Any => true,
                            LifeKind::Failovers => world.master > 0,
                            LifeKind::Moves => world.moves > 0,
                        }
                    };
                    match std::panic::catch_unwind(life) {
                        Ok(counts) => played.fetch_add(u64::from(counts), Ordering::Relaxed),
                        Err(_) => failed.fetch_min(seed, Ordering::Relaxed),
                    };
                }
            });
        }
    });
    println!("{kind:?}: {} runs of {} seeds", played.into_inner(), next.into_inner() - first);
    let failed = failed.into_inner();
    assert!(
        failed == u64::MAX,
        "seed {failed} failed; LOCKGATE_SEED={failed} cargo test --lib simulation prints its trace"
    );
}
