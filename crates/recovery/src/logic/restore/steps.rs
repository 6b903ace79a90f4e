//! Applies a ledger to a master that may have lost writes: finds the records above its counters, and the step that each of them needs.

use lockgate_core::domain::{FastMap, LockKey, MonotonicTime};
use lockgate_core::fair::redisson_read_timeout_keys;
use lockgate_core::group::{GroupMarker, is_group_marker};
use lockgate_core::recovery::{
    Condition, CounterId, Entry, KeyState, Ledger, RecoveryStep, ReleasedTokens, Role, Snapshot, fence_hash, token_hash,
};
use lockgate_core::value::LockValue;

use super::decision::{Action, Goal, decide};
use super::digest::{Digest, DigestSet, Rank};

/// For each counter, the number up to which the master has every write. A recovery leaves the keys of other counters alone.
pub type Cutoffs = FastMap<CounterId, u64>;

/// How far a node can rely on numbers in a recovery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Trust {
    /// Every node that takes part numbers its writes, and none has granted on this master.
    Full,
    /// Like `Full`, but the master's counter can be above records that the master lacks. So a step cannot use the counter to find out that
    /// it is outdated.
    DigestsOnly,
    /// Like `DigestsOnly`, in a slot that has moved, and a node has been lost. The slot may have kept that node's extension of a `LOCK.*`
    /// hold, so no such hold is shortened.
    MovingSlot,
    /// This node recovers alone, and another may have a later record of any key.
    Partial,
    /// Other nodes have granted on this master, from `first_fence` on. Without `is_informed`, their digests may lack some of that.
    Late { first_fence: u64, is_informed: bool },
}

impl Trust {
    /// Whether the digests show which record of a key is the latest.
    fn has_all_digests(self) -> bool {
        matches!(self, Trust::Full | Trust::DigestsOnly | Trust::MovingSlot)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WritePhase {
    /// Released holders are removed. A superseded lease is written too, in case the node with the later record dies before the next phase.
    Clear,
    Restore,
}

/// A lease that is not restored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostLease {
    pub key: LockKey,
    pub value: Vec<u8>,
    /// The hold had not ended, but the key has or had another holder.
    pub is_conflict: bool,
}

/// What follows when a step finds its key in an unexpected state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Resolution {
    Retry(RecoveryStep),
    Lost(LostLease),
    Keep,
}

fn is_above(entry: &Entry, cutoffs: &Cutoffs) -> bool {
    cutoffs.get(&entry.counter()).is_some_and(|cutoff| entry.number > *cutoff)
}

/// A superseded lease that has run out is kept only to tell a peer that its key is a lock.
fn has_lease_to_write(entry: &Entry, now: MonotonicTime) -> bool {
    entry.is_lease() && !(entry.is_superseded && entry.until <= now)
}

fn goal_of(entry: &Entry, trust: Trust, now: MonotonicTime) -> Goal<'_> {
    let value = entry.value();
    let until = entry.until;
    match trust {
        _ if !has_lease_to_write(entry, now) => Goal::Clear,
        Trust::Late { .. } if entry.is_superseded && entry.is_copy() => Goal::Clear,
        Trust::MovingSlot if !entry.is_superseded && entry.fence() > 0 => Goal::OverwriteOrLengthen(value, until),
        _ if trust.has_all_digests() && !entry.is_superseded => Goal::Overwrite(value, until),
        Trust::Late { is_informed, .. } if entry.is_superseded || (!is_informed && entry.fence() > 0) => {
            Goal::Lengthen(value, until)
        }
        _ => Goal::WriteIfFree(value, until),
    }
}

fn to_step(entry: &Entry, action: Action, trust: Trust) -> Option<RecoveryStep> {
    debug_assert!(entry.number > 0, "a step with the number 0 would ignore the counter");
    let (condition, lease) = match action {
        Action::Read => (Condition::Free, None),
        Action::Write(condition, content, until) => (condition, Some((content, until))),
        Action::Delete(content) => (Condition::Equals(content), None),
        Action::Keep | Action::GiveUp => return None,
    };
    let number = if trust == Trust::Full { entry.number } else { 0 };
    Some(RecoveryStep { key: entry.key(), number, condition, lease })
}

