//! Control requests (`CLIENT KILL`, `CLIENT UNBLOCK`) that other connections send to a cluster connection by its ID.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::invalidations::InvalidationInbox;
use crate::wire::{command_bytes, integer_reply, parse_number};

/// A `CLIENT KILL` or `CLIENT UNBLOCK`, and a channel to report whether it had an effect.
pub(super) type ControlRequest = (ClientControlCommand, oneshot::Sender<bool>);

/// Lockgate's virtual cluster connections get client IDs above this value, so they never collide with a real server's IDs.
const FIRST_CONNECTION_ID: u64 = 1 << 52;

/// The cluster connections of all workers, by ID.
#[derive(Default)]
pub(super) struct ConnectionRegistry {
    registered_total: AtomicU64,
    connections: Mutex<HashMap<u64, RegisteredConnection>>,
}

struct RegisteredConnection {
    control_sender: mpsc::UnboundedSender<ControlRequest>,
    invalidations: Arc<InvalidationInbox>,
}

impl ConnectionRegistry {
    /// Registers a connection. Returns its client ID and the receiver for its kill and unblock requests.
    pub(super) fn register(
        &self,
        invalidations: Arc<InvalidationInbox>,
    ) -> (u64, mpsc::UnboundedReceiver<ControlRequest>) {
        let id = FIRST_CONNECTION_ID + self.registered_total.fetch_add(1, Ordering::Relaxed) + 1;
        let (control_sender, inbox) = mpsc::unbounded_channel();
        self.connections.lock().insert(id, RegisteredConnection { control_sender, invalidations });
        (id, inbox)
    }

    pub(super) fn unregister(&self, id: u64) {
        self.connections.lock().remove(&id);
    }

    /// `None` if the connection has closed.
    pub(super) fn invalidation_inbox(&self, id: u64) -> Option<Arc<InvalidationInbox>> {
        self.connections.lock().get(&id).map(|connection| connection.invalidations.clone())
    }

    /// Sends `command` to the connection that it targets, and returns the reply that Redis would give.
    pub(super) async fn kill_or_unblock(&self, command: ClientControlCommand) -> Vec<u8> {
        let (ClientControlCommand::Kill(id) | ClientControlCommand::Unblock { id, .. }) = command;
        let (reply_tx, reply_rx) = oneshot::channel();
        let is_sent = self
            .connections
            .lock()
            .get(&id)
            .is_some_and(|target| target.control_sender.send((command, reply_tx)).is_ok());
        // A connection that ends before it replies counts as killed.
        let is_done = is_sent && reply_rx.await.unwrap_or(command == ClientControlCommand::Kill(id));
        integer_reply(u8::from(is_done))
    }
}

/// `CLIENT KILL ID id`, or `CLIENT UNBLOCK id`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientControlCommand {
    Kill(u64),
    Unblock { id: u64, with_error: bool },
}

impl ClientControlCommand {
    /// Parses the arguments after `CLIENT`. `None` unless they kill or unblock one of Lockgate's virtual cluster connections.
    pub(super) fn parse(argv: &[Vec<u8>]) -> Option<ClientControlCommand> {
        let is = |at: usize, arg: &str| argv.get(at).is_some_and(|found| found.eq_ignore_ascii_case(arg.as_bytes()));
        let number =
            |at: usize| parse_number(argv.get(at)?).filter(|id| (FIRST_CONNECTION_ID..i64::MAX as u64).contains(id));
        match argv.len() {
            3 if is(0, "kill") && is(1, "id") => number(2).map(ClientControlCommand::Kill),
            2 | 3 if is(0, "unblock") => Some(Self::Unblock { id: number(1)?, with_error: is(2, "error") }),
            _ => None,
        }
    }

    /// Encodes this command for a Redis node, with that node's client `id` as the target.
    pub(super) fn encode_with_id(self, id: u64) -> Vec<u8> {
        let id = id.to_string();
        match self {
            Self::Kill(_) => command_bytes(&[b"CLIENT", b"KILL", b"ID", id.as_bytes()]),
            Self::Unblock { with_error: true, .. } => command_bytes(&[b"CLIENT", b"UNBLOCK", id.as_bytes(), b"ERROR"]),
            Self::Unblock { .. } => command_bytes(&[b"CLIENT", b"UNBLOCK", id.as_bytes(), b"TIMEOUT"]),
        }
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
            Some(ClientControlCommand::Unblock { id: number, with_error: true })
        );
        assert_eq!(
            read(&format!("UNBLOCK {number}")),
            Some(ClientControlCommand::Unblock { id: number, with_error: false })
        );
        for other in ["KILL ID 5", "KILL 127.0.0.1:5", "UNBLOCK 5", "KILL ID 9223372036854775807", "UNBLOCK x"] {
            assert_eq!(read(other), None, "{other}");
        }
    }
}
