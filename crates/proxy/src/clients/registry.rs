//! The registry of all clients across workers. It provides the data for `CLIENT LIST`, and delivers `CLIENT KILL` and `CLIENT UNBLOCK` to
//! other sessions.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Instant;

use dashmap::DashMap;
use parking_lot::Mutex;

use super::info::{AuthRecord, ClientInfo, ClientOrigin, ClientProfile, ControlRequest, ExecutionPath};
use lockgate_engine::LockService;
use lockgate_resp::commands::DedicatedReason;
use lockgate_upstream::connect::Credentials;

/// The field names in the upstream's `CLIENT LIST`, in order.
pub type ClientListFieldNames = Arc<[Box<[u8]>]>;

#[derive(Clone, Copy, Debug, thiserror::Error)]
pub enum ConnectionLimitError {
    #[error("max number of clients reached")]
    Total,
    #[error("max number of clients reached for your address")]
    PerAddress,
}

/// All clients of the process, and the connection limits.
#[derive(Default)]
pub struct ClientRegistry {
    clients: DashMap<u64, Arc<ClientInfo>>,
    /// The addresses of connections to the admin server, by client id.
    admin_clients: DashMap<u64, String>,
    awaiting_proxy_header: AtomicUsize,
    next_id: AtomicU64,
    count: AtomicUsize,
    max_clients: AtomicUsize,
    /// Connections per IP address. Only tracked if there is a limit per address.
    count_per_address: DashMap<IpAddr, usize>,
    max_per_address: usize,
    dedicated_link_counters: [AtomicU64; DedicatedReason::ALL.len()],
    out_of_step_count: AtomicU64,
    past_clients_command_counts: Mutex<[u64; ExecutionPath::METRIC_LABELS.len()]>,
    /// The field names last seen in the upstream's `CLIENT LIST`.
    pub client_list_fields: Mutex<Option<ClientListFieldNames>>,
    credentials_hasher: RandomState,
    /// Is told the address of each connection that opens or closes.
    lock_service: Weak<LockService>,
}

impl ClientRegistry {
    /// Allows `max_clients` connections in total and `max_per_address` from one address. A `max_per_address` of 0 means no limit.
    pub fn new(max_clients: usize, max_per_address: usize, lock_service: Weak<LockService>) -> Arc<ClientRegistry> {
        let next_id = AtomicU64::new(1);
        let max_clients = AtomicUsize::new(max_clients);
        Arc::new(ClientRegistry { next_id, max_clients, max_per_address, lock_service, ..ClientRegistry::default() })
    }

    /// Changes the connection limit. Existing connections stay open.
    pub fn set_max_clients(&self, max_clients: usize) {
        self.max_clients.store(max_clients, Ordering::Relaxed);
    }

    pub fn register(
        self: &Arc<Self>,
        origin: ClientOrigin,
        profile: ClientProfile,
    ) -> Result<ClientRegistration, ConnectionLimitError> {
        let address = origin.peer_ip;
        if let Some(address) = address.filter(|_| self.max_per_address > 0) {
            let mut count = self.count_per_address.entry(address).or_insert(0);
            if *count >= self.max_per_address {
                return Err(ConnectionLimitError::PerAddress);
            }
            *count += 1;
        }
        let max_clients =
            self.max_clients.load(Ordering::Relaxed).saturating_sub(self.awaiting_proxy_header.load(Ordering::Acquire));
        let taken = self.count.try_update(Ordering::AcqRel, Ordering::Acquire, |n| (n < max_clients).then_some(n + 1));
        if taken.is_err() {
            self.release_address_slot(address);
            return Err(ConnectionLimitError::Total);
        }
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let client_info = Arc::new(ClientInfo::new(id, origin, profile));
        self.clients.insert(client_info.id, client_info.clone());
        self.report_connection(address, true);
        Ok(ClientRegistration { registry: self.clone(), client_info })
    }

