//! Brings one master up to date with this node's ledgers, in step with the other nodes: note, clear, restore.

use std::rc::Rc;

use super::reclaimer::Reclaimer;
use super::records::{all_records, collect_notes, highest_numbers};
use super::redo::{Redo, STEP_ATTEMPTS_MAX};
use super::round::{NoteList, RoundError, RoundMember, WatchedRound};
use crate::reclaim_state::{EpochStart, RecoveryTotals};
use lockgate_core::domain::FastMap;
use lockgate_core::reclaim::{
    CounterId, Cutoffs, NOTE_BYTES, Note, NoteSet, PEER_RETENTION_MS, Phase, RedoPhase, Trust,
};
use lockgate_store::StoreError;
use lockgate_store::reclaim::MasterConnection;
use lockgate_telemetry::events::SystemEvent;
use lockgate_upstream::epoch::Epoch;
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;

/// An open node's notes for a late one use at most this fraction of the master's free memory.
const NOTES_MEMORY_DIVISOR: u64 = 8;
/// The keys of one round trip. Other clients' commands run between the round trips.
const STEPS_PER_ROUND_TRIP: usize = 1024;

/// What an open node finds when it looks at the roster.
pub enum Report {
    Listed,
    /// It is listed in a round that is not complete. Nobody may be waiting for that round, as after a flush, and a node that starts would.
    Incomplete,
    Refused(StoreError),
    /// Other nodes are recovering this master from the start, so this one has to take part again.
    Outdated,
}

pub struct Recovery<'a> {
    member: RoundMember<'a>,
    redo: Redo<'a>,
    master: &'a LockMaster,
    router: &'a Rc<Router>,
    reclaimer: &'a Reclaimer,
}

impl<'a> Recovery<'a> {
    pub fn new(
        reclaimer: &'a Reclaimer,
        router: &'a Rc<Router>,
        master: &'a LockMaster,
        connection: MasterConnection,
        epoch: &'a Epoch,
    ) -> Self {
        let member = RoundMember::new(reclaimer, connection, epoch);
        Recovery { member, redo: Redo::new(reclaimer), master, router, reclaimer }
    }

    /// Recovers a new epoch. Returns the lowest fence that a holder may keep, unless the nodes could not recover together, and what the
    /// master has refused. `has_failed_over` says that this node has known an earlier epoch.
    pub async fn run(mut self, has_failed_over: bool) -> Result<(Option<u64>, Option<StoreError>), StoreError> {
        let Reclaimer { clock, store, state, .. } = self.reclaimer;
        let started_at = clock.now();
        // A master that this node meets for the first time has lost nothing, even if a slot with its leases has just moved there.
        let highest = match has_failed_over {
            true => highest_numbers(store.leases(), |slot| self.master.keys.has_slot(slot)),
            false => FastMap::default(),
        };
        let min_trusted_fence = loop {
            match self.take_part(&highest, has_failed_over).await {
                Ok(()) => break Some(self.min_trusted_fence(has_failed_over)),
                Err(RoundError::Superseded) => {}
                // A full master grants nothing, and must not begin to before the leases are back.
                Err(RoundError::Store(error)) if has_failed_over && error.is_out_of_memory() => return Err(error),
                Err(RoundError::Store(error)) if self.is_roster_refused(&error).await => {
                    self.redo.refusal = Some(error);
                    self.member.go_alone();
                    self.begin_redo(without_cutoffs(&highest), Trust::Partial);
                    if let Err(RoundError::Store(error)) = self.clear_and_restore().await {
                        return Err(error);
                    }
                    break None;
                }
                Err(RoundError::Store(error)) => return Err(error),
            }
        };
        self.finish_redo().await?;
        let silent = self.member.forget_silent_nodes();
        if silent.iter().any(|node| !self.reclaimer.is_node_gone(node)) {
            state.expect_late_node();
        }
        state.set_last_epoch(self.master.keys.first_slot(), &self.member.roster);
        if let Some(at_s) = self.member.roster.first_round_at_s() {
            let first_fence = self.member.roster.round_state().first_fence;
            state.record_opened_epoch(self.master.keys.first_slot(), EpochStart { at_s, first_fence });
        }
        let RecoveryTotals { restored, removed, conflicts } = self.redo.totals;
        if has_failed_over {
            let duration_us = clock.now().micros_since(started_at);
            state.count_recovery(duration_us);
            let upstream = self.master.links.endpoint().address.to_string();
            let duration_ms = duration_us / 1000;
            tracing::info!(master = %upstream, restored, removed, conflicts, ?silent, duration_ms, "recovered the locks on a new master");
            let upstream = &*upstream;
            let silent_nodes = silent.len() as u64;
            let event = SystemEvent::Reclaimed { upstream, restored, removed, conflicts, silent_nodes, duration_ms };
            self.reclaimer.events.emit_system_event(&event, clock.steady_unix_ms());
        }
        Ok((min_trusted_fence, self.redo.refusal))
    }

