//! Lists the keys with waiters across all nodes.

use std::sync::Arc;

use super::LockService;
use super::queue::LISTED_MAX;
use super::rpc::RpcRequest;
use lockgate_core::domain::{FastMap, LockKey};

/// Most bytes of keys in one RPC response.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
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

/// Waiter counts by key: live for this node, and a snapshot for its peers.
pub(super) struct WaitCounts<'a> {
    coordinator: &'a LockService,
    remote: FastMap<LockKey, u64>,
}

impl WaitCounts<'_> {
    pub(super) fn for_key(&self, key: &LockKey) -> u64 {
        self.coordinator.local_waiter_count(key).saturating_add(self.remote.get(key).copied().unwrap_or(0))
    }
}

impl LockService {
    /// Up to `max` keys that have waiters on any node.
    pub async fn queues(&self, max: usize) -> Queues {
        let local = self.shards.queues(max).into_iter().map(|(key, waiting)| (key, waiting as u64)).collect();
        let responses = self.query_peers(&LockKey::new(0, b""), &RpcRequest::Queues(max), &[]).await;
        let counts = responses.received.iter().map(|(_, args)| decode_queues(args));
        let Queues { mut queues, depth, .. } = merge_counts(std::iter::once(local).chain(counts));
        queues.truncate(max);
        Queues { queues, depth, silent: responses.silent }
    }

    /// Fetches the waiter counts of all keys from the peers.
    pub(super) async fn wait_counts(&self) -> WaitCounts<'_> {
        let remote = match self.nodes.is_alone() {
            true => FastMap::default(),
            false => {
                let responses = self.query_peers(&LockKey::new(0, b""), &RpcRequest::Queues(LISTED_MAX), &[]).await;
                merge_counts(responses.received.iter().map(|(_, args)| decode_queues(args)))
                    .queues
                    .into_iter()
                    .collect()
            }
        };
        WaitCounts { coordinator: self, remote }
    }

    /// Encodes the local queues as an RPC response.
    pub(super) fn encode_queues(&self, max: usize) -> Vec<Vec<u8>> {
        let mut bytes = 0;
        let fits = |(key, _): &(LockKey, usize)| {
            bytes += key.name.len();
            bytes <= RESPONSE_BYTES_MAX
        };
        let queues = self.shards.queues(max).into_iter().take_while(fits);
        queues
            .flat_map(|(LockKey { db, name, .. }, waiting)| {
                [db.to_string().into_bytes(), name.to_vec(), waiting.to_string().into_bytes()]
            })
            .collect()
    }
}

fn decode_queues(args: &[Vec<u8>]) -> Vec<(LockKey, u64)> {
    let number = |text: &[u8]| std::str::from_utf8(text).ok()?.parse::<u64>().ok();
    let queue = |args: &[Vec<u8>]| {
        let [db, name, waiting] = args else { return None };
        Some((LockKey::new(u32::try_from(number(db)?).ok()?, name), number(waiting)?))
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
