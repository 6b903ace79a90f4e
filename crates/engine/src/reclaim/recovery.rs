//! Brings one master up to date with this node's ledgers, in step with the other nodes: post notes, delete what has ended, restore leases.

use std::rc::Rc;

use super::notes::newest_notes;
use super::outcomes::{Outcomes, STEP_ATTEMPTS_MAX};
use super::reclaimer::Reclaimer;
use super::round::{RoundError, RoundMember};
use crate::reclaim_state::RecoveryTotals;
use lockgate_core::domain::MonotonicTime;
use lockgate_core::reclaim::{
    ClockSample, Ledger, Mark, NOTE_BYTES, NOTE_RETENTION_MS, NoteDemand, NoteSet, Phase, RecoveryScope, RecoveryStep,
    RoundState,
};

use lockgate_store::reclaim::MasterConnection;
use lockgate_store::{KeyLayout, StoreError};
use lockgate_telemetry::events::SystemEvent;
use lockgate_upstream::lock_masters::LockMaster;
use lockgate_upstream::router::Router;

/// A node posts at most this many notes, the newest ones. Its peers have learnt of older changes from their own checks.
const NOTES_MAX: usize = 1 << 17;
/// This many are posted however little memory the master has.
const NOTES_MIN: usize = 256;
/// The master holds several copies of the notes while it stores them.
const NOTES_MEMORY_DIVISOR: usize = 8;
/// The keys of one round trip. Other clients' commands run between the round trips.
const STEPS_PER_ROUND_TRIP: usize = 1024;

