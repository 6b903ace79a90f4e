//! Per-server state that all threads share: the circuit breaker, the round-trip time and recent connects.

pub mod breaker;
pub(crate) mod capacity;
mod info_permissions;
mod rtt;
mod write_check;

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use self::breaker::{BreakerState, BreakerThresholds, CircuitBreaker};
use self::capacity::Capacity;
use self::info_permissions::InfoPermissionCache;
use self::rtt::RttEstimator;
use self::write_check::WriteCheck;
use crate::client_scripts::ScriptTable;
use lockgate_config::url::Address;
use lockgate_telemetry::rate_limit::LogRateLimiter;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BreakerChange {
    pub server: String,
    pub state: BreakerState,
    pub last_failure: Arc<str>,
}

/// A server's status, for replies and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerStatus {
    pub server: String,
    pub breaker_state: BreakerState,
    /// Failed connects and broken links since this process started.
    pub failures: u64,
    pub breaker_open_count: u64,
    /// Why the server rejects Lockgate's own new connections, if it does.
    pub login_rejection: Option<String>,
}

type BreakerChangeCallback = Box<dyn Fn(&BreakerChange) + Send + Sync>;

/// The health of all upstream servers that the process knows, by address.
#[derive(Clone, Default)]
pub struct Servers(Arc<ServerRegistry>);

impl std::fmt::Debug for Servers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.statuses())
    }
}

#[derive(Default)]
struct ServerRegistry {
    breaker_thresholds: BreakerThresholds,
    /// The servers, sorted by their address as a string.
    servers: Mutex<Vec<(Address, Arc<ServerHealth>)>>,
    on_breaker_change: OnceLock<BreakerChangeCallback>,
    scripts: Arc<ScriptTable>,
    change_count: AtomicU64,
    on_change: OnceLock<Box<dyn Fn() + Send + Sync>>,
}

impl ServerRegistry {
    fn record_change(&self) {
        self.scripts.on_new_server();
        self.change_count.fetch_add(1, Ordering::SeqCst);
        self.on_change.get().inspect(|callback| callback());
    }
}

impl Servers {
    pub fn new(breaker_thresholds: BreakerThresholds) -> Servers {
        Servers(Arc::new(ServerRegistry { breaker_thresholds, ..ServerRegistry::default() }))
    }

    /// Calls `callback` whenever a breaker changes state. Set once, before any link is opened.
    pub fn on_breaker_change(&self, callback: impl Fn(&BreakerChange) + Send + Sync + 'static) {
        let _ = self.0.on_breaker_change.set(Box::new(callback));
    }

    /// Calls `callback` whenever [`Self::change_count`] rises. Set once, before any link is opened.
    pub fn on_change(&self, callback: impl Fn() + Send + Sync + 'static) {
        let _ = self.0.on_change.set(Box::new(callback));
    }

    /// Rises when a master has restarted, has been replaced or has joined a cluster, before any client's command is sent to the new server.
    #[inline]
    pub fn change_count(&self) -> u64 {
        self.0.change_count.load(Ordering::SeqCst)
    }

    pub(crate) fn record_change(&self) {
        self.0.record_change();
    }

    #[inline]
    pub fn scripts(&self) -> &Arc<ScriptTable> {
        &self.0.scripts
    }

    pub(crate) fn contains(&self, address: &Address) -> bool {
        self.0.servers.lock().iter().any(|(known, _)| known == address)
    }

    /// The server at `address`, which is registered on first use.
    pub fn get_or_insert(&self, address: &Address) -> Arc<ServerHealth> {
        let mut all = self.0.servers.lock();
        if let Some((_, server)) = all.iter().find(|(known, _)| known == address) {
            return server.clone();
        }
        let server = ServerHealth::new(address, self.0.clone());
        let at = all.partition_point(|(_, other)| other.address < server.address);
        all.insert(at, (address.clone(), server.clone()));
        server
    }

    /// The status of the servers in use, sorted by address. Former masters are omitted.
    pub fn statuses(&self) -> Vec<ServerStatus> {
        let all = self.0.servers.lock();
        let resolved = all.iter().filter(|(address, _)| !matches!(address, Address::Unresolved(_)));
        let known = resolved.filter(|(_, server)| !server.is_former.load(Ordering::Relaxed));
        known.map(|(_, server)| server.status()).collect()
    }
}

