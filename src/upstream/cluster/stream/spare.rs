//! Idle streams are reused, with their buffers and routes: a client without a pipeline takes a stream for every command.

use std::cell::RefCell;
use std::ops::Deref;
use std::rc::Rc;

use super::{Patience, Stream};
use crate::upstream::cluster::Cluster;
use crate::upstream::pools::Pool;

/// Maximum idle streams per pool.
const SPARE_MAX: usize = 256;

/// The idle streams of a pool.
#[derive(Default)]
pub struct SpareStreams(RefCell<Vec<Rc<Stream>>>);

impl SpareStreams {
    /// Frees all idle streams.
    pub fn clear(&self) {
        self.0.take();
    }
}

/// A stream in use. It returns to its pool if it is idle when dropped.
pub struct LentStream {
    stream: Rc<Stream>,
    pool: Rc<Pool>,
}

impl LentStream {
    pub(in crate::upstream::cluster) fn take(cluster: &Rc<Cluster>, pool: &Rc<Pool>, patience: Patience) -> LentStream {
        let spare = pool.streams.0.borrow_mut().pop();
        let stream =
            spare.unwrap_or_else(|| Stream::over_shared(cluster.clone(), pool.key().clone(), pool.in_lane(), patience));
        stream.patience.set(patience);
        LentStream { stream, pool: pool.clone() }
    }
}

impl Deref for LentStream {
    type Target = Rc<Stream>;

    fn deref(&self) -> &Rc<Stream> {
        &self.stream
    }
}

impl Drop for LentStream {
    fn drop(&mut self) {
        let is_idle = self.stream.state.try_borrow().is_ok_and(|state| {
            state.queue.len() == 0
                && !state.retries.is_holding()
                && state.strands.iter().all(|strand| strand.awaited.is_empty())
        });
        let mut spare = self.pool.streams.0.borrow_mut();
        if is_idle && spare.len() < SPARE_MAX && !std::thread::panicking() {
            spare.push(self.stream.clone());
        }
    }
}
