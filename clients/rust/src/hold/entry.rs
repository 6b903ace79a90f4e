//! The users of a hold.

use std::sync::Arc;

use super::state::Hold;
use super::sweeper;
use crate::error::Error;

/// One user's share in a hold. The lock is given up when the last one leaves or is dropped.
pub(crate) struct Entry {
    pub hold: Arc<Hold>,
    has_left: bool,
}

impl Entry {
    /// The share of the user with whom `hold` starts.
    pub fn first(hold: Hold) -> Self {
        Entry { hold: Arc::new(hold), has_left: false }
    }

    /// Adds a user, unless the lock has been given up.
    pub fn join(hold: &Arc<Hold>) -> Option<Self> {
        hold.add_user().then(|| Entry { hold: hold.clone(), has_left: false })
    }

    /// Waits for the grant, which can be that of another call.
    pub async fn settle(self) -> Result<Entry, Error> {
        self.hold.settled().await?;
        Ok(self.take_inheritance().unwrap_or(self))
    }

    fn take_inheritance(&self) -> Option<Entry> {
        self.hold.take_inheritance().map(|hold| Entry { hold, has_left: false })
    }

    pub fn leave(&mut self) {
        if !std::mem::replace(&mut self.has_left, true) {
            self.hold.remove_user();
            drop(self.take_inheritance());
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.leave();
        sweeper::watch(&self.hold);
    }
}
