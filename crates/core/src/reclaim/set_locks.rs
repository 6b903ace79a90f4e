//! *Set locks* are the keys of rules with `set_acquires`. Any string in such a key is a lock, also a large one or one without an expiry.

use std::fmt;
use std::sync::Arc;

use crate::domain::MonotonicTime;

/// A set lock with a longer value is not protected. `lua/inspect.lua` and `lua/reclaim.lua` compare one byte more.
pub const SET_LOCK_VALUE_BYTES_MAX: usize = 1 << 20;

/// Stands for the lease of a set lock without an expiry.
pub const UNLIMITED_LEASE_MS: u64 = 1 << 50;

/// A hold without an expiry is remembered for this long after its end.
pub(super) const UNLIMITED_END_RETENTION_MS: u64 = 3_600_000;

/// Whether a lease of `left_ms` is what remains of [`UNLIMITED_LEASE_MS`].
pub fn is_unlimited_lease(left_ms: u64) -> bool {
    left_ms > UNLIMITED_LEASE_MS / 2
}

pub(super) fn is_unlimited(until: MonotonicTime) -> bool {
    is_unlimited_lease(until.0 / 1000)
}

type NameFilter = dyn Fn(&[u8]) -> bool + Send + Sync;

/// The names of set locks. The default has none.
#[derive(Clone, Default)]
pub struct SetLockKeys(Option<Arc<NameFilter>>);

impl SetLockKeys {
    pub fn new(contains: impl Fn(&[u8]) -> bool + Send + Sync + 'static) -> Self {
        SetLockKeys(Some(Arc::new(contains)))
    }

    pub fn contains(&self, name: &[u8]) -> bool {
        self.0.as_ref().is_some_and(|contains| contains(name))
    }
}

impl fmt::Debug for SetLockKeys {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("SetLockKeys")
    }
}
