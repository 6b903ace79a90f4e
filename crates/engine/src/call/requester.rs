//! What a running call needs from the session that made it.

use std::cell::Cell;
use std::future::ready;

use futures_util::future::LocalBoxFuture;
use tokio::sync::Notify;

/// The session behind a call. Only a `SET NX` uses more than `is_connected`, so a closure can stand for the session of a `LOCK.*` command.
pub trait Requester {
    /// Checked just before a grant is reported. If the client has gone, the grant is undone by its full value. Owner and fence would not
    /// do, because the owner's call on a new connection may share them.
    fn is_connected(&self) -> bool;

    /// The signal with which the session can end the wait early.
    fn stop_waiting(&self) -> Option<&StopWaiting> {
        None
    }

    /// Finds out whether the connection still holds a lock whose release the wait would block. `None` if it has taken no such lock.
    fn check_own_holds(&self) -> Option<LocalBoxFuture<'_, bool>> {
        None
    }

    /// Resolves to `true` when the unavailable upstream is worth another try, or to `false` if the call has been held long enough.
    fn wait_for_recovery(&self) -> LocalBoxFuture<'_, bool> {
        Box::pin(ready(false))
    }

    /// The upstream has rejected the lock script, so the plain command may follow.
    fn on_script_rejected(&self) {}
}

impl<F: Fn() -> bool> Requester for F {
    fn is_connected(&self) -> bool {
        self()
    }
}

/// A one-shot signal that stays set once triggered.
#[derive(Debug, Default)]
pub struct StopWaiting {
    is_triggered: Cell<bool>,
    notify: Notify,
}

impl StopWaiting {
    pub fn trigger(&self) {
        self.is_triggered.set(true);
        self.notify.notify_waiters();
    }

    pub fn is_triggered(&self) -> bool {
        self.is_triggered.get()
    }

    /// Resolves once the signal has been triggered.
    pub(crate) async fn triggered(&self) {
        let notify = self.notify.notified();
        if !self.is_triggered.get() {
            notify.await;
        }
    }
}
