//! The nodes that have missed rounds. A roster serves one master, and one for slots soon expires, so each node remembers them itself.

use std::collections::BTreeMap;

use lockgate_core::domain::MonotonicTime;
use lockgate_core::recovery::SlotSet;

use crate::logic::MissedRound;

/// Beyond this number, the node that was marked first is forgotten.
const NODES_MAX: usize = 256;

#[derive(Debug)]
struct MissedNode {
    /// When the node was last marked silent. `None` if it has taken part in a round since.
    silent_at: Option<MonotonicTime>,
    /// The slots that were restored without the node, in `first_round` or later.
    slots: SlotSet,
    first_round: MissedRound,
}

#[derive(Debug, Default)]
pub struct MissedNodes {
    by_name: BTreeMap<String, MissedNode>,
    /// Until then, a node that has missed a recovery takes this one's digests for complete if it returns. On the ledgers' clock.
    pub late_node_deadline: MonotonicTime,
}

impl MissedNodes {
    pub fn record_silence(&mut self, node: &str, restored_slots: &SlotSet, round: MissedRound, now: MonotonicTime) {
        if self.by_name.len() >= NODES_MAX && !self.by_name.contains_key(node) {
            let oldest = self.by_name.iter().min_by_key(|(_, missed)| missed.silent_at).map(|(name, _)| name.clone());
            self.by_name.remove(&oldest.unwrap_or_default());
        }
        let new = || MissedNode { silent_at: None, slots: SlotSet::default(), first_round: round };
        let missed = self.by_name.entry(node.to_owned()).or_insert_with(new);
        if missed.slots.is_empty() {
            missed.first_round = round;
        }
        missed.silent_at = Some(now);
        missed.slots.extend(restored_slots.iter());
    }

    pub fn record_presence(&mut self, node: &str, restored_slots: &SlotSet) {
        let Some(missed) = self.by_name.get_mut(node) else { return };
        (missed.silent_at, missed.slots) = (None, missed.slots.filter(|slot| !restored_slots.contains(slot)));
        if missed.slots.is_empty() {
            self.by_name.remove(node);
        }
    }

    pub fn silent_at(&self, node: &str) -> Option<MonotonicTime> {
        self.by_name.get(node)?.silent_at
    }

    /// The nodes that are late for any of `slots`.
    pub fn missed(&self, slots: &SlotSet) -> Vec<(String, MissedRound)> {
        let late = self.by_name.iter().filter(|(_, missed)| missed.slots.iter().any(|slot| slots.contains(slot)));
        late.map(|(node, missed)| (node.clone(), missed.first_round)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_late_for_a_slot_until_it_has_taken_part_in_a_round_for_it() {
        let mut nodes = MissedNodes::default();
        let round = MissedRound { first_fence: 7, at_s: 1 };
        let [first, second, both] = [&[1][..], &[2], &[1, 2]].map(|slots| slots.iter().copied().collect::<SlotSet>());
        nodes.record_silence("b:1", &both, round, MonotonicTime(5));
        assert_eq!(nodes.silent_at("b:1"), Some(MonotonicTime(5)));
        nodes.record_presence("b:1", &first);
        assert_eq!((nodes.missed(&first), nodes.missed(&second)), (vec![], vec![("b:1".to_owned(), round)]));
        assert_eq!(nodes.silent_at("b:1"), None, "the next round waits for it again");
    }
}
