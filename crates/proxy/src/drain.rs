//! Redirects clients during shutdown. Clients that enabled `CLIENT MAINT_NOTIFICATIONS` are notified in time to reconnect elsewhere before
//! their connection is closed.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::clients::ClientOrigin;

/// Time that a new connection gets to send its first command before draining closes it.
pub const NEW_CONNECTION_GRACE: Duration = Duration::from_millis(500);
/// Time that a client gets to reconnect after a `MOVING` notification.
const RECONNECT_GRACE: Duration = Duration::from_secs(2);
/// How long a client keeps using the address it was redirected to, in seconds. Longer than a node takes to restart.
const REDIRECT_TTL_S: i64 = 30;
/// TTL of a notification without a change of node, in seconds. A client that gets no address reconnects to its old one after half of this.
const RECONNECT_TTL_S: i64 = 2;

/// Where clients can go, determined when draining starts.
pub struct Drain {
    /// Whether a successor process already serves the same address.
    pub has_successor: bool,
    pub announced_address: Option<String>,
    /// The client addresses of the other nodes.
    pub other_nodes: Vec<SocketAddr>,
}

#[derive(Debug, PartialEq)]
pub struct MovingNotice {
    pub ttl_s: i64,
    /// The address to reconnect to; `None` means the address that the client already uses.
    pub address: Option<String>,
}

impl Drain {
    /// Whether an idle connection of this age may be closed. `notified_at` is when its client was sent `MOVING`.
    pub fn may_close(&self, age: Duration, notified_at: Option<Instant>) -> bool {
        age >= NEW_CONNECTION_GRACE && notified_at.is_none_or(|notified_at| notified_at.elapsed() >= RECONNECT_GRACE)
    }

    /// Returns the notification for a client; `None` if no address is known to be reachable for it.
    pub fn moving_notice(&self, client: &ClientOrigin, wants_address: bool) -> Option<MovingNotice> {
        if self.has_successor && !wants_address {
            return Some(MovingNotice { ttl_s: RECONNECT_TTL_S, address: None });
        }
        let (peer, local) = (client.peer.parse::<SocketAddr>().ok()?, client.local.parse::<SocketAddr>().ok()?);
        // With containers or NAT, the local address may be unreachable for the client, unless it runs on the same host.
        let is_same_host = peer.ip() == local.ip();
        let target = match self.has_successor {
            true => self.announced_address.clone().or_else(|| is_same_host.then(|| local.to_string())),
            // Some clients ignore the port in a notification and keep their current one.
            false => {
                let is_reachable = |ip: IpAddr| !ip.is_unspecified() && (!ip.is_loopback() || peer.ip().is_loopback());
                let other =
                    self.other_nodes.iter().find(|other| other.port() == local.port() && is_reachable(other.ip()));
                other.map(SocketAddr::to_string)
            }
        };
        // Some clients cannot exit until the TTL has passed.
        let ttl_s = if self.has_successor { RECONNECT_TTL_S } else { REDIRECT_TTL_S };
        target.map(|target| MovingNotice { ttl_s, address: Some(target) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(has_successor: bool, others: &[&str]) -> Drain {
        let others = others.iter().map(|other| other.parse().unwrap()).collect();
        Drain { has_successor, announced_address: None, other_nodes: others }
    }

    fn client(peer: &str, local: &str) -> ClientOrigin {
        ClientOrigin { peer: peer.into(), local: local.into(), ..ClientOrigin::default() }
    }

    fn redirect_address(drain: &Drain, client: &ClientOrigin) -> Option<String> {
        drain.moving_notice(client, true).and_then(|moving| moving.address)
    }

    #[test]
    fn client_is_redirected_only_to_a_reachable_lockgate() {
        let local_client = &client("127.0.0.1:5000", "127.0.0.1:7379");
        let remote_client = &client("10.0.0.9:5000", "10.0.0.1:7379");
        let mut with_successor = drain(true, &[]);
        assert_eq!(redirect_address(&with_successor, local_client).as_deref(), Some("127.0.0.1:7379"));
        assert_eq!(
            with_successor.moving_notice(remote_client, true),
            None,
            "it may have come through a translated address"
        );
        assert_eq!(
            with_successor.moving_notice(remote_client, false),
            Some(MovingNotice { ttl_s: RECONNECT_TTL_S, address: None })
        );
        with_successor.announced_address = Some("lock.example:7379".into());
        assert_eq!(redirect_address(&with_successor, remote_client).as_deref(), Some("lock.example:7379"));
        let without_successor = drain(false, &["0.0.0.0:7379", "127.0.0.2:7379", "10.0.0.2:7380", "10.0.0.3:7379"]);
        assert_eq!(redirect_address(&without_successor, local_client).as_deref(), Some("127.0.0.2:7379"));
        assert_eq!(redirect_address(&without_successor, remote_client).as_deref(), Some("10.0.0.3:7379"));
        assert_eq!(drain(false, &[]).moving_notice(local_client, true), None);
        assert_eq!(drain(false, &[]).moving_notice(local_client, false), None);
    }

    #[test]
    fn new_and_notified_connections_get_a_grace_period() {
        let (drain, now) = (drain(true, &[]), Instant::now());
        assert!(!drain.may_close(Duration::from_millis(1), None));
        assert!(drain.may_close(NEW_CONNECTION_GRACE, None));
        assert!(!drain.may_close(NEW_CONNECTION_GRACE, Some(now)));
        assert!(drain.may_close(NEW_CONNECTION_GRACE, now.checked_sub(RECONNECT_GRACE)));
    }
}
