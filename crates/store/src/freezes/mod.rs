//! Freezes stop new grants on matching keys. Each node has a copy of them all, by which it chooses its scripts, and merges that with the
//! stored copy. So neither a node's restart nor the upstream's loses a freeze.

mod recent;
mod set;
mod sync;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use self::recent::RecentFreezes;
pub use self::set::{Freeze, FreezeSet};
pub use self::sync::FreezeStore;
use crate::error::Result;
use crate::fences::FenceAllocator;
use lockgate_core::domain::{Db, LockKey};
use lockgate_upstream::call::CallError;

/// How long the first lock calls of a node wait for the stored freezes.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's copy.
pub struct Freezes {
    set: RwLock<FreezeSet>,
    /// Spares lock calls the lock while nothing is frozen.
    may_have_active: AtomicBool,
    recent: RecentFreezes,
    is_loaded: AtomicBool,
    /// The upstream's clock decides when a freeze ends.
    clock: Arc<FenceAllocator>,
    /// The calls that wait for the next sync. Only the task that syncs has a link to the database with the freezes.
    sync_waiters: Mutex<Vec<oneshot::Sender<Result<()>>>>,
    pub sync_requested: Notify,
}

impl Freezes {
    pub(crate) fn new(clock: Arc<FenceAllocator>) -> Freezes {
        let (set, may_have_active, sync_waiters, sync_requested) = Default::default();
        let recent = RecentFreezes::new(Instant::now());
        let is_loaded = AtomicBool::new(true);
        Freezes { set, may_have_active, recent, is_loaded, clock, sync_waiters, sync_requested }
    }

    /// Makes lock calls request a sync, and wait for it. The caller must serve [`Self::sync_requested`].
    pub fn require_load(&self) {
        self.is_loaded.store(false, Ordering::Release);
    }

    #[inline]
    pub fn is_loaded(&self) -> bool {
        self.is_loaded.load(Ordering::Acquire)
    }

    /// Also returns if the freezes cannot be read now, because that must not stop locks on other masters.
    pub async fn wait_until_loaded(&self) {
        if !self.is_loaded() && tokio::time::timeout(LOAD_TIMEOUT, self.request_sync()).await.is_err() {
            self.is_loaded.store(true, Ordering::Release);
        }
    }

    /// Resolves when a sync that began after this call has ended.
    pub async fn request_sync(&self) -> Result<()> {
        let (sender, outcome) = oneshot::channel();
        {
            let mut waiters = self.sync_waiters.lock();
            if waiters.len().is_power_of_two() {
                waiters.retain(|waiter| !waiter.is_closed());
            }
            waiters.push(sender);
        }
        self.sync_requested.notify_one();
        let outcome = tokio::time::timeout(SYNC_TIMEOUT, outcome).await.ok().and_then(std::result::Result::ok);
        outcome.unwrap_or_else(|| Err(CallError::Unavailable("no reply".into()).into()))
    }

    #[inline]
    pub fn is_frozen(&self, key: &LockKey) -> bool {
        self.may_have_active.load(Ordering::Acquire) && self.find(key).is_some()
    }

    #[cold]
    pub fn find(&self, key: &LockKey) -> Option<Freeze> {
        let now = Instant::now();
        self.set.read().find(key, self.now_us()).cloned().inspect(|freeze| self.recent.record(freeze, now))
    }

    /// Like [`Self::find`], among the freezes that [name their keys](Freeze::is_naming_pattern).
    #[inline]
    pub fn find_named(&self, db: Db, name: &[u8]) -> Option<Freeze> {
        if !self.may_have_active.load(Ordering::Acquire) {
            return None;
        }
        let key = LockKey::new(db, name);
        self.set
            .read()
            .active(self.now_us())
            .filter(|freeze| Freeze::is_naming_pattern(&freeze.pattern) && freeze.covers(&key))
            .max()
            .cloned()
    }

    /// The freeze that covers `key`, or else one that has ended but may have refused a call that arrived at `since`.
    #[inline]
    pub fn find_since(&self, key: &LockKey, since: Instant) -> Option<Freeze> {
        let active = self.may_have_active.load(Ordering::Acquire).then(|| self.find(key)).flatten();
        active.or_else(|| self.recent.find(key, since))
    }

    pub fn active(&self) -> Vec<Freeze> {
        self.set.read().active(self.now_us()).cloned().collect()
    }

    pub fn now_us(&self) -> u64 {
        self.clock.upstream_now_us()
    }

    /// Applies `freeze` on this node. Returns the change for the other nodes.
    pub fn apply(&self, freeze: Freeze) -> FreezeSet {
        let change = self.set.read().change(freeze);
        self.merge(&change);
        change
    }

    /// Returns the result.
    pub fn merge(&self, other: &FreezeSet) -> FreezeSet {
        let mut set = self.set.write();
        let now_us = self.now_us();
        set.merge(other, now_us);
        self.may_have_active.store(set.active(now_us).next().is_some(), Ordering::Release);
        set.clone()
    }
}
