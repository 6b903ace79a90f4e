//! Keeps a lock in use while its callers give up faster than it serves them.
//!
//! The head of such a queue has always just given up, and its `LOCK.CANCEL` is still on its way. It is granted the lock and releases it,
//! and by then the same is true of the next. So a grant that has come too late goes to a later call of this process.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::time::Instant;

use crate::hold::state::Hold;

/// One missed turn is chance, and changes no order. A second one within this time is overload.
const OVERLOAD_TIME: Duration = Duration::from_secs(1);

/// The holds of one key whose tasks run.
#[derive(Default)]
pub(crate) struct LocalQueue {
    /// Oldest first.
    pub holds: Vec<Weak<Hold>>,
    missed_at: Option<Instant>,
}

impl LocalQueue {
    /// Notes that a grant has come too late, and returns the holds that may get it.
    pub fn record_miss(&mut self, now: Instant) -> Vec<Weak<Hold>> {
        let is_overloaded = self.missed_at.replace(now).is_some_and(|at| now < at + OVERLOAD_TIME);
        if is_overloaded { self.holds.clone() } else { Vec::new() }
    }
}

/// Gives the grant of `hold` to the first of `heirs` that has waited at most half as long, and so has time left for its work.
pub(crate) fn pass_on(hold: &Arc<Hold>, heirs: &[Weak<Hold>]) {
    let earliest_start = hold.created_at + hold.created_at.elapsed() / 2;
    for heir in heirs.iter().filter_map(Weak::upgrade).filter(|heir| !Arc::ptr_eq(heir, hold)) {
        let is_suitable = heir.created_at >= earliest_start
            && heir.runtime.id() == hold.runtime.id()
            && hold.options.can_serve(&heir.options);
        if is_suitable && hold.bequeath(&heir) {
            return;
        }
    }
}
