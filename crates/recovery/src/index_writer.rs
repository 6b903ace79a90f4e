//! Keeps this node's lease indexes on the masters, so that another node can take the leases over whenever this one ends. Each master has
//! the index of its own keys, and a master that is slow or down does not delay the others.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lockgate_core::recovery::{INDEXING_AGE_MS, IndexDetail, SlotSet};
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::epoch::{Epoch, EpochGate};
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;
use tokio::time::Instant;

use crate::context::RecoveryContext;
use crate::index_requests::{IndexRequest, IndexStatus, IndexWriterStatus};
use crate::index_writes::IndexWrite;
use crate::logic::{IndexState, IndexStep, LeaseIndex, StepResult};
use crate::masters::wait_until_in_use;

const INTERVAL: Duration = Duration::from_millis(250);

#[derive(Default)]
struct MasterIndex {
    lease_index: LeaseIndex,
    /// `None` once no master has its roster in this slot. The index is deleted when the others have its keys.
    master: Option<LockMaster>,
    slots: SlotSet,
    /// The epoch in which the index is known to be stored.
    epoch: Option<Arc<Epoch>>,
    is_open: bool,
}

pub struct IndexWriter<'a> {
    recovery: &'a RecoveryContext,
    router: &'a Rc<Router>,
    /// By the slot of their roster.
    indexes: BTreeMap<Option<Slot>, MasterIndex>,
    request: IndexRequest,
}

impl<'a> IndexWriter<'a> {
    pub fn new(recovery: &'a RecoveryContext, router: &'a Rc<Router>) -> Self {
        IndexWriter { recovery, router, indexes: BTreeMap::new(), request: IndexRequest::default() }
    }

