//! The sequential specification of a fenced lock: which states allow each observed outcome, and the state that follows.

use std::cell::Cell;
use todc_utils::specifications::Specification;

/// An owner, numbered within one history.
pub type Owner = u32;

/// Who holds the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Holder {
    /// The history does not determine the holder.
    Unknown,
    Free,
    Held {
        owner: Owner,
        /// `None` for a lock taken by `SET NX`.
        fence: Option<i64>,
        /// The earliest end of the lease, in µs since the start of the recording.
        lease_end_us: u64,
    },
}

/// The state of the model lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct State {
    holder: Holder,
    /// The highest fence issued so far, and its owner.
    highest_fence: (i64, Owner),
}

/// The observed or possible effect of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The lock was granted with a new fence, or with the one that the owner already holds.
    Granted { owner: Owner, fence: Option<i64> },
    /// `from` transferred the lock to `owner` with a new fence.
    Transferred { from: Owner, owner: Owner, fence: i64 },
    /// The owner's lease was extended.
    Extended { owner: Owner, fence: Option<i64> },
    /// The owner released the lock.
    Released { owner: Owner, fence: Option<i64> },
    /// A command ran under this fence.
    Guarded { fence: i64 },
    /// The lock was forced or deleted, regardless of its holder.
    Freed,
    /// The lock may have been released, if this owner holds it (with this fence, if given).
    MayRelease { owner: Owner, fence: Option<i64> },
    /// The lease may have been replaced, if this owner holds the lock.
    MayShorten { owner: Owner },
    /// The lock may have been transferred, if this owner holds it.
    MayTransfer { owner: Owner },
    /// The holder is unknown from this point on.
    Lost,
}

impl Effect {
    /// Whether a reply has shown the effect. The others are possible in every state.
    pub fn is_certain(self) -> bool {
        !matches!(
            self,
            Effect::MayRelease { .. } | Effect::MayShorten { .. } | Effect::MayTransfer { .. } | Effect::Lost
        )
    }
}

/// An operation on the model lock, with its time bounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    pub effect: Effect,
    /// The latest time at which the operation can have taken effect.
    pub until_us: u64,
    /// The earliest end of the lease that the operation sets.
    pub lease_end_us: u64,
    /// The owner may hold the lock through a grant that it never received.
    pub may_hold_unreported: bool,
    /// The server lost data around this operation, so only its fence is checked.
    pub is_near_data_loss: bool,
}

thread_local! {
    static STEPS_LEFT: Cell<u64> = const { Cell::new(u64::MAX) };
}

/// Sets the step budget for the next search on this thread.
pub fn begin_search(steps: u64) {
    STEPS_LEFT.set(steps);
}

/// Returns true if the search used up its budget, which makes its result meaningless.
pub fn is_exhausted() -> bool {
    STEPS_LEFT.get() == 0
}

/// The lock's `Specification` for todc-utils.
pub struct FencedLock;

impl Specification for FencedLock {
    type State = State;
    type Operation = Operation;

    fn init() -> State {
        State { holder: Holder::Unknown, highest_fence: (0, Owner::MAX) }
    }

    fn apply(operation: &Operation, state: &State) -> (bool, State) {
        let left = STEPS_LEFT.get();
        STEPS_LEFT.set(left.saturating_sub(1));
        if left == 0 {
            // Accept every operation once the budget is used up, so that the search ends.
            return (true, *state);
        }
        match state.after(operation) {
            Some(after) => (true, after),
            None => (false, *state),
        }
    }
}

