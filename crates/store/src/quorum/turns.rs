//! Lets the nodes of a quorum take turns. Each ballot registers the rank of its node's best waiter on the masters (`lua/lib/turns.lua`), and
//! a master does not vote for a write that another node's waiter outranks. That node is then notified, and takes the lock itself.
//!
//! Turns only withhold votes, so exclusion does not depend on them. A lost notice costs one poll interval.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::sync::broadcast;
use tokio::time::Instant;

use super::votes::Votes;
use lockgate_core::domain::LockKey;
use lockgate_core::grant::InMemoryWaiter;
use lockgate_core::locks::GrantRecipient;
use lockgate_core::locks::rank::WaiterRank;

/// Another node's clock is ignored if it is further ahead than this, in µs.
const MAX_CLOCK_LEAD_US: u64 = 3_600_000_000;
/// A link that falls further behind than this drops its oldest notices.
const MAX_UNSENT_NOTICES: usize = 1024;

/// A ballot's part in the order of the nodes.
#[derive(Clone, Copy)]
pub struct Turn {
    /// The rank of the waiter that the write is for. `None` if the ballot yields to nobody.
    pub rank: Option<WaiterRank>,
    /// The rank of this node's best waiter after a successful write.
    pub next_if_written: Option<WaiterRank>,
    /// The rank of this node's best waiter if nothing is written.
    pub next_otherwise: Option<WaiterRank>,
}

impl Turn {
    /// The turn of a ballot that writes for `best`, if there is one, and leaves `second` as this node's next waiter.
    pub fn for_waiters(best: Option<&InMemoryWaiter>, second: Option<&InMemoryWaiter>) -> Turn {
        Turn { rank: rank_of(best), next_if_written: rank_of(second), next_otherwise: rank_of(best) }
    }

    /// The turn of a ballot that leaves `best` as this node's next waiter, whatever the outcome.
    pub fn keeping(rank: Option<WaiterRank>, best: Option<&InMemoryWaiter>) -> Turn {
        Turn { rank, next_if_written: rank_of(best), next_otherwise: rank_of(best) }
    }
}

pub fn rank_of(waiter: Option<&InMemoryWaiter>) -> Option<WaiterRank> {
    waiter.map(|waiter| waiter.offer.rank)
}

/// How a wait queue is told that the free lock is left to another node. It then behaves as if that node had a claim.
pub fn another_node() -> GrantRecipient {
    GrantRecipient::Claimed { call: None, value: Arc::default() }
}

/// Tells `node` that its waiter may be next for the free lock `key`.
#[derive(Debug, Clone)]
pub struct TurnNotice {
    pub node: Arc<str>,
    pub key: LockKey,
    /// When the notice was created, in Unix µs. It identifies the copies that travel over different masters.
    pub at_us: u64,
}

/// The clock for waiters' arrival times. It follows the fastest clock among the nodes that compete for a lock, so a slow clock gives its
/// node no lasting advantage. It only advances to times that another clock has already shown, so nodes cannot drive each other ahead.
pub struct ArrivalClock {
    origin: Instant,
    origin_us: AtomicU64,
}

impl Default for ArrivalClock {
    fn default() -> Self {
        ArrivalClock { origin: Instant::now(), origin_us: AtomicU64::new(0) }
    }
}

impl ArrivalClock {
    pub fn now_us(&self) -> u64 {
        self.origin_us.load(Ordering::Relaxed).saturating_add(self.elapsed_us())
    }

    pub fn advance_to(&self, unix_us: u64) {
        self.origin_us.fetch_max(unix_us.saturating_sub(self.elapsed_us()), Ordering::Relaxed);
    }

    fn elapsed_us(&self) -> u64 {
        u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX)
    }
}

/// This node's state for taking turns, shared by all keys.
#[derive(Default)]
pub struct Turns {
    pub clock: ArrivalClock,
    /// The last ballot reached no majority. Such a node cannot use its turn, so it must not keep others waiting on the masters it reaches.
    is_cut_off: AtomicBool,
    notices: OnceLock<broadcast::Sender<TurnNotice>>,
}

impl Turns {
    pub fn may_register(&self) -> bool {
        !self.is_cut_off.load(Ordering::Relaxed)
    }

    /// Handles the `votes` on a ballot with a turn, after any failed write has been undone. `is_taken` means an exclusive grant.
    pub fn on_votes(&self, key: &LockKey, votes: &Votes, is_taken: bool) {
        self.is_cut_off.store(!votes.has_majority_voted(), Ordering::Relaxed);
        let mut notified: Vec<&str> = Vec::new();
        for rival in votes.iter().filter_map(|vote| vote.rival.as_ref()) {
            if rival.clock_us <= self.clock.now_us().saturating_add(MAX_CLOCK_LEAD_US) {
                self.clock.advance_to(rival.clock_us);
            }
            let has_joined = votes.has_write_majority();
            if (rival.goes_first || has_joined)
                && !is_taken
                && !notified.contains(&&*rival.node)
                && !votes.has_majority_holder()
            {
                notified.push(&rival.node);
                self.notify(rival.node.clone(), key);
            }
        }
    }

    /// Notifies every node but `me` that has a line in `registrations`, the value of the turn key of `key`.
    pub fn notify_registered_nodes(&self, key: &LockKey, registrations: &[u8], me: &str) {
        let text = String::from_utf8_lossy(registrations);
        for (node, _) in text.lines().filter_map(|line| line.split_once(' ')).filter(|(node, _)| *node != me) {
            self.notify(node.into(), key);
        }
    }

    fn notify(&self, node: Arc<str>, key: &LockKey) {
        if let Some(notices) = self.notices.get() {
            // Sending fails only while no link is open.
            let _ = notices.send(TurnNotice { node, key: key.clone(), at_us: self.clock.now_us() });
        }
    }

    pub fn subscribe(&self) -> broadcast::Receiver<TurnNotice> {
        self.notices.get_or_init(|| broadcast::Sender::new(MAX_UNSENT_NOTICES)).subscribe()
    }
}