pub struct Recovery<'a> {
    member: RoundMember<'a>,
    outcomes: Outcomes<'a>,
    peer_notes: Option<(NoteSet, ClockSample)>,
    /// The master has every write that was answered before this time.
    mark: MonotonicTime,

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
        epoch: &'a str,
    ) -> Self {
        let member = RoundMember::new(reclaimer, connection, epoch);
        Recovery {
            member,
            outcomes: Outcomes::new(reclaimer),
            peer_notes: None,
            mark: MonotonicTime(0),

            master,
            router,
            reclaimer,
        }
    }

    /// Recovers a new epoch. Returns the lowest fence that a holder may keep, unless the nodes could not recover together, and what the
    /// master has refused. `has_failed_over` says that this node has known an earlier epoch.
    pub async fn run(mut self, has_failed_over: bool) -> Result<(Option<u64>, Option<StoreError>), StoreError> {
        let started_at = self.reclaimer.clock.now();
        let leases = self.reclaimer.store.leases();
        // A master that this node meets for the first time has lost nothing, even if a slot with its leases has just moved there.
        let may_have_lost = has_failed_over || self.reclaimer.state.may_lack_inherited_leases(self.member.epoch);
        let restores = may_have_lost
            && leases.ledgers().iter().any(|ledger| ledger.lock().has_entry_in(&|key| self.master.keys.contains(key)));
        let min_trusted_fence = loop {
            match self.take_part(restores, has_failed_over).await {
                Ok(()) => break Some(self.min_trusted_fence(has_failed_over)),
                Err(RoundError::Superseded) => {}
                // A full master grants nothing, and must not begin to before the leases are back.
                Err(RoundError::Store(error)) if has_failed_over && error.is_out_of_memory() => return Err(error),
                Err(RoundError::Store(error)) if self.is_roster_refused(&error).await => {
                    self.outcomes.refusal = Some(error);
                    self.member.go_alone();
                    if let Err(RoundError::Store(error)) = self.clear_and_restore().await {
                        return Err(error);
                    }
                    break None;
                }
                Err(RoundError::Store(error)) => return Err(error),
            }
        };
        let silent = self.member.forget_silent_nodes();
        self.forget_uncertain_ends(&self.member.roster.round_state());
        let RecoveryTotals { restored, removed, conflicts } = self.outcomes.totals;
        if has_failed_over || restored + removed + conflicts > 0 {
            let duration_us = self.reclaimer.clock.now().micros_since(started_at);
            self.reclaimer.state.count_recovery(duration_us);
            let upstream = self.master.links.endpoint().address.to_string();
            let duration_ms = duration_us / 1000;
            tracing::info!(master = %upstream, restored, removed, conflicts, ?silent, duration_ms, "recovered the locks on a new master");
            let upstream = &*upstream;
            let silent_nodes = silent.len() as u64;
            let event = SystemEvent::Reclaimed { upstream, restored, removed, conflicts, silent_nodes, duration_ms };
            self.reclaimer.events.emit_system_event(&event, self.reclaimer.clock.steady_unix_ms());
        }
        Ok((min_trusted_fence, self.outcomes.refusal))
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

    fn forget_uncertain_ends(&self, round: &RoundState) {
        for ledger in self.reclaimer.store.leases().ledgers() {
            ledger.lock().forget_uncertain_ends(&|key| self.master.keys.contains(key), round);
        }
    }

    /// The roster's limit, or a higher one that the master has lost or the round's starter did not know.
    fn min_trusted_fence(&self, has_failed_over: bool) -> u64 {
        let round = self.member.roster.round_state();
        let is_unrecorded = has_failed_over && round.has_missed_node && round.first_fence == 0;
        let own = if is_unrecorded { self.reclaimer.store.fences().min_fence_since_failover() } else { 0 };
        self.member.roster.min_trusted_fence().max(self.reclaimer.state.min_trusted_fence()).max(own)
    }

    async fn read_roster(&mut self) -> Result<(), StoreError> {
        self.member.read().await?;
        let mark = self.member.roster.mark_of(&self.reclaimer.peers.own_name());
        let is_valid = |mark: &Mark| {
            mark.slots_hash == self.master.keys.slots_hash() && self.reclaimer.store.key_layout() != KeyLayout::Sharded
        };
        self.mark = mark.filter(is_valid).map_or(MonotonicTime(0), |mark| mark.at);
        Ok(())
    }

    async fn take_part(&mut self, restores: bool, has_failed_over: bool) -> Result<(), RoundError> {
        self.read_roster().await?;
        if !self.member.is_epoch_listed() && !has_failed_over {
            self.member.wait_for_introductions().await?;
        }
        if self.member.was_marked_silent() {
            self.forget_uncertain_ends(&RoundState { is_late: true, ..self.member.roster.round_state() });
        }
        let needs_new_round = restores && self.member.own_phase() != Some(Phase::Expected);
        let is_in_progress = needs_new_round || !self.member.is_epoch_listed() || !self.member.roster.is_complete();
        let exchanges_notes = is_in_progress && !self.member.is_alone();
        let (notes, clock) = if exchanges_notes && restores { Some(self.notes().await?) } else { None }.unzip();
        self.member
            .join(if restores { Phase::Noted } else { Phase::Done }, notes.as_deref(), needs_new_round, has_failed_over)
            .await?;
        if restores {
            self.member.wait_for_all(Phase::Noted).await?;
            if let Some(clock) = clock {
                self.apply_notes(&clock).await?;
            }
            self.clear_and_restore().await?;
        }
        self.member.wait_for_all(Phase::Done).await?;
        if exchanges_notes {
            self.member.delete_notes().await;
        }
        Ok(())
    }

    /// Lists this node in the roster of an epoch that is open here. If a late node has started a round, it gets this node's notes.
    pub async fn report(mut self) -> Result<Option<StoreError>, StoreError> {
        loop {
            match self.try_report().await {
                Ok(()) => return Ok(None),
                Err(RoundError::Superseded) => {}
                Err(RoundError::Store(error)) if self.is_roster_refused(&error).await => return Ok(Some(error)),
                Err(RoundError::Store(error)) => return Err(error),
            }
        }
    }

    async fn try_report(&mut self) -> Result<(), RoundError> {
        self.read_roster().await?;
        if self.member.own_phase() == Some(Phase::Done) {
            return Ok(());
        }
        let is_awaited = self.member.is_epoch_listed() && !self.member.roster.is_complete();
        let notes = if is_awaited { Some(self.notes().await?.0) } else { None };
        self.member.join(Phase::Done, notes.as_deref(), false, false).await?;
        if is_awaited {
            self.member.delete_notes().await;
        }
        Ok(())
    }

    /// How many notes this node may post. The leases come next, so the notes of all nodes leave most of the master's free memory.
    async fn notes_max(&mut self) -> Result<usize, StoreError> {
        if self.reclaimer.store.leases().usage().entries <= NOTES_MIN {
            return Ok(NOTES_MIN);
        }
        let Some(free_bytes) = self.member.connection.free_memory().await? else { return Ok(NOTES_MAX) };
        let peer_count = self.reclaimer.membership.roster().lease_keepers().len().max(self.member.other_nodes().len());
        let share_bytes = usize::try_from(free_bytes).unwrap_or(usize::MAX) / NOTES_MEMORY_DIVISOR / (peer_count + 1);
        Ok((share_bytes / NOTE_BYTES).clamp(NOTES_MIN, NOTES_MAX))
    }

    fn note_demand(&self) -> NoteDemand {
        let roster = &self.member.roster;
        if self.member.is_epoch_listed() && (roster.round_state().is_late || roster.is_complete()) {
            return NoteDemand::Late;
        }
        let slots_hash = self.master.keys.slots_hash();
        let mut nodes = self.member.other_nodes().into_iter().chain(self.reclaimer.membership.roster().lease_keepers());
        let has_mark = |node: String| roster.mark_of(&node).is_some_and(|mark| mark.slots_hash == slots_hash);
        if nodes.all(has_mark) { NoteDemand::Recent } else { NoteDemand::All }
    }

    /// Whether the nodes may have forgotten, or taken with them, holds that they have granted since the first round of this epoch.
    fn may_lack_later_holds(&self) -> bool {
        let round = self.member.roster.round_state();
        let first_round_at_ms = self.member.roster.first_round_at_s().unwrap_or(0).saturating_mul(1000);
        let now_ms = self.reclaimer.store.fences().upstream_now_us() / 1000;
        round.is_late && (round.has_missed_node || now_ms.saturating_sub(first_round_at_ms) >= NOTE_RETENTION_MS)
    }

    /// This node's notes, and the reading of the master's clock on which their times are based.
    async fn notes(&mut self) -> Result<(Vec<u8>, ClockSample), StoreError> {
        let notes_max = self.notes_max().await?;
        let clock = self.member.connection.sample_clock().await?;
        let scope = RecoveryScope { has_key: &|key| self.master.keys.contains(key), mark: self.mark };
        let notes = newest_notes(self.reclaimer.store.leases(), scope, self.note_demand(), &clock, notes_max);
        Ok((self.member.tag_notes(notes), clock))
    }

    async fn apply_notes(&mut self, clock: &ClockSample) -> Result<(), RoundError> {
        let mut notes = NoteSet::default();
        for node in self.member.other_nodes() {
            let posted = self.member.connection.read_notes(&node).await?;
            notes.add_encoded(self.member.untag_notes(&posted));
        }
        for ledger in self.reclaimer.store.leases().ledgers().iter().filter(|_| !notes.is_empty()) {
            let lost = ledger.lock().apply_notes(&notes, self.mark, clock, &self.member.roster.round_state());
            lost.iter().for_each(|lease| self.outcomes.on_lease_lost(lease));
            self.member.report_progress().await?;
        }
        self.peer_notes = Some((notes, *clock));
        Ok(())
    }

    /// Ended values go first, on all nodes: a token that was released can have been used again through another node.
    async fn clear_and_restore(&mut self) -> Result<(), RoundError> {
        let keys = &self.master.keys;
        let leases = self.reclaimer.store.leases();
        let scope = RecoveryScope { has_key: &|key| keys.contains(key), mark: self.mark };
        for ledger in leases.ledgers().iter().filter(|_| self.may_lack_later_holds()) {
            ledger.lock().require_verification(scope.has_key);
        }
        self.run_steps(&|ledger| ledger.removal_steps(scope, leases.now())).await?;
        for ledger in leases.ledgers() {
            let lost = ledger.lock().end_unverified_leases(scope.has_key, leases.now());
            lost.iter().for_each(|lease| self.outcomes.on_lease_lost(lease));
        }
        self.member.report(Phase::Cleared).await?;
        self.member.wait_for_all(Phase::Cleared).await?;
        self.run_steps(&|ledger| ledger.restore_steps(scope, leases.now())).await?;
        self.member.report(Phase::Done).await
    }

    /// Runs the steps that `plan` returns for each ledger.
    async fn run_steps(&mut self, plan: &dyn Fn(&Ledger) -> Vec<RecoveryStep>) -> Result<(), RoundError> {
        let ledgers = self.reclaimer.store.leases().ledgers();
        let mut steps = Vec::new();
        for (index, ledger) in ledgers.iter().enumerate() {
            steps.extend(plan(&ledger.lock()));
            if steps.len() < STEPS_PER_ROUND_TRIP && index + 1 < ledgers.len() {
                continue;
            }
            for _ in 0..STEP_ATTEMPTS_MAX {
                let mut due = std::mem::take(&mut steps);
                self.member.connection.sort_steps(&mut due);
                let by_db = due.chunk_by(|one, next| one.key.db == next.key.db);
                for batch in by_db.flat_map(|steps| steps.chunks(STEPS_PER_ROUND_TRIP)) {
                    self.member.report_progress().await?;
                    steps.extend(self.run_batch(batch).await?);
                }
            }
            steps.clear();
        }
        Ok(())
    }

    /// Runs steps of one database, and returns those that follow from them.
    async fn run_batch(&mut self, steps: &[RecoveryStep]) -> Result<Vec<RecoveryStep>, StoreError> {
        let router = self.router.service_caller(steps[0].key.db);
        let (outcomes, trip) =
            self.member.connection.run_steps(steps, (&self.reclaimer.store.reclaim_store(), &router)).await?;
        self.outcomes.apply(steps, &outcomes, trip, &self.member.roster.round_state(), self.peer_notes.as_slice())
    }
}