    /// Counts a new connection towards the connection limit while Lockgate waits for its PROXY protocol header.
    pub fn reserve_connection(&self) -> Result<PendingConnectionPermit<'_>, ConnectionLimitError> {
        let others = self.awaiting_proxy_header.fetch_add(1, Ordering::AcqRel) + self.count();
        let reserved = PendingConnectionPermit(self);
        if others < self.max_clients.load(Ordering::Relaxed) { Ok(reserved) } else { Err(ConnectionLimitError::Total) }
    }

    /// Registers a connection to the admin HTTP server. Such connections do not count towards the limit on Redis clients.
    pub fn register_admin_client(self: &Arc<Self>, peer: String) -> AdminClientRegistration {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.admin_clients.insert(id, peer);
        AdminClientRegistration { registry: self.clone(), id }
    }

    /// The peer address of the Redis client or admin HTTP client with this ID.
    pub fn address_of(&self, id: u64) -> Option<String> {
        let redis_client = self.find(id).map(|client| client.origin.peer.clone());
        redis_client.or_else(|| self.admin_clients.get(&id).map(|peer| peer.clone()))
    }

    fn report_connection(&self, address: Option<IpAddr>, is_open: bool) {
        if let Some((address, service)) = address.zip(self.lock_service.upgrade()) {
            service.on_client_connection(address, is_open);
        }
    }

    fn release_address_slot(&self, address: Option<IpAddr>) {
        if let Some(address) = address.filter(|_| self.max_per_address > 0) {
            self.count_per_address.alter(&address, |_, count| count - 1);
            self.count_per_address.remove_if(&address, |_, count| *count == 0);
        }
    }

    pub fn find(&self, id: u64) -> Option<Arc<ClientInfo>> {
        self.clients.get(&id).map(|client| client.clone())
    }

    pub fn state_of(&self, id: u64) -> lockgate_engine::SessionState {
        use lockgate_engine::SessionState::{Blocked, Closed, Open};
        let is_blocked = |client: &ClientInfo| {
            client.status.is_blocked.load(Ordering::Relaxed) || client.status.is_blocked_locally()
        };
        self.clients.get(&id).map_or(Closed, |client| if is_blocked(&client) { Blocked } else { Open })
    }

    /// All clients, in the order in which they connected.
    pub fn all_clients(&self) -> Vec<Arc<ClientInfo>> {
        let mut client_infos: Vec<_> = self.clients.iter().map(|entry| entry.value().clone()).collect();
        client_infos.sort_unstable_by_key(|client| client.id);
        client_infos
    }

    pub fn wake_all(&self) {
        self.all_clients().iter().for_each(|client| client.wake_session());
    }

    /// A keyed hash that identifies credentials without revealing them.
    pub fn hash_credentials(&self, credentials: &Credentials) -> u64 {
        self.credentials_hasher.hash_one((credentials.user_or_default(), &credentials.password))
    }

    /// Disconnects the clients that authenticated with `credentials` before `refused_at`, when the upstream rejected those credentials.
    /// Other clients of the same user stay connected, because they may use a newer password.
    pub fn disconnect_revoked(&self, credentials: &Credentials, refused_at: Instant) {
        let credentials_hash = self.hash_credentials(credentials);
        let user = credentials.user_or_default().escape_ascii();
        let is_match = |auth: AuthRecord| auth.credentials_hash == credentials_hash && auth.accepted_at <= refused_at;
        let matching = self.all_clients().into_iter().filter(|client| client.profile().auth.is_some_and(is_match));
        let closed = matching.inspect(|client| client.send_control_request(ControlRequest::Kill)).count();
        if closed > 0 {
            tracing::info!(%user, closed, "the upstream refuses this user's password; closing the connections that authenticated with it");
        }
    }

    pub fn disconnect_bound_to_servers(&self) {
        let bound = self.all_clients().into_iter().filter(|client| client.is_bound_to_servers() && !client.is_killed());
        let closed = bound.inspect(|client| client.send_control_request(ControlRequest::Kill)).count();
        if closed > 0 {
            tracing::info!(
                closed,
                "the upstream has a new master; closing the connections whose functions, settings or scripts it may lack"
            );
        }
    }

    pub fn clients_of_users(&self, users: &[&[u8]]) -> Vec<Arc<ClientInfo>> {
        let is_match = |profile: &ClientProfile| profile.auth.is_some() && users.contains(&profile.user.as_slice());
        self.all_clients().into_iter().filter(|client_info| is_match(&client_info.profile())).collect()
    }

    pub fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Returns Lockgate's ID for the client whose dedicated upstream connection has the `CLIENT ID` `upstream_id`.
    pub fn find_by_upstream_id(&self, upstream_id: u64) -> Option<u64> {
        self.clients.iter().find(|client| client.upstream_id() == upstream_id).map(|client| client.id)
    }

    pub fn count_dedicated_link(&self, reason: DedicatedReason) {
        self.dedicated_link_counters[reason.index()].fetch_add(1, Ordering::Relaxed);
    }

    pub fn count_out_of_step(&self) {
        self.out_of_step_count.fetch_add(1, Ordering::Relaxed);
    }

    /// How many connections were closed since startup because their commands and replies did not match.
    pub fn out_of_step_count(&self) -> u64 {
        self.out_of_step_count.load(Ordering::Relaxed)
    }

    /// The number of client commands since startup, for each way of executing them (shared, dedicated, serial).
    pub fn command_counts(&self) -> [(&'static str, u64); ExecutionPath::METRIC_LABELS.len()] {
        let before = self.past_clients_command_counts.lock();
        let mut sums = *before;
        self.clients.iter().for_each(|client| client.add_command_counts_to(&mut sums));
        std::array::from_fn(|path| (ExecutionPath::METRIC_LABELS[path], sums[path]))
    }

    /// How many times clients have taken a dedicated upstream link since startup, by reason.
    pub fn dedicated_link_counts(&self) -> impl Iterator<Item = (DedicatedReason, u64)> + '_ {
        let counts = self.dedicated_link_counters.iter().map(|count| count.load(Ordering::Relaxed));
        DedicatedReason::ALL.iter().copied().zip(counts)
    }
}

/// Keeps a client in the registry until dropped.
pub struct ClientRegistration {
    registry: Arc<ClientRegistry>,
    pub client_info: Arc<ClientInfo>,
}

impl Drop for ClientRegistration {
    fn drop(&mut self) {
        // Hold the mutex until the client is removed, so that `command_counts` does not count its commands both as closed and as live.
        let mut before = self.registry.past_clients_command_counts.lock();
        self.client_info.add_command_counts_to(&mut before);
        self.registry.clients.remove(&self.client_info.id);
        drop(before);
        self.registry.release_address_slot(self.client_info.origin.peer_ip);
        self.registry.report_connection(self.client_info.origin.peer_ip, false);
        self.registry.count.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Counts a connection that has not sent its PROXY header yet towards the connection limit, until dropped.
pub struct PendingConnectionPermit<'a>(&'a ClientRegistry);

impl Drop for PendingConnectionPermit<'_> {
    fn drop(&mut self) {
        self.0.awaiting_proxy_header.fetch_sub(1, Ordering::AcqRel);
    }
}

/// A connection to the admin server, registered until dropped.
pub struct AdminClientRegistration {
    registry: Arc<ClientRegistry>,
    pub id: u64,
}

impl Drop for AdminClientRegistration {
    fn drop(&mut self) {
        self.registry.admin_clients.remove(&self.id);
    }
}
