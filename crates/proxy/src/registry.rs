//! The registry of all clients across workers. It provides the data for `CLIENT LIST`, and delivers `CLIENT KILL` and `CLIENT UNBLOCK` to
//! other sessions.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use dashmap::DashMap;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use lockgate_core::domain::{Db, Resp};
use lockgate_resp::commands::DedicatedReason;
use lockgate_upstream::connect::Credentials;

/// A request to a session from another client or from the process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum ControlRequest {
    None = 0,
    /// Close the connection.
    Kill,
    /// End the wait as if it had timed out.
    UnblockTimeout,
    /// End the wait with `-UNBLOCKED`.
    UnblockError,
}

impl ControlRequest {
    fn from_number(number: u8) -> ControlRequest {
        match number {
            1 => ControlRequest::Kill,
            2 => ControlRequest::UnblockTimeout,
            3 => ControlRequest::UnblockError,
            _ => ControlRequest::None,
        }
    }
}

/// Records that the upstream accepted a client's credentials.
#[derive(Clone, Copy, Debug)]
pub struct AuthRecord {
    /// Identifies the credentials; see [`Registry::hash_credentials`].
    pub credentials_hash: u64,
    pub accepted_at: Instant,
}

/// Client attributes that rarely change.
#[derive(Clone, Debug, Default)]
pub struct Profile {
    /// Set by `CLIENT SETNAME`.
    pub name: Vec<u8>,
    /// Set by `CLIENT SETINFO LIB-NAME`.
    pub lib_name: Vec<u8>,
    /// Set by `CLIENT SETINFO LIB-VER`.
    pub lib_ver: Vec<u8>,
    /// Set by `CLIENT CAPA redirect`.
    pub can_redirect: bool,
    /// The authenticated user; `default` before authentication.
    pub user: Vec<u8>,
    /// `None` if the client has not authenticated.
    pub auth: Option<AuthRecord>,
    pub db: Db,
    pub resp: Resp,
}

/// The state of one client that other sessions and threads can access.
pub struct ClientInfo {
    /// Lockgate's client ID, never reused within a process.
    pub id: u64,
    /// The client's `ip:port`, or the path of a unix socket followed by `:0`.
    pub peer: String,
    /// The address that the client connected to.
    pub local: String,
    /// The client's IP address; `None` on a unix socket.
    pub address: Option<IpAddr>,
    pub fd: i32,
    pub connected_at: Instant,
    pub is_unix: bool,
    profile: Mutex<Profile>,
    /// When the client last sent a command, in ms after `connected_at`.
    last_command_ms: AtomicU64,
    /// When the client was last seen in a long-running operation, in ms after `connected_at`.
    last_busy_ms: AtomicU64,
    /// Set by the idle scan. The session makes the final decision to close the connection.
    is_idle: AtomicBool,
    last_command: [AtomicU64; 2],
    /// The number of commands sent, by [`CommandPath`].
    command_counts: [AtomicU64; CommandPath::NAMES.len()],
    signal: AtomicU8,
    waker: Mutex<Option<Waker>>,
    /// The upstream's client ID for the dedicated link; 0 if there is none.
    upstream_id: AtomicU64,
    /// The number of operations by other clients that are addressing the dedicated link by its upstream ID.
    pin_count: AtomicU32,
    /// Another client redirects its invalidations here, so the session must take a dedicated link and keep it.
    needs_dedicated_link: AtomicBool,
    /// Notified when the session gets a dedicated link or fails to get one.
    link_changed: Notify,
    /// The client is waiting for a lock in Lockgate.
    pub is_waiting_for_lock: AtomicBool,
    /// The client sent `QUIT` with replies turned off. No more input is read, and the client is expected to close the connection.
    pub is_quitting: AtomicBool,
    /// A blocking command is running on the dedicated link.
    pub is_blocked: AtomicBool,
    /// The number of subscribed channels.
    pub subscriptions: AtomicU32,
    /// The number of subscribed patterns.
    pub pattern_subscriptions: AtomicU32,
    /// The number of subscribed shard channels.
    pub shard_subscriptions: AtomicU32,
    /// The number of commands queued in `MULTI`; -1 outside a transaction.
    pub queued_commands: AtomicI32,
    /// The number of marker commands that Lockgate added to the transaction.
    pub queued_markers: AtomicU32,
    /// `WATCH` is active.
    pub is_watching: AtomicBool,
    /// `MONITOR` is active.
    pub is_monitor: AtomicBool,
    /// `CLIENT TRACKING` is on.
    pub is_tracking: AtomicBool,
    /// A refused `HELLO` may have changed the user or name, and the upstream has not been queried yet.
    pub is_unverified: AtomicBool,
    /// The ID of the client that receives this client's invalidations: 0 for itself, -1 if tracking is off.
    pub tracking_redirect: AtomicI64,
}