/// Whether the `LOCK.*` value `found`, parsed as `hold`, ended before the state of `entry`.
fn has_fenced_hold_ended(entry: &Entry, found: &[u8], hold: &LockValue<'_>, trust: Trust, now: MonotonicTime) -> bool {
    let has_lease = has_lease_to_write(entry, now);
    let own_fence = match entry.fence() {
        _ if !has_lease => 0,
        // A library's lock has no fence, but its number is from the same counter.
        0 if trust.has_all_digests() => entry.number,
        fence => fence,
    };
    match GroupMarker::parse(found) {
        // The other holds of a group say nothing about this one.
        Some(_) if entry.is_for_hold_key() => false,
        Some(marker) => marker.latest_fence.0 < own_fence.max(entry.released_fence),
        // No client has been told of a claim.
        None if hold.is_claim && has_lease => true,
        None if hold.fence.0 == 0 => false,
        None => hold.fence.0 <= entry.released_fence || hold.fence.0 < own_fence,
    }
}

/// Whether an open node may have acknowledged the `LOCK.*` value `found` while this one was missing. That includes a hold that had ended:
/// the recovery can have brought it back, and its owner keeps the fence if it acquires or extends it then.
fn may_be_acknowledged(entry: &Entry, found: &[u8], hold: &LockValue<'_>, digests: &DigestSet, trust: Trust) -> bool {
    let Trust::Late { first_fence, .. } = trust else { return false };
    // The open nodes go on granting after they have published their digests. A repeat shows in its hold, but not in the marker of a group.
    let may_be_repeated = hold.is_reacquired || is_group_marker(found);
    !hold.is_claim && (hold.fence.0 >= first_fence || may_be_repeated || digests.rank(entry, u64::MAX) != Rank::Latest)
}

/// Raises each counter in `highest` to the highest number that `ledger` has from it, in the slots that `has_slot` selects. With
/// `held_at`, only leases that last beyond that time are considered.
pub fn collect_highest_numbers(
    ledger: &Ledger,
    has_slot: impl Fn(u16) -> bool,
    held_at: Option<MonotonicTime>,
    highest: &mut FastMap<CounterId, u64>,
) {
    let entries = ledger.entries().filter(|entry| has_slot(entry.counter().slot));
    for entry in entries.filter(|entry| held_at.is_none_or(|now| entry.is_lease() && entry.until > now)) {
        let number = highest.entry(entry.counter()).or_default();
        *number = entry.number.max(*number);
    }
}

pub fn collect_digests(ledger: &Ledger, cutoffs: &Cutoffs, now: MonotonicTime, digests: &mut Vec<Digest>) {
    for entry in ledger.entries().filter(|entry| is_above(entry, cutoffs)) {
        Digest::collect(entry, cutoffs[&entry.counter()], now, digests);
    }
}

/// Adds what a late node needs besides [`collect_digests`].
pub fn collect_extensions(ledger: &Ledger, cutoffs: &Cutoffs, digests: &mut Vec<Digest>) {
    digests.extend(ledger.entries().filter(|entry| is_above(entry, cutoffs)).filter_map(Digest::of_extension));
}

/// Adds a digest of each of this node's locks whose latest record is on a peer that may not know that the key is a lock.
pub fn collect_unclaimed_locks(ledger: &Ledger, digests: &DigestSet, locks: &mut Vec<Digest>) {
    let entries = ledger.entries();
    let unclaimed = entries.filter(|entry| entry.role == Role::Lock && digests.may_be_unclaimed_later(entry));
    locks.extend(unclaimed.map(Digest::of_lock));
}

/// Makes the unclaimed keys locks that other nodes have reported with [`collect_unclaimed_locks`].
pub fn claim_locks(ledger: &mut Ledger, locks: &DigestSet, cutoffs: &Cutoffs, now: MonotonicTime) {
    for at in ledger.find_all(|entry| entry.role == Role::Unclaimed && is_above(entry, cutoffs)) {
        if let Some(number) = locks.latest_lock(ledger.entry(at)) {
            ledger.claim(at, number, now);
        }
    }
}

