//! Stores the list of a stopping node's leases, and takes such a list over. The roster says how many chunks a list has.

use futures_util::future::join_all;

use super::ReclaimStore;
use crate::companion;
use crate::error::Result;
use crate::plain::call;
use crate::reply::Reply;
use lockgate_core::domain::{Db, LockKey};
use lockgate_core::reclaim::{KeyState, LeaseChunk, Origin, Roster, StoredLease, StoredList};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::cluster::slot::Slot;

/// The stored leases on one master.
pub struct StoredLeases<'a> {
    pub store: ReclaimStore<'a>,
    /// Lockgate's own caller in the URL's database.
    pub service: LinkCaller,
    pub first_slot: Option<Slot>,
}

impl StoredLeases<'_> {
    /// Reads the roster without a script, so that a node which has not used locks stays out of recoveries.
    pub async fn read_roster(&self) -> Result<Roster> {
        let [roster, _] = companion::roster_keys(self.first_slot);
        Ok(super::parse_roster(call(&self.service, &[b"HGETALL", &roster]).await?.as_array()?))
    }

    /// Stores `chunks` as the list of `node`. It is announced first, so that a part of it is found if time runs out.
    pub async fn write(&self, node: &str, chunks: &[LeaseChunk]) -> Result<()> {
        let [roster, _] = companion::roster_keys(self.first_slot);
        let list = StoredList { node, chunk_count: chunks.len() };
        call(&self.service, &[b"HSET", &roster, list.field().as_bytes(), chunks.len().to_string().as_bytes()]).await?;
        for (number, LeaseChunk { bytes, left_ms }) in chunks.iter().enumerate() {
            let key = companion::stored_leases_key(self.first_slot, node, number);
            call(&self.service, &[b"SET", &key, bytes, b"PX", left_ms.to_string().as_bytes()]).await?;
        }
        Ok(())
    }

    /// Enters the leases of `list` into the registry, and deletes the list. `service_in` returns Lockgate's own caller in a database.
    /// A node that `is_stopping` may have passed its registry on already, so it leaves the rest of the list to the next one.
    pub async fn take_over(
        &self,
        list: StoredList<'_>,
        service_in: impl Fn(Db) -> LinkCaller,
        is_stopping: impl Fn() -> bool,
    ) -> Result<()> {
        for number in 0..list.chunk_count {
            let key = companion::stored_leases_key(self.first_slot, list.node, number);
            // The chunk may have expired, or another node may have taken it.
            if let Reply::Text(chunk) = call(&self.service, &[b"GET", &key]).await? {
                self.record_leases(LeaseChunk::decode(&chunk), &service_in).await?;
                if is_stopping() {
                    return Ok(());
                }
                call(&self.service, &[b"DEL", &key]).await?;
            }
        }
        let [roster, _] = companion::roster_keys(self.first_slot);
        call(&self.service, &[b"HDEL", &roster, list.field().as_bytes()]).await.map(drop)
    }

    async fn record_leases(&self, mut leases: Vec<StoredLease>, service_in: &impl Fn(Db) -> LinkCaller) -> Result<()> {
        leases.sort_by_key(|lease| (lease.key.db, lease.key.holder().is_some()));
        let adopt = async |leases: &[StoredLease]| {
            let keys: Vec<LockKey> = leases.iter().map(|lease| lease.key.clone()).collect();
            let origin_of = |index: usize, state: KeyState<'_>| leases[index].is_held_in(state).then_some(Origin::Take);
            self.store.read_and_record(&service_in(keys[0].db), &keys, origin_of).await
        };
        let outcomes = join_all(self.store.group_for_reads(&leases, |lease| &lease.key).map(adopt)).await;
        // A key that this node may not read must not keep it from the other chunks.
        let mut errors = outcomes.into_iter().filter_map(Result::err);
        errors.find(|error| !error.is_permanent_refusal() || error.is_redirect()).map_or(Ok(()), Err)
    }
}
