//! Counts waiters across all nodes, for one key or for all.

use std::sync::Arc;

use lockgate_core::domain::{FastMap, LockKey};
use lockgate_locks::wait_queues::longest_queues;
use lockgate_node::peers::response::QueueCount;
use lockgate_node::peers::{PeerRpc, RPC_RESPONSE_BYTES_MAX, RPC_TIMEOUT, Rows, RpcResponses, query, take_up_to_bytes};
use lockgate_node::reply::{LockReply, integer};

use super::local_waiters::LocalWaiters;
use super::waiters::RPC_LIST_ENTRIES_MAX;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct QueueLengths {
    /// Keys and their waiter counts, longest queue first.
    pub waiters_by_key: Vec<(LockKey, u64)>,
    /// How many of a key's waiters are standbys, if any are.
    pub standbys_by_key: FastMap<LockKey, u64>,
    /// How many belong to a `LOCK.ACQUIREANY` that another key counts.
    alternatives_by_key: FastMap<LockKey, u64>,
    /// Without the standbys, and with each call once.
    pub total_waiters: u64,
    /// The peers that did not answer. Their waiters are not counted.
    pub silent_peers: Vec<Arc<str>>,
}

impl QueueLengths {
    pub fn retain(&mut self, is_kept: impl Fn(&LockKey) -> bool) {
        self.waiters_by_key.retain(|(key, _)| is_kept(key));
        self.standbys_by_key.retain(|key, _| is_kept(key));
        let waiters = self.waiters_by_key.iter().fold(0, |sum: u64, (_, count)| sum.saturating_add(*count));
        self.alternatives_by_key.retain(|key, _| is_kept(key));
        self.total_waiters =
            waiters.saturating_sub(self.total_standbys() + self.alternatives_by_key.values().sum::<u64>());
    }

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
        let responses = self.rpc.query_all(query::ListQueues { max }).await;
        let remote = |of_standbys| {
            let rows = responses.values().flat_map(|rows| &rows.0).filter(move |row| row.is_of_standbys == of_standbys);
            rows.map(|row| (row.key.clone(), row.count))
        };
        let queues = merge_numbers(local.into_iter().collect(), remote(false), u64::saturating_add);
        let standbys_by_key = merge_numbers(local_standbys, remote(true), u64::saturating_add);
        let alternatives_by_key = self.count_alternatives(&responses).await;
        let counted = |(key, count): (&LockKey, &u64)| {
            let uncounted = [&standbys_by_key, &alternatives_by_key].map(|counts| counts.get(key).unwrap_or(&0));
            uncounted.into_iter().fold(*count, |count, uncounted| count.saturating_sub(*uncounted))
        };
        let total_waiters = queues.iter().map(counted).fold(0, u64::saturating_add);
        QueueLengths {
            waiters_by_key: longest_queues(queues.into_iter().collect(), max),
            standbys_by_key,
            alternatives_by_key,
            total_waiters,
            silent_peers: responses.silent_peers,
        }
    }

    /// Asks only the peers that have listed several `queues`.
    async fn count_alternatives(&self, queues: &RpcResponses<Rows<QueueCount>>) -> FastMap<LockKey, u64> {
        let peers = queues.received.iter().filter(|(_, rows)| rows.0.len() > 1).map(|(node, _)| node.clone());
        let responses = match Vec::from_iter(peers) {
            peers if peers.is_empty() => RpcResponses::default(),
            peers => self.rpc.query_nodes(RPC_TIMEOUT, peers, query::CountAlternatives {}).await,
        };
        let remote = responses.received.into_iter().flat_map(|(_, rows)| rows.0);
        merge_numbers(self.local_waiters.count_alternatives().into_iter().collect(), remote, u64::saturating_add)
    }

    pub fn alternatives_for_peer(&self) -> Rows<(LockKey, u64)> {
        Rows(fit_into_response(longest_queues(self.local_waiters.count_alternatives(), RPC_LIST_ENTRIES_MAX)))
    }

    /// Up to `max` keys with the longest wait for each on any node, in ms, longest first.
    pub async fn list_longest_waits(&self, max: usize) -> Vec<(LockKey, u64)> {
        let responses = self.rpc.query_all(query::ListLongestWaits { max }).await;
        let local = self.local_waiters.longest_waits(max).into_iter().collect();
        let remote = responses.received.into_iter().flat_map(|(_, rows)| rows.0);
        longest_queues(merge_numbers(local, remote, u64::max).into_iter().collect(), max)
    }

    /// The number of waiters for `key` on all nodes that respond, and the other nodes.
    pub async fn count_waiters(&self, key: &LockKey) -> (u64, Vec<Arc<str>>) {
        let local = self.local_waiters.count(key);
        let responses = self.rpc.query_all(query::CountWaiters { key: key.clone() }).await;
        (local + responses.values().sum::<u64>(), responses.silent_peers)
    }

    /// This node's keys with waiters and their waiter counts, as far as they fit in a response, and then their standbys.
    pub fn queues_for_peer(&self, max: usize) -> Rows<QueueCount> {
        let queues = fit_into_response(self.local_waiters.queue_lengths(max.min(RPC_LIST_ENTRIES_MAX)));
        let row = |is_of_standbys| move |(key, count): (LockKey, u64)| QueueCount { key, count, is_of_standbys };
        Rows(queues.iter().cloned().map(row(false)).chain(self.local_standbys(&queues).map(row(true))).collect())
    }

    pub fn longest_waits_for_peer(&self, max: usize) -> Rows<(LockKey, u64)> {
        Rows(fit_into_response(self.local_waiters.longest_waits(max.min(RPC_LIST_ENTRIES_MAX))))
    }

    fn local_standbys(&self, queues: &[(LockKey, u64)]) -> impl Iterator<Item = (LockKey, u64)> {
        let counts = queues.iter().map(|(key, _)| (key, self.local_waiters.count_standbys(key)));
        counts.filter(|(_, count)| *count > 0).map(|(key, count)| (key.clone(), count))
    }
}

fn fit_into_response(queues: Vec<(LockKey, u64)>) -> Vec<(LockKey, u64)> {
    take_up_to_bytes(queues, RPC_RESPONSE_BYTES_MAX, |(key, _)| key.name.len()).collect()
}

/// Combines each number that a peer has sent for a key with that in `by_key`.
fn merge_numbers(
    mut by_key: FastMap<LockKey, u64>,
    remote: impl IntoIterator<Item = (LockKey, u64)>,
    combine: fn(u64, u64) -> u64,
) -> FastMap<LockKey, u64> {
    for (key, number) in remote {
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
        let local = FastMap::from_iter([(key("b"), 4), (key("c"), 1)]);
        let counts = merge_numbers(local, [(key("a"), 2), (key("b"), 1)], u64::saturating_add);
        assert_eq!(counts, FastMap::from_iter([(key("b"), 5), (key("a"), 2), (key("c"), 1)]));
    }
}
