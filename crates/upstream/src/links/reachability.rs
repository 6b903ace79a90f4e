//! Tracks whether a server is reachable, reconnects with backoff while it is not, and lets requests wait for its recovery.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::rc::{Rc, Weak};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::sync::Notify;
use tokio::time::{Instant, Sleep};

use super::connector::{MASTER_CHANGED_MESSAGE, ServerConnector};
use super::error::UpstreamUnavailable;
use super::lost::LostLinkKiller;
use super::settings::LinkSettings;
use crate::connect::kill::ClientKillQueue;
use crate::connect::{ConnectError, ConnectResult, ConnectedLink, HandshakeMode, Identity, LinkHolder, LinkKey};
use crate::servers::breaker::BreakerState;
use crate::servers::capacity::LimitReached;
use crate::wire::{command_bytes, is_max_clients_error};
use lockgate_telemetry::panic_guard::spawn_restart_on_panic;
use lockgate_telemetry::rate_limit::LogRateLimiter;

pub(crate) const RECONNECT_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// Longest pause between attempts to reach a former master, where lost connections still need `CLIENT KILL`.
const OLD_MASTER_RECONNECT_INTERVAL_MAX: Duration = Duration::from_secs(30);
const LACKS_REPLICAS_MESSAGE: &str = "the new master is waiting for the replicas that min-replicas-to-write asks for";
/// Clients such as ioredis wait for the end of loading only when they connect, and a connection to a node can outlive the server.
const LOADING_MESSAGE: &str = "the server is loading its data";
/// Since Redis 7.0, a script with this header counts as a write.
const EMPTY_WRITE: &[&[u8]] = &[b"EVAL", b"#!lua\nreturn 1", b"0"];
const NOAUTH_ERROR: &[u8] = b"-NOAUTH Authentication required.";
/// Reconnect attempts within the time that requests wait for a recovery (`links.hold`), so that they notice a recovery early.
const RECONNECTS_PER_HOLD_TIMEOUT: u32 = 10;
/// The pause before a waiting command is retried when no recovery notification can be expected, as after a failover.
const HELD_COMMAND_RETRY_PAUSE: Duration = Duration::from_millis(10);

/// One worker's view of whether a server responds, based on the outcomes of its connection attempts.
pub struct Reachability {
    pub(super) connector: Rc<ServerConnector>,
    lost_link_killer: LostLinkKiller,
    /// Set while the server is down: the reason, and the server's count of successful connects when the outage began.
    current_outage: RefCell<Option<(Rc<str>, u64)>>,
    is_reconnecting: Cell<bool>,
    /// The server required authentication from the last connection that had no credentials.
    auth_required: Cell<bool>,
    recovery_signal: Notify,
    connect_ended: Notify,
    on_recovered: Box<dyn Fn()>,
}

impl Reachability {
    pub(super) fn new(connector: Rc<ServerConnector>, on_recovered: Box<dyn Fn()>) -> Rc<Reachability> {
        let (lost_link_killer, current_outage, is_reconnecting, auth_required, recovery_signal) = Default::default();
        let this = Rc::new(Self {
            connector,
            lost_link_killer,
            current_outage,
            is_reconnecting,
            auth_required,
            recovery_signal,
            connect_ended: Notify::new(),
            on_recovered,
        });
        let weak = Rc::downgrade(&this);
        let queue = this.lost_link_killer.queue.clone();
        spawn_restart_on_panic("killing lost links", async move || connect_to_kill_lost_links(&weak, &queue).await);
        this
    }

    /// Connects with the full handshake, and records the result. The future is boxed, because it is large and rarely needed.
    pub fn connect<'a>(self: &'a Rc<Self>, key: &'a LinkKey) -> LocalBoxFuture<'a, ConnectResult> {
        Box::pin(self.connect_with_timeout(HandshakeMode::Full, key, self.connector.silence_timeout()))
    }

