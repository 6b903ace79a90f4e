//! Former names of component methods, until their callers have switched to the components.

use std::sync::Arc;

use lockgate_core::domain::{Db, LockKey};
use lockgate_health::{Health, HealthReport};
use lockgate_resp::commands::lock_writes::LockKeyUse;
use lockgate_resp::commands::set_nx::SetNxArgs;
use lockgate_store::quorum::{CommandRoute, KeyChange, MasterCallers, PendingReplication};
use lockgate_upstream::call::Caller;
use lockgate_upstream::links::LinkSettings;
use lockgate_upstream::servers::{BreakerChange, ServerStatus, Servers};
use lockgate_upstream::topology::Topology;

use crate::peers::ConfigPairs;
use crate::service::LockService;
use crate::settings::Rule;
use crate::stats::ShadowAttempt;

impl LockService {
    pub fn health(&self) -> &Health {
        self.upstream_health().health()
    }

    pub fn health_report(&self) -> HealthReport {
        self.upstream_health().health_report()
    }

    pub fn upstream_report(&self) -> HealthReport {
        self.upstream_health().upstream_report()
    }

    pub fn unusable_reason(&self) -> Option<String> {
        self.upstream_health().unusable_reason()
    }

    pub fn has_several_masters(&self) -> bool {
        self.upstream_health().has_several_masters()
    }

    pub async fn probe_masters(&self, topology: &Topology, settings: LinkSettings, servers: Servers) {
        self.upstream_health().probe_masters(topology, settings, servers).await
    }

    pub fn health_by_server<'a>(&self, report: &'a HealthReport) -> Vec<(ServerStatus, &'a HealthReport)> {
        self.upstream_health().health_by_server(report)
    }

    pub async fn fresh_health_report(&self) -> HealthReport {
        self.upstream_health().fresh_health_report().await
    }

    pub async fn refresh_votes(&self) {
        self.upstream_health().refresh_votes().await
    }

    pub fn on_breaker_change(&self, change: &BreakerChange) {
        self.upstream_health().on_breaker_change(change)
    }

    pub async fn check_votes<C: Caller>(&self, masters: &[C], addresses: &[String], db: Db) {
        self.upstream_health().check_votes(masters, addresses, db).await
    }

    pub async fn route<C: Caller>(
        &self,
        masters: &MasterCallers<C>,
        keys: &[LockKey],
        usage: LockKeyUse,
    ) -> Result<CommandRoute, String> {
        self.quorum().route(masters, keys, usage).await
    }

    pub async fn write_everywhere<C: Caller>(
        &self,
        caller: &C,
        keys: &[LockKey],
        command: &[u8],
        ignored: &[usize],
    ) -> Result<Vec<u8>, String> {
        self.quorum().write_everywhere(caller, keys, command, ignored).await
    }

    pub async fn replicate<C: Caller>(
        &self,
        masters: &MasterCallers<C>,
        pending: PendingReplication,
        changes: Vec<KeyChange>,
    ) -> Result<(), String> {
        self.quorum().replicate(masters, pending, changes).await
    }

    pub async fn observe<C: Caller>(&self, masters: &MasterCallers<C>, keys: &[LockKey]) {
        self.quorum().observe(masters, keys).await
    }

    pub async fn prepare_set_nx<C: Caller>(&self, masters: &MasterCallers<C>, key: &LockKey, value: &[u8]) -> bool {
        self.quorum().prepare_set_nx(masters, key, value).await
    }

    pub fn script_uses_undeclared_keys(&self, command: &[u8]) -> bool {
        self.quorum().script_uses_undeclared_keys(command)
    }

    pub fn begin_shadow_attempt(
        &self,
        rule: &Rule,
        call: &SetNxArgs<'_>,
        db: lockgate_core::domain::Db,
        connection: u64,
    ) -> ShadowAttempt {
        self.shadow().begin_shadow_attempt(rule, call, db, connection)
    }

    pub fn record_shadow_attempt(&self, attempt: ShadowAttempt, is_granted: bool) {
        self.shadow().record_shadow_attempt(attempt, is_granted)
    }

    pub fn set_config_handler(&self, change: impl Fn(&ConfigPairs) -> Result<(), String> + Send + Sync + 'static) {
        self.peer_config().set_config_handler(change)
    }

    pub async fn configure_peers(&self, pairs: &ConfigPairs) -> Vec<(Arc<str>, String)> {
        self.peer_config().configure_peers(pairs).await
    }

    pub fn knows_node(&self, name: &str) -> bool {
        self.membership().knows_node(name)
    }

    pub fn other_nodes(&self) -> Vec<(String, String)> {
        self.membership().other_nodes()
    }

    pub fn node_addresses(&self) -> Vec<(Arc<str>, Arc<str>, bool)> {
        self.membership().node_addresses()
    }

    pub fn announce_shutdown(&self) {
        self.membership().announce_shutdown()
    }

    pub fn address(&self) -> &str {
        &self.membership().me().address
    }

    pub fn node_timeout_ms(&self) -> u64 {
        self.membership().me().timeout_ms
    }
}