impl State {
    /// Returns the state after `operation`, or `None` if its outcome is impossible in this state.
    fn after(&self, operation: &Operation) -> Option<State> {
        let Operation { effect, lease_end_us, may_hold_unreported, is_near_data_loss, .. } = *operation;
        let held = |owner, fence| Holder::Held { owner, fence, lease_end_us };
        let mut after = *self;
        match effect {
            Effect::Granted { owner, fence: Some(fence) } if (fence, owner) == self.highest_fence => {
                // A call that is completed by another call of the same owner does not set a lease.
                after.holder = match self.holder {
                    Holder::Held { fence: Some(present), .. } if present == fence => self.shortened(lease_end_us),
                    Holder::Unknown => Holder::Held { owner, fence: Some(fence), lease_end_us: 0 },
                    _ if is_near_data_loss => Holder::Unknown,
                    _ => return None,
                };
            }
            Effect::Granted { owner, fence } => {
                after.highest_fence = self.highest_fence_after(owner, fence)?;
                (is_near_data_loss || self.may_be_free(operation)).then_some(())?;
                after.holder = held(owner, fence);
            }
            Effect::Transferred { from, owner, fence } => {
                after.highest_fence = self.highest_fence_after(owner, Some(fence))?;
                (is_near_data_loss || self.may_be_held_by(from, None, may_hold_unreported, operation)).then_some(())?;
                after.holder = held(owner, Some(fence));
            }
            Effect::Extended { owner, fence } => {
                (is_near_data_loss || self.may_be_held_by(owner, fence, may_hold_unreported, operation))
                    .then_some(())?;
                if let Holder::Held { owner: present, fence, .. } = self.holder
                    && present == owner
                {
                    after.holder = held(owner, fence);
                }
            }
            Effect::Released { owner, fence } => {
                (is_near_data_loss || self.may_be_held_by(owner, fence, may_hold_unreported, operation))
                    .then_some(())?;
                after.holder = Holder::Free;
            }
            Effect::Guarded { fence } => {
                let is_held = match self.holder {
                    Holder::Unknown => true,
                    Holder::Held { fence: present, .. } => present == Some(fence),
                    Holder::Free => false,
                };
                (is_near_data_loss || is_held).then_some(())?;
            }
            Effect::Freed => after.holder = Holder::Free,
            Effect::MayRelease { owner, fence } if self.is_held_by(owner, fence) => after.holder = Holder::Unknown,
            Effect::MayShorten { owner } if self.is_held_by(owner, None) => after.holder = self.shortened(lease_end_us),
            Effect::MayTransfer { owner } if self.is_held_by(owner, None) => after.holder = Holder::Unknown,
            Effect::MayRelease { .. } | Effect::MayShorten { .. } | Effect::MayTransfer { .. } => {}
            Effect::Lost => after.holder = Holder::Unknown,
        }
        if is_near_data_loss {
            after.holder = Holder::Unknown;
        }
        Some(after)
    }

    fn highest_fence_after(&self, owner: Owner, fence: Option<i64>) -> Option<(i64, Owner)> {
        match fence {
            None => Some(self.highest_fence),
            Some(fence) => (fence > self.highest_fence.0).then_some((fence, owner)),
        }
    }

    fn shortened(&self, to_us: u64) -> Holder {
        match self.holder {
            Holder::Held { owner, fence, lease_end_us } => {
                Holder::Held { owner, fence, lease_end_us: lease_end_us.min(to_us) }
            }
            other => other,
        }
    }

    /// Returns true if the lock is free, or its lease can have expired before the operation ended.
    fn may_be_free(&self, operation: &Operation) -> bool {
        match self.holder {
            Holder::Unknown | Holder::Free => true,
            Holder::Held { lease_end_us, .. } => lease_end_us <= operation.until_us,
        }
    }

    fn is_held_by(&self, owner: Owner, fence: Option<i64>) -> bool {
        matches!(self.holder, Holder::Held { owner: present, fence: under, .. }
            if present == owner && (fence.is_none() || fence == under))
    }

    fn may_be_held_by(
        &self,
        owner: Owner,
        fence: Option<i64>,
        may_hold_unreported: bool,
        operation: &Operation,
    ) -> bool {
        match self.holder {
            Holder::Unknown => true,
            _ if self.is_held_by(owner, fence) => true,
            _ => may_hold_unreported && self.may_be_free(operation),
        }
    }
}
