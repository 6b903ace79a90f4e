//! Runs the round of a master's epoch: selects the records to restore, and raises the counters and fences afterwards.

use std::rc::Rc;
use std::time::Duration;

use lockgate_core::domain::{FastMap, MonotonicTime};
use lockgate_core::recovery::{CounterId, ExcludedSlots, SlotSet};
use lockgate_node::Node;
use lockgate_store::StoreError;
use lockgate_telemetry::events::SystemEvent;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::epoch::{Epoch, Version};
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;
use tokio::time::Instant;

use crate::cold_start::{log_wait, rejoin_deadline, was_recovered};
use crate::connections::{Connections, verify};
use crate::context::RecoveryContext;
use crate::logic::restore::{Cutoffs, DIGEST_BYTES, Trust};
use crate::logic::{
    DigestList, EpochFacts, Outcome, Participant, Phase, Preparation, RecordSelection, Roster, RoundTarget, RoundTrip,
};
use crate::lookup::is_roster_refused;
use crate::records::{all_records, highest_numbers};
use crate::restorer::{RecoveryTotals, Restorer};
use crate::roster_polls::{lacks_channels, wait_until_seen};
use crate::round::{RoundDriver, RoundRunner};

/// An open node's digests for a late one use at most this fraction of the master's free memory.
const DIGESTS_MEMORY_DIVISOR: u64 = 8;
const EXCLUSION_LIFETIME_GRACES: u64 = 2;
const START_WAIT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// What this node has known before an epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PriorKnowledge {
    /// Nothing. The master may have had nodes that this one has never heard of.
    None,
    /// The other masters of the cluster. The epoch's master has got its first slot since then.
    OtherMasters,
    /// An earlier epoch, so there has been a failover.
    EarlierEpoch,
}

/// What an open node finds when it looks at the roster.
pub enum RosterStatus {
    Listed,
    Refused(StoreError),
    /// Other nodes are recovering this master from the start, so this one has to take part again.
    Outdated,
}

pub struct Recovered {
    /// The lowest fence that a holder may keep, unless the nodes could not recover together.
    pub min_trusted_fence: Option<u64>,
    pub refusal: Option<StoreError>,
}

pub struct EpochRound<'a> {
    recovery: &'a RecoveryContext,
    router: &'a Rc<Router>,
    master: &'a LockMaster,
    epoch: &'a Epoch,
    prior_knowledge: PriorKnowledge,
    /// The highest number that this node has from each counter that the round may have to restore.
    highest: FastMap<CounterId, u64>,
    /// The slots that this node excludes, because they need a round of their own.
    excluded: ExcludedSlots,
    has_started_after_round: bool,
}

impl<'a> EpochRound<'a> {
    pub fn new(
        (recovery, router): (&'a RecoveryContext, &'a Rc<Router>),
        master: &'a LockMaster,
        epoch: &'a Epoch,
        prior_knowledge: PriorKnowledge,
    ) -> Self {
        let (highest, excluded, has_started_after_round) = Default::default();
        EpochRound { recovery, router, master, epoch, prior_knowledge, highest, excluded, has_started_after_round }
    }

    fn has_failed_over(&self) -> bool {
        self.prior_knowledge == PriorKnowledge::EarlierEpoch
    }