    /// Whether locking has to go on without the roster: the master refuses it for good, or all its slots are being moved.
    async fn is_roster_refused(&self, error: &StoreError) -> bool {
        let line = error.to_string();
        if !line.starts_with("TRYAGAIN ") && !line.starts_with("ASK ") {
            return error.is_permanent_refusal() && !error.is_redirect();
        }
        if let Some(cluster) = self.router.cluster_state() {
            cluster.refresh_slot_map().await;
        }
        self.router.lock_masters().iter().any(|master| master.keys.first_slot() == self.master.keys.first_slot())
    }

    /// The roster's limit, or a higher one that the master has lost or the round's starter did not know.
    fn min_trusted_fence(&self, has_failed_over: bool) -> u64 {
        let round = self.member.roster.round_state();
        let is_unrecorded = has_failed_over && round.has_missed_node && round.first_fence == 0;
        let own = if is_unrecorded { self.reclaimer.store.fences().min_fence_since_failover() } else { 0 };
        self.member.roster.min_trusted_fence().max(self.reclaimer.state.min_trusted_fence()).max(own)
    }

    /// `highest` has the highest number that this node has from each of the master's counters.
    async fn take_part(&mut self, highest: &FastMap<CounterId, u64>, has_failed_over: bool) -> Result<(), RoundError> {
        self.member.read().await?;
        if !self.member.is_epoch_listed() && !has_failed_over {
            self.member.wait_for_earlier_nodes().await?;
        }
        let restores = !highest.is_empty();
        let is_return = self.member.is_return();
        let can_join = self.member.own_phase() == Some(Phase::Expected) && !self.member.roster.may_lack_notes();
        let needs_new_round = is_return || (restores && !can_join);
        let is_late = self.member.is_epoch_listed() && !is_return && self.member.roster.has_been_completed();
        let trust = if self.reclaimer.state.has_unnumbered_peers() { Trust::Partial } else { Trust::Full };
        // Nobody raises a counter before the round is over, and it cannot be over before this node has joined or been marked silent.
        let (cutoffs, trust) = match trust == Trust::Full && !is_late {
            true => self.read_cutoffs(highest).await?,
            false => (without_cutoffs(highest), trust),
        };
        let notes = self.begin_redo(cutoffs, trust);
        self.member
            .join(if restores { Phase::Noted } else { Phase::Done }, &notes, needs_new_round, has_failed_over)
            .await?;
        if restores {
            // Another node may have completed the round since it was read, which makes this one late.
            if self.member.roster.round_state().is_late != is_late {
                return Err(RoundError::Superseded);
            }
            self.member.wait_for_all(Phase::Noted).await?;
            if is_late {
                self.member.renew_notes().await?;
            }
            let has_foreign_notes = self.member.read_notes(NoteList::Records, &mut self.redo.notes).await?;
            if is_late {
                self.redo.trust = self.late_trust();
            } else if has_foreign_notes {
                self.redo.trust = Trust::Partial;
            }
            self.clear_and_restore().await?;
        }
        self.member.wait_for_all(Phase::Done).await?;
        self.member.delete_notes().await;
        Ok(())
    }

