//! Invalidations that nodes push on a stream's own links. A reply can wait in the queue for another node's, and an invalidation that
//! overtook it would leave its reader with a stale value that is no longer tracked. Such an invalidation is repeated behind the reply.

use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use super::ClusterStream;
use crate::link::PushListener;
use lockgate_core::testing::injected_bug;

/// Maximum invalidations that wait to be repeated. Beyond that, they collapse into one for all keys.
const REPEATED_PUSHES_MAX: usize = 1024;

/// Invalidations to repeat, each with the number of the command whose reply it follows. `None` invalidates all keys.
#[derive(Default)]
pub(super) struct RepeatedPushes(VecDeque<(u64, Option<Vec<u8>>)>);

impl RepeatedPushes {
    fn add(&mut self, after_command: u64, mut push: Option<Vec<u8>>) {
        if self.0.len() >= REPEATED_PUSHES_MAX {
            self.0.clear();
            push = None;
        }
        self.0.push_back((after_command, push));
    }

    /// Forwards the pushes that follow the replies to commands below `first`.
    pub(super) fn deliver_due(&mut self, first: u64, listener: &dyn PushListener) {
        let due = self.0.iter().take_while(|(after_command, _)| *after_command < first).count();
        self.0.drain(..due).for_each(|(_, push)| forward(push, listener));
    }
}

/// Receives the pushes of a stream's links, and repeats those that overtake a reply.
pub(super) struct OrderedPushes {
    pub stream: Weak<ClusterStream>,
    pub listener: Rc<dyn PushListener>,
}

impl OrderedPushes {
    fn handle_push(&self, push: Option<Vec<u8>>) {
        if let Some(stream) = self.stream.upgrade() {
            let state = &mut *stream.state.borrow_mut();
            stream.finish_update(state);
            if let Some(after_command) =
                state.queue.last_arrived().filter(|_| !injected_bug("invalidation-overtakes-reply"))
            {
                state.pushes.add(after_command, push.clone());
            }
        }
        forward(push, &*self.listener);
    }
}

impl PushListener for OrderedPushes {
    fn on_push(&self, push: Vec<u8>) {
        self.handle_push(Some(push));
    }

    fn on_closed(&self) {
        self.handle_push(None);
    }
}

fn forward(push: Option<Vec<u8>>, listener: &dyn PushListener) {
    match push {
        Some(push) => listener.on_push(push),
        None => listener.on_closed(),
    }
}