    /// Recovers an epoch that is new to this node.
    pub async fn recover(mut self, connections: &mut Connections<'_>) -> Result<Recovered, StoreError> {
        let cluster = self.router.cluster_state();
        let started_at = self.recovery.node.clock.now();
        let owned = self.master.keys.slots();
        let round_started_at = self.recovery.leases.now();
        let mut slots = owned.clone();
        let mut begun_at = Default::default();
        if let Some(cluster) = &cluster {
            cluster.slots.update(|table| {
                (slots, self.excluded) = table.split_for_epoch_round(&owned);
                // A write under way may have been redirected to the failed master, after it was admitted in an epoch that is still open.
                self.has_failed_over().then(|| table.end_writes(&slots));
                begun_at = table.version();
            });
        }
        // A master that this node meets for the first time has lost nothing.
        if self.has_failed_over() {
            self.highest = highest_numbers(&self.recovery.leases, |slot| slots.contains(slot.number()));
        }
        let (mut runner, outcome) = self.take_part(connections, RoundTarget::NewEpoch).await;
        let (excluded, is_alone) = match outcome {
            Ok(Outcome::Complete(_)) if self.has_started_after_round => (self.excluded.clone(), false),
            Ok(Outcome::Complete(excluded)) => (excluded, false),
            Ok(outcome) => unreachable!("the round of a new epoch does not end as {outcome:?}"),
            // A full master grants nothing, and must not begin to before the leases are back.
            Err(error) if self.has_failed_over() && error.is_out_of_memory() => return Err(error),
            Err(error) if is_roster_refused(self.router, &self.epoch.address, &error).await => {
                let excluded = runner.run_alone(&mut self, RecordSelection::Late).await?;
                runner.restorer.refusal = Some(error);
                (excluded, true)
            }
            Err(error) => return Err(error),
        };
        self.raise_counters(&mut runner).await?;
        if self.prior_knowledge == PriorKnowledge::None {
            wait_until_seen(self.recovery, runner.participant.roster()).await;
        }
        self.open_slots(runner.connections, begun_at, &excluded).await?;
        let roster = if is_alone { Roster::default() } else { runner.participant.roster().clone() };
        let min_trusted_fence = (!is_alone).then(|| self.min_trusted_fence(&roster));
        self.report_to_register(round_started_at, &roster, runner.restorer.totals);
        self.record_completion(&roster, runner.restorer.totals, started_at);
        Ok(Recovered { min_trusted_fence, refusal: runner.restorer.refusal })
    }

    /// Recovers an epoch without a round, if other nodes have recovered it and this one has nothing to restore. Returns whether it has.
    /// A resharding moves the roster's slot faster than a round can run.
    pub async fn recover_without_round(self, connections: &mut Connections<'_>) -> Result<bool, StoreError> {
        let recovery = self.recovery;
        let identity = &self.epoch.identity;
        // Without channels, only the roster makes this node known to the others.
        let cluster = self.router.cluster_state().filter(|_| !self.has_failed_over() && !lacks_channels(recovery));
        let Some(begun_at) = cluster.map(|cluster| cluster.slots.version()) else { return Ok(false) };
        let store = &recovery.node.store;
        let connection = &mut connections.owner;
        let started_at = self.recovery.leases.now();
        verify(connection, identity).await?;
        if !was_recovered(self.master, connection, identity).await? {
            return Ok(false);
        }
        self.recovery.leases.numbers().raise_all(store.fences().fence_floor() - 1);
        self.open_slots(connections, begun_at, &ExcludedSlots::default()).await?;
        self.report_to_register(started_at, &Roster::default(), RecoveryTotals::default());
        Ok(true)
    }

    /// In a cluster, opens the slots that have waited for this epoch since `begun_at`, except those that need a round of their own.
    async fn open_slots(
        &self,
        connections: &mut Connections<'_>,
        begun_at: Version,
        excluded: &ExcludedSlots,
    ) -> Result<(), StoreError> {
        let Some(cluster) = self.router.cluster_state() else { return Ok(()) };
        let owned = self.master.keys.slots();
        let mut under_way = self.slots_being_restored(connections).await?;
        // A slot's round can still be queued behind another, and then only the peers know of it.
        if !self.has_failed_over() {
            self.recovery.wait_for_peer_discovery().await;
            under_way.extend_from(&self.recovery.peers.ask_for_suspect_slots().await.intersection(&owned));
        }
        cluster.slots.update(|table| {
            table.finish_epoch_round(&owned, begun_at, excluded);
            table.mark_suspect(&under_way);
        });
        Ok(())
    }

    fn report_to_register(&self, started_at: MonotonicTime, roster: &Roster, totals: RecoveryTotals) {
        if self.prior_knowledge != PriorKnowledge::OtherMasters {
            self.recovery.report_recovery((&self.master.keys, self.epoch), (None, started_at), roster, totals);
        }
    }

    /// Lists this node in the roster of an epoch that is open here, and waits until the round is complete.
    pub async fn join_roster(mut self, connections: &mut Connections<'_>) -> Result<RosterStatus, StoreError> {
        match self.take_part(connections, RoundTarget::OpenEpoch).await.1 {
            Ok(Outcome::Outdated) => Ok(RosterStatus::Outdated),
            Ok(_) => Ok(RosterStatus::Listed),
            Err(error) if is_roster_refused(self.router, &self.epoch.address, &error).await => {
                Ok(RosterStatus::Refused(error))
            }
            Err(error) => Err(error),
        }
    }

