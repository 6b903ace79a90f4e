//! The parts of a wait queue's state. Each part guards its own invariants; transitions that span several parts are methods of `WaitQueue`.

mod call;
mod calls;
mod jobs;
mod key;
mod lost_replies;
mod pacing;
mod registration;
mod reserved_positions;

pub use call::{AttemptState, Call, QueuedState, Stage, WaitState};
pub use calls::CallTable;
pub use jobs::{Claim, QueueJob, QueueJobs};
pub use key::KeyView;
pub use lost_replies::LostReplies;
pub use pacing::{CheckPacing, backoff_ms};
pub use registration::NodeRegistration;
pub use reserved_positions::ReservedPositions;

use crate::domain::MonotonicTime;

/// When a grant with this lease has certainly expired, so that the queue can stop trying to undo it.
fn undo_deadline(lease_ms: u64, now: MonotonicTime) -> MonotonicTime {
    const MARGIN_MS: u64 = 1000;
    now.plus_ms(lease_ms.saturating_add(MARGIN_MS))
}
