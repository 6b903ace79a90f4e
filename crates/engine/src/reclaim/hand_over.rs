//! An orderly stop. The node's leases stay protected, and later recoveries do not wait for it.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, stream};
use tokio::time::Instant;

use super::lease_counts::held_leases;
use super::ledger_transfer::{Inheritance, LedgerTransfer};
use super::messages::ReclaimPeers;
use super::records::highest_numbers;
use crate::clock::Clock;
use crate::peers::Membership;
use crate::query::LockDirectory;
use crate::settings::LockSettings;
use lockgate_core::domain::MonotonicTime;
use lockgate_core::reclaim::{HeldLeases, LeaseChunk, STORED_CHUNKS_MAX};
use lockgate_store::reclaim::{Access, MasterConnection, NotesChange, StoredLeases};
use lockgate_store::{Store, StoreError, companion};
use lockgate_upstream::epoch::EpochGate;
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;

const PASS_ON_TIMEOUT: Duration = Duration::from_secs(4);
/// A successor's answer waits behind its checks of the leases that it has got so far, so several ledgers share that wait.
const LEDGERS_IN_FLIGHT_MAX: usize = 8;
const STORE_TIMEOUT: Duration = Duration::from_secs(4);
/// The stored leases use at most this fraction of the memory that a master has left.
const STORE_MEMORY_DIVISOR: u64 = 8;
const REPLICATION_TIMEOUT: Duration = Duration::from_millis(500);
const LEAVE_TIMEOUT: Duration = Duration::from_secs(1);
const RECOVERY_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum LedgerPart {
    Leases,
    OtherRecords,
}

/// What one peer has accepted. An attempt that follows its silence sends only the rest.
struct Progress {
    began_at: MonotonicTime,
    /// With the index of the ledger.
    accepted_parts: BTreeSet<(LedgerPart, usize)>,
    accepted_leases: u64,
}

/// By the peer's ID and run ID.
type ProgressByPeer = BTreeMap<(Arc<str>, u64), Progress>;

pub struct LeaseHandOver<'a> {
    pub settings: &'a LockSettings,
    pub store: &'a Store,
    pub membership: &'a Membership,
    pub clock: &'a Clock,
    pub peers: &'a ReclaimPeers,
    pub transfer: &'a LedgerTransfer,
    pub directory: &'a LockDirectory,
}

