//! Idle streams are reused, with their buffers and routes: a client without a pipeline takes a stream for every command.

use std::cell::RefCell;
use std::ops::Deref;
use std::rc::Rc;

use super::{ClusterStream, RetryPolicy};
use crate::cluster::Cluster;
use crate::pools::Pool;

/// Maximum idle streams per pool.
const SPARE_STREAMS_MAX: usize = 256;

/// The idle streams of a pool.
#[derive(Default)]
pub struct SpareStreams(RefCell<Vec<Rc<ClusterStream>>>);

impl SpareStreams {
    /// Frees all idle streams.
    pub fn clear(&self) {
        self.0.take();
    }
}

/// A stream in use. It returns to its pool if it is idle when dropped.
pub struct PooledStream {
    stream: Rc<ClusterStream>,
    pool: Rc<Pool>,
}

impl PooledStream {
    pub(in crate::cluster) fn take(cluster: &Rc<Cluster>, pool: &Rc<Pool>, retry_policy: RetryPolicy) -> PooledStream {
        let spare = pool.streams.0.borrow_mut().pop();
        let stream = spare.unwrap_or_else(|| {
            ClusterStream::with_shared_links(cluster.clone(), pool.key().clone(), pool.current_lane(), retry_policy)
        });
        stream.retry_policy.set(retry_policy);
        PooledStream { stream, pool: pool.clone() }
    }
}

impl Deref for PooledStream {
    type Target = Rc<ClusterStream>;

    fn deref(&self) -> &Rc<ClusterStream> {
        &self.stream
    }
}

impl Drop for PooledStream {
    fn drop(&mut self) {
        let is_idle = self.stream.state.try_borrow().is_ok_and(|state| {
            state.queue.len() == 0
                && !state.retries.is_holding()
                && state.pipelines.iter().all(|pipeline| pipeline.in_flight.is_empty())
        });
        let mut spare = self.pool.streams.0.borrow_mut();
        if is_idle && spare.len() < SPARE_STREAMS_MAX && !std::thread::panicking() {
            spare.push(self.stream.clone());
        }
    }
}
