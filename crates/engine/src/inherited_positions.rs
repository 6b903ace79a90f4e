//! Queue positions that a node sends to its peers at shutdown, so that its clients keep them when they retry through another node.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::LockService;
use super::rpc::RpcRequest;
use lockgate_core::domain::{CallId, FastMap, LockKey, MonotonicTime};
use lockgate_core::locks::MIN_UNIQUE_VALUE_BYTES;
use lockgate_core::locks::rank::QueuePosition;
use parking_lot::{Mutex, MutexGuard};

/// Most positions sent to peers, and most stored from them.
const POSITIONS_MAX: usize = 10_000;
/// RPC arguments per position: database, key, owner, arrival, first call.
const ARGS_PER_POSITION: usize = 5;

/// A waiter's position in the queue of one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WaiterPosition {
    pub key: LockKey,
    /// The owner, or the value of a `SET NX`.
    pub owner: Arc<[u8]>,
    pub position: QueuePosition,
}

type PositionMap = FastMap<(LockKey, Arc<[u8]>), (QueuePosition, MonotonicTime)>;

/// Positions received from nodes that have shut down.
#[derive(Debug, Default)]
pub(super) struct InheritedPositions {
    positions: Mutex<PositionMap>,
    /// Lets lookups skip the mutex while the map is empty.
    has_entries: AtomicBool,
}

impl InheritedPositions {
    fn insert_all(&self, waiters: &[WaiterPosition], until: MonotonicTime, now: MonotonicTime) {
        let mut positions = self.lock();
        positions.retain(|_, (_, until)| now < *until);
        for WaiterPosition { key, owner, position } in
            waiters.iter().take(POSITIONS_MAX.saturating_sub(positions.len()))
        {
            positions.insert((key.clone(), owner.clone()), (*position, until));
        }
        self.has_entries.store(!positions.is_empty(), Ordering::Relaxed);
    }

    /// Removes and returns the position of `owner`, unless it has expired.
    pub fn take(&self, key: &LockKey, owner: &[u8], now: MonotonicTime) -> Option<QueuePosition> {
        if !self.has_entries() {
            return None;
        }
        let mut positions = self.lock();
        let (position, until) = positions.remove(&(key.clone(), owner.into()))?;
        self.has_entries.store(!positions.is_empty(), Ordering::Relaxed);
        (now < until).then_some(position)
    }

    pub fn has_entries(&self) -> bool {
        self.has_entries.load(Ordering::Relaxed)
    }

    fn lock(&self) -> MutexGuard<'_, PositionMap> {
        self.positions.lock()
    }
}

impl LockService {
    /// Sends the positions of the local waiters to the peers before shutdown. Resolves when they respond or time out.
    pub async fn send_positions_to_peers(&self) {
        if self.nodes.is_alone() {
            return;
        }
        let waiters: Vec<WaiterPosition> = self.shards.waiter_positions(POSITIONS_MAX);
        if !waiters.is_empty() {
            self.query_peers(&LockKey::new(0, b""), &RpcRequest::InheritPositions(waiters), &[]).await;
        }
    }

    /// Stores the positions from a peer that is shutting down.
    pub(super) fn inherit_positions(&self, waiters: &[WaiterPosition]) {
        let now = self.now();
        self.inherited_positions.insert_all(waiters, now.plus_ms(self.settings.position_reserved_ms), now);
    }

    /// Takes the inherited position of a `SET NX`, if its `value` is long enough to identify the caller.
    pub(super) fn take_inherited_position(&self, key: &LockKey, value: &[u8]) -> Option<QueuePosition> {
        if value.len() < MIN_UNIQUE_VALUE_BYTES { None } else { self.inherited_positions.take(key, value, self.now()) }
    }
}

pub(super) fn encode(waiters: &[WaiterPosition]) -> Vec<Vec<u8>> {
    let args = |WaiterPosition { key, owner, position }: &WaiterPosition| {
        let numbers = [position.arrival_us, position.first_call.0].map(|number| number.to_string().into_bytes());
        let [arrival, first_call] = numbers;
        [key.db.to_string().into_bytes(), key.name.to_vec(), owner.to_vec(), arrival, first_call]
    };
    waiters.iter().flat_map(args).collect()
}

pub(super) fn decode<'a>(args: impl Iterator<Item = &'a [u8]>) -> Option<Vec<WaiterPosition>> {
    let args: Vec<&[u8]> = args.collect();
    let number = |text: &[u8]| std::str::from_utf8(text).ok()?.parse::<u64>().ok();
    let waiters = |args: &[&[u8]]| {
        let [db, name, owner, arrival, first_call] = args else { return None };
        let position = QueuePosition { arrival_us: number(arrival)?, first_call: CallId(number(first_call)?) };
        Some(WaiterPosition {
            key: LockKey::new(u32::try_from(number(db)?).ok()?, name),
            owner: (*owner).into(),
            position,
        })
    };
    args.chunks(ARGS_PER_POSITION).map(waiters).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waiters(owner: &str, arrival_us: u64) -> WaiterPosition {
        let position = QueuePosition { arrival_us, first_call: CallId(arrival_us) };
        WaiterPosition { key: LockKey::new(0, b"k"), owner: owner.as_bytes().into(), position }
    }

    #[test]
    fn an_inherited_position_expires_and_can_be_taken_once() {
        let (handed_on, key) = (InheritedPositions::default(), LockKey::new(0, b"k"));
        assert_eq!(handed_on.take(&key, b"ann", MonotonicTime(0)), None);
        handed_on.insert_all(&[waiters("ann", 5), waiters("bob", 6)], MonotonicTime(100), MonotonicTime(0));
        assert_eq!(handed_on.take(&key, b"ann", MonotonicTime(1)).map(|position| position.arrival_us), Some(5));
        assert_eq!(handed_on.take(&key, b"ann", MonotonicTime(1)), None);
        assert_eq!(handed_on.take(&key, b"bob", MonotonicTime(100)), None, "too late");
        let many_waiters: Vec<WaiterPosition> =
            (0..2 * POSITIONS_MAX as u64).map(|number| waiters(&format!("w{number}"), number)).collect();
        handed_on.insert_all(&many_waiters, MonotonicTime(200), MonotonicTime(150));
        assert_eq!(handed_on.lock().len(), POSITIONS_MAX);
    }

    #[test]
    fn encoding_round_trips() {
        let all = [waiters("ann", 5), waiters("", u64::MAX)];
        let args = encode(&all);
        assert_eq!(decode(args.iter().map(Vec::as_slice)), Some(all.to_vec()));
        assert_eq!(decode([&b"1"[..]].into_iter()), None);
    }
}
