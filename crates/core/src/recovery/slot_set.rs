//! A set of a cluster's slots.

use std::fmt;
use std::ops::Range;

pub const SLOT_COUNT: u16 = 16_384;

/// Its text is a list of ranges, such as `0-5,9`.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct SlotSet {
    /// One bit for each slot. The last word is never 0.
    words: Vec<u64>,
}

fn position(slot: u16) -> (usize, u64) {
    (usize::from(slot / 64), 1 << (slot % 64))
}

impl SlotSet {
    #[inline]
    pub fn contains(&self, slot: u16) -> bool {
        let (index, bit) = position(slot);
        self.words.get(index).is_some_and(|word| word & bit != 0)
    }

    pub fn is_empty(&self) -> bool {
        debug_assert_ne!(self.words.last(), Some(&0));
        self.words.is_empty()
    }

    pub fn len(&self) -> usize {
        self.words.iter().map(|word| word.count_ones() as usize).sum()
    }

    /// Returns whether the slot is new.
    pub fn insert(&mut self, slot: u16) -> bool {
        debug_assert!(slot < SLOT_COUNT);
        let (index, bit) = position(slot);
        let is_new = !self.contains(slot);
        self.words.resize(self.words.len().max(index + 1), 0);
        self.words[index] |= bit;
        is_new
    }

    /// Returns whether the set had the slot.
    pub fn remove(&mut self, slot: u16) -> bool {
        let (index, bit) = position(slot);
        let was_present = self.contains(slot);
        if was_present {
            self.words[index] &= !bit;
            self.words.truncate(self.words.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1));
        }
        was_present
    }

    pub fn overlaps(&self, other: &SlotSet) -> bool {
        self.words.iter().zip(&other.words).any(|(own, other)| own & other != 0)
    }

    pub fn extend_from(&mut self, other: &SlotSet) {
        self.words.resize(self.words.len().max(other.words.len()), 0);
        self.words.iter_mut().zip(&other.words).for_each(|(own, other)| *own |= other);
    }

    pub fn insert_range(&mut self, slots: Range<u16>) {
        debug_assert!(slots.end <= SLOT_COUNT);
        let mut next = slots.start;
        while next < slots.end {
            let index = usize::from(next / 64);
            let count = (64 - next % 64).min(slots.end - next);
            self.words.resize(self.words.len().max(index + 1), 0);
            self.words[index] |= u64::MAX >> (64 - count) << (next % 64);
            next += count;
        }
    }

    pub fn without(&self, other: &SlotSet) -> SlotSet {
        let mut rest = self.clone();
        rest.subtract(other);
        rest
    }

    pub fn intersection(&self, other: &SlotSet) -> SlotSet {
        self.without(&self.without(other))
    }

    pub fn subtract(&mut self, other: &SlotSet) {
        self.words.iter_mut().zip(&other.words).for_each(|(own, other)| *own &= !other);
        self.words.truncate(self.words.iter().rposition(|word| *word != 0).map_or(0, |last| last + 1));
    }

    /// In ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u16> {
        (0_u16..).zip(&self.words).flat_map(|(index, word)| {
            let without_lowest_bit = |rest: &u64| Some(rest & rest.wrapping_sub(1));
            let rests = std::iter::successors(Some(*word), without_lowest_bit).take_while(|rest| *rest != 0);
            rests.map(move |rest| index * 64 + rest.trailing_zeros() as u16)
        })
    }

    /// The slots of this set that `is_kept` selects.
    #[must_use]
    pub fn filter(&self, mut is_kept: impl FnMut(u16) -> bool) -> SlotSet {
        self.iter().filter(|slot| is_kept(*slot)).collect()
    }

    pub fn parse(text: &str) -> Option<SlotSet> {
        let mut slots = SlotSet::default();
        // The ranges ascend, which limits the work for any text.
        let mut next = 0;
        for range in text.split(',').filter(|range| !range.is_empty()) {
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            let first: u16 = first.parse().ok()?;
            let last: u16 = last.parse().ok()?;
            if first < next || last < first || last >= SLOT_COUNT {
                return None;
            }
            slots.insert_range(first..last + 1);
            next = last + 1;
        }
        Some(slots)
    }
}

impl Extend<u16> for SlotSet {
    fn extend<T: IntoIterator<Item = u16>>(&mut self, slots: T) {
        slots.into_iter().for_each(|slot| _ = self.insert(slot));
    }
}

impl FromIterator<u16> for SlotSet {
    fn from_iter<T: IntoIterator<Item = u16>>(slots: T) -> SlotSet {
        let mut set = SlotSet::default();
        set.extend(slots);
        set
    }
}

impl fmt::Display for SlotSet {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let slots: Vec<u16> = self.iter().collect();
        let ranges = slots.chunk_by(|one, next| one + 1 == *next).map(|range| match range {
            [first, .., last] => format!("{first}-{last}"),
            _ => range[0].to_string(),
        });
        formatter.write_str(&ranges.collect::<Vec<_>>().join(","))
    }
}

impl fmt::Debug for SlotSet {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{{{self}}}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_set_equals_what_its_text_is_parsed_to() {
        let mut slots: SlotSet = [0, 1, 2, 63, 64, 9, SLOT_COUNT - 1].into_iter().collect();
        assert_eq!((slots.to_string(), slots.len()), ("0-2,9,63-64,16383".to_owned(), 7));
        assert!(slots.remove(SLOT_COUNT - 1) && !slots.remove(5));
        assert_eq!(SlotSet::parse("0-2,9,63-64"), Some(slots));
        assert_eq!(SlotSet::parse(""), Some(SlotSet::default()));
        assert_eq!(["5-3", "16384", "1,1", "x"].map(SlotSet::parse), [None, None, None, None]);
    }

    #[test]
    fn a_range_inserts_each_of_its_slots() {
        for range in [0..0, 0..1, 5..64, 63..65, 64..128, 70..300, 0..SLOT_COUNT] {
            let mut slots = SlotSet::default();
            slots.insert_range(range.clone());
            assert_eq!(slots, range.collect());
        }
    }
}
