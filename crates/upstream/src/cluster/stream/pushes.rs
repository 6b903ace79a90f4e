//! Invalidations that nodes push on a stream's dedicated links. A reply can wait in the queue for another node's, and an invalidation that
//! overtook it would leave its reader with a stale value that is no longer tracked. Such an invalidation is repeated behind the reply.

use std::collections::VecDeque;

use crate::link::PushListener;

/// Maximum invalidations that wait to be repeated. Beyond that, they collapse into one for all keys.
const REPEATED_PUSHES_MAX: usize = 1024;

/// Invalidations to repeat, each with the number of the command whose reply it follows. `None` invalidates all keys.
#[derive(Default)]
pub(super) struct RepeatedPushes(VecDeque<(u64, Option<Vec<u8>>)>);

impl RepeatedPushes {
    pub(super) fn add(&mut self, after_command: u64, mut push: Option<Vec<u8>>) {
        if self.0.len() >= REPEATED_PUSHES_MAX {
            self.0.clear();
            push = None;
        }
        self.0.push_back((after_command, push));
    }

    /// Forwards the pushes that follow the replies to commands below `first`.
    pub(super) fn deliver_due(&mut self, first: u64, listener: &dyn PushListener) {
        let due = self.0.iter().take_while(|(after_command, _)| *after_command < first).count();
        self.0.drain(..due).for_each(|(_, push)| listener.on_push(push));
    }
}
