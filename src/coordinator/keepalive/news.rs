//! Renewed locks that were lost, until their client has been told.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;
use std::task::Waker;

use crate::domain::OwnerId;

/// Losses that a connection is still to be told of, besides one for each lock that it held; beyond that the oldest are left out.
const NEWS_MAX: usize = 1024;

/// A renewed lock that its holder lost all the same.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LostLock {
    /// The key.
    pub key: Arc<[u8]>,
    /// Who held it.
    pub owner: OwnerId,
    /// `expired`: its lease could not be renewed, and is about to end; `taken`: another holds it; `freed`: somebody freed it; `max_hold`: it was
    /// held for as long as it may be.
    pub reason: &'static str,
}

/// What the session is to tell its client.
#[derive(Default)]
pub(super) struct LostNews {
    lost: RefCell<VecDeque<LostLock>>,
    are_there: Cell<bool>,
    /// The most locks that the connection has had since it was last told of everything.
    held_max: Cell<usize>,
    task: RefCell<Option<Waker>>,
}

impl LostNews {
    /// The session's task, to be woken when there is something to tell.
    pub fn set_task(&self, task: &Waker) {
        *self.task.borrow_mut() = Some(task.clone());
    }

    /// Something is to be told.
    pub fn are_there(&self) -> bool {
        self.are_there.get()
    }

    /// The oldest of it.
    pub fn take(&self) -> Option<LostLock> {
        let mut all = self.lost.borrow_mut();
        let next = all.pop_front();
        self.are_there.set(!all.is_empty());
        if all.is_empty() {
            self.held_max.set(0);
            all.shrink_to(NEWS_MAX);
        }
        next
    }

    /// The connection still has this many locks. An outage loses all of them before the session can push any.
    pub fn reserve(&self, held: usize) {
        self.held_max.set(self.held_max.get().max(held));
    }

    /// One more lock was lost.
    pub fn add(&self, lost: LostLock) {
        let mut all = self.lost.borrow_mut();
        if all.len() >= NEWS_MAX + self.held_max.get() {
            all.pop_front();
        }
        all.push_back(lost);
        self.are_there.set(true);
        if let Some(task) = self.task.borrow().as_ref() {
            task.wake_by_ref();
        }
    }
}
