//! Runs the rounds for a master's slots that have moved. They run one after another, and each covers all slots that have changed in the
//! same way since the previous one.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockgate_config::url::Address;
use lockgate_core::recovery::{CounterId, ExcludedSlots, SlotScope, SlotSet};
use lockgate_store::StoreError;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::cluster::state::ClusterState;
use lockgate_upstream::epoch::{Epoch, EpochGate, Version};
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;
use tokio::time::Instant;

use crate::connections::{Connections, ImportingMaster, master_changed, verify};
use crate::context::RecoveryContext;
use crate::logic::restore::{Cutoffs, Trust};
use crate::logic::{Outcome, Participant, Preparation, RecordSelection, Roster, RoundTarget};
use crate::lookup::{DRAIN_TIME, master_at, wait_until};
use crate::records::{all_records, highest_lease_numbers};
use crate::restorer::{RecoveryTotals, Restorer};
use crate::round::{RoundDriver, RoundRunner};
use crate::storage::MasterConnection;

const RETRY_PAUSE_MIN: Duration = Duration::from_millis(2);
/// The pause doubles up to this fraction of `failover.grace`. Other nodes may be waiting for this one in a round that it has dropped out
/// of.
const RETRIES_PER_GRACE: u64 = 6;
/// The roster expires after this many times `failover.grace` without an update, and the connection is closed after one without a round.
const ROSTER_LIFETIME_GRACES: u64 = 2;
/// Slots that stay closed for this long are logged.
const WARN_AFTER: Duration = Duration::from_secs(1);

pub struct SlotRounds<'a> {
    recovery: &'a RecoveryContext,
    router: &'a Rc<Router>,
    cluster: Arc<ClusterState>,
    address: &'a Address,
    /// The round that this node has entered, and the version of the slots at that time.
    entered: Option<(SlotScope, Version)>,
    roster_slot: Option<Slot>,
    has_met_peers: bool,
}

/// When slots that a round has left closed get their next one.
struct Retry {
    first_failed_at: Instant,
    due_at: Instant,
    pause: Duration,
    is_logged: bool,
}

impl<'a> SlotRounds<'a> {
    /// Takes part in every round for the slots of the master at `address`, until dropped.
    pub async fn run(recovery: &'a RecoveryContext, router: &'a Rc<Router>, gate: &EpochGate, address: &'a Address) {
        let Some(cluster) = router.cluster_state() else { return std::future::pending().await };
        let (entered, roster_slot, has_met_peers) = Default::default();
        let mut rounds =
            SlotRounds { recovery, router, cluster: cluster.clone(), address, entered, roster_slot, has_met_peers };
        let grace = Duration::from_millis(recovery.node.settings.failover.grace_ms);
        let mut changes = cluster.slots.watch();
        let mut decisions = gate.watch_decisions();
        let mut connection = None;
        let mut retry = None::<Retry>;
        let mut has_dropped_round = false;
        loop {
            let is_retry = retry.as_ref().is_some_and(|retry| retry.due_at <= Instant::now());
            let epoch = gate.open_epoch_at(address);
            if let Some((master, epoch)) = master_at(router, address).zip(epoch) {
                let (is_announced, wanted) = cluster.slots.update(|table| {
                    is_retry.then(|| table.retry_deferred(address));
                    let is_announced =
                        master.keys.steady_slot().is_some_and(|slot| table.take_announcement(slot.number()));
                    (is_announced, table.next_scope(address))
                });
                if is_announced || wanted.is_some() || (is_retry && has_dropped_round) {
                    has_dropped_round = !rounds.take_part(&master, &epoch, &mut connection, wanted).await;
                    let has_failed =
                        has_dropped_round || !cluster.slots.read(|table| table.deferred(address)).is_empty();
                    retry = has_failed.then(|| rounds.schedule_retry(retry.take(), is_retry));
                    continue;
                }
                retry = retry.filter(|_| !is_retry);
                // The round of a slot's former master can defer it.
                if retry.is_none() && !cluster.slots.read(|table| table.deferred(address)).is_empty() {
                    retry = Some(rounds.schedule_retry(None, false));
                    continue;
                }
            }
            let due_at = retry.as_ref().map(|retry| retry.due_at).filter(|_| !is_retry);
            tokio::select! {
                biased;
                () = changes.changed() => {}
                () = decisions.changed() => {}
                () = router.masters_changed() => {}
                () = tokio::time::sleep_until(due_at.unwrap_or_else(Instant::now)), if due_at.is_some() => {}
                () = tokio::time::sleep(grace), if connection.is_some() => connection = None,
            }
        }
    }

