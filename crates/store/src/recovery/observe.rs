//! Finds out whether a master has recovered, and enters keys into the ledgers that this node has not written itself.

use std::sync::Arc;

use futures_util::future::join_all;

use super::read::{KeyReader, ReadOptions};
use crate::companion::KeyLayout;
use crate::error::{BoxedResult, Result};
use crate::group::GroupArgs;
use crate::lease_registry::Numbering;
use crate::scripted::runner::{Access, ScriptRunner};
use lockgate_core::domain::LockKey;
use lockgate_core::recovery::{KeyState, Origin, Snapshot};
use lockgate_upstream::call::Admission;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::epoch::{Epoch, WriteEpoch};

const KEYS_PER_SCRIPT_MAX: usize = 256;

pub struct RecoveryStore<'a> {
    pub(crate) runner: &'a Arc<ScriptRunner>,
    pub(crate) node: &'a str,
}

impl RecoveryStore<'_> {
    pub(super) fn group_args<'a>(&'a self, key: &'a LockKey) -> GroupArgs<'a> {
        GroupArgs {
            layout: self.runner.key_layout(),
            node: self.node,
            clock_estimate_us: self.runner.clock_estimate_us(),
            key,
        }
    }

    /// Identifies the master of `key`, which costs no request unless the link is new. Returns its epoch.
    pub async fn identify(&self, caller: &LinkCaller, key: &[u8]) -> Result<Option<Arc<Epoch>>> {
        let caller = self.runner.pin_to_identified_master(caller, key).await?;
        Ok(if let Admission::Epoch(epoch) = caller.admission(key) { Some(epoch.into_epoch()) } else { None })
    }

    /// Resolves when the master of `key` has recovered. Returns its epoch, or `None` if the call is to run without one.
    pub fn wait_for_recovery<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a [u8],
        access: Access,
    ) -> BoxedResult<'a, Option<WriteEpoch>> {
        Box::pin(async move {
            if self.runner.leases.gate().is_none() {
                return Ok(None);
            }
            Ok(self.runner.admit(caller, key, access).await?.epoch)
        })
    }

    /// The epoch of the master of `key`, if it is known without a request and open.
    pub fn open_epoch(&self, caller: &LinkCaller, key: &[u8]) -> Option<WriteEpoch> {
        caller.identified_epoch(key).filter(|epoch| epoch.is_open())
    }

    /// Pins `caller` to the master of `key`. `None` unless the epoch of that master is open.
    pub async fn pin_to_open_master(&self, caller: &LinkCaller, key: &[u8]) -> Result<Option<LinkCaller>> {
        let caller = self.runner.pin_to_identified_master(caller, key).await?;
        Ok(self.open_epoch(&caller, key).map(|_| caller))
    }

    /// Splits `keys` into groups that one script can read.
    pub(super) fn group_for_reads<'k, T>(
        &self,
        keys: &'k [T],
        key_of: fn(&T) -> &LockKey,
    ) -> impl Iterator<Item = &'k [T]> {
        let has_one_counter = self.runner.key_layout() == KeyLayout::PerDatabase;
        let can_share_script = move |one: &T, next: &T| {
            let one = key_of(one);
            let next = key_of(next);
            has_one_counter && one.db == next.db && one.holder().is_none() && next.holder().is_none()
        };
        keys.chunk_by(can_share_script).flat_map(|keys| keys.chunks(KEYS_PER_SCRIPT_MAX))
    }

    /// Reads locks of this node again. `service` returns Lockgate's own caller in a key's database. Returns the keys that could not be
    /// read, which are checked later.
    pub async fn check<'k>(&self, keys: &'k [LockKey], service: impl Fn(&LockKey) -> LinkCaller) -> Vec<&'k LockKey> {
        let leases = &self.runner.leases;
        let check = async |keys: &'k [LockKey]| {
            let outcome = self.read_and_record(&service(&keys[0]), keys, |_, _| Some(Origin::Check)).await;
            if outcome.is_ok() { &[] } else { keys }
        };
        let failed: Vec<_> =
            join_all(self.group_for_reads(keys, |key| key).map(check)).await.into_iter().flatten().collect();
        failed.iter().for_each(|key| leases.ledger(key).repeat_check(key, leases.now()));
        failed
    }

    /// Reads one group of keys, and records those for whose index and state `origin_of` returns an origin.
    pub(super) async fn read_and_record(
        &self,
        caller: &LinkCaller,
        keys: &[LockKey],
        mut origin_of: impl FnMut(usize, KeyState<'_>) -> Option<Origin>,
    ) -> Result<()> {
        let leases = &self.runner.leases;
        let numbers: Vec<u64> = keys.iter().map(|key| leases.ledger(key).number_of(key)).collect();
        let options = ReadOptions { node: self.node, ..ReadOptions::default() };
        let (contents, receipt) = KeyReader { runner: self.runner }.read(caller, keys, options).await?;
        for (index, (key, content)) in keys.iter().zip(&contents).enumerate() {
            let Some(origin) = origin_of(index, content.state()) else { continue };
            match &receipt.epoch {
                // No key exists. A number would bring the counter back into a database that was flushed.
                Some(epoch) if receipt.numbering == Numbering::Unchanged => {
                    let mut ledger = leases.ledger(key);
                    if !epoch.has_ended_for(key.lock_name()) {
                        ledger.forget(key, numbers[index], receipt.replied_at);
                    }
                }
                _ => leases.record(key, (content.state(), origin), [], &receipt)?,
            }
        }
        Ok(())
    }

    /// Enters a lock into the registry that was taken without a record, as before its detection. `tokens` are those that may hold it.
    /// Returns the index of the one that does, and the rest of its lease.
    pub async fn adopt(&self, caller: &LinkCaller, key: &LockKey, tokens: &[&[u8]]) -> Result<Option<(usize, u64)>> {
        let mut holder = None;
        let find_holder = |_, state: KeyState<'_>| {
            let KeyState::Present { content: Ok(value), left_ms: Some(left_ms) } = state else { return None };
            let snapshot = Snapshot::parse(value);
            let is_stored = |token: &&[u8]| snapshot.as_ref().map_or(*token == value, |lock| lock.get(token).is_some());
            holder = Some((tokens.iter().position(is_stored)?, left_ms));
            Some(Origin::Take)
        };
        self.read_and_record(caller, std::slice::from_ref(key), find_holder).await?;
        Ok(holder)
    }

    /// Like [`Self::adopt`], for a string with `value` that need not expire.
    pub async fn adopt_string(&self, caller: &LinkCaller, key: &LockKey, value: &[u8]) -> Result<()> {
        let has_value = |_, state: KeyState<'_>| match state {
            KeyState::Present { content, .. } if content.is_err() || content == Ok(value) => Some(Origin::Take),
            _ => None,
        };
        self.read_and_record(caller, std::slice::from_ref(key), has_value).await
    }
}
