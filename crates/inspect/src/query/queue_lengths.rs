//! Counts waiters across all nodes, for one key or for all.

use std::sync::Arc;

use lockgate_core::domain::{FastMap, LockKey};
use lockgate_locks::wait_queues::longest_queues;
use lockgate_node::peers::{
    PeerRpc, RPC_RESPONSE_BYTES_MAX, RpcArgs, RpcRequest, RpcResponses, encode_number, parse_number, take_up_to_bytes,
};
use lockgate_node::reply::{LockReply, integer};

use super::local_waiters::LocalWaiters;
use super::waiters::RPC_LIST_ENTRIES_MAX;

/// RPC arguments per queue: database, key, waiter count.
const FIELDS_PER_QUEUE_LENGTH: usize = 3;
/// Goes before the database in an entry that counts a key's standbys. A node that knows no standbys skips such an entry.
const STANDBYS_TAG: &[u8] = b"standbys:";

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueLengths {
    /// Keys and their waiter counts, longest queue first.
    pub waiters_by_key: Vec<(LockKey, u64)>,
    /// How many of a key's waiters are standbys, if any are.
    pub standbys_by_key: FastMap<LockKey, u64>,
    /// Without the standbys.
    pub total_waiters: u64,
    /// The peers that did not answer. Their waiters are not counted.
    pub silent_peers: Vec<Arc<str>>,
}

impl QueueLengths {
    pub fn total_standbys(&self) -> u64 {
        self.standbys_by_key.values().fold(0, |sum, count| sum.saturating_add(*count))
    }
}

/// The field `standbys` of a reply, which only a key with standbys has.
pub(super) fn standbys_field(count: Option<u64>) -> Option<(&'static str, LockReply)> {
    count.map(|count| ("standbys", integer(count)))
}

/// Adds up the waiters of all nodes.
pub struct WaiterCounts {
    local_waiters: Arc<LocalWaiters>,
    rpc: Arc<PeerRpc>,
}

impl WaiterCounts {
    pub fn new(local_waiters: Arc<LocalWaiters>, rpc: Arc<PeerRpc>) -> Self {
        WaiterCounts { local_waiters, rpc }
    }

    /// Up to `max` keys that have waiters on any node.
    pub async fn list_queues(&self, max: usize) -> QueueLengths {
        let local = self.local_waiters.queue_lengths(max);
        let local_standbys = self.local_standbys(&local).collect();
        let responses = self.rpc.query_all(RpcRequest::ListQueues { max }).await;
        let queues = merge_numbers(local.into_iter().collect(), &responses, b"", u64::saturating_add);
        let standbys_by_key = merge_numbers(local_standbys, &responses, STANDBYS_TAG, u64::saturating_add);
        let counted = |(key, count): (&LockKey, &u64)| count.saturating_sub(*standbys_by_key.get(key).unwrap_or(&0));
        let total_waiters = queues.iter().map(counted).fold(0, u64::saturating_add);
        QueueLengths {
            waiters_by_key: longest_queues(queues.into_iter().collect(), max),
            standbys_by_key,
            total_waiters,
            silent_peers: responses.silent_peers,
        }
    }

    /// Up to `max` keys with the longest wait for each on any node, in ms, longest first.
    pub async fn list_longest_waits(&self, max: usize) -> Vec<(LockKey, u64)> {
        let responses = self.rpc.query_all(RpcRequest::ListLongestWaits { max }).await;
        let local = self.local_waiters.longest_waits(max).into_iter().collect();
        longest_queues(merge_numbers(local, &responses, b"", u64::max).into_iter().collect(), max)
    }

    /// The number of waiters for `key` on all nodes that respond, and the other nodes.
    pub async fn count_waiters(&self, key: &LockKey) -> (u64, Vec<Arc<str>>) {
        let local = self.local_waiters.count(key);
        let responses = self.rpc.query_all(RpcRequest::CountWaiters { key: key.clone() }).await;
        (local + responses.sum_counts(), responses.silent_peers)
    }

    /// This node's keys with waiters and their waiter counts, as far as they fit in a response, and then their standbys.
    pub fn encode_local_queues(&self, max: usize) -> RpcArgs {
        let queues = fit_into_response(self.local_waiters.queue_lengths(max.min(RPC_LIST_ENTRIES_MAX)));
        let standbys = self.local_standbys(&queues).flat_map(|entry| encode_entry(STANDBYS_TAG, &entry));
        queues.iter().flat_map(|entry| encode_entry(b"", entry)).chain(standbys).collect()
    }

    pub fn local_longest_waits(&self, max: usize) -> Vec<(LockKey, u64)> {
        fit_into_response(self.local_waiters.longest_waits(max.min(RPC_LIST_ENTRIES_MAX)))
    }

    fn local_standbys(&self, queues: &[(LockKey, u64)]) -> impl Iterator<Item = (LockKey, u64)> {
        let counts = queues.iter().map(|(key, _)| (key, self.local_waiters.count_standbys(key)));
        counts.filter(|(_, count)| *count > 0).map(|(key, count)| (key.clone(), count))
    }
}

fn encode_entry(tag: &[u8], (key, number): &(LockKey, u64)) -> [Vec<u8>; FIELDS_PER_QUEUE_LENGTH] {
    [[tag, key.db.to_string().as_bytes()].concat(), key.name.to_vec(), encode_number(*number)]
}

fn fit_into_response(queues: Vec<(LockKey, u64)>) -> Vec<(LockKey, u64)> {
    take_up_to_bytes(queues, RPC_RESPONSE_BYTES_MAX, |(key, _)| key.name.len()).collect()
}

/// Combines the number that each peer has sent for a key, in an entry with `tag`, with that in `by_key`.
fn merge_numbers(
    mut by_key: FastMap<LockKey, u64>,
    responses: &RpcResponses,
    tag: &[u8],
    combine: fn(u64, u64) -> u64,
) -> FastMap<LockKey, u64> {
    let decode = |[db, name, number]: &[Vec<u8>; FIELDS_PER_QUEUE_LENGTH]| {
        Some((LockKey::new(parse_number(db.strip_prefix(tag)?)?, name), parse_number(number)?))
    };
    let queues = responses.received.iter().flat_map(|(_, args)| args.as_chunks().0);
    for (key, number) in queues.filter_map(decode) {
        let known = by_key.entry(key).or_default();
        *known = combine(*known, number);
    }
    by_key
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_of_several_nodes_are_summed_per_key() {
        let key = |name: &str| LockKey::new(0, name.as_bytes());
        let args =
            ["0", "a", "2", "0", "b", "1", "standbys:0", "a", "1", "nonsense"].map(|word| word.as_bytes().to_vec());
        let responses = RpcResponses { received: vec![("peer".into(), args.to_vec())], silent_peers: Vec::new() };
        let local = FastMap::from_iter([(key("b"), 4), (key("c"), 1)]);
        let counts = merge_numbers(local, &responses, b"", u64::saturating_add);
        assert_eq!(counts, FastMap::from_iter([(key("b"), 5), (key("a"), 2), (key("c"), 1)]));
    }
}