/// Ends each state that has expired or that `digests` show to have ended, and marks the superseded ones. Returns the leases that the
/// digests have ended.
pub fn apply_digests(
    ledger: &mut Ledger,
    digests: &DigestSet,
    cutoffs: &Cutoffs,
    trust: Trust,
    now: MonotonicTime,
) -> Vec<LostLease> {
    let first_conflicting_fence = if let Trust::Late { first_fence, .. } = trust { first_fence } else { u64::MAX };
    let mut lost = Vec::new();
    for at in ledger.find_all(|entry| entry.role != Role::Absent && is_above(entry, cutoffs)) {
        let entry = ledger.entry(at);
        // A publishes a digest of its state, which then expires. B has seen that digest, and leaves a released value or its own earlier
        // lease on the key for A to overwrite. So A still has to write the key.
        let has_run_out = entry.until <= now && !(trust.has_all_digests() && digests.was_published_as_present(entry));
        let may_be_continued = || digests.is_unclaimed_later(entry) || (has_run_out && digests.is_present(entry, now));
        let rank = match digests.rank(entry, first_conflicting_fence) {
            // A has a lock. B has shortened it, and that lease has run out. C has a still later state, which may be of the same hold.
            // So A must not treat the hold as released, and may have to tell C in a later round that the key is a lock.
            Rank::Ended(_) if entry.role == Role::Lock && may_be_continued() => {
                ledger.expire(at, now);
                Rank::Superseded
            }
            // A late node would otherwise give the hold this lease again.
            Rank::Superseded if digests.is_extended_later(entry) => {
                ledger.expire(at, now);
                Rank::Superseded
            }
            rank => rank,
        };
        match rank {
            // B may have extended A's lease. So the hold has not ended even if A's lease has run out, and A may have to tell B in a
            // later round that the key is a lock.
            Rank::Superseded => ledger.mark_superseded(at),
            _ if has_run_out => ledger.end_state(at, now),
            Rank::Latest => {}
            Rank::Ended(number) => lost.extend(lose_lease(ledger, at, number >= first_conflicting_fence, now)),
        }
    }
    lost
}

/// Whether a peer has a later record of a key on which this node has a running lease of its own.
pub fn has_superseded_lease(ledger: &Ledger, now: MonotonicTime) -> bool {
    ledger.entries().any(|entry| entry.is_lease() && entry.is_superseded && !entry.is_copy() && entry.until > now)
}

fn lose_lease(ledger: &mut Ledger, at: usize, is_conflict: bool, now: MonotonicTime) -> Option<LostLease> {
    let entry = ledger.entry(at);
    debug_assert_ne!(entry.role, Role::Absent, "a state ends only once");
    // The node of the original may have restored it, so that the hold ended as usual.
    let is_conflict = is_conflict && !entry.is_copy();
    let lease = entry.is_lease().then(|| LostLease { key: entry.key(), value: entry.value().to_vec(), is_conflict });
    ledger.end_state(at, now);
    lease
}

/// The first step for each key that is dealt with in `phase`.
pub fn recovery_steps(
    ledger: &Ledger,
    phase: WritePhase,
    (digests, cutoffs, trust): (&DigestSet, &Cutoffs, Trust),
    now: MonotonicTime,
) -> Vec<RecoveryStep> {
    let mut steps = Vec::new();
    for entry in ledger.entries().filter(|entry| is_above(entry, cutoffs)) {
        let goal = goal_of(entry, trust, now);
        let is_due = match (phase, goal) {
            // A library can use a token again, so only the counter tells whether the master has the hold that was released.
            (WritePhase::Clear, Goal::Clear) => {
                // B releases T, and A stores T again. Whether A restores T or the master has kept it, B's deletion would hit that.
                entry.released_fence > 0
                    || (entry.has_released_token && trust.has_all_digests() && !digests.is_present(entry, now))
            }
            (WritePhase::Clear, _) => entry.is_superseded,
            (WritePhase::Restore, Goal::Clear) => false,
            (WritePhase::Restore, _) => !entry.is_superseded,
        };
        if is_due {
            steps.extend(to_step(entry, decide(goal, None, |_| false, now), trust));
            steps.extend(companion_steps(entry).filter(|_| phase == WritePhase::Restore));
        }
    }
    steps
}

