//! Per-server state that all threads share: the circuit breaker, the round-trip time and recent connects.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;

use super::breaker::{Breaker, BreakerState, Thresholds};
use super::informed::Informed;
use super::pace::Pace;
use super::url::Address;
use crate::observe::seldom::Seldom;

/// A state change of a server's circuit breaker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BreakerChange {
    /// The server's address.
    pub server: String,
    /// The new state.
    pub state: BreakerState,
    pub why: Arc<str>,
}

/// A server's status, for replies and metrics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServerStanding {
    /// The server's address.
    pub server: String,
    pub state: BreakerState,
    /// Failures since this process started.
    pub failures: u64,
    /// How often the breaker has opened.
    pub openings: u64,
    /// Why the server rejects Lockgate's own new connections, if it does.
    pub rejection: Option<String>,
}

type TellChange = Box<dyn Fn(&BreakerChange) + Send + Sync>;

/// All servers of the process, by their addresses.
#[derive(Clone, Default)]
pub struct Servers(Arc<AllServers>);

impl std::fmt::Debug for Servers {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.standings())
    }
}

#[derive(Default)]
struct AllServers {
    thresholds: Thresholds,
    all: Mutex<HashMap<Address, Arc<Server>>>,
    on_change: OnceLock<TellChange>,
}

impl Servers {
    /// Creates an empty registry.
    pub fn new(thresholds: Thresholds) -> Servers {
        Servers(Arc::new(AllServers { thresholds, ..AllServers::default() }))
    }

    /// Calls `callback` whenever a breaker changes state. Set once, before any link is opened.
    pub fn on_change(&self, tell: impl Fn(&BreakerChange) + Send + Sync + 'static) {
        let _ = self.0.on_change.set(Box::new(tell));
    }

    /// The server at `address`, which is registered on first use.
    pub fn at(&self, address: &Address) -> Arc<Server> {
        let mut all = self.0.all.lock().unwrap_or_else(PoisonError::into_inner);
        let server = || Arc::new(Server::new(address.to_string(), self.0.clone()));
        all.entry(address.clone()).or_insert_with(server).clone()
    }

    /// Creates an unregistered server, to represent a whole cluster. Its state changes are not reported.
    pub fn apart(&self, address: &Address) -> Arc<Server> {
        Arc::new(Server::new(address.to_string(), Arc::default()))
    }

    /// The status of the servers in use, sorted by address. Former masters are omitted.
    pub fn standings(&self) -> Vec<ServerStanding> {
        let all = self.0.all.lock().unwrap_or_else(PoisonError::into_inner);
        let is_of_use = |address: &Address, server: &Server| {
            !matches!(address, Address::Nowhere(_)) && !server.is_former.load(Ordering::Relaxed)
        };
        let known = all.iter().filter(|(address, server)| is_of_use(address, server));
        let mut standings: Vec<_> = known.map(|(_, server)| server.standing()).collect();
        standings.sort_by(|a, b| a.server.cmp(&b.server));
        standings
    }
}

/// The state of one server that all threads share.
pub struct Server {
    address: String,
    common: Arc<AllServers>,
    breaker: Mutex<Breaker>,
    /// A copy of the breaker's state that can be read without the lock.
    state: AtomicU8,
    pace: Mutex<Pace>,
    why: Mutex<Arc<str>>,
    rejection: Mutex<Option<String>>,
    failures: AtomicU64,
    openings: AtomicU64,
    /// How many connection attempts have reached the server.
    reached: AtomicU64,
    /// Notified whenever a connection attempt reaches the server.
    is_reached: Notify,
    told: Seldom,
    is_told_away: AtomicBool,
    /// Another server has replaced this one as the master.
    is_former: AtomicBool,
    /// How often a different server was found at this address.
    replaced: AtomicU64,
    /// The `run_id` that the latest connection reported.
    life: Mutex<Option<Box<[u8]>>>,
    /// The newest `run_id` that a link or a probe has read, and when it was first read.
    observed_run: Mutex<Option<(Box<[u8]>, Instant)>>,
    /// The users that the server allowed to run `INFO`.
    pub(super) informed: Informed,
}

impl Server {
    fn new(address: String, common: Arc<AllServers>) -> Server {
        Server {
            address,
            breaker: Mutex::new(Breaker::new(common.thresholds)),
            common,
            state: AtomicU8::new(BreakerState::Closed as u8),
            pace: Mutex::default(),
            why: Mutex::new("".into()),
            rejection: Mutex::default(),
            failures: AtomicU64::new(0),
            openings: AtomicU64::new(0),
            reached: AtomicU64::new(0),
            is_reached: Notify::new(),
            told: Seldom::new(),
            is_told_away: AtomicBool::new(false),
            is_former: AtomicBool::new(false),
            replaced: AtomicU64::new(0),
            life: Mutex::default(),
            observed_run: Mutex::default(),
            informed: Informed::default(),
        }
    }

    /// The state of the server's circuit breaker.
    pub fn state(&self) -> BreakerState {
        match self.state.load(Ordering::Acquire) {
            open if open == BreakerState::Open as u8 => BreakerState::Open,
            half_open if half_open == BreakerState::HalfOpen as u8 => BreakerState::HalfOpen,
            _ => BreakerState::Closed,
        }
    }

