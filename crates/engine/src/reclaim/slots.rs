//! Recovers the slots of a cluster that may have lost keys during a move. Such a slot has no single master, and so no roster, and the nodes
//! keep in step by messages: they exchange notes, write their leases back, and open the slot when all have done so.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::reclaim::{RedoPhase, RedoStep, Trust};
use lockgate_store::reclaim::StepOutcome;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::epoch::SlotLoss;
use lockgate_upstream::router::Router;

use super::reclaimer::Reclaimer;
use super::records::{all_records, collect_notes};
use super::redo::{Redo, STEP_ATTEMPTS_MAX};

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pause before leases are written again to a slot that has refused them.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Each step is a request of its own, because the keys of a moving slot are on two masters.
const STEPS_IN_FLIGHT_MAX: usize = 128;

/// Recovers each loss that this node or a peer notices, until dropped.
pub async fn recover_lost_slots(reclaimer: &Reclaimer, router: &Rc<Router>) {
    let Some(cluster) = router.cluster_state().filter(|_| reclaimer.store.leases().gate().is_some()) else { return };
    let mut additions = cluster.lost_slots.watch_additions();
    loop {
        let losses = cluster.lost_slots.pending();
        let recoveries = losses.iter().map(async |loss| {
            SlotRecovery::new(reclaimer, router, loss).run().await;
            cluster.lost_slots.remove(loss.id);
        });
        tokio::select! {
            biased;
            () = additions.changed() => {}
            _ = join_all(recoveries) => additions.changed().await,
        }
    }
}

/// A peer's latest answer.
struct PeerProgress {
    heard_at: MonotonicTime,
    is_restored: bool,
}

struct SlotRecovery<'a> {
    loss: &'a SlotLoss,
    started_at: MonotonicTime,
    peers: HashMap<Arc<str>, PeerProgress>,
    redo: Redo<'a>,
    /// Some peer's notes are missing or incomplete.
    lacks_notes: bool,
    router: &'a Rc<Router>,
    reclaimer: &'a Reclaimer,
}

impl<'a> SlotRecovery<'a> {
    fn new(reclaimer: &'a Reclaimer, router: &'a Rc<Router>, loss: &'a SlotLoss) -> Self {
        SlotRecovery {
            loss,
            started_at: reclaimer.store.leases().now(),
            peers: HashMap::new(),
            redo: Redo::new(reclaimer),
            lacks_notes: false,
            router,
            reclaimer,
        }
    }

