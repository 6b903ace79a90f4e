//! The label `kind` of the metrics. Metrics are read without a login and kept for long, so a label must not name a person or a key. Any
//! word of a key can be such a name, so a label has only those that there is a reason to take for a family's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use lockgate_core::detect::is_lock_word;

use super::pattern::is_separator;
use super::totals::Counts;

/// A pattern that fewer keys have may be the name of one.
pub(super) const KEYS_PER_LABEL_MIN: usize = 3;
/// Further families share the label `*`.
const LABELS_MAX: usize = 50;
const LABEL_BYTES_MAX: usize = 64;
const OTHER_FAMILIES: &str = "*";

/// What one worker has counted for a family since its last sample, with a few of its keys.
#[derive(Debug)]
pub struct FamilySample {
    pub(super) pattern: Vec<u8>,
    pub(super) counts: Counts,
    pub(super) names: Vec<Arc<[u8]>>,
}

/// The counts by label. A family's label changes as it gets more keys. What it had counted stays behind, so that no counter decreases.
#[derive(Debug, Default)]
pub struct LabelTotals {
    by_label: BTreeMap<String, Counts>,
}

impl LabelTotals {
    /// Takes in the samples of all workers. `rule_of` returns the glob of a key's rule.
    pub fn update(
        &mut self,
        samples: impl IntoIterator<Item = FamilySample>,
        rule_of: impl Fn(&[u8]) -> Option<Arc<str>>,
    ) -> &BTreeMap<String, Counts> {
        let mut by_pattern = BTreeMap::<_, (Counts, BTreeSet<_>)>::new();
        for FamilySample { pattern, counts, names } in samples {
            let (sum, known_names) = by_pattern.entry(pattern).or_default();
            sum.add(counts);
            known_names.extend(names);
        }
        let mut families = Vec::from_iter(by_pattern);
        families.sort_by_key(|(_, (counts, _))| std::cmp::Reverse(counts.grants));
        for (pattern, (counts, names)) in families {
            let guessed = (names.len() >= KEYS_PER_LABEL_MIN).then(|| without_names(&pattern));
            // The operator has written a rule's words. One without a `*` names a single key.
            let declared = rule_of(&pattern).filter(|glob| glob.contains('*')).map(|glob| glob.to_string());
            let letters = |label: &String| label.chars().filter(|letter| letter.is_alphabetic()).count();
            let label = declared.into_iter().chain(guessed).filter(|label| letters(label) > 0).max_by_key(letters);
            let has_room = |label: &String| self.by_label.len() < LABELS_MAX || self.by_label.contains_key(label);
            let label = label.filter(|label| is_plain(label) && has_room(label));
            self.by_label.entry(label.unwrap_or_else(|| OTHER_FAMILIES.to_owned())).or_default().add(counts);
        }
        &self.by_label
    }
}

/// The encoder of the metrics does not escape labels.
fn is_plain(label: &str) -> bool {
    let is_plain_byte = |byte: u8| byte.is_ascii_graphic() && !b"\"\\".contains(&byte);
    label.len() <= LABEL_BYTES_MAX && label.bytes().all(is_plain_byte)
}

/// Keeps the words that mean "lock", and the first other word if an ID follows it, as in `lock:orders:*`. Any other part becomes a `*`.
pub(super) fn without_names(pattern: &[u8]) -> String {
    let mut label = Vec::new();
    let mut rest = pattern;
    let mut is_first = true;
    while !rest.is_empty() {
        let (part, after) = rest.split_at(rest.iter().position(is_separator).unwrap_or(rest.len()));
        let word_len = part.iter().take_while(|byte| byte.is_ascii_alphabetic()).count();
        let is_before_id = match &part[word_len..] {
            [] => after.iter().find(|byte| !is_separator(byte)) == Some(&b'*'),
            ending => matches!(ending, [b'-' | b'_' | b'.', b'*']),
        };
        let is_neutral = part.is_empty() || is_lock_word(part) || part == b"redlock";
        label.extend_from_slice(if is_neutral || (is_first && is_before_id) { part } else { b"*" });
        is_first &= is_neutral;
        label.extend(after.first());
        rest = after.get(1..).unwrap_or_default();
    }
    String::from_utf8_lossy(&label).into_owned()
}
