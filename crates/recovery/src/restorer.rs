//! Restores this node's records in one round: compares them with the digests, runs the steps for them, and counts the outcomes.
//!
//! A lock that the master refuses, or whose key keeps changing, is reported like a conflict. So is another owner's earlier hold that a late
//! node finds, because that owner may be using it again. A direct client's lock that is replaced counts only if the master had started
//! empty.

use std::collections::VecDeque;

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::recovery::{ExcludedSlots, Ledger, RecoveryStep, ReleasedTokens, Snapshot};
use lockgate_core::value::{LockValue, owner_of};
use lockgate_store::StoreError;
use lockgate_upstream::cluster::slot::Slot;
use parking_lot::Mutex;

use crate::connections::Connections;
use crate::context::RecoveryContext;
use crate::logic::restore::{Cutoffs, Digest, DigestSet, LostLease, Resolution, Trust, WritePhase};
use crate::logic::{DigestList, Roster, restore};
use crate::records::collect_digests;
use crate::storage::StepOutcome;

/// How often a key is tried if its value keeps changing.
const STEP_ATTEMPTS_MAX: usize = 4;
/// The keys of one round trip. Other clients' commands run between the round trips.
const STEPS_PER_ROUND_TRIP: usize = 1024;
/// Further conflicts of one recovery are only counted.
const CONFLICTS_LOGGED_MAX: u64 = 20;

/// What one recovery has done.
#[derive(Debug, Clone, Copy, Default)]
pub struct RecoveryTotals {
    pub restored: u64,
    pub removed: u64,
    pub conflicts: u64,
    /// The recovery has failed to restore a `LOCK.*` hold that had not ended.
    pub has_lost_hold: bool,
    /// A lease of this node has given way to a peer's later record.
    pub has_yielded_lease: bool,
}

/// How far a phase has come.
#[derive(Default)]
struct Progress {
    /// The number of ledgers that have been compared with the digests, and the number whose steps have been queued.
    compared: usize,
    queued: usize,
    /// Each batch has the steps for one round trip, and the number of their attempt.
    batches: VecDeque<(Vec<RecoveryStep>, usize)>,
}

pub struct Restorer<'a> {
    pub cutoffs: Cutoffs,
    pub trust: Trust,
    pub totals: RecoveryTotals,
    /// Why some or all leases are unprotected.
    pub refusal: Option<StoreError>,
    /// The digests of all nodes, this one included.
    digests: DigestSet,
    own_digests: Vec<Digest>,
    unclaimed_locks: Vec<Digest>,
    /// Collected when the first key is found with another content.
    released: Option<ReleasedTokens>,
    progress: Progress,
    is_for_slots: bool,
    recovery: &'a RecoveryContext,
}

impl<'a> Restorer<'a> {
    pub fn new(recovery: &'a RecoveryContext, is_for_slots: bool) -> Self {
        Restorer {
            cutoffs: Cutoffs::default(),
            trust: Trust::Partial,
            totals: RecoveryTotals::default(),
            refusal: None,
            digests: DigestSet::default(),
            own_digests: Vec::new(),
            unclaimed_locks: Vec::new(),
            released: None,
            progress: Progress::default(),
            is_for_slots,
            recovery,
        }
    }

    /// Starts again, with the records above `cutoffs`.
    pub fn begin(&mut self, cutoffs: Cutoffs, trust: Trust) {
        let own_digests = collect_digests(&self.recovery.leases, &cutoffs);
        *self = Restorer {
            cutoffs,
            trust,
            totals: self.totals,
            own_digests,
            ..Restorer::new(self.recovery, self.is_for_slots)
        };
    }

    /// Like [`Self::begin`], for an open node that only publishes its records to a late one.
    pub fn begin_for_late_node(&mut self, cutoffs: Cutoffs) {
        self.begin(cutoffs, Trust::Partial);
        for ledger in self.ledgers() {
            restore::collect_extensions(&ledger.lock(), &self.cutoffs, &mut self.own_digests);
        }
    }

    pub fn own_digests(&self, list: DigestList) -> &[Digest] {
        match list {
            DigestList::Records => &self.own_digests,
            DigestList::UnclaimedLocks => &self.unclaimed_locks,
        }
    }

