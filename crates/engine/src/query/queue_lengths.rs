//! Counts waiters across all nodes, for one key or for all.

use std::sync::Arc;

use lockgate_core::domain::{FastMap, LockKey};

use super::waiters::LISTED_MAX;
use crate::call::shards::longest_queues;
use crate::peers::{Args, RESPONSE_BYTES_MAX, Request, RpcResponses, number_arg, parse_number, take_bytes};
use crate::shared::Shared;

/// Asks a peer how many of its calls wait for a key.
const COUNT_WAITERS: &str = "waiters";
/// Asks a peer for the keys that have waiters, with their waiter counts. The argument limits the number of keys.
const QUEUES: &str = "queues";
/// RPC arguments per queue: database, key, waiter count.
const ARGS_PER_QUEUE: usize = 3;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Queues {
    /// Keys and their waiter counts, longest queue first.
    pub queues: Vec<(LockKey, u64)>,
    pub depth: u64,
    /// The peers that did not answer. Their waiters are not counted.
    pub silent: Vec<Arc<str>>,
}

/// Up to `max` keys that have waiters on any node.
pub async fn list_queues(shared: &Shared, max: usize) -> Queues {
    let local = shared.shards.queues(max).into_iter().collect();
    let responses = shared.rpc.query(Request::new(QUEUES, [number_arg(max)])).await;
    let queues: Vec<_> = merge_counts(local, &responses).into_iter().collect();
    let depth = queues.iter().fold(0, |sum: u64, (_, count)| sum.saturating_add(*count));
    Queues { queues: longest_queues(queues, max), depth, silent: responses.silent }
}

/// The number of waiters for `key` on all nodes that respond.
pub async fn count_waiters(shared: &Shared, key: &LockKey) -> u64 {
    shared.shards.waiter_count(key) as u64 + shared.rpc.query(Request::for_key(COUNT_WAITERS, key, [])).await.sum()
}

pub async fn count_waiters_on_peers(shared: &Shared) -> FastMap<LockKey, u64> {
    merge_counts(FastMap::default(), &shared.rpc.query(Request::new(QUEUES, [number_arg(LISTED_MAX)])).await)
}

pub fn answer_peer(Shared { shards, .. }: &Shared, request: &Request) -> Option<Args> {
    Some(match &*request.method {
        COUNT_WAITERS => vec![number_arg(shards.waiter_count(&request.key))],
        QUEUES => {
            let queues = shards.queues(LISTED_MAX.min(request.number(0)?));
            let queues = take_bytes(queues, RESPONSE_BYTES_MAX, |(key, _)| key.name.len());
            queues.flat_map(|(key, waiting)| [number_arg(key.db), key.name.to_vec(), number_arg(waiting)]).collect()
        }
        _ => return None,
    })
}

/// Adds the waiter counts that the peers have sent to `waiting`.
fn merge_counts(mut waiting: FastMap<LockKey, u64>, responses: &RpcResponses) -> FastMap<LockKey, u64> {
    let decode = |args: &[Vec<u8>]| Some((LockKey::new(parse_number(&args[0])?, &args[1]), parse_number(&args[2])?));
    let queues = responses.received.iter().flat_map(|(_, args)| args.chunks_exact(ARGS_PER_QUEUE));
    for (key, count) in queues.filter_map(decode) {
        let sum = waiting.entry(key).or_default();
        *sum = sum.saturating_add(count);
    }
    waiting
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_of_several_nodes_are_summed_per_key() {
        let key = |name: &str| LockKey::new(0, name.as_bytes());
        let args = ["0", "a", "2", "0", "b", "1", "nonsense"].map(|word| word.as_bytes().to_vec());
        let responses = RpcResponses { received: vec![("peer".into(), args.to_vec())], silent: Vec::new() };
        let counts = merge_counts(FastMap::from_iter([(key("b"), 4), (key("c"), 1)]), &responses);
        assert_eq!(counts, FastMap::from_iter([(key("b"), 5), (key("a"), 2), (key("c"), 1)]));
    }
}
