//! The registry of all clients across workers. It provides the data for `CLIENT LIST`, and delivers `CLIENT KILL` and `CLIENT UNBLOCK` to
//! other sessions.

use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::{Duration, Instant};

use dashmap::DashMap;
use tokio::sync::Notify;

use crate::commands::Why;
use crate::domain::{Db, Resp};
use crate::upstream::dial::Credentials;

/// A request to a session from another client or from the process.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Wish {
    None = 0,
    /// Close the connection.
    Kill,
    /// End the wait as if it had timed out.
    UnblockTimeout,
    /// End the wait with `-UNBLOCKED`.
    UnblockError,
}

impl Wish {
    fn from_number(number: u8) -> Wish {
        match number {
            1 => Wish::Kill,
            2 => Wish::UnblockTimeout,
            3 => Wish::UnblockError,
            _ => Wish::None,
        }
    }
}

/// Records that the upstream accepted a client's credentials.
#[derive(Clone, Copy, Debug)]
pub struct AuthMark {
    /// Identifies the credentials; see [`Registry::hash_credentials`].
    pub mark: u64,
    pub at: Instant,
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
    pub proof: Option<AuthMark>,
    pub db: Db,
    pub resp: Resp,
}

/// The state of one client that other sessions and threads can access.
pub struct Card {
    /// Lockgate's client ID, never reused within a process.
    pub id: u64,
    /// The client's `ip:port`, or the path of a unix socket followed by `:0`.
    pub peer: String,
    /// The address that the client connected to.
    pub local: String,
    /// The client's IP address; `None` on a unix socket.
    pub address: Option<IpAddr>,
    pub fd: i32,
    pub since: Instant,
    pub is_unix: bool,
    profile: Mutex<Profile>,
    /// When the client last sent a command, in ms after `connected_at`.
    last_ms: AtomicU64,
    /// When the client was last seen in a long-running operation, in ms after `connected_at`.
    busy_ms: AtomicU64,
    /// Set by the idle scan. The session makes the final decision to close the connection.
    is_idle: AtomicBool,
    last_command: [AtomicU64; 2],
    /// The number of commands sent, by [`CommandPath`].
    commands: [AtomicU64; Path::NAMES.len()],
    wish: AtomicU8,
    waker: Mutex<Option<Waker>>,
    /// The upstream's client ID for the dedicated link; 0 if there is none.
    upstream_id: AtomicU64,
    /// The number of operations by other clients that are addressing the dedicated link by its upstream ID.
    pins: AtomicU32,
    /// Another client redirects its invalidations here, so the session must take a dedicated link and keep it.
    keeps_link: AtomicBool,
    /// Notified when the session gets a dedicated link or fails to get one.
    link_changed: Notify,
    /// The client is waiting for a lock in Lockgate.
    pub waits_for_lock: AtomicBool,
    /// The client sent `QUIT` with replies turned off. No more input is read, and the client is expected to close the connection.
    pub is_quitting: AtomicBool,
    /// A blocking command is running on the dedicated link.
    pub is_blocked: AtomicBool,
    /// The number of subscribed channels.
    pub subscriptions: AtomicU32,
    /// The number of subscribed patterns.
    pub patterns: AtomicU32,
    /// The number of subscribed shard channels.
    pub shard_subscriptions: AtomicU32,
    /// The number of commands queued in `MULTI`; -1 outside a transaction.
    pub multi: AtomicI32,
    /// The number of marker commands that Lockgate added to the transaction.
    pub markers: AtomicU32,
    /// `WATCH` is active.
    pub is_watching: AtomicBool,
    /// `MONITOR` is active.
    pub is_monitor: AtomicBool,
    /// `CLIENT TRACKING` is on.
    pub is_tracking: AtomicBool,
    /// A refused `HELLO` may have changed the user or name, and the upstream has not been queried yet.
    pub is_doubted: AtomicBool,
    /// The ID of the client that receives this client's invalidations: 0 for itself, -1 if tracking is off.
    pub redirect: AtomicI64,
}

impl Card {
    pub fn profile(&self) -> MutexGuard<'_, Profile> {
        self.profile.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the name and time of the client's latest command.
    pub fn touch(&self, name: &[u8]) {
        let mut packed = [0u8; 16];
        let len = name.len().min(packed.len());
        packed[..len].copy_from_slice(&name[..len]);
        let packed = u128::from_le_bytes(packed);
        self.last_command[0].store(packed as u64, Ordering::Relaxed);
        self.last_command[1].store((packed >> 64) as u64, Ordering::Relaxed);
        let ms = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.last_ms.store(ms, Ordering::Relaxed);
    }