    /// The cutoffs of the counters above which this node has a record, and whether those counters can show that a step is outdated.
    async fn read_cutoffs(&mut self, highest: &FastMap<CounterId, u64>) -> Result<(Cutoffs, Trust), StoreError> {
        let stored = self.stored_counters(highest.keys());
        let values = self.member.connection.read_counters(&stored).await?;
        let cutoff_max = self.cutoff_max();
        let trust = if values.iter().any(|value| *value > cutoff_max) { Trust::NotesOnly } else { Trust::Full };
        let cutoff = |counter| {
            let index = stored.binary_search(&self.member.connection.stored_counter(counter));
            index.map_or(0, |at| values[at].min(cutoff_max))
        };
        let cutoffs = highest.iter().map(|(counter, number)| (*counter, cutoff(*counter), *number));
        let below_records = cutoffs.filter(|(_, cutoff, number)| number > cutoff);
        Ok((below_records.map(|(counter, cutoff, _)| (counter, cutoff)).collect(), trust))
    }

    /// Data from before this node's first epoch lacks every write since. Its counters can still be higher, if no node of that epoch knew them.
    fn cutoff_max(&self) -> u64 {
        let first_epoch = self.reclaimer.state.first_epoch(self.master.keys.first_slot());
        match first_epoch.zip(self.member.roster.data_round_at_s()) {
            Some((first, data_at_s)) if data_at_s < first.at_s => first.first_fence.saturating_sub(1),
            _ => u64::MAX,
        }
    }

