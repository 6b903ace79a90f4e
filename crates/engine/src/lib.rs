//! The lock service: executes the decisions of the wait queues, and connects them to the clock, the scripts and the clients. One instance
//! serves all workers.
//!
//! A held lock without waiters costs only one statistics record. A call is a future that its session awaits. Dropping it is safe at any
//! moment and means that the client disconnected. The task that feeds an event to a queue executes the effects on its own links. A call on
//! another worker is notified through its slot.

mod acquire;
mod acquire_all;
mod audit;
mod batch;
mod compatibility;
mod configure;
mod counters;
mod deadlock;
mod deliveries;
mod detached;
mod event_log;
mod event_webhook;
mod fallback;
mod hand_over;
mod health;
mod holds;
mod info;
mod info_section;
mod inherited_positions;
mod keepalive;
mod leadership;
mod list;
mod lost_nodes;
mod nodes;
mod pattern;
mod plain;
mod presence;
mod queue;
mod queues;
mod quorum;
mod release;
mod replicas;
mod reply;
mod rpc;
mod rules;
mod set_nx;
mod settings;
mod shadow;
mod shards;
pub mod signing;
mod slow_log;
mod stats;
mod stop_waiting;
mod transfer;
mod user_limits;
mod watch;
mod watched_keys;
mod webhook_client;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;

pub use batch::{Batch, BatchCallOutcome, BatchReplies, BatchSpan, MaybeReady};
pub use counters::Buckets;
pub use deadlock::PipelinedReleases;
use keepalive::KeepaliveRegistry;
pub use keepalive::{Keepalives, LostLock};
pub use queues::Queues;
pub use reply::LockReply;
pub use rules::{LockKeys, Rule, RuleCounts, RuleEffect, Rules};
pub use set_nx::{SetNx, SetNxAnswer, SetNxTerms};
pub use settings::{DeadlockMode, LiveSetting, LockLimits, LockSettings, Masters};
pub use shadow::{ShadowAttempt, ShadowCounts};
#[cfg(feature = "testing")]
pub use shards::failpoint;
pub use stats::{Metrics, RequestTracker};
pub use stop_waiting::StopWaiting;
pub use user_limits::{ConnectionPermit, Limits, UserLimits};
pub use watch::Observed;

use compatibility::Compatibility;
use configure::ConfigHandler;
use deadlock::Deadlocks;
use detached::{BackgroundTasks, Detached};
use fallback::Fallback;
use holds::Holds;
use inherited_positions::InheritedPositions;
use lockgate_acl::Authorizer;
use lockgate_config::Mode;
use lockgate_core::domain::{CallId, Db, Fence, LockKey, MonotonicTime, OwnerId};
use lockgate_core::locks::victim::VictimPolicy;
use lockgate_core::locks::{Event, GrantStep, ObservedLock};
use lockgate_health::{Health, ProbedMasters};
use lockgate_resp::commands::lock_args::{LockArgLimits, LockCommand};
use lockgate_resp::protocol::unavailable::{self, AUDIT_UNAVAILABLE};
use lockgate_store::value::LockValue;
use lockgate_store::{HeldLock, HoldOutcome, ScriptContext, Store, StoreError, companion};
use lockgate_telemetry::events::{EventClient, EventHub};
use lockgate_upstream::call::{CallError, Caller};
use nodes::{LocalNode, Nodes};
use replicas::UnreportedFences;
use shadow::Shadow;
use shards::Shards;
use stats::Stats;
use watched_keys::WatchedKeys;

/// The client's identity and upstream links for one command. Cheap to create.
#[derive(Clone)]
pub struct RequestContext<C> {
    /// The session's logical database.
    pub db: Db,
    /// Lockgate's client ID.
    pub session: u64,
    /// The upstream user name, for per-user rules and limits.
    pub user: Arc<[u8]>,
    /// The link with the client's identity and database, so the upstream's ACL applies.
    pub caller: C,
    /// The link with Lockgate's own identity, in the same database.
    pub service: C,
    /// The locks renewed for this connection.
    pub keepalives: Keepalives,
    /// Decides which locks the client may list.
    pub authorizer: Authorizer,
}

impl<C> RequestContext<C> {
    /// The client's identity for events and the audit log.
    pub fn client_identity(&self) -> EventClient {
        EventClient { session: self.session, user: self.user.clone() }
    }
}

