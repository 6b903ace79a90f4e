//! Lock values of failed writes, which may remain on masters whose replies were lost. No client was granted these locks.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use lockgate_core::domain::{FastMap, LockKey};

/// Maximum number of keys whose failed writes are tracked. The values of further failed writes are left to expire.
const MAX_TRACKED_KEYS: usize = 4096;

type ValueWithExpiry = (Arc<[u8]>, Option<Instant>);

/// Tracks the value of each failed write until the value is known to be deleted or its lease ends.
#[derive(Default)]
pub struct UnconfirmedWrites(Mutex<FastMap<LockKey, Vec<ValueWithExpiry>>>);

impl UnconfirmedWrites {
    pub fn insert(&self, key: &LockKey, value: Arc<[u8]>, lease_ms: Option<u64>) {
        let until = lease_ms.map(|ms| Instant::now() + Duration::from_millis(ms));
        let mut keys = self.0.lock();
        keys.retain(|_, values| {
            values.retain(|(_, until)| until.is_none_or(|until| until > Instant::now()));
            !values.is_empty()
        });
        if keys.len() < MAX_TRACKED_KEYS {
            keys.entry(key.clone()).or_default().push((value, until));
        }
    }

    pub fn values(&self, key: &LockKey) -> Vec<Arc<[u8]>> {
        self.0.lock().get(key).into_iter().flatten().map(|(value, _)| value.clone()).collect()
    }

    pub fn remove(&self, key: &LockKey, value: &[u8]) {
        let mut keys = self.0.lock();
        let Some(values) = keys.get_mut(key) else { return };
        values.retain(|(other, _)| **other != *value);
        if values.is_empty() {
            keys.remove(key);
        }
    }
}
