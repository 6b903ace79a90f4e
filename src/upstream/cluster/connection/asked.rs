//! `CLIENT` subcommands that address a cluster connection by its ID.

use tokio::sync::oneshot;

use crate::protocol::frame;
use crate::upstream::cluster::bell::ConnectionWish;
use crate::upstream::cluster::state::{CONNECTIONS_FROM, ClusterState};

/// `CLIENT KILL ID number`, or `CLIENT UNBLOCK number`.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::upstream::cluster) enum AskedOfClient {
    End(u64),
    Unblock { number: u64, with_error: bool },
}

impl AskedOfClient {
    /// Parses the arguments after `CLIENT`; `None` unless they address a cluster connection.
    pub(in crate::upstream::cluster) fn read(words: &[Vec<u8>]) -> Option<AskedOfClient> {
        let is = |at: usize, word: &str| words.get(at).is_some_and(|found| found.eq_ignore_ascii_case(word.as_bytes()));
        let number = |at: usize| {
            let number: u64 = std::str::from_utf8(words.get(at)?).ok()?.parse().ok()?;
            (number >= CONNECTIONS_FROM && number < i64::MAX as u64).then_some(number)
        };
        match words.len() {
            3 if is(0, "kill") && is(1, "id") => number(2).map(AskedOfClient::End),
            2 | 3 if is(0, "unblock") => {
                Some(AskedOfClient::Unblock { number: number(1)?, with_error: is(2, "error") })
            }
            _ => None,
        }
    }

    /// Sends the request to the connection, and returns the reply that Redis would give.
    pub(in crate::upstream::cluster) async fn answer(self, state: &ClusterState) -> Vec<u8> {
        let number = match &self {
            AskedOfClient::End(number) | AskedOfClient::Unblock { number, .. } => *number,
        };
        let bell = state.connection(number);
        let is_done = match (self, bell) {
            (_, None) => false,
            (AskedOfClient::End(_), Some(bell)) => {
                let (ended, ends) = oneshot::channel();
                bell.ring(ConnectionWish::End(ended));
                let _ = ends.await;
                true
            }
            (AskedOfClient::Unblock { with_error, .. }, Some(bell)) => {
                let (answer, answered) = oneshot::channel();
                bell.ring(ConnectionWish::Unblock { with_error, answer });
                answered.await.unwrap_or(false)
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
    fn only_numbers_of_connections_to_the_cluster_are_meant() {
        let read =
            |line: &str| AskedOfClient::read(&line.split(' ').map(|word| word.as_bytes().to_vec()).collect::<Vec<_>>());
        let number = CONNECTIONS_FROM + 5;
        assert_eq!(read(&format!("kill ID {number}")), Some(AskedOfClient::End(number)));
        assert_eq!(read(&format!("UNBLOCK {number} error")), Some(AskedOfClient::Unblock { number, with_error: true }));
        assert_eq!(read(&format!("UNBLOCK {number}")), Some(AskedOfClient::Unblock { number, with_error: false }));
        for other in ["KILL ID 5", "KILL 127.0.0.1:5", "UNBLOCK 5", "KILL ID 9223372036854775807", "UNBLOCK x"] {
            assert_eq!(read(other), None, "{other}");
        }
    }
}
