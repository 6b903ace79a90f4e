//! Control requests (`CLIENT KILL`, `CLIENT UNBLOCK`) that other connections send to a cluster connection by its ID.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::wire::parse_number;

/// A request to kill or unblock a cluster connection.
#[derive(Debug)]
pub(super) enum ControlRequest {
    /// Close the connection, and end any command that it is blocked in.
    Kill(oneshot::Sender<()>),
    Unblock {
        /// `CLIENT UNBLOCK … ERROR`
        with_error: bool,
        /// Receives whether the connection was blocked.
        reply_tx: oneshot::Sender<bool>,
    },
}

/// Cluster connections get IDs above this value, which no server's client IDs reach.
const FIRST_CONNECTION_ID: u64 = 1 << 52;

/// The cluster connections of all workers, by ID.
#[derive(Default)]
pub(super) struct ConnectionRegistry {
    count: AtomicU64,
    inboxes: Mutex<HashMap<u64, mpsc::UnboundedSender<ControlRequest>>>,
}

impl ConnectionRegistry {
    /// Returns the ID and the inbox of a new connection.
    pub(super) fn register(&self) -> (u64, mpsc::UnboundedReceiver<ControlRequest>) {
        let id = FIRST_CONNECTION_ID + self.count.fetch_add(1, Ordering::Relaxed) + 1;
        let (sender, inbox) = mpsc::unbounded_channel();
        self.inboxes.lock().insert(id, sender);
        (id, inbox)
    }

    pub(super) fn unregister(&self, id: u64) {
        self.inboxes.lock().remove(&id);
    }

    /// Returns whether the connection exists.
    fn send(&self, id: u64, request: ControlRequest) -> bool {
        self.inboxes.lock().get(&id).is_some_and(|inbox| inbox.send(request).is_ok())
    }
}

/// `CLIENT KILL ID number`, or `CLIENT UNBLOCK number`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ClientControlCommand {
    Kill(u64),
    Unblock { number: u64, with_error: bool },
}

impl ClientControlCommand {
    /// Parses the arguments after `CLIENT`; `None` unless they address a cluster connection.
    pub(super) fn parse(argv: &[Vec<u8>]) -> Option<ClientControlCommand> {
        let is = |at: usize, arg: &str| argv.get(at).is_some_and(|found| found.eq_ignore_ascii_case(arg.as_bytes()));
        let number = |at: usize| {
            let number: u64 = parse_number(argv.get(at)?)?;
            (number >= FIRST_CONNECTION_ID && number < i64::MAX as u64).then_some(number)
        };
        match argv.len() {
            3 if is(0, "kill") && is(1, "id") => number(2).map(ClientControlCommand::Kill),
            2 | 3 if is(0, "unblock") => {
                Some(ClientControlCommand::Unblock { number: number(1)?, with_error: is(2, "error") })
            }
            _ => None,
        }
    }

    /// Sends the request to the connection, and returns the reply that Redis would give.
    pub(super) async fn execute(self, connections: &ConnectionRegistry) -> Vec<u8> {
        let is_done = match self {
            ClientControlCommand::Kill(id) => {
                let (killed_tx, killed_rx) = oneshot::channel();
                let exists = connections.send(id, ControlRequest::Kill(killed_tx));
                let _ = killed_rx.await;
                exists
            }
            ClientControlCommand::Unblock { number, with_error } => {
                let (reply_tx, reply_rx) = oneshot::channel();
                connections.send(number, ControlRequest::Unblock { with_error, reply_tx });
                reply_rx.await.unwrap_or(false)
            }
        };
        format!(":{}\r\n", u8::from(is_done)).into_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_ids_of_cluster_connections_are_parsed() {
        let read = |line: &str| {
            ClientControlCommand::parse(&line.split(' ').map(|arg| arg.as_bytes().to_vec()).collect::<Vec<_>>())
        };
        let number = FIRST_CONNECTION_ID + 5;
        assert_eq!(read(&format!("kill ID {number}")), Some(ClientControlCommand::Kill(number)));
        assert_eq!(
            read(&format!("UNBLOCK {number} error")),
            Some(ClientControlCommand::Unblock { number, with_error: true })
        );
        assert_eq!(
            read(&format!("UNBLOCK {number}")),
            Some(ClientControlCommand::Unblock { number, with_error: false })
        );
        for other in ["KILL ID 5", "KILL 127.0.0.1:5", "UNBLOCK 5", "KILL ID 9223372036854775807", "UNBLOCK x"] {
            assert_eq!(read(other), None, "{other}");
        }
    }
}