/// The health of one upstream server: its circuit breaker, round-trip time and run ID. Shared by all threads.
#[derive(Default)]
pub struct ServerHealth {
    address: String,
    registry: Arc<ServerRegistry>,
    /// Change the breaker's state only through `update_breaker`, which also publishes the change.
    pub(crate) breaker: Mutex<CircuitBreaker>,
    /// A copy of the breaker's state that can be read without the lock.
    breaker_state: AtomicU8,
    rtt: Mutex<RttEstimator>,
    last_failure: Mutex<Arc<str>>,
    /// Why the server rejects Lockgate's own new connections, if it does.
    pub(crate) login_rejection: Mutex<Option<String>>,
    failures: AtomicU64,
    breaker_open_count: AtomicU64,
    connect_count: AtomicU64,
    /// Notified whenever a connection attempt reaches the server.
    pub(crate) connect_succeeded: Notify,
    log_limiter: LogRateLimiter,
    is_down_logged: AtomicBool,
    pub(crate) is_former: AtomicBool,
    /// The number of the latest run that has replaced another server, or 0.
    replacing_run: AtomicU64,
    /// Notified when the run ID changes, and when the server is found to be replaced.
    pub(crate) server_changed: Notify,
    /// How many run IDs the server has had.
    run_count: AtomicU64,
    /// The newest `run_id` that the server has reported, and when Lockgate first read it.
    latest_run_id: Mutex<Option<(Box<[u8]>, Instant)>>,
    /// The server's `run_id` has changed, and no worker has requested a topology refresh for that restart yet.
    pub(crate) has_unreported_restart: AtomicBool,
    /// The users that the server allowed to run `INFO`.
    pub(crate) info_permissions: InfoPermissionCache,
    pub(crate) write_check: Mutex<WriteCheck>,
    pub(crate) capacity: Capacity,
}

impl ServerHealth {
    fn new(address: &Address, registry: Arc<ServerRegistry>) -> Arc<ServerHealth> {
        let breaker = Mutex::new(CircuitBreaker::new(registry.breaker_thresholds));
        Arc::new(ServerHealth { address: address.to_string(), breaker, registry, ..ServerHealth::default() })
    }

    /// Creates a health record outside the registry. Its breaker changes are not reported.
    pub(crate) fn new_unregistered(address: &Address) -> Arc<ServerHealth> {
        ServerHealth::new(address, Arc::default())
    }

    pub fn breaker_state(&self) -> BreakerState {
        match self.breaker_state.load(Ordering::Acquire) {
            open if open == BreakerState::Open as u8 => BreakerState::Open,
            half_open if half_open == BreakerState::HalfOpen as u8 => BreakerState::HalfOpen,
            _ => BreakerState::Closed,
        }
    }

    /// Records a failed connect, or a link that closed with pending replies.
    pub fn record_failure(&self, why: &str) {
        self.failures.fetch_add(1, Ordering::Relaxed);
        *self.last_failure.lock() = why.into();
        self.update_breaker(CircuitBreaker::record_failure);
    }

    pub fn record_success(&self) {
        self.update_breaker(CircuitBreaker::record_success);
    }

    /// Records that a connection attempt reached the server. This also ends the other workers' backoff.
    pub(crate) fn record_connect(&self) {
        self.record_success();
        self.connect_count.fetch_add(1, Ordering::AcqRel);
        self.connect_succeeded.notify_waiters();
    }

    pub(crate) fn connect_count(&self) -> u64 {
        self.connect_count.load(Ordering::Acquire)
    }

    pub(crate) fn last_failure(&self) -> Arc<str> {
        self.last_failure.lock().clone()
    }

    /// If this outage should be logged, returns the number of outages since the last log line. A rate limit stops a flapping server from
    /// flooding the log.
    pub(crate) fn try_log_outage(&self) -> Option<u64> {
        let times =
            (!self.is_down_logged.load(Ordering::Acquire)).then(|| self.log_limiter.record_occurrence()).flatten();
        times.inspect(|_| self.is_down_logged.store(true, Ordering::Release))
    }

