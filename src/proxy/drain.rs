//! Redirects clients during shutdown. Clients that enabled `CLIENT MAINT_NOTIFICATIONS` are notified in time to reconnect elsewhere before
//! their connection is closed.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

/// Time that a new connection gets to send its first command before draining closes it.
pub const FRESH: Duration = Duration::from_millis(500);
/// Time that a client gets to reconnect after a `MOVING` notification.
const MOVES_WITHIN: Duration = Duration::from_secs(2);
/// How long a client keeps using the address it was redirected to, in seconds. Longer than a node takes to restart.
const ELSEWHERE_S: i64 = 30;
/// TTL of a notification without a change of node, in seconds. A client that gets no address reconnects to its old one after half of this.
const BACK_S: i64 = 2;

/// Where clients can go, determined when draining starts.
#[derive(Debug)]
pub struct Drain {
    /// Whether a successor process already serves the same address.
    pub is_succeeded: bool,
    /// This node's announced address.
    pub announced: Option<String>,
    /// The client addresses of the other nodes.
    pub others: Vec<SocketAddr>,
}

/// The content of a `MOVING` notification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Moving {
    /// How long the notification applies, in seconds.
    pub ttl_s: i64,
    /// The address to reconnect to; `None` means the address that the client already uses.
    pub to: Option<String>,
}

/// The two ends of a client's connection, and whether the client wants an address in notifications.
#[derive(Debug, Clone, Copy)]
pub struct Whereabouts<'a> {
    /// The client's `ip:port`.
    pub peer: &'a str,
    /// The `ip:port` that the client connected to.
    pub local: &'a str,
    pub wants_address: bool,
}

impl Drain {
    /// Whether an idle connection of this age may be closed. `notified_at` is when its client was sent `MOVING`.
    pub fn may_close(&self, age: Duration, told: Option<Instant>) -> bool {
        age >= FRESH && told.is_none_or(|told| told.elapsed() >= MOVES_WITHIN)
    }

    /// Returns the notification for a client; `None` if no address is known to be reachable for it.
    pub fn moving(&self, client: Whereabouts<'_>) -> Option<Moving> {
        if self.is_succeeded && !client.wants_address {
            return Some(Moving { ttl_s: BACK_S, to: None });
        }
        let (peer, local) = (client.peer.parse::<SocketAddr>().ok()?, client.local.parse::<SocketAddr>().ok()?);
        // With containers or NAT, the local address may be unreachable for the client, unless it runs on the same host.
        let is_neighbour = peer.ip() == local.ip();
        let at = match self.is_succeeded {
            true => self.announced.clone().or_else(|| is_neighbour.then(|| local.to_string())),
            // Some clients ignore the port in a notification and keep their current one.
            false => {
                let serves = |ip: IpAddr| !ip.is_unspecified() && (!ip.is_loopback() || peer.ip().is_loopback());
                let other = self.others.iter().find(|other| other.port() == local.port() && serves(other.ip()));
                other.map(SocketAddr::to_string)
            }
        };
        // Some clients cannot exit until the TTL has passed.
        let ttl_s = if self.is_succeeded { BACK_S } else { ELSEWHERE_S };
        at.map(|at| Moving { ttl_s, to: Some(at) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(is_succeeded: bool, others: &[&str]) -> Drain {
        let others = others.iter().map(|other| other.parse().unwrap()).collect();
        Drain { is_succeeded, announced: None, others }
    }

    fn client<'a>(peer: &'a str, local: &'a str) -> Whereabouts<'a> {
        Whereabouts { peer, local, wants_address: true }
    }

    fn told(drain: &Drain, client: Whereabouts<'_>) -> Option<String> {
        drain.moving(client).and_then(|moving| moving.to)
    }

    #[test]
    fn a_client_is_told_an_address_only_where_it_surely_leads_to_a_lockgate() {
        let here = client("127.0.0.1:5000", "127.0.0.1:7379");
        let away = client("10.0.0.9:5000", "10.0.0.1:7379");
        let mut taken_over = drain(true, &[]);
        assert_eq!(told(&taken_over, here).as_deref(), Some("127.0.0.1:7379"));
        assert_eq!(taken_over.moving(away), None, "it may have come through a translated address");
        assert_eq!(
            taken_over.moving(Whereabouts { wants_address: false, ..away }),
            Some(Moving { ttl_s: BACK_S, to: None })
        );
        taken_over.announced = Some("lock.example:7379".into());
        assert_eq!(told(&taken_over, away).as_deref(), Some("lock.example:7379"));
        let ends = drain(false, &["0.0.0.0:7379", "127.0.0.2:7379", "10.0.0.2:7380", "10.0.0.3:7379"]);
        assert_eq!(told(&ends, here).as_deref(), Some("127.0.0.2:7379"));
        assert_eq!(told(&ends, away).as_deref(), Some("10.0.0.3:7379"));
        assert_eq!(drain(false, &[]).moving(here), None);
        assert_eq!(drain(false, &[]).moving(Whereabouts { wants_address: false, ..here }), None);
    }

    #[test]
    fn whoever_has_just_come_or_was_told_to_move_has_a_moment() {
        let (drain, now) = (drain(true, &[]), Instant::now());
        assert!(!drain.may_close(Duration::from_millis(1), None));
        assert!(drain.may_close(FRESH, None));
        assert!(!drain.may_close(FRESH, Some(now)));
        assert!(drain.may_close(FRESH, now.checked_sub(MOVES_WITHIN)));
    }
}