    /// Adds to the command counter for `path`. Only the client's own session writes it, so no atomic add is needed.
    pub fn counts(&self, path: Path, count: u64) {
        let commands = &self.commands[path as usize];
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
        let age = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
        age.saturating_sub(self.last_ms.load(Ordering::Relaxed)) / 1000
    }

    /// Whether the client is blocked, subscribed or monitoring, which exempts it from the idle timeout.
    fn may_be_silent(&self) -> bool {
        let listens = [&self.subscriptions, &self.patterns, &self.shard_subscriptions];
        self.waits_for_lock.load(Ordering::Relaxed)
            || self.is_blocked.load(Ordering::Relaxed)
            || self.is_monitor.load(Ordering::Relaxed)
            || listens.iter().any(|count| count.load(Ordering::Relaxed) > 0)
    }

    /// Whether the client has neither sent a command nor been in a long-running operation for `limit`.
    pub fn is_idle(&self, limit: Duration) -> bool {
        let age = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
        let last = self.last_ms.load(Ordering::Relaxed).max(self.busy_ms.load(Ordering::Relaxed));
        self.is_idle.load(Ordering::Relaxed)
            && !self.may_be_silent()
            && u128::from(age.saturating_sub(last)) >= limit.as_millis()
    }

    /// Restarts the idle timeout of a client that is active without sending commands.
    pub fn is_busy(&self) {
        let age = u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.busy_ms.store(age, Ordering::Relaxed);
        self.is_idle.store(false, Ordering::Relaxed);
    }

    /// Sends a control request to the session and wakes it. Nothing overrides [`ControlRequest::Kill`].
    pub fn wish(&self, wish: Wish) {
        self.change_wish(wish);
        self.wake();
    }

    fn change_wish(&self, wish: Wish) {
        let is_final = |present| Wish::from_number(present) == Wish::Kill;
        let change = |present| (!is_final(present)).then_some(wish as u8);
        let _ = self.wish.fetch_update(Ordering::SeqCst, Ordering::SeqCst, change);
    }

    /// Wakes the session's task so that it rechecks its state.
    pub fn wake(&self) {
        if let Some(waker) = self.waker.lock().unwrap_or_else(PoisonError::into_inner).as_ref() {
            waker.wake_by_ref();
        }
    }

    /// The pending control request. The session clears it with [`ClientInfo::clear_control_request`].
    pub fn wished(&self) -> Wish {
        Wish::from_number(self.wish.load(Ordering::Acquire))
    }

    /// Clears an unblock request that was handled or came too late. A kill request stays.
    pub fn fulfil(&self) {
        self.change_wish(Wish::None);
    }

    /// Records the upstream client ID of the dedicated link that the session has taken.
    pub fn takes_link(&self, upstream_id: u64) {
        self.upstream_id.store(upstream_id, Ordering::SeqCst);
        self.link_changed.notify_waiters();
    }

    /// Records that the session could not get a dedicated link.
    pub fn has_no_link(&self) {
        self.keeps_link.store(false, Ordering::SeqCst);
        self.link_changed.notify_waiters();
    }

    /// Makes the session keep a dedicated link until it ends, so that no other session reads the invalidations redirected to it.
    pub fn keep_link(&self) {
        self.keeps_link.store(true, Ordering::SeqCst);
        self.wake();
    }

    /// See [`ClientInfo::require_dedicated_link`].
    pub fn keeps_link(&self) -> bool {
        self.keeps_link.load(Ordering::SeqCst)
    }

    /// Waits until the session has a dedicated link and returns its upstream client ID, or 0 if it cannot get one.
    pub async fn link_comes(&self) -> u64 {
        loop {
            let mut changed = std::pin::pin!(self.link_changed.notified());
            changed.as_mut().enable();
            let upstream_id = self.upstream_id();
            if upstream_id != 0 || !self.keeps_link() {
                return upstream_id;
            }
            changed.await;
        }
    }

