//! Control requests (`CLIENT KILL`, `CLIENT UNBLOCK`) that other connections send to a cluster connection by its ID.

use std::sync::{Mutex, PoisonError};

use tokio::sync::{Notify, oneshot};

/// A request to kill or unblock a cluster connection.
#[derive(Debug)]
pub(super) enum ConnectionWish {
    /// Close the connection, and end any command that it is blocked in.
    End(oneshot::Sender<()>),
    /// Unblock the connection.
    Unblock {
        /// `CLIENT UNBLOCK … ERROR`
        with_error: bool,
        /// Receives whether the connection was blocked.
        answer: oneshot::Sender<bool>,
    },
}

/// The pending control requests of one cluster connection.
#[derive(Default)]
pub(super) struct Bell {
    wishes: Mutex<Vec<ConnectionWish>>,
    rings: Notify,
}

impl Bell {
    pub(super) fn ring(&self, wish: ConnectionWish) {
        self.wishes.lock().unwrap_or_else(PoisonError::into_inner).push(wish);
        self.rings.notify_one();
    }

    /// Waits for the next request.
    pub(super) async fn rung(&self) -> ConnectionWish {
        loop {
            let wish = self.wishes.lock().unwrap_or_else(PoisonError::into_inner).pop();
            match wish {
                Some(wish) => return wish,
                None => self.rings.notified().await,
            }
        }
    }
}