/// The lock engine of one process. `Send + Sync`; its futures run in the `LocalSet` of a worker.
pub struct LockService {
    settings: LockSettings,
    store: Store,
    shards: Shards,
    stats: Stats,
    events: Arc<EventHub>,
    holds: Holds,
    keepalives: KeepaliveRegistry,
    deadlocks: Deadlocks,
    background_tasks: Arc<BackgroundTasks>,
    unreported_fences: UnreportedFences,
    /// The fence offset (lead over the upstream's clock, in µs) that the other nodes are known to have received.
    announced_fence_offset_us: AtomicU64,
    fallback: Fallback,
    compatibility: Compatibility,
    last_call_id: AtomicU64,
    /// Calls refused for lack of permissions.
    denied_count: AtomicU64,
    started_at: Instant,
    watched_keys: WatchedKeys,
    health: Health,
    probed_masters: ProbedMasters,
    nodes: Nodes,
    config_handler: ConfigHandler,
    inherited_positions: InheritedPositions,
    shadow: Shadow,
    /// The start time as Unix time in µs.
    started_at_unix_us: u64,
}

/// The error reply for a key with the reserved prefix.
pub const RESERVED_KEY_ERROR: &str = "ERR keys that begin with 'lockgate:' are reserved and cannot be locks";

/// Renewed locks may use this multiple of the memory limit for waiting calls.
const RENEWAL_MEMORY_FACTOR: u64 = 16;

fn renewed_bytes_max(waiting_bytes: u64) -> u64 {
    waiting_bytes.saturating_mul(RENEWAL_MEMORY_FACTOR)
}

/// EXTEND compares before it writes, so it can be retried after a lost reply. Each attempt can take the full reply timeout.
const EXTEND_ATTEMPTS_MAX: u32 = 2;

impl LockService {
    pub fn new(settings: LockSettings) -> Arc<Self> {
        let now_us = settings.clock.unix_us();
        // A control character in the node name could end its field in a lock value.
        let node: String = settings.node.chars().filter(|character| !character.is_control()).collect();
        let store = Store::new(node.as_str().into(), settings.clock.clone(), settings.queue_ttl_ms())
            .with_layout(settings.layout);
        store.set_restart_guard_ms(settings.restart_guard_ms());
        let shards = Shards::new(settings.queue_rules(), settings.waiting_bytes);
        shards.set_waiting_allowed(settings.lock_keys.read(Rules::allows_waiting), MonotonicTime::default());
        Arc::new(LockService {
            store,
            shards,
            stats: Stats::default(),
            events: EventHub::new(node.as_str().into(), settings.events_buffer),
            holds: Holds::default(),
            keepalives: KeepaliveRegistry::new(renewed_bytes_max(settings.waiting_bytes)),
            deadlocks: Deadlocks::new(settings.deadlock_mode, settings.victim),
            background_tasks: Arc::default(),
            unreported_fences: UnreportedFences::default(),
            announced_fence_offset_us: AtomicU64::new(0),
            fallback: Fallback::new(settings.fallback),
            compatibility: Compatibility::new(),
            last_call_id: AtomicU64::new(now_us),
            denied_count: AtomicU64::new(0),
            started_at: Instant::now(),
            watched_keys: WatchedKeys::new(),
            health: Health::new(settings.health.clone()),
            probed_masters: ProbedMasters::default(),
            config_handler: ConfigHandler::default(),
            inherited_positions: InheritedPositions::default(),
            shadow: Shadow::default(),
            nodes: Nodes::new(
                LocalNode {
                    id: node.as_str().into(),
                    run_id: now_us,
                    started_at_ms: now_us / 1000,
                    address: settings.address.as_str().into(),
                    heartbeat_ms: settings.heartbeat_ms.max(1),
                    timeout_ms: settings.node_timeout_ms.max(1),
                },
                settings.signing_key.clone(),
            ),
            started_at_unix_us: now_us,
            settings,
        })
    }

    /// Runs one `LOCK.*` command. Must be awaited inside a `LocalSet`. Cancel-safe: dropping the future means that the client disconnected
    /// or was unblocked.
    pub async fn run<C: Caller>(self: &Arc<Self>, ctx: &RequestContext<C>, command: LockCommand) -> LockReply {
        self.run_if_connected(ctx, command, || true).await
    }

