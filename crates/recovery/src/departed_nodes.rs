//! Finds the indexes and lease counts that departed nodes have left in the rosters. Takes the indexes over, and reports those nodes' leases
//! as unprotected until then.
//!
//! There is no such count behind a sharded endpoint. It can vanish at a second failover, and after a rollback to data from before two
//! restarts it can include a node that stopped in an orderly way.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_store::StoreError;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;
use tokio::time::Instant;

use crate::context::RecoveryContext;
use crate::logic::{HeldLeases, LeaseCount, Roster};
use crate::storage::read_roster;
use crate::successor::{Indexes, Successor};
use crate::takeover_requests::Request;

/// How often a node that has just started checks whether it knows a master.
const START_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often departures are looked for. The rosters are read only if there is a reason to.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the rosters are read while they show leases of a lost node.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(5);
/// A node can crash before it has followed a roster to another slot, so the former slot is read for this long.
const FORMER_SLOT_RETENTION: Duration = Duration::from_secs(60);

/// Takes over the leases of the nodes that stop, crash or have ended before this one started, until dropped.
pub async fn take_over_leases(recovery: &RecoveryContext, router: &Rc<Router>) {
    if recovery.leases.gate().is_none() {
        return std::future::pending().await;
    }
    let successor = Successor::new(recovery, router);
    let departed = DepartedNodes { recovery, router, successor: &successor, roster_seen_at: BTreeMap::new() };
    let take_over = async |node: &str, request: &Request| successor.take_over_on_request(node, request).await;
    tokio::join!(biased; recovery.peers.takeover_requests.serve(take_over), departed.run());
}

/// The slots of the hashes in which a master has lease counts and manifests. Format 5 has both in the first.
fn homes_of(master: &LockMaster) -> [Option<Slot>; 2] {
    [master.keys.first_slot(), master.keys.steady_slot()]
}

/// What the rosters say about one node.
#[derive(Default)]
struct NodeEntries {
    /// Each master of a cluster has a count of all the node's leases, so only the latest count is kept.
    count: Option<LeaseCount>,
    count_slots: Vec<Option<Slot>>,
    indexes: Indexes,
    /// At least one current roster still lists the node.
    is_listed: bool,
}

impl NodeEntries {
    /// Whether the node has stopped with all its leases indexed.
    fn has_stopped_with_full_index(&self) -> bool {
        let is_of_earlier_format = || !self.is_listed && self.indexes.iter().all(|(_, index)| index.manifest.is_none());
        !self.indexes.is_empty() && (self.final_leases().is_some() || is_of_earlier_format())
    }

    /// Ignores an index without `chunks_at_stop`. A successor of format 4 deleted that field and the chunks, but left the manifest.
    fn final_leases(&self) -> Option<HeldLeases> {
        let mut left = self.indexes.iter().filter(|(_, index)| index.chunks_at_stop.is_some());
        left.find_map(|(_, index)| index.manifest.as_ref()?.final_leases)
    }

    /// An upper bound on the leases that stay unprotected when `found` of the keys have been taken over.
    fn remaining_after(&self, found: u64) -> HeldLeases {
        match self.final_leases() {
            Some(all) => HeldLeases { count: all.count.saturating_sub(found), ..all },
            None if self.has_stopped_with_full_index() => HeldLeases::default(),
            None => self.count.map(|count| count.remaining_after(found)).unwrap_or_default(),
        }
    }
}

#[derive(Default)]
struct RosterScan {
    nodes: BTreeMap<String, NodeEntries>,
    /// Every master has answered.
    is_complete: bool,
}

impl RosterScan {
    fn add(&mut self, roster_slot: Option<Slot>, roster: &Roster, is_current: bool) {
        for (node, count) in roster.lease_counts() {
            let entries = self.nodes.entry(node.to_owned()).or_default();
            entries.count = entries.count.into_iter().chain([count]).max_by_key(|count| count.at);
            entries.count_slots.push(roster_slot);
        }
        for (node, index) in roster.stored_indexes() {
            self.nodes.entry(node.to_owned()).or_default().indexes.push((roster_slot, index));
        }
        for (node, _) in roster.nodes().filter(|_| is_current) {
            self.nodes.entry(node.to_owned()).or_default().is_listed = true;
        }
    }
}

struct DepartedNodes<'a> {
    recovery: &'a RecoveryContext,
    router: &'a Rc<Router>,
    successor: &'a Successor<'a>,
    /// Each master keeps its roster in one slot. When this node last saw one in each slot.
    roster_seen_at: BTreeMap<Option<Slot>, Instant>,
}

