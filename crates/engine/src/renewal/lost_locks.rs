//! Queues lost renewed locks until their client has been notified.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;

use lockgate_core::domain::OwnerId;

/// Most pending notifications, in addition to one per lock that the connection held. Beyond that the oldest are dropped.
const PENDING_MAX: usize = 1024;

/// A renewed lock that was lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostLock {
    pub key: Arc<[u8]>,
    pub owner: OwnerId,
    /// `expired`: renewal failed and the lease is about to end; `taken`: another owner holds the key; `freed`: the key was deleted;
    /// `max_hold`: the hold reached its time limit.
    pub reason: &'static str,
}

/// The losses that a session has yet to push to its client.
#[derive(Default)]
pub struct LostLockQueue {
    lost: RefCell<VecDeque<LostLock>>,
    has_pending: Cell<bool>,
    /// The most locks that the connection has held since the queue was last empty.
    held_max: Cell<usize>,
    task: RefCell<Option<Waker>>,
}

impl LostLockQueue {
    /// Registers the session's waker, which is woken when a loss is added.
    pub fn set_task(&self, task: &Waker) {
        *self.task.borrow_mut() = Some(task.clone());
    }

    pub fn has_pending(&self) -> bool {
        self.has_pending.get()
    }

    /// Takes the oldest loss.
    pub fn take(&self) -> Option<LostLock> {
        let mut all = self.lost.borrow_mut();
        let next = all.pop_front();
        self.has_pending.set(!all.is_empty());
        if all.is_empty() {
            self.held_max.set(0);
            all.shrink_to(PENDING_MAX);
        }
        next
    }

    /// Makes room for `held` further losses. An outage loses all locks before the session can push any notification.
    pub fn reserve(&self, held: usize) {
        self.held_max.set(self.held_max.get().max(held));
    }

    /// Queues a loss and wakes the session.
    pub fn add(&self, lost: LostLock) {
        let mut all = self.lost.borrow_mut();
        if all.len() >= PENDING_MAX + self.held_max.get() {
            all.pop_front();
        }
        all.push_back(lost);
        self.has_pending.set(true);
        if let Some(task) = self.task.borrow().as_ref() {
            task.wake_by_ref();
        }
    }
}
