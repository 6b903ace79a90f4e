//! Upstream operations that coordinate Lockgate nodes: leader election, and removing the waiters of dead nodes from wait queues.

use crate::error::{Result, StoreError, unexpected_reply};
use crate::reply::send;
use crate::script::ScriptArgs;
use crate::scripted::runner::ScriptRunner;
use crate::{companion, script};
use lockgate_core::domain::{CallId, Db, FIELD_SEPARATOR};
use lockgate_resp::protocol::frame::{Value, decode};
use lockgate_upstream::call::caller::LinkCaller;

const SCAN_COUNT: &[u8] = b"500";
/// The field of a queue that is no registration; see `lua/lib/queue.lua`.
const LATEST_ARRIVAL_FIELD: &[u8] = b"\x1f";

/// Returns the ID of the lock call in a wait queue entry, or `None` if the entry's format is unknown.
pub fn parse_waiter_call_id(registration: &[u8]) -> Option<CallId> {
    // The call ID is the sixth field, after rank, send time, reservation lease, lease and priority; see lua/lib/queue.lua.
    CallId::parse(registration.split(|byte| *byte == FIELD_SEPARATOR).nth(5)?)
}

/// One entry of a wait queue hash: a node's name, and the encoded waiter that the node has registered.
pub(crate) type Registration = (Vec<u8>, Vec<u8>);

/// One page of a `SCAN` for queue keys.
#[derive(Debug, Default)]
pub struct QueueScanPage {
    /// The cursor for the next page; `None` after the last page.
    pub cursor: Option<Vec<u8>>,
    pub queue_keys: Vec<Vec<u8>>,
}

/// Access to the upstream keys that all Lockgate nodes share: the leader lease and the wait queues.
pub struct CoordinationStore<'a>(pub(crate) &'a ScriptRunner);

impl CoordinationStore<'_> {
    /// Acquires or renews the leader lease for `node`, or gives it up if `lease_ms` is 0. Returns whether `node` is the leader.
    pub async fn update_leader_lease(&self, caller: &LinkCaller, node: &str, lease_ms: u64) -> Result<bool> {
        let args = ScriptArgs::new(&[companion::LEADER_LEASE_KEY], &[node.as_bytes(), lease_ms.to_string().as_bytes()]);
        Ok(self.0.run(&script::LEAD, caller, &args).await?.as_integer()? == 1)
    }

    /// Lists the databases that are not empty.
    pub async fn non_empty_databases(&self, caller: &LinkCaller) -> Result<Vec<Db>> {
        let raw = send(caller, &[b"INFO", b"keyspace"]).await?;
        let text = decode_reply(&raw)?.as_str().ok_or_else(unexpected_reply)?;
        let names = text.lines().filter_map(|line| line.split(':').next()?.strip_prefix("db")?.parse().ok());
        Ok(names.collect())
    }

    /// Scans one page of queue keys in the caller's database.
    pub async fn scan_queue_keys(&self, caller: &LinkCaller, cursor: &[u8]) -> Result<QueueScanPage> {
        let pattern = [companion::QUEUE_KEY_PREFIX, b"*"].concat();
        let raw = send(caller, &[b"SCAN", cursor, b"MATCH", &pattern, b"COUNT", SCAN_COUNT, b"TYPE", b"hash"]).await?;
        let reply = decode_reply(&raw)?;
        let Some([cursor, names]) = reply.as_array() else { return Err(unexpected_reply()) };
        let cursor = cursor.as_bytes().ok_or_else(unexpected_reply)?;
        let names = names.as_array().ok_or_else(unexpected_reply)?;
        let queue_keys = names.iter().filter_map(Value::as_bytes).map(<[u8]>::to_vec).collect();
        Ok(QueueScanPage { cursor: (cursor != b"0").then(|| cursor.to_vec()), queue_keys })
    }

    pub async fn read_registered_waiters(&self, caller: &LinkCaller, queue: &[u8]) -> Result<Vec<Registration>> {
        let raw = send(caller, &[b"HGETALL", queue]).await?;
        let reply = decode_reply(&raw)?;
        let pairs =
            reply.map_entries().filter_map(|(node, registration)| Some((node.as_bytes()?, registration.as_bytes()?)));
        let pairs = pairs.filter(|(field, _)| *field != LATEST_ARRIVAL_FIELD);
        Ok(pairs.map(|(node, registration)| (node.to_vec(), registration.to_vec())).collect())
    }

    /// Removes the `stale` waiters from the wait queue `key`, except those whose entry has changed. Returns how many were removed.
    pub async fn remove_stale_waiters(&self, caller: &LinkCaller, key: &[u8], stale: &[Registration]) -> Result<u64> {
        let mut args = ScriptArgs::new(&[key], &[]);
        for (node, registration) in stale {
            args.push(node).push(registration);
        }
        let removed = self.0.run(&script::CLEAN, caller, &args).await?.as_integer()?;
        Ok(u64::try_from(removed).unwrap_or(0))
    }
}

fn decode_reply(raw: &[u8]) -> Result<Value<'_>> {
    match decode(raw) {
        Ok(Value::Error(line)) => Err(StoreError::from_error_line(String::from_utf8_lossy(line))),
        Ok(reply) => Ok(reply),
        Err(_) => Err(unexpected_reply()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_core::domain::{OwnerId, PriorityLevel};
    use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
    use lockgate_core::locks::{CandidateWaiter, ValueSpec};

    #[test]
    fn a_registration_names_the_call_that_it_was_written_for() {
        let call = CallId(1_763_740_000_000_123);
        let rank = WaiterRank::new(PriorityLevel::High, QueuePosition { arrival_us: 17, first_call_id: call }, 0);
        let owner = OwnerId::new(b"ann").expect("a valid owner");
        let form = ValueSpec::Lock { owner, lease_ms: 1000, meta: b"x"[..].into(), mode: Default::default() };
        let offer = CandidateWaiter { call, rank, priority: PriorityLevel::High, value_spec: form, claim_ms: 1000 };
        let mut written = ScriptArgs::with_capacity(1, 0);
        crate::scripted::encode::push_offered_waiters(&mut written, &[offer]);
        assert_eq!(parse_waiter_call_id(written.first_key()), Some(call));
        assert_eq!(parse_waiter_call_id(b"of another form"), None);
    }
}
