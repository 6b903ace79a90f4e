//! Delays flushes to the client briefly, so that a pipeline's replies from several nodes share one write. A write costs more than routing
//! dozens of commands.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::time::Duration;

/// The longest time that a reply waits for the rest of its pipeline.
const FLUSH_DELAY_MAX: Duration = Duration::from_millis(5);

pub(super) trait DeferredFlush {
    fn on_flush_due(&self);
}

/// Triggers the delayed reply flushes of all cluster clients on one worker thread.
#[derive(Default)]
pub(super) struct FlushTimer(RefCell<Vec<Weak<dyn DeferredFlush>>>);

impl FlushTimer {
    pub(super) fn add(self: &Rc<Self>, stream: Weak<dyn DeferredFlush>) {
        let mut streams = self.0.borrow_mut();
        streams.push(stream);
        if streams.len() == 1 {
            let timer = self.clone();
            tokio::task::spawn_local(async move {
                tokio::time::sleep(FLUSH_DELAY_MAX).await;
                timer.0.take().iter().filter_map(Weak::upgrade).for_each(|stream| stream.on_flush_due());
            });
        }
    }
}
