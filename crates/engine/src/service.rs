//! Wires the components of a node together, and dispatches commands to them.

use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use lockgate_config::Mode;
use lockgate_core::domain::{Db, LockKey, MonotonicTime, SetNxExpiry};
use lockgate_core::locks::victim::VictimPolicy;
use lockgate_health::webhook::Webhook;
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::commands::set_nx::SetNxForm;
use lockgate_store::{ScriptReply, StoreError};
use lockgate_telemetry::events::{EventClient, EventHub};
use lockgate_telemetry::panic_guard::restart_on_panic;
use lockgate_upstream::call::Caller;
use lockgate_upstream::router::Router;
use tokio::task::JoinSet;

use crate::call::acquire::Acquires;
use crate::call::acquire_all::AcquireAll;
use crate::call::admission::Admission;
use crate::call::batch::{Batch, BatchCallOutcome, BatchReplies, BatchSpan, BatchedCall, Batches};
use crate::call::grants::Grants;
use crate::call::plain::PlainSetNx;
use crate::call::queue_driver::QueueDriver;
use crate::call::release::Releases;
use crate::call::set_nx::SetNxCalls;
use crate::call::set_nx_request::{SetNx, SetNxAnswer, SetNxTerms};
use crate::call::stop_waiting::StopWaiting;
use crate::call::update::HoldUpdates;
use crate::call::waiter::Waiters;
use crate::context::RequestContext;
use crate::deadlock::history::DeadlockHistory;
use crate::deadlock::search::DeadlockSearch;
use crate::deadlock::{Deadlocks, PipelinedReleases};
use crate::health::UpstreamHealth;
use crate::health::webhook::Webhooks;
use crate::holds::expiry::ExpiryWatcher;
use crate::peers::cleanup::QueueCleanup;
use crate::peers::configure::PeerConfig;
use crate::peers::inherited_positions::InheritedPositions;
use crate::peers::leadership::Leadership;
use crate::peers::membership::Membership;
use crate::query::listing::LockListing;
use crate::query::queue_lengths::{QueueLengths, Queues};
use crate::query::waiters::QueueQueries;
use crate::quorum::QuorumWrites;
use crate::renewal::Renewals;
use crate::reply::{CallResult, LockReply};
use crate::settings::rules::{LockKeys, Rule, Rules};
use crate::settings::user_limits::UserLimits;
use crate::settings::{DeadlockMode, LockLimits, LockSettings};
use crate::shared::Shared;
use crate::stats::report::{Metrics, Reports};
use crate::stats::shadow::Shadow;
use crate::stats::tracker::RequestTracker;
use crate::watch::Watcher;
use crate::watch::driver::{WatchDriver, WatchJobs};
use crate::watch::events::EventPublisher;
use crate::watch::heartbeats::Heartbeats;
use crate::watch::master::MasterDetection;
use crate::watch::peer_calls::PeerCalls;
use crate::watch::probes::HealthProbes;
use crate::watch::tracking::KeyTracking;

/// The lock engine of one process. `Send + Sync`; its futures run in the `LocalSet` of a worker.
pub struct LockService {
    shared: Shared,
    deadlocks: Arc<Deadlocks>,
    queues: Arc<QueueDriver>,
    admission: Arc<Admission>,
    inherited_positions: Arc<InheritedPositions>,
    grants: Arc<Grants>,
    acquires: Arc<Acquires>,
    acquire_all: Arc<AcquireAll>,
    set_nx_calls: Arc<SetNxCalls>,
    plain: Arc<PlainSetNx>,
    releases: Arc<Releases>,
    updates: Arc<HoldUpdates>,
    batches: Arc<Batches>,
    queue_lengths: Arc<QueueLengths>,
    queue_queries: Arc<QueueQueries>,
    listing: Arc<LockListing>,
    deadlock_history: Arc<DeadlockHistory>,
    cleanup: Arc<QueueCleanup>,
    leadership: Arc<Leadership>,
    peer_config: Arc<PeerConfig>,
    upstream_health: Arc<UpstreamHealth>,
    webhooks: Arc<Webhooks>,
    shadow: Arc<Shadow>,
    reports: Arc<Reports>,
    quorum: Arc<QuorumWrites>,
}

