//! Live settings, shutdown, and access to the components that the proxy and the admin server use.

use std::sync::Arc;
use std::time::Duration;

use lockgate_config::{Config, Mode};
use lockgate_core::domain::LockKey;
use lockgate_health::webhook::Webhook;
use lockgate_inspect::health::{UpstreamHealth, run_event_webhook};
use lockgate_inspect::query::QueueLengths;
use lockgate_inspect::reports::Metrics;
use lockgate_inspect::stats::ShadowModeEstimator;
use lockgate_libraries::quorum_writes::QuorumWrites;
use lockgate_locks::confirmation::peer_state;
use lockgate_locks::context::RequestContext;
use lockgate_locks::wait_queues::send_queue_positions;
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_node::peers::{Membership, PeerConfigSync};
use lockgate_node::settings::{LockKeyRules, ReloadableRules, UserLimits};
use lockgate_store::{CLOCK_READING_DELAY_MAX_US, ChangeHints, KeyLayout};
use lockgate_telemetry::events::EventHub;
use lockgate_telemetry::panic_guard::BoxedTask;
use lockgate_upstream::capabilities::{Capabilities, Capability};
use lockgate_upstream::confirmation::{MasterConfirmation, Peers};
use lockgate_upstream::links::LinkSettings;
use lockgate_upstream::topology::Topology;

use super::LockService;

impl LockService {
    /// Applies the settings that can change at run time, apart from the rules, and updates what is derived from them.
    pub fn apply_config(&self, config: &Config) {
        let Node { settings, store, .. } = &*self.node;
        settings.live.replace(config);
        settings.user_limits.replace(&config.acl.limits);
        // The store is below the settings, so it cannot read them itself.
        store.set_restart_guard_ms(settings.restart_guard_ms());
        store.leases().raise_lease_max(settings.unseen_lease_ms());
        self.locks.on_settings_changed();
    }

    /// Applies new rules and mode to new calls. If waiting is disabled, current waiters get nil. Held locks are still renewed and released.
    pub fn set_rules(&self, rules: LockKeyRules) {
        let before = self.mode();
        let now = rules.global_mode();
        let may_wait = rules.allows_waiting();
        self.node.settings.lock_keys.replace(rules);
        self.node.store.set_restart_guard_ms(self.node.settings.restart_guard_ms());
        self.libraries.adoption.release_unmatched();
        self.libraries.detection_table.request_sync();
        let waiting = self.locks.tables.wait_queues.total_waiters();
        self.locks.tables.wait_queues.set_waiting_allowed(may_wait, self.node.clock.now());
        if before != now {
            let before = before.name();
            let mode = now.name();
            tracing::warn!(mode, before, waiting, "the mode has changed");
        }
    }

    /// The global mode: on, shadow or off.
    pub fn mode(&self) -> Mode {
        self.node.settings.lock_keys.global_mode()
    }

    pub fn events(&self) -> &Arc<EventHub> {
        &self.node.events
    }

    #[inline]
    pub fn capabilities(&self) -> &Arc<Capabilities> {
        self.node.store.capabilities()
    }

    /// Whether one script may run lock calls on different keys.
    #[inline]
    pub fn may_batch_keys(&self) -> bool {
        // A release must not wait in one script with a grant.
        let are_grants_waiting = self.epoch_gate().is_some_and(|gate| gate.start_waits.is_waiting());
        self.node.store.key_layout() == KeyLayout::PerDatabase
            && !self.capabilities().is_probing()
            && !are_grants_waiting
    }

    /// Where to report the locks that a client's command may change; `None` while the upstream reports changes itself.
    #[inline]
    pub fn change_hints(&self) -> Option<&ChangeHints> {
        self.node.store.change_hints()
    }

    pub fn node_id(&self) -> &str {
        self.node.store.node()
    }

    pub fn lock_key_rules(&self) -> &ReloadableRules {
        &self.node.settings.lock_keys
    }

    pub fn user_limits(&self) -> &UserLimits {
        &self.node.settings.user_limits
    }

    /// The longest lease that a call of `user` gets on the key `name`, which may be exempt from most limits. `None` if it gets any.
    pub fn lease_limit_ms(&self, name: &[u8], user: &[u8], is_exempt: bool) -> Option<u64> {
        let settings = &self.node.settings;
        let max_ms = settings.lease_limit(name, user).max_ms;
        (max_ms < u64::MAX && (!is_exempt || settings.needs_lease_limit())).then_some(max_ms)
    }

