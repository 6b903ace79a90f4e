//! The lock's slot moves to another master of a cluster. Requests are held meanwhile and reach the new master in any order.

use super::*;

/// The clocks of two masters differ by this much at most, in µs.
const MAX_MASTER_SKEW_US: u64 = 1_000_000;
/// The longest usual move, in µs.
const MOVE_MAX_US: u64 = 500_000;
/// The longest move in a run with faults, in µs.
const SLOW_MOVE_MAX_US: u64 = 4_000_000;
/// A script that was held for this long fails without having run (`links.hold`), in µs.
const HOLD_TIMEOUT_US: u64 = 2_000_000;

/// A deliberate bug in a move, which the checks have to catch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MoveBug {
    /// The fence counter is in another slot and stays behind.
    CounterNotMoved,
    /// The nodes keep watching the old master.
    WatchNotMoved,
}

impl Simulation {
    pub(super) fn begin_slot_move(&mut self) {
        if self.now < self.move_ends_at.plus_ms(CLAIM_MS) || (self.has_failovers && !self.try_begin_data_loss()) {
            return;
        }
        let is_slow = self.has_link_faults && !self.has_failovers && self.rng.u8(..4) == 0;
        let duration_us = self.rng.u64(1000..if is_slow { SLOW_MOVE_MAX_US } else { MOVE_MAX_US });
        self.move_ends_at = MonotonicTime(self.now.0 + duration_us);
        self.extend_excuses(duration_us);
        self.trace(|| format!("the slot moves, for {duration_us} µs"));
        self.schedule_after(duration_us, SimEvent::SlotMoveDone);
    }

    /// Postpones a request while the slot moves. Returns the event if it should happen immediately.
    pub(super) fn postpone_during_move(&mut self, mut event: SimEvent) -> Option<SimEvent> {
        let left_us = self.move_ends_at.0.saturating_sub(self.now.0);
        let held_us = match &mut event {
            SimEvent::ScriptArrives { delivery: Delivery::NeverSent, .. } => return Some(event),
            SimEvent::ScriptArrives { delivery, .. } if left_us > HOLD_TIMEOUT_US => {
                *delivery = Delivery::NeverSent;
                HOLD_TIMEOUT_US
            }
            SimEvent::ScriptArrives { .. } | SimEvent::WatchRead { .. } if left_us > 0 => {
                left_us + self.random_delay_us()
            }
            _ => return Some(event),
        };
        self.schedule_after(held_us, event);
        None
    }

    /// Completes the move. The new master has a different clock, and the old one invalidates the migrated keys.
    pub(super) fn finish_slot_move(&mut self) {
        self.trace(|| "the slot has moved".into());
        let lag_us = self.rng.u64(..2 * MAX_MASTER_SKEW_US) + self.upstream.lag_us;
        self.upstream.lag_us = lag_us.saturating_sub(MAX_MASTER_SKEW_US).min(upstream::LAG_MAX_US);
        self.changes += 1;
        self.move_count += 1;
        match self.move_bug {
            Some(MoveBug::CounterNotMoved) => self.upstream.fence_counter = 0,
            Some(MoveBug::WatchNotMoved) => self.upstream.tracking_nodes.clear(),
            None => {}
        }
    }

    /// Whether a move is in progress, or requests that it delayed may still be in flight.
    pub(super) fn is_affected_by_move(&self) -> bool {
        self.now.0 < self.move_ends_at.0 + REGISTRATION_LAG_US
    }
}

#[test]
fn bugs_in_a_move_are_caught() {
    for (bug, expected_message) in
        [(MoveBug::CounterNotMoved, "comes after"), (MoveBug::WatchNotMoved, "stayed blocked on a free key")]
    {
        let caught = (0..SEEDS).find_map(|seed| {
            let run_once =
                || Simulation { move_bug: Some(bug), ..Simulation::new(seed, RunKind::SlotMoves, false) }.run();
            std::panic::catch_unwind(run_once).err()?.downcast::<String>().ok()
        });
        assert!(caught.as_ref().is_some_and(|message| message.contains(expected_message)), "{bug:?}: {caught:?}");
    }
}
