//! Control requests (`CLIENT KILL`, `CLIENT UNBLOCK`) that other connections send to a cluster connection by its ID.

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

/// A request to kill or unblock a cluster connection.
#[derive(Debug)]
pub(super) enum ControlRequest {
    /// Close the connection, and end any command that it is blocked in.
    Kill(oneshot::Sender<()>),
    /// Unblock the connection.
    Unblock {
        /// `CLIENT UNBLOCK … ERROR`
        with_error: bool,
        /// Receives whether the connection was blocked.
        reply_tx: oneshot::Sender<bool>,
    },
}

/// The pending control requests of one cluster connection.
#[derive(Default)]
pub(super) struct ControlInbox {
    requests: Mutex<Vec<ControlRequest>>,
    notify: Notify,
}

impl ControlInbox {
    pub(super) fn send(&self, request: ControlRequest) {
        self.requests.lock().push(request);
        self.notify.notify_one();
    }

    /// Waits for the next request.
    pub(super) async fn recv(&self) -> ControlRequest {
        loop {
            let request = self.requests.lock().pop();
            match request {
                Some(request) => return request,
                None => self.notify.notified().await,
            }
        }
    }
}
