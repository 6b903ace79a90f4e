//! Reads keys on which a lease may have changed without a lock script.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::join_all;

use super::parse_key_state;
use crate::companion;
use crate::companion::KeyLayout;
use crate::error::Result;
use crate::error::unexpected_reply;
use crate::group::GroupArgs;
use crate::plain::call;
use crate::script::{self, ScriptArgs};
use crate::scripted::runner::ScriptRunner;
use lockgate_core::domain::LockKey;
use lockgate_core::group::is_group_marker;
use lockgate_core::reclaim::{Fact, KeyState, Snapshot};
use lockgate_core::reclaim::{HeldLeases, Mark};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::call::{Admission, Caller};
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::epoch::Epoch;

pub struct ReclaimStore<'a> {
    pub(crate) runner: &'a ScriptRunner,
    pub(crate) key_layout: KeyLayout,
    pub(crate) node: &'a str,
}

impl ReclaimStore<'_> {
    pub(super) fn group_args<'a>(&'a self, key: &'a LockKey) -> GroupArgs<'a> {
        GroupArgs { layout: self.key_layout, node: self.node, clock_estimate_us: self.runner.clock_estimate_us(), key }
    }

    /// Identifies the master of `key`, which costs no request unless the link is new. Returns its epoch.
    pub async fn identify(&self, caller: &LinkCaller, key: &[u8]) -> Result<Option<Arc<Epoch>>> {
        let caller = self.runner.pin_to_identified_master(caller, key).await?;
        Ok(if let Admission::Epoch(epoch) = caller.admission(key) { Some(epoch) } else { None })
    }

    /// Resolves when the master of `key` has recovered. Returns its epoch, or `None` without reclaim.
    pub async fn wait_for_recovery(&self, caller: &LinkCaller, key: &[u8]) -> Result<Option<Arc<Epoch>>> {
        if self.runner.leases.gate().is_none() {
            return Ok(None);
        }
        Ok(self.runner.admit(caller, key).await?.epoch)
    }

    /// The epoch of the master of `key`, if it is known without a request and open.
    pub fn open_epoch(&self, caller: &LinkCaller, key: &[u8]) -> Option<Arc<Epoch>> {
        caller.identified_epoch(key).filter(|epoch| epoch.is_open())
    }

    /// Reads `keys`, which are in the database of `caller`, and updates their leases. A key that cannot be read is checked again later.
    pub async fn inspect(&self, caller: &LinkCaller, keys: &[LockKey]) {
        let keys_per_script = if self.key_layout == KeyLayout::Plain { keys.len().max(1) } else { 1 };
        let inspect = |keys| {
            self.inspect_in_one_script(caller, keys, |_, state| Some(Fact::Read(state))).map(move |outcome| {
                let leases = &self.runner.leases;
                keys.iter()
                    .filter(|_| outcome.is_err())
                    .for_each(|key| leases.ledger(key).repeat_check(key, leases.now()));
            })
        };
        let by_kind = keys.chunk_by(|one, next| one.holder().is_none() && next.holder().is_none());
        join_all(by_kind.flat_map(|keys| keys.chunks(keys_per_script)).map(inspect)).await;
    }

    /// Records what `to_fact` makes of the index and the state of each key.
    pub(super) async fn inspect_in_one_script(
        &self,
        caller: &LinkCaller,
        keys: &[LockKey],
        to_fact: impl Fn(usize, KeyState<'_>) -> Option<Fact<'_>>,
    ) -> Result<()> {
        let names: Vec<&[u8]> = keys.iter().map(LockKey::lock_name).collect();
        let is_hold_key = keys[0].holder().is_some();
        let encode = |_| {
            let mut args = ScriptArgs::new(&names, &[]);
            if is_hold_key {
                self.group_args(&keys[0]).append_to(&mut args, b"");
            }
            Ok((&*script::INSPECT, args))
        };
        let (reply, receipt) = self.runner.run_admitted(caller, names[0], encode).await?;
        for (index, (key, reply)) in keys.iter().zip(reply?.as_array()?).enumerate() {
            let state = match parse_key_state(&self.runner.leases, key, reply)? {
                KeyState::Expiring { value: Some(value), .. } if is_hold_key && is_group_marker(value) => {
                    KeyState::Absent
                }
                state => state,
            };
            if let Some(fact) = to_fact(index, state) {
                self.runner.leases.record(key, fact, &receipt)?;
            }
        }
        Ok(())
    }

    /// Writes `node`'s mark into the roster of the master with `first_slot`, if its epoch is open. The mark goes over a link that was identified,
    /// because on a master that is yet to be recovered it would vouch for lost writes.
    pub async fn write_mark(
        &self,
        caller: &LinkCaller,
        first_slot: Option<Slot>,
        node: &str,
        slots_hash: u64,
        leases: HeldLeases,
    ) -> Result<()> {
        let [roster, _] = companion::roster_keys(first_slot);
        let caller = self.runner.pin_to_identified_master(caller, &roster).await?;
        let pinned = if caller.is_cluster() { caller.pin_to_link_for_key(&roster) } else { Some(caller.clone()) };
        let Some(pinned) = pinned.filter(|_| self.open_epoch(&caller, &roster).is_some()) else { return Ok(()) };
        let (field, value) = Mark { at: self.runner.leases.now(), slots_hash, leases }.encode(node);
        call(&pinned, &[b"HSET", &roster, field.as_bytes(), value.as_bytes()]).await.map(drop)
    }

    /// Enters a library's lock into the registry that was taken before it was known to be one. `tokens` are those that may hold it.
    /// Returns the index of the one that does, and the rest of its lease.
    pub async fn adopt(&self, caller: &LinkCaller, key: &LockKey, tokens: &[&[u8]]) -> Result<Option<(usize, u64)>> {
        let encode = |_| Ok((&*script::INSPECT, ScriptArgs::new(&[&key.name], &[])));
        let (reply, receipt) = self.runner.run_admitted(caller, &key.name, encode).await?;
        let reply = reply?;
        let state = parse_key_state(&self.runner.leases, key, reply.as_array()?.first().ok_or_else(unexpected_reply)?)?;
        let KeyState::Expiring { value: Some(value), left_ms } = state else { return Ok(None) };
        let snapshot = Snapshot::parse(value);
        let is_stored = |token: &&[u8]| snapshot.as_ref().map_or(*token == value, |lock| lock.get(token).is_some());
        let Some(index) = tokens.iter().position(is_stored) else { return Ok(None) };
        self.runner.leases.record(key, Fact::Held { value, left_ms }, &receipt)?;
        Ok(Some((index, left_ms)))
    }
}