    /// Takes in the other nodes' digests. A slot that a node has excluded is left to a later round, because that node's digests of it are
    /// missing.
    pub fn compare_with(&mut self, encoded: &[u8], roster: &Roster, lower_trust: Option<Trust>) {
        let excluded = roster.excluded_slots();
        self.cutoffs.retain(|counter, _| !excluded.contains(counter.slot));
        self.digests.add_encoded(encoded);
        self.digests.extend(std::mem::take(&mut self.own_digests));
        let has_lost_node = roster.round_state().has_missed_node
            || self.recovery.state.may_have_orphaned_locks(self.recovery.node.clock.now_unix_ms());
        let after_move =
            (self.is_for_slots && self.trust == Trust::DigestsOnly && has_lost_node).then_some(Trust::MovingSlot);
        self.trust = lower_trust.or(after_move).unwrap_or(self.trust);
        // These are this node's locks whose later state another node has, without knowing that they are locks.
        for ledger in self.recovery.leases.ledgers().iter().filter(|_| self.digests.has_unclaimed()) {
            restore::collect_unclaimed_locks(&ledger.lock(), &self.digests, &mut self.unclaimed_locks);
        }
    }

    pub fn has_unclaimed(&self) -> bool {
        self.digests.has_unclaimed()
    }

    /// Marks the unclaimed keys as locks that other nodes have reported in `locks`.
    pub fn claim_locks(&self, locks: &DigestSet) {
        self.ledgers()
            .iter()
            .for_each(|ledger| restore::claim_locks(&mut ledger.lock(), locks, &self.cutoffs, self.now()));
    }

