//! Invalidations that nodes push on a stream's own links. A reply can wait in the queue for another node's, and an invalidation that
//! overtook it would leave its reader with a stale value that is no longer tracked. Such an invalidation is repeated behind the reply.

use std::collections::VecDeque;
use std::rc::{Rc, Weak};

use super::Stream;
use crate::testing::injected_bug;
use crate::upstream::link::Hears;

/// Maximum invalidations that wait to be repeated. Beyond that, they collapse into one for all keys.
const REPEATS_MAX: usize = 1024;

/// Invalidations to repeat, each with the number of the command whose reply it follows. `None` invalidates all keys.
#[derive(Default)]
pub(super) struct RepeatedPushes(VecDeque<(u64, Option<Vec<u8>>)>);

impl RepeatedPushes {
    fn add(&mut self, behind: u64, mut push: Option<Vec<u8>>) {
        if self.0.len() >= REPEATS_MAX {
            self.0.clear();
            push = None;
        }
        self.0.push_back((behind, push));
    }

    /// Forwards the pushes that follow the replies to commands below `first`.
    pub(super) fn deliver_due(&mut self, first: u64, to: &dyn Hears) {
        let due = self.0.iter().take_while(|(behind, _)| *behind < first).count();
        self.0.drain(..due).for_each(|(_, push)| pass_on(push, to));
    }
}

/// Receives the pushes of a stream's links, and repeats those that overtake a reply.
pub(super) struct OrderedPushes {
    pub stream: Weak<Stream>,
    pub to: Rc<dyn Hears>,
}

impl OrderedPushes {
    fn arrives(&self, push: Option<Vec<u8>>) {
        if let Some(stream) = self.stream.upgrade() {
            let state = &mut *stream.state.borrow_mut();
            stream.settle(state);
            if let Some(behind) = state.queue.last_arrived().filter(|_| !injected_bug("invalidation-overtakes-reply")) {
                state.pushes.add(behind, push.clone());
            }
        }
        pass_on(push, &*self.to);
    }
}

impl Hears for OrderedPushes {
    fn hear(&self, push: Vec<u8>) {
        self.arrives(Some(push));
    }

    fn ended(&self) {
        self.arrives(None);
    }
}

fn pass_on(push: Option<Vec<u8>>, to: &dyn Hears) {
    match push {
        Some(push) => to.hear(push),
        None => to.ended(),
    }
}
