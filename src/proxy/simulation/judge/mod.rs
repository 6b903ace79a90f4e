//! The checker observes every upstream change, request and reply as it happens, and fails the run at the first violation.

mod answers;
mod asking;
mod changes;
mod counts;
mod lasting;
mod mark;
mod meddling;
mod order;
mod places;
mod stands;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

pub use counts::Counts;
use mark::Lock;
pub use mark::Mark;
use order::Ticket;

use super::plan::Plan;

/// The index of a simulated client.
pub type Person = usize;

/// A key name. Runs use a single database.
pub type Key = Vec<u8>;

/// The time allowed after a fault for links to reconnect and nodes to rediscover each other. Strict checks resume afterwards.
const CALMS_DOWN_US: u64 = 5_000_000;

/// The parameters of an acquire call.
#[derive(Debug, Clone)]
pub struct Asked {
    pub person: Person,
    pub connection: u64,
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
    pub over_ms: Option<u64>,
}

/// A relative or absolute lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lease {
    /// A duration from the time of the grant.
    Ms(u64),
    /// An expiry time in Unix ms.
    UntilMs(u64),
}

impl Asked {
    /// When the wait ends for a call sent at `since_us`.
    fn until_us(&self, since_us: u64) -> u64 {
        (since_us + self.wait_us).min(self.over_ms.map_or(u64::MAX, |over_ms| over_ms.saturating_mul(1000)))
    }

    fn is_about(&self, key: &[u8]) -> bool {
        self.keys.iter().any(|known| known == key)
    }
}

#[derive(Debug)]
struct Call {
    asked: Asked,
    since_us: u64,
    /// The earliest arrival time that the call may have, counting a position inherited from an earlier call.
    place_us: u64,
    /// The lowest and highest priority that the call may have after PROMOTE.
    levels: (u8, u8),
    /// The time from which the call's priority is certain, and that priority.
    promoted: Option<(u64, u8)>,
    /// A CANCEL, release or newer call of the same owner may end this call early.
    may_end: bool,
    /// When the call was last in a wait-for cycle.
    last_in_cycle_us: Option<u64>,
    /// The call is in a cycle if every key that it needs counts as an edge.
    is_in_cycle: bool,
    /// Since when the call has been in a cycle that Lockgate is certain to see.
    in_cycle_since_us: Option<u64>,
}

/// A call that ended without a lock.
#[derive(Debug, Clone, Copy)]
struct Ended {
    at_us: u64,
    place_us: u64,
    level: u8,
    /// The queue position stays reserved, usually because the client disconnected.
    keeps_place: bool,
}

/// A client action that may end a hold. Every release of a reported hold must match one.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Wish {
    key: Key,
    owner: Vec<u8>,
    /// The intent lasts until its command is answered, or forever if the outcome is unknown.
    by: u64,
    /// If set, the intent applies only to the hold with this fence.
    fence: Option<u64>,
    /// The intent comes from a disconnect, after which the node releases the ephemeral lock.
    is_tie: bool,
}

/// Checks the lock invariants throughout one simulation run.
pub struct Judge {
    seed: u64,
    now_us: u64,
    /// Print a trace of the run.
    tells: bool,
    locks: BTreeMap<Key, Lock>,
    calls: BTreeMap<u64, Call>,
    wishes: Vec<Wish>,
    /// Release intents that have been matched to the end of a hold.
    used: Vec<Wish>,
    last_call: u64,
    /// The highest fence returned to any client.
    fence_told: u64,
    fences: BTreeSet<u64>,
    /// Every fence written upstream, whether or not it was returned to a client.
    fences_written: BTreeSet<u64>,
    trouble_us: u64,
    is_troubled: bool,
    plan: Plan,
    /// The upstream may have lost data in this run.
    pub had_disaster: bool,
    /// The upstream's script cache was flushed while links stayed open.
    pub has_lost_scripts: bool,
    /// Every CANCEL and PROMOTE of the run.
    meddlings: Vec<meddling::Meddling>,
    /// The keys and owners with a call whose outcome is unknown.
    unknown: BTreeSet<(Key, Vec<u8>)>,
    /// Recent calls that ended without a lock, by keys and owner. There can be several, because each node reserves positions separately.
    ended: BTreeMap<(Vec<Key>, Vec<u8>), Vec<Ended>>,
    /// Pollers that were refused and have not given up, by key and value.
    tickets: BTreeMap<(Key, Vec<u8>), Ticket>,
    /// The open connection of each client.
    connections: BTreeMap<Person, u64>,
    verdict: RefCell<Option<String>>,
    pub counts: Counts,
}
impl Judge {
    pub fn new(seed: u64, tells: bool, plan: Plan) -> Self {
        Judge {
            seed,
            now_us: 0,
            tells,
            locks: BTreeMap::new(),
            calls: BTreeMap::new(),
            wishes: Vec::new(),
            used: Vec::new(),
            last_call: 0,
            fence_told: 0,
            fences: BTreeSet::new(),
            fences_written: BTreeSet::new(),
            trouble_us: 0,
            is_troubled: false,
            plan,
            had_disaster: false,
            has_lost_scripts: false,
            meddlings: Vec::new(),
            unknown: BTreeSet::new(),
            ended: BTreeMap::new(),
            tickets: BTreeMap::new(),
            connections: BTreeMap::new(),
            verdict: RefCell::default(),
            counts: Counts::default(),
        }
    }

