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
use lockgate_core::domain::{Db, LockKey, PriorityLevel};
use lockgate_upstream::call::CallError;

/// How long the first lock calls of a node wait for the stored freezes.
const LOAD_TIMEOUT: Duration = Duration::from_secs(1);
const SYNC_TIMEOUT: Duration = Duration::from_secs(5);

/// Above the number of every priority level.
pub const NO_LEVEL: u8 = 4;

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

impl std::fmt::Debug for Freezes {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.set.read().fmt(out)
    }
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

    /// Whether a freeze covers `key`, whatever it allows.
    #[inline]
    pub fn is_frozen(&self, key: &LockKey) -> bool {
        self.min_level(key) > 0
    }

    /// The number of the lowest priority level that may be granted `key`: 0 unless it is frozen, and [`NO_LEVEL`] if none may.
    #[inline]
    pub fn min_level(&self, key: &LockKey) -> u8 {
        if self.may_have_active.load(Ordering::Acquire) { self.find_min_level(key) } else { 0 }
    }

    #[cold]
    fn find_min_level(&self, key: &LockKey) -> u8 {
        let now = Instant::now();
        let set = self.set.read();
        let covering = set.active(self.now_us()).filter(|freeze| freeze.covers(key));
        let recorded = covering.inspect(|freeze| self.recent.record(freeze, now));
        recorded.map(|freeze| freeze.allowed_level.map_or(NO_LEVEL, PriorityLevel::number)).max().unwrap_or(0)
    }

    /// The lowest priority that is granted, if `key` is frozen and all its freezes allow one.
    #[inline]
    pub fn allowed_level(&self, key: &LockKey) -> Option<PriorityLevel> {
        Some(self.min_level(key)).filter(|number| *number > 0).and_then(|number| PriorityLevel::parse(&[b'0' + number]))
    }

    #[inline]
    pub fn holds_back(&self, key: &LockKey, level: PriorityLevel) -> bool {
        level.number() < self.min_level(key)
    }

    /// The newest freeze that covers `key`.
    #[cold]
    pub fn find(&self, key: &LockKey) -> Option<Freeze> {
        self.set.read().find(key, self.now_us()).cloned()
    }

    /// The newest freeze that keeps `key` from a call of `level`.
    #[cold]
    pub fn find_for(&self, key: &LockKey, level: PriorityLevel) -> Option<Freeze> {
        let set = self.set.read();
        set.active(self.now_us()).filter(|freeze| freeze.covers(key) && freeze.holds_back(level)).max().cloned()
    }

    /// Like [`Self::find_for`], among the freezes that [name their keys](Freeze::is_naming_pattern). No rule gives such a key a priority.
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
            .filter(|freeze| freeze.holds_back(PriorityLevel::default()))
            .max()
            .cloned()
    }

    /// Like [`Self::find_for`], or else a freeze that has ended but may have refused a call that arrived at `since`. `level` is asked only
    /// if there is a freeze.
    #[inline]
    pub fn find_since(&self, key: &LockKey, level: &dyn Fn() -> PriorityLevel, since: Instant) -> Option<Freeze> {
        let active = self.may_have_active.load(Ordering::Acquire).then(|| self.find_for(key, level())).flatten();
        active.or_else(|| self.recent.find(key, level, since))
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
