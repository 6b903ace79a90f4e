//! Keeps fences increasing across flushes, failovers and clock differences. A fence is a time in µs on the upstream's clock, plus an offset
//! that grows with every failover.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use lockgate_core::domain::{Fence, WallClock};
use lockgate_core::locks::HandOverTask;
use lockgate_core::value::{LockValue, MAX_FENCE};
use lockgate_upstream::epoch::{MasterIdentity, ReplicationHistory};
use lockgate_upstream::info_field;

use crate::upstream_clock::UpstreamClock;

/// A fence that is ahead of the clock by up to this many µs is explained by clock skew, not by a failover.
const MAX_CLOCK_SKEW_US: u64 = 60_000_000;

/// How far the estimate of the upstream's clock is taken to lag at most, in µs. A fence can seem that much further ahead than it is.
const MAX_ESTIMATE_LAG_US: u64 = 1_000_000;

/// The lowest possible fence (September 2001 in Unix µs). A fence counter below this value must have been flushed.
const MIN_FENCE: u64 = 1_000_000_000_000_000;

/// No valid fence is this far ahead of the clock, so such a fence is ignored; see `lua/lib/fence.lua`.
const MAX_FENCE_AHEAD_OF_CLOCK_US: u64 = 1 << 52;

/// How far fences jump when another master takes over. Covers an hour of clock skew.
const FAILOVER_FENCE_JUMP_US: u64 = 1 << 32;

/// How many jumps fences make if the master may have been restored from a backup, and no node knows what happened since it was taken.
const JUMPS_AFTER_RESTORE: u64 = 16;

/// Tracks the fences that this node has seen. It tells lock scripts the lowest fence that they may issue, and issues fences for a quorum.
pub struct FenceAllocator {
    /// Fences follow only the upstream's clock, so they keep increasing even if the fence counter is flushed right after this node raised it.
    fence_clock: UpstreamClock,
    /// For expiry times. A lock would not be restored if this were ahead.
    expiry_clock: UpstreamClock,
    /// The lowest fence that may be issued.
    fence_floor: AtomicU64,
    max_seen_fence: AtomicU64,
    master_history: Mutex<ReplicationHistory>,
    /// How far fences jump on a new master.
    jump_us: AtomicU64,
    /// How far failovers have moved fences ahead of the upstream's clock.
    failover_offset_us: AtomicU64,
    /// The fence floor at the last failover, or 0. A lock with a lower fence may have been released and then restored by the failover.
    min_fence_since_failover: AtomicU64,
}

impl FenceAllocator {
    /// Creates an allocator that has seen no fence. If the fence counter was flushed meanwhile, fences resume at the upstream's time.
    pub fn new(clock: WallClock) -> Self {
        FenceAllocator {
            expiry_clock: UpstreamClock::monotonic(clock.unix_us()),
            fence_clock: UpstreamClock::new(clock),
            fence_floor: AtomicU64::new(MIN_FENCE),
            max_seen_fence: AtomicU64::new(0),
            master_history: Mutex::default(),
            jump_us: AtomicU64::new(FAILOVER_FENCE_JUMP_US),
            failover_offset_us: AtomicU64::new(0),
            min_fence_since_failover: AtomicU64::new(0),
        }
    }

    /// For an upstream whose masters all run on one clock, each after the last has exited. The clock alone then keeps fences rising, also
    /// through a restore that would forget a jump.
    pub fn disable_jumps(&self) {
        self.jump_us.store(0, Ordering::Relaxed);
    }

    /// Raises the fence floor above every fence that this node has seen, because a newly connected master may have lost counter updates.
    /// With `is_failover` (the master has changed), the floor also jumps above the fences that other nodes may have seen.
    pub fn raise_floor_on_connect(&self, time_us: u64, is_failover: bool) {
        let gap = if is_failover { self.jump_us.load(Ordering::Relaxed) } else { 0 };
        let ahead_us = self.failover_offset_us.fetch_add(gap, Ordering::Relaxed) + gap;
        let above_seen = self.max_seen_fence() + 1;
        let floor = time_us.saturating_add(ahead_us).max(above_seen).min(MAX_FENCE / 2);
        self.fence_floor.fetch_max(floor, Ordering::Relaxed);
        if is_failover {
            self.min_fence_since_failover.fetch_max(floor, Ordering::Relaxed);
        }
    }