    /// Like [`Self::run`], but checks `is_connected` just before returning a grant. If the client has disconnected, the reply is nil and
    /// the grant is undone by its full value. Owner and fence would not do, because the owner's call on a new connection may share them.
    pub async fn run_if_connected<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        command: LockCommand,
        is_connected: impl Fn() -> bool,
    ) -> LockReply {
        if let Some(line) = self.validate_command(&command) {
            return LockReply::Error(line);
        }
        let reply = match self.check_priority_limit(&ctx.user, &command) {
            Some(line) => LockReply::Error(line),
            None => self.serve_if_compatible(ctx, &command, is_connected).await,
        };
        self.record_reply(ctx, command, &reply);
        reply
    }

    /// Returns an error reply if no user may run `command` at the moment.
    fn validate_command(&self, command: &LockCommand) -> Option<String> {
        if command.keys().iter().any(|key| companion::is_reserved(key)) {
            return Some(RESERVED_KEY_ERROR.into());
        }
        let limits = LockArgLimits { owner: self.settings.owner_max.get(), meta: self.settings.meta_max.get() };
        if let Some(line) = command.length_error(&limits) {
            return Some(line);
        }
        self.nodes.mark_in_use();
        if command.changes_hold() && self.is_audit_blocked() {
            return Some(AUDIT_UNAVAILABLE.into());
        }
        None
    }

    /// Returns an error reply if the call's priority exceeds its user's limit.
    fn check_priority_limit(&self, user: &[u8], command: &LockCommand) -> Option<String> {
        let max = self.settings.users.limits(user).level_max?;
        (command.level()? > max).then(|| {
            let user = user.escape_ascii();
            format!("LIMIT the highest priority of user '{user}' is {} (acl.limits.{user}.max_priority)", max.name())
        })
    }

    /// Whether the audit log is full or broken, and configured to block lock changes.
    fn is_audit_blocked(&self) -> bool {
        self.events.audit().is_some_and(|audit| audit.should_refuse())
    }

    async fn serve_if_compatible<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        command: &LockCommand,
        is_connected: impl Fn() -> bool,
    ) -> LockReply {
        if !command.needs_background_link() {
            return self.serve(ctx, command, is_connected).await;
        }
        if let Some(incompatibility) = self.compatibility.incompatibility() {
            return LockReply::Error(unavailable::error_line(incompatibility));
        }
        if !command.may_wait() {
            return self.serve(ctx, command, is_connected).await;
        }
        tokio::select! {
            biased;
            reply = self.serve(ctx, command, is_connected) => reply,
            // Drops the call, as if its client had disconnected.
            incompatibility = self.compatibility.wait_until_incompatible() => LockReply::Error(unavailable::error_line(incompatibility)),
        }
    }

    async fn serve<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        command: &LockCommand,
        is_connected: impl Fn() -> bool,
    ) -> LockReply {
        match command {
            LockCommand::Acquire(args) => {
                self.acquire(ctx, LockKey::from_shared_name(ctx.db, args.key.clone()), args, is_connected).await
            }
            // Boxed, so that these futures do not enlarge that of a waiting acquire.
            command => Box::pin(self.serve_other(ctx, command.clone(), is_connected)).await,
        }
    }

    async fn serve_other<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        command: LockCommand,
        is_connected: impl Fn() -> bool,
    ) -> LockReply {
        let at = |name| LockKey::from_shared_name(ctx.db, name);
        match command {
            LockCommand::Acquire(_) => unreachable!("`serve` runs acquires"),
            LockCommand::Release { key, owner, fence } => self.release(ctx, at(key), owner, fence).await,
            LockCommand::Extend { key, owner, ttl_ms, fence } => self.extend(ctx, at(key), owner, ttl_ms, fence).await,
            // Boxed, to keep the future small for the frequent commands above.
            LockCommand::Transfer(args) => Box::pin(self.transfer(ctx, at(args.key.clone()), args)).await,
            LockCommand::Info { key } => Box::pin(self.info(ctx, at(key))).await,
            LockCommand::Position { key, owner } => Box::pin(self.position(ctx, at(key), owner)).await,
            LockCommand::Cancel { key, owner } => Box::pin(self.cancel(ctx, at(key), owner)).await,
            LockCommand::Promote { key, owner, level } => Box::pin(self.promote(ctx, at(key), owner, level)).await,
            LockCommand::Queue { key, count } => Box::pin(self.queue(ctx, at(key), count)).await,
            LockCommand::List(args) => Box::pin(self.list(ctx, args)).await,
            LockCommand::Force { key } => Box::pin(self.force(ctx, at(key))).await,
            LockCommand::AcquireAll(args) => {
                let keys = args.keys.iter().cloned().map(at).collect();
                Box::pin(self.acquire_all(ctx, keys, args, is_connected)).await
            }
            LockCommand::ReleaseAll { keys, owner } => {
                Box::pin(self.release_all(ctx, keys.into_iter().map(at).collect(), owner)).await
            }
            LockCommand::SlowLog(args) => self.slow_log(args),
            LockCommand::Stats => self.stats(),
            LockCommand::Nodes => self.nodes(),
            LockCommand::Health => Box::pin(self.health_reply()).await,
            LockCommand::Cleanup => Box::pin(self.cleanup(ctx)).await,
            LockCommand::Graph => Box::pin(self.graph()).await,
            LockCommand::Deadlocks { count } => Box::pin(self.deadlocks(count)).await,
        }
    }

    /// Applies `limits` to new calls. Existing queues also get the new `max_queue`.
    pub fn set_limits(&self, limits: &LockLimits) {
        self.settings.default_ttl_ms.set(limits.default_ttl_ms);
        self.settings.max_ttl_ms.set(limits.max_ttl_ms);
        self.store.set_restart_guard_ms(self.settings.restart_guard_ms());
        self.settings.max_wait_ms.set(limits.max_wait_ms);
        self.settings.owner_max.set(limits.owner_max);
        self.settings.meta_max.set(limits.meta_max);
        // Upstream queues must outlive the longest wait that may have started.
        self.store.raise_queue_ttl(self.settings.queue_ttl_ms());
        let waiting_max = usize::try_from(limits.max_queue).unwrap_or(usize::MAX);
        self.keepalives.set_bytes_max(renewed_bytes_max(limits.waiting_bytes));
        self.shards.set_rules(waiting_max, limits.waiting_bytes, limits.promote_after_ms.saturating_mul(1000));
    }

    /// Applies new rules and mode to new calls. If waiting is disabled, current waiters get nil. Held locks are still renewed and released.
    pub fn set_rules(&self, rules: Rules) {
        let (before, now, may_wait) = (self.mode(), rules.general_mode(), rules.allows_waiting());
        self.settings.lock_keys.replace(rules);
        let waiting = self.shards.waiting();
        self.shards.set_waiting_allowed(may_wait, self.now());
        if before != now {
            let (before, mode) = (before.name(), now.name());
            tracing::warn!(mode, before, waiting, "the mode has changed");
        }
    }

    /// Sets whether a `SET NX` that cannot be queued is forwarded as the plain command.
    pub fn set_fallback_allowed(&self, is_allowed: bool) {
        self.fallback.set_allowed(is_allowed);
    }

    pub fn set_deadlock_policy(&self, mode: DeadlockMode, victim: VictimPolicy) {
        self.deadlocks.configure(mode, victim);
        if !self.deadlocks.counts_locks() {
            self.holds.by_owner.clear();
        }
    }

    /// The global mode: on, shadow or off.
    pub fn mode(&self) -> Mode {
        self.settings.lock_keys.general_mode()
    }

    pub fn events(&self) -> &Arc<EventHub> {
        &self.events
    }

    /// Whether a peer with this ID is alive.
    pub fn knows_node(&self, name: &str) -> bool {
        self.nodes.names().contains(name)
    }

    /// The client address that this node announces to its peers.
    pub fn address(&self) -> &str {
        &self.settings.address
    }

    pub fn node_timeout_ms(&self) -> u64 {
        self.settings.node_timeout_ms
    }

    /// The IDs and client addresses of the live peers.
    pub fn other_nodes(&self) -> Vec<(String, String)> {
        self.nodes.peers().into_iter().map(|(id, peer)| (id.to_string(), peer.address.to_string())).collect()
    }

    /// This node's ID.
    pub fn node(&self) -> &str {
        self.store.node()
    }

    /// The `[[lock_keys]]` rules.
    pub fn lock_keys(&self) -> &LockKeys {
        &self.settings.lock_keys
    }

    pub fn user_limits(&self) -> &UserLimits {
        &self.settings.users
    }

    /// Whether a rule matches the key's name.
    pub fn is_lock_key(&self, key: &LockKey) -> bool {
        self.settings.lock_keys.matches(&key.name)
    }

    /// The lock's value, read with the client's identity. `None` if the lock is free or the read fails.
    pub async fn read_lock_value<C: Caller>(&self, ctx: &RequestContext<C>, key: &LockKey) -> Option<Arc<[u8]>> {
        self.store.read_holder(&ctx.caller, key, true).await.ok()?.map(|held| held.value)
    }

    /// Reports that the key may have changed. If it has waiters, it is read immediately.
    pub fn recheck_key(&self, key: &LockKey) {
        self.shards.feed_deferred(key, Event::KeyChanged, self.now());
    }

    /// Handles a new connection to the master, whose clock showed `time_us` (Unix time in µs). The server may have restarted, so fences
    /// continue above that time and above all that this node has seen.
    pub fn on_master_reconnected(&self, time_us: Option<u64>) {
        if let Some(time_us) = time_us {
            self.store.observe_upstream_time(time_us);
        }
        self.store.observe_master(self.store.upstream_now_us(), false);
    }

    /// Refuses new waits, and answers every waiting call with `-UNAVAILABLE shutting down`.
    pub fn shut_down(&self) {
        self.shards.close(self.now());
    }

    /// Resolves when all background work has finished, such as releasing ephemeral locks and undoing undelivered grants. The workers'
    /// `LocalSet`s must keep running meanwhile.
    pub async fn wait_until_idle(&self) {
        loop {
            self.background_tasks.all_done().await;
            if !self.shards.has_urgent_work() {
                return;
            }
            // The queue's timer has been woken and will send the pending work.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// The number of keys with waiters, a reserved position or a script in flight.
    pub fn queue_count(&self) -> usize {
        self.shards.len()
    }

    /// Describes the resources still held for calls and connections. Must be empty once they have all ended.
    #[cfg(feature = "testing")]
    pub fn leaked_resources(&self) -> Vec<String> {
        let counts = [
            ("lines", self.shards.len()),
            ("waiters", usize::try_from(self.shards.waiting()).unwrap_or(usize::MAX)),
            ("waits in the graph", self.deadlocks.wait_count()),
            ("renewed locks", self.keepalives.count()),
            ("errands", self.background_tasks.count()),
            ("bytes of waiting calls", usize::try_from(self.shards.bytes()).unwrap_or(usize::MAX)),
        ];
        counts.iter().filter(|(_, count)| *count > 0).map(|(name, count)| format!("{count} {name}")).collect()
    }

    async fn extend<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        key: LockKey,
        owner: OwnerId,
        ttl_ms: u64,
        fence: Option<Fence>,
    ) -> LockReply {
        let mut lease_ms = self.settings.lease_ms_for_key(&key, &ctx.user, Some(ttl_ms));
        let mut fence = fence;
        if self.settings.hold_max_ms(&key, &ctx.user).is_some()
            && let Ok(Some(held)) = self.read_lock(ctx, &key).await
            && holder(&held.value) == owner.as_bytes()
        {
            let left_ms = self.remaining_hold_ms(&key, &ctx.user, &held.value).unwrap_or(u64::MAX);
            if left_ms == 0 {
                return LockReply::Integer(0);
            }
            // Pin the fence, because the remaining time was computed for this hold only.
            (lease_ms, fence) =
                (lease_ms.min(left_ms), fence.or(LockValue::parse(&held.value).map(|fields| fields.fence)));
        }
        let (coordinator, caller, service) = (self.clone(), ctx.caller.clone(), ctx.service.clone());
        let work = async move {
            let is_rule_key = coordinator.settings.lock_keys.matches(&key.name);
            let mut attempts = 0;
            let extended = loop {
                let owner = owner.as_bytes();
                attempts += 1;
                match coordinator.set_lease(&caller, &key, owner, fence, lease_ms, is_rule_key).await {
                    Err(StoreError::Call(CallError::Lost(_))) if attempts < EXTEND_ATTEMPTS_MAX => {}
                    extended => break extended,
                }
            };
            match extended {
                Ok(HoldOutcome::Applied) => {
                    coordinator.holds.by_key.record_extension(&key, lease_ms, coordinator.now());
                    if coordinator.events.has_consumers() {
                        coordinator.holds.by_expiry.on_extended(&key, coordinator.now().plus_ms(lease_ms));
                    }
                    // The renewal timer was scheduled for the previous lease.
                    coordinator.keepalives.request_recheck(&key, owner.as_bytes());
                    coordinator.apply_event(&key, Event::Extended { lease_ms }, &service);
                }
                Ok(HoldOutcome::NotHeld) => coordinator.recheck_key(&key),
                _ => {}
            }
            extended
        };
        match Detached::new(&self.background_tasks, work).await {
            Ok(HoldOutcome::Applied) => LockReply::Integer(1),
            Ok(HoldOutcome::HeldByAnother | HoldOutcome::NotHeld) => LockReply::Integer(0),
            Err(error) => LockReply::Error(error.into_error_reply()),
        }
    }

    /// Reads the lock with the client's identity. A free key with waiters is handed over immediately.
    async fn read_lock<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
    ) -> Result<Option<HeldLock>, StoreError> {
        let is_rule_key = self.settings.lock_keys.matches(&key.name);
        let held = self.store.read_holder(&ctx.caller, key, is_rule_key).await?;
        if held.is_none() {
            self.recheck_key(key);
        }
        Ok(held)
    }

    /// Like `read_lock`, but fails unless the upstream's ACL lets the client modify the key's queue.
    async fn read_lock_for_update<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
    ) -> Result<Option<HeldLock>, StoreError> {
        let is_rule_key = self.settings.lock_keys.matches(&key.name);
        let held = self.store.read_holder_for_update(&ctx.caller, key, is_rule_key).await?;
        if held.is_none() {
            self.recheck_key(key);
        }
        Ok(held)
    }

    /// The time in ms until the hold with this `value` reaches `max_hold`. `None` if there is no limit or its start is unknown.
    fn remaining_hold_ms(&self, key: &LockKey, user: &[u8], value: &[u8]) -> Option<u64> {
        let max_hold_ms = self.settings.hold_max_ms(key, user)?;
        let now = self.now();
        // A `SET NX` value has no timestamp, so only the granting node knows its start.
        let since_ms = match LockValue::parse(value) {
            Some(fields) => fields.acquired_at_ms,
            None => self.unix_us_at(self.holds.by_key.since(key, now)?) / 1000,
        };
        Some(since_ms.saturating_add(max_hold_ms).saturating_sub(self.unix_us_at(now) / 1000).min(max_hold_ms))
    }

    /// Makes the watch link check whether the master has changed.
    pub fn request_master_check(&self) {
        self.store.recheck_master.notify_one();
    }

    fn next_call_id(&self) -> CallId {
        CallId(self.last_call_id.fetch_add(1, Ordering::Relaxed) + 1)
    }

    /// Unix time in ms, from the injected clock.
    pub fn unix_ms(&self) -> u64 {
        self.unix_us() / 1000
    }

    fn unix_us(&self) -> u64 {
        self.settings.clock.unix_us()
    }

    /// Converts `at` to Unix time in µs. Monotonic even if the system clock changes.
    fn unix_us_at(&self, at: MonotonicTime) -> u64 {
        self.started_at_unix_us.saturating_add(at.0)
    }

    fn script_times(&self, grant_step: &GrantStep) -> ScriptContext {
        ScriptContext {
            sent_us: self.unix_us_at(grant_step.sent_at),
            known_until_us: self.unix_us_at(grant_step.attempts_known_until),
            stale_call: grant_step.stale_call,
            active_fence: None,
        }
    }

    fn now(&self) -> MonotonicTime {
        MonotonicTime(u64::try_from(self.started_at.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    async fn sleep_until(&self, at: MonotonicTime) {
        tokio::time::sleep_until(self.started_at + Duration::from_micros(at.0)).await;
    }

    async fn sleep_until_some(&self, at: Option<MonotonicTime>) {
        if let Some(at) = at {
            self.sleep_until(at).await;
        }
    }
}

/// The owner in a lock value: the first field of a `LOCK.*` value, or the whole value otherwise.
fn holder(value: &[u8]) -> &[u8] {
    LockValue::parse(value).map_or(value, |fields| fields.owner)
}

fn to_observation(store: &Store, held: HeldLock) -> ObservedLock {
    let by =
        LockValue::parse(&held.value).filter(|fields| !fields.is_claim).and_then(|fields| OwnerId::new(fields.owner));
    ObservedLock {
        local_call: store.resolve_local_call(&held.value),
        owner: by,
        value: held.value,
        remaining_ms: held.left_ms,
    }
}

fn integer(number: u64) -> LockReply {
    LockReply::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}
