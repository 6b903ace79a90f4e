//! A set of freezes that can be merged in any order: for each database and pattern, the later change wins. No I/O.

use std::collections::BTreeMap;

use lockgate_core::domain::{Db, LockKey, PriorityLevel};
use lockgate_resp::commands::glob;
use lockgate_resp::protocol::args::encode_command;
use lockgate_resp::protocol::frame::{Value, decode};

/// How long an ended freeze is kept, so that an older copy cannot bring it back.
const ENDED_KEPT_US: u64 = 24 * 3600 * 1_000_000;
const ENDED_MAX: usize = 256;
const FIELDS: usize = 6;
/// Begins a row that gives the freeze before it an allowed level. Earlier releases leave that row out, as they do a damaged one.
const ALLOW_ROW: &str = "allow";

/// Times are the upstream's, in Unix µs. The order of the fields decides which of two changes is the later.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Freeze {
    pub since_us: u64,
    /// [`Freeze::NO_END`] for one that lasts until it is thawed. A thaw is a freeze that ends as it begins.
    pub until_us: u64,
    pub db: Db,
    pub pattern: Vec<u8>,
    pub reason: Vec<u8>,
    pub user: Vec<u8>,
    /// Calls of this priority or higher are still granted.
    pub allowed_level: Option<PriorityLevel>,
}

impl Freeze {
    pub const NO_END: u64 = u64::MAX;
    const NAME_BYTES_MIN: usize = 3;

    fn is_active(&self, now_us: u64) -> bool {
        self.until_us > self.since_us.max(now_us)
    }

    /// Whether `pattern` begins with enough literal characters to say that the keys are locks, although they are not detected yet.
    pub fn is_naming_pattern(pattern: &[u8]) -> bool {
        pattern.get(..Self::NAME_BYTES_MIN).is_some_and(|start| !start.iter().any(|byte| b"*?[".contains(byte)))
    }

    pub fn holds_back(&self, level: PriorityLevel) -> bool {
        self.allowed_level.is_none_or(|allowed| level < allowed)
    }

