//! Which keys this node has waiters for, as it announces that to its peers. They send a `SET NX` on any other key without the script that
//! would find those waiters.

use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::locks::KeyMask;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A key stays announced for this long after a call has queued for it, which limits the extra announcements to 64 in that time.
const RETENTION_MS: u64 = 1000;

#[derive(Debug, Default)]
pub struct AwaitedKeys {
    masks: Mutex<Masks>,
    /// Notified when a key has to be announced.
    pub key_added: Notify,
}

#[derive(Debug, Default)]
struct Masks {
    /// The keys for which a call has queued since `period_start`, and in the period before.
    recent: KeyMask,
    earlier: KeyMask,
    period_start: MonotonicTime,
    announced: KeyMask,
}

impl AwaitedKeys {
    /// Records that a call on `key` may be registered upstream.
    pub fn add(&self, key: &LockKey) {
        let added = KeyMask::of(key);
        let mut masks = self.masks.lock();
        masks.recent = masks.recent | added;
        if masks.announced | added != masks.announced {
            self.key_added.notify_one();
        }
    }

    /// The mask for an announcement that is sent `now`. `queued` has the keys that had a queue just before.
    pub fn announce(&self, queued: KeyMask, now: MonotonicTime) -> KeyMask {
        let mut masks = self.masks.lock();
        if masks.period_start.plus_ms(RETENTION_MS) <= now {
            masks.earlier = std::mem::take(&mut masks.recent);
            masks.period_start = now;
        }
        masks.announced = queued | masks.recent | masks.earlier;
        masks.announced
    }

    /// The mask for a message to one peer, which is no announcement to the others.
    pub fn current(&self) -> KeyMask {
        let masks = self.masks.lock();
        masks.announced | masks.recent
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn a_key_is_announced_once_and_until_it_has_had_no_queue_for_a_while() {
        let keys = AwaitedKeys::default();
        let key = LockKey::new(0, b"k");
        let is_announced = |queued, ms| keys.announce(queued, MonotonicTime(0).plus_ms(ms)).may_contain(&key);
        let is_requested = || keys.key_added.notified().now_or_never().is_some();
        keys.add(&key);
        assert!(is_requested() && keys.current().may_contain(&key));
        assert!(is_announced(KeyMask::default(), 1000));
        keys.add(&key);
        assert!(!is_requested());
        assert!(is_announced(KeyMask::default(), 2000) && is_announced(KeyMask::default(), 2999));
        assert!(is_announced(KeyMask::of(&key), 3000));
        assert!(!is_announced(KeyMask::default(), 3001));
        keys.add(&key);
        assert!(is_requested());
    }
}