    /// Records a reading of the upstream's clock, in Unix µs, whose request was sent `round_trip_us` ago.
    pub fn observe_upstream_time(&self, time_us: u64, round_trip_us: u64) {
        self.fence_clock.observe(time_us, round_trip_us);
        self.expiry_clock.observe(time_us, round_trip_us);
    }

    /// The ms until the upstream's clock shows `unix_ms`.
    pub(crate) fn ms_until(&self, unix_ms: u64) -> u64 {
        unix_ms.saturating_sub(self.expiry_clock.now_us() / 1000)
    }

    /// Estimates the upstream's current time, in Unix µs.
    #[inline]
    pub fn upstream_now_us(&self) -> u64 {
        self.fence_clock.now_us()
    }

    /// Records a server's `INFO replication`, and jumps if the master has changed. Returns whether it has.
    ///
    /// Call this before adopting anything from that server. Otherwise node A jumps, node B adopts A's offset from the fence counter, and B
    /// then jumps from there for the same failover.
    pub fn observe_master(&self, run_id: Option<&[u8]>, replication_info: &[u8]) -> bool {
        let mut history = self.master_history.lock();
        let is_failover = history.observe(run_id, replication_info);
        // The mutex is still held, so a connection that reconnects at the same time does not go on before the jump.
        if is_failover {
            self.raise_floor_on_connect(self.upstream_now_us(), true);
        }
        is_failover
    }

    /// Like [`Self::observe_master`], for what [`lockgate_upstream::call::caller::LinkCaller::identify_master`] returns. The link is new, so the floor is
    /// raised in any case.
    pub(crate) fn observe_identified_master(&self, info: &[u8]) {
        self.observe_master(info_field(info, "run_id"), info);
        self.raise_floor_on_connect(self.upstream_now_us(), false);
    }

    /// Jumps past the fences of `listed_epoch`, which the roster of the master of `epoch` still names, unless this node is past them
    /// already. `listed_offset_us` is the largest offset of the nodes in that roster, if it has any. `first_offset_us` is that of the
    /// epoch's first fence, to within a second.
    pub fn jump_past_listed_epoch(
        &self,
        listed_epoch: &str,
        epoch: &str,
        listed_offset_us: Option<u64>,
        first_offset_us: u64,
    ) {
        let _history = self.master_history.lock();
        let jump_us = self.jump_us.load(Ordering::Relaxed);
        let whole_jumps = first_offset_us.saturating_add(jump_us / 2).checked_div(jump_us).unwrap_or(0);
        // A node that has seen no failover has its offset from the master's counter, which is that of the listed epoch.
        let counter_offset_us = if self.has_seen_failover() { 0 } else { self.failover_offset_us() };
        let from_us =
            listed_offset_us.unwrap_or(0).max(whole_jumps * jump_us).max(counter_offset_us).min(MAX_FENCE / 4);
        if MasterIdentity::is_renamed_epoch(listed_epoch, epoch) || self.failover_offset_us() > from_us + jump_us / 2 {
            return;
        }
        // The listed nodes were running when this data was written, and may have jumped several times since.
        let may_be_backup = listed_offset_us.is_some() && !self.has_seen_failover();
        let jumps = if may_be_backup { JUMPS_AFTER_RESTORE } else { 1 };
        self.failover_offset_us.fetch_max(from_us + jumps * jump_us, Ordering::Relaxed);
        self.raise_floor_on_connect(self.upstream_now_us(), false);
        self.min_fence_since_failover.fetch_max(self.fence_floor(), Ordering::Relaxed);
    }

