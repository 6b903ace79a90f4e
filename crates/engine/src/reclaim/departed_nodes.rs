//! Deals with the leases of nodes that are gone: takes over those that a stopping node has stored, and counts those of a crashed one.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::reclaim::LeaseCount;
use lockgate_store::StoreError;
use lockgate_store::reclaim::StoredLeases;
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;
use tokio::time::Instant;

use super::reclaimer::Reclaimer;
use crate::peers::run_name;

/// How often a node that has just started checks whether it knows a master.
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often departures are looked for. The rosters are read only if there is a reason to.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the rosters are read while they show leases of a lost node.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(5);
const RELIEVED_NODES_MAX: usize = 256;

/// What one master says about other nodes.
#[derive(Default)]
struct Findings {
    counts: Vec<(String, LeaseCount)>,
    /// The nodes that have left the roster, and whose stored leases this node has taken over.
    relieved_nodes: Vec<String>,
}

pub struct DepartedNodes<'a> {
    reclaimer: &'a Reclaimer,
    router: &'a Rc<Router>,
    /// Older data can bring back the counts of these nodes.
    relieved_nodes: BTreeSet<String>,
}

impl<'a> DepartedNodes<'a> {
    pub fn new(reclaimer: &'a Reclaimer, router: &'a Rc<Router>) -> Self {
        DepartedNodes { reclaimer, router, relieved_nodes: BTreeSet::new() }
    }

    /// Reads the rosters at the start, when a peer has left, and while they show leases of a node that is no peer.
    pub async fn run(mut self) {
        // The embedded server has its writes on disk, and ends with its node.
        if self.reclaimer.store.leases().gate().is_none() || self.reclaimer.settings.is_upstream_embedded {
            return std::future::pending().await;
        }
        while !self.router.lock_masters().iter().any(|master| master.links.is_available()) {
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }
        let mut read_at = Some(Instant::now());
        let mut seen_departures = 0;
        loop {
            let departures = self.reclaimer.membership.roster().departure_count();
            if std::mem::replace(&mut seen_departures, departures) != departures
                || read_at.is_some_and(|at| at <= Instant::now())
            {
                read_at = self.read_rosters().await.map(|pause| Instant::now() + pause);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn live_peers(&self) -> BTreeSet<String> {
        self.reclaimer.membership.roster().peers().iter().map(|(id, peer)| run_name(id, peer.run_id)).collect()
    }

    /// Returns after how long they have to be read again, if at all.
    async fn read_rosters(&mut self) -> Option<Duration> {
        // A peer that leaves during the read causes another.
        let peers = self.live_peers();
        let unsearched_leases = self.reclaimer.membership.roster().unsearched_leases();
        let masters = self.router.lock_masters();
        let outcomes = join_all(masters.iter().map(|master| self.read_master(master))).await;
        let is_complete = !outcomes.is_empty() && outcomes.iter().all(Option::is_some);
        // Each master of a cluster has a count with all of a node's leases, so only the latest counts.
        let mut latest = BTreeMap::<String, LeaseCount>::new();
        for Findings { counts, relieved_nodes } in outcomes.into_iter().flatten() {
            self.relieved_nodes.extend(relieved_nodes);
            for (node, count) in counts {
                let known = latest.entry(node).or_insert(count);
                *known = std::cmp::max_by_key(*known, count, |count| count.at);
            }
        }
        while self.relieved_nodes.len() > RELIEVED_NODES_MAX {
            self.relieved_nodes.pop_first();
        }
        let now_ms = self.reclaimer.clock.now_unix_ms();
        latest
            .retain(|node, count| count.leases.is_held_at(now_ms) && !peers.contains(node) && !self.is_protected(node));
        let (lost, undecided): (Vec<_>, Vec<_>) = latest.iter().partition(|(node, _)| self.is_lost(node));
        self.reclaimer.state.set_leases_of_lost_nodes(lost.iter().map(|(_, count)| count.leases).collect());
        if !is_complete || !undecided.is_empty() {
            return Some(Duration::ZERO);
        }
        self.reclaimer.membership.roster().mark_leases_searched(unsearched_leases);
        (!lost.is_empty()).then_some(RECOUNT_INTERVAL)
    }

    /// Whether `node` is this one, or has stopped and left all its leases to another.
    fn is_protected(&self, node: &str) -> bool {
        node == self.reclaimer.peers.own_name()
            || self.relieved_nodes.contains(node)
            || self.reclaimer.membership.roster().has_handed_over(node)
    }

    /// Whether `node`, which is no peer, cannot be one that has yet to introduce itself. A process whose ID this one has taken is never a peer.
    fn is_lost(&self, node: &str) -> bool {
        let now = self.reclaimer.clock.now();
        let peers = self.reclaimer.membership.roster();
        let is_replaced = peers.is_gone(node, u64::MAX, now);
        let id = node.rsplit_once(':').map_or(node, |(id, _)| id);
        (is_replaced && peers.has_met_subscribers())
            || (peers.knows_all_peers(now) && (is_replaced || !peers.is_node_alive(id.as_bytes())))
    }

    /// Returns `None` if the master has to be asked again.
    async fn read_master(&self, master: &LockMaster) -> Option<Findings> {
        if !master.links.is_available() {
            return None;
        }
        match self.take_over_stored_leases(master).await {
            Err(error) if error.is_permanent_refusal() && !error.is_redirect() => Some(Findings::default()),
            outcome => outcome.ok(),
        }
    }

    async fn take_over_stored_leases(&self, master: &LockMaster) -> Result<Findings, StoreError> {
        let stored = StoredLeases {
            store: self.reclaimer.store.reclaim_store(),
            service: self.router.service_caller(self.router.default_db()),
            first_slot: master.keys.first_slot(),
        };
        let roster = stored.read_roster().await?;
        let mut relieved_nodes = Vec::new();
        let is_stopping = || self.reclaimer.peers.is_stopping();
        for list in roster.stored_lists().filter(|_| !is_stopping()) {
            // A node that is still listed may still be writing its list.
            let is_complete = roster.phase_of(list.node).is_none();
            if is_complete || self.is_protected(list.node) || self.is_lost(list.node) {
                stored.take_over(list, |db| self.router.service_caller(db), is_stopping).await?;
                self.reclaimer.state.mark_leases_inherited();
                tracing::info!(node = %list.node, "took over the leases that a stopped node has stored");
                relieved_nodes.extend(is_complete.then(|| list.node.to_owned()));
            }
        }
        Ok(Findings {
            counts: roster.lease_counts().map(|(node, count)| (node.to_owned(), count)).collect(),
            relieved_nodes,
        })
    }
}
