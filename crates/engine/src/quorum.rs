//! What only a quorum needs: routing a client's own commands on lock keys, and checking that a majority can grant locks.

use std::sync::Arc;

use super::{AUDIT_UNAVAILABLE, LockService};
use lockgate_core::domain::{Db, LockKey};
use lockgate_health::VoteProblem;
use lockgate_resp::commands::lock_writes::LockKeyUse;
use lockgate_store::StoreError;
use lockgate_store::quorum::{CommandRoute, Eligibility, KeyChange, MasterCallers, PendingReplication};
use lockgate_upstream::call::Caller;

impl LockService {
    /// Where a command on the lock keys `keys` runs, or the error line for its client.
    pub async fn route<C: Caller>(
        &self,
        masters: &MasterCallers<C>,
        keys: &[LockKey],
        usage: LockKeyUse,
    ) -> Result<CommandRoute, String> {
        match self.store.route(masters, keys, usage).await.map_err(StoreError::into_error_reply)? {
            CommandRoute::Replicated(pending) if self.is_audit_blocked() && !pending.is_data_only() => {
                Err(AUDIT_UNAVAILABLE.into())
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
        if self.is_audit_blocked() {
            return Err(AUDIT_UNAVAILABLE.into());
        }
        let reply = self.store.broadcast(caller, keys, command, ignored).await;
        // Waiters need not wait for a change notification.
        keys.iter().for_each(|key| self.recheck_key(key));
        reply.map_err(StoreError::into_error_reply)
    }

    /// Copies the effect of a command that ran on the first master to the others.
    pub async fn replicate<C: Caller>(
        &self,
        masters: &MasterCallers<C>,
        pending: PendingReplication,
        changes: Vec<KeyChange>,
    ) -> Result<(), String> {
        let keys = pending.keys().to_vec();
        let outcome = self.store.replicate(masters, pending, changes).await;
        keys.iter().for_each(|key| self.recheck_key(key));
        outcome.map_err(StoreError::into_error_reply)
    }

    /// See [`Store::observe`](lockgate_store::Store::observe).
    pub async fn observe<C: Caller>(&self, masters: &MasterCallers<C>, keys: &[LockKey]) {
        self.store.record_key_history(masters, keys).await;
    }

    /// See [`Store::prepare_set_nx`](lockgate_store::Store::prepare_set_nx).
    pub async fn prepare_set_nx<C: Caller>(&self, masters: &MasterCallers<C>, key: &LockKey, value: &[u8]) -> bool {
        self.store.prepare_set_nx(masters, key, value).await
    }

    /// Whether `command` runs a script whose text is known and uses keys that it does not declare.
    pub fn script_uses_undeclared_keys(&self, command: &[u8]) -> bool {
        self.store.script_uses_undeclared_keys(command)
    }

    /// Checks the votes of `masters` whenever health is requested, until dropped. `addresses` are in the same order.
    pub async fn check_votes<C: Caller>(self: &Arc<Self>, masters: &[C], addresses: &[String], db: Db) {
        let checks = self.probed_masters.votes();
        loop {
            checks.requested().await;
            let started = self.now();
            let votes = self.store.eligibility(masters, db).await;
            let problems =
                addresses.iter().zip(votes).filter_map(|(address, vote)| Some((address.clone(), problem(vote)?)));
            checks.publish(problems.collect(), started);
        }
    }
}

fn problem(vote: Eligibility) -> Option<VoteProblem> {
    match vote {
        Eligibility::Guarded { left_ms, new_run } => Some(VoteProblem::Guarded { left_ms, is_new: new_run.is_some() }),
        // Without credentials in the URL, locks are taken as the clients' users.
        Eligibility::Refusing(line) if line.starts_with("NOAUTH") => None,
        Eligibility::Refusing(line) => Some(VoteProblem::Refusing(line)),
        // The health probe of each master reports whether it answers.
        Eligibility::Eligible | Eligibility::Unresponsive => None,
    }
}
