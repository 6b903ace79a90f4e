//! The commands on one node's lease index on one master. The roster says which chunks it has.

use std::ops::Range;

use futures_util::future::try_join_all;
use lockgate_store::plain::call;
use lockgate_store::recovery::RecoveryStore;
use lockgate_store::reply::Reply;
use lockgate_store::{ErrorKind, Result, companion};

use super::roster_reply::parse_roster;
use crate::logic::{IndexManifest, LeaseCount, NodeRecord, Roster, StoredIndex};
use lockgate_core::recovery::EncodedChunk;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::cluster::slot::Slot;

/// Clients' commands share the link, and wait behind these.
const CHUNKS_IN_FLIGHT_MAX: usize = 16;
const SMALL_COMMANDS_IN_FLIGHT_MAX: usize = 256;

pub struct IndexStore<'a> {
    /// Lockgate's own caller in the database of the rosters.
    pub service: LinkCaller,
    pub roster_slot: Option<Slot>,
    pub node: &'a str,
}

/// Reads a roster without a script, so that a node which has not used locks stays out of recoveries.
pub async fn read_roster(service: &LinkCaller, roster_slot: Option<Slot>) -> Result<Roster> {
    let [roster, _] = companion::roster_keys(roster_slot);
    Ok(parse_roster(call(service, &[b"HGETALL", &roster]).await?.as_array()?))
}

pub async fn delete_roster(service: &LinkCaller, slot: Slot) -> Result<()> {
    let [roster, _] = companion::roster_keys(Some(slot));
    call(service, &[b"DEL", &roster]).await.map(drop)
}

pub async fn delete_roster_fields(service: &LinkCaller, slot: Slot, fields: &[String]) -> Result<()> {
    let [roster, _] = companion::roster_keys(Some(slot));
    let mut command: Vec<&[u8]> = vec![b"HDEL", &roster];
    command.extend(fields.iter().map(String::as_bytes));
    call(service, &command).await.map(drop)
}

/// Reads the roster of a master's rounds for slots.
pub async fn read_slot_roster(service: &LinkCaller, steady_slot: Slot) -> Result<Roster> {
    let [roster, _] = companion::slot_roster_keys(steady_slot);
    Ok(parse_roster(call(service, &[b"HGETALL", &roster]).await?.as_array()?))
}

/// Stores the count of `node`'s leases in the roster of the master with `first_slot`, if its epoch is open. Returns whether that
/// roster has lost the node's record, as in a flush.
pub async fn write_lease_count(
    store: &RecoveryStore<'_>,
    caller: &LinkCaller,
    first_slot: Option<Slot>,
    node: &str,
    count: LeaseCount,
) -> Result<bool> {
    let [roster, _] = companion::roster_keys(first_slot);
    let Some(caller) = store.pin_to_open_master(caller, &roster).await? else { return Ok(false) };
    let field = LeaseCount::field(node);
    let value = count.encode();
    let is_new_field = call(&caller, &[b"HSET", &roster, field.as_bytes(), value.as_bytes()]).await?.as_integer()? == 1;
    let record_field = NodeRecord::field(node);
    Ok(is_new_field && matches!(call(&caller, &[b"HGET", &roster, record_field.as_bytes()]).await?, Reply::Nil))
}

