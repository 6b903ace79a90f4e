//! A `watch` channel that wakes its receivers in the order in which they began to wait. Tokio's wakes them in a random order, which a
//! simulation cannot replay.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use tokio::sync::watch::error::RecvError;
use tokio::sync::{Notify, watch};

#[derive(Debug, Default)]
pub struct Sender<T> {
    value: watch::Sender<T>,
    changed: Arc<Notify>,
}

/// A waiting receiver is not woken when the sender is dropped.
#[derive(Debug, Clone)]
pub struct Receiver<T> {
    value: watch::Receiver<T>,
    changed: Arc<Notify>,
}

impl<T> Sender<T> {
    pub fn subscribe(&self) -> Receiver<T> {
        Receiver { value: self.value.subscribe(), changed: self.changed.clone() }
    }

    pub fn borrow(&self) -> watch::Ref<'_, T> {
        self.value.borrow()
    }

    pub fn send_if_modified(&self, modify: impl FnOnce(&mut T) -> bool) -> bool {
        let is_modified = self.value.send_if_modified(modify);
        if is_modified {
            self.changed.notify_waiters();
        }
        is_modified
    }

    pub fn send_replace(&self, value: T) -> T {
        let previous = self.value.send_replace(value);
        self.changed.notify_waiters();
        previous
    }
}

impl<T> Receiver<T> {
    /// Resolves when there is a value that this receiver has not seen, and marks it as seen. Cancel safe.
    pub async fn changed(&mut self) -> Result<(), RecvError> {
        loop {
            let notified = self.changed.notified();
            if self.value.has_changed()? {
                self.value.mark_unchanged();
                return Ok(());
            }
            notified.await;
        }
    }

    pub async fn wait_for(&mut self, is_ready: impl Fn(&T) -> bool) -> Result<(), RecvError> {
        while !is_ready(&self.value.borrow_and_update()) {
            self.changed().await?;
        }
        Ok(())
    }
}

impl<T> Deref for Receiver<T> {
    type Target = watch::Receiver<T>;

    fn deref(&self) -> &Self::Target {
        &self.value
    }
}

impl<T> DerefMut for Receiver<T> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.value
    }
}
