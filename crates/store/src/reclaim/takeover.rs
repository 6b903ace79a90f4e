//! Reads the keys that another node has named, and enters them into the ledgers.

use futures_util::future::join_all;

use super::ReclaimStore;
use super::set_locks::KEYS_PER_SCRIPT_MAX as SET_LOCKS_PER_SCRIPT_MAX;
use crate::error::Result;
use lockgate_core::domain::{Db, LockKey};
use lockgate_core::reclaim::{Chunk, KeyState, StoredName};
use lockgate_upstream::call::caller::LinkCaller;

impl ReclaimStore<'_> {
    /// Returns the number of names in `chunk`, less those whose keys this node may not read. `service_in` returns Lockgate's own caller in
    /// a database. See [`StoredName::origin_of`] for `is_current`.
    pub async fn take_over(
        &self,
        chunk: Chunk,
        is_current: bool,
        service_in: impl Fn(Db) -> LinkCaller,
    ) -> Result<u64> {
        let leases = &self.runner.leases;
        let Chunk { mut names, released } = chunk;
        let ledgers = leases.ledgers();
        if !released.is_empty() {
            ledgers[fastrand::usize(..ledgers.len())].lock().inherit_released(&released, leases.now());
        }
        let mut count = names.len() as u64;
        names.iter().for_each(|name| self.inherit_history(name, !name.needs_read()));
        names.retain(StoredName::needs_read);
        names.sort_by_key(|name| (name.key.db, name.key.holder().is_some()));
        let has_set_lock = names.iter().any(|name| leases.is_set_lock(&name.key));
        let groups = self.group_for_reads(&names, |name| &name.key);
        let groups =
            groups.flat_map(|group| group.chunks(if has_set_lock { SET_LOCKS_PER_SCRIPT_MAX } else { usize::MAX }));
        let read = async |names: &[StoredName]| (names.len(), self.read_named(names, is_current, &service_in).await);
        for (len, outcome) in join_all(groups.map(read)).await {
            match outcome {
                // A key that this node may not read must not stop the takeover of the others.
                Err(error) if error.is_permanent_refusal() && !error.is_redirect() => count -= len as u64,
                outcome => outcome?,
            }
        }
        Ok(count)
    }

    async fn read_named(
        &self,
        names: &[StoredName],
        is_current: bool,
        service_in: impl Fn(Db) -> LinkCaller,
    ) -> Result<()> {
        let keys: Vec<LockKey> = names.iter().map(|name| name.key.clone()).collect();
        let origin_of = |index: usize, state: KeyState<'_>| {
            let origin = names[index].origin_of(state, is_current);
            if origin.is_none() {
                self.inherit_history(&names[index], true);
            }
            origin
        };
        self.read_and_record(&service_in(keys[0].db), &keys, origin_of).await
    }

    fn inherit_history(&self, name: &StoredName, has_ended: bool) {
        let Some(history) = &name.history else { return };
        let (leases, fences) = (&self.runner.leases, &self.runner.fences);
        fences.observe_fence(history.number(), fences.upstream_now_us());
        leases.ledger(&name.key).inherit_history(&name.key, history, has_ended, leases.now());
    }
}
