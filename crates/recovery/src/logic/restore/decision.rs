//! Decides what a recovery does with one key, given this node's record and what the master has.

use lockgate_core::domain::MonotonicTime;
use lockgate_core::fair::is_token;
use lockgate_core::recovery::{Condition, KeyState, NO_EXPIRY, Snapshot, is_same_lock};

/// What a node's record allows it to do with a key.
#[derive(Debug, Clone, Copy)]
pub(super) enum Goal<'a> {
    /// The record is the latest, and the master lacks it. The lease replaces whatever the key has.
    Overwrite(&'a [u8], MonotonicTime),
    /// Like `Overwrite`, but the same hold keeps a later expiry.
    OverwriteOrLengthen(&'a [u8], MonotonicTime),
    /// There may be a later record. The lease is written only where it displaces nobody.
    WriteIfFree(&'a [u8], MonotonicTime),
    /// The lock may have had another holder since. The lease counts only if the master still has it.
    Lengthen(&'a [u8], MonotonicTime),
    /// There is no lease. Holders that were released are removed.
    Clear,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Action {
    Read,
    Write(Condition, Vec<u8>, MonotonicTime),
    /// Deletes the key if it has this content.
    Delete(Vec<u8>),
    Keep,
    /// The lease cannot be restored.
    GiveUp,
}

/// `found` is `None` until the key has been read. `has_ended` says whether a value, or a member of a hash or sorted set, is that of a hold
/// that has ended.
pub(super) fn decide(
    goal: Goal<'_>,
    found: Option<KeyState<'_>>,
    has_ended: impl Fn(&[u8]) -> bool,
    now: MonotonicTime,
) -> Action {
    use {Action::*, Condition::*, Goal::*, KeyState::*};
    let expiry = |left_ms: Option<u64>| left_ms.map_or(NO_EXPIRY, |ms| now.plus_ms(ms));
    match (goal, found) {
        (OverwriteOrLengthen(lease, until), None) => Write(Free, lease.to_vec(), until),
        (OverwriteOrLengthen(lease, until), Some(Present { content: Ok(found), left_ms }))
            if is_same_lock(found, lease) =>
        {
            Write(Any, lease.to_vec(), until.max(expiry(left_ms)))
        }
        (Overwrite(lease, until) | OverwriteOrLengthen(lease, until), _) => Write(Any, lease.to_vec(), until),
        (WriteIfFree(lease, until), None | Some(Absent)) => Write(Free, lease.to_vec(), until),
        (Lengthen(lease, until), None) => Write(Equals(lease.to_vec()), lease.to_vec(), until),
        (WriteIfFree(lease, until) | Lengthen(lease, until), Some(Present { content: Ok(found), .. })) => {
            if is_same_lock(found, lease) {
                Write(Equals(found.to_vec()), found.to_vec(), until)
            } else if matches!(goal, WriteIfFree(..)) && remainder(found, has_ended).is_none() {
                Write(Equals(found.to_vec()), lease.to_vec(), until)
            } else {
                GiveUp
            }
        }
        (WriteIfFree(..) | Lengthen(..), Some(_)) => GiveUp,
        (Clear, None) => Read,
        (Clear, Some(Present { content: Ok(found), left_ms })) => match remainder(found, has_ended) {
            None => Delete(found.to_vec()),
            Some(rest) if rest == found => Keep,
            Some(rest) => Write(Equals(found.to_vec()), rest, expiry(left_ms)),
        },
        (Clear, Some(_)) => Keep,
    }
}

/// `content` without its holders that have ended; `None` if those were the last.
fn remainder(content: &[u8], has_ended: impl Fn(&[u8]) -> bool) -> Option<Vec<u8>> {
    let Some(snapshot) = Snapshot::parse(content) else { return (!has_ended(content)).then(|| content.to_vec()) };
    // Beside tokens, a shorter member is a mode or a marker.
    let has_tokens = snapshot.holders().next().is_some();
    let is_held = snapshot.names().any(|name| (is_token(name) || !has_tokens) && !has_ended(name));
    is_held.then(|| snapshot.encode_without(has_ended))
}