    /// Records a failed connect, or a link that closed with pending replies.
    pub fn fails(&self, why: &str) {
        self.failures.fetch_add(1, Ordering::Relaxed);
        *self.why.lock().unwrap_or_else(PoisonError::into_inner) = why.into();
        let mut breaker = self.breaker();
        let changed = breaker.fails(Instant::now());
        self.changes(breaker, changed);
    }

    /// Records a response from the server in its breaker.
    pub fn answers(&self) {
        let mut breaker = self.breaker();
        let changed = breaker.answers(Instant::now());
        self.changes(breaker, changed);
    }

    /// Records that a connection attempt reached the server. This also ends the other workers' backoff.
    pub fn is_met(&self) {
        self.answers();
        self.reached.fetch_add(1, Ordering::AcqRel);
        self.is_reached.notify_waiters();
    }

    /// How many connection attempts have reached the server.
    pub fn times_reached(&self) -> u64 {
        self.reached.load(Ordering::Acquire)
    }

    /// Resolves when a connection attempt reaches the server after this call.
    pub fn comes_into_reach(&self) -> impl Future<Output = ()> + '_ {
        self.is_reached.notified()
    }

    /// Why the server rejects Lockgate's own new connections, if it does.
    pub(super) fn rejection(&self) -> Option<String> {
        self.rejection.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Sets or clears the rejection reason. Returns whether the server has just started to reject connections.
    pub(super) fn set_rejection(&self, why: Option<String>) -> bool {
        let mut rejection = self.rejection.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::replace(&mut *rejection, why).is_none() && rejection.is_some()
    }

    /// The reason for the most recent failure.
    pub fn last_failure(&self) -> Arc<str> {
        self.why.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the number of outages to report if this one should be logged. Rate-limited, so that a flapping server does not flood the
    /// log.
    pub fn goes_away(&self) -> Option<u64> {
        let times = (!self.is_told_away.load(Ordering::Acquire)).then(|| self.told.happened()).flatten();
        if times.is_some() {
            self.is_told_away.store(true, Ordering::Release);
        }
        times
    }

    /// Returns `true` if the outage was logged and the recovery has not been logged yet.
    pub fn comes_back(&self) -> bool {
        self.is_told_away.swap(false, Ordering::AcqRel)
    }

    /// Records whether this is the current master or a former one.
    pub fn is_the_master(&self, is_it: bool) {
        self.is_former.store(!is_it, Ordering::Relaxed);
    }

    /// Records that the address leads to a different server.
    pub fn is_replaced(&self) {
        self.replaced.fetch_add(1, Ordering::AcqRel);
    }

    /// Records that this run is at the address now.
    pub fn observe_run(&self, run_id: &[u8]) {
        let mut observed = self.observed_run.lock().unwrap_or_else(PoisonError::into_inner);
        if observed.as_ref().is_none_or(|(known, _)| **known != *run_id) {
            *observed = Some((run_id.into(), Instant::now()));
        }
    }

    /// How long this run is known to have been at the address.
    pub fn observed_for(&self, run_id: &[u8]) -> Duration {
        let observed = self.observed_run.lock().unwrap_or_else(PoisonError::into_inner);
        observed.as_ref().filter(|(known, _)| **known == *run_id).map_or(Duration::ZERO, |(_, since)| since.elapsed())
    }

    /// Records the `run_id` of a new connection. Returns whether it differs from the previous one.
    pub fn lives_anew(&self, run_id: &[u8]) -> bool {
        let mut life = self.life.lock().unwrap_or_else(PoisonError::into_inner);
        if life.as_deref() == Some(run_id) {
            return false;
        }
        life.replace(run_id.into()).is_some()
    }

    /// How often a different server was found at this address.
    pub fn times_replaced(&self) -> u64 {
        self.replaced.load(Ordering::Acquire)
    }

    /// How often the breaker has opened.
    pub fn openings(&self) -> u64 {
        self.openings.load(Ordering::Acquire)
    }

    /// See [`Breaker::may_try`].
    pub fn may_try(&self, pause: Duration) -> bool {
        self.breaker().may_try(Instant::now(), pause)
    }

    /// See [`Breaker::first_pause`].
    pub fn first_pause(&self, base: Duration, longest: Duration) -> Duration {
        self.breaker().first_pause(base, longest)
    }

    /// Adds one round-trip sample.
    pub fn took(&self, trip: Duration) {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner).took(trip);
    }

    /// See [`RttEstimator::timeout`]. A zero timeout stays zero.
    pub fn patience(&self, least: Duration) -> Duration {
        self.pace.lock().unwrap_or_else(PoisonError::into_inner).patience(least)
    }

    fn standing(&self) -> ServerStanding {
        ServerStanding {
            server: self.address.clone(),
            state: self.state(),
            failures: self.failures.load(Ordering::Relaxed),
            openings: self.openings(),
            rejection: self.rejection(),
        }
    }

    fn breaker(&self) -> MutexGuard<'_, Breaker> {
        self.breaker.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn changes(&self, breaker: MutexGuard<'_, Breaker>, changed: Option<BreakerState>) {
        let Some(state) = changed else { return };
        if state == BreakerState::Open {
            self.openings.fetch_add(1, Ordering::AcqRel);
        }
        self.state.store(state as u8, Ordering::Release);
        drop(breaker);
        if let Some(tell) = self.common.on_change.get() {
            tell(&BreakerChange { server: self.address.clone(), state, why: self.last_failure() });
        }
    }
}
