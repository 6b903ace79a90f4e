//! What the supervisor's other threads report to its main thread.

use super::lease::{ConfirmedLease, LockLoss};
use super::lock::{AcquireError, ReleaseOutcome};
use super::signals::ReceivedSignal;

pub(super) enum SupervisorEvent {
    Signal(ReceivedSignal),
    ChildExited,
    WrapperDied,
    NotAcquired(AcquireError),
    Acquired { fence: i64 },
    Confirmed(ConfirmedLease),
    Lost(LockLoss),
    Released(ReleaseOutcome),
}