    /// Sets the time and runs the liveness checks.
    pub fn time(&mut self, now_us: u64) {
        self.now_us = now_us;
        self.nobody_sleeps_before_a_free_key();
        self.no_cycle_lasts();
        self.nothing_is_left_with_the_gone();
        self.all_are_answered();
    }

    /// Advances the checker's time, which never goes backwards.
    pub fn now(&mut self, now_us: u64) {
        self.now_us = self.now_us.max(now_us);
    }

    /// Prints a line if tracing is enabled.
    pub fn say(&self, text: impl FnOnce() -> String) {
        if self.tells {
            eprintln!("{:>10} {}", self.now_us % 1_000_000_000, text());
        }
    }

    pub(super) fn wrong(&self, what: String) -> ! {
        let mut verdict = self.verdict.borrow_mut();
        verdict.get_or_insert_with(|| format!("seed {}: at {}: {what}", self.seed, self.now_us % 1_000_000_000));
        drop(verdict);
        // Unwind the current task. `World::advance` reports the stored violation.
        std::panic::resume_unwind(Box::new("checker violation"));
    }

    /// Whether each client has its own owner name, which makes the wait-for graph unambiguous.
    fn owners_differ(&self) -> bool {
        self.plan.owners == 0
    }

    /// The first violation, if any.
    pub fn verdict(&self) -> Option<String> {
        self.verdict.borrow().clone()
    }

    /// Records the start or end of a fault in the network, a node or the server.
    pub fn trouble(&mut self, is_troubled: bool, what: &str) {
        self.say(|| format!("---- {what}"));
        self.counts.faults += u64::from(is_troubled);
        self.is_troubled = is_troubled;
        self.trouble_us = self.now_us;
    }

    /// Lowers the required fence to the current time. Called when neither a node nor the server remembers how far a failover moved fences
    /// ahead of the clock (see `docs/locks.md`).
    pub fn only_the_clock_is_left(&mut self) {
        self.fence_told = self.fence_told.min(self.now_us);
    }

    pub(super) fn is_calm_for(&self, us: u64) -> bool {
        !self.is_troubled && self.now_us >= self.trouble_us + CALMS_DOWN_US + us
    }

    /// Whether a pipeline sent at `sent_us` must have taken effect in order. A retry after a lost link, or after the upstream has
    /// lost its scripts, runs behind the commands that followed it.
    pub fn keeps_pipeline_order(&self, sent_us: u64) -> bool {
        !self.had_trouble_since(sent_us) && !self.has_lost_scripts
    }

    /// Checks that no call is unanswered at the end of the run.
    pub fn ends_well(&self) {
        if let Some((call, open)) = self.calls.first_key_value() {
            self.wrong(format!("call {call} of person {} has no answer", open.asked.person));
        }
    }
}

/// The client that uses this owner name, in runs where each client has its own.
fn person_of(owner: &[u8]) -> Option<Person> {
    std::str::from_utf8(owner.strip_prefix(b"p")?).ok()?.parse().ok()
}

fn show(keys: &[Key]) -> Vec<String> {
    keys.iter().map(|key| key.escape_ascii().to_string()).collect()
}