    async fn run(mut self) {
        self.wait_for_peers(|_| true).await;
        self.apply_notes();
        let mut has_warned = false;
        while !self.loss.is_restored() {
            let Err(error) = self.clear_and_restore().await else { break };
            if !std::mem::replace(&mut has_warned, true) {
                let slots = &self.loss.slots;
                tracing::warn!(?slots, %error, "a master failed during a slot move; locks in these slots wait until the slots take writes");
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
            // A node that has started since then has to close the slots too.
            self.ask_peers().await;
        }
        self.loss.mark_restored();
        self.wait_for_peers(|peer| peer.is_restored).await;
        self.reclaimer.state.request_checks_of(self.lock_keys());
        let totals = self.redo.totals;
        tracing::info!(slots = self.loss.slots.len(), ?totals, "recovered the locks in moving slots");
    }

    /// Resolves when each node that keeps leases has given an answer that `is_done` accepts, or has been silent for the grace period.
    async fn wait_for_peers(&mut self, is_done: impl Fn(&PeerProgress) -> bool) {
        loop {
            let asked_at = self.reclaimer.store.leases().now();
            self.ask_peers().await;
            let is_awaited = |id: &String| {
                let peer = self.peers.get(id.as_str());
                let heard_at = peer.map_or(self.started_at, |peer| peer.heard_at);
                !peer.is_some_and(&is_done) && asked_at < heard_at.plus_ms(self.reclaimer.settings.failover.grace_ms)
            };
            if !self.lease_keepers().iter().any(is_awaited) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The IDs of the nodes that may have leases to restore, and that know the message.
    fn lease_keepers(&self) -> Vec<String> {
        let mut names = self.reclaimer.membership.roster().lease_keepers();
        names.retain(|name| !self.reclaimer.is_node_gone(name));
        let roster = self.reclaimer.membership.roster();
        let ids = names.iter().filter_map(|name| Some(name.rsplit_once(':')?.0));
        ids.filter(|id| roster.peers().get(*id).is_none_or(|peer| peer.format_version >= 3))
            .map(str::to_owned)
            .collect()
    }

    /// Tells the peers of the loss, and collects the notes of those that answer for the first time.
    async fn ask_peers(&mut self) {
        let has_notes_of = |id: &str| self.peers.contains_key(id);
        for (id, report) in self.reclaimer.peers.announce_lost_slots(self.loss, has_notes_of).await {
            let progress =
                PeerProgress { heard_at: self.reclaimer.store.leases().now(), is_restored: report.is_restored };
            if self.peers.insert(id, progress).is_none() {
                self.lacks_notes |= report.notes.is_none();
                self.redo.notes.add_encoded(&report.notes.unwrap_or_default());
            }
        }
    }

    /// The counter of a moving slot says nothing about its keys, so all records are redone.
    fn apply_notes(&mut self) {
        let leases = self.reclaimer.store.leases();
        self.redo.cutoffs = all_records(leases, |slot| self.loss.slots.contains(&slot));
        self.redo.notes.extend(collect_notes(leases, &self.redo.cutoffs));
        let has_all_notes =
            !self.lacks_notes && self.lease_keepers().iter().all(|id| self.peers.contains_key(id.as_str()));
        self.redo.trust = if has_all_notes && !self.reclaimer.state.has_unnumbered_peers() {
            Trust::MovingSlot
        } else {
            Trust::Partial
        };
        self.redo.claim_locks(&self.redo.notes);
        self.redo.ledgers().iter().for_each(|ledger| self.redo.apply_notes(ledger));
    }

    fn lock_keys(&self) -> Vec<LockKey> {
        let has_slot = |slot| Slot::from_number(slot).is_some_and(|slot| self.loss.slots.contains(&slot));
        self.redo.ledgers().iter().flat_map(|ledger| ledger.lock().lock_keys(has_slot)).collect()
    }

    /// Fails with the slot's error unless every live lease is back.
    async fn clear_and_restore(&mut self) -> Result<(), String> {
        for ledger in self.redo.ledgers() {
            self.run_steps(self.redo.first_steps(ledger, RedoPhase::Restore)).await?;
        }
        for ledger in self.redo.ledgers() {
            // No phase keeps this apart from a peer's later lease, which may have the same token.
            let mut steps = self.redo.first_steps(ledger, RedoPhase::Clear);
            steps.retain(|step| step.lease.is_none() && !self.redo.notes.has_lock(&step.key));
            // A value that stays only keeps others waiting, which is no reason to keep the slot closed.
            if self.run_steps(steps).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    async fn run_steps(&mut self, mut steps: Vec<RedoStep>) -> Result<(), String> {
        let store = self.reclaimer.store.reclaim_store();
        for _ in 0..STEP_ATTEMPTS_MAX {
            for batch in std::mem::take(&mut steps).chunks(STEPS_IN_FLIGHT_MAX) {
                let outcomes = store.run_routed_steps(batch, |db| self.router.service_caller(db)).await;
                let failure = outcomes.iter().find_map(|outcome| match outcome {
                    StepOutcome::Refused(error) if !error.is_permission_denied() => Some(error.to_string()),
                    _ => None,
                });
                steps.extend(self.redo.next_steps(batch, &outcomes).map_err(|error| error.to_string())?);
                failure.map_or(Ok(()), Err)?;
            }
        }
        Ok(())
    }
}
