//! Queues a ledger's leases for their checks, in the order in which those are due.

use std::collections::VecDeque;

use super::entry::{Entry, Role, Tracking};
use crate::domain::MonotonicTime;

/// How long a new lease waits for its check. Most locks are released before that.
const CHECK_DELAY_MS: u64 = 1000;

/// The indexes of the entries to check. An index whose entry is not marked as queued is skipped.
#[derive(Debug, Default)]
pub(super) struct CheckQueue {
    pub urgent: Vec<u32>,
    /// Ordered by due time, which is in ms and wraps around.
    pub delayed: VecDeque<(u32, u32)>,
    pub sweep_cursor: usize,
}

impl CheckQueue {
    #[inline]
    pub fn schedule(&mut self, at: usize, entry: &mut Entry, now: MonotonicTime) {
        if entry.tracking == Tracking::Idle {
            entry.tracking = Tracking::Queued;
            self.delay(at, now);
        }
    }

    pub fn schedule_with_lease(&mut self, at: usize, entry: &mut Entry) {
        if entry.role == Role::Lock && entry.tracking != Tracking::QueuedWithLease {
            entry.tracking = Tracking::QueuedWithLease;
            self.urgent.push(at as u32);
        }
    }

    pub fn schedule_urgently(&mut self, at: usize, entry: &mut Entry) {
        if entry.role == Role::Lock && entry.tracking == Tracking::Idle {
            entry.tracking = Tracking::Queued;
            self.urgent.push(at as u32);
        }
    }

    fn delay(&mut self, at: usize, now: MonotonicTime) {
        self.delayed.push_back((at as u32, wrapping_ms(now.plus_ms(CHECK_DELAY_MS))));
    }

    pub fn pop_due(&mut self, now: MonotonicTime) -> Option<usize> {
        let is_due = |(_, due): &(u32, u32)| wrapping_ms(now).wrapping_sub(*due) < u32::MAX / 2;
        let delayed =
            |queue: &mut VecDeque<(u32, u32)>| queue.front().is_some_and(is_due).then(|| queue.pop_front())?;
        self.urgent.pop().or_else(|| delayed(&mut self.delayed).map(|(at, _)| at)).map(|at| at as usize)
    }
}

fn wrapping_ms(at: MonotonicTime) -> u32 {
    (at.0 / 1000) as u32
}