    pub fn covers(&self, key: &LockKey) -> bool {
        self.db == key.db && glob::matches(&self.pattern, &key.name)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FreezeSet(BTreeMap<(Db, Vec<u8>), Freeze>);

impl FreezeSet {
    /// The set whose only change replaces what this one has for `db` and `pattern`, even if that came from a clock that is ahead.
    pub fn change(&self, mut freeze: Freeze) -> FreezeSet {
        let id = (freeze.db, freeze.pattern.clone());
        let shift_us =
            self.0.get(&id).map_or(0, |known| known.since_us.saturating_add(1).saturating_sub(freeze.since_us));
        (freeze.since_us, freeze.until_us) = (freeze.since_us + shift_us, freeze.until_us.saturating_add(shift_us));
        FreezeSet([(id, freeze)].into())
    }

    pub fn merge(&mut self, other: &FreezeSet, now_us: u64) {
        for (id, freeze) in &other.0 {
            if self.0.get(id).is_none_or(|known| known < freeze) {
                self.0.insert(id.clone(), freeze.clone());
            }
        }
        let mut ends: Vec<u64> =
            self.0.values().filter(|freeze| !freeze.is_active(now_us)).map(|freeze| freeze.until_us).collect();
        ends.sort_unstable_by(|a, b| b.cmp(a));
        let dropped_until_us = ends.get(ENDED_MAX).copied().unwrap_or(0).max(now_us.saturating_sub(ENDED_KEPT_US));
        self.0.retain(|_, freeze| freeze.is_active(now_us) || freeze.until_us > dropped_until_us);
    }

    pub fn active(&self, now_us: u64) -> impl Iterator<Item = &Freeze> {
        self.0.values().filter(move |freeze| freeze.is_active(now_us))
    }

    /// The newest freeze that covers `key`.
    pub fn find(&self, key: &LockKey, now_us: u64) -> Option<&Freeze> {
        self.active(now_us).filter(|freeze| freeze.covers(key)).max()
    }

    /// For how many ms the set has to be stored; `None` for ever.
    pub(super) fn lifetime_ms(&self, now_us: u64) -> Option<u64> {
        let last_end_us = self.0.values().map(|freeze| freeze.until_us).max().unwrap_or(0);
        Some((last_end_us.checked_add(ENDED_KEPT_US)?.saturating_sub(now_us) / 1000).max(1))
    }

    /// One RESP array of strings, with the fields of one freeze after another.
    pub fn encode(&self) -> Vec<u8> {
        let mut fields = Vec::new();
        for Freeze { since_us, until_us, db, pattern, reason, user, allowed_level } in self.0.values() {
            fields.extend([*since_us, *until_us, u64::from(*db)].map(|number| number.to_string().into_bytes()));
            fields.extend([pattern, reason, user].map(Vec::clone));
            if let Some(level) = allowed_level {
                fields.extend([ALLOW_ROW, level.name(), "", "", "", ""].map(Vec::from));
            }
        }
        let mut out = Vec::new();
        encode_command(&fields.iter().map(Vec::as_slice).collect::<Vec<_>>(), &mut out);
        out
    }

    /// Leaves out whatever is damaged.
    pub fn decode(bytes: &[u8]) -> FreezeSet {
        let array = decode(bytes).unwrap_or(Value::Null);
        let rows = array.as_array().unwrap_or_default().as_chunks::<FIELDS>().0;
        let freezes = rows.iter().enumerate().filter_map(|(row, fields)| {
            let allowance = rows.get(row + 1).filter(|next| next[0].as_str() == Some(ALLOW_ROW));
            let allowed_level = allowance.and_then(|next| PriorityLevel::parse(next[1].as_bytes()?));
            let number = |at: usize| fields[at].as_str()?.parse::<u64>().ok();
            let bytes = |at: usize| fields[at].as_bytes().map(<[u8]>::to_vec);
            let since_us = number(0).filter(|since| *since < 1 << 62)?;
            let until_us = number(1)?;
            let db = number(2)?.try_into().ok()?;
            Some(Freeze {
                since_us,
                until_us,
                db,
                pattern: bytes(3)?,
                reason: bytes(4)?,
                user: bytes(5)?,
                allowed_level,
            })
        });
        FreezeSet(freezes.map(|freeze| ((freeze.db, freeze.pattern.clone()), freeze)).collect())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn freeze(pattern: &str, since_us: u64, until_us: u64) -> Freeze {
        Freeze {
            since_us,
            until_us,
            db: 0,
            pattern: pattern.into(),
            reason: b"\r\n\xff".to_vec(),
            user: Vec::new(),
            allowed_level: None,
        }
    }

    fn set_of(freeze: Freeze) -> FreezeSet {
        FreezeSet::default().change(freeze)
    }

    #[test]
    fn a_thaw_wins_even_from_a_clock_that_is_behind() {
        let frozen = set_of(freeze("a*", 1000, Freeze::NO_END));
        let key = LockKey::new(0, b"ab");
        assert!(frozen.find(&key, 10).is_some() && frozen.find(&LockKey::new(1, b"ab"), 10).is_none());
        let mut thawed = frozen.change(freeze("a*", 10, 10));
        thawed.merge(&frozen, 10);
        assert_eq!(thawed.find(&key, 10), None);
    }

    #[test]
    fn an_allowed_level_is_stored_with_its_freeze_alone() {
        let mut set = set_of(Freeze { allowed_level: Some(PriorityLevel::High), ..freeze("b", 1, 9) });
        set.merge(&set_of(freeze("a", 1, 9)), 1);
        set.merge(&set_of(freeze("c", 1, 9)), 1);
        assert_eq!(FreezeSet::decode(&set.encode()), set);
    }

    #[test]
    fn ended_freezes_are_kept_for_a_day_and_up_to_a_limit() {
        let mut set = set_of(freeze("kept", 1, Freeze::NO_END));
        (1..1000).for_each(|at| set.merge(&set_of(freeze(&at.to_string(), at, at)), at));
        assert_eq!((set.0.len(), set.lifetime_ms(1000)), (ENDED_MAX + 1, None));
        set.merge(&FreezeSet::default(), 1000 + ENDED_KEPT_US);
        assert_eq!(set.0.len(), 1);
    }

    proptest! {
            #[test]
            fn the_order_of_merges_does_not_matter(changes in prop::collection::vec(("[ab]", 1..5u64, 0..3u64), 0..8)) {
                let changes: Vec<_> = changes.iter().map(|(pattern, since, length)| set_of(freeze(pattern, *since, since + length))).collect();
                let mut forward = FreezeSet::default();
    let mut backward = FreezeSet::default();
                changes.iter().for_each(|change| forward.merge(change, 3));
                changes.iter().rev().for_each(|change| backward.merge(&FreezeSet::decode(&change.encode()), 3));
                prop_assert_eq!(forward, backward);
            }
        }
}