    fn stored_counters<'c>(&self, counters: impl Iterator<Item = &'c CounterId>) -> Vec<CounterId> {
        let mut stored: Vec<CounterId> =
            counters.map(|counter| self.member.connection.stored_counter(*counter)).collect();
        stored.sort_unstable();
        stored.dedup();
        stored
    }

    /// Returns this node's notes.
    fn begin_redo(&mut self, cutoffs: Cutoffs, trust: Trust) -> Vec<Note> {
        let notes = collect_notes(self.reclaimer.store.leases(), &cutoffs);
        (self.redo.cutoffs, self.redo.trust, self.redo.notes) = (cutoffs, trust, NoteSet::default());
        self.redo.notes.extend(notes.iter().copied());
        notes
    }

    /// The open nodes may have forgotten, or taken with them, holds that they have granted since the first round of this epoch.
    fn late_trust(&self) -> Trust {
        let round = self.member.roster.round_state();
        let first_round_at_ms = self.member.roster.first_round_at_s().unwrap_or(0).saturating_mul(1000);
        let age_ms = (self.reclaimer.store.fences().upstream_now_us() / 1000).saturating_sub(first_round_at_ms);
        Trust::Late {
            first_fence: round.first_fence,
            is_informed: !round.has_missed_node && age_ms < PEER_RETENTION_MS,
        }
    }

    /// Released values go first, on all nodes: a token that was released can have been used again through another node.
    async fn clear_and_restore(&mut self) -> Result<(), RoundError> {
        let unclaimed_locks = self.redo.unclaimed_locks();
        for ledger in self.redo.ledgers() {
            self.redo.apply_notes(ledger);
            self.member.report_progress().await?;
        }
        self.run_phase(RedoPhase::Clear).await?;
        self.member.report(Phase::Cleared, &unclaimed_locks).await?;
        self.member.wait_for_all(Phase::Cleared).await?;
        if self.redo.notes.has_unclaimed() {
            let mut locks = NoteSet::default();
            self.member.read_notes(NoteList::UnclaimedLocks, &mut locks).await?;
            self.redo.claim_locks(&locks);
        }
        self.run_phase(RedoPhase::Restore).await?;
        self.member.report(Phase::Done, &[]).await
    }

    async fn run_phase(&mut self, phase: RedoPhase) -> Result<(), RoundError> {
        let store = self.reclaimer.store.reclaim_store();
        let ledgers = self.redo.ledgers();
        let mut steps = Vec::new();
        for (index, ledger) in ledgers.iter().enumerate() {
            steps.extend(self.redo.first_steps(ledger, phase));
            if steps.len() < STEPS_PER_ROUND_TRIP && index + 1 < ledgers.len() {
                continue;
            }
            for _ in 0..STEP_ATTEMPTS_MAX {
                let mut due = std::mem::take(&mut steps);
                self.member.connection.sort_steps(&mut due);
                let by_db = due.chunk_by(|one, next| one.key.db == next.key.db);
                for batch in by_db.flat_map(|steps| steps.chunks(STEPS_PER_ROUND_TRIP)) {
                    self.member.report_progress().await?;
                    let router = self.router.service_caller(batch[0].key.db);
                    let outcomes = self.member.connection.run_steps(batch, (&store, &router)).await?;
                    steps.extend(self.redo.next_steps(batch, &outcomes)?);
                }
            }
            steps.clear();
        }
        Ok(())
    }

    /// Makes every later number exceed those of earlier epochs, and lets the counters show what has been redone.
    async fn finish_redo(&mut self) -> Result<(), StoreError> {
        let Reclaimer { store, state, .. } = self.reclaimer;
        store.leases().numbers().raise_all(store.fences().fence_floor() - 1);
        // Nodes that knew of no failover can have left the counters below this node's records.
        if matches!(self.redo.trust, Trust::Full | Trust::Late { first_fence: 0, .. }) {
            let stored = self.stored_counters(self.redo.cutoffs.keys());
            self.member.connection.raise_counters(&stored, &store.reclaim_store()).await?;
        }
        // The counters are above these records already, so a replica could have them and still lack what was restored.
        if self.redo.trust != Trust::Full && !self.redo.cutoffs.is_empty() {
            state.request_full_check(Box::new(|| {}));
        }
        Ok(())
    }

    /// Lists this node in the roster of an epoch that is open here. If a late node has started a round, it gets this node's notes.
    pub async fn report(mut self, watched: &mut WatchedRound) -> Result<Report, StoreError> {
        loop {
            match self.try_report(watched).await {
                Ok(report) => return Ok(report),
                Err(RoundError::Superseded) => {}
                Err(RoundError::Store(error)) if self.is_roster_refused(&error).await => {
                    return Ok(Report::Refused(error));
                }
                Err(RoundError::Store(error)) => return Err(error),
            }
        }
    }

    async fn try_report(&mut self, watched: &mut WatchedRound) -> Result<Report, RoundError> {
        self.member.read().await?;
        if self.member.own_phase() != Some(Phase::Done) {
            if self.member.is_recovered_again() {
                return Ok(Report::Outdated);
            }
            self.join_as_open_node().await?;
        }
        self.member.mark_silent_since(watched).await?;
        Ok(if self.member.roster.is_complete() { Report::Listed } else { Report::Incomplete })
    }

    async fn join_as_open_node(&mut self) -> Result<(), RoundError> {
        let is_awaited = self.member.is_epoch_listed()
            && self.member.roster.round_state().is_late
            && !self.member.roster.is_complete();
        let notes = if is_awaited { self.notes_for_late_node().await? } else { Vec::new() };
        self.member.join(Phase::Done, &notes, false, false).await?;
        self.member.delete_notes().await;
        Ok(())
    }

    /// Notes on all records, or none if they would take the memory that the master needs for its clients.
    async fn notes_for_late_node(&mut self) -> Result<Vec<Note>, StoreError> {
        // This epoch began without a fence jump, so the late node's earlier records can have higher numbers than the locks held now.
        if self.member.roster.round_state().first_fence == 0 {
            self.member.adopt_fences();
            self.reclaimer.peers.check_own_locks().await;
        }
        let leases = self.reclaimer.store.leases();
        let notes = collect_notes(leases, &all_records(leases, |slot| self.master.keys.has_slot(slot)));
        let free_bytes = self.member.connection.free_memory().await?.unwrap_or(u64::MAX);
        self.member.has_withheld_notes = (notes.len() * NOTE_BYTES) as u64 > free_bytes / NOTES_MEMORY_DIVISOR;
        Ok(if self.member.has_withheld_notes { Vec::new() } else { notes })
    }
}

/// Makes a recovery look at all records.
fn without_cutoffs(highest: &FastMap<CounterId, u64>) -> Cutoffs {
    highest.keys().map(|counter| (*counter, 0)).collect()
}