    /// Whether the client may read each of the keys `names`.
    pub async fn check_readable(&self, ctx: &RequestContext, names: &[&[u8]]) -> Result<Vec<bool>, LockError> {
        Ok(lockgate_inspect::query::check_readable(ctx, names.iter().copied()).await?)
    }

    pub fn is_frozen(&self, key: &LockKey) -> bool {
        self.node.store.freezes().find(key).is_some()
    }

    /// Whether a `[[lock_keys]]` rule declares the key to be a lock.
    pub fn is_lock_key(&self, key: &LockKey) -> bool {
        self.node.settings.is_rule_key(key)
    }

    /// The lock's value, read with the client's identity. `None` if the lock is free or the read fails.
    pub async fn read_lock_value(&self, ctx: &RequestContext, key: &LockKey) -> Option<Arc<[u8]>> {
        self.node.store.read_holder(&ctx.client_link, key, true).await.ok()?.map(|held| held.value)
    }

    /// Handles a new connection to the master, whose clock showed `time_us` (Unix µs) during a handshake of `duration`. The server may
    /// have restarted and lost its fence counter, so new fences must exceed both that time and every fence that this node has seen.
    pub fn on_master_reconnected(&self, time_us: Option<u64>, duration: Duration) {
        if let Some(time_us) = time_us {
            let duration_us = duration.as_micros() as u64;
            self.node.store.fences().observe_upstream_time(time_us, duration_us);
            // Such a reading can set the estimate back by its age.
            if duration_us > CLOCK_READING_DELAY_MAX_US {
                self.request_master_check();
            }
        }
        self.node.store.fences().raise_floor_on_connect(self.node.store.fences().upstream_now_us(), false);
    }

    /// Asks the connection that watches lock keys to check whether the master has changed, and to read its clock.
    pub fn request_master_check(&self) {
        self.node.store.readonly_error_seen().notify_one();
    }

    pub fn master_confirmation(&self) -> Arc<MasterConfirmation> {
        self.node.master_confirmation.clone()
    }

    /// Has the masters confirmed while this node has peers, until the returned task is dropped.
    pub fn confirm_masters<'a>(&'a self, topology: &'a Topology, settings: LinkSettings) -> BoxedTask<'a> {
        let Node { clock, store, membership, master_confirmation, .. } = &*self.node;
        Box::pin(async move {
            // Without recovery, no peer waits for this node, so stopping would protect nothing.
            if self.node.settings.failover.recovers {
                // With `failover.strict` or without channels, a node that this one has not heard of may be granting on the next master.
                let assumes_peers = || self.node.settings.is_strict() || store.capabilities().lacks(Capability::PubSub);
                let peers = || if assumes_peers() { Peers::Live } else { peer_state(membership, clock.now()) };
                let on_cut_off = || self.locks.tables.keepalives.request_deadline_checks();
                topology.confirm_masters(settings, master_confirmation.clone(), &peers, &on_cut_off).await;
            }
        })
    }

    /// Refuses new waits, and answers every waiting call with `-UNAVAILABLE shutting down`.
    pub fn shut_down(&self) {
        self.locks.tables.wait_queues.close(self.node.clock.now());
        self.locks.queues.queue_driver.observers.wake_all();
    }

