//! The lock's slot moves to another master of a cluster. Requests are held meanwhile and reach the new master in any order.

use super::*;

/// The clocks of two masters differ by this much at most, in µs.
const LAG_APART_US: u64 = 1_000_000;
/// The longest usual move, in µs.
const MOVE_MAX_US: u64 = 500_000;
/// The longest move in a run with faults, in µs.
const SLOW_MOVE_MAX_US: u64 = 4_000_000;
/// A script that was held for this long fails without having run (`links.hold`), in µs.
const HOLD_US: u64 = 2_000_000;

/// A deliberate bug in a move, which the checks have to catch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MoveBug {
    /// The fence counter is in another slot and stays behind.
    CounterStays,
    /// The nodes keep watching the old master.
    WatchStays,
}

impl World {
    pub(super) fn slot_moves(&mut self) {
        if self.now < self.moves_until.plus_ms(CLAIM_MS) || (self.failovers && !self.is_calm()) {
            return;
        }
        let is_slow = self.faults && !self.failovers && self.dice.u8(..4) == 0;
        let lasts_us = self.dice.u64(1000..if is_slow { SLOW_MOVE_MAX_US } else { MOVE_MAX_US });
        self.moves_until = Moment(self.now.0 + lasts_us);
        self.say(|| format!("the slot moves, for {lasts_us} µs"));
        self.after(lasts_us, Due::SlotHasMoved);
    }

    /// Postpones a request while the slot moves. Returns the event if it should happen immediately.
    pub(super) fn unless_held(&mut self, mut due: Due) -> Option<Due> {
        let left_us = self.moves_until.0.saturating_sub(self.now.0);
        let held_us = match &mut due {
            Due::Runs { fate: Fate::NeverSent, .. } => return Some(due),
            Due::Runs { fate, .. } if left_us > HOLD_US => {
                *fate = Fate::NeverSent;
                HOLD_US
            }
            Due::Runs { .. } | Due::Looks { .. } if left_us > 0 => left_us + self.delay(),
            _ => return Some(due),
        };
        self.after(held_us, due);
        None
    }

    /// Completes the move. The new master has a different clock, and the old one invalidates the migrated keys.
    pub(super) fn slot_has_moved(&mut self) {
        self.say(|| "the slot has moved".into());
        let lag_us = self.dice.u64(..2 * LAG_APART_US) + self.upstream.lag_us;
        self.upstream.lag_us = lag_us.saturating_sub(LAG_APART_US).min(upstream::LAG_MAX_US);
        self.changes += 1;
        self.moves += 1;
        match self.move_bug {
            Some(MoveBug::CounterStays) => self.upstream.counter = 0,
            Some(MoveBug::WatchStays) => self.upstream.armed.clear(),
            None => {}
        }
    }

    /// Whether a move is in progress, or requests that it delayed may still be in flight.
    pub(super) fn is_move_felt(&self) -> bool {
        self.now.0 < self.moves_until.0 + SETTLES_US
    }

    /// How long a waiter may take to be registered upstream, in µs.
    pub(super) fn settles_us(&self) -> u64 {
        if self.is_move_felt() { SETTLES_US + MOVE_MAX_US } else { SETTLES_US }
    }
}

#[test]
fn bugs_in_a_move_are_caught() {
    for (bug, complaint) in [(MoveBug::CounterStays, "comes after"), (MoveBug::WatchStays, "stayed blocked on a free key")] {
        let caught = (0..SEEDS).find_map(|seed| {
            let life = || World { move_bug: Some(bug), ..World::new(seed, LifeKind::Moves, false) }.run();
            std::panic::catch_unwind(life).err()?.downcast::<String>().ok()
        });
        assert!(caught.as_ref().is_some_and(|said| said.contains(complaint)), "{bug:?}: {caught:?}");
    }
}