    /// The offset that this node adds to the upstream's time to form a fence. It grows with every failover.
    #[inline]
    pub fn failover_offset_us(&self) -> u64 {
        self.failover_offset_us.load(Ordering::Relaxed)
    }

    /// The highest fence that this node has seen, or 0.
    pub fn max_seen_fence(&self) -> u64 {
        self.max_seen_fence.load(Ordering::Relaxed)
    }

    /// Adopts another node's fence offset if it is larger than this node's.
    pub fn adopt_peer_offset(&self, ahead_us: u64, now_us: u64) {
        if ahead_us > self.failover_offset_us() && ahead_us < MAX_FENCE / 4 {
            self.failover_offset_us.fetch_max(ahead_us, Ordering::Relaxed);
            self.raise_floor_on_connect(now_us, false);
        }
    }

    /// Records a fence issued by any node. If the fence is well ahead of the clock, the difference becomes this node's failover offset.
    /// Implausibly high fences are ignored, because any client can overwrite the fence counter.
    pub fn observe_fence(&self, fence: u64, now_us: u64) {
        if fence >= now_us.saturating_add(MAX_FENCE_AHEAD_OF_CLOCK_US) {
            return;
        }
        self.raise_max_seen_fence(fence);
        let ahead_us = fence.saturating_sub(now_us);
        // Without this margin, each of this node's own fences would add the lag to the offset, and each rise is announced to all peers.
        let is_further_ahead = ahead_us > self.failover_offset_us() + MAX_ESTIMATE_LAG_US;
        if is_further_ahead && (MAX_CLOCK_SKEW_US..MAX_FENCE / 4).contains(&ahead_us) {
            self.failover_offset_us.fetch_max(ahead_us, Ordering::Relaxed);
        }
    }

    /// Records a fence read from a lock value, if the fence shows that another node has seen more failovers. Any client can write a lock
    /// value, so the fence is ignored if it is further ahead of the clock than two more failovers would explain.
    pub(crate) fn observe_stored_fence(&self, Fence(fence): Fence) {
        let max_lead_us = self.failover_offset_us() + 2 * FAILOVER_FENCE_JUMP_US + MAX_CLOCK_SKEW_US;
        let now_us = self.upstream_now_us();
        if fence > now_us + MAX_CLOCK_SKEW_US && fence < now_us.saturating_add(max_lead_us) {
            self.observe_fence(fence, now_us);
        }
    }

    pub(crate) fn raise_max_seen_fence(&self, fence: u64) {
        self.max_seen_fence.fetch_max(fence, Ordering::Relaxed);
    }

    /// The lowest fence that may be issued. One floor covers all databases, so that `SWAPDB` cannot make fences go backwards.
    pub fn fence_floor(&self) -> u64 {
        self.fence_floor.load(Ordering::Relaxed).max(self.max_seen_fence() + 1)
    }

    #[cfg(feature = "testing")]
    pub fn set_fence_floor(&self, floor: u64) {
        self.fence_floor.store(floor, Ordering::Relaxed);
    }

    /// The fence floor at the last failover, or 0 if there was none. A lock with a lower fence was granted before that failover.
    #[inline]
    pub fn min_fence_since_failover(&self) -> u64 {
        self.min_fence_since_failover.load(Ordering::Relaxed)
    }

    /// Whether this node has seen a failover, which may have restored locks that had already ended.
    #[inline]
    pub fn has_seen_failover(&self) -> bool {
        self.min_fence_since_failover() > 0
    }

    /// Issues a fence above every fence that this node has seen or issued.
    pub(crate) fn issue_fence(&self) -> Fence {
        let floor = self
            .upstream_now_us()
            .saturating_add(self.failover_offset_us())
            .max(self.fence_floor.load(Ordering::Relaxed));
        let next = |last: u64| Some(floor.max(last + 1));
        let last = self.max_seen_fence.try_update(Ordering::Relaxed, Ordering::Relaxed, next);
        Fence(floor.max(last.unwrap_or_default() + 1))
    }