    /// Returns whether the caller should log the recovery: `true` once after each logged outage.
    pub(crate) fn try_log_recovery(&self) -> bool {
        self.is_down_logged.swap(false, Ordering::AcqRel)
    }

    /// Records that the latest run has replaced a server that may still have open links. Returns whether that is news.
    pub(crate) fn mark_replaced(&self) -> bool {
        let run = self.run_number();
        let is_news = self.replacing_run.fetch_max(run, Ordering::AcqRel) < run;
        if is_news {
            self.server_changed.notify_waiters();
        }
        is_news
    }

    /// Records the run ID that the server has just reported. A change of the ID counts as a restart. Returns the run's number.
    pub fn record_run_id(&self, run_id: &[u8]) -> u64 {
        let mut observed = self.latest_run_id.lock();
        if observed.as_ref().is_none_or(|(known, _)| **known != *run_id) {
            let previous = observed.replace((run_id.into(), Instant::now()));
            self.has_unreported_restart.fetch_or(previous.is_some(), Ordering::Relaxed);
            self.run_count.fetch_add(1, Ordering::AcqRel);
            // The mutex keeps other workers' new links from opening meanwhile.
            if previous.is_some() && !self.is_former.load(Ordering::Relaxed) {
                self.registry.record_change();
            }
            self.server_changed.notify_waiters();
        }
        self.run_number()
    }

    /// The number of the latest run, counted from 1.
    pub(crate) fn run_number(&self) -> u64 {
        self.run_count.load(Ordering::Acquire)
    }

    /// Whether a connection has found another run at this address since one found `run_id`.
    pub(crate) fn is_earlier_run(&self, run_id: &[u8]) -> bool {
        self.latest_run_id.lock().as_ref().is_some_and(|(latest, _)| **latest != *run_id)
    }

    /// Resolves when [`Self::is_earlier_run`] is true.
    pub(crate) async fn wait_for_later_run(&self, run_id: &[u8]) {
        loop {
            let changed = self.server_changed.notified();
            if self.is_earlier_run(run_id) {
                return;
            }
            changed.await;
        }
    }

    /// How long ago the server first reported `run_id`; zero if that is not its latest run ID.
    pub fn observed_uptime(&self, run_id: &[u8]) -> Duration {
        let observed = self.latest_run_id.lock();
        observed.as_ref().filter(|(known, _)| **known == *run_id).map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    pub(crate) fn replacing_run(&self) -> u64 {
        self.replacing_run.load(Ordering::Acquire)
    }

    pub(crate) fn breaker_open_count(&self) -> u64 {
        self.breaker_open_count.load(Ordering::Acquire)
    }

    pub fn record_rtt(&self, rtt: Duration) {
        self.rtt.lock().record(rtt);
    }

    /// The reply timeout for this server: `base_timeout`, extended if round trips are slow. A zero timeout stays zero.
    pub fn adaptive_timeout(&self, base_timeout: Duration) -> Duration {
        self.rtt.lock().adaptive_timeout(base_timeout)
    }

    fn status(&self) -> ServerStatus {
        ServerStatus {
            server: self.address.clone(),
            breaker_state: self.breaker_state(),
            failures: self.failures.load(Ordering::Relaxed),
            breaker_open_count: self.breaker_open_count(),
            login_rejection: self.login_rejection.lock().clone(),
        }
    }

    /// Applies `record` to the circuit breaker. If the breaker's state changes, publishes the new state.
    fn update_breaker(&self, record: fn(&mut CircuitBreaker, Instant) -> Option<BreakerState>) {
        let mut breaker = self.breaker.lock();
        let Some(state) = record(&mut breaker, Instant::now()) else { return };
        if state == BreakerState::Open {
            self.breaker_open_count.fetch_add(1, Ordering::AcqRel);
        }
        self.breaker_state.store(state as u8, Ordering::Release);
        drop(breaker);
        if let Some(callback) = self.registry.on_breaker_change.get() {
            callback(&BreakerChange { server: self.address.clone(), state, last_failure: self.last_failure() });
        }
    }
}