    async fn take_part<'r, 'c>(
        &mut self,
        connections: &'r mut Connections<'c>,
        target: fn(EpochFacts) -> RoundTarget,
    ) -> (RoundRunner<'r, 'c>, Result<Outcome, StoreError>)
    where
        'a: 'r,
    {
        let recovery = self.recovery;
        let first_read = self.read_roster(connections).await;
        self.has_started_after_round = self.prior_knowledge == PriorKnowledge::None
            && first_read.as_ref().is_ok_and(|(roster, _)| self.is_round_long_over(roster));
        let facts = EpochFacts {
            name: self.epoch.identity.epoch_name.clone(),
            has_failed_over: self.has_failed_over(),
            last_opened: recovery.epoch_history.lock().last_epoch(),
            earlier_round: self.epoch.earlier_round.get().copied().flatten(),
        };
        let participant =
            Participant::new(recovery.peers.own_name(), target(facts), recovery.node.settings.failover.grace_ms);
        let mut runner = RoundRunner { recovery, participant, connections, restorer: Restorer::new(recovery, false) };
        let outcome = match first_read {
            Ok(first_read) => runner.run(self, first_read).await,
            Err(error) => Err(error),
        };
        (runner, outcome)
    }

    /// Excluded slots stay in the roster for the whole epoch. A node that starts well after the round ignores them, because they have had a
    /// round of their own by then. If that is not over, the node learns it from [`Self::slots_being_restored`].
    fn is_round_long_over(&self, roster: &Roster) -> bool {
        let Node { store, settings, .. } = &*self.recovery.node;
        let age_ms = |at_s: u64| {
            (store.fences().upstream_now_us() / 1000).saturating_sub(at_s.saturating_add(1).saturating_mul(1000))
        };
        let is_old = |at_s| age_ms(at_s) > EXCLUSION_LIFETIME_GRACES * settings.failover.grace_ms;
        self.is_listed(roster) && roster.is_complete() && roster.first_round_at_s().is_some_and(is_old)
    }

    fn is_listed(&self, roster: &Roster) -> bool {
        roster.round().is_some_and(|round| round.epoch == self.epoch.identity.epoch_name)
    }

    /// Fails if the listed round is of a later epoch, which this node must not replace with its own.
    async fn read_verified(&self, connections: &mut Connections<'_>) -> Result<(Roster, RoundTrip), StoreError> {
        let (roster, trip) = connections.read_roster().await?;
        if roster.round().is_some_and(|listed| self.epoch.identity.can_change_to(&listed.epoch)) {
            verify(&mut connections.owner, &self.epoch.identity).await?;
        }
        // Only the first read is certain to precede this node's join. A later read can show this node as done in the current round, if a
        // lost connection has interrupted it.
        let is_done = self.is_listed(&roster) && roster.phase_of(&self.recovery.peers.own_name()) == Some(Phase::Done);
        self.epoch.earlier_round.get_or_init(|| is_done.then(|| roster.round_state().first_fence));
        Ok((roster, trip))
    }

    /// The cutoffs of the counters above which this node has a record, and whether those counters can show that a step is outdated.
    /// Nobody raises a counter before the round is over, and it cannot be over before this node has joined or been marked silent.
    async fn read_cutoffs(
        &mut self,
        roster: &Roster,
        connections: &mut Connections<'_>,
    ) -> Result<(Cutoffs, Trust), StoreError> {
        let stored = stored_counters(connections, self.highest.keys());
        let values = connections.read_counters(&stored).await?;
        let cutoff_max = self.cutoff_max(roster);
        let trust =
            if values.iter().flatten().any(|value| *value > cutoff_max) { Trust::DigestsOnly } else { Trust::Full };
        let mut cutoffs = Cutoffs::default();
        for (counter, highest) in &self.highest {
            let index = stored.binary_search(&connections.owner.stored_counter(*counter));
            match index.ok().and_then(|at| values[at]).map(|value| value.min(cutoff_max)) {
                Some(cutoff) => cutoffs.extend((*highest > cutoff).then_some((*counter, cutoff))),
                // The slot has begun to move, so its counter says nothing about its keys.
                None => _ = self.excluded.suspect.insert(counter.slot),
            }
        }
        Ok((cutoffs, trust))
    }

    /// The highest cutoff that this node accepts. A master with data from before this node's first epoch lacks every write since. Its
    /// counters can still be higher, if the nodes of that epoch never saw them.
    fn cutoff_max(&self, roster: &Roster) -> u64 {
        let roster_slot = self.master.keys.first_slot().map(Slot::number);
        let first_epoch = self.recovery.epoch_history.lock().first_epoch(roster_slot);
        match first_epoch.zip(roster.data_round_at_s()) {
            Some((first, data_at_s)) if data_at_s < first.at_s => first.first_fence.saturating_sub(1),
            _ => u64::MAX,
        }
    }

