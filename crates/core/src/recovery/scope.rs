//! Describes which of a cluster's slots a round covers, and which of those it excludes and so leaves closed.

use super::slot_set::SlotSet;

/// The slots of a round that a move has caused. They have one owner, and one importing master or none.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SlotScope {
    /// The IDs of those masters. A node excludes each slot that is on other masters by its own slot map.
    pub masters: String,
    /// Keys may have been lost, whatever the counters say. Otherwise the round writes nothing, and only checks the counters.
    pub restores_all: bool,
    pub slots: SlotSet,
}

impl SlotScope {
    pub fn encode(&self) -> String {
        format!("{} {}", u8::from(self.restores_all), self.slots)
    }

    pub fn parse(masters: String, text: &str) -> Option<SlotScope> {
        let (restores_all, slots) = text.split_once(' ')?;
        Some(SlotScope { masters, restores_all: restores_all == "1", slots: SlotSet::parse(slots)? })
    }
}

/// The slots that a round leaves closed on every node. They get another round, so that they hold up no other slot.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ExcludedSlots {
    /// A node could not check them, or knows other masters for them.
    pub unchecked: SlotSet,
    /// They may have lost keys, which only a round that restores all records brings back.
    pub suspect: SlotSet,
}

impl ExcludedSlots {
    pub fn is_empty(&self) -> bool {
        self.unchecked.is_empty() && self.suspect.is_empty()
    }

    pub fn contains(&self, slot: u16) -> bool {
        self.unchecked.contains(slot) || self.suspect.contains(slot)
    }

    pub fn add(&mut self, other: &ExcludedSlots) {
        self.unchecked.extend(other.unchecked.iter());
        self.suspect.extend(other.suspect.iter());
    }

    /// The text begins with the number of the round, so that `parse` can ignore what was excluded from another round.
    pub fn encode(&self, round: u64) -> String {
        format!("{round} {};{}", self.unchecked, self.suspect)
    }

    pub fn parse(text: &[u8], round: u64) -> Option<ExcludedSlots> {
        let (number, slots) = str::from_utf8(text).ok()?.split_once(' ')?;
        let (unchecked, suspect) = slots.split_once(';').filter(|_| number.parse() == Ok(round))?;
        Some(ExcludedSlots { unchecked: SlotSet::parse(unchecked)?, suspect: SlotSet::parse(suspect)? })
    }
}
