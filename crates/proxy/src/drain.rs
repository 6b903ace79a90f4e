//! Redirects clients during shutdown. Clients that enabled `CLIENT MAINT_NOTIFICATIONS` are notified in time to reconnect elsewhere before
//! their connection is closed.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::clients::ClientOrigin;

/// Time that a new connection gets to send its first command before draining closes it.
pub const NEW_CONNECTION_GRACE: Duration = Duration::from_millis(500);
/// Time that a client gets to reconnect after a `MOVING` notification.
const RECONNECT_GRACE: Duration = Duration::from_secs(2);
/// How long a client opens its connections to the node that a `MOVING` notification names, in seconds. It is short, because that node may be
/// the next to stop, and because some client libraries cannot exit until it has passed.
const MOVING_REDIRECT_TTL_S: i64 = 3;
/// The TTL in `MOVING` when a new process takes over this address, in seconds. A client given no address reconnects after half the TTL.
const MOVING_RECONNECT_TTL_S: i64 = 2;

/// The pause between two prompts to one host. It is far longer than go-redis waits before it repeats a command.
const RELOAD_PROMPT_INTERVAL: Duration = Duration::from_millis(250);
const PROMPTED_HOSTS_MAX: usize = 16_384;

/// When a client of each host was last refused a command so that it reads the slot map again.
#[derive(Default)]
pub struct ReloadPrompts(HashMap<Option<IpAddr>, Instant>);

impl ReloadPrompts {
    /// Records a prompt, unless `host` has just had one: the repeated command of a client that stays has to succeed.
    pub fn try_prompt(&mut self, host: Option<IpAddr>, now: Instant) -> bool {
        let is_due = match self.0.get(&host) {
            Some(last) => now.duration_since(*last) >= RELOAD_PROMPT_INTERVAL,
            None => self.0.len() < PROMPTED_HOSTS_MAX,
        };
        if is_due {
            self.0.insert(host, now);
        }
        is_due
    }
}

/// The addresses to which clients can reconnect while this process shuts down.
pub struct ShutdownRedirect {
    /// Whether a new Lockgate process already listens on this process's address.
    pub has_successor_process: bool,
    pub announced_address: Option<String>,
    pub announced_tls_address: Option<String>,
    /// The addresses at which the other Lockgate nodes accept clients.
    pub other_nodes: Vec<SocketAddr>,
    pub started_at: Instant,
}

#[derive(Debug, PartialEq)]
pub struct ReconnectNotification {
    pub ttl_s: i64,
    /// The address to reconnect to; `None` means the address that the client already uses.
    pub address: Option<String>,
}

impl ReconnectNotification {
    /// Leaves it to the client to choose an address.
    pub const WITHOUT_ADDRESS: Self = ReconnectNotification { ttl_s: MOVING_RECONNECT_TTL_S, address: None };
}

impl ShutdownRedirect {
    /// Whether an idle connection of this age may be closed. `notified_at` is when its client was sent `MOVING`.
    pub fn may_close_connection(&self, age: Duration, notified_at: Option<Instant>) -> bool {
        age >= NEW_CONNECTION_GRACE && notified_at.is_none_or(|notified_at| notified_at.elapsed() >= RECONNECT_GRACE)
    }

