//! Acts on what the steps of a recovery have found: counts them, drops the leases that are lost, and derives the next steps.

use lockgate_core::domain::LockKey;
use lockgate_core::reclaim::{ClockSample, LostLease, NoteSet, RecoveryStep, RoundState, RoundTrip, Snapshot, Verdict};
use lockgate_core::value::owner_of;
use lockgate_store::StoreError;
use lockgate_store::reclaim::StepOutcome;

use super::reclaimer::Reclaimer;
use crate::reclaim_state::RecoveryTotals;

/// How often a key is tried if its value keeps changing.
pub const STEP_ATTEMPTS_MAX: usize = 4;
/// Further conflicts of one recovery are only counted.
const CONFLICTS_LOGGED_MAX: u64 = 20;

pub struct Outcomes<'a> {
    pub totals: RecoveryTotals,
    /// Why some or all leases are unprotected.
    pub refusal: Option<StoreError>,
    reclaimer: &'a Reclaimer,
}

impl<'a> Outcomes<'a> {
    pub fn new(reclaimer: &'a Reclaimer) -> Self {
        Outcomes { totals: RecoveryTotals::default(), refusal: None, reclaimer }
    }

    /// Returns the steps that follow from `steps`.
    pub fn apply(
        &mut self,
        steps: &[RecoveryStep],
        outcomes: &[StepOutcome],
        trip: RoundTrip,
        round: &RoundState,
        peer_notes: &[(NoteSet, ClockSample)],
    ) -> Result<Vec<RecoveryStep>, StoreError> {
        let leases = self.reclaimer.store.leases();
        let mut found = Vec::new();
        let mut retries = Vec::new();
        for (step, outcome) in steps.iter().zip(outcomes) {
            match outcome {
                StepOutcome::Applied if step.lease.is_some() => {
                    self.totals.restored += 1;
                    self.reclaimer.state.count_restored(1, 0);
                }
                StepOutcome::Applied => self.totals.removed += 1,
                StepOutcome::Refused(error) if error.is_out_of_memory() => return Err(error.clone()),
                StepOutcome::Refused(error) => self.refusal = Some(error.clone()),
                outcome => found.extend(outcome.found_state(leases, &step.key).map(|state| (&step.key, state))),
            }
        }
        found.sort_by_key(|(key, _)| leases.ledger_index(key));
        for found in found.chunk_by(|one, next| leases.ledger_index(one.0) == leases.ledger_index(next.0)) {
            let verdicts = leases.ledger(found[0].0).judge(found, trip, round, peer_notes.first());
            for verdict in verdicts {
                match verdict {
                    // The other node might not live to write it back.
                    Verdict::Retry(RecoveryStep { key, expected: Some(value), lease: None })
                        if self.is_held_by_peer(&key, &value, peer_notes) => {}
                    Verdict::Retry(step) => retries.push(step),
                    Verdict::Lost(lease) => self.on_lease_lost(&lease),
                    Verdict::Blocked(step, lease) => {
                        self.on_lease_lost(&lease);
                        retries.push(step);
                    }
                    Verdict::Keep => {}
                }
            }
        }
        Ok(retries)
    }

    fn is_held_by_peer(&self, key: &LockKey, value: &[u8], peer_notes: &[(NoteSet, ClockSample)]) -> bool {
        let ledger = self.reclaimer.store.leases().ledger(key);
        peer_notes.iter().any(|(notes, clock)| ledger.is_held_by_peer(key, value, notes, clock))
    }

    /// Makes a connection that renews the lease find out that it is gone, and tell its client.
    pub fn on_lease_lost(&mut self, LostLease { key, value, is_conflict }: &LostLease) {
        let snapshot = Snapshot::parse(value);
        let owner = snapshot.as_ref().and_then(|lock| lock.holders().next()).unwrap_or_else(|| owner_of(value));
        self.reclaimer.keepalives.request_recheck(key, owner);
        // Another node restores a later snapshot, which may still have this node's holders.
        if snapshot.is_some() {
            self.reclaimer.state.request_inspection(key.clone());
        }
        if *is_conflict {
            self.totals.conflicts += 1;
            self.reclaimer.state.count_restored(0, 1);
            if self.totals.conflicts <= CONFLICTS_LOGGED_MAX {
                let owner =
                    self.reclaimer.settings.lock_keys.owner_of(key, if snapshot.is_some() { owner } else { value });
                let owner = owner.escape_ascii();
                tracing::warn!(%key, %owner, "a lock could not be restored after a failover, because its key has had another holder");
            }
        }
    }
}
