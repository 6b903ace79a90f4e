//! Finds, from a cluster's successive maps, the slots in which rosters may have been left behind. No I/O.

use std::collections::{BTreeMap, VecDeque};

use lockgate_core::recovery::SlotSet;
use lockgate_upstream::cluster::slot::Slot;
use lockgate_upstream::lock_masters::KeyRange;
use tokio::time::Instant;

#[derive(Default)]
pub struct FormerHomes {
    /// The masters' slots in the last complete map, by ID.
    masters: BTreeMap<String, KeyRange>,
    /// When to look at which slots, and the number of that attempt.
    pub due: VecDeque<(Instant, SlotSet, u32)>,
}

impl FormerHomes {
    pub fn follow_map(&mut self, masters: impl Iterator<Item = KeyRange>, due_at: Instant) {
        let masters = masters.filter(KeyRange::is_from_complete_map);
        let present: BTreeMap<_, _> = masters.filter_map(|keys| Some((keys.node_id()?.to_owned(), keys))).collect();
        if !present.is_empty() {
            let earlier = std::mem::replace(&mut self.masters, present).into_iter();
            let left = earlier.map(|(id, before)| former_homes(&before, self.masters.get(&id)));
            self.due.extend(left.filter(|slots| !slots.is_empty()).map(|slots| (due_at, slots, 1)));
        }
    }
}

/// The slots in which a master can have had a roster between two maps. `after` is `None` if it has no slots left, or has been replaced.
fn former_homes(before: &KeyRange, after: Option<&KeyRange>) -> SlotSet {
    let Some(after) = after else { return before.slots() };
    let mut slots = SlotSet::default();
    if let Some((one, other)) = before.first_slot().zip(after.first_slot()).filter(|(one, other)| one != other) {
        let range = one.min(other).number()..=one.max(other).number();
        slots.extend(before.slots().iter().chain(after.slots().iter()).filter(|slot| range.contains(slot)));
    }
    slots.extend(before.steady_slot().filter(|slot| Some(*slot) != after.steady_slot()).map(Slot::number));
    slots
}