    /// Resolves when all background work has finished, such as releasing ephemeral locks and undoing undelivered grants. The workers'
    /// `LocalSet`s must keep running meanwhile.
    pub async fn wait_until_idle(&self) {
        loop {
            self.node.tasks.all_done().await;
            if !self.locks.tables.wait_queues.has_script_to_send() {
                return;
            }
            // The queue's timer has been woken and will send the pending work.
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }

    /// The number of keys with waiters, a reserved position or a script in flight.
    pub fn queue_count(&self) -> usize {
        self.locks.tables.wait_queues.count()
    }

    /// Acts as an operator who ends each restart guard as soon as it begins.
    #[cfg(feature = "testing")]
    pub fn end_guards_at_once(&self) {
        self.node.store.leases().end_guards_at_once();
    }

    /// Describes the resources still held for calls and connections. Must be empty once they have all ended.
    #[cfg(any(test, feature = "testing"))]
    pub fn leaked_resources(&self) -> Vec<String> {
        let counts = [
            ("queues", self.locks.tables.wait_queues.count()),
            ("waiters", usize::try_from(self.locks.tables.wait_queues.total_waiters()).unwrap_or(usize::MAX)),
            ("waits in the graph", self.locks.queues.deadlocks.wait_count()),
            ("renewed locks", self.locks.tables.keepalives.count()),
            ("bytes of ASYNC calls", usize::try_from(self.locks.calls.async_memory.bytes()).unwrap_or(usize::MAX)),
            ("background tasks", self.node.tasks.count()),
            (
                "bytes of waiting calls",
                usize::try_from(self.locks.tables.wait_queues.total_bytes()).unwrap_or(usize::MAX),
            ),
        ];
        counts.iter().filter(|(_, count)| *count > 0).map(|(name, count)| format!("{count} {name}")).collect()
    }

    /// Tells the key's wait queue that the key may have changed. If there are waiters, the key is read immediately.
    pub fn recheck_key(&self, key: &LockKey) {
        self.locks.queues.queue_driver.recheck_key(key)
    }

    /// Unix time in ms, from the injected clock.
    pub fn unix_ms(&self) -> u64 {
        self.node.clock.now_unix_ms()
    }

    /// Up to `max` keys that have waiters on any node.
    pub fn list_wait_queues(&self, max: usize) -> impl Future<Output = QueueLengths> {
        self.inspection.waiter_counts.list_queues(max)
    }

    /// Up to `max` keys with the longest wait for each on any node, in ms, longest first.
    pub fn list_longest_waits(&self, max: usize) -> impl Future<Output = Vec<(lockgate_core::domain::LockKey, u64)>> {
        self.inspection.waiter_counts.list_longest_waits(max)
    }

    /// Asks the leader to resign. Returns the old and the current leader once they differ, or after two node timeouts.
    pub fn force_election(&self) -> impl Future<Output = (Option<Arc<str>>, Option<Arc<str>>)> {
        self.locks.leadership.force_election()
    }

    /// Before shutdown, sends this node's waiters' queue positions to the other nodes. Resolves when they respond or time out.
    pub async fn send_queue_positions(&self) {
        if !self.node.membership.is_alone() {
            send_queue_positions(&self.node.rpc, self.locks.tables.wait_queues.waiter_positions()).await;
        }
    }

    /// Posts lock events to `webhook` until the returned task is dropped.
    pub fn post_webhook_events<'a>(&'a self, webhook: &'a Webhook) -> BoxedTask<'a> {
        Box::pin(run_event_webhook(&self.node.clock, &self.node.events, self.node_id(), webhook))
    }

    pub fn metrics(&self) -> Metrics {
        self.inspection.reports().metrics()
    }

    /// Renders the lock section of the `INFO` reply, including its title.
    pub fn info_section(&self) -> String {
        self.inspection.reports().info_section()
    }

    /// How many reads of watched lock keys this node has completed.
    pub fn key_read_count(&self) -> u64 {
        self.locks.queues.queue_driver.watched_keys.read_count()
    }

    pub fn membership(&self) -> &Membership {
        &self.node.membership
    }

    pub fn upstream_health(&self) -> &UpstreamHealth {
        &self.inspection.upstream_health
    }

    pub fn quorum_writes(&self) -> &Arc<QuorumWrites> {
        &self.libraries.quorum_writes
    }

    pub fn shadow_mode_stats(&self) -> &ShadowModeEstimator {
        &self.inspection.shadow
    }

    pub fn sessions(&self) -> &lockgate_node::sessions::Sessions {
        &self.node.sessions
    }

    /// Resolves when this node has tried to read the detected families.
    pub async fn wait_for_families(&self) {
        self.libraries.detection_table.wait_for_first_read().await;
    }

    /// Records that a client at `address` has connected or disconnected.
    pub fn on_client_connection(&self, address: std::net::IpAddr, is_open: bool) {
        match is_open {
            true => self.node.client_addresses.on_connect(address),
            false => self.node.client_addresses.on_disconnect(address, self.node.clock.now()),
        }
    }

    pub fn peer_config(&self) -> &PeerConfigSync {
        &self.peer_config
    }
}
