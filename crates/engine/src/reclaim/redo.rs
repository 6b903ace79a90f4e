//! This node's share of one recovery: the records above the master's counters, the steps for them, and what those have found.

use lockgate_core::domain::MonotonicTime;
use lockgate_core::reclaim::{
    Cutoffs, Ledger, LostLease, Note, NoteSet, RedoPhase, RedoStep, ReleasedTokens, Snapshot, Trust, Verdict,
};
use lockgate_core::value::owner_of;
use lockgate_store::StoreError;
use lockgate_store::reclaim::StepOutcome;
use parking_lot::Mutex;

use super::reclaimer::Reclaimer;
use crate::reclaim_state::RecoveryTotals;

/// How often a key is tried if its value keeps changing.
pub const STEP_ATTEMPTS_MAX: usize = 4;
/// Further conflicts of one recovery are only counted.
const CONFLICTS_LOGGED_MAX: u64 = 20;

pub struct Redo<'a> {
    pub cutoffs: Cutoffs,
    pub trust: Trust,
    /// Of all nodes, this one included.
    pub notes: NoteSet,
    pub totals: RecoveryTotals,
    /// Why some or all leases are unprotected.
    pub refusal: Option<StoreError>,
    /// Collected when the first key is found with another content.
    released: Option<ReleasedTokens>,
    reclaimer: &'a Reclaimer,
}

impl<'a> Redo<'a> {
    pub fn new(reclaimer: &'a Reclaimer) -> Self {
        let (cutoffs, notes, totals, refusal, released) = Default::default();
        Redo { cutoffs, trust: Trust::Partial, notes, totals, refusal, released, reclaimer }
    }

    /// The ledgers that may have something to redo.
    pub fn ledgers(&self) -> &'a [Mutex<Ledger>] {
        if self.cutoffs.is_empty() { &[] } else { self.reclaimer.store.leases().ledgers() }
    }

    fn now(&self) -> MonotonicTime {
        self.reclaimer.store.leases().now()
    }

    /// Notes on this node's locks whose later state another node has, without knowing that they are locks.
    pub fn unclaimed_locks(&self) -> Vec<Note> {
        let mut locks = Vec::new();
        for ledger in self.reclaimer.store.leases().ledgers().iter().filter(|_| self.notes.has_unclaimed()) {
            ledger.lock().collect_unclaimed_locks(&self.notes, &mut locks);
        }
        locks
    }

    /// Takes over the keys that other nodes have noted in `locks`.
    pub fn claim_locks(&self, locks: &NoteSet) {
        self.ledgers().iter().for_each(|ledger| ledger.lock().claim_locks(locks, &self.cutoffs, self.now()));
    }

    pub fn apply_notes(&mut self, ledger: &Mutex<Ledger>) {
        let lost = ledger.lock().apply_notes(&self.notes, &self.cutoffs, self.trust, self.now());
        lost.iter().for_each(|lease| self.on_lease_lost(lease));
    }

    pub fn first_steps(&self, ledger: &Mutex<Ledger>, phase: RedoPhase) -> Vec<RedoStep> {
        ledger.lock().redo_steps(phase, (&self.notes, &self.cutoffs, self.trust), self.now())
    }

    /// Counts the `outcomes` of `steps`, and returns the steps that follow from them.
    pub fn next_steps(&mut self, steps: &[RedoStep], outcomes: &[StepOutcome]) -> Result<Vec<RedoStep>, StoreError> {
        let leases = self.reclaimer.store.leases();
        let (mut retries, mut restored) = (Vec::new(), 0);
        for (RedoStep { key, lease, .. }, outcome) in steps.iter().zip(outcomes) {
            match outcome {
                StepOutcome::Unchanged => {}
                StepOutcome::Applied if lease.is_none() => self.totals.removed += 1,
                StepOutcome::Applied => restored += 1,
                StepOutcome::Replaced => {
                    restored += 1;
                    if leases.ledger(key).has_displaced_holder(key, &self.notes, &self.cutoffs) && self.count_conflict()
                    {
                        tracing::warn!(%key, "a restored lock has replaced a value that was written directly to the new master");
                    }
                }
                StepOutcome::Refused(error) if error.is_out_of_memory() => return Err(error.clone()),
                StepOutcome::Refused(error) => self.refusal = Some(error.clone()),
                StepOutcome::Found(_) => {
                    let Some(state) = outcome.found_state() else { continue };
                    let released = self.released.get_or_insert_with(|| {
                        let mut released = ReleasedTokens::default();
                        leases.ledgers().iter().for_each(|ledger| ledger.lock().collect_released(&mut released));
                        released
                    });
                    let verdict = leases.ledger(key).judge(
                        (key, state),
                        (&self.notes, &self.cutoffs, self.trust),
                        released,
                        leases.now(),
                    );
                    match verdict {
                        Verdict::Retry(step) => retries.push(step),
                        Verdict::Lost(lease) => self.on_lease_lost(&lease),
                        Verdict::Keep => {}
                    }
                }
            }
        }
        self.totals.restored += restored;
        self.reclaimer.state.count_restored(restored, 0);
        Ok(retries)
    }

    /// Returns whether to log the conflict.
    fn count_conflict(&mut self) -> bool {
        self.totals.conflicts += 1;
        self.reclaimer.state.count_restored(0, 1);
        self.totals.conflicts <= CONFLICTS_LOGGED_MAX
    }

    /// Makes a connection that renews the lease find out that it is gone, and tell its client.
    fn on_lease_lost(&mut self, LostLease { key, value, is_conflict }: &LostLease) {
        let member = Snapshot::parse(value).and_then(|lock| lock.holders().next());
        self.reclaimer.keepalives.request_recheck(key, member.unwrap_or_else(|| owner_of(value)));
        if *is_conflict && self.count_conflict() {
            let owner = self.reclaimer.settings.lock_keys.owner_of(key, member.unwrap_or(value));
            let owner = owner.escape_ascii();
            tracing::warn!(%key, %owner, "a lock could not be restored after a failover, because its key has had another holder");
        }
    }
}
