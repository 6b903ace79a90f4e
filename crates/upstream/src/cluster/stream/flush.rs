//! Decides when replies are written to the client. A pipeline's replies come from several nodes, and a write costs more than routing dozens
//! of commands. The first replies of a pipeline therefore wait briefly for the rest.

use std::cell::RefCell;
use std::rc::{Rc, Weak};
use std::time::Duration;

use super::ClusterStream;

/// The longest time that a reply waits for the rest of its pipeline.
const FLUSH_DELAY_MAX: Duration = Duration::from_millis(5);

/// The streams of a worker with unwritten replies. They share one timer.
#[derive(Default)]
pub(in crate::cluster) struct DeferredFlushes(RefCell<Vec<Weak<ClusterStream>>>);

impl ClusterStream {
    /// Flushes the sinks that got replies, now or soon.
    pub(super) fn flush(self: &Rc<Self>) {
        if !self.state.borrow().queue.may_defer_flush() {
            return self.flush_now();
        }
        if std::mem::replace(&mut self.state.borrow_mut().is_deferred, true) {
            return;
        }
        let mut deferred = self.cluster.deferred.0.borrow_mut();
        deferred.push(Rc::downgrade(self));
        if deferred.len() == 1 {
            let cluster = self.cluster.clone();
            tokio::task::spawn_local(async move {
                tokio::time::sleep(FLUSH_DELAY_MAX).await;
                for stream in cluster.deferred.0.take().iter().filter_map(Weak::upgrade) {
                    stream.state.borrow_mut().is_deferred = false;
                    stream.flush_now();
                }
            });
        }
    }

    fn flush_now(&self) {
        std::iter::from_fn(|| self.state.borrow_mut().queue.pop_sink_to_flush()).for_each(|sink| sink.flush());
    }
}
