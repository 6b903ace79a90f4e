//! The parts of a wait queue's state. Each part guards its own invariants; transitions that span several parts are methods of `WaitQueue`.

mod call;
mod calls;
mod jobs;
mod kept;
mod key;
mod lost;
mod pacing;
mod registration;

pub use call::{Call, InQueue, OwnTry, Stage, WaitState};
pub use calls::CallTable;
pub use jobs::{Claim, LineJob, LineJobs};
pub use kept::KeptPlaces;
pub use key::KeyView;
pub use lost::LostReplies;
pub use pacing::{LookPacing, pause_ms};
pub use registration::NodeRegistration;

use crate::domain::Moment;

/// When a grant with this lease has certainly expired, so that the queue can stop trying to undo it.
fn expired_by(lease_ms: u64, now: Moment) -> Moment {
    const MARGIN_MS: u64 = 1000;
    now.plus_ms(lease_ms.saturating_add(MARGIN_MS))
}