impl IndexStore<'_> {
    fn chunk_key(&self, number: usize) -> Vec<u8> {
        companion::stored_names_key(self.roster_slot, self.node, &number.to_string())
    }

    fn claim_key(&self) -> Vec<u8> {
        companion::stored_names_key(self.roster_slot, self.node, "successor")
    }

    async fn on_roster(&self, command: &[u8], args: &[&[u8]]) -> Result<Reply> {
        let [roster, _] = companion::roster_keys(self.roster_slot);
        call(&self.service, &[&[command, &roster], args].concat()).await
    }

    async fn on_chunks(&self, command: &[u8], numbers: Range<usize>, args: &[&[u8]]) -> Result<Vec<Reply>> {
        let send = async |number| call(&self.service, &[&[command, &self.chunk_key(number)], args].concat()).await;
        let mut replies = Vec::new();
        for first in numbers.clone().step_by(SMALL_COMMANDS_IN_FLIGHT_MAX) {
            replies.extend(try_join_all((first..numbers.end).take(SMALL_COMMANDS_IN_FLIGHT_MAX).map(send)).await?);
        }
        Ok(replies)
    }

    pub async fn read_manifest(&self) -> Result<Option<IndexManifest>> {
        let [field, _] = StoredIndex::fields(self.node);
        let reply = self.on_roster(b"HGET", &[field.as_bytes()]).await?;
        Ok(if let Reply::Text(text) = reply { IndexManifest::parse(&text) } else { None })
    }

    /// Returns whether the roster had an entry before.
    pub async fn write_manifest(&self, manifest: &IndexManifest) -> Result<bool> {
        let [field, _] = StoredIndex::fields(self.node);
        Ok(self.on_roster(b"HSET", &[field.as_bytes(), manifest.encode().as_bytes()]).await?.as_integer()? == 0)
    }

    /// Writes the entry of a node that has stopped, so that a successor need not wait for its silence.
    pub async fn write_final_manifest(&self, manifest: &IndexManifest) -> Result<()> {
        let [field, stopped_field] = StoredIndex::fields(self.node);
        let args = [field, manifest.encode(), stopped_field, manifest.chunks.end.to_string()];
        self.on_roster(b"HSET", &args.each_ref().map(String::as_bytes)).await.map(drop)
    }

    pub async fn write_chunks(&self, first: usize, chunks: &[EncodedChunk], lifetime_ms: u64) -> Result<()> {
        let lifetime = lifetime_ms.to_string();
        let write = async |at: usize| {
            call(&self.service, &[b"SET", &self.chunk_key(first + at), &chunks[at].bytes, b"PX", lifetime.as_bytes()])
                .await
        };
        for start in (0..chunks.len()).step_by(CHUNKS_IN_FLIGHT_MAX) {
            try_join_all((start..chunks.len()).take(CHUNKS_IN_FLIGHT_MAX).map(write)).await?;
        }
        Ok(())
    }

    /// `None` if the chunk has expired or was replaced by a key of another type.
    pub async fn read_chunk(&self, number: usize) -> Result<Option<Vec<u8>>> {
        match call(&self.service, &[b"GET", &self.chunk_key(number)]).await {
            Ok(Reply::Text(bytes)) => Ok(Some(bytes)),
            Err(error) if error.kind() != Some(ErrorKind::WrongType) => Err(error),
            _ => Ok(None),
        }
    }

    pub async fn has_chunk(&self, number: usize) -> Result<bool> {
        Ok(call(&self.service, &[b"EXISTS", &self.chunk_key(number)]).await?.as_integer()? == 1)
    }

    /// Returns whether all those chunks exist.
    pub async fn extend_chunk_expiry(&self, numbers: Range<usize>, lifetime_ms: u64) -> Result<bool> {
        let replies = self.on_chunks(b"PEXPIRE", numbers, &[lifetime_ms.to_string().as_bytes()]).await?;
        Ok(replies.iter().all(|reply| matches!(reply, Reply::Integer(1))))
    }

    pub async fn delete_chunks(&self, numbers: Range<usize>) -> Result<()> {
        self.on_chunks(b"DEL", numbers, &[]).await.map(drop)
    }

    /// Deletes the chunks, and then the manifest. If the node of the index was only paused, it finds its manifest missing, whatever it has
    /// appended meanwhile.
    pub async fn delete_index(&self, chunks: Range<usize>) -> Result<()> {
        self.delete_chunks(chunks).await?;
        self.on_roster(b"HDEL", &StoredIndex::fields(self.node).each_ref().map(String::as_bytes)).await.map(drop)
    }

    /// Replaces or deletes the count of a node that has gone.
    pub async fn replace_count(&self, count: Option<LeaseCount>) -> Result<()> {
        let field = LeaseCount::field(self.node);
        match count {
            Some(count) => self.on_roster(b"HSET", &[field.as_bytes(), count.encode().as_bytes()]).await.map(drop),
            None => self.on_roster(b"HDEL", &[field.as_bytes()]).await.map(drop),
        }
    }

    /// Tells the other nodes for `lifetime_ms` that `successor` is taking the index over. Returns `false` if another one is.
    pub async fn claim(&self, successor: &str, lifetime_ms: u64) -> Result<bool> {
        let key = self.claim_key();
        let lifetime = lifetime_ms.to_string();
        let set: [&[u8]; 6] = [b"SET", &key, successor.as_bytes(), b"PX", lifetime.as_bytes(), b"NX"];
        if !matches!(call(&self.service, &set).await?, Reply::Nil) {
            return Ok(true);
        }
        let is_own =
            matches!(call(&self.service, &[b"GET", &key]).await?, Reply::Text(name) if name == successor.as_bytes());
        // A key that outlasts `lifetime_ms` is no node's claim, and would keep all nodes waiting.
        let left_ms = call(&self.service, &[b"PTTL", &key]).await?.as_integer()?;
        let is_free = is_own || left_ms == -1 || left_ms.unsigned_abs() > lifetime_ms;
        if is_free {
            call(&self.service, &set[..5]).await?;
        }
        Ok(is_free)
    }

    pub async fn delete_claim(&self) -> Result<()> {
        call(&self.service, &[b"DEL", &self.claim_key()]).await.map(drop)
    }
}