    /// The ledgers that may have something to restore.
    fn ledgers(&self) -> &'a [Mutex<Ledger>] {
        if self.cutoffs.is_empty() { &[] } else { self.recovery.leases.ledgers() }
    }

    fn now(&self) -> MonotonicTime {
        self.recovery.leases.now()
    }

    /// Compares one ledger with the digests, or runs one batch of steps. Returns whether `phase` is finished, and the slots that have
    /// failed.
    pub async fn advance(
        &mut self,
        phase: WritePhase,
        connections: &mut Connections<'_>,
    ) -> Result<(bool, ExcludedSlots), StoreError> {
        let ledgers = self.ledgers();
        let mut excluded = ExcludedSlots::default();
        if let Some(ledger) = ledgers.get(self.progress.compared) {
            self.progress.compared += 1;
            let lost = restore::apply_digests(&mut ledger.lock(), &self.digests, &self.cutoffs, self.trust, self.now());
            self.totals.has_yielded_lease |=
                !lost.is_empty() || restore::has_superseded_lease(&ledger.lock(), self.now());
            lost.iter().for_each(|lease| self.on_lease_lost(lease, "its key has had another holder"));
            return Ok((false, excluded));
        }
        if self.progress.batches.is_empty() {
            let mut steps = Vec::new();
            while let Some(ledger) = ledgers.get(self.progress.queued).filter(|_| steps.len() < STEPS_PER_ROUND_TRIP) {
                self.progress.queued += 1;
                steps.extend(restore::recovery_steps(
                    &ledger.lock(),
                    phase,
                    (&self.digests, &self.cutoffs, self.trust),
                    self.now(),
                ));
            }
            self.queue(steps, 1, connections);
        }
        let Some((steps, attempt)) = self.progress.batches.pop_front() else {
            self.progress.queued = 0;
            return Ok((true, excluded));
        };
        let mut retries = Vec::new();
        for (step, outcome) in steps.iter().zip(connections.run_steps(&steps).await?) {
            match outcome {
                StepOutcome::Refused(error) => self.on_refusal(step, error, phase, &mut excluded)?,
                outcome => retries.extend(self.on_outcome(step, &outcome)),
            }
        }
        if attempt < STEP_ATTEMPTS_MAX {
            self.queue(retries, attempt + 1, connections);
        } else {
            retries.iter().for_each(|step| self.on_step_failed(&step.key, "its key keeps changing"));
        }
        Ok((false, excluded))
    }

    fn queue(&mut self, mut steps: Vec<RecoveryStep>, attempt: usize, connections: &Connections<'_>) {
        connections.owner.sort_steps(&mut steps);
        let mut steps = steps.into_iter().peekable();
        while let Some(db) = steps.peek().map(|step| step.key.db) {
            let of_db = std::iter::from_fn(|| steps.next_if(|step| step.key.db == db));
            self.progress.batches.push_back((of_db.take(STEPS_PER_ROUND_TRIP).collect(), attempt));
        }
    }

    /// Counts an outcome, and returns the step that follows from it.
    fn on_outcome(
        &mut self,
        RecoveryStep { key, lease, .. }: &RecoveryStep,
        outcome: &StepOutcome,
    ) -> Option<RecoveryStep> {
        let leases = &self.recovery.leases;
        match outcome {
            StepOutcome::Applied if lease.is_none() => self.totals.removed += 1,
            StepOutcome::Applied | StepOutcome::Replaced => {
                self.totals.restored += 1;
                self.recovery.state.count_restored(1, 0);
            }
            _ => {}
        }
        let has_displaced_holder = matches!(outcome, StepOutcome::Replaced)
            && self.trust == Trust::Full
            && restore::has_displaced_holder(&leases.ledger(key), key, &self.digests, &self.cutoffs);
        if has_displaced_holder && self.count_conflict() {
            tracing::warn!(%key, "a restored lock has replaced a value that was written directly to the new master");
        }
        let state = outcome.found_state()?;
        let released = self.released.get_or_insert_with(|| {
            let mut released = ReleasedTokens::default();
            leases.ledgers().iter().for_each(|ledger| ledger.lock().collect_released(&mut released));
            released
        });
        let resolution = restore::resolve_mismatch(
            &mut leases.ledger(key),
            (key, state),
            (&self.digests, &self.cutoffs, self.trust),
            released,
            leases.now(),
        );
        match resolution {
            Resolution::Retry(step) => return Some(step),
            Resolution::Lost(lease) => self.on_lease_lost(&lease, "its key has had another holder"),
            Resolution::Keep => {}
        }
        None
    }

    fn on_refusal(
        &mut self,
        step: &RecoveryStep,
        error: StoreError,
        phase: WritePhase,
        excluded: &mut ExcludedSlots,
    ) -> Result<(), StoreError> {
        let is_temporary = error.is_caused_by_move() || error.is_out_of_memory();
        if !is_temporary {
            self.on_step_failed(&step.key, "the master refuses it");
            self.refusal = Some(error);
        } else if !self.is_for_slots && error.is_out_of_memory() {
            return Err(error);
        } else if !self.is_for_slots || phase == WritePhase::Restore {
            // A released value that stays only keeps others waiting, which is no reason to keep a moving slot closed.
            excluded.suspect.insert(Slot::for_key(step.key.lock_name()).number());
        }
        Ok(())
    }

    fn on_step_failed(&mut self, key: &LockKey, reason: &str) {
        let lease = restore::unrestored_lease(&self.recovery.leases.ledger(key), key);
        lease.inspect(|lease| self.on_lease_lost(lease, reason));
    }

    /// Returns whether to log the conflict.
    fn count_conflict(&mut self) -> bool {
        self.totals.conflicts += 1;
        self.recovery.state.count_restored(0, 1);
        self.totals.conflicts <= CONFLICTS_LOGGED_MAX
    }

    /// Makes a connection that renews the lease find out that it is gone, and tell its client.
    fn on_lease_lost(&mut self, LostLease { key, value, is_conflict }: &LostLease, reason: &str) {
        let member = Snapshot::parse(value).and_then(|lock| lock.holders().next());
        self.recovery.keepalives.request_recheck(key, member.unwrap_or_else(|| owner_of(value)));
        self.totals.has_lost_hold |= *is_conflict && LockValue::parse(value).is_some();
        if *is_conflict && self.count_conflict() {
            let owner = self.recovery.node.settings.lock_keys.logged_owner_of(key, member.unwrap_or(value));
            let owner = owner.escape_ascii();
            tracing::warn!(%key, %owner, "a lock could not be restored after a failover, because {reason}");
        }
    }
}