    /// Builds the `MOVING` notification for a client; `None` if Lockgate knows no address that the client can reach.
    pub fn notification_for(&self, client: &ClientOrigin, wants_address: bool) -> Option<ReconnectNotification> {
        if self.has_successor_process && !wants_address {
            return Some(ReconnectNotification::WITHOUT_ADDRESS);
        }
        let peer = client.peer.parse::<SocketAddr>().ok()?;
        let local = client.local_addr.parse::<SocketAddr>().ok()?;
        // Behind NAT or in a container, this socket's local address may be reachable only for a client on the same host.
        let is_same_host = peer.ip() == local.ip();
        let announced = if client.is_tls { &self.announced_tls_address } else { &self.announced_address };
        let target = match self.has_successor_process {
            true => announced.clone().or_else(|| is_same_host.then(|| local.to_string())),
            // Choose a node with the same port, because some clients ignore the port in a `MOVING` notification.
            false => {
                let is_reachable = |ip: IpAddr| !ip.is_unspecified() && (!ip.is_loopback() || peer.ip().is_loopback());
                let others = self.other_nodes.iter().filter(|other| other.port() == local.port() && **other != local);
                let mut others = others.filter(|other| is_reachable(other.ip())).map(SocketAddr::to_string);
                others.find(|other| announced.as_ref() != Some(other))
            }
        };
        let ttl_s = if self.has_successor_process { MOVING_RECONNECT_TTL_S } else { MOVING_REDIRECT_TTL_S };
        target.map(|target| ReconnectNotification { ttl_s, address: Some(target) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn drain(has_successor_process: bool, others: &[&str]) -> ShutdownRedirect {
        let others = others.iter().map(|other| other.parse().unwrap()).collect();
        ShutdownRedirect {
            has_successor_process,
            announced_address: None,
            announced_tls_address: None,
            other_nodes: others,
            started_at: Instant::now(),
        }
    }

    fn client(peer: &str, local: &str) -> ClientOrigin {
        ClientOrigin { peer: peer.into(), local_addr: local.into(), ..ClientOrigin::default() }
    }

    fn redirect_address(drain: &ShutdownRedirect, client: &ClientOrigin) -> Option<String> {
        drain.notification_for(client, true).and_then(|moving| moving.address)
    }

    #[test]
    fn client_is_redirected_only_to_a_reachable_lockgate() {
        let local_client = &client("127.0.0.1:5000", "127.0.0.1:7379");
        let remote_client = &client("10.0.0.9:5000", "10.0.0.1:7379");
        let mut with_successor = drain(true, &[]);
        assert_eq!(redirect_address(&with_successor, local_client).as_deref(), Some("127.0.0.1:7379"));
        assert_eq!(
            with_successor.notification_for(remote_client, true),
            None,
            "it may have come through a translated address"
        );
        assert_eq!(
            with_successor.notification_for(remote_client, false),
            Some(ReconnectNotification { ttl_s: MOVING_RECONNECT_TTL_S, address: None })
        );
        with_successor.announced_address = Some("lock.example:7379".into());
        assert_eq!(redirect_address(&with_successor, remote_client).as_deref(), Some("lock.example:7379"));
        let without_successor = drain(false, &["0.0.0.0:7379", "127.0.0.2:7379", "10.0.0.2:7380", "10.0.0.3:7379"]);
        assert_eq!(redirect_address(&without_successor, local_client).as_deref(), Some("127.0.0.2:7379"));
        assert_eq!(redirect_address(&without_successor, remote_client).as_deref(), Some("10.0.0.3:7379"));
        let mut behind_one_address = drain(false, &["10.0.0.5:7379"]);
        behind_one_address.announced_address = Some("10.0.0.5:7379".into());
        assert_eq!(behind_one_address.notification_for(remote_client, true), None);
        assert_eq!(drain(false, &[]).notification_for(local_client, true), None);
        assert_eq!(drain(false, &[]).notification_for(local_client, false), None);
    }

    #[test]
    fn a_host_is_prompted_once_in_each_interval() {
        let mut prompts = ReloadPrompts::default();
        let now = Instant::now();
        assert!(prompts.try_prompt(None, now));
        assert!(!prompts.try_prompt(None, now + RELOAD_PROMPT_INTERVAL / 2));
        assert!(prompts.try_prompt(Some([10, 0, 0, 9].into()), now));
        assert!(prompts.try_prompt(None, now + RELOAD_PROMPT_INTERVAL));
    }

    #[test]
    fn new_and_notified_connections_get_a_grace_period() {
        let drain = drain(true, &[]);
        let now = Instant::now();
        assert!(!drain.may_close_connection(Duration::from_millis(1), None));
        assert!(drain.may_close_connection(NEW_CONNECTION_GRACE, None));
        assert!(!drain.may_close_connection(NEW_CONNECTION_GRACE, Some(now)));
        assert!(drain.may_close_connection(NEW_CONNECTION_GRACE, now.checked_sub(RECONNECT_GRACE)));
    }
}
