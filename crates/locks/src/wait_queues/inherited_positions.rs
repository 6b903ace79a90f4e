//! Queue positions that a node sends to its peers at shutdown, so that its clients keep them when they retry through another node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use lockgate_core::domain::{FastMap, LockKey, MonotonicTime};
use lockgate_core::locks::rank::QueuePosition;
use lockgate_node::peers::{PeerRpc, WaiterPosition, query};
use parking_lot::Mutex;

/// A node sends at most this many queue positions to its peers, and stores at most this many from them.
const INHERITED_POSITIONS_MAX: usize = 10_000;

type QueuePositionsByOwner = FastMap<(LockKey, Arc<[u8]>), (QueuePosition, MonotonicTime)>;

/// The queue positions of clients that were waiting on a peer when it shut down.
#[derive(Default)]
pub struct InheritedQueuePositions {
    positions: Mutex<QueuePositionsByOwner>,
    /// Lets lookups skip the mutex while the map is empty.
    has_entries: AtomicBool,
}

impl InheritedQueuePositions {
    pub fn insert_all(&self, waiters: &[WaiterPosition], until: MonotonicTime, now: MonotonicTime) {
        let mut positions = self.positions.lock();
        positions.retain(|_, (_, until)| now < *until);
        let room = INHERITED_POSITIONS_MAX.saturating_sub(positions.len());
        for WaiterPosition { key, owner, position } in waiters.iter().take(room) {
            positions.insert((key.clone(), owner.clone()), (*position, until));
        }
        self.has_entries.store(!positions.is_empty(), Ordering::Relaxed);
    }

    /// Removes and returns the position of `owner`, unless it has expired.
    pub fn take(&self, key: &LockKey, owner: &[u8], now: MonotonicTime) -> Option<QueuePosition> {
        if !self.has_entries() {
            return None;
        }
        let mut positions = self.positions.lock();
        let (position, until) = positions.remove(&(key.clone(), owner.into()))?;
        self.has_entries.store(!positions.is_empty(), Ordering::Relaxed);
        (now < until).then_some(position)
    }

    pub fn has_entries(&self) -> bool {
        self.has_entries.load(Ordering::Relaxed)
    }
}

/// Sends the positions of the local `waiters` to the peers. Resolves when they respond or time out.
pub async fn send_queue_positions(rpc: &PeerRpc, mut waiters: Vec<WaiterPosition>) {
    waiters.truncate(INHERITED_POSITIONS_MAX);
    if !waiters.is_empty() {
        rpc.query_all(query::InheritPositions { waiters }).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_core::domain::CallId;

    fn waiters(owner: &str, arrival_us: u64) -> WaiterPosition {
        let position = QueuePosition { arrival_us, first_call_id: CallId(arrival_us) };
        WaiterPosition { key: LockKey::new(0, b"k"), owner: owner.as_bytes().into(), position }
    }

    #[test]
    fn an_inherited_position_expires_and_can_be_taken_once() {
        let inherited = InheritedQueuePositions::default();
        let key = LockKey::new(0, b"k");
        assert_eq!(inherited.take(&key, b"ann", MonotonicTime(0)), None);
        inherited.insert_all(&[waiters("ann", 5), waiters("bob", 6)], MonotonicTime(100), MonotonicTime(0));
        assert_eq!(inherited.take(&key, b"ann", MonotonicTime(1)).map(|position| position.arrival_us), Some(5));
        assert_eq!(inherited.take(&key, b"ann", MonotonicTime(1)), None);
        assert_eq!(inherited.take(&key, b"bob", MonotonicTime(100)), None, "too late");
        let many_waiters: Vec<WaiterPosition> =
            (0..2 * INHERITED_POSITIONS_MAX as u64).map(|number| waiters(&format!("w{number}"), number)).collect();
        inherited.insert_all(&many_waiters, MonotonicTime(200), MonotonicTime(150));
        assert_eq!(inherited.positions.lock().len(), INHERITED_POSITIONS_MAX);
    }
}