    /// Makes the fences jump if the roster lists another epoch. A node that has just started can learn of a failover only that way.
    fn jump_past_listed_epoch(&self, roster: &Roster) {
        let Some(listed) = roster.round().filter(|_| !self.is_listed(roster)) else { return };
        let began_us = roster.first_round_at_s().map_or(u64::MAX, |at_s| at_s.saturating_mul(1_000_000));
        self.recovery.node.store.fences().jump_past_listed_epoch(
            &listed.epoch,
            &self.epoch.identity.epoch_name,
            roster.nodes().map(|(_, record)| record.fence_offset_us).max(),
            listed.first_fence.saturating_sub(began_us).max(listed.fence_offset_us),
        );
    }

    /// Collects digests of all records. Returns `false`, and collects none, if they would take memory that the master needs for its
    /// clients.
    async fn collect_digests_for_late_node(
        &self,
        roster: &Roster,
        connections: &mut Connections<'_>,
        restorer: &mut Restorer<'_>,
    ) -> Result<bool, StoreError> {
        // This epoch began without a fence jump, so the late node's earlier records can have higher numbers than the locks held now.
        if roster.round_state().first_fence == 0 {
            self.recovery.peers.check_own_locks().await;
        }
        restorer.begin_for_late_node(all_records(&self.recovery.leases, |slot| self.master.keys.has_slot(slot)));
        let free_bytes = connections.owner.free_memory().await?.unwrap_or(u64::MAX);
        let fits = (restorer.own_digests(DigestList::Records).len() * DIGEST_BYTES) as u64
            <= free_bytes / DIGESTS_MEMORY_DIVISOR;
        if !fits {
            restorer.begin(Cutoffs::default(), Trust::Partial);
        }
        Ok(fits)
    }

    /// Makes every later number exceed those of earlier epochs, and lets the counters show what has been restored.
    async fn raise_counters(&self, runner: &mut RoundRunner<'_, '_>) -> Result<(), StoreError> {
        let RecoveryContext { node, checks, .. } = self.recovery;
        let Restorer { trust, cutoffs, .. } = &runner.restorer;
        let store = &node.store;
        self.recovery.leases.numbers().raise_all(store.fences().fence_floor() - 1);
        // Nodes that knew of no failover can have left the counters below this node's records.
        if matches!(trust, Trust::Full | Trust::Late { first_fence: 0, .. }) {
            let stored = stored_counters(runner.connections, cutoffs.keys());
            runner.connections.owner.raise_counters(&stored, &store.recovery_store()).await?;
        }
        // The counters are above these records already, so a replica could have those counters and still lack what was restored.
        if *trust != Trust::Full && !cutoffs.is_empty() {
            checks.request_full_check(Box::new(|| {}));
        }
        Ok(())
    }

    /// The slots that other nodes have found to have lost keys, and have yet to open. A node that has just started has not seen the move
    /// that caused the loss.
    async fn slots_being_restored(&self, connections: &mut Connections<'_>) -> Result<SlotSet, StoreError> {
        let Some(steady_slot) = self.master.keys.steady_slot() else { return Ok(SlotSet::default()) };
        let roster = match connections.owner.read_slot_roster(steady_slot).await {
            Err(error) if error.is_permanent_refusal() || error.is_caused_by_move() => Roster::default(),
            read => read?,
        };
        let mut slots = roster.excluded_slots().suspect;
        if let Some(scope) = roster.scope().filter(|scope| scope.restores_all) {
            let unchecked = roster.excluded_slots().unchecked;
            slots.extend(scope.slots.iter().filter(|slot| !roster.is_complete() || unchecked.contains(*slot)));
        }
        Ok(slots)
    }

    /// The lowest fence that a holder may keep. This node's own limit can be above the roster's, if the master has lost it or the node that
    /// started the round did not know it.
    fn min_trusted_fence(&self, roster: &Roster) -> u64 {
        let round = roster.round_state();
        let is_unrecorded = self.has_failed_over() && round.has_missed_node && round.first_fence == 0;
        let own = if is_unrecorded { self.recovery.node.store.fences().min_fence_since_failover() } else { 0 };
        roster.min_trusted_fence().max(self.recovery.epoch_history.lock().min_trusted_fence()).max(own)
    }

