//! The longest waits and holds of this node, for `LOCK.SLOWLOG`.

use std::sync::atomic::{AtomicU64, Ordering};

use lockgate_core::domain::{Db, LockKey};
use lockgate_node::reply::{LockReply, array, bulk, integer};
use lockgate_resp::commands::lock_args::SlowLogArgs;
use parking_lot::Mutex;

/// The slow log keeps this many waits and this many holds. In a shared list, the much longer holds would displace the waits.
const SLOW_LOG_ENTRIES_MAX: usize = 64;
/// Keys and owners are truncated to this many bytes.
const SLOW_LOG_NAME_BYTES_MAX: usize = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SlowLogKind {
    /// A wait for a lock, granted or not.
    Wait,
    /// A hold that was released through this node.
    Hold,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlowLogEntry {
    /// Increases with every entry on this node.
    id: u64,
    /// The end of the wait or hold, as Unix time in ms.
    ended_at_ms: u64,
    kind: SlowLogKind,
    duration_ms: u64,
    pub db: Db,
    pub key: Vec<u8>,
    owner: Vec<u8>,
}

#[derive(Debug, Default)]
struct LongestEntries {
    /// Longest first.
    entries: Mutex<Vec<SlowLogEntry>>,
    /// Durations up to this threshold are not logged, so most calls skip the mutex.
    threshold_ms: AtomicU64,
}

#[derive(Debug, Default)]
pub struct SlowLog {
    longest_by_kind: [LongestEntries; 2],
    last_id: AtomicU64,
}

impl SlowLog {
    /// Adds an entry if its duration is among the longest.
    pub fn record(&self, kind: SlowLogKind, ms: u64, key: &LockKey, owner: &[u8], ended_at_ms: u64) {
        let longest = &self.longest_by_kind[kind as usize];
        if ms <= longest.threshold_ms.load(Ordering::Relaxed) {
            return;
        }
        let truncate = |bytes: &[u8]| bytes[..bytes.len().min(SLOW_LOG_NAME_BYTES_MAX)].to_vec();
        let id = self.last_id.fetch_add(1, Ordering::Relaxed) + 1;
        let entry = SlowLogEntry {
            id,
            ended_at_ms,
            kind,
            duration_ms: ms,
            db: key.db,
            key: truncate(&key.name),
            owner: truncate(owner),
        };
        let mut entries = longest.entries.lock();
        let position = entries.partition_point(|known| known.duration_ms >= ms);
        entries.insert(position, entry);
        entries.truncate(SLOW_LOG_ENTRIES_MAX);
        if entries.len() == SLOW_LOG_ENTRIES_MAX {
            longest.threshold_ms.store(entries[SLOW_LOG_ENTRIES_MAX - 1].duration_ms, Ordering::Relaxed);
        }
    }

    /// The entries of both kinds, longest first.
    pub fn entries(&self) -> Vec<SlowLogEntry> {
        let mut entries: Vec<_> =
            self.longest_by_kind.iter().flat_map(|longest| longest.entries.lock().clone()).collect();
        entries.sort_by_key(|entry| (std::cmp::Reverse(entry.duration_ms), entry.id));
        entries
    }

    /// Runs the command as if the log had only `entries`.
    pub fn run_on_entries(&self, entries: Vec<SlowLogEntry>, args: SlowLogArgs) -> LockReply {
        match args {
            SlowLogArgs::Len => integer(entries.len() as u64),
            SlowLogArgs::Reset => {
                for longest in &self.longest_by_kind {
                    let mut kept = longest.entries.lock();
                    kept.retain(|entry| entries.iter().all(|removed| removed.id != entry.id));
                    longest.threshold_ms.store(0, Ordering::Relaxed);
                }
                LockReply::ok()
            }
            SlowLogArgs::Get(max) => {
                let max = max.map_or(usize::MAX, |max| usize::try_from(max).unwrap_or(usize::MAX));
                array(entries.into_iter().take(max).map(|entry| {
                    LockReply::Map(vec![
                        ("id", integer(entry.id)),
                        ("when", integer(entry.ended_at_ms)),
                        ("kind", bulk(if entry.kind == SlowLogKind::Wait { "wait" } else { "hold" })),
                        ("ms", integer(entry.duration_ms)),
                        ("key", LockReply::Bulk(entry.key)),
                        ("owner", LockReply::Bulk(entry.owner)),
                    ])
                }))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_stay_and_the_shortest_make_room() {
        let log = SlowLog::default();
        let key = LockKey::new(0, b"k");
        for ms in (1..=200).chain([500, 3]) {
            log.record(SlowLogKind::Wait, ms, &key, b"ann", 7);
        }
        log.record(SlowLogKind::Hold, 2, &key, b"bob", 7);
        log.record(SlowLogKind::Hold, 0, &key, b"bob", 7);
        let entries = log.entries();
        assert_eq!(
            (log.run_on_entries(log.entries(), SlowLogArgs::Len), entries.len()),
            (integer(SLOW_LOG_ENTRIES_MAX as u64 + 1), SLOW_LOG_ENTRIES_MAX + 1)
        );
        assert_eq!((entries[0].duration_ms, entries[1].duration_ms), (500, 200));
        assert_eq!(entries[SLOW_LOG_ENTRIES_MAX - 1].duration_ms, 200 - SLOW_LOG_ENTRIES_MAX as u64 + 2);
        assert_eq!(entries[SLOW_LOG_ENTRIES_MAX].kind, SlowLogKind::Hold, "holds have their own list");
        log.run_on_entries(log.entries(), SlowLogArgs::Reset);
        assert_eq!(log.run_on_entries(log.entries(), SlowLogArgs::Len), integer(0));
        log.record(SlowLogKind::Wait, 1, &key, b"ann", 7);
        assert_eq!(log.run_on_entries(log.entries(), SlowLogArgs::Len), integer(1));
    }
}
