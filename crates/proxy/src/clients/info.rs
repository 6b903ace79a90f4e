//! The state of one client that other sessions and threads can read and signal.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU8, AtomicU32, AtomicU64, Ordering};
use std::task::Waker;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use lockgate_core::domain::{Db, Resp};

/// A request to kill or unblock a client's session, sent by another client or by Lockgate itself.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum ControlRequest {
    None = 0,
    Kill,
    /// `CLIENT UNBLOCK … TIMEOUT`: the blocked command ends as if it had timed out.
    UnblockTimeout,
    /// `CLIENT UNBLOCK … ERROR`: the blocked command fails with `-UNBLOCKED`.
    UnblockError,
}

/// Records that the upstream accepted a client's credentials.
#[derive(Clone, Copy)]
pub struct AuthRecord {
    pub credentials_hash: u64,
    pub accepted_at: Instant,
}

/// Client attributes that rarely change.
#[derive(Default)]
pub struct ClientProfile {
    pub name: Vec<u8>,
    pub lib_name: Vec<u8>,
    pub lib_ver: Vec<u8>,
    /// Set by `CLIENT CAPA redirect`.
    pub supports_redirect: bool,
    /// The authenticated user; `default` before authentication.
    pub user: Vec<u8>,
    /// `None` if the client has not authenticated.
    pub auth: Option<AuthRecord>,
    pub db: Db,
    pub resp_version: Resp,
}

#[derive(Default)]
pub struct ClientOrigin {
    /// The client's `ip:port`, or the path of a unix socket followed by `:0`.
    pub peer: String,
    /// The address that the client connected to.
    pub local_addr: String,
    /// The client's IP address; `None` on a unix socket.
    pub peer_ip: Option<IpAddr>,
    pub fd: i32,
    pub is_unix: bool,
    pub is_tls: bool,
}

/// The way in which a client's command is executed.
pub enum ExecutionPath {
    /// Forwarded on an upstream connection that many clients share.
    Shared,
    /// Pipelined on an upstream connection that only this client uses.
    Dedicated,
    /// Run serially, after all earlier replies, because Lockgate answers the command itself or inspects its reply.
    Serial,
}

impl ExecutionPath {
    /// The metric labels, in variant order.
    pub const METRIC_LABELS: [&str; 3] = ["shared", "own", "single"];
}

/// The connection state that a session publishes for `CLIENT LIST` and for the idle timeout check.
#[derive(Default)]
pub struct ConnectionStatus {
    pub is_waiting_for_lock: AtomicBool,
    /// Lockgate holds back the client's write to a lock until a `CLIENT PAUSE` ends.
    pub is_paused: AtomicBool,
    /// The client sent `QUIT` with replies turned off. No more input is read, and the client is expected to close the connection.
    pub is_quitting: AtomicBool,
    /// The client is waiting in a blocking command, such as `BLPOP`, on the upstream.
    pub is_blocked: AtomicBool,
    /// The numbers of subscribed channels, patterns and shard channels.
    pub subscription_counts: [AtomicU32; 3],
    /// The number of commands queued in `MULTI`; -1 outside a transaction.
    pub queued_commands: AtomicI32,
    /// The number of placeholder commands that Lockgate itself has queued in the client's open transaction.
    pub injected_multi_commands: AtomicU32,
    pub is_watching_keys: AtomicBool,
    pub is_monitor: AtomicBool,
    pub is_tracking_keys: AtomicBool,
    /// A failed `HELLO` may still have changed the client's user or name, and Lockgate has not yet asked the upstream for them.
    pub is_identity_stale: AtomicBool,
    /// The ID of the client that receives this client's invalidations: 0 for itself, -1 if tracking is off.
    pub tracking_redirect: AtomicI64,
}

impl ConnectionStatus {
    pub fn is_subscribed(&self) -> bool {
        self.subscription_counts.iter().any(|count| count.load(Ordering::Relaxed) > 0)
    }

    /// Whether the client waits in Lockgate, where the upstream does not see it as blocked.
    pub fn is_blocked_locally(&self) -> bool {
        self.is_waiting_for_lock.load(Ordering::Relaxed) || self.is_paused.load(Ordering::Relaxed)
    }