    fn record_completion(&self, roster: &Roster, totals: RecoveryTotals, started_at: MonotonicTime) {
        let RecoveryContext { state, peers, epoch_history, .. } = self.recovery;
        let Node { clock, membership, .. } = &*self.recovery.node;
        // Later rounds do not wait for these nodes unless they show up.
        let silent: Vec<&str> = roster.silent_nodes().collect();
        silent.iter().for_each(|node| membership.roster().forget_lease_keeper(node));
        if silent.iter().any(|node| !self.recovery.is_node_gone(node)) {
            peers.expect_late_node();
        }
        epoch_history.lock().record_opened_epoch(self.master.keys.first_slot().map(Slot::number), roster);
        if self.has_failed_over() {
            let RecoveryTotals { restored, removed, conflicts, .. } = totals;
            let duration_us = clock.now().micros_since(started_at);
            state.count_recovery(duration_us);
            let upstream = &*self.epoch.address.to_string();
            let duration_ms = duration_us / 1000;
            tracing::info!(master = %upstream, restored, removed, conflicts, ?silent, duration_ms, "recovered the locks on a new master");
            let silent_nodes = silent.len() as u64;
            let event = SystemEvent::Recovered { upstream, restored, removed, conflicts, silent_nodes, duration_ms };
            self.recovery.node.events.emit_system_event(&event, clock.steady_unix_ms());
        }
    }
}

impl RoundDriver for EpochRound<'_> {
    /// A master that has just started or been promoted may have had other nodes, which have yet to reconnect.
    async fn read_roster(&mut self, connections: &mut Connections<'_>) -> Result<(Roster, RoundTrip), StoreError> {
        let mut read = self.read_verified(connections).await?;
        if self.is_listed(&read.0) || self.prior_knowledge != PriorKnowledge::None || self.epoch.is_recovered() {
            return Ok(read);
        }
        if read.0.round().is_none()
            && let Some(deadline) =
                rejoin_deadline(self.recovery, self.master, &mut connections.owner, &self.epoch.identity).await?
        {
            if !self.recovery.leases.is_starting() {
                log_wait(self.recovery, &self.epoch.address, deadline);
            }
            while !self.is_listed(&read.0) && Instant::now() < deadline {
                tokio::time::sleep_until(deadline.min(Instant::now() + START_WAIT_POLL_INTERVAL)).await;
                read = self.read_verified(connections).await?;
            }
        }
        self.recovery.wait_for_peer_discovery().await;
        Ok(read)
    }

    async fn prepare(
        &mut self,
        selection: RecordSelection,
        roster: &Roster,
        connections: &mut Connections<'_>,
        restorer: &mut Restorer<'_>,
    ) -> Result<Preparation, StoreError> {
        let mut has_all_digests = true;
        match selection {
            RecordSelection::AboveCounters => {
                let (cutoffs, trust) = self.read_cutoffs(roster, connections).await?;
                restorer.begin(cutoffs, trust);
            }
            RecordSelection::Late => {
                restorer.begin(self.highest.keys().map(|counter| (*counter, 0)).collect(), Trust::Full)
            }
            RecordSelection::ForLateNode => {
                has_all_digests = self.collect_digests_for_late_node(roster, connections, restorer).await?
            }
            RecordSelection::Nothing | RecordSelection::Slots(_) => restorer.begin(Cutoffs::default(), Trust::Partial),
        }
        self.jump_past_listed_epoch(roster);
        Ok(Preparation {
            restores: !self.highest.is_empty(),
            is_incomplete: !has_all_digests || self.recovery.has_dropped_records(),
            excluded: self.excluded.clone(),
            missed_rounds: Vec::new(),
        })
    }

    fn announce(&self, nodes: &[String]) {
        self.recovery.peers.announce_round(nodes);
        // Those nodes may be looking for the roster in another slot, by a newer map.
        self.router.cluster_state().inspect(|cluster| cluster.request_refresh());
    }

    /// A crashed node stays in the rosters of all masters, and in those that move with a slot. Only a failover is a reason to wait again.
    fn is_presumed_dead(&self, node: &str) -> bool {
        !self.has_failed_over() && self.recovery.is_still_silent(node)
    }
}

/// The counters on the master that serve `counters`, sorted.
fn stored_counters<'c>(connections: &Connections<'_>, counters: impl Iterator<Item = &'c CounterId>) -> Vec<CounterId> {
    let mut stored: Vec<CounterId> = counters.map(|counter| connections.owner.stored_counter(*counter)).collect();
    stored.sort_unstable();
    stored.dedup();
    stored
}
