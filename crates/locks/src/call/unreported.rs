//! Decides whether a grant whose confirmation has failed is undone.
//!
//! Several calls of one owner can wait to report the same fence, each having overwritten the value of the one before. The last of them to
//! fail undoes the grant, unless a client may have received the fence: from one of these calls, or from a repeat that this node has not seen.

use std::sync::Arc;

use lockgate_core::domain::{FastMap, Fence, LockKey};
use lockgate_core::locks::Grant;
use parking_lot::Mutex;

/// How a call has got its grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GrantOrigin<'a> {
    New,
    /// The owner already had the hold, with this value if that is known.
    Repeat(Option<&'a [u8]>),
}

/// What follows from the failure of a call.
#[derive(Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A client may have the fence, so the hold stays.
    Reported,
    /// Another call may still report the fence.
    OthersPending,
    /// The lock's latest value, which must be undone.
    Undo(Arc<[u8]>),
}

#[derive(Debug)]
struct UnreportedGrant {
    latest: Grant,
    call_count: usize,
}

/// For each key, the grant that no client has received yet.
#[derive(Debug, Default)]
pub struct UnreportedGrants(Mutex<FastMap<LockKey, UnreportedGrant>>);

impl UnreportedGrants {
    /// Registers a call that waits to report `grant`. Returns whether no client has received its fence yet.
    pub fn register(&self, key: &LockKey, grant: &Grant, origin: GrantOrigin<'_>) -> bool {
        let mut grants = self.0.lock();
        let known = grants.get_mut(key).filter(|known| known.latest.fence == grant.fence);
        match (known, origin) {
            (None, GrantOrigin::Repeat(_)) => return false,
            (None, GrantOrigin::New) => {
                grants.insert(key.clone(), UnreportedGrant { latest: grant.clone(), call_count: 1 });
            }
            (Some(known), GrantOrigin::Repeat(replaced)) if replaced != Some(&known.latest.value) => {
                grants.remove(key);
                return false;
            }
            (Some(known), _) => *known = UnreportedGrant { latest: grant.clone(), call_count: known.call_count + 1 },
        }
        true
    }

    /// A registered call reports `fence` to its client.
    pub fn on_reported(&self, key: &LockKey, fence: Fence) {
        let mut grants = self.0.lock();
        if grants.get(key).is_some_and(|known| known.latest.fence == fence) {
            grants.remove(key);
        }
    }

    /// A registered call ends without reporting `fence`.
    pub fn on_failed(&self, key: &LockKey, fence: Fence) -> Outcome {
        let mut grants = self.0.lock();
        let Some(known) = grants.get_mut(key).filter(|known| known.latest.fence == fence) else {
            return Outcome::Reported;
        };
        known.call_count -= 1;
        if known.call_count > 0 {
            return Outcome::OthersPending;
        }
        let value = known.latest.value.clone();
        grants.remove(key);
        Outcome::Undo(value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FENCE: Fence = Fence(2);

    fn grant(value: &str) -> Grant {
        Grant { fence: FENCE, value: value.as_bytes().into() }
    }

    /// A new grant with the value `first`, and a repeat that has overwritten `replaced` with `second`.
    fn two_calls(replaced: &str) -> (UnreportedGrants, LockKey, bool) {
        let grants = UnreportedGrants::default();
        let key = LockKey::new(0, b"k");
        assert!(grants.register(&key, &grant("first"), GrantOrigin::New));
        let is_unreported = grants.register(&key, &grant("second"), GrantOrigin::Repeat(Some(replaced.as_bytes())));
        (grants, key, is_unreported)
    }

    #[test]
    fn a_repeat_of_a_reported_grant_is_not_registered() {
        let grants = UnreportedGrants::default();
        assert!(!grants.register(&LockKey::new(0, b"k"), &grant("second"), GrantOrigin::Repeat(Some(b"first"))));
        assert!(grants.0.lock().is_empty());
    }

    #[test]
    fn only_the_last_call_to_fail_undoes_the_latest_value() {
        let (grants, key, is_unreported) = two_calls("first");
        assert!(is_unreported);
        assert_eq!(grants.on_failed(&key, FENCE), Outcome::OthersPending);
        assert_eq!(grants.on_failed(&key, FENCE), Outcome::Undo(grant("second").value));
        assert!(grants.0.lock().is_empty());
    }

    #[test]
    fn a_grant_that_one_call_has_reported_is_not_undone() {
        let (grants, key, _) = two_calls("first");
        grants.on_reported(&key, FENCE);
        assert_eq!(grants.on_failed(&key, FENCE), Outcome::Reported);
    }

    #[test]
    fn a_grant_that_was_repeated_through_another_node_is_not_undone() {
        let (grants, key, is_unreported) = two_calls("of another node");
        assert!(!is_unreported);
        assert_eq!(grants.on_failed(&key, FENCE), Outcome::Reported);
        assert!(grants.0.lock().is_empty());
    }
}