    pub async fn run(mut self) {
        let gate = wait_until_in_use(&self.recovery.leases).await;
        let mut requests = self.recovery.lease_index.request.subscribe();
        let mut writes = FuturesUnordered::new();
        let mut due_at = Instant::now();
        loop {
            let request = *self.recovery.lease_index.request.borrow();
            if request.is_last {
                drop(writes);
                return std::future::pending().await;
            }
            if request.number > self.request.number || due_at <= Instant::now() {
                due_at = Instant::now() + INTERVAL;
                self.follow_masters(gate);
                self.index_due_leases(request);
            }
            let start = async |(write, step): (IndexWrite<'a>, IndexStep)| (write.roster_slot, write.run(step).await);
            writes.extend(self.next_steps().into_iter().map(start));
            self.publish_status();
            tokio::select! {
                biased;
                _ = requests.changed() => {}
                Some((roster_slot, result)) = writes.next() => self.on_result(roster_slot, result),
                () = tokio::time::sleep_until(due_at) => {}
            }
        }
    }

    fn follow_masters(&mut self, gate: &EpochGate) {
        let masters = self.router.lock_masters();
        let is_map_complete = masters.first().is_some_and(|master| master.keys.is_from_complete_map());
        for index in self.indexes.values_mut() {
            index.is_open = false;
            index.master.take_if(|_| is_map_complete);
        }
        let mut arrived = SlotSet::default();
        for master in masters {
            let index = self.indexes.entry(master.keys.steady_slot()).or_default();
            let open = gate.epochs_at(&master.links.endpoint().address).into_iter().find(|epoch| epoch.is_open());
            index.is_open = open.is_some() && master.links.is_available();
            if index.slots.is_empty() || master.keys.steady_slot().is_some() {
                let slots = master.keys.slots();
                if slots != index.slots {
                    arrived.extend(slots.iter().filter(|slot| !index.slots.contains(*slot)));
                    index.slots = slots;
                }
            }
            if let Some(open) = open
                && index.epoch.replace(open.clone()).is_some_and(|known| !Arc::ptr_eq(&known, &open))
            {
                index.lease_index.request_rewrite();
            }
            index.master = Some(master);
        }
        self.indexes
            .values_mut()
            .filter(|index| index.master.is_none())
            .for_each(|index| index.slots = SlotSet::default());
        let leases = &self.recovery.leases;
        for ledger in leases.ledgers().iter().filter(|_| !arrived.is_empty()) {
            ledger.lock().reindex_slots(|slot| arrived.contains(slot), leases.now());
        }
    }

    fn index_due_leases(&mut self, request: IndexRequest) {
        let age_ms = if request.number > self.request.number { 0 } else { INDEXING_AGE_MS };
        if request.detail != self.request.detail {
            self.indexes.values_mut().for_each(|index| index.lease_index.request_rewrite());
        }
        self.request = request;
        let (slots, mut indexes): (Vec<_>, Vec<_>) =
            self.indexes.values_mut().map(|index| (&index.slots, &mut index.lease_index.due)).unzip();
        let leases = &self.recovery.leases;
        let index_of = |slot| slots.iter().position(|slots| slots.contains(slot));
        leases
            .ledgers()
            .iter()
            .for_each(|ledger| ledger.lock().index_due_leases((age_ms, leases.now()), &mut indexes, index_of));
    }

    fn next_steps(&mut self) -> Vec<(IndexWrite<'a>, IndexStep)> {
        let leases = &self.recovery.leases;
        let totals = leases.lease_totals();
        let now = leases.now();
        let current = || self.indexes.values().filter(|index| index.master.is_some());
        let key_count: u64 = current().map(|index| index.lease_index.written.manifest.key_count).sum();
        let indexed_count: u64 = leases.ledgers().iter().map(|ledger| ledger.lock().indexed_count()).sum();
        let is_stale = self.request.detail == IndexDetail::IndexedLeases && key_count > 2 * indexed_count;
        let are_complete = current().all(|index| index.lease_index.state() == IndexState::Complete);
        let first_open = self.indexes.iter().find(|(_, index)| index.is_open).map(|(roster_slot, _)| *roster_slot);
        self.indexes.retain(|_, index| {
            index.master.is_some()
                || index.lease_index.is_busy()
                || !index.lease_index.written.manifest.chunks.is_empty()
        });
        let mut steps = Vec::new();
        for (roster_slot, MasterIndex { lease_index: index, master, slots, is_open, .. }) in &mut self.indexes {
            // A former index has no slots, so a rewrite deletes it.
            let (is_open, is_stale) = if master.is_some() { (*is_open, is_stale) } else { (are_complete, true) };
            let Some(step) = index.next_step(is_open, totals, is_stale, now) else { continue };
            let write = IndexWrite {
                recovery: self.recovery,
                router: self.router,
                roster_slot: *roster_slot,
                master: master.clone(),
                is_open,
                slots: slots.clone(),
                detail: self.request.detail,
                has_released_tokens: first_open == Some(*roster_slot),
                written: index.written.clone(),
            };
            steps.push((write, step));
        }
        steps
    }

    fn on_result(&mut self, roster_slot: Option<Slot>, result: StepResult) {
        let leases = &self.recovery.leases;
        let Some(MasterIndex { lease_index: index, .. }) = self.indexes.get_mut(&roster_slot) else { return };
        let version = index.written.manifest.version;
        let was_complete = !index.is_refused();
        index.on_result(result, leases.now());
        if index.written.manifest.version != version && index.written.manifest.key_count > 0 {
            leases.request_lease_count();
        }
        if was_complete && index.is_refused() && !self.recovery.peers.is_stopping() {
            tracing::warn!(
                leases = index.unstored_count(),
                "the master has no room for the names of some leases, or refuses them; no node takes those over if this one ends"
            );
        }
    }

    fn publish_status(&self) {
        let current = || self.indexes.iter().filter(|(_, index)| index.master.is_some());
        let to_status = |(roster_slot, MasterIndex { lease_index: index, .. }): (&Option<Slot>, &MasterIndex)| {
            IndexStatus { roster_slot: *roster_slot, manifest: index.written.manifest.clone(), state: index.state() }
        };
        let status = IndexWriterStatus {
            request_number: self.request.number,
            indexes: current().map(to_status).collect(),
            unstored_count: current().map(|(_, index)| index.lease_index.unstored_count()).sum(),
        };
        self.recovery.lease_index.status.send_if_modified(|known| std::mem::replace(known, status) != *known);
    }
}