    /// Detaches the dedicated link and returns whether it can be reused. If `false`, the link must be closed: a command addressed to its
    /// upstream ID may be in flight and must not affect the next session.
    #[must_use]
    pub fn parts_with_link(&self) -> bool {
        // Pinning and killing both set their flag before reading the ID, so at least one side sees the other's write.
        self.upstream_id.store(0, Ordering::SeqCst);
        self.pins.load(Ordering::SeqCst) == 0
            && !self.keeps_link()
            && Wish::from_number(self.wish.load(Ordering::SeqCst)) != Wish::Kill
    }

    /// The upstream client ID of the dedicated link; 0 if there is none. To act on the link, use [`ClientInfo::pin`] instead.
    pub fn upstream_id(&self) -> u64 {
        self.upstream_id.load(Ordering::SeqCst)
    }

    /// Prevents another session from reusing the dedicated link while a command addresses it by its upstream ID.
    pub fn pin(self: &Arc<Self>) -> Pin {
        self.pins.fetch_add(1, Ordering::SeqCst);
        Pin { upstream_id: self.upstream_id(), card: self.clone() }
    }

    pub fn set_waker(&self, waker: &Waker) {
        *self.waker.lock().unwrap_or_else(PoisonError::into_inner) = Some(waker.clone());
    }
}

/// How a command is executed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Path {
    /// Forwarded on a shared link.
    Shared,
    /// Pipelined on the client's dedicated link.
    Own,
    /// Run alone, because Lockgate answers the command or inspects its reply.
    Single,
}

impl Path {
    /// The metric labels, in variant order.
    const NAMES: [&str; 3] = ["shared", "own", "single"];
}

/// A guard that prevents reuse of a dedicated link; see [`ClientInfo::pin`].
pub struct Pin {
    card: Arc<Card>,
    /// The link's upstream client ID; 0 if there is no link.
    pub upstream_id: u64,
}

impl Drop for Pin {
    fn drop(&mut self) {
        self.card.pins.fetch_sub(1, Ordering::SeqCst);
    }
}

/// The field names in the upstream's `CLIENT LIST`, in order.
pub type FieldNames = Arc<[Box<[u8]>]>;

/// The state of `CLIENT PAUSE`, apart from [`Registry::paused_until_ms`].
#[derive(Default)]
struct Pauses {
    /// The number of pauses requested through this process.
    count: u64,
    /// The value of `count` when the upstream was last probed for the end of the pause.
    looked_at: u64,
    /// When `CLIENT PAUSE ALL` ends, on the same scale as [`Registry::paused_until_ms`].
    of_all_until_ms: u64,
}

