//! Limits the `ASYNC` calls and unread outcomes of a connection by number, and those of the node by size.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lockgate_node::error::LockError;

use crate::wait_queues::WaitQueues;

const ENTRIES_PER_CONNECTION_MAX: usize = 65_536;
/// The calls and outcomes of a node may use this multiple of the memory limit for waiting calls.
const WAITER_MEMORY_RATIO: u64 = 16;
/// What a call or an outcome counts besides its key, owner and metadata.
const ENTRY_BYTES: usize = 1024;

/// The memory of all `ASYNC` calls and unread outcomes of this node.
pub struct AsyncMemory {
    bytes: AtomicU64,
    wait_queues: Arc<WaitQueues>,
}

impl AsyncMemory {
    pub fn new(wait_queues: Arc<WaitQueues>) -> Self {
        AsyncMemory { bytes: AtomicU64::new(0), wait_queues }
    }

    pub fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed)
    }

    fn is_full(&self) -> bool {
        self.bytes() >= self.wait_queues.bytes_max().saturating_mul(WAITER_MEMORY_RATIO)
    }
}

/// What one connection has in use.
pub struct Usage {
    entries: Cell<usize>,
    memory: Arc<AsyncMemory>,
}

impl Usage {
    pub fn new(memory: Arc<AsyncMemory>) -> Rc<Self> {
        Rc::new(Usage { entries: Cell::new(0), memory })
    }

    pub fn ensure_room(&self) -> Result<(), LockError> {
        if self.entries.get() >= ENTRIES_PER_CONNECTION_MAX {
            return Err(LockError::TooManyOutcomes(self.entries.get()));
        }
        if self.memory.is_full() { Err(LockError::OutcomeMemoryFull) } else { Ok(()) }
    }

    /// Counts an entry even beyond the limits, because no outcome is ever dropped.
    pub fn reserve(self: &Rc<Self>, text_bytes: usize) -> Reservation {
        let bytes = (ENTRY_BYTES + text_bytes) as u64;
        self.entries.set(self.entries.get() + 1);
        self.memory.bytes.fetch_add(bytes, Ordering::Relaxed);
        Reservation { usage: self.clone(), bytes }
    }
}

/// Counts one call or outcome until it is dropped.
pub struct Reservation {
    usage: Rc<Usage>,
    bytes: u64,
}

impl Reservation {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.usage.entries.set(self.usage.entries.get() - 1);
        self.usage.memory.bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_connection_leaves_room_for_others_until_its_entries_are_dropped() {
        let memory = Arc::new(AsyncMemory::new(Arc::new(WaitQueues::new(Arc::default()))));
        let usage = Usage::new(memory.clone());
        let mut entries: Vec<_> = (0..ENTRIES_PER_CONNECTION_MAX).map(|_| usage.reserve(10)).collect();
        assert!(matches!(usage.ensure_room(), Err(LockError::TooManyOutcomes(65_536))));
        assert!(Usage::new(memory.clone()).ensure_room().is_ok());
        entries.pop();
        assert!(usage.ensure_room().is_ok());
        drop(entries);
        assert_eq!(memory.bytes(), 0);
    }
}