impl LeaseHandOver<'_> {
    /// Waits until `outage_deadline` for masters that are down or have not recovered.
    pub async fn run(self, router: &Rc<Router>, outage_deadline: Instant) {
        let leases = self.store.leases();
        let Some(gate) = leases.gate().filter(|gate| gate.is_active()) else {
            return self.directory.announce_departure(false).await;
        };
        // The embedded server has its writes on disk, and stops with this process.
        if !self.settings.is_upstream_embedded
            && tokio::time::timeout_at(outage_deadline, self.wait_out_outage(router)).await.is_err()
        {
            tracing::warn!(
                leases = leases.usage().leases,
                "stopping while the upstream is down; locks that it loses can be granted again"
            );
        }
        let has_entries = !leases.is_empty();
        let mut progress = ProgressByPeer::new();
        self.membership.begin_hand_over();
        let is_passed_on = !has_entries || self.try_pass_on(gate, &mut progress, outage_deadline).await;
        self.directory.announce_departure(is_passed_on).await;
        let mut masters = router.lock_masters();
        masters.retain(|master| master.links.is_available() && gate.is_open_at(&master.links.endpoint().address));
        let must_store = !is_passed_on && !self.settings.is_upstream_embedded;
        if must_store {
            self.report_remaining_leases(router, &masters, &progress).await;
        }
        gate.stop();
        if must_store {
            // A node that stays in a roster counts as crashed, so health shows the leases that could not be stored.
            let stored = join_all(
                masters.into_iter().map(async |master| self.try_store_leases(router, &master).await.then_some(master)),
            );
            masters = stored.await.into_iter().flatten().collect();
        }
        let left = join_all(masters.iter().map(|master| self.leave_roster(master, has_entries)));
        for error in tokio::time::timeout(LEAVE_TIMEOUT, left).await.into_iter().flatten().filter_map(Result::err) {
            tracing::debug!(%error, "could not leave a master's roster; the next recovery will wait for this node once");
        }
    }

    fn can_reach_peers(&self) -> bool {
        let roster = self.membership.roster();
        roster.peers().is_empty() || roster.can_reach_peers(self.clock.now())
    }

    /// Resolves when the masters have this node's leases and its peers can be reached, or when there are no leases.
    async fn wait_out_outage(&self, router: &Rc<Router>) {
        let mut has_logged = false;
        while self.store.leases().usage().leases > 0
            && !(self.have_masters_recovered(router).await && self.can_reach_peers())
        {
            if !std::mem::replace(&mut has_logged, true) {
                tracing::info!("waiting for the upstream, in order to restore this node's leases before it stops");
            }
            tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
        }
    }

    /// A master that refuses its recovery for good counts as recovered, because waiting would not help.
    async fn have_masters_recovered(&self, router: &Rc<Router>) -> bool {
        let store = self.store.reclaim_store();
        let service = router.service_caller(router.default_db());
        let has_recovered = async |master: &LockMaster| {
            let has_entries = || !highest_numbers(self.store.leases(), |slot| master.keys.has_slot(slot)).is_empty();
            let [roster, _] = companion::roster_keys(master.keys.first_slot());
            let recover = async || {
                // The links may not have noticed yet that their master has just died.
                MasterConnection::open(master, self.store.leases().clone()).await?;
                store.wait_for_recovery(&service, &roster, Access::Grant).await
            };
            !has_entries() || recover().await.err().is_none_or(|error| error.is_permanent_refusal())
        };
        let masters = router.lock_masters();
        !masters.is_empty() && !join_all(masters.iter().map(has_recovered)).await.contains(&false)
    }

    /// Returns whether a peer has accepted the ledger. An outage can also begin now, and no peer accepts it before the recovery.
    async fn try_pass_on(&self, gate: &EpochGate, progress: &mut ProgressByPeer, outage_deadline: Instant) -> bool {
        let lease_count = || self.store.leases().usage().leases;
        let deadline = Instant::now() + PASS_ON_TIMEOUT;
        let deadline = if lease_count() > 0 { deadline.max(outage_deadline) } else { deadline };
        let outcome = tokio::time::timeout_at(deadline, self.pass_to_a_peer(gate, progress)).await;
        if outcome.is_err() && lease_count() > 0 {
            tracing::warn!(
                leases = lease_count(),
                "no peer has taken over this node's leases; a failover can lose those locks"
            );
        }
        outcome == Ok(true)
    }

    /// Returns whether a peer has accepted them. One that is silent is asked again, because it may have yet to reconnect after an outage.
    async fn pass_to_a_peer(&self, gate: &EpochGate, progress: &mut ProgressByPeer) -> bool {
        loop {
            let mut has_silent_peer = !self.can_reach_peers();
            for peer in self.transfer.successors() {
                let Some(run_id) = self.run_id_of(&peer) else { continue };
                let progress = progress.entry((peer.clone(), run_id)).or_insert_with(|| Progress {
                    began_at: self.store.leases().now(),
                    accepted_parts: BTreeSet::new(),
                    accepted_leases: 0,
                });
                match self.pass_to(gate, &peer, progress).await {
                    Some(true) => {
                        tracing::info!(node = %peer, "passed this node's leases on");
                        return true;
                    }
                    Some(false) => {}
                    None => has_silent_peer = true,
                }
            }
            if !has_silent_peer {
                return false;
            }
            tokio::time::sleep(RECOVERY_POLL_INTERVAL).await;
        }
    }

    /// Returns whether `peer` has accepted them, or `None` if it does not answer.
    async fn pass_to(&self, gate: &EpochGate, peer: &Arc<str>, progress: &mut Progress) -> Option<bool> {
        let began_at = progress.began_at;
        // The leases go first, in case time runs out.
        for part in [LedgerPart::Leases, LedgerPart::OtherRecords] {
            let parts = (0..self.store.leases().ledgers().len()).map(|index| (part, index));
            let missing: Vec<_> = parts.filter(|part| !progress.accepted_parts.contains(part)).collect();
            let send = |part| async move { (part, self.send_part((gate, peer), part, began_at).await) };
            let mut answers = stream::iter(missing).map(send).buffer_unordered(LEDGERS_IN_FLIGHT_MAX);
            while let Some((sent, answer)) = answers.next().await {
                let (Inheritance::Accepted, record_count) = answer? else { return Some(false) };
                progress.accepted_parts.insert(sent);
                progress.accepted_leases += if part == LedgerPart::Leases { record_count } else { 0 };
            }
        }
        Some(true)
    }

    /// Sends a part of one ledger until the peer accepts or refuses it. Returns that answer, and the number of records.
    async fn send_part(
        &self,
        to: (&EpochGate, &Arc<str>),
        (part, index): (LedgerPart, usize),
        began_at: MonotonicTime,
    ) -> Option<(Inheritance, u64)> {
        let leases = self.store.leases();
        loop {
            let (records, released) = match (part, leases.ledgers()[index].lock(), leases.now()) {
                (LedgerPart::Leases, ledger, now) => (ledger.encode_leases(now), Vec::new()),
                (LedgerPart::OtherRecords, ledger, now) => {
                    (ledger.encode_other_records(began_at, now), ledger.encode_released(now))
                }
            };
            let record_count = records.len() as u64;
            match self.transfer.send_records(to, records, released).await? {
                Inheritance::Later => tokio::time::sleep(RECOVERY_POLL_INTERVAL).await,
                answer => return Some((answer, record_count)),
            }
        }
    }

    fn run_id_of(&self, peer: &str) -> Option<u64> {
        self.membership.roster().peers().get(peer).map(|peer| peer.run_id)
    }

    /// Has the other nodes' health count the leases that no peer has accepted. The goodbye tells them, and the masters keep the number
    /// until the leases are stored. A master that has just been recovered may have no count of this node yet.
    async fn report_remaining_leases(&self, router: &Rc<Router>, masters: &[LockMaster], progress: &ProgressByPeer) {
        let of_live_peers = progress.iter().filter(|((peer, run_id), _)| self.run_id_of(peer) == Some(*run_id));
        let accepted = of_live_peers.map(|(_, progress)| progress.accepted_leases).max().unwrap_or(0);
        let held = held_leases(self.store, self.clock.now_unix_ms());
        let remaining = HeldLeases { count: held.count.saturating_sub(accepted), ..held };
        self.membership.set_remaining_leases(remaining.count);
        let (store, name) = (self.store.reclaim_store(), self.peers.own_name());
        let service = router.service_caller(router.default_db());
        let writes =
            masters.iter().map(|master| store.write_lease_count(&service, master.keys.first_slot(), &name, remaining));
        let _ = tokio::time::timeout(LEAVE_TIMEOUT, join_all(writes)).await;
    }

    /// Returns whether all leases on `master` are stored there.
    async fn try_store_leases(&self, router: &Rc<Router>, master: &LockMaster) -> bool {
        let reason = match tokio::time::timeout(STORE_TIMEOUT, self.store_leases(router, master)).await {
            Ok(Ok(true)) => return true,
            Ok(Ok(false)) => "the master has too little memory left".to_owned(),
            Ok(Err(error)) => error.to_string(),
            Err(elapsed) => elapsed.to_string(),
        };
        let master = &master.links.endpoint().address;
        tracing::warn!(%master, %reason, "could not store all leases for the next node; a failover can lose those locks");
        false
    }

    /// Stores as many leases as fit, for the next node that starts. Returns whether that was all.
    async fn store_leases(&self, router: &Rc<Router>, master: &LockMaster) -> Result<bool, StoreError> {
        let leases = self.store.leases();
        let held = leases.ledgers().iter().flat_map(|ledger| ledger.lock().leases(leases.now()));
        // The next node finds the set locks by itself.
        let held = held.filter(|lease| !leases.is_set_lock(&lease.key));
        let mut chunks = LeaseChunk::encode(held.filter(|lease| master.keys.contains(lease.key.lock_name())));
        let chunk_count = chunks.len();
        if chunk_count == 0 {
            return Ok(true);
        }
        let free_bytes = MasterConnection::open(master, leases.clone()).await?.free_memory().await?;
        let room_bytes = free_bytes.map_or(u64::MAX, |bytes| bytes / STORE_MEMORY_DIVISOR);
        let mut used_bytes = 0;
        chunks.truncate(STORED_CHUNKS_MAX);
        chunks.retain(|chunk| {
            used_bytes += chunk.bytes.len() as u64;
            used_bytes <= room_bytes
        });
        let stored = StoredLeases {
            store: self.store.reclaim_store(),
            service: router.service_caller(router.default_db()),
            first_slot: master.keys.first_slot(),
        };
        if !chunks.is_empty() {
            stored.write(&self.peers.own_name(), &chunks).await?;
        }
        Ok(chunks.len() == chunk_count)
    }

    async fn leave_roster(&self, master: &LockMaster, has_entries: bool) -> Result<(), StoreError> {
        let mut connection = MasterConnection::open(master, self.store.leases().clone()).await?;
        let (_, roster, _) = connection.update_roster(&[], NotesChange::None).await?;
        let name = self.peers.own_name();
        let edits = [roster.remove_lease_counts(|node| node == name), vec![roster.remove_node(&name)]].concat();
        connection.update_roster(&edits, NotesChange::None).await?;
        if has_entries {
            connection.wait_for_replicas(REPLICATION_TIMEOUT).await?;
        }
        Ok(())
    }
}
