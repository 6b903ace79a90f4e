//! Tracks new grants from the queue's answer until the session has checked that its client is still connected.
//!
//! The queue assumes that the owner knows an answered grant. If another call of that owner repeats it in between, and both clients
//! disconnect, neither undoes the lock: the first has an outdated value, and the second leaves a known hold alone. So the reply to such a
//! repeat is deferred until the delivery has ended. The queue sees it as a late reply.

use std::sync::Arc;

use lockgate_core::domain::CallId;
use lockgate_core::locks::{AcquireResult, AttemptOutcome, Event};
use lockgate_core::testing::injected_bug;

/// The open deliveries of one key: at most one for each call in progress.
#[derive(Debug, Default)]
pub struct Deliveries(Vec<Delivery>);

#[derive(Debug)]
struct Delivery {
    call: CallId,
    value: Arc<[u8]>,
    /// The reply to the attempt that replaced `value`.
    deferred_repeat: Option<Box<Event>>,
}

impl Deliveries {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Opens a delivery if `answer` is a grant that would be undone for a disconnected client.
    pub fn begin(&mut self, call: CallId, answer: &AcquireResult) {
        if let AcquireResult::Granted { grant, is_new: true } = answer
            && grant.fence.0 > 0
        {
            self.0.push(Delivery { call, value: grant.value.clone(), deferred_repeat: None });
        }
    }

    /// Returns `event`, or keeps it if it reports the repeat of a grant that is being delivered.
    pub fn pass_or_defer(&mut self, event: Event) -> Option<Event> {
        let Event::AttemptReply { outcome: AttemptOutcome::Repeated { previous_value: before, .. }, .. } = &event
        else {
            return Some(event);
        };
        let Some(open) = self.0.iter_mut().find(|open| {
            open.value == *before && open.deferred_repeat.is_none() && !injected_bug("skip-repeat-deferral")
        }) else {
            return Some(event);
        };
        open.deferred_repeat = Some(Box::new(event));
        None
    }

    /// Closes the delivery to `call`, if there is one, and returns the event that was held back for it.
    pub fn end(&mut self, call: CallId) -> Option<Event> {
        let index = self.0.iter().position(|open| open.call == call)?;
        self.0.swap_remove(index).deferred_repeat.map(|event| *event)
    }
}