    /// Returns an undo task if `task` would confirm a claim (a short reservation of the lock) that predates the current master. A failover
    /// may have restored that claim after higher fences were issued. The waiter keeps its queue position.
    pub fn undo_task_for_stale_claim(&self, task: &HandOverTask) -> Option<HandOverTask> {
        let HandOverTask::Confirm { claim, .. } = task else { return None };
        let fence = LockValue::parse(claim)?.fence.0;
        (1..self.fence_floor.load(Ordering::Relaxed)).contains(&fence).then(|| HandOverTask::Undo(claim.clone()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_US: u64 = 1_700_000_000_000_000;

    #[test]
    fn a_node_jumps_past_a_roster_once_and_further_if_it_may_be_a_backup() {
        let jumps_after = |has_seen_failover, listed_epoch, listed_offset_us| {
            let fences = FenceAllocator::new(WallClock::new(|| NOW_US));
            fences.raise_floor_on_connect(NOW_US, has_seen_failover);
            (0..2).for_each(|_| fences.jump_past_listed_epoch(listed_epoch, "new", listed_offset_us, 0));
            fences.failover_offset_us() / FAILOVER_FENCE_JUMP_US
        };
        assert_eq!(jumps_after(true, "old", Some(0)), 1);
        assert_eq!(jumps_after(true, "old", Some(FAILOVER_FENCE_JUMP_US)), 2);
        assert_eq!(jumps_after(false, "old", None), 1);
        assert_eq!(jumps_after(false, "old", Some(0)), JUMPS_AFTER_RESTORE);
        assert_eq!(jumps_after(false, "new-promoted", Some(0)), 0);
    }

    #[test]
    fn a_new_node_jumps_past_an_offset_that_only_the_counter_or_the_round_shows() {
        for (counter, first_offset_us) in [(NOW_US + FAILOVER_FENCE_JUMP_US, 0), (NOW_US, FAILOVER_FENCE_JUMP_US)] {
            let fences = FenceAllocator::new(WallClock::new(|| NOW_US));
            fences.observe_fence(counter, NOW_US);
            fences.jump_past_listed_epoch("old", "new", None, first_offset_us);
            assert_eq!(fences.failover_offset_us(), 2 * FAILOVER_FENCE_JUMP_US);
        }
    }

    #[test]
    fn an_estimate_that_lags_does_not_raise_the_offset() {
        let fences = FenceAllocator::new(WallClock::new(|| NOW_US));
        fences.raise_floor_on_connect(NOW_US, true);
        fences.observe_fence(NOW_US + FAILOVER_FENCE_JUMP_US, NOW_US - 30_000);
        assert_eq!(fences.failover_offset_us(), FAILOVER_FENCE_JUMP_US);
    }

    #[test]
    fn the_fence_floor_follows_the_upstreams_clock_if_the_nodes_is_fast() {
        const UPSTREAM_US: u64 = 1_700_000_000_000_000;
        let fences = FenceAllocator::new(WallClock::new(|| UPSTREAM_US + 5_000_000));
        fences.observe_upstream_time(UPSTREAM_US, 10_000_000);
        fences.raise_floor_on_connect(fences.upstream_now_us(), false);
        assert_eq!(fences.fence_floor(), UPSTREAM_US);
    }

    #[test]
    fn a_slow_reading_of_the_clock_does_not_replace_a_better_one() {
        let fences = FenceAllocator::new(WallClock::new(|| NOW_US));
        // Each reading has its age, its round trip, and the age of the estimate afterwards.
        for (age_us, round_trip_us, expected_us) in
            [(30_000, 31_000, 30_000), (50, 100, 50), (9000, 9100, 50), (9000, 100, 9000)]
        {
            fences.observe_upstream_time(NOW_US - age_us, round_trip_us);
            assert_eq!(NOW_US - fences.upstream_now_us(), expected_us);
        }
    }
}