    fn is_exempt_from_idle_timeout(&self) -> bool {
        let flags = [&self.is_blocked, &self.is_monitor];
        flags.iter().any(|flag| flag.load(Ordering::Relaxed)) || self.is_blocked_locally() || self.is_subscribed()
    }
}

/// One client's entry in the process-wide client registry.
pub struct ClientInfo {
    /// Lockgate's client ID, never reused within a process.
    pub id: u64,
    pub origin: ClientOrigin,
    pub connected_at: Instant,
    profile: Mutex<ClientProfile>,
    /// Incremented whenever the name is set, so that copies of the old name are detected as stale.
    name_version: AtomicU32,
    /// When the client last sent a command, in ms after `connected_at`.
    last_command_ms: AtomicU64,
    /// When the client was last seen in a long-running operation, in ms after `connected_at`.
    last_busy_ms: AtomicU64,
    /// The periodic idle check found the client neither blocked nor subscribed. Only the session decides to close the connection.
    is_idle_candidate: AtomicBool,
    last_command: [AtomicU64; 2],
    command_counts: [AtomicU64; ExecutionPath::METRIC_LABELS.len()],
    control_request: AtomicU8,
    waker: Mutex<Option<Waker>>,
    /// The `CLIENT ID` of this client's dedicated upstream connection; 0 if there is none.
    upstream_id: AtomicU64,
    /// The number of running commands of other clients, such as `CLIENT UNBLOCK`, that refer to `upstream_id`.
    link_pin_count: AtomicU32,
    /// Another client redirects its tracking invalidations to this client, so this client must keep a dedicated upstream link.
    needs_dedicated_link: AtomicBool,
    /// The client relies on something that only the present servers have.
    is_bound_to_servers: AtomicBool,
    /// Notified when the session gets a dedicated upstream link or fails to get one.
    dedicated_link_changed: Notify,
    pub status: ConnectionStatus,
}

impl ClientInfo {
    pub fn new(id: u64, origin: ClientOrigin, profile: ClientProfile) -> ClientInfo {
        let status =
            ConnectionStatus { queued_commands: (-1).into(), tracking_redirect: (-1).into(), ..Default::default() };
        ClientInfo {
            id,
            origin,
            connected_at: Instant::now(),
            profile: Mutex::new(profile),
            name_version: AtomicU32::new(0),
            last_command_ms: AtomicU64::new(0),
            last_busy_ms: AtomicU64::new(0),
            is_idle_candidate: AtomicBool::new(false),
            last_command: Default::default(),
            command_counts: Default::default(),
            control_request: AtomicU8::new(0),
            waker: Mutex::new(None),
            upstream_id: AtomicU64::new(0),
            link_pin_count: AtomicU32::new(0),
            needs_dedicated_link: AtomicBool::new(false),
            is_bound_to_servers: AtomicBool::new(false),
            dedicated_link_changed: Notify::new(),
            status,
        }
    }