impl DepartedNodes<'_> {
    /// Reads the rosters at the start, whenever a peer may have left, and while they show leases of a node that is no peer.
    async fn run(mut self) {
        while !self.router.lock_masters().iter().any(|master| master.links.is_available()) {
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }
        let mut read_at = None;
        let mut seen_changes = None;
        loop {
            self.roster_seen_at
                .extend(self.router.lock_masters().iter().flat_map(homes_of).map(|slot| (slot, Instant::now())));
            self.roster_seen_at.retain(|_, seen_at| seen_at.elapsed() < FORMER_SLOT_RETENTION);
            let changes = Some(self.change_counters());
            if std::mem::replace(&mut seen_changes, changes) != changes
                || read_at.is_some_and(|at| at <= Instant::now())
            {
                read_at = self.take_over_departed_nodes().await.map(|pause| Instant::now() + pause);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The counters whose change calls for another read of the rosters. A new master can still have indexes that were deleted, and while
    /// this node was not subscribed, a peer can have come and gone unseen.
    fn change_counters(&self) -> [u64; 5] {
        let left_epochs = self.recovery.leases.gate().map_or(0, |gate| gate.left_count());
        let listed_departures = self.recovery.listed_nodes.lock().departure_count();
        let roster_db = self.recovery.leases.roster_db().get();
        let peers = self.recovery.node.membership.roster();
        [peers.departure_count(), peers.subscription_id(), left_epochs, listed_departures, roster_db.into()]
    }

    fn live_nodes(&self) -> BTreeSet<String> {
        self.recovery.node.membership.roster().live_nodes().collect()
    }

    async fn read_rosters(&self) -> RosterScan {
        let masters = self.router.lock_masters();
        let service = self.recovery.roster_caller(self.router);
        let master_of = |roster_slot| masters.iter().find(|master| homes_of(master).contains(&roster_slot));
        let slots: BTreeSet<_> = masters.iter().flat_map(homes_of).chain(self.roster_seen_at.keys().copied()).collect();
        let read = async |roster_slot: &Option<Slot>| match master_of(*roster_slot) {
            Some(master) if !master.links.is_available() => None,
            _ => match read_roster(&service, *roster_slot).await {
                Err(error) if error.is_permanent_refusal() && !error.is_redirect() => Some(Roster::default()),
                outcome => outcome.ok(),
            },
        };
        let mut findings = RosterScan { is_complete: !masters.is_empty(), ..RosterScan::default() };
        for (roster_slot, roster) in slots.iter().zip(join_all(slots.iter().map(read)).await) {
            match roster {
                Some(roster) => {
                    findings.add(*roster_slot, &roster, masters.iter().any(|it| it.keys.first_slot() == *roster_slot))
                }
                None => findings.is_complete &= master_of(*roster_slot).is_none(),
            }
        }
        findings
    }

    /// Returns after how long the rosters have to be read again, if at all.
    async fn take_over_departed_nodes(&self) -> Option<Duration> {
        // A peer that leaves during the read causes another read.
        let live_nodes = self.live_nodes();
        let unsearched_leases = self.recovery.node.membership.roster().unsearched_leases();
        let RosterScan { mut nodes, is_complete } = self.read_rosters().await;
        nodes.retain(|node, entries| {
            !live_nodes.contains(node) && (!entries.indexes.is_empty() || self.unprotected(node, entries).is_some())
        });
        let (departed, undecided): (Vec<_>, Vec<_>) =
            nodes.iter().partition(|(node, entries)| self.has_departed(node, entries));
        let mut lost: BTreeMap<&str, _> =
            departed.iter().map(|(node, entries)| (node.as_str(), self.unprotected(node, entries))).collect();
        let report = |lost: &BTreeMap<&str, Option<HeldLeases>>| {
            self.recovery.state.set_leases_of_lost_nodes(lost.values().flatten().copied().collect());
        };
        report(&lost);
        if is_complete && undecided.is_empty() {
            self.recovery.node.membership.roster().mark_leases_searched(unsearched_leases);
        }
        let mut pause = (!is_complete || !undecided.is_empty()).then_some(Duration::ZERO);
        for (node, entries) in departed.into_iter().filter(|(_, entries)| !entries.indexes.is_empty()) {
            let next_pause = match self.take_over(node, &entries.indexes).await {
                Ok(pause) => pause,
                Err(error) if error.is_permanent_refusal() && !error.is_caused_by_move() => Some(RECOUNT_INTERVAL),
                Err(_) => Some(Duration::ZERO),
            };
            pause = pause.into_iter().chain(next_pause).min();
            lost.insert(node, self.unprotected(node, entries));
            report(&lost);
        }
        pause.or(lost.values().any(Option::is_some).then_some(RECOUNT_INTERVAL))
    }

    /// The leases of `node` that no running node is known to have.
    fn unprotected(&self, node: &str, entries: &NodeEntries) -> Option<HeldLeases> {
        let leases = match self.successor.loaded_count(node, &entries.indexes) {
            // A master with older data can bring back the count of a node whose leases were taken over.
            _ if self.recovery.has_successor(node) => return None,
            Some(found) => entries.remaining_after(found),
            None => entries.count.map(|count| count.leases).or(entries.final_leases())?,
        };
        leases.is_held_at(self.recovery.node.clock.now_unix_ms()).then_some(leases)
    }

    /// Whether `node`, which is no peer, has really left, and is not a new node that has yet to introduce itself. An earlier process with
    /// this node's own ID never becomes a peer.
    fn has_departed(&self, node: &str, entries: &NodeEntries) -> bool {
        if entries.has_stopped_with_full_index()
            || self.recovery.listed_nodes.lock().is_silent(node)
            || (self.recovery.node.settings.is_upstream_embedded && self.recovery.is_node_gone(node))
        {
            return true;
        }
        let now = self.recovery.node.clock.now();
        let peers = self.recovery.node.membership.roster();
        let is_replaced = peers.is_gone(node, u64::MAX, now);
        let id = node.rsplit_once(':').map_or(node, |(id, _)| id);
        peers.has_stopped(node)
            || (is_replaced && peers.has_met_subscribers())
            || (peers.knows_all_peers(now) && (is_replaced || !peers.is_node_alive(id.as_bytes())))
    }

    /// Takes over the indexes of `node` and deletes them, unless another node does. Returns when to look at them again, if at all.
    async fn take_over(&self, node: &str, indexes: &Indexes) -> Result<Option<Duration>, StoreError> {
        let RecoveryContext { peers, taken_over_nodes, .. } = self.recovery;
        let successor = self.successor;
        if peers.is_stopping()
            || peers.takeover_requests.is_working_for(node)
            || !successor.claim(node, indexes).await?
        {
            return Ok(Some(Duration::ZERO));
        }
        // Another node may have finished just before the claim.
        let RosterScan { mut nodes, is_complete } = self.read_rosters().await;
        let entries = nodes.remove(node).unwrap_or_default();
        let was_loaded = successor.loaded_count(node, &entries.indexes).is_some();
        if !entries.indexes.is_empty() {
            let found = successor.load(node, &entries.indexes, false).await?;
            if peers.is_stopping() {
                return Ok(None);
            }
            if !was_loaded {
                let how = if entries.has_stopped_with_full_index()
                    || self.recovery.node.membership.roster().has_stopped(node)
                {
                    "stopped"
                } else {
                    "lost"
                };
                tracing::info!(%node, names = found, "took over the leases that a {how} node has stored");
            }
            if !is_complete {
                return Ok(Some(Duration::ZERO));
            }
            let remaining = entries.remaining_after(found);
            if entries.has_stopped_with_full_index() && remaining.count == 0 && successor.has_kept_all() {
                if !self.recovery.answer_for_inherited_leases(self.router).await {
                    return Ok(Some(Duration::ZERO));
                }
                taken_over_nodes.lock().insert(node);
            }
            self.replace_count(
                node,
                &entries,
                Some(remaining).filter(|leases| leases.is_held_at(self.recovery.node.clock.now_unix_ms())),
            )
            .await?;
            if !successor.store_own_index().await {
                return Ok(Some(RECOUNT_INTERVAL));
            }
        }
        for (roster_slot, index) in &entries.indexes {
            successor.index_store(node, *roster_slot).delete_index(index.chunks()).await?;
        }
        successor.index_store(node, indexes[0].0).delete_claim().await?;
        Ok((!is_complete || entries.indexes.is_empty()).then_some(Duration::ZERO))
    }

    /// Replaces the lease count of `node` in the rosters, so that the other nodes report only the `remaining` leases.
    async fn replace_count(
        &self,
        node: &str,
        entries: &NodeEntries,
        remaining: Option<HeldLeases>,
    ) -> Result<(), StoreError> {
        let at = entries.count.map(|count| count.at).unwrap_or_default().plus_ms(1);
        let count = remaining.map(|leases| LeaseCount { at, leases, unindexed: leases, key_count: 0 });
        let slots: BTreeSet<_> = entries.count_slots.iter().chain(count.map(|_| &entries.indexes[0].0)).collect();
        for roster_slot in slots {
            self.successor.index_store(node, *roster_slot).replace_count(count).await?;
        }
        Ok(())
    }
}