impl LockService {
    pub fn new(settings: LockSettings) -> Arc<Self> {
        let shared = Shared::new(settings);
        let deadlocks = Deadlocks::new(&shared);
        let queues = QueueDriver::new(&shared, deadlocks.clone());
        let renewals = Renewals::new(&shared, queues.clone());
        let admission = Admission::new(&shared);
        let inherited_positions = InheritedPositions::new(&shared);
        let grants = Grants::new(&shared, deadlocks.clone(), queues.clone());
        let waiters = Waiters::new(
            &shared,
            deadlocks.clone(),
            renewals.clone(),
            queues.clone(),
            admission.clone(),
            grants.clone(),
        );
        let acquires = Acquires::new(
            &shared,
            inherited_positions.clone(),
            renewals.clone(),
            admission.clone(),
            grants.clone(),
            waiters.clone(),
        );
        let acquire_all = AcquireAll::new(
            &shared,
            queues.clone(),
            admission.clone(),
            grants.clone(),
            waiters.clone(),
            acquires.clone(),
        );
        let set_nx_calls =
            SetNxCalls::new(&shared, inherited_positions.clone(), admission.clone(), grants.clone(), waiters.clone());
        let plain = PlainSetNx::new(&shared, admission.clone(), grants.clone());
        let releases = Releases::new(&shared, renewals.clone(), queues.clone());
        let updates = HoldUpdates::new(&shared, renewals.clone(), queues.clone(), grants.clone());
        let batches = Batches::new(
            &shared,
            inherited_positions.clone(),
            admission.clone(),
            waiters.clone(),
            acquires.clone(),
            set_nx_calls.clone(),
            releases.clone(),
        );
        let queue_lengths = QueueLengths::new(&shared);
        let queue_queries = QueueQueries::new(&shared, queues.clone());
        let listing = LockListing::new(&shared, queues.clone(), queue_lengths.clone());
        let deadlock_history = DeadlockHistory::new(&shared, deadlocks.clone());
        let cleanup = QueueCleanup::new(&shared);
        let leadership = Leadership::new(&shared, cleanup.clone());
        let peer_config = PeerConfig::new(&shared);
        let upstream_health = UpstreamHealth::new(&shared);
        let webhooks = Webhooks::new(&shared, upstream_health.clone());
        let shadow = Shadow::new(&shared);
        let reports = Reports::new(
            &shared,
            shadow.clone(),
            deadlock_history.clone(),
            upstream_health.clone(),
            admission.clone(),
            plain.clone(),
        );
        let quorum = QuorumWrites::new(&shared, queues.clone(), admission.clone());
        deadlocks.configure(shared.settings.deadlock_mode, shared.settings.victim);
        Arc::new(LockService {
            shared,
            deadlocks,
            queues,
            admission,
            inherited_positions,
            grants,
            acquires,
            acquire_all,
            set_nx_calls,
            plain,
            releases,
            updates,
            batches,
            queue_lengths,
            queue_queries,
            listing,
            deadlock_history,
            cleanup,
            leadership,
            peer_config,
            upstream_health,
            webhooks,
            shadow,
            reports,
            quorum,
        })
    }

    /// Runs the watch link and the node's periodic tasks until [`Membership::announce_shutdown`]. Runs in one worker's `LocalSet` and ends
    /// with it.
    pub async fn run_watch(self: Arc<Self>, router: Rc<Router>) {
        let LockService {
            shared,
            deadlocks,
            queues,
            listing,
            deadlock_history,
            leadership,
            webhooks,
            upstream_health,
            ..
        } = &*self;
        let search = DeadlockSearch::new(shared, deadlocks.clone(), deadlock_history.clone(), queues.clone());
        let expiry = ExpiryWatcher::new(shared, listing.clone());
        let (housekeeper, alerts) = (leadership.clone(), webhooks.clone());
        // Dropping the set aborts its tasks.
        let mut tasks = JoinSet::new();
        spawn_restarting(&mut tasks, "node housekeeping", &router, async move |router| {
            housekeeper.run_housekeeping(router).await
        });
        spawn_restarting(&mut tasks, "deadlock detection", &router, async move |router| {
            search.search_for_deadlocks(router).await
        });
        spawn_restarting(&mut tasks, "expiry events", &router, async move |router| {
            expiry.run_expiry_events(router).await
        });
        if let Some(webhook) = shared.settings.webhook.clone() {
            spawn_restarting(&mut tasks, "health alerts", &router, async move |_| {
                alerts.run_health_alerts(&webhook).await
            });
        }
        let (watcher, mut driver) = (Watcher::new(shared, upstream_health.clone()), self.new_watch_driver());
        restart_on_panic("upstream watch", async || watcher.watch_upstream(&router, &mut driver).await).await;
        drop(tasks);
        self.cleanup.fail_requests();
        leadership.resign_leadership(&router).await;
    }