    fn age_ms(&self) -> u64 {
        u64::try_from(self.connected_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub fn profile(&self) -> MutexGuard<'_, ClientProfile> {
        self.profile.lock()
    }

    pub fn set_name(&self, name: Vec<u8>) {
        self.profile().name = name;
        self.name_version.fetch_add(1, Ordering::Relaxed);
    }

    pub fn name_version(&self) -> u32 {
        self.name_version.load(Ordering::Relaxed)
    }

    /// Records the name and time of the client's latest command.
    pub fn record_command(&self, name: &[u8]) {
        let mut packed = [0u8; 16];
        let len = name.len().min(packed.len());
        packed[..len].copy_from_slice(&name[..len]);
        let packed = u128::from_le_bytes(packed);
        self.last_command[0].store(packed as u64, Ordering::Relaxed);
        self.last_command[1].store((packed >> 64) as u64, Ordering::Relaxed);
        self.last_command_ms.store(self.age_ms(), Ordering::Relaxed);
    }

    /// Adds `count` to the command counter for `path`. Only the client's own session writes the counter, so no atomic add is needed.
    pub fn count_commands(&self, path: ExecutionPath, count: u64) {
        let commands = &self.command_counts[path as usize];
        commands.store(commands.load(Ordering::Relaxed).wrapping_add(count), Ordering::Relaxed);
    }

    pub fn add_command_counts_to(&self, sums: &mut [u64; ExecutionPath::METRIC_LABELS.len()]) {
        sums.iter_mut().zip(&self.command_counts).for_each(|(sum, count)| *sum += count.load(Ordering::Relaxed));
    }

    /// The first 16 bytes of the last command's name, in lower case. Spaces and unprintable bytes become `?`, so that they cannot break a
    /// `CLIENT LIST` line.
    pub fn last_command(&self) -> Vec<u8> {
        let halves = self.last_command.iter().flat_map(|half| half.load(Ordering::Relaxed).to_le_bytes());
        let named = halves.take_while(|byte| *byte != 0);
        named.map(|byte| if byte.is_ascii_graphic() { byte.to_ascii_lowercase() } else { b'?' }).collect()
    }

    pub fn idle_secs(&self) -> u64 {
        self.age_ms().saturating_sub(self.last_command_ms.load(Ordering::Relaxed)) / 1000
    }

    /// Whether the client has neither sent a command nor been in a long-running operation for `limit`.
    pub fn is_idle(&self, limit: Duration) -> bool {
        let last = self.last_command_ms.load(Ordering::Relaxed).max(self.last_busy_ms.load(Ordering::Relaxed));
        self.is_idle_candidate.load(Ordering::Relaxed)
            && !self.status.is_exempt_from_idle_timeout()
            && u128::from(self.age_ms().saturating_sub(last)) >= limit.as_millis()
    }

    pub fn wake_if_idle(&self, limit: Duration) {
        if self.status.is_exempt_from_idle_timeout() {
            return self.reset_idle_timer();
        }
        self.is_idle_candidate.store(true, Ordering::Relaxed);
        if self.is_idle(limit) {
            self.wake_session();
        }
    }

    /// Restarts the idle timeout of a client that is active without sending commands.
    pub fn reset_idle_timer(&self) {
        self.last_busy_ms.store(self.age_ms(), Ordering::Relaxed);
        self.is_idle_candidate.store(false, Ordering::Relaxed);
    }

    /// Sends a control request to the session and wakes it. Nothing overrides [`ControlRequest::Kill`].
    pub fn send_control_request(&self, request: ControlRequest) {
        self.store_control_request(request);
        self.wake_session();
    }

    fn store_control_request(&self, request: ControlRequest) {
        let change = |present| (present != ControlRequest::Kill as u8).then_some(request as u8);
        let _ = self.control_request.try_update(Ordering::SeqCst, Ordering::SeqCst, change);
    }

    /// Wakes the client's session task, which then checks for control requests, shutdown and the idle timeout.
    pub fn wake_session(&self) {
        if let Some(waker) = self.waker.lock().as_ref() {
            waker.wake_by_ref();
        }
    }

    /// Returns the kill or unblock request that the session has not handled yet, without clearing it.
    pub fn pending_control_request(&self) -> ControlRequest {
        match self.control_request.load(Ordering::Acquire) {
            1 => ControlRequest::Kill,
            2 => ControlRequest::UnblockTimeout,
            3 => ControlRequest::UnblockError,
            _ => ControlRequest::None,
        }
    }

    /// Makes the connection end when a master restarts, is replaced or joins the cluster.
    pub fn bind_to_servers(&self) {
        self.is_bound_to_servers.store(true, Ordering::SeqCst);
    }

    pub fn is_bound_to_servers(&self) -> bool {
        self.is_bound_to_servers.load(Ordering::SeqCst)
    }

    pub fn is_killed(&self) -> bool {
        self.pending_control_request() == ControlRequest::Kill
    }

    /// Clears an unblock request that was handled or came too late. A kill request stays.
    pub fn clear_control_request(&self) {
        self.store_control_request(ControlRequest::None);
    }

    /// Records the `CLIENT ID` of the dedicated upstream connection that the session has just taken.
    pub fn attach_dedicated_link(&self, upstream_id: u64) {
        self.upstream_id.store(upstream_id, Ordering::SeqCst);
        self.dedicated_link_changed.notify_waiters();
    }

    pub fn cancel_link_requirement(&self) {
        self.needs_dedicated_link.store(false, Ordering::SeqCst);
        self.dedicated_link_changed.notify_waiters();
    }

    /// Makes the session keep a dedicated upstream link for life, so that invalidations redirected to this client reach no other.
    pub fn require_dedicated_link(&self) {
        self.needs_dedicated_link.store(true, Ordering::SeqCst);
        self.wake_session();
    }

    pub fn needs_dedicated_link(&self) -> bool {
        self.needs_dedicated_link.load(Ordering::SeqCst)
    }

    /// Waits until the session has a dedicated link or has failed to get one.
    pub async fn wait_for_dedicated_link(&self) {
        loop {
            let mut changed = std::pin::pin!(self.dedicated_link_changed.notified());
            changed.as_mut().enable();
            if self.upstream_id() != 0 || !self.needs_dedicated_link() {
                return;
            }
            changed.await;
        }
    }

    /// Detaches the client's dedicated upstream link and returns whether another session may reuse it. If not, the link must be closed,
    /// because a `CLIENT KILL` or `CLIENT UNBLOCK` for it may still be in flight.
    #[must_use]
    pub fn detach_dedicated_link(&self) -> bool {
        // A task that pins or kills this client sets its flag and then reads the ID. This method clears the ID and then reads the flags, so
        // at least one side sees the other's write.
        self.upstream_id.store(0, Ordering::SeqCst);
        self.link_pin_count.load(Ordering::SeqCst) == 0
            && !self.needs_dedicated_link()
            && self.control_request.load(Ordering::SeqCst) != ControlRequest::Kill as u8
    }

    /// The `CLIENT ID` of the client's dedicated upstream connection, or 0. To use the ID in a command, call [`ClientInfo::pin_link`].
    pub fn upstream_id(&self) -> u64 {
        self.upstream_id.load(Ordering::SeqCst)
    }

    /// Keeps other sessions from reusing this client's dedicated upstream connection while a command refers to its `CLIENT ID`.
    pub fn pin_link(self: &Arc<Self>) -> PinnedLinkGuard {
        self.link_pin_count.fetch_add(1, Ordering::SeqCst);
        PinnedLinkGuard { upstream_client_id: self.upstream_id(), client_info: self.clone() }
    }

    pub fn set_waker(&self, waker: &Waker) {
        *self.waker.lock() = Some(waker.clone());
    }
}

/// While this guard lives, a client's dedicated upstream connection is not reused for another client.
pub struct PinnedLinkGuard {
    client_info: Arc<ClientInfo>,
    /// The `CLIENT ID` of the pinned upstream connection; 0 if the client has none.
    pub upstream_client_id: u64,
}

impl Drop for PinnedLinkGuard {
    fn drop(&mut self) {
        self.client_info.link_pin_count.fetch_sub(1, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client() -> Arc<ClientInfo> {
        Arc::new(ClientInfo::new(1, ClientOrigin::default(), ClientProfile::default()))
    }

    #[test]
    fn unprintable_command_name_is_sanitized() {
        let client_info = client();
        client_info.record_command(b"client|cr\r\nlf id");
        assert_eq!(client_info.last_command(), b"client|cr??lf?id");
    }

    #[test]
    fn pinned_or_killed_link_is_not_reused() {
        let client_info = client();
        client_info.attach_dedicated_link(7);
        let pin = client_info.pin_link();
        assert_eq!(pin.upstream_client_id, 7);
        assert!(!client_info.detach_dedicated_link(), "while it is pinned");
        drop(pin);
        client_info.attach_dedicated_link(8);
        assert!(client_info.detach_dedicated_link());
        assert_eq!(client_info.pin_link().upstream_client_id, 0);
        client_info.attach_dedicated_link(9);
        client_info.send_control_request(ControlRequest::Kill);
        assert!(!client_info.detach_dedicated_link(), "a CLIENT KILL for its ID may be in flight");
    }

    #[test]
    fn unblock_does_not_override_kill() {
        let client_info = client();
        client_info.send_control_request(ControlRequest::UnblockError);
        assert_eq!(client_info.pending_control_request(), ControlRequest::UnblockError);
        client_info.send_control_request(ControlRequest::Kill);
        for later in [ControlRequest::UnblockTimeout, ControlRequest::UnblockError, ControlRequest::None] {
            client_info.send_control_request(later);
            client_info.clear_control_request();
            assert_eq!(client_info.pending_control_request(), ControlRequest::Kill, "{later:?}");
        }
    }
}
