//! `CLIENT` subcommands that address a cluster connection by its ID.

use tokio::sync::oneshot;

use crate::cluster::control::ControlRequest;
use crate::cluster::state::{ClusterState, FIRST_CONNECTION_ID};
use lockgate_resp::protocol::frame;

/// `CLIENT KILL ID number`, or `CLIENT UNBLOCK number`.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::cluster) enum ClientControlCommand {
    Kill(u64),
    Unblock { number: u64, with_error: bool },
}

impl ClientControlCommand {
    /// Parses the arguments after `CLIENT`; `None` unless they address a cluster connection.
    pub(in crate::cluster) fn parse(argv: &[Vec<u8>]) -> Option<ClientControlCommand> {
        let is = |at: usize, arg: &str| argv.get(at).is_some_and(|found| found.eq_ignore_ascii_case(arg.as_bytes()));
        let number = |at: usize| {
            let number: u64 = std::str::from_utf8(argv.get(at)?).ok()?.parse().ok()?;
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
    pub(in crate::cluster) async fn execute(self, state: &ClusterState) -> Vec<u8> {
        let number = match &self {
            ClientControlCommand::Kill(number) | ClientControlCommand::Unblock { number, .. } => *number,
        };
        let inbox = state.control_inbox(number);
        let is_done = match (self, inbox) {
            (_, None) => false,
            (ClientControlCommand::Kill(_), Some(inbox)) => {
                let (killed_tx, killed_rx) = oneshot::channel();
                inbox.send(ControlRequest::Kill(killed_tx));
                let _ = killed_rx.await;
                true
            }
            (ClientControlCommand::Unblock { with_error, .. }, Some(inbox)) => {
                let (reply_tx, reply_rx) = oneshot::channel();
                inbox.send(ControlRequest::Unblock { with_error, reply_tx });
                reply_rx.await.unwrap_or(false)
            }
        };
        let mut out = Vec::new();
        frame::integer(i64::from(is_done), &mut out);
        out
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
