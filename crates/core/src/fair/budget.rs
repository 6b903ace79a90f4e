//! How long a lock may stand free for the sake of order. The time that it is held earns credit, and the time that it is kept spends it.

use crate::domain::MonotonicTime;

/// The most that a key can have saved, and so the longest that it is kept free at a time.
pub const BUDGET_MAX_US: u64 = 1_000_000;
/// Order that is not strict may spend only this share of the credit, so that short holds keep more than half of their rate.
const LENIENT_PERCENT: u64 = 70;

#[derive(Debug, Clone, Copy)]
pub struct Budget {
    credit_us: u64,
    /// What is left of the allowance that a key starts with. Only strict order may use it.
    reserve_us: u64,
    pub held_since: MonotonicTime,
    seen_held_at: MonotonicTime,
    is_free: bool,
    /// Set if the lock has been kept since `seen_held_at`, and whether that was for strict order.
    is_kept_strictly: Option<bool>,
}

impl Budget {
    pub fn new(held_since: MonotonicTime) -> Budget {
        Budget {
            credit_us: 0,
            reserve_us: BUDGET_MAX_US,
            held_since,
            seen_held_at: held_since,
            is_free: false,
            is_kept_strictly: None,
        }
    }

    pub fn is_free(&self) -> bool {
        self.is_free
    }

    /// The time of the release. A lock can also end unseen, so until then this is when it was last seen held.
    pub fn free_since(&self) -> MonotonicTime {
        self.seen_held_at
    }

    /// How long the present or last hold is known to have lasted.
    pub fn hold_us(&self) -> u64 {
        self.seen_held_at.micros_since(self.held_since)
    }

    pub fn available_us(&self, is_strict: bool) -> u64 {
        if is_strict { self.credit_us + self.reserve_us } else { self.credit_us * LENIENT_PERCENT / 100 }
    }

    /// Until when the lock may be kept free.
    pub fn ends_at(&self, is_strict: bool) -> MonotonicTime {
        MonotonicTime(self.seen_held_at.0 + self.available_us(is_strict))
    }

    pub fn on_held(&mut self, now: MonotonicTime) {
        if self.is_free {
            return self.on_grant(now);
        }
        self.credit_us = (self.credit_us + now.micros_since(self.seen_held_at)).min(BUDGET_MAX_US);
        self.reserve_us = self.reserve_us.min(BUDGET_MAX_US - self.credit_us);
        self.seen_held_at = self.seen_held_at.max(now);
        self.is_kept_strictly = None;
    }

    pub fn on_free(&mut self, now: MonotonicTime) {
        if !self.is_free {
            self.on_held(now);
            self.is_free = true;
        }
    }

    /// Records that the lock is kept for a poller.
    pub fn on_kept(&mut self, is_strict: bool) {
        self.is_kept_strictly = Some(is_strict);
    }

    pub fn on_grant(&mut self, now: MonotonicTime) {
        let free_us = now.micros_since(self.seen_held_at);
        let spent_us = match self.is_kept_strictly {
            None => 0,
            Some(true) => free_us,
            Some(false) => (free_us * 100 / LENIENT_PERCENT).min(self.credit_us),
        };
        *self = Budget {
            credit_us: self.credit_us.saturating_sub(spent_us),
            reserve_us: self.reserve_us.saturating_sub(spent_us.saturating_sub(self.credit_us)),
            ..Budget::new(now)
        };
    }
}
