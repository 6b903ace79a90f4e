//! The confirmation state that all workers share.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

use super::shard::ShardLayout;
use super::state::{ConfirmationReport, ConfirmationState, CutOff, Timing, Verdict};
use lockgate_config::url::Address;
use lockgate_core::domain::MonotonicTime;

#[derive(Debug, Clone, Copy, thiserror::Error)]
#[error("neither every promotable replica nor a majority of the Sentinels or cluster masters has confirmed the master")]
pub struct MasterUnconfirmed;

/// Tells whether a lease may be acknowledged. Confirms everything until a monitor runs and finds peers.
#[derive(Debug)]
pub struct MasterConfirmation {
    /// The start of [`MonotonicTime`].
    origin: Instant,
    pub(super) timing: Timing,
    /// A majority confirms a master only if it names that master, so two masters are never confirmed for long.
    pub(crate) is_exclusive: bool,
    state: Mutex<ConfirmationState>,
    /// Copies from `state`, which spare lock calls the mutex.
    all_valid_until: AtomicU64,
    is_required: AtomicBool,
    has_cut_off_master: AtomicBool,
    state_changed: Notify,
    pub(super) poll_requested: Notify,
}

impl Default for MasterConfirmation {
    fn default() -> Self {
        MasterConfirmation::new(Instant::now(), 0)
    }
}

impl MasterConfirmation {
    pub fn new(origin: Instant, grace_ms: u64) -> Self {
        let timing = Timing::for_grace(grace_ms);
        MasterConfirmation {
            origin,
            timing,
            is_exclusive: false,
            state: Mutex::new(ConfirmationState::new(timing)),
            all_valid_until: AtomicU64::new(u64::MAX),
            is_required: AtomicBool::new(false),
            has_cut_off_master: AtomicBool::new(false),
            state_changed: Notify::new(),
            poll_requested: Notify::new(),
        }
    }

    #[must_use]
    pub fn with_exclusive_majority(self, is_exclusive: bool) -> Self {
        MasterConfirmation { is_exclusive, ..self }
    }

    /// Whether the server at `master` is confirmed as a master right now. Always `true` while no confirmation is required.
    pub fn is_confirmed(&self, master: &Address) -> bool {
        self.state.lock().is_confirmed(master, self.now())
    }

    pub fn now(&self) -> MonotonicTime {
        MonotonicTime(u64::try_from(self.origin.elapsed().as_micros()).unwrap_or(u64::MAX))
    }

    /// Whether leases may be acknowledged on every master right now.
    #[inline]
    pub fn are_all_confirmed(&self) -> bool {
        let valid_until = self.all_valid_until.load(Ordering::Relaxed);
        valid_until == u64::MAX || self.now().0 < valid_until
    }

    /// Waits until a lease that the master of `key` has written may be acknowledged.
    pub async fn confirm(&self, key: &[u8]) -> Result<(), MasterUnconfirmed> {
        let Timing { validity_ms, retry_ms, tick_ms, .. } = self.timing;
        let master = self.state.lock().master_of(key).cloned();
        // The monitor decides before the ticks are used up, unless its thread has stopped.
        let mut ticks_left = (validity_ms + 2 * retry_ms) / tick_ms;
        while ticks_left > 0 {
            let state_changed = self.state_changed.notified();
            let verdict = {
                let state = self.state.lock();
                if state.master_of(key) == master.as_ref() { state.verdict(key, self.now()) } else { Verdict::Refused }
            };
            match verdict {
                Verdict::Confirmed => return Ok(()),
                Verdict::Refused => break,
                Verdict::Pending => {}
            }
            ticks_left -= u64::from(tokio::time::timeout(Duration::from_millis(tick_ms), state_changed).await.is_err());
        }
        Err(MasterUnconfirmed)
    }

    /// Set while the master of `key` stays unconfirmed although the servers were asked again.
    #[inline]
    pub fn cut_off(&self, key: &[u8]) -> Option<CutOff> {
        if self.has_cut_off_master.load(Ordering::Relaxed) { self.state.lock().cut_off(key) } else { None }
    }

    /// Every promotable replica has the writes to `key` that were answered by this time. Known only while this node has peers.
    #[inline]
    pub fn replicated_at(&self, key: &[u8]) -> Option<MonotonicTime> {
        if self.is_required.load(Ordering::Relaxed) { self.state.lock().replicated_at(key) } else { None }
    }

    pub fn report(&self) -> ConfirmationReport {
        self.state.lock().report()
    }

    /// How often the Sentinels and servers must be polled. `None` while this node needs no confirmations.
    pub(crate) fn poll_interval(&self) -> Option<Duration> {
        let interval_ms = if self.are_all_confirmed() { self.timing.poll_interval_ms } else { self.timing.tick_ms };
        self.is_required.load(Ordering::Relaxed).then(|| Duration::from_millis(interval_ms))
    }

    /// Resolves when the Sentinels and servers should be polled at once.
    pub(crate) fn poll_requested(&self) -> Notified<'_> {
        self.poll_requested.notified()
    }

    /// Records what the Sentinels report.
    pub(crate) fn set_only_layout(&self, layout: ShardLayout) {
        self.update(|state, now| state.set_layouts(vec![layout], None, now));
    }

    pub(super) fn update<T>(&self, change: impl FnOnce(&mut ConfirmationState, MonotonicTime) -> T) -> T {
        let mut state = self.state.lock();
        let now = self.now();
        let result = change(&mut state, now);
        self.all_valid_until.store(state.all_valid_until(now).0, Ordering::Relaxed);
        self.is_required.store(state.is_required(), Ordering::Relaxed);
        self.has_cut_off_master.store(state.cut_off_masters().next().is_some(), Ordering::Relaxed);
        drop(state);
        self.state_changed.notify_waiters();
        result
    }
}
