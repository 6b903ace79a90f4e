//! Recovers the slots of a cluster that may have lost keys during a move. Such a slot has no single master, and so no roster, and the nodes
//! keep in step by messages: they exchange notes, write their leases back, and open the slot when all have done so.

use std::collections::HashMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::domain::MonotonicTime;
use lockgate_core::reclaim::{ClockSample, NoteSet, RecoveryScope, RecoveryStep, RoundState};
use lockgate_core::value::LockValue;
use lockgate_store::reclaim::StepOutcome;
use lockgate_upstream::epoch::SlotLoss;
use lockgate_upstream::router::Router;

use super::outcomes::{Outcomes, STEP_ATTEMPTS_MAX};
use super::reclaimer::Reclaimer;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The pause before leases are written again to a slot that has refused them.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Each step is a request of its own, because the keys of a moving slot are on two masters.
const STEPS_IN_FLIGHT_MAX: usize = 128;
/// Without a roster, nothing shows that every node has taken part.
const ROUND_STATE: RoundState = RoundState { is_late: false, first_fence: 0, has_missed_node: true };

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
    peer_notes: Vec<(NoteSet, ClockSample)>,
    outcomes: Outcomes<'a>,
    router: &'a Rc<Router>,
    reclaimer: &'a Reclaimer,
}

impl<'a> SlotRecovery<'a> {
    fn new(reclaimer: &'a Reclaimer, router: &'a Rc<Router>, loss: &'a SlotLoss) -> Self {
        SlotRecovery {
            loss,
            started_at: reclaimer.store.leases().now(),
            peers: HashMap::new(),
            peer_notes: Vec::new(),
            outcomes: Outcomes::new(reclaimer),
            router,
            reclaimer,
        }
    }

    async fn run(mut self) {
        self.wait_for_peers(|_| true).await;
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
        self.reclaimer.store.leases().request_mark();
        self.wait_for_peers(|peer| peer.is_restored).await;
        let totals = self.outcomes.totals;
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

    /// Tells the peers of the loss. The notes of those that answer for the first time are applied.
    async fn ask_peers(&mut self) {
        let leases = self.reclaimer.store.leases();
        let has_notes_of = |id: &str| self.peers.contains_key(id);
        for (id, report) in self.reclaimer.peers.announce_lost_slots(self.loss, has_notes_of).await {
            self.peers.insert(id, PeerProgress { heard_at: leases.now(), is_restored: report.is_restored });
            let Some((notes, clock)) = report.notes.filter(|(notes, _)| !notes.is_empty()) else { continue };
            for ledger in leases.ledgers() {
                let lost = ledger.lock().apply_notes(&notes, MonotonicTime(0), &clock, &ROUND_STATE);
                lost.iter().for_each(|lease| self.outcomes.on_lease_lost(lease));
            }
            self.peer_notes.push((notes, clock));
        }
    }

    /// Fails with the slot's error unless every live lease is back.
    async fn clear_and_restore(&mut self) -> Result<(), String> {
        let leases = self.reclaimer.store.leases();
        let loss = self.loss;
        let scope = RecoveryScope { has_key: &|key| loss.has_key(key), mark: MonotonicTime(0) };
        for ledger in leases.ledgers() {
            let mut steps = ledger.lock().restore_steps(scope, leases.now());
            steps.retain(|step| step.lease.is_some());
            self.run_steps(steps).await?;
        }
        for ledger in leases.ledgers() {
            let steps = ledger.lock().removal_steps(scope, leases.now());
            // A value that stays only keeps others waiting, which is no reason to keep the slot closed.
            if self.run_steps(steps).await.is_err() {
                break;
            }
        }
        Ok(())
    }

    async fn run_steps(&mut self, mut steps: Vec<RecoveryStep>) -> Result<(), String> {
        let store = self.reclaimer.store.reclaim_store();
        for _ in 0..STEP_ATTEMPTS_MAX {
            for batch in std::mem::take(&mut steps).chunks(STEPS_IN_FLIGHT_MAX) {
                let (outcomes, trip) = store.run_routed_steps(batch, |db| self.router.service_caller(db)).await;
                let failure = outcomes.iter().find_map(|outcome| match outcome {
                    StepOutcome::Refused(error) if !error.is_permission_denied() => Some(error.to_string()),
                    _ => None,
                });
                let retries = self.outcomes.apply(batch, &outcomes, trip, &ROUND_STATE, &self.peer_notes);
                steps.extend(retries.map_err(|error| error.to_string())?.into_iter().filter(is_safe_in_any_order));
                failure.map_or(Ok(()), Err)?;
            }
        }
        Ok(())
    }
}

/// A library's ended value is not deleted, because another node may just have lengthened it in place of a later lease.
fn is_safe_in_any_order(step: &RecoveryStep) -> bool {
    step.lease.is_some() || step.expected.as_deref().and_then(LockValue::parse).is_some()
}
