//! Describes where a master's slots are, in a form that lets two nodes find out whether a slot has moved.

use std::collections::BTreeMap;
use std::fmt;

use super::slot_set::SlotSet;

/// A master's slots by *placement*. A slot with the same placement at two times has lost no key in between, unless its master has failed.
///
/// A placement is the master's config epoch, which rises when a slot leaves and returns. For a slot that is being moved, it also has the
/// epoch of the importer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SlotPlacements(BTreeMap<String, SlotSet>);

impl SlotPlacements {
    /// All keys count as slot 0, which never moves.
    pub fn outside_cluster() -> SlotPlacements {
        let mut places = SlotPlacements::default();
        places.insert(0, None, &SlotSet::from_iter([0]));
        places
    }

    pub fn insert(&mut self, config_epoch: u64, importer_epoch: Option<&str>, slots: &SlotSet) {
        let place = importer_epoch.map_or_else(|| config_epoch.to_string(), |epoch| format!("{config_epoch}>{epoch}"));
        self.0.entry(place).or_default().extend_from(slots);
    }

    /// The slots that have the same placement in `other`.
    pub fn matching(&self, other: &SlotPlacements) -> SlotSet {
        let mut matching = SlotSet::default();
        for (place, slots) in &self.0 {
            other.0.get(place).inspect(|others| matching.extend_from(&slots.intersection(others)));
        }
        matching
    }

    pub fn limited_to(&self, kept: &SlotSet) -> SlotPlacements {
        let limited = self.0.iter().map(|(place, slots)| (place.clone(), slots.intersection(kept)));
        SlotPlacements(limited.filter(|(_, slots)| !slots.is_empty()).collect())
    }

    /// Whether every slot of `other` is here too, with the same placement.
    pub fn includes(&self, other: &SlotPlacements) -> bool {
        let matching = self.matching(other);
        other.0.values().all(|slots| slots.without(&matching).is_empty())
    }

    /// Skips the words that cannot be parsed.
    pub fn parse(text: &str) -> SlotPlacements {
        let parse = |word: &str| {
            let (place, slots) = word.rsplit_once('=')?;
            Some((place.to_owned(), SlotSet::parse(slots)?))
        };
        SlotPlacements(text.split(' ').filter_map(parse).collect())
    }
}

impl fmt::Display for SlotPlacements {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words: Vec<String> = self.0.iter().map(|(place, slots)| format!("{place}={slots}")).collect();
        formatter.write_str(&words.join(" "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_match_only_in_the_same_place() {
        let places = SlotPlacements::parse("7=0-9 7>run=10");
        assert_eq!(SlotPlacements::parse(&format!("{places} x y=z")), places);
        for (other, matching) in [("7=5-20", "5-9"), ("8=0-10", ""), ("7>run=9-10", "10"), ("7>other=10", "")] {
            assert_eq!(places.matching(&SlotPlacements::parse(other)).to_string(), matching);
            assert!(!places.includes(&SlotPlacements::parse(other)));
        }
        let part = places.limited_to(&SlotSet::from_iter([3, 11]));
        assert!(part.to_string() == "7=3" && places.includes(&part));
    }
}
