//! Counts waiters across all nodes, for one key or for all.

use std::sync::Arc;

use lockgate_core::domain::{FastMap, LockKey};

use super::waiter_list::LISTED_MAX;
use crate::call::Shards;
use crate::peers::{Args, Origin, PeerHandler, PeerRpc, RESPONSE_BYTES_MAX, Request, number_arg, parse_number};
use crate::shared::Shared;

/// RPC: returns the number of waiters.
const COUNT_WAITERS: &str = "waiters";
/// RPC: returns up to a number of keys that have waiters, with their counts.
const QUEUES: &str = "queues";
/// RPC arguments per queue: database, key, waiter count.
const ARGS_PER_QUEUE: usize = 3;
/// The keys that have waiters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Queues {
    /// Keys and their waiter counts, longest queue first.
    pub queues: Vec<(LockKey, u64)>,
    /// The total number of waiters.
    pub depth: u64,
    /// Nodes that did not answer: their waiters are missing.
    pub silent: Vec<Arc<str>>,
}

/// Answers how long the queues are.
pub struct QueueLengths {
    shards: Arc<Shards>,
    rpc: Arc<PeerRpc>,
}

impl QueueLengths {
    pub fn new(shared: &Shared) -> Arc<Self> {
        let Shared { shards, rpc, .. } = shared.clone();
        Arc::new(QueueLengths { shards, rpc })
    }

    /// Up to `max` keys that have waiters on any node.
    pub async fn queues(&self, max: usize) -> Queues {
        let local = self.shards.queues(max).into_iter().map(|(key, waiting)| (key, waiting as u64)).collect();
        let responses = self.rpc.query(Request::new(QUEUES, [number_arg(max)])).await;
        let counts = responses.received.iter().map(|(_, args)| decode_queues(args));
        let Queues { mut queues, depth, .. } = merge_counts(std::iter::once(local).chain(counts));
        queues.truncate(max);
        Queues { queues, depth, silent: responses.silent }
    }

    /// Encodes the local queues as an RPC response.
    fn encode_queues(&self, max: usize) -> Vec<Vec<u8>> {
        let mut bytes = 0;
        let fits = |(key, _): &(LockKey, usize)| {
            bytes += key.name.len();
            bytes <= RESPONSE_BYTES_MAX
        };
        let queues = self.shards.queues(max).into_iter().take_while(fits);
        queues
            .flat_map(|(LockKey { db, name, .. }, waiting)| [number_arg(db), name.to_vec(), number_arg(waiting)])
            .collect()
    }

    fn local_waiter_count(&self, key: &LockKey) -> u64 {
        self.shards.read(key, |queue| queue.waiter_count()).unwrap_or(0) as u64
    }

    /// The number of waiters for `key` on all nodes that respond.
    pub async fn count_waiters(&self, key: &LockKey) -> u64 {
        self.local_waiter_count(key) + self.rpc.query(Request::for_key(COUNT_WAITERS, key, [])).await.sum()
    }

    /// Returns a counter of a key's waiters: live for this node, and a snapshot for its peers.
    pub async fn wait_counts(&self) -> impl Fn(&LockKey) -> u64 {
        let responses = self.rpc.query(Request::new(QUEUES, [number_arg(LISTED_MAX)])).await;
        let queues = merge_counts(responses.received.iter().map(|(_, args)| decode_queues(args))).queues;
        let remote: FastMap<LockKey, u64> = queues.into_iter().collect();
        move |key: &LockKey| self.local_waiter_count(key).saturating_add(remote.get(key).copied().unwrap_or(0))
    }
}

impl PeerHandler for QueueLengths {
    fn answer(&self, request: &Request, _: &Origin<'_>) -> Option<Args> {
        match &*request.method {
            COUNT_WAITERS => Some(vec![number_arg(self.local_waiter_count(&request.key))]),
            QUEUES => Some(self.encode_queues(LISTED_MAX.min(request.number(0)?))),
            _ => None,
        }
    }
}

fn decode_queues(args: &[Vec<u8>]) -> Vec<(LockKey, u64)> {
    let queue = |args: &[Vec<u8>]| {
        let [db, name, waiting] = args else { return None };
        Some((LockKey::new(parse_number(db)?, name), parse_number(waiting)?))
    };
    args.chunks(ARGS_PER_QUEUE).filter_map(queue).collect()
}

/// Sums the waiter counts of several nodes by key.
fn merge_counts(counts: impl Iterator<Item = Vec<(LockKey, u64)>>) -> Queues {
    let mut waiting: FastMap<LockKey, u64> = FastMap::default();
    for (key, count) in counts.flatten() {
        let sum = waiting.entry(key).or_default();
        *sum = sum.saturating_add(count);
    }
    let depth = waiting.values().fold(0, |sum: u64, count| sum.saturating_add(*count));
    let mut queues: Vec<_> = waiting.into_iter().collect();
    queues.sort_by(|a, b| (b.1, &a.0).cmp(&(a.1, &b.0)));
    Queues { queues, depth, silent: Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_of_several_nodes_are_summed_per_key() {
        let key = |name: &str| LockKey::new(0, name.as_bytes());
        let args = ["0", "a", "2", "0", "b", "1", "nonsense"].map(|word| word.as_bytes().to_vec());
        let counts = merge_counts([vec![(key("b"), 4), (key("c"), 1)], decode_queues(&args)].into_iter());
        assert_eq!(counts.queues, [(key("b"), 5), (key("a"), 2), (key("c"), 1)]);
        assert_eq!(counts.depth, 8);
    }
}
