//! Keeps track of the locks that a plain `SET` takes. They may have no expiry, so they can be older than every node, and no time ends them.

use std::rc::Rc;
use std::time::Duration;

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_locks::events::{EndCause, Ended, HoldChange};
use lockgate_locks::holds::Holds;
use lockgate_node::hold_id::HoldId;
use lockgate_node::settings::{LockKeyRules, ReloadableRules};
use lockgate_store::{RegistryControl, StoreError};
use lockgate_upstream::router::Router;

use crate::context::RecoveryContext;

/// How often a node looks for a reason to search, and repeats a search that has failed.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Adopts the set locks at the start, after a change of the rules and when a peer has gone, until dropped.
pub async fn adopt_set_locks(recovery: &RecoveryContext, router: &Rc<Router>) {
    let rules = &recovery.node.settings.lock_keys;
    let mut searched_after = None;
    while recovery.leases.gate().is_some() {
        let changes = Some((rules.version(), recovery.node.membership.roster().departure_count()));
        if changes != searched_after && !recovery.peers.is_stopping() {
            match search(recovery, rules, router).await {
                Ok(()) => searched_after = changes,
                Err(error) if error.is_permanent_refusal() && !error.is_redirect() => {
                    searched_after = changes;
                    tracing::warn!(%error, "could not read the existing locks of set_acquires rules; a failover can lose them");
                }
                Err(_) => {}
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    std::future::pending().await
}

async fn search(recovery: &RecoveryContext, rules: &ReloadableRules, router: &Rc<Router>) -> Result<(), StoreError> {
    let rules = rules.read(LockKeyRules::clone);
    if !rules.has_set_locks() {
        return Ok(());
    }
    let store = recovery.node.store.recovery_store();
    let mut databases = store.used_databases(&router.service_caller(router.url_db())).await?;
    databases.retain(|db| *db != router.url_db());
    for db in [router.url_db()].into_iter().chain(databases) {
        for rule in rules.all().filter(|rule| rule.set_acquires) {
            store.adopt_set_locks(&router.service_caller(db), db, rule.name.as_bytes()).await?;
        }
    }
    Ok(())
}

/// Forgets this node's hold on `key` if it has no expiry, and a read has shown that it is gone.
pub(super) fn end_vanished_hold(leases: &RegistryControl, holds: &Holds, key: &LockKey, now: MonotonicTime) {
    let Some(hold) = holds.table().open_hold(key).filter(|hold| hold.is_unlimited() && leases.is_set_lock(key)) else {
        return;
    };
    if leases.read_lease(key.cached_hash(), key.db, &key.name, HoldId::from_value) != Some(hold.id) {
        let ended = Ended { cause: EndCause::TokenGone, owner: b"", hold: Some(hold.id), fence: None, client: None };
        holds.apply(key, HoldChange::Ended(ended), now);
    }
}
