//! Records another node's leases in the ledgers: the keys of its lease index, which are read from the master, and its copies.

use futures_util::future::join_all;

use super::set_locks::KEYS_PER_SCRIPT_MAX as SET_LOCKS_PER_SCRIPT_MAX;
use super::{Access, RecoveryStore};
use crate::error::Result;
use crate::lease_registry::Receipt;
use lockgate_core::domain::{Db, Fence, LockKey};
use lockgate_core::recovery::{Chunk, IndexedKey, KeyState, LeaseCopy, Origin, Release};
use lockgate_upstream::call::caller::LinkCaller;

impl RecoveryStore<'_> {
    /// Returns the number of keys in `chunk`, less those that this node may not read. `service_in` returns Lockgate's own caller in a
    /// database. See [`IndexedKey::origin_of`] for `is_current`.
    pub async fn take_over(
        &self,
        chunk: Chunk,
        is_current: bool,
        service_in: impl Fn(Db) -> LinkCaller,
    ) -> Result<u64> {
        let leases = &self.runner.leases;
        let Chunk { keys: mut entries, released } = chunk;
        let ledgers = leases.ledgers();
        if !released.is_empty() {
            ledgers[fastrand::usize(..ledgers.len())].lock().inherit_released(&released, leases.now());
        }
        let mut count = entries.len() as u64;
        entries.iter().for_each(|entry| self.apply_handover(entry, !entry.needs_read()));
        entries.retain(IndexedKey::needs_read);
        entries.sort_by_key(|entry| (entry.key.db, entry.key.holder().is_some()));
        let has_set_lock = entries.iter().any(|entry| leases.is_set_lock(&entry.key));
        let groups = self.group_for_reads(&entries, |entry| &entry.key);
        let groups =
            groups.flat_map(|group| group.chunks(if has_set_lock { SET_LOCKS_PER_SCRIPT_MAX } else { usize::MAX }));
        let read =
            async |entries: &[IndexedKey]| (entries.len(), self.read_indexed(entries, is_current, &service_in).await);
        for (len, outcome) in join_all(groups.map(read)).await {
            match outcome {
                // A key that this node may not read must not stop the takeover of the others.
                Err(error) if error.is_permanent_refusal() && !error.is_redirect() => count -= len as u64,
                outcome => outcome?,
            }
        }
        Ok(count)
    }

    /// Waits until this node has recovered the master of each copy.
    pub async fn wait_for_masters_of(&self, copies: &[LeaseCopy], service_in: impl Fn(Db) -> LinkCaller) -> Result<()> {
        for copies in copies.chunk_by(|one, next| one.key.db == next.key.db) {
            let service = service_in(copies[0].key.db);
            for copy in copies {
                self.wait_for_recovery(&service, copy.key.lock_name(), Access::Grant).await?;
            }
        }
        Ok(())
    }

    /// Waits until the master of each copy has recovered, so that the next recovery includes the copy.
    pub async fn keep_copies(&self, copies: &[LeaseCopy], service_in: impl Fn(Db) -> LinkCaller) -> Result<()> {
        for copies in copies.chunk_by(|one, next| one.key.db == next.key.db) {
            let service = service_in(copies[0].key.db);
            for copy in copies {
                let epoch = self.wait_for_recovery(&service, copy.key.lock_name(), Access::Grant).await?;
                let receipt = Receipt { position: copy.position, ..self.runner.receipt(epoch, &copy.key, copy.number) };
                let is_outdated = self.runner.leases.ledger(&copy.key).number_of(&copy.key) > copy.number;
                let released = (copy.released_fence > 0 && !is_outdated)
                    .then_some((Release::Fenced(Fence(copy.released_fence)), 0));
                self.runner.leases.record(&copy.key, (copy.state(), Origin::Copy), released, &receipt)?;
            }
        }
        Ok(())
    }

    async fn read_indexed(
        &self,
        entries: &[IndexedKey],
        is_current: bool,
        service_in: impl Fn(Db) -> LinkCaller,
    ) -> Result<()> {
        let keys: Vec<LockKey> = entries.iter().map(|entry| entry.key.clone()).collect();
        let origin_of = |index: usize, state: KeyState<'_>| {
            let origin = entries[index].origin_of(state, is_current);
            if origin.is_none() {
                self.apply_handover(&entries[index], true);
            }
            origin
        };
        self.read_and_record(&service_in(keys[0].db), &keys, origin_of).await?;
        keys.iter().for_each(|key| self.runner.leases.ledger(key).mark_inherited(key));
        Ok(())
    }

    fn apply_handover(&self, entry: &IndexedKey, has_ended: bool) {
        let Some(handover) = &entry.handover else { return };
        let leases = &self.runner.leases;
        let fences = &self.runner.fences;
        fences.observe_fence(handover.number(), fences.upstream_now_us());
        leases.ledger(&entry.key).apply_handover(&entry.key, handover, has_ended, leases.now());
    }
}
