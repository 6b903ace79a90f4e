//! Where the keys of a master's slots are, in a form that two nodes can compare.

use std::collections::BTreeMap;
use std::fmt;

use super::slot_set::SlotSet;

/// A master's slots by *place*. A slot that is in the same place at two times has lost no key in between, unless its master has failed.
///
/// A place is the master's config epoch, which rises when a slot leaves and returns. For a slot that is being moved, it also has the epoch
/// of the importer.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SlotPlaces(BTreeMap<String, SlotSet>);

impl SlotPlaces {
    /// All keys count as slot 0, which never moves.
    pub fn outside_cluster() -> SlotPlaces {
        let mut places = SlotPlaces::default();
        places.insert(0, None, &SlotSet::from_iter([0]));
        places
    }

    pub fn insert(&mut self, config_epoch: u64, importer_epoch: Option<&str>, slots: &SlotSet) {
        let place = importer_epoch.map_or_else(|| config_epoch.to_string(), |epoch| format!("{config_epoch}>{epoch}"));
        self.0.entry(place).or_default().extend_from(slots);
    }

    /// The slots that `other` has in the same place.
    pub fn matching(&self, other: &SlotPlaces) -> SlotSet {
        let mut matching = SlotSet::default();
        for (place, slots) in &self.0 {
            other.0.get(place).inspect(|others| matching.extend_from(&slots.intersection(others)));
        }
        matching
    }

    pub fn limited_to(&self, kept: &SlotSet) -> SlotPlaces {
        let limited = self.0.iter().map(|(place, slots)| (place.clone(), slots.intersection(kept)));
        SlotPlaces(limited.filter(|(_, slots)| !slots.is_empty()).collect())
    }

    /// Whether `other` has no slot that this lacks or has in another place.
    pub fn includes(&self, other: &SlotPlaces) -> bool {
        let matching = self.matching(other);
        other.0.values().all(|slots| slots.without(&matching).is_empty())
    }

    /// Skips the words that are no place.
    pub fn parse(text: &str) -> SlotPlaces {
        let parse = |word: &str| {
            let (place, slots) = word.rsplit_once('=')?;
            Some((place.to_owned(), SlotSet::parse(slots)?))
        };
        SlotPlaces(text.split(' ').filter_map(parse).collect())
    }
}

impl fmt::Display for SlotPlaces {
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
        let places = SlotPlaces::parse("7=0-9 7>run=10");
        assert_eq!(SlotPlaces::parse(&format!("{places} x y=z")), places);
        for (other, matching) in [("7=5-20", "5-9"), ("8=0-10", ""), ("7>run=9-10", "10"), ("7>other=10", "")] {
            assert_eq!(places.matching(&SlotPlaces::parse(other)).to_string(), matching);
            assert!(!places.includes(&SlotPlaces::parse(other)));
        }
        let part = places.limited_to(&SlotSet::from_iter([3, 11]));
        assert!(part.to_string() == "7=3" && places.includes(&part));
    }
}