    fn new_watch_driver(&self) -> WatchDriver {
        let LockService {
            shared,
            deadlocks,
            queues,
            admission,
            inherited_positions,
            grants,
            releases,
            queue_lengths,
            ..
        } = self;
        let LockService { queue_queries, deadlock_history, leadership, peer_config, upstream_health, reports, .. } =
            self;
        let jobs = WatchJobs {
            tracking: KeyTracking::new(shared, deadlocks.clone(), queues.clone()),
            heartbeats: Heartbeats::new(shared, reports.clone()),
            peer_calls: PeerCalls::new(
                shared,
                leadership.clone(),
                peer_config.clone(),
                inherited_positions.clone(),
                deadlocks.clone(),
                deadlock_history.clone(),
                admission.clone(),
                grants.clone(),
                releases.clone(),
                queue_queries.clone(),
                queue_lengths.clone(),
            ),
            publisher: EventPublisher::new(shared),
            probes: HealthProbes::new(shared, upstream_health.clone()),
            master: MasterDetection::new(shared, upstream_health.clone()),
        };
        WatchDriver::new(shared, jobs, upstream_health.clone(), queues.clone())
    }

    /// Runs one `LOCK.*` command. Must be awaited inside a `LocalSet`. Cancel-safe: dropping the future means that the client disconnected
    /// or was unblocked.
    pub async fn run<C: Caller>(&self, ctx: &RequestContext<C>, command: LockCommand) -> LockReply {
        self.run_if_connected(ctx, command, || true).await
    }

