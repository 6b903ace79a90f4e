//! Protects a lock whose grant no running node has seen. Its waiters get it listed, and an operator takes a listed lock to be protected.

use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use lockgate_core::domain::{FastMap, LockKey, MonotonicTime};
use lockgate_core::fair::is_token;
use lockgate_core::group::is_group_marker;
use lockgate_core::value::LockValue;
use lockgate_store::HeldLock;
use lockgate_upstream::router::Router;

use super::table::DetectionTable;
use crate::fair::FairKeys;

/// Shorter holds are not looked at, so that a busy lock costs no read.
const CHECK_INTERVAL_MS: u64 = 1000;
/// How many keys are read at once.
const KEYS_PER_BATCH: usize = 64;

/// Runs until dropped. `is_holder_known` asks all nodes whether one of them knows a hold.
pub async fn protect_unknown_holders(
    fair: &FairKeys,
    table: &DetectionTable,
    router: &Rc<Router>,
    is_holder_known: impl AsyncFn(&LockKey, &HeldLock) -> bool,
) {
    let store = &fair.node.store;
    let protect = async |key: &LockKey| {
        let service = router.service_caller(key.db);
        let Ok(Some(held)) = store.read_holder(&service, key, true).await else { return };
        let scope = table.scope_of(key);
        let value = &*held.value;
        let is_of_library = LockValue::parse(value).is_none() && !is_group_marker(value);
        let is_lock = scope.is_declared() || (is_token(value) && scope.is_lock_attempt(value, true, false));
        if is_of_library && is_lock && !is_holder_known(key, &held).await {
            // The next check tries again after an error.
            if store.recovery_store().adopt_string(&service, key, value).await.is_ok() {
                fair.protect_adopted(key, held.left_ms.unwrap_or(u64::MAX));
            }
        }
    };
    // How many checks in a row have found calls in the key's wait queue.
    let mut queued = FastMap::<LockKey, u64>::default();
    loop {
        tokio::time::sleep(Duration::from_millis(CHECK_INTERVAL_MS)).await;
        let checked_at = MonotonicTime(fair.node.clock.now().0.saturating_sub(CHECK_INTERVAL_MS * 1000));
        let mut keys = fair.table().keys_awaited_since(checked_at);
        let count = |(key, _)| {
            let count = queued.get(&key).map_or(1, |count| count + 1);
            (key, count)
        };
        queued = fair.wait_queues.queue_lengths(usize::MAX).into_iter().map(count).collect();
        // Waiting costs no commands, so such a key is read once. Its later holders come from the queues.
        keys.extend(queued.iter().filter(|(_, count)| **count == 2).map(|(key, _)| key.clone()));
        keys.retain(|key| {
            store.leases().is_recording()
                && table.scope_of(key).has_library_locks()
                && fair.node.settings.lock_keys.read(|rules| rules.is_intercepted(&key.name))
                && !store.leases().has_lock(key)
        });
        for keys in keys.chunks(KEYS_PER_BATCH) {
            join_all(keys.iter().map(&protect)).await;
        }
    }
}