/// Decides about a key that a step has found in `state`.
pub fn resolve_mismatch(
    ledger: &mut Ledger,
    (key, state): (&LockKey, KeyState<'_>),
    (digests, cutoffs, trust): (&DigestSet, &Cutoffs, Trust),
    released: &ReleasedTokens,
    now: MonotonicTime,
) -> Resolution {
    let Some(at) = ledger.find(key).filter(|at| is_above(ledger.entry(*at), cutoffs)) else {
        return Resolution::Keep;
    };
    let entry = ledger.entry(at);
    let has_lease = has_lease_to_write(entry, now);
    // If several nodes write a superseded lease to one key, the latest of those stays.
    let may_replace = has_lease && !digests.has_later_superseded_lock(entry);
    // Nobody has written the latest state yet, so the master has an earlier one than this lease.
    let is_earlier = may_replace && digests.rank(entry, u64::MAX) == Rank::Superseded;
    // A state that this node does not restore can have a released token again.
    let may_be_reused = !may_replace && digests.is_present(entry, now);
    let is_logged = |hash| {
        trust.has_all_digests() && !may_be_reused && released.was_released_after(cutoffs[&entry.counter()], hash)
    };
    let has_ended = |value: &[u8]| match LockValue::parse(value) {
        Some(hold) if may_be_acknowledged(entry, value, &hold, digests, trust) => false,
        Some(hold) => {
            has_fenced_hold_ended(entry, value, &hold, trust, now)
                || (trust != Trust::MovingSlot && is_logged(fence_hash(key.db, &key.name, hold.fence.0)))
        }
        None => (trust.has_all_digests() && is_earlier) || is_logged(token_hash(key.db, &key.name, value)),
    };
    match decide(goal_of(entry, trust, now), Some(state), has_ended, now) {
        // The node with the later record writes the key in the next phase.
        Action::GiveUp if entry.is_superseded && !matches!(trust, Trust::Late { .. }) => Resolution::Keep,
        Action::GiveUp => lose_lease(ledger, at, true, now).map_or(Resolution::Keep, Resolution::Lost),
        action => to_step(entry, action, trust).map_or(Resolution::Keep, Resolution::Retry),
    }
}

/// This node's lease on `key`, which a recovery has failed to write. The ledger keeps the lease, because the master may have it after
/// all.
pub fn unrestored_lease(ledger: &Ledger, key: &LockKey) -> Option<LostLease> {
    let entry = ledger.find(key).map(|at| ledger.entry(at)).filter(|entry| entry.is_lease() && !entry.is_superseded)?;
    Some(LostLease { key: key.clone(), value: entry.value().to_vec(), is_conflict: true })
}

/// Whether the value that the restored lease on `key` has overwritten can only be from a client that bypasses Lockgate. That is so if
/// the master had no counter, and thus no earlier state of the key, and no other node has written one.
pub fn has_displaced_holder(ledger: &Ledger, key: &LockKey, digests: &DigestSet, cutoffs: &Cutoffs) -> bool {
    let entry = ledger.find(key).map(|at| ledger.entry(at)).filter(|entry| !entry.is_for_hold_key());
    entry.is_some_and(|entry| cutoffs.get(&entry.counter()) == Some(&0) && !digests.has_earlier_state(entry))
}

/// Writes the keys that a library keeps beside the lock of `entry`. Without them it would free that lock too early.
fn companion_steps(entry: &Entry) -> impl Iterator<Item = RecoveryStep> {
    let lock = Snapshot::parse(entry.value()).filter(|_| entry.is_lease());
    lock.into_iter().flat_map(|lock| redisson_read_timeout_keys(entry.name(), &lock)).map(|name| RecoveryStep {
        key: LockKey::new(entry.db, &name),
        number: 0,
        condition: Condition::Free,
        lease: Some((b"1".to_vec(), entry.until)),
    })
}