    fn schedule_retry(&self, earlier: Option<Retry>, is_due: bool) -> Retry {
        let now = Instant::now();
        let first =
            Retry { first_failed_at: now, due_at: now + RETRY_PAUSE_MIN, pause: RETRY_PAUSE_MIN, is_logged: false };
        let Some(mut retry) = earlier else { return first };
        if is_due {
            let pause_max = Duration::from_millis(self.recovery.node.settings.failover.grace_ms / RETRIES_PER_GRACE);
            retry.pause = (retry.pause * 2).min(pause_max.max(RETRY_PAUSE_MIN));
            retry.due_at = now + retry.pause;
        }
        if retry.first_failed_at + WARN_AFTER <= now && !std::mem::replace(&mut retry.is_logged, true) {
            let slots = self.cluster.slots.read(|table| table.deferred(self.address));
            tracing::warn!(
                master = %self.address, %slots,
                "the locks in these slots wait, because they cannot be recovered after a move yet; if this lasts, finish or abandon the move"
            );
        }
        retry
    }

    /// Returns `false` if this node has dropped out of a round, or could not look for one.
    async fn take_part(
        &mut self,
        master: &LockMaster,
        epoch: &Arc<Epoch>,
        connection: &mut Option<(Arc<Epoch>, Connections<'a>)>,
        wanted: Option<SlotScope>,
    ) -> bool {
        (self.entered, self.roster_slot) = (None, master.keys.steady_slot());
        let router = self.router;
        let address = self.address;
        let begun_at = self.cluster.slots.version();
        let host = roster_host(router, master);
        let place = |master: &LockMaster, host: &LockMaster| (master.keys.steady_slot(), host.keys.steady_slot());
        let has_roster_moved = || {
            master_at(router, address).is_none_or(|now| place(&now, &roster_host(router, &now)) != place(master, &host))
        };
        let kept = connection.take().filter(|(known, _)| Arc::ptr_eq(known, epoch)).map(|(_, connections)| connections);
        let outcome = tokio::select! {
            biased;
            outcome = self.connect_and_run((master, &host), epoch, kept, wanted.clone()) => outcome,
            () = wait_until(|| !epoch.is_open() || has_roster_moved()) => Err(master_changed()),
        };
        match outcome {
            Ok(connections) => *connection = Some((epoch.clone(), connections)),
            Err(error) => {
                tracing::debug!(master = %address, %error, "could not recover slots; trying again");
                wanted.inspect(|scope| self.cluster.slots.update(|table| table.defer(&scope.slots, begun_at)));
                self.cluster.request_refresh();
            }
        }
        connection.is_some()
    }

    async fn connect_and_run(
        &mut self,
        (master, host): (&LockMaster, &LockMaster),
        epoch: &Epoch,
        kept: Option<Connections<'a>>,
        wanted: Option<SlotScope>,
    ) -> Result<Connections<'a>, StoreError> {
        let recovery = self.recovery;
        let mut connections = match kept {
            Some(connections) => connections,
            None => Connections::new(recovery, MasterConnection::open(master, recovery.leases.clone()).await?),
        };
        verify(&mut connections.owner, &epoch.identity).await?;
        let grace_ms = recovery.node.settings.failover.grace_ms;
        let roster_slot = host.keys.steady_slot().ok_or_else(master_changed)?;
        let lifetime_ms = ROSTER_LIFETIME_GRACES * grace_ms;
        connections.roster_host = None;
        match master.keys.node_id().filter(|id| Some(*id) != host.keys.node_id()) {
            Some(id) => {
                let connection = MasterConnection::open(host, recovery.leases.clone()).await?;
                connections.roster_host.insert(connection).use_slot_roster_of(roster_slot, id, lifetime_ms);
            }
            None => connections.owner.use_slot_roster(roster_slot, lifetime_ms),
        }
        if !std::mem::replace(&mut self.has_met_peers, true) {
            recovery.wait_for_peer_discovery().await;
        }
        let first_read = connections.read_roster().await;
        let participant = Participant::new(recovery.peers.own_name(), RoundTarget::Slots(wanted.clone()), grace_ms);
        let mut runner = RoundRunner {
            recovery,
            participant,
            connections: &mut connections,
            restorer: Restorer::new(recovery, true),
        };
        let outcome = match first_read {
            Ok(first_read) => runner.run(self, first_read).await,
            Err(error) => Err(error),
        };
        let excluded = match (outcome, wanted) {
            (Ok(Outcome::Complete(excluded)), _) => excluded,
            (Ok(_), _) => return Ok(connections),
            // A master that is full has to be able to give slots away, but must not open one that lacks locks.
            (Err(error), Some(scope))
                if !(scope.restores_all && error.is_out_of_memory())
                    && error.is_permanent_refusal()
                    && !error.is_caused_by_move() =>
            {
                runner.run_alone(self, RecordSelection::Slots(scope)).await?
            }
            (Err(error), None) if error.is_permanent_refusal() && !error.is_redirect() => return Ok(connections),
            (Err(error), _) => return Err(error),
        };
        if let Some((scope, _)) = self.entered.as_ref().filter(|(scope, _)| scope.restores_all) {
            let roster = runner.participant.roster();
            let round = (Some(scope.slots.clone()), recovery.leases.now());
            recovery.report_recovery((&master.keys, epoch), round, roster, runner.restorer.totals);
        }
        self.finish(&excluded, runner.restorer.totals);
        connections.set_importer(None);
        Ok(connections)
    }