impl ClientInfo {
    pub fn profile(&self) -> MutexGuard<'_, Profile> {
        self.profile.lock()
    }

    /// Records the name and time of the client's latest command.
    pub fn record_command(&self, name: &[u8]) {
        let mut packed = [0u8; 16];
        let len = name.len().min(packed.len());
        packed[..len].copy_from_slice(&name[..len]);
        let packed = u128::from_le_bytes(packed);
        self.last_command[0].store(packed as u64, Ordering::Relaxed);
        self.last_command[1].store((packed >> 64) as u64, Ordering::Relaxed);
        let ms = u64::try_from(self.connected_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_command_ms.store(ms, Ordering::Relaxed);
    }

    /// Adds to the command counter for `path`. Only the client's own session writes it, so no atomic add is needed.
    pub fn count_commands(&self, path: CommandPath, count: u64) {
        let commands = &self.command_counts[path as usize];
        commands.store(commands.load(Ordering::Relaxed).wrapping_add(count), Ordering::Relaxed);
    }

    /// The first 16 bytes of the last command's name, in lower case. Spaces and unprintable bytes become `?`, so that they cannot break a
    /// `CLIENT LIST` line.
    pub fn last_command(&self) -> Vec<u8> {
        let halves = self.last_command.iter().flat_map(|half| half.load(Ordering::Relaxed).to_le_bytes());
        let named = halves.take_while(|byte| *byte != 0);
        named.map(|byte| if byte.is_ascii_graphic() { byte.to_ascii_lowercase() } else { b'?' }).collect()
    }

    /// Seconds since the client's last command.
    pub fn idle_s(&self) -> u64 {
        let age = u64::try_from(self.connected_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        age.saturating_sub(self.last_command_ms.load(Ordering::Relaxed)) / 1000
    }

    /// Whether the client is blocked, subscribed or monitoring, which exempts it from the idle timeout.
    fn is_exempt_from_idle_timeout(&self) -> bool {
        let subscription_counts = [&self.subscriptions, &self.pattern_subscriptions, &self.shard_subscriptions];
        self.is_waiting_for_lock.load(Ordering::Relaxed)
            || self.is_blocked.load(Ordering::Relaxed)
            || self.is_monitor.load(Ordering::Relaxed)
            || subscription_counts.iter().any(|count| count.load(Ordering::Relaxed) > 0)
    }

    /// Whether the client has neither sent a command nor been in a long-running operation for `limit`.
    pub fn is_idle(&self, limit: Duration) -> bool {
        let age = u64::try_from(self.connected_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        let last = self.last_command_ms.load(Ordering::Relaxed).max(self.last_busy_ms.load(Ordering::Relaxed));
        self.is_idle.load(Ordering::Relaxed)
            && !self.is_exempt_from_idle_timeout()
            && u128::from(age.saturating_sub(last)) >= limit.as_millis()
    }

    /// Restarts the idle timeout of a client that is active without sending commands.
    pub fn mark_busy(&self) {
        let age = u64::try_from(self.connected_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_busy_ms.store(age, Ordering::Relaxed);
        self.is_idle.store(false, Ordering::Relaxed);
    }

    /// Sends a control request to the session and wakes it. Nothing overrides [`ControlRequest::Kill`].
    pub fn signal(&self, request: ControlRequest) {
        self.store_control_request(request);
        self.wake();
    }

    fn store_control_request(&self, request: ControlRequest) {
        let is_final = |present| ControlRequest::from_number(present) == ControlRequest::Kill;
        let change = |present| (!is_final(present)).then_some(request as u8);
        let _ = self.signal.fetch_update(Ordering::SeqCst, Ordering::SeqCst, change);
    }

    /// Wakes the session's task so that it rechecks its state.
    pub fn wake(&self) {
        if let Some(waker) = self.waker.lock().as_ref() {
            waker.wake_by_ref();
        }
    }

    /// The pending control request. The session clears it with [`ClientInfo::clear_control_request`].
    pub fn pending_control_request(&self) -> ControlRequest {
        ControlRequest::from_number(self.signal.load(Ordering::Acquire))
    }

    /// Clears an unblock request that was handled or came too late. A kill request stays.
    pub fn clear_control_request(&self) {
        self.store_control_request(ControlRequest::None);
    }

    /// Records the upstream client ID of the dedicated link that the session has taken.
    pub fn attach_link(&self, upstream_id: u64) {
        self.upstream_id.store(upstream_id, Ordering::SeqCst);
        self.link_changed.notify_waiters();
    }

    /// Records that the session could not get a dedicated link.
    pub fn mark_link_unavailable(&self) {
        self.needs_dedicated_link.store(false, Ordering::SeqCst);
        self.link_changed.notify_waiters();
    }

    /// Makes the session keep a dedicated link until it ends, so that no other session reads the invalidations redirected to it.
    pub fn require_dedicated_link(&self) {
        self.needs_dedicated_link.store(true, Ordering::SeqCst);
        self.wake();
    }

    /// See [`ClientInfo::require_dedicated_link`].
    pub fn needs_dedicated_link(&self) -> bool {
        self.needs_dedicated_link.load(Ordering::SeqCst)
    }

    /// Waits until the session has a dedicated link and returns its upstream client ID, or 0 if it cannot get one.
    pub async fn wait_for_link(&self) -> u64 {
        loop {
            let mut changed = std::pin::pin!(self.link_changed.notified());
            changed.as_mut().enable();
            let upstream_id = self.upstream_id();
            if upstream_id != 0 || !self.needs_dedicated_link() {
                return upstream_id;
            }
            changed.await;
        }
    }

    /// Detaches the dedicated link and returns whether it can be reused. If `false`, the link must be closed: a command addressed to its
    /// upstream ID may be in flight and must not affect the next session.
    #[must_use]
    pub fn detach_link(&self) -> bool {
        // Pinning and killing both set their flag before reading the ID, so at least one side sees the other's write.
        self.upstream_id.store(0, Ordering::SeqCst);
        self.pin_count.load(Ordering::SeqCst) == 0
            && !self.needs_dedicated_link()
            && ControlRequest::from_number(self.signal.load(Ordering::SeqCst)) != ControlRequest::Kill
    }

    /// The upstream client ID of the dedicated link; 0 if there is none. To act on the link, use [`ClientInfo::pin`] instead.
    pub fn upstream_id(&self) -> u64 {
        self.upstream_id.load(Ordering::SeqCst)
    }

    /// Prevents another session from reusing the dedicated link while a command addresses it by its upstream ID.
    pub fn pin(self: &Arc<Self>) -> LinkPin {
        self.pin_count.fetch_add(1, Ordering::SeqCst);
        LinkPin { upstream_id: self.upstream_id(), client_info: self.clone() }
    }

    pub fn set_waker(&self, waker: &Waker) {
        *self.waker.lock() = Some(waker.clone());
    }
}

/// How a command is executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandPath {
    /// Forwarded on a shared link.
    Shared,
    /// Pipelined on the client's dedicated link.
    Dedicated,
    /// Run alone, because Lockgate answers the command or inspects its reply.
    Single,
}

impl CommandPath {
    /// The metric labels, in variant order.
    const NAMES: [&str; 3] = ["shared", "own", "single"];
}

/// A guard that prevents reuse of a dedicated link; see [`ClientInfo::pin`].
pub struct LinkPin {
    client_info: Arc<ClientInfo>,
    /// The link's upstream client ID; 0 if there is no link.
    pub upstream_id: u64,
}

impl Drop for LinkPin {
    fn drop(&mut self) {
        self.client_info.pin_count.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The field names in the upstream's `CLIENT LIST`, in order.
pub type FieldNames = Arc<[Box<[u8]>]>;

/// The state of `CLIENT PAUSE`, apart from [`Registry::paused_until_ms`].
#[derive(Default)]
struct PauseState {
    /// The number of pauses requested through this process.
    count: u64,
    /// The value of `count` when the upstream was last probed for the end of the pause.
    probed_count: u64,
    /// When `CLIENT PAUSE ALL` ends, on the same scale as [`Registry::paused_until_ms`].
    all_paused_until_ms: u64,
}

impl PauseState {
    fn end(&mut self, paused_until_ms: &AtomicU64) {
        self.all_paused_until_ms = 0;
        paused_until_ms.store(0, Ordering::Release);
    }
}

/// The addresses of a client's connection.
#[derive(Clone, Debug, Default)]
pub struct ClientOrigin {
    /// The client's `ip:port`, or the path of a unix socket followed by `:0`.
    pub peer: String,
    /// The address that the client connected to.
    pub local: String,
    /// The client's IP address; `None` on a unix socket.
    pub address: Option<IpAddr>,
}

/// The connection limit that caused a client to be rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectionLimitError {
    #[error("max number of clients reached")]
    Total,
    #[error("max number of clients reached for your address")]
    PerAddress,
}

/// All clients of the process, and the connection limits.
pub struct Registry {
    clients: DashMap<u64, Arc<ClientInfo>>,
    /// The addresses of connections to the admin server, by client id.
    admin_clients: DashMap<u64, String>,
    /// Connections that have not sent their PROXY header yet.
    awaiting_proxy_header: AtomicUsize,
    next_id: AtomicU64,
    count: AtomicUsize,
    max_clients: AtomicUsize,
    /// Connections per IP address. Only tracked if there is a limit per address.
    count_per_address: DashMap<IpAddr, usize>,
    max_per_address: usize,
    dedicated_link_counters: [AtomicU64; DedicatedReason::ALL.len()],
    /// The command counts of clients that have disconnected.
    closed_command_counts: Mutex<[u64; CommandPath::NAMES.len()]>,
    created_at: Instant,
    /// When `CLIENT PAUSE` stops blocking writes, in ms after `created_at`; 0 if there is no pause.
    paused_until_ms: AtomicU64,
    pauses: Mutex<PauseState>,
    list_fields: Mutex<Option<FieldNames>>,
    credentials_hasher: RandomState,
}

impl Registry {
    /// Allows `max_clients` connections in total and `max_per_address` from one address. A `max_per_address` of 0 means no limit.
    pub fn new(max_clients: usize, max_per_address: usize) -> Arc<Registry> {
        Arc::new(Registry {
            clients: DashMap::new(),
            admin_clients: DashMap::new(),
            awaiting_proxy_header: AtomicUsize::new(0),
            next_id: AtomicU64::new(1),
            count: AtomicUsize::new(0),
            max_clients: AtomicUsize::new(max_clients),
            count_per_address: DashMap::new(),
            max_per_address,
            dedicated_link_counters: Default::default(),
            closed_command_counts: Mutex::default(),
            created_at: Instant::now(),
            paused_until_ms: AtomicU64::new(0),
            pauses: Mutex::default(),
            list_fields: Mutex::default(),
            credentials_hasher: RandomState::new(),
        })
    }

    /// Changes the connection limit. Existing connections stay open.
    pub fn set_max_clients(&self, max_clients: usize) {
        self.max_clients.store(max_clients, Ordering::Relaxed);
    }

    /// Registers a new client, unless a connection limit is reached.
    pub fn register(
        self: &Arc<Self>,
        origin: ClientOrigin,
        fd: i32,
        is_unix: bool,
        profile: Profile,
    ) -> Result<ClientRegistration, ConnectionLimitError> {
        let ClientOrigin { peer, local, address } = origin;
        if let Some(address) = address.filter(|_| self.max_per_address > 0) {
            let mut count = self.count_per_address.entry(address).or_insert(0);
            if *count >= self.max_per_address {
                return Err(ConnectionLimitError::PerAddress);
            }
            *count += 1;
        }
        let max_clients =
            self.max_clients.load(Ordering::Relaxed).saturating_sub(self.awaiting_proxy_header.load(Ordering::Acquire));
        let taken =
            self.count.fetch_update(Ordering::AcqRel, Ordering::Acquire, |n| (n < max_clients).then_some(n + 1));
        if taken.is_err() {
            self.release_address_slot(address);
            return Err(ConnectionLimitError::Total);
        }
        let client_info = Arc::new(ClientInfo {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            peer,
            local,
            address,
            fd,
            connected_at: Instant::now(),
            is_unix,
            profile: Mutex::new(profile),
            last_command_ms: AtomicU64::new(0),
            last_busy_ms: AtomicU64::new(0),
            is_idle: AtomicBool::new(false),
            last_command: Default::default(),
            command_counts: Default::default(),
            signal: AtomicU8::new(0),
            waker: Mutex::new(None),
            upstream_id: AtomicU64::new(0),
            pin_count: AtomicU32::new(0),
            needs_dedicated_link: AtomicBool::new(false),
            link_changed: Notify::new(),
            is_waiting_for_lock: AtomicBool::new(false),
            is_quitting: AtomicBool::new(false),
            is_blocked: AtomicBool::new(false),
            subscriptions: AtomicU32::new(0),
            pattern_subscriptions: AtomicU32::new(0),
            shard_subscriptions: AtomicU32::new(0),
            queued_commands: AtomicI32::new(-1),
            queued_markers: AtomicU32::new(0),
            is_watching: AtomicBool::new(false),
            is_monitor: AtomicBool::new(false),
            is_tracking: AtomicBool::new(false),
            is_unverified: AtomicBool::new(false),
            tracking_redirect: AtomicI64::new(-1),
        });
        self.clients.insert(client_info.id, client_info.clone());
        Ok(ClientRegistration { registry: self.clone(), client_info })
    }

    /// Counts a connection towards the limit while its PROXY header is awaited.
    pub fn reserve(&self) -> Result<ReservedConnection<'_>, ConnectionLimitError> {
        let others = self.awaiting_proxy_header.fetch_add(1, Ordering::AcqRel) + self.count();
        let reserved = ReservedConnection(self);
        if others < self.max_clients.load(Ordering::Relaxed) { Ok(reserved) } else { Err(ConnectionLimitError::Total) }
    }

    /// Registers a connection to the admin server, which has a limit of its own.
    pub fn register_admin_client(self: &Arc<Self>, peer: String) -> AdminClient {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.admin_clients.insert(id, peer);
        AdminClient { registry: self.clone(), id }
    }

    /// The address of a Redis client or an admin client.
    pub fn address_of(&self, id: u64) -> Option<String> {
        self.find(id)
            .map(|client_info| client_info.peer.clone())
            .or_else(|| self.admin_clients.get(&id).map(|peer| peer.clone()))
    }

    /// Decrements the connection count of an address.
    fn release_address_slot(&self, address: Option<IpAddr>) {
        if let Some(address) = address.filter(|_| self.max_per_address > 0) {
            self.count_per_address.alter(&address, |_, count| count - 1);
            self.count_per_address.remove_if(&address, |_, count| *count == 0);
        }
    }

    /// Wakes the sessions of clients that have been idle for `limit`.
    pub fn wake_idle_clients(&self, limit: Duration) {
        for client_info in self.all() {
            if client_info.is_exempt_from_idle_timeout() {
                client_info.mark_busy();
            } else {
                client_info.is_idle.store(true, Ordering::Relaxed);
                if client_info.is_idle(limit) {
                    client_info.wake();
                }
            }
        }
    }

    pub fn find(&self, id: u64) -> Option<Arc<ClientInfo>> {
        self.clients.get(&id).map(|client_info| client_info.clone())
    }

    /// All clients, in the order in which they connected.
    pub fn all(&self) -> Vec<Arc<ClientInfo>> {
        let mut client_infos: Vec<_> = self.clients.iter().map(|entry| entry.value().clone()).collect();
        client_infos.sort_by_key(|client_info| client_info.id);
        client_infos
    }

    /// A keyed hash that identifies credentials without revealing them.
    pub fn hash_credentials(&self, credentials: &Credentials) -> u64 {
        self.credentials_hasher.hash_one((credentials.name(), &credentials.password))
    }

    /// Closes the connections that authenticated with these credentials before the upstream refused them at `refused_at`. Other connections
    /// of the same user stay, because they may use a newer password.
    pub fn disconnect_revoked(&self, credentials: &Credentials, refused_at: Instant) {
        let (credentials_hash, user) = (self.hash_credentials(credentials), credentials.name().escape_ascii());
        let is_match = |auth: AuthRecord| auth.credentials_hash == credentials_hash && auth.accepted_at <= refused_at;
        let matching = self.all().into_iter().filter(|client_info| client_info.profile().auth.is_some_and(is_match));
        let closed = matching.inspect(|client_info| client_info.signal(ControlRequest::Kill)).count();
        if closed > 0 {
            tracing::info!(%user, closed, "the upstream refuses this user's password; closing the connections that authenticated with it");
        }
    }

    /// The clients that have authenticated as one of `users`.
    pub fn authenticated_as(&self, users: &[&[u8]]) -> Vec<Arc<ClientInfo>> {
        let is_match = |profile: &Profile| profile.auth.is_some() && users.contains(&profile.user.as_slice());
        self.all().into_iter().filter(|client_info| is_match(&client_info.profile())).collect()
    }

    /// The number of connected clients.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Records a client's `CLIENT PAUSE`. As in Redis, a pause never shortens an earlier one.
    pub fn pause(&self, ms: u64, pauses_all: bool) {
        let mut pauses = self.pauses();
        let until = self.now_ms().saturating_add(ms);
        pauses.count += 1;
        if pauses_all {
            pauses.all_paused_until_ms = pauses.all_paused_until_ms.max(until);
        }
        self.paused_until_ms.fetch_max(until, Ordering::AcqRel);
    }

    /// Records a client's `CLIENT UNPAUSE`.
    pub fn unpause(&self) {
        self.pauses().end(&self.paused_until_ms);
    }

    /// Whether a `CLIENT PAUSE ALL` is known to be in effect.
    pub fn is_all_paused(&self) -> bool {
        self.now_ms() < self.pauses().all_paused_until_ms
    }

    /// Decides whether the caller should probe for the end of the pause, by sending a command that a pause blocks. Returns the pause count
    /// to pass to [`Registry::finish_pause_probe`]. Returns `None` if the latest pause was already probed, or during `CLIENT PAUSE ALL`.
    pub fn start_pause_probe(&self) -> Option<u64> {
        let mut pauses = self.pauses();
        if pauses.probed_count == pauses.count || self.now_ms() < pauses.all_paused_until_ms {
            return None;
        }
        pauses.probed_count = pauses.count;
        Some(pauses.count)
    }

    /// Ends the pause after a probe got through, unless another pause began since the probe was sent. `count` is the pause count at that
    /// time.
    pub fn finish_pause_probe(&self, count: u64) {
        let mut pauses = self.pauses();
        if pauses.count == count {
            pauses.end(&self.paused_until_ms);
        }
    }

    fn pauses(&self) -> MutexGuard<'_, PauseState> {
        self.pauses.lock()
    }

    /// Whether a `CLIENT PAUSE` sent through this process is blocking writes.
    pub fn is_paused(&self) -> bool {
        let until = self.paused_until_ms.load(Ordering::Relaxed);
        until != 0 && self.now_ms() < until
    }

    /// The field names last seen in the upstream's `CLIENT LIST`.
    pub fn list_fields(&self) -> Option<FieldNames> {
        self.list_fields.lock().clone()
    }

    pub fn set_list_fields(&self, names: FieldNames) {
        *self.list_fields.lock() = Some(names);
    }

    /// Returns the ID of the client whose dedicated link has this upstream client ID.
    pub fn find_by_link(&self, upstream_id: u64) -> Option<u64> {
        self.clients
            .iter()
            .find(|client_info| client_info.upstream_id() == upstream_id)
            .map(|client_info| client_info.id)
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.created_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub fn count_dedicated_link(&self, reason: DedicatedReason) {
        self.dedicated_link_counters[reason.index()].fetch_add(1, Ordering::Relaxed);
    }

    /// The total number of commands since startup, by path.
    pub fn command_counts(&self) -> [(&'static str, u64); CommandPath::NAMES.len()] {
        let before = self.closed_command_counts.lock();
        let mut sums = *before;
        for client_info in &self.clients {
            sums.iter_mut()
                .zip(&client_info.command_counts)
                .for_each(|(sum, count)| *sum += count.load(Ordering::Relaxed));
        }
        std::array::from_fn(|path| (CommandPath::NAMES[path], sums[path]))
    }

    /// How many dedicated links have been taken since startup, by reason.
    pub fn dedicated_link_counts(&self) -> impl Iterator<Item = (DedicatedReason, u64)> + '_ {
        DedicatedReason::ALL
            .iter()
            .zip(&self.dedicated_link_counters)
            .map(|(reason, count)| (*reason, count.load(Ordering::Relaxed)))
    }
}

/// A client's registration. Dropping it removes the client from the registry.
pub struct ClientRegistration {
    registry: Arc<Registry>,
    pub client_info: Arc<ClientInfo>,
}

impl Drop for ClientRegistration {
    fn drop(&mut self) {
        // Hold the lock across both steps, so that readers count this client's commands exactly once.
        let mut before = self.registry.closed_command_counts.lock();
        before
            .iter_mut()
            .zip(&self.client_info.command_counts)
            .for_each(|(sum, count)| *sum += count.load(Ordering::Relaxed));
        self.registry.clients.remove(&self.client_info.id);
        drop(before);
        self.registry.release_address_slot(self.client_info.address);
        self.registry.count.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Counts as one connection until dropped.
pub struct ReservedConnection<'a>(&'a Registry);

impl Drop for ReservedConnection<'_> {
    fn drop(&mut self) {
        self.0.awaiting_proxy_header.fetch_sub(1, Ordering::AcqRel);
    }
}

/// A connection to the admin server, registered until dropped.
pub struct AdminClient {
    registry: Arc<Registry>,
    pub id: u64,
}

impl Drop for AdminClient {
    fn drop(&mut self) {
        self.registry.admin_clients.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn registration() -> ClientRegistration {
        Registry::new(1, 0)
            .register(ClientOrigin::default(), 0, false, Profile::default())
            .expect("below the connection limit")
    }

    #[test]
    fn unprintable_command_name_is_sanitized() {
        let client = registration();
        client.client_info.record_command(b"client|cr\r\nlf id");
        assert_eq!(client.client_info.last_command(), b"client|cr??lf?id");
    }

    #[test]
    fn no_pause_shortens_another_one() {
        let registry = Registry::new(0, 0);
        registry.pause(60_000, true);
        registry.pause(0, false);
        assert!(registry.is_paused());
        registry.unpause();
        assert!(!registry.is_paused());
    }

    #[test]
    fn stale_probe_does_not_end_a_newer_pause() {
        let registry = Registry::new(0, 0);
        registry.pause(60_000, false);
        let first = registry.start_pause_probe().expect("no probe has started");
        assert_eq!(registry.start_pause_probe(), None, "a probe is already running");
        registry.pause(60_000, false);
        registry.finish_pause_probe(first);
        assert!(registry.is_paused());
        let second = registry.start_pause_probe().expect("the second pause needs a probe");
        registry.finish_pause_probe(second);
        assert!(!registry.is_paused());
        registry.pause(60_000, true);
        assert_eq!(registry.start_pause_probe(), None, "no probe during PAUSE ALL");
    }

    #[test]
    fn pinned_or_killed_link_is_not_reused() {
        let registration = registration();
        let client_info = &registration.client_info;
        client_info.attach_link(7);
        let pin = client_info.pin();
        assert_eq!(pin.upstream_id, 7);
        assert!(!client_info.detach_link(), "while it is pinned");
        drop(pin);
        client_info.attach_link(8);
        assert!(client_info.detach_link());
        assert_eq!(client_info.pin().upstream_id, 0);
        client_info.attach_link(9);
        client_info.signal(ControlRequest::Kill);
        assert!(!client_info.detach_link(), "a CLIENT KILL for its ID may be in flight");
    }

    #[test]
    fn unblock_does_not_override_kill() {
        let registration = registration();
        registration.client_info.signal(ControlRequest::UnblockError);
        assert_eq!(registration.client_info.pending_control_request(), ControlRequest::UnblockError);
        registration.client_info.signal(ControlRequest::Kill);
        for later in [ControlRequest::UnblockTimeout, ControlRequest::UnblockError, ControlRequest::None] {
            registration.client_info.signal(later);
            registration.client_info.clear_control_request();
            assert_eq!(registration.client_info.pending_control_request(), ControlRequest::Kill, "{later:?}");
        }
    }
}