impl Pauses {
    fn end(&mut self, paused_until_ms: &AtomicU64) {
        self.of_all_until_ms = 0;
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
pub enum TurnedAway {
    #[error("max number of clients reached")]
    OfAll,
    #[error("max number of clients reached for your address")]
    OfAddress,
}

/// All clients of the process, and the connection limits.
pub struct Registry {
    clients: DashMap<u64, Arc<Card>>,
    /// The addresses of connections to the admin server, by client id.
    admin_clients: DashMap<u64, String>,
    /// Connections that have not sent their PROXY header yet.
    unannounced: AtomicUsize,
    next_id: AtomicU64,
    count: AtomicUsize,
    most: AtomicUsize,
    /// Connections per IP address. Only tracked if there is a limit per address.
    of_address: DashMap<IpAddr, usize>,
    most_of_address: usize,
    own_links: [AtomicU64; Why::ALL.len()],
    /// The command counts of clients that have disconnected.
    commands_before: Mutex<[u64; Path::NAMES.len()]>,
    since: Instant,
    /// When `CLIENT PAUSE` stops blocking writes, in ms after `created_at`; 0 if there is no pause.
    paused_until_ms: AtomicU64,
    pauses: Mutex<Pauses>,
    list_fields: Mutex<Option<FieldNames>>,
    marks: RandomState,
}

impl Registry {
    /// Allows `max_clients` connections in total and `max_per_address` from one address. A `max_per_address` of 0 means no limit.
    pub fn new(most: usize, most_of_address: usize) -> Arc<Registry> {
        Arc::new(Registry {
            clients: DashMap::new(),
            admin_clients: DashMap::new(),
            unannounced: AtomicUsize::new(0),
            next_id: AtomicU64::new(1),
            count: AtomicUsize::new(0),
            most: AtomicUsize::new(most),
            of_address: DashMap::new(),
            most_of_address,
            own_links: Default::default(),
            commands_before: Mutex::default(),
            since: Instant::now(),
            paused_until_ms: AtomicU64::new(0),
            pauses: Mutex::default(),
            list_fields: Mutex::default(),
            marks: RandomState::new(),
        })
    }

    /// Changes the connection limit. Existing connections stay open.
    pub fn takes_at_most(&self, most: usize) {
        self.most.store(most, Ordering::Relaxed);
    }

    /// Registers a new client, unless a connection limit is reached.
    pub fn admit(
        self: &Arc<Self>,
        origin: ClientOrigin,
        fd: i32,
        is_unix: bool,
        profile: Profile,
    ) -> Result<Member, TurnedAway> {
        let ClientOrigin { peer, local, address } = origin;
        if let Some(address) = address.filter(|_| self.most_of_address > 0) {
            let mut count = self.of_address.entry(address).or_insert(0);
            if *count >= self.most_of_address {
                return Err(TurnedAway::OfAddress);
            }
            *count += 1;
        }
        let most = self.most.load(Ordering::Relaxed).saturating_sub(self.unannounced.load(Ordering::Acquire));
        let taken = self.count.fetch_update(Ordering::AcqRel, Ordering::Acquire, |n| (n < most).then_some(n + 1));
        if taken.is_err() {
            self.leaves(address);
            return Err(TurnedAway::OfAll);
        }
        let card = Arc::new(Card {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            peer,
            local,
            address,
            fd,
            since: Instant::now(),
            is_unix,
            profile: Mutex::new(profile),
            last_ms: AtomicU64::new(0),
            busy_ms: AtomicU64::new(0),
            is_idle: AtomicBool::new(false),
            last_command: Default::default(),
            commands: Default::default(),
            wish: AtomicU8::new(0),
            waker: Mutex::new(None),
            upstream_id: AtomicU64::new(0),
            pins: AtomicU32::new(0),
            keeps_link: AtomicBool::new(false),
            link_changed: Notify::new(),
            waits_for_lock: AtomicBool::new(false),
            is_quitting: AtomicBool::new(false),
            is_blocked: AtomicBool::new(false),
            subscriptions: AtomicU32::new(0),
            patterns: AtomicU32::new(0),
            shard_subscriptions: AtomicU32::new(0),
            multi: AtomicI32::new(-1),
            markers: AtomicU32::new(0),
            is_watching: AtomicBool::new(false),
            is_monitor: AtomicBool::new(false),
            is_tracking: AtomicBool::new(false),
            is_doubted: AtomicBool::new(false),
            redirect: AtomicI64::new(-1),
        });
        self.clients.insert(card.id, card.clone());
        Ok(Member { registry: self.clone(), card })
    }

    /// Counts a connection towards the limit while its PROXY header is awaited.
    pub fn reserve(&self) -> Result<ReservedConnection<'_>, TurnedAway> {
        let others = self.unannounced.fetch_add(1, Ordering::AcqRel) + self.count();
        let reserved = ReservedConnection(self);
        if others < self.most.load(Ordering::Relaxed) { Ok(reserved) } else { Err(TurnedAway::OfAll) }
    }

    /// Registers a connection to the admin server, which has a limit of its own.
    pub fn admin_client(self: &Arc<Self>, peer: String) -> AdminClient {
        let id = self.next_id.fetch_add(1, Ordering::Relaxed);
        self.admin_clients.insert(id, peer);
        AdminClient { registry: self.clone(), id }
    }

    /// The address of a Redis client or an admin client.
    pub fn address_of(&self, id: u64) -> Option<String> {
        self.find(id).map(|card| card.peer.clone()).or_else(|| self.admin_clients.get(&id).map(|peer| peer.clone()))
    }

    /// Decrements the connection count of an address.
    fn leaves(&self, address: Option<IpAddr>) {
        if let Some(address) = address.filter(|_| self.most_of_address > 0) {
            self.of_address.alter(&address, |_, count| count - 1);
            self.of_address.remove_if(&address, |_, count| *count == 0);
        }
    }

    /// Wakes the sessions of clients that have been idle for `limit`.
    pub fn look_for_idle(&self, limit: Duration) {
        for card in self.all() {
            if card.may_be_silent() {
                card.is_busy();
            } else {
                card.is_idle.store(true, Ordering::Relaxed);
                if card.is_idle(limit) {
                    card.wake();
                }
            }
        }
    }

    pub fn find(&self, id: u64) -> Option<Arc<Card>> {
        self.clients.get(&id).map(|card| card.clone())
    }

    /// All clients, in the order in which they connected.
    pub fn all(&self) -> Vec<Arc<Card>> {
        let mut cards: Vec<_> = self.clients.iter().map(|entry| entry.value().clone()).collect();
        cards.sort_by_key(|card| card.id);
        cards
    }

    /// A keyed hash that identifies credentials without revealing them.
    pub fn mark(&self, credentials: &Credentials) -> u64 {
        self.marks.hash_one((credentials.name(), &credentials.password))
    }

    /// Closes the connections that authenticated with these credentials before the upstream refused them at `refused_at`. Other connections
    /// of the same user stay, because they may use a newer password.
    pub fn are_revoked(&self, credentials: &Credentials, asked: Instant) {
        let (mark, user) = (self.mark(credentials), credentials.name().escape_ascii());
        let is_theirs = |proof: AuthMark| proof.mark == mark && proof.at <= asked;
        let theirs = self.all().into_iter().filter(|card| card.profile().proof.is_some_and(is_theirs));
        let closed = theirs.inspect(|card| card.wish(Wish::Kill)).count();
        if closed > 0 {
            tracing::info!(%user, closed, "the upstream refuses this user's password; closing the connections that authenticated with it");
        }
    }

    /// The clients that have authenticated as one of `users`.
    pub fn authenticated_as(&self, users: &[&[u8]]) -> Vec<Arc<Card>> {
        let is_theirs = |profile: &Profile| profile.proof.is_some() && users.contains(&profile.user.as_slice());
        self.all().into_iter().filter(|card| is_theirs(&card.profile())).collect()
    }

    /// The number of connected clients.
    pub fn count(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Records a client's `CLIENT PAUSE`. As in Redis, a pause never shortens an earlier one.
    pub fn pause(&self, ms: u64, is_of_all: bool) {
        let mut pauses = self.pauses();
        let until = self.now_ms().saturating_add(ms);
        pauses.count += 1;
        if is_of_all {
            pauses.of_all_until_ms = pauses.of_all_until_ms.max(until);
        }
        self.paused_until_ms.fetch_max(until, Ordering::AcqRel);
    }

    /// Records a client's `CLIENT UNPAUSE`.
    pub fn unpause(&self) {
        self.pauses().end(&self.paused_until_ms);
    }

    /// Whether a `CLIENT PAUSE ALL` is known to be in effect.
    pub fn is_all_paused(&self) -> bool {
        self.now_ms() < self.pauses().of_all_until_ms
    }

    /// Decides whether the caller should probe for the end of the pause, by sending a command that a pause blocks. Returns the pause count
    /// to pass to [`Registry::finish_pause_probe`]. Returns `None` if the latest pause was already probed, or during `CLIENT PAUSE ALL`.
    pub fn looks_at_pauses(&self) -> Option<u64> {
        let mut pauses = self.pauses();
        if pauses.looked_at == pauses.count || self.now_ms() < pauses.of_all_until_ms {
            return None;
        }
        pauses.looked_at = pauses.count;
        Some(pauses.count)
    }

    /// Ends the pause after a probe got through, unless another pause began since the probe was sent. `count` is the pause count at that
    /// time.
    pub fn pauses_are_over(&self, count: u64) {
        let mut pauses = self.pauses();
        if pauses.count == count {
            pauses.end(&self.paused_until_ms);
        }
    }

    fn pauses(&self) -> MutexGuard<'_, Pauses> {
        self.pauses.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a `CLIENT PAUSE` sent through this process is blocking writes.
    pub fn is_paused(&self) -> bool {
        let until = self.paused_until_ms.load(Ordering::Relaxed);
        until != 0 && self.now_ms() < until
    }

    /// The field names last seen in the upstream's `CLIENT LIST`.
    pub fn list_fields(&self) -> Option<FieldNames> {
        self.list_fields.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub fn saw_list_fields(&self, names: FieldNames) {
        *self.list_fields.lock().unwrap_or_else(PoisonError::into_inner) = Some(names);
    }

    /// Returns the ID of the client whose dedicated link has this upstream client ID.
    pub fn find_by_link(&self, upstream_id: u64) -> Option<u64> {
        self.clients.iter().find(|card| card.upstream_id() == upstream_id).map(|card| card.id)
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.since.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub fn took_own_link(&self, why: Why) {
        self.own_links[why.index()].fetch_add(1, Ordering::Relaxed);
    }

    /// The total number of commands since startup, by path.
    pub fn commands(&self) -> [(&'static str, u64); Path::NAMES.len()] {
        let before = self.commands_before.lock().unwrap_or_else(PoisonError::into_inner);
        let mut sums = *before;
        for card in &self.clients {
            sums.iter_mut().zip(&card.commands).for_each(|(sum, count)| *sum += count.load(Ordering::Relaxed));
        }
        std::array::from_fn(|path| (Path::NAMES[path], sums[path]))
    }

    /// How many dedicated links have been taken since startup, by reason.
    pub fn own_links_taken(&self) -> impl Iterator<Item = (Why, u64)> + '_ {
        Why::ALL.iter().zip(&self.own_links).map(|(why, count)| (*why, count.load(Ordering::Relaxed)))
    }
}

/// A client's registration. Dropping it removes the client from the registry.
pub struct Member {
    registry: Arc<Registry>,
    pub card: Arc<Card>,
}

impl Drop for Member {
    fn drop(&mut self) {
        // Hold the lock across both steps, so that readers count this client's commands exactly once.
        let mut before = self.registry.commands_before.lock().unwrap_or_else(PoisonError::into_inner);
        before.iter_mut().zip(&self.card.commands).for_each(|(sum, count)| *sum += count.load(Ordering::Relaxed));
        self.registry.clients.remove(&self.card.id);
        drop(before);
        self.registry.leaves(self.card.address);
        self.registry.count.fetch_sub(1, Ordering::AcqRel);
    }
}

/// Counts as one connection until dropped.
pub struct ReservedConnection<'a>(&'a Registry);

impl Drop for ReservedConnection<'_> {
    fn drop(&mut self) {
        self.0.unannounced.fetch_sub(1, Ordering::AcqRel);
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

    fn member() -> Member {
        Registry::new(1, 0).admit(ClientOrigin::default(), 0, false, Profile::default()).expect("below the connection limit")
    }

    #[test]
    fn a_name_that_no_command_has_breaks_no_line() {
        let client = member();
        client.card.touch(b"client|cr\r\nlf id");
        assert_eq!(client.card.last_command(), b"client|cr??lf?id");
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
    fn what_got_through_before_another_pause_does_not_end_that() {
        let registry = Registry::new(0, 0);
        registry.pause(60_000, false);
        let first = registry.looks_at_pauses().expect("no probe has started");
        assert_eq!(registry.looks_at_pauses(), None, "a probe is already running");
        registry.pause(60_000, false);
        registry.pauses_are_over(first);
        assert!(registry.is_paused());
        let second = registry.looks_at_pauses().expect("the second pause needs a probe");
        registry.pauses_are_over(second);
        assert!(!registry.is_paused());
        registry.pause(60_000, true);
        assert_eq!(registry.looks_at_pauses(), None, "no probe during PAUSE ALL");
    }

    #[test]
    fn a_link_that_somebody_acts_on_is_not_lent_on() {
        let member = member();
        let card = &member.card;
        card.takes_link(7);
        let pin = card.pin();
        assert_eq!(pin.upstream_id, 7);
        assert!(!card.parts_with_link(), "while it is pinned");
        drop(pin);
        card.takes_link(8);
        assert!(card.parts_with_link());
        assert_eq!(card.pin().upstream_id, 0);
        card.takes_link(9);
        card.wish(Wish::Kill);
        assert!(!card.parts_with_link(), "a CLIENT KILL for its ID may be in flight");
    }

    #[test]
    fn who_is_to_be_closed_is_not_saved_by_being_unblocked() {
        let member = member();
        member.card.wish(Wish::UnblockError);
        assert_eq!(member.card.wished(), Wish::UnblockError);
        member.card.wish(Wish::Kill);
        for later in [Wish::UnblockTimeout, Wish::UnblockError, Wish::None] {
            member.card.wish(later);
            member.card.fulfil();
            assert_eq!(member.card.wished(), Wish::Kill, "{later:?}");
        }
    }
}