    fn finish(&mut self, excluded: &ExcludedSlots, totals: RecoveryTotals) {
        let Some((scope, begun_at)) = self.entered.take() else { return };
        let are_some_closed = self.cluster.slots.update(|table| table.finish_slot_round(&scope, begun_at, excluded));
        if are_some_closed {
            self.cluster.request_refresh();
        }
        let slots = scope.slots.filter(|slot| !excluded.contains(slot));
        if scope.restores_all && !slots.is_empty() {
            let RecoveryTotals { restored, removed, conflicts, .. } = totals;
            tracing::info!(slots = slots.len(), restored, removed, conflicts, "recovered the locks in moving slots");
        }
    }

    /// Excludes each slot whose counter cannot be read, or is below the number of one of this node's leases. A move that has lost nothing
    /// leaves no counter that low.
    async fn check_counters(
        &self,
        scope: &SlotScope,
        connections: &mut Connections<'_>,
        excluded: &mut ExcludedSlots,
    ) -> Result<(), StoreError> {
        let has_slot = |slot| scope.slots.contains(slot) && !excluded.contains(slot);
        let highest = highest_lease_numbers(&self.recovery.leases, has_slot);
        let mut counters: Vec<CounterId> = highest.keys().copied().collect();
        counters.sort_unstable();
        for (counter, value) in counters.iter().zip(connections.read_counters(&counters).await?) {
            match value {
                Some(value) if value >= highest[counter] => false,
                Some(_) => excluded.suspect.insert(counter.slot),
                None => excluded.unchecked.insert(counter.slot),
            };
        }
        Ok(())
    }

    /// Whether the entered round does more than check.
    fn restores_all(&self) -> bool {
        self.entered.as_ref().is_some_and(|(scope, _)| scope.restores_all)
    }