    /// Like [`Self::connect`]. A client is refused as by a full server if its link would use the reserve of connections.
    pub(crate) fn connect_for<'a>(
        self: &'a Rc<Self>,
        holder: LinkHolder,
        mode: HandshakeMode<'a>,
        key: &'a LinkKey,
    ) -> LocalBoxFuture<'a, ConnectResult> {
        Box::pin(async move {
            let outcome = match holder {
                LinkHolder::Node => {
                    return self.connect_with_timeout(mode, key, self.connector.silence_timeout()).await;
                }
                LinkHolder::Client => Box::pin(self.connect_for_client(mode, key)).await,
            };
            static LOG_LIMITER: LogRateLimiter = LogRateLimiter::new();
            if let Err(ConnectError::Refused(line)) = &outcome
                && is_max_clients_error(line)
                && let Some(times) = LOG_LIMITER.record_occurrence()
            {
                let upstream = &self.connector.endpoint.address;
                let why = String::from_utf8_lossy(line);
                tracing::warn!(%upstream, times, "a client gets no dedicated link: {}", why.trim_start_matches('-'));
            }
            outcome
        })
    }

    async fn connect_for_client(self: &Rc<Self>, mode: HandshakeMode<'_>, key: &LinkKey) -> ConnectResult {
        let refuse = |limit: LimitReached| ConnectError::Refused(format!("-{limit}").as_bytes().into());
        let _opening = self.connector.server_health.capacity.begin_opening().await.map_err(refuse)?;
        // The link ahead of this one may have found the server to be down.
        self.require_available().map_err(|why| ConnectError::Unreachable(why.0))?;
        let connected = self.connect_with_timeout(mode, key, self.connector.silence_timeout()).await?;
        connected.node_link_holder.iter().for_each(|holder| holder.set(LinkHolder::Client));
        connected.reached_limit.map_or(Ok(connected), |limit| Err(refuse(limit)))
    }

    /// Connects, sends `CLIENT KILL` for any lost links, and records whether the server was reachable.
    pub async fn connect_with_timeout(
        self: &Rc<Self>,
        mode: HandshakeMode<'_>,
        key: &LinkKey,
        limit: Duration,
    ) -> ConnectResult {
        let mut outcome = self.connector.connect(mode, key, limit).await;
        self.connector.record_login_result(key, outcome.as_ref().err());
        self.connector.context.expired_credentials.record(key, outcome.as_ref().err());
        if let Ok(connected) = &mut outcome {
            if matches!(key.identity, Identity::Anonymous | Identity::Unauthenticated) {
                self.auth_required.set(connected.needs_auth);
            }
            connected.kill_handle =
                self.lost_link_killer.queue.new_handle(connected.client_id, connected.run_id.clone());
            if key.identity == Identity::Unauthenticated && !connected.needs_auth {
                // The server needs no password now. Discard the link, because it would keep full access if a password were set later.
                outcome = Err(ConnectError::Refused(NOAUTH_ERROR.into()));
            } else if let Err(why) = self.kill_lost_links(key, connected).await {
                outcome = Err(why);
            } else if connected.is_server_loading {
                outcome = Err(ConnectError::Unreachable(LOADING_MESSAGE.into()));
            } else if self.is_awaiting_replicas(connected).await {
                outcome = Err(ConnectError::Unreachable(LACKS_REPLICAS_MESSAGE.into()));
            }
        }
        self.record_connect_result(outcome.as_ref().err());
        outcome
    }

    /// Whether the outage goes on, because the master that `connected` has reached does not take writes yet.
    async fn is_awaiting_replicas(&self, connected: &ConnectedLink) -> bool {
        let connector = &self.connector;
        let identity = &connected.identity;
        let check = &connector.server_health.write_check;
        let hold = connector.settings.recovery_wait;
        if identity.epoch_name.is_empty()
            || !check.lock().on_connect(&identity.epoch_name, identity.was_promoted(), hold, Instant::now())
        {
            return false;
        }
        // `INFO` does not say how many replicas are needed.
        let refuses_writes = async {
            let key = connector.service_link_key();
            let limit = connector.silence_timeout();
            let mut link = connector.connect(HandshakeMode::Minimal, &key, limit).await.ok()?;
            let reply = tokio::time::timeout(limit, link.request_one(&command_bytes(EMPTY_WRITE))).await;
            Some(reply.ok()?.ok()?.starts_with(b"-NOREPLICAS"))
        };
        let lacks_replicas = match connected.good_replicas {
            None => false,
            Some(count) => count == 0 || Box::pin(refuses_writes).await == Some(true),
        };
        if !lacks_replicas {
            check.lock().on_writable();
        }
        lacks_replicas
    }

    /// Kills lost links. Must run before the new connection sends any request, and before the upstream is marked as available.
    async fn kill_lost_links(&self, key: &LinkKey, connected: &mut ConnectedLink) -> ConnectResult<()> {
        if connected.needs_auth || !self.lost_link_killer.queue.prune_and_check_pending() {
            return Ok(());
        }
        let is_service =
            key.identity == Identity::Service || key.identity == self.connector.service_link_key().identity;
        let has_service = self.connector.has_credentials() || !self.auth_required.get();
        let service = (has_service && !is_service).then_some(&*self.connector);
        let limit = self.connector.silence_timeout();
        let outcome = tokio::time::timeout(limit, Box::pin(self.lost_link_killer.kill_all(connected, service))).await;
        outcome.map_err(|_| ConnectError::Unreachable(format!("no answer to CLIENT KILL within {limit:?}").into()))?
    }

    /// Resolves when the lost links have been killed, or the server is unavailable.
    pub(super) async fn wait_for_kills(self: &Rc<Self>) {
        while self.lost_link_killer.queue.has_lost_links() && self.unavailable_reason().is_none() {
            self.connect_ended.notified().await;
        }
    }

    /// Tests on a new connection whether the server requires authentication.
    pub(super) async fn check_auth_required(self: &Rc<Self>) -> ConnectResult<bool> {
        let key = LinkKey { identity: Identity::Unauthenticated, ..self.connector.service_link_key() };
        let outcome = self.connector.connect(HandshakeMode::AuthCheck, &key, self.connector.silence_timeout()).await;
        self.record_connect_result(outcome.as_ref().err());
        outcome.map(|connected| connected.needs_auth).inspect(|is_required| self.auth_required.set(*is_required))
    }

    #[inline]
    pub fn auth_required(&self) -> bool {
        self.auth_required.get()
    }

    /// Records how a connection attempt ended. A rejection also proves that the upstream is reachable.
    pub(super) fn record_connect_result(self: &Rc<Self>, error: Option<&ConnectError>) {
        self.connect_ended.notify_waiters();
        match error {
            None | Some(ConnectError::Refused(_)) => {
                self.connector.server_health.record_connect();
                self.mark_up();
            }
            // A failover aborts connection attempts to the old master, so this error says nothing about that server's health.
            Some(_) if self.connector.is_former() => {}
            Some(ConnectError::Unreachable(why)) => {
                if !self.connector.is_address_unknown() {
                    self.connector.server_health.record_failure(why);
                    self.connector.server_health.write_check.lock().on_outage();
                }
                self.mark_down(why);
            }
        }
    }

    /// Why the upstream is unavailable, or `None` if it is available. Also applies outages and recoveries that other workers detected.
    pub(crate) fn unavailable_reason(self: &Rc<Self>) -> Option<Rc<str>> {
        if self.connector.is_former() {
            return Some(MASTER_CHANGED_MESSAGE.into());
        }
        let down = self.current_outage.borrow().clone();
        match down {
            Some((_, connects)) if self.connector.server_health.connect_count() != connects => {
                self.mark_up();
                None
            }
            None if self.connector.server_health.breaker_state() == BreakerState::Open
                && !self.connector.is_address_unknown() =>
            {
                // Failures on other workers have opened the circuit breaker.
                let why = self.connector.server_health.last_failure().as_ref().into();
                self.mark_down(&why);
                Some(why)
            }
            down => down.map(|(why, _)| why),
        }
    }

    fn mark_up(&self) {
        if self.current_outage.take().is_some() {
            if self.connector.server_health.try_log_recovery() {
                tracing::info!(upstream = %self.connector.endpoint.address, "the upstream is back");
            }
            self.recovery_signal.notify_waiters();
            (self.on_recovered)();
        }
    }

    fn mark_down(self: &Rc<Self>, why: &Rc<str>) {
        (self.connector.context.on_possible_failover)(());
        let was_up =
            self.current_outage.replace(Some((why.clone(), self.connector.server_health.connect_count()))).is_none();
        if was_up
            && !self.connector.is_address_unknown()
            && let Some(times) = self.connector.server_health.try_log_outage()
        {
            tracing::warn!(upstream = %self.connector.endpoint.address, why = %why, times, "the upstream is down");
        }
        self.reconnect_if_down();
    }

    /// Reconnects with backoff until this worker or another one reaches the upstream.
    async fn reconnect_loop(self: &Rc<Self>) {
        let down_since = Instant::now();
        let ServerConnector { server_health, settings, .. } = &*self.connector;
        let first_pause_max = self.max_reconnect_backoff(Duration::ZERO);
        let mut pause = server_health.breaker.lock().initial_backoff(settings.backoff_base, first_pause_max);
        loop {
            let reached = server_health.connect_succeeded.notified();
            if self.connector.is_former() || self.unavailable_reason().is_none() {
                break;
            }
            // Wait a random 50 to 100 % of the backoff, so that Lockgate nodes do not all reconnect at once.
            tokio::select! {
                biased;
                () = reached => continue,
                () = tokio::time::sleep(pause.mul_f64(0.5 + fastrand::f64() / 2.0)) => {}
            }
            #[cfg(feature = "testing")]
            lockgate_telemetry::panic_guard::failpoint::hit("reconnecting to the upstream");
            if server_health.breaker.lock().try_start_probe(Instant::now(), pause) {
                let _ = self.connect(&self.connector.service_link_key()).await;
            }
            pause = (pause * 2).min(self.max_reconnect_backoff(down_since.elapsed()));
        }
        self.is_reconnecting.set(false);
    }

    /// The longest reconnect backoff for an upstream that has been unavailable for `down_for`.
    fn max_reconnect_backoff(&self, down_for: Duration) -> Duration {
        let LinkSettings { recovery_wait: hold, backoff_base, backoff_max, .. } = self.connector.settings;
        let longest = backoff_max.min(RECONNECT_INTERVAL_MAX);
        if down_for <= hold { longest.min((hold / RECONNECTS_PER_HOLD_TIMEOUT).max(backoff_base)) } else { longest }
    }

    pub(super) fn require_available(self: &Rc<Self>) -> Result<(), UpstreamUnavailable> {
        self.unavailable_reason().map_or(Ok(()), |why| Err(UpstreamUnavailable(why)))
    }

    pub(super) fn reconnect_if_down(self: &Rc<Self>) {
        if self.current_outage.borrow().is_some() && !self.is_reconnecting.replace(true) {
            let this = self.clone();
            spawn_restart_on_panic("reconnecting to the upstream", async move || this.reconnect_loop().await);
        }
    }

    /// A timer for how long a request may wait for an unavailable upstream (the `links.hold` setting).
    pub fn recovery_wait_timer(&self) -> Sleep {
        tokio::time::sleep(self.connector.settings.recovery_wait)
    }

    /// Returns `true` once the server has recovered or the master has changed, or `false` if the timer `hold` expires first. It always
    /// yields before it returns `true`, so a retry loop around it cannot block the worker.
    pub async fn wait_for_recovery(self: &Rc<Self>, hold: impl Future<Output = ()>) -> bool {
        let recovered = self.recovery_signal.notified();
        let must_poll = self.connector.is_former() || self.unavailable_reason().is_none();
        tokio::select! {
            biased;
            () = hold => false,
            () = tokio::time::sleep(HELD_COMMAND_RETRY_PAUSE), if must_poll => true,
            () = recovered, if !must_poll => true,
            () = self.connector.demoted(), if !must_poll => true,
        }
    }

    /// Retries `attempt` for up to `links.hold` while it fails with an error that matches `is_unavailable`. Stops after a failover.
    pub(crate) async fn retry_while_unavailable<T, E, F: Future<Output = Result<T, E>>>(
        self: &Rc<Self>,
        is_unavailable: fn(&E) -> bool,
        attempt: impl Fn() -> F,
    ) -> Result<T, E> {
        let mut hold = pin!(self.recovery_wait_timer());
        loop {
            let outcome = attempt().await;
            let can_retry = outcome.as_ref().is_err_and(is_unavailable) && !self.connector.is_former();
            if !can_retry || !Box::pin(self.wait_for_recovery(hold.as_mut())).await {
                return outcome;
            }
        }
    }
}

/// Opens a connection whenever a lost link is queued, so that `CLIENT KILL` is sent even if nothing else connects.
async fn connect_to_kill_lost_links(reachability: &Weak<Reachability>, queue: &ClientKillQueue) {
    loop {
        queue.link_added.notified().await;
        let mut pause = Duration::ZERO;
        loop {
            tokio::time::sleep(pause).await;
            let Some(this) = reachability.upgrade() else { return };
            // Stop if Lockgate has no valid credentials. An authenticated client's next link then has to send `CLIENT KILL`.
            if !queue.prune_and_check_pending()
                || this.connect(&this.connector.service_link_key()).await.is_ok_and(|link| link.needs_auth)
            {
                break;
            }
            // Retry a former master less often: it may never return, and no request waits for it.
            let max_pause =
                if this.connector.is_former() { OLD_MASTER_RECONNECT_INTERVAL_MAX } else { RECONNECT_INTERVAL_MAX };
            pause = (pause * 2).max(this.connector.settings.backoff_base).min(max_pause);
        }
    }
}