    /// Like [`Self::run`], but checks `is_connected` just before returning a grant. If the client has disconnected, the reply is nil and
    /// the grant is undone by its full value. Owner and fence would not do, because the owner's call on a new connection may share them.
    pub async fn run_if_connected<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        command: LockCommand,
        is_connected: impl Fn() -> bool,
    ) -> LockReply {
        let result = match self.admission.admit_command(&ctx.user, &command) {
            Ok(()) => self.serve_if_compatible(ctx, &command, is_connected).await,
            Err(error) => Err(error),
        };
        self.admission.record_result(ctx, command, &result);
        result.into()
    }

    async fn serve_if_compatible<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        command: &LockCommand,
        is_connected: impl Fn() -> bool,
    ) -> CallResult {
        if !command.needs_background_link() {
            return self.serve(ctx, command, is_connected).await;
        }
        self.admission.check_upstream()?;
        if !command.may_wait() {
            return self.serve(ctx, command, is_connected).await;
        }
        tokio::select! {
            biased;
            reply = self.serve(ctx, command, is_connected) => reply,
            // Drops the call, as if its client had disconnected.
            error = self.admission.upstream_failure() => Err(error),
        }
    }

    async fn serve<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        command: &LockCommand,
        is_connected: impl Fn() -> bool,
    ) -> CallResult {
        match command {
            LockCommand::Acquire(args) => {
                self.acquires
                    .acquire(ctx, LockKey::from_shared_name(ctx.db, args.key.clone()), args, is_connected)
                    .await
            }
            // Boxed, so that these futures do not enlarge that of a waiting acquire.
            command => Box::pin(self.serve_other(ctx, command.clone(), is_connected)).await,
        }
    }

    async fn serve_other<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        command: LockCommand,
        is_connected: impl Fn() -> bool,
    ) -> CallResult {
        let at = |name| LockKey::from_shared_name(ctx.db, name);
        match command {
            LockCommand::Acquire(_) => unreachable!("`serve` runs acquires"),
            LockCommand::Release { key, owner, fence } => self.releases.release(ctx, at(key), owner, fence).await,
            LockCommand::Extend { key, owner, ttl_ms, fence } => {
                self.updates.extend(ctx, at(key), owner, ttl_ms, fence).await
            }
            // Boxed, to keep the future small for the frequent commands above.
            LockCommand::Transfer(args) => Box::pin(self.updates.transfer(ctx, at(args.key.clone()), args)).await,
            LockCommand::Info { key } => Box::pin(self.listing.info(ctx, at(key))).await,
            LockCommand::Position { key, owner } => Box::pin(self.queue_queries.position(ctx, at(key), owner)).await,
            LockCommand::Cancel { key, owner } => Box::pin(self.queue_queries.cancel(ctx, at(key), owner)).await,
            LockCommand::Promote { key, owner, level } => {
                Box::pin(self.queue_queries.promote(ctx, at(key), owner, level)).await
            }
            LockCommand::Queue { key, count } => Box::pin(self.queue_queries.queue(ctx, at(key), count)).await,
            LockCommand::List(args) => Box::pin(self.listing.list(ctx, args)).await,
            LockCommand::Force { key } => Box::pin(self.releases.force(ctx, at(key))).await,
            LockCommand::AcquireAll(args) => {
                let keys = args.keys.iter().cloned().map(at).collect();
                Box::pin(self.acquire_all.run(ctx, keys, args, is_connected)).await
            }
            LockCommand::ReleaseAll { keys, owner } => {
                Box::pin(self.releases.release_all(ctx, keys.into_iter().map(at).collect(), owner)).await
            }
            LockCommand::SlowLog(args) => Ok(self.shared.stats.slow_log(args)),
            LockCommand::Stats => Ok(self.reports.stats_reply()),
            LockCommand::Nodes => Ok(self.reports.nodes_reply()),
            LockCommand::Health => Ok(Box::pin(self.upstream_health.health_reply()).await),
            LockCommand::Cleanup => Box::pin(self.cleanup.run_command(&ctx.caller)).await,
            LockCommand::Graph => Ok(Box::pin(self.deadlock_history.graph_reply()).await),
            LockCommand::Deadlocks { count } => Ok(Box::pin(self.deadlock_history.history_reply(count)).await),
        }
    }

    /// Runs one `SET NX`; `stop_waiting` ends its wait early. If `is_connected` is false at the grant, the lock passes to the next waiter.
    ///
    /// Must be awaited inside a `LocalSet`. Cancel-safe: dropping the future means that the client disconnected or was unblocked.
    pub fn set_nx<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        set_nx: SetNx,
        stop_waiting: Option<&StopWaiting>,
        is_connected: impl Fn() -> bool,
    ) -> impl Future<Output = SetNxAnswer> {
        self.set_nx_calls.run(ctx, set_nx, stop_waiting, is_connected)
    }

    /// The wait, priority and queue settings for a `SET NX` under `rule`.
    pub fn set_nx_terms(&self, rule: &Rule) -> SetNxTerms {
        self.plain.set_nx_terms(rule)
    }

    /// The effective lease of a `SET NX` under `rule`.
    pub fn plain_lease(&self, rule: &Rule, requested: SetNxExpiry) -> SetNxExpiry {
        self.plain.plain_lease(rule, requested)
    }

    /// Handles [`SetNxAnswer::Fallback`]: sends the plain command, or fails if `fallback = false`.
    pub fn fall_back_to_plain<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        set_nx: &SetNx,
        form: SetNxForm,
    ) -> impl Future<Output = SetNxAnswer> {
        self.plain.fall_back_to_plain(ctx, set_nx, form)
    }

    /// Whether the client's user may run `SETNX` on the key, which is a separate permission from `SET`. Returns `true` if this cannot be
    /// checked, because the user may not run scripts or the upstream is Redis 6.2.
    pub fn may_setnx<C: Caller>(&self, ctx: &RequestContext<C>, key: &[u8]) -> impl Future<Output = bool> {
        self.plain.may_setnx(ctx, key)
    }

    /// Sends the plain command for the client. Never returns [`SetNxAnswer::Fallback`].
    pub fn run_plain_set_nx<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        set_nx: &SetNx,
        form: SetNxForm,
    ) -> impl Future<Output = SetNxAnswer> {
        self.plain.run_plain_set_nx(ctx, set_nx, form)
    }

    pub fn new_batch(&self) -> Batch {
        self.batches.new_batch()
    }

    /// Adds a `LOCK.*` command to `batch`. Returns the command if it must go through [`Self::run`] instead.
    pub fn add_to_batch(
        &self,
        batch: &mut Batch,
        user: &[u8],
        key: &LockKey,
        command: LockCommand,
    ) -> Option<LockCommand> {
        self.batches.add_to_batch(batch, user, key, command)
    }

    /// Adds a `SET NX` to `batch`. Returns it if it must go through [`Self::set_nx`] instead.
    pub fn add_set_nx_to_batch(&self, batch: &mut Batch, user: &[u8], key: &LockKey, set_nx: SetNx) -> Option<SetNx> {
        self.batches.add_set_nx_to_batch(batch, user, key, set_nx)
    }

    /// Whether calls over `caller` may share a script; `None` if the upstream could not be asked.
    pub fn may_batch<C: Caller>(&self, caller: &C) -> impl Future<Output = Option<bool>> {
        self.batches.may_batch(caller)
    }

    /// Handles the reply to one batched call.
    pub fn finish_batched_call<C: Caller>(
        &self,
        client: (&RequestContext<C>, &EventClient),
        call: BatchedCall,
        reply: Result<ScriptReply, StoreError>,
        span: BatchSpan,
        is_connected: bool,
    ) -> BatchCallOutcome {
        self.batches.finish_batched_call(client, call, reply, span, is_connected)
    }

    /// Sends `batch`, on the first poll if the master of `caller` is known. Must be polled to completion.
    pub async fn send_batch<C: Caller>(self: Arc<Self>, caller: C, batch: Batch) -> BatchReplies {
        self.batches.send_batch(caller, batch).await
    }

    /// Starts tracking a lock request. A request for several keys is counted under the first.
    pub fn track_request<'a>(
        &'a self,
        keys: &'a [LockKey],
        owner: &'a [u8],
        by: &'a EventClient,
        wait_ms: u64,
    ) -> RequestTracker<'a> {
        self.shared.stats.track_request(keys, owner, by, wait_ms)
    }

    /// Like [`Self::track_request`], for a call that arrived at `since`.
    pub fn track_request_since<'a>(
        &'a self,
        keys: &'a [LockKey],
        owner: &'a [u8],
        by: &'a EventClient,
        wait_ms: u64,
        since: MonotonicTime,
    ) -> RequestTracker<'a> {
        self.shared.stats.track_request_since(keys, owner, by, wait_ms, since)
    }

    /// Starts tracking the releases pipelined behind a blocking call of `connection`. `None` if deadlock detection is off.
    pub fn track_pipelined_releases(&self, connection: u64) -> Option<PipelinedReleases> {
        self.deadlocks.track_pipelined_releases(connection)
    }

    /// Emits the event for a command on the lock `name` that the ACL denied.
    pub fn record_acl_denial(&self, by: &EventClient, db: Db, name: &[u8], why: &str) {
        self.shared.stats.emit_denial(by, &LockKey::new(db, name), why);
    }

    pub fn set_deadlock_policy(&self, mode: DeadlockMode, victim: VictimPolicy) {
        self.deadlocks.configure(mode, victim);
    }

    /// Applies `limits` to new calls. Existing queues also get the new `max_queue`.
    pub fn set_limits(&self, limits: &LockLimits) {
        self.shared.set_limits(limits)
    }

    /// Sets whether a `SET NX` that cannot be queued is forwarded as the plain command.
    pub fn set_fallback_allowed(&self, is_allowed: bool) {
        self.plain.set_fallback_allowed(is_allowed)
    }

    /// Applies new rules and mode to new calls. If waiting is disabled, current waiters get nil. Held locks are still renewed and released.
    pub fn set_rules(&self, rules: Rules) {
        let (before, now, may_wait) = (self.mode(), rules.general_mode(), rules.allows_waiting());
        self.shared.settings.lock_keys.replace(rules);
        let waiting = self.shared.shards.waiting();
        self.shared.shards.set_waiting_allowed(may_wait, self.shared.clock.now());
        if before != now {
            let (before, mode) = (before.name(), now.name());
            tracing::warn!(mode, before, waiting, "the mode has changed");
        }
    }

    /// The global mode: on, shadow or off.
    pub fn mode(&self) -> Mode {
        self.shared.settings.lock_keys.general_mode()
    }

    pub fn events(&self) -> &Arc<EventHub> {
        &self.shared.events
    }

    /// This node's ID.
    pub fn node(&self) -> &str {
        self.shared.store.node()
    }

    /// The `[[lock_keys]]` rules.
    pub fn lock_keys(&self) -> &LockKeys {
        &self.shared.settings.lock_keys
    }

    pub fn user_limits(&self) -> &UserLimits {
        &self.shared.settings.users
    }

    /// Whether a rule matches the key's name.
    pub fn is_lock_key(&self, key: &LockKey) -> bool {
        self.shared.settings.is_rule_key(key)
    }

    /// The lock's value, read with the client's identity. `None` if the lock is free or the read fails.
    pub async fn read_lock_value<C: Caller>(&self, ctx: &RequestContext<C>, key: &LockKey) -> Option<Arc<[u8]>> {
        self.shared.store.read_holder(&ctx.caller, key, true).await.ok()?.map(|held| held.value)
    }

    /// Handles a new connection to the master, whose clock showed `time_us` (Unix time in µs). The server may have restarted, so fences
    /// continue above that time and above all that this node has seen.
    pub fn on_master_reconnected(&self, time_us: Option<u64>) {
        if let Some(time_us) = time_us {
            self.shared.store.observe_upstream_time(time_us);
        }
        self.shared.store.observe_master(self.shared.store.upstream_now_us(), false);
    }

    /// Makes the watch link check whether the master has changed.
    pub fn request_master_check(&self) {
        self.shared.store.recheck_master.notify_one();
    }

    /// Refuses new waits, and answers every waiting call with `-UNAVAILABLE shutting down`.
    pub fn shut_down(&self) {
        self.shared.shards.close(self.shared.clock.now());
    }

    /// Resolves when all background work has finished, such as releasing ephemeral locks and undoing undelivered grants. The workers'
    /// `LocalSet`s must keep running meanwhile.
    pub async fn wait_until_idle(&self) {
        loop {
            self.shared.tasks.all_done().await;
            if !self.shared.shards.has_urgent_work() {
                return;
            }
            // The queue's timer has been woken and will send the pending work.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// The number of keys with waiters, a reserved position or a script in flight.
    pub fn queue_count(&self) -> usize {
        self.shared.shards.len()
    }

    /// Describes the resources still held for calls and connections. Must be empty once they have all ended.
    #[cfg(feature = "testing")]
    pub fn leaked_resources(&self) -> Vec<String> {
        let counts = [
            ("queues", self.shared.shards.len()),
            ("waiters", usize::try_from(self.shared.shards.waiting()).unwrap_or(usize::MAX)),
            ("waits in the graph", self.deadlocks.wait_count()),
            ("renewed locks", self.shared.keepalives.count()),
            ("background tasks", self.shared.tasks.count()),
            ("bytes of waiting calls", usize::try_from(self.shared.shards.bytes()).unwrap_or(usize::MAX)),
        ];
        counts.iter().filter(|(_, count)| *count > 0).map(|(name, count)| format!("{count} {name}")).collect()
    }

    /// Reports that the key may have changed. If it has waiters, it is read immediately.
    pub fn recheck_key(&self, key: &LockKey) {
        self.queues.recheck_key(key)
    }

    /// Unix time in ms, from the injected clock.
    pub fn unix_ms(&self) -> u64 {
        self.shared.clock.unix_ms()
    }

    /// Up to `max` keys that have waiters on any node.
    pub fn queues(&self, max: usize) -> impl Future<Output = Queues> {
        self.queue_lengths.queues(max)
    }

    /// Asks the leader to resign. Returns the old and the current leader once they differ, or after two node timeouts.
    pub fn force_election(&self) -> impl Future<Output = (Option<Arc<str>>, Option<Arc<str>>)> {
        self.leadership.force_election()
    }

    /// Sends the positions of the local waiters to the peers before shutdown. Resolves when they respond or time out.
    pub fn send_positions_to_peers(&self) -> impl Future<Output = ()> {
        self.inherited_positions.send_positions_to_peers()
    }

    /// Posts events until dropped.
    pub fn post_events(&self, webhook: &Webhook) -> impl Future<Output = ()> {
        self.webhooks.post_events(webhook)
    }

    pub fn metrics(&self) -> Metrics {
        self.reports.metrics()
    }

    /// Renders the section, including its title.
    pub fn info_section(&self) -> String {
        self.reports.info_section()
    }

    /// The total number of key reads that the watch link has completed.
    pub fn key_read_count(&self) -> u64 {
        self.queues.watched_keys().read_count()
    }

    pub fn membership(&self) -> &Membership {
        &self.shared.membership
    }

    pub fn upstream_health(&self) -> &UpstreamHealth {
        &self.upstream_health
    }

    pub fn quorum(&self) -> &QuorumWrites {
        &self.quorum
    }

    pub fn shadow(&self) -> &Shadow {
        &self.shadow
    }

    pub fn peer_config(&self) -> &PeerConfig {
        &self.peer_config
    }
}

/// Runs `task` in `tasks`, and again whenever it panics.
fn spawn_restarting(
    tasks: &mut JoinSet<()>,
    name: &'static str,
    router: &Rc<Router>,
    task: impl AsyncFn(&Rc<Router>) + 'static,
) {
    let router = router.clone();
    tasks.spawn_local(restart_on_panic(name, async move || task(&router).await));
}