    fn importer_of(&self, slot: u16) -> Option<ImportingMaster> {
        let (address, identity) = self.cluster.slots.read(|table| {
            let importer = table.importer(slot)?;
            Some((importer.address.clone(), table.identity_of(&importer.id)?.clone()))
        })?;
        Some(ImportingMaster { links: self.router.importer_links(&address)?, identity })
    }
}

/// The master that keeps the roster for the slots of `master`. A master whose last slots are moving cannot create keys, so another master
/// keeps its roster.
fn roster_host(router: &Rc<Router>, master: &LockMaster) -> LockMaster {
    let others = master.keys.are_all_moving().then(|| router.lock_masters());
    others.into_iter().flatten().find(|other| !other.keys.are_all_moving()).unwrap_or_else(|| master.clone())
}

impl RoundDriver for SlotRounds<'_> {
    async fn prepare(
        &mut self,
        selection: RecordSelection,
        _roster: &Roster,
        connections: &mut Connections<'_>,
        restorer: &mut Restorer<'_>,
    ) -> Result<Preparation, StoreError> {
        let RecordSelection::Slots(scope) = selection else {
            unreachable!("a round for slots cannot select {selection:?}")
        };
        let slots = &self.cluster.slots;
        let leases = &self.recovery.leases;
        let drained_at = Instant::now() + DRAIN_TIME;
        if scope.restores_all {
            slots.update(|table| table.mark_suspect(&scope.slots));
        }
        // The node that has started the round may have seen a change that this node has yet to poll.
        if !slots.read(|table| table.slots_to_exclude(&scope)).unchecked.is_empty() {
            self.cluster.refresh_slot_map().await;
        }
        // The writes that are under way have this long to be recorded. A release that ended unanswered would be undone.
        if scope.restores_all {
            tokio::time::sleep_until(drained_at).await;
        }
        let (mut excluded, begun_at) = slots.update(|table| {
            scope.restores_all.then(|| table.end_writes(&scope.slots));
            (table.slots_to_exclude(&scope), table.version())
        });
        let checked = scope.slots.filter(|slot| !excluded.contains(slot));
        connections.set_importer(checked.iter().next().and_then(|slot| self.importer_of(slot)));
        if scope.restores_all {
            restorer.begin(all_records(leases, |slot| checked.contains(slot.number())), Trust::DigestsOnly);
        } else {
            self.check_counters(&scope, connections, &mut excluded).await?;
            restorer.begin(Cutoffs::default(), Trust::DigestsOnly);
        }
        let missed_rounds =
            if scope.restores_all { self.recovery.peers.missed_nodes.lock().missed(&checked) } else { Vec::new() };
        self.entered = Some((scope, begun_at));
        let restores = !restorer.cutoffs.is_empty();
        let is_incomplete = self.recovery.has_dropped_records();
        Ok(Preparation { restores, is_incomplete, excluded, missed_rounds })
    }

    fn announce(&self, nodes: &[String]) {
        self.roster_slot.inspect(|slot| self.recovery.peers.announce_slot_round(nodes, *slot));
        // Those nodes may be looking for the roster in another slot, by a newer map.
        self.cluster.request_refresh();
    }

    /// A crashed node stays in the rosters, where every later node finds it. Each of them would make a healthy move wait for it again.
    fn is_expected(&self, node: &str) -> bool {
        self.restores_all() || !self.recovery.node.membership.roster().is_only_listed(node)
    }

    /// A resharding has thousands of rounds, and waits for a dead node only in the first. One that stops during a round has nothing left
    /// to check.
    fn is_presumed_dead(&self, node: &str) -> bool {
        self.recovery.is_still_silent(node)
            || (!self.restores_all() && self.recovery.node.membership.roster().has_stopped(node))
    }

    fn restored_slots(&self, roster: &Roster) -> SlotSet {
        let Some((scope, _)) = self.entered.as_ref().filter(|_| self.restores_all()) else { return SlotSet::default() };
        let excluded = roster.excluded_slots();
        scope.slots.filter(|slot| !excluded.contains(slot))
    }
}
