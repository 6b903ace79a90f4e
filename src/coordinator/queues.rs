//! Lists the keys with waiters across all nodes.

use std::sync::Arc;

use super::Coordinator;
use super::peers::Question;
use super::queue::LISTED_MAX;
use crate::domain::{FastMap, LockKey};

/// Most bytes of keys in one RPC response.
const TOLD_BYTES_MAX: usize = 1 << 20;
/// RPC arguments per queue: database, key, waiter count.
const WORDS_PER_QUEUE: usize = 3;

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
    coordinator: &'a Coordinator,
    elsewhere: FastMap<LockKey, u64>,
}

impl WaitCounts<'_> {
    pub(super) fn of(&self, key: &LockKey) -> u64 {
        self.coordinator.waiting_here(key).saturating_add(self.elsewhere.get(key).copied().unwrap_or(0))
    }
}

impl Coordinator {
    /// Up to `max` keys that have waiters on any node.
    pub async fn queues(&self, most: usize) -> Queues {
        let here = self.shards.queues(most).into_iter().map(|(key, waiting)| (key, waiting as u64)).collect();
        let answers = self.ask_others(&LockKey::new(0, b""), &Question::Queues(most), &[]).await;
        let told = answers.came.iter().map(|(_, words)| read(words));
        let Queues { mut queues, depth, .. } = together(std::iter::once(here).chain(told));
        queues.truncate(most);
        Queues { queues, depth, silent: answers.silent }
    }

    /// Fetches the waiter counts of all keys from the peers.
    pub(super) async fn wait_counts(&self) -> WaitCounts<'_> {
        let elsewhere = match self.nodes.is_alone() {
            true => FastMap::default(),
            false => {
                let answers = self.ask_others(&LockKey::new(0, b""), &Question::Queues(LISTED_MAX), &[]).await;
                together(answers.came.iter().map(|(_, words)| read(words))).queues.into_iter().collect()
            }
        };
        WaitCounts { coordinator: self, elsewhere }
    }

    /// Encodes the local queues as an RPC response.
    pub(super) fn tell_queues(&self, most: usize) -> Vec<Vec<u8>> {
        let mut bytes = 0;
        let fits = |(key, _): &(LockKey, usize)| {
            bytes += key.name.len();
            bytes <= TOLD_BYTES_MAX
        };
        let queues = self.shards.queues(most).into_iter().take_while(fits);
        queues
            .flat_map(|(LockKey { db, name, .. }, waiting)| {
                [db.to_string().into_bytes(), name.to_vec(), waiting.to_string().into_bytes()]
            })
            .collect()
    }
}

fn read(words: &[Vec<u8>]) -> Vec<(LockKey, u64)> {
    let number = |text: &[u8]| std::str::from_utf8(text).ok()?.parse::<u64>().ok();
    let queue = |words: &[Vec<u8>]| {
        let [db, name, waiting] = words else { return None };
        Some((LockKey::new(u32::try_from(number(db)?).ok()?, name), number(waiting)?))
    };
    words.chunks(WORDS_PER_QUEUE).filter_map(queue).collect()
}

/// Sums the waiter counts of several nodes by key.
fn together(told: impl Iterator<Item = Vec<(LockKey, u64)>>) -> Queues {
    let mut waiting: FastMap<LockKey, u64> = FastMap::default();
    for (key, count) in told.flatten() {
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
    fn what_several_nodes_tell_of_one_key_is_added() {
        let key = |name: &str| LockKey::new(0, name.as_bytes());
        let words = ["0", "a", "2", "0", "b", "1", "nonsense"].map(|word| word.as_bytes().to_vec());
        let told = together([vec![(key("b"), 4), (key("c"), 1)], read(&words)].into_iter());
        assert_eq!(told.queues, [(key("b"), 5), (key("a"), 2), (key("c"), 1)]);
        assert_eq!(told.depth, 8);
    }
}
