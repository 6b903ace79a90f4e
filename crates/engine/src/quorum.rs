//! Routes and replicates a client's ordinary Redis commands on lock keys when the upstream is a quorum of masters.

use std::sync::Arc;

use lockgate_core::domain::LockKey;
use lockgate_resp::commands::lock_writes::LockKeyUse;
use lockgate_store::StoreError;
use lockgate_store::quorum::{CommandRoute, KeyChange, MasterCallers, PendingReplication};
use lockgate_upstream::call::Caller;

use crate::call::QueueDriver;
use crate::error::LockError;
use crate::shared::Shared;

/// Keeps a client's own writes to lock keys consistent across the masters.
pub struct QuorumWrites {
    pub(crate) shared: Arc<Shared>,
    pub(crate) queues: Arc<QueueDriver>,
}

impl QuorumWrites {
    /// Decides on which masters a command on the lock keys `keys` runs. The error is the reply line for the client.
    pub async fn route<C: Caller>(
        &self,
        masters: &MasterCallers<C>,
        keys: &[LockKey],
        usage: LockKeyUse,
    ) -> Result<CommandRoute, String> {
        match self.shared.store.client_keys().route(masters, keys, usage).await.map_err(error_reply)? {
            CommandRoute::Replicated(pending) if self.shared.is_audit_blocked() && !pending.is_data_only() => {
                Err(LockError::AuditBlocked.to_string())
            }
            route => Ok(route),
        }
    }

    /// Runs a client's write to the lock keys `keys` on every master: the majority's reply, or an error line.
    pub async fn write_everywhere<C: Caller>(
        &self,
        caller: &C,
        keys: &[LockKey],
        command: &[u8],
        ignored: &[usize],
    ) -> Result<Vec<u8>, String> {
        if self.shared.is_audit_blocked() {
            return Err(LockError::AuditBlocked.to_string());
        }
        let reply = self.shared.store.client_keys().broadcast(caller, keys, command, ignored).await;
        // Recheck the keys now, so that their waiters need not wait for a change notification.
        keys.iter().for_each(|key| self.queues.recheck_key(key));
        reply.map_err(error_reply)
    }

    /// Copies the effect of a command from the master that holds the quorum's data to the other masters.
    pub async fn replicate<C: Caller>(
        &self,
        masters: &MasterCallers<C>,
        pending: PendingReplication,
        changes: Vec<KeyChange>,
    ) -> Result<(), String> {
        let keys = pending.keys().to_vec();
        let outcome = self.shared.store.client_keys().replicate(masters, pending, changes).await;
        keys.iter().for_each(|key| self.queues.recheck_key(key));
        outcome.map_err(error_reply)
    }

    /// Records the values that a client's write has left in `keys` on the masters, for later quorum decisions.
    pub async fn observe<C: Caller>(&self, masters: &MasterCallers<C>, keys: &[LockKey]) {
        self.shared.store.client_keys().record_key_history(masters, keys).await;
    }

    /// See [`ClientKeys::prepare_set_nx`](lockgate_store::quorum::ClientKeys::prepare_set_nx).
    pub async fn prepare_set_nx<C: Caller>(&self, masters: &MasterCallers<C>, key: &LockKey, value: &[u8]) -> bool {
        self.shared.store.client_keys().prepare_set_nx(masters, key, value).await
    }

    /// Whether `command` runs a script whose text is known and uses keys that it does not declare.
    pub fn script_uses_undeclared_keys(&self, command: &[u8]) -> bool {
        self.shared.store.client_keys().script_uses_undeclared_keys(command)
    }
}

fn error_reply(error: StoreError) -> String {
    LockError::from(error).to_string()
}
