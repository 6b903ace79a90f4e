//! Routes and replicates a client's ordinary Redis commands on lock keys when the upstream is a quorum of masters.

use std::sync::Arc;

use futures_util::future::join_all;
use lockgate_core::detect::KeyScope;
use lockgate_core::domain::LockKey;
use lockgate_locks::holds::{Deletion, Deletions, Holds};
use lockgate_locks::queue_driver::QueueDriver;
use lockgate_node::Node;
use lockgate_node::error::LockError;
use lockgate_node::hold_id::HoldId;
use lockgate_resp::commands::lock_writes::LockKeyUse;
use lockgate_store::quorum::{BroadcastPlan, CommandRoute, KeyChange, MasterCallers, PendingReplication};
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::caller::LinkCaller;

/// Keeps a client's own writes to lock keys consistent across the masters.
pub struct QuorumWrites {
    pub(crate) node: Arc<Node>,
    pub(crate) holds: Arc<Holds>,
    pub(crate) deletions: Arc<Deletions>,
    pub(crate) queue_driver: Arc<QueueDriver>,
}

impl QuorumWrites {
    /// Decides on which masters a command on the lock keys `keys` runs.
    pub async fn route_command(
        &self,
        masters: &MasterCallers,
        keys: &[LockKey],
        usage: LockKeyUse,
    ) -> Result<CommandRoute, LockError> {
        match self.node.store.quorum_commands().route(masters, keys, usage).await? {
            CommandRoute::Replicated(pending)
                if self.node.events.is_audit_blocked() && !pending.has_only_data_keys() =>
            {
                Err(LockError::AuditBlocked)
            }
            route => Ok(route),
        }
    }

    /// Runs a client's write to the lock keys `keys` on every master, and returns the majority's reply.
    pub async fn write_to_all_masters(
        &self,
        caller: &LinkCaller,
        keys: &[LockKey],
        command: &[u8],
        plan: &BroadcastPlan,
    ) -> Result<Vec<u8>, LockError> {
        if self.node.events.is_audit_blocked() {
            return Err(LockError::AuditBlocked);
        }
        let reply = self.node.store.quorum_commands().broadcast(caller, keys, command, plan).await;
        // Recheck the keys now, so that their waiters need not wait for a change notification.
        keys.iter().for_each(|key| self.queue_driver.recheck_freed_key(key));
        reply.map_err(LockError::from)
    }

    /// Copies the effect of a command from the master that holds the quorum's data to the other masters.
    pub async fn replicate(
        &self,
        masters: &MasterCallers,
        pending: PendingReplication,
        changes: Vec<KeyChange>,
    ) -> Result<(), LockError> {
        let keys = pending.keys().to_vec();
        let outcome = self.node.store.quorum_commands().replicate_changes(masters, pending, changes).await;
        keys.iter().for_each(|key| self.queue_driver.recheck_freed_key(key));
        outcome.map_err(LockError::from)
    }

    /// Returns what to call once a client's command that may release `keys` has run. It reads them, and reports the holds that have ended.
    pub fn watch_releases(
        self: &Arc<Self>,
        service: LinkCaller,
        client: Arc<EventClient>,
        keys: Vec<LockKey>,
    ) -> impl FnOnce() + use<> {
        let this = self.clone();
        let sent_at = this.node.clock.now();
        move || {
            this.node.tasks.clone().spawn(Box::pin(async move {
                let read_at = this.node.clock.now();
                let has_peers = !this.node.membership.is_alone();
                let keys = keys.into_iter().filter(|key| has_peers || this.holds.table().open_hold(key).is_some());
                let report = async |key: LockKey| {
                    let Ok(held) = this.node.store.read_holder(&service, &key, true).await else { return };
                    let deletion = Deletion { key, value: None, client: client.clone(), sent_at };
                    let present = held.map(|held| HoldId::from_value(&held.value));
                    this.deletions.report_read(deletion, KeyScope::Declared, present, read_at).await;
                };
                join_all(keys.map(report)).await;
            }));
        }
    }

    /// Records the values that a client's write has left in `keys` on the masters, for later quorum decisions.
    pub async fn record_key_history(&self, masters: &MasterCallers, keys: &[LockKey]) {
        self.node.store.quorum_commands().record_key_placement(masters, keys).await;
    }

    /// Returns `true` if `key` exists as ordinary data, which a majority vote on `SET NX` would miss. Otherwise the store remembers that
    /// `value` will be on several masters.
    pub async fn prepare_set_nx(&self, masters: &MasterCallers, key: &LockKey, value: &[u8]) -> bool {
        self.node.store.quorum_commands().check_set_nx_conflict(masters, key, value).await
    }
}
