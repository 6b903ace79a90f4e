//! Resends `CLIENT TRACKING` invalidations that overtook a buffered reply. Otherwise the client would get the invalidation first and the
//! value second, and would cache a stale value that is no longer tracked.

use std::collections::VecDeque;

use crate::link::PushListener;

/// When more invalidations than this wait to be resent, a single "invalidate all keys" replaces them.
const RESENT_INVALIDATIONS_MAX: usize = 1024;

/// Invalidations to resend, each with the sequence number of the reply that it must follow. `None` invalidates all keys.
#[derive(Default)]
pub(super) struct InvalidationsToResend(VecDeque<(u64, Option<Vec<u8>>)>);

impl InvalidationsToResend {
    pub(super) fn add(&mut self, after_command: u64, mut push: Option<Vec<u8>>) {
        if self.0.len() >= RESENT_INVALIDATIONS_MAX {
            self.0.clear();
            push = None;
        }
        self.0.push_back((after_command, push));
    }

    /// Resends the invalidations whose preceding replies are delivered. `first` is the sequence number of the oldest undelivered reply.
    pub(super) fn deliver_due(&mut self, first: u64, listener: &dyn PushListener) {
        let due = self.0.iter().take_while(|(after_command, _)| *after_command < first).count();
        self.0.drain(..due).for_each(|(_, push)| listener.on_push(push));
    }
}
