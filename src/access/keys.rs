//! Finds the keys of a command and the permissions that they need, using the key specifications from `COMMAND`.

use super::arguments::whole_number;
use super::keys_by_hand::ByHand;

/// A set of ACL key permissions (read, write), either required by a command or granted by a rule.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Touch(u8);

impl Touch {
    /// The command neither reads nor modifies the key's data.
    pub const NONE: Touch = Touch(0);
    /// The command returns or copies the key's data.
    pub const READ: Touch = Touch(1);
    /// The command modifies the key's data.
    pub const WRITE: Touch = Touch(1 << 1);
    pub const BOTH: Touch = Touch(3);

    /// Whether this set includes all permissions in `other`.
    pub const fn has(self, other: Touch) -> bool {
        self.0 & other.0 == other.0
    }

    #[must_use]
    pub const fn and(self, other: Touch) -> Touch {
        Touch(self.0 | other.0)
    }
}

/// A key argument of a command.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct KeyRef {
    /// The argument index; the command name has index 0.
    pub at: usize,
    /// The permission that the command needs on this key.
    pub touch: Touch,
}

/// The number of keys that [`KeyRefs`] stores without allocating.
const INLINE: usize = 8;

/// The keys of a command, in the order in which Redis checks them.
#[derive(Clone, Debug, Default)]
pub struct KeyRefs {
    inline: [KeyRef; INLINE],
    count: usize,
    spilled: Vec<KeyRef>,
}

impl KeyRefs {
    pub(super) fn push(&mut self, at: usize, touch: Touch) {
        let key = KeyRef { at, touch };
        if self.spilled.is_empty() && self.count < INLINE {
            self.inline[self.count] = key;
        } else {
            if self.spilled.is_empty() {
                self.spilled.extend_from_slice(&self.inline);
            }
            self.spilled.push(key);
        }
        self.count += 1;
    }

    fn clear(&mut self) {
        self.count = 0;
        self.spilled.clear();
    }

    pub fn as_slice(&self) -> &[KeyRef] {
        if self.spilled.is_empty() { &self.inline[..self.count] } else { &self.spilled }
    }
}

/// The `begin_search` step of a key specification: where the search for keys starts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Begin {
    /// At a fixed argument index.
    Index(i64),
    /// After a keyword, which is searched for starting at `from`. A negative `from` counts from the end and searches backwards.
    Keyword { word: Box<[u8]>, from: i64 },
    Unknown,
}

/// The `find_keys` step of a key specification: which arguments after the start are keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Find {
    /// Keys run to `last`, which is relative to the first key or, if negative, to the end. A nonzero `limit` restricts them to 1/`limit` of
    /// the remaining arguments.
    Range { last: i64, step: i64, limit: i64 },
    /// The argument at offset `index` is the number of keys, and the keys start at offset `first`.
    Count { index: i64, first: i64, step: i64 },
    Unknown,
}

/// A key specification as reported by `COMMAND`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct KeySpec {
    pub touch: Touch,
    /// Whether the argument is routed like a key without being one, such as a shard channel.
    pub is_not_key: bool,
    /// Whether the command may have keys that this specification does not find.
    pub is_incomplete: bool,
    /// Whether the required permission depends on other arguments.
    pub is_variable: bool,
    pub begin: Begin,
    pub find: Find,
}

/// A key specification cannot determine the keys of the given arguments.
struct SpecMisfit;

impl KeySpec {
    fn find(&self, args: &[&[u8]], keys: &mut KeyRefs) -> Result<(), SpecMisfit> {
        let Some(first) = self.beginning(args)? else { return Ok(()) };
        let count = i64::try_from(args.len()).map_err(|_| SpecMisfit)?;
        let (first, last, step) = match self.find {
            Find::Range { last, step, .. } if last >= 0 => (first, first.saturating_add(last), step),
            Find::Range { last, step, limit: 0 } => (first, count + last, step),
            Find::Range { last, step, limit } => (first, first + ((count - first) / limit + last), step),
            Find::Count { index, first: offset, step } => {
                let told = usize::try_from(first + index).ok().and_then(|at| args.get(at)).ok_or(SpecMisfit)?;
                let number = whole_number(told).filter(|number| *number >= 0).ok_or(SpecMisfit)?;
                let first = first + offset;
                (first, first.saturating_add((number - 1).saturating_mul(step)), step)
            }
            Find::Unknown => return Err(SpecMisfit),
        };
        if last >= count || last < first || first >= count || first < 0 || step < 1 {
            return Err(SpecMisfit);
        }
        let mut at = first;
        while at <= last {
            keys.push(usize::try_from(at).map_err(|_| SpecMisfit)?, self.touch);
            at += step;
        }
        if self.is_incomplete { Err(SpecMisfit) } else { Ok(()) }
    }

    /// The argument index at which the search starts, or `None` if the keyword is absent.
    fn beginning(&self, args: &[&[u8]]) -> Result<Option<i64>, SpecMisfit> {
        let (word, from) = match &self.begin {
            Begin::Index(at) => return Ok(Some(*at)),
            Begin::Unknown => return Err(SpecMisfit),
            Begin::Keyword { word, from } => (word, *from),
        };
        let count = i64::try_from(args.len()).map_err(|_| SpecMisfit)?;
        // As in Redis, the search stops before the argument at `end`.
        let (start, end) = if from > 0 { (from, count - 1) } else { (count + from, 1) };
        let step = if start <= end { 1 } else { -1 };
        let mut at = start;
        while at != end && (1..count).contains(&at) {
            let is_word = usize::try_from(at).is_ok_and(|at| args[at].eq_ignore_ascii_case(word));
            if is_word {
                return Ok(Some(at + 1));
            }
            at += step;
        }
        Ok(None)
    }
}

/// Locates a command's keys, using its key specifications or a command-specific finder.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct KeyFinder {
    specs: Box<[KeySpec]>,
    by_hand: Option<ByHand>,
    prefers_specs: bool,
    has_keys: bool,
}

impl KeyFinder {
    pub fn new(name: &str, specs: Vec<KeySpec>) -> Self {
        let by_hand = ByHand::of(name);
        let has_spec = specs.iter().any(|spec| !spec.is_not_key);
        KeyFinder {
            // Variable flags do not change key positions, so the specifications also work for a command without a custom finder, such as
            // `DELEX`.
            prefers_specs: has_spec && (by_hand.is_none() || !specs.iter().any(|spec| spec.is_variable)),
            has_keys: has_spec || by_hand.is_some(),
            by_hand,
            specs: specs.into(),
        }
    }

    /// Whether the command can have keys at all.
    pub fn has_keys(&self) -> bool {
        self.has_keys
    }

    /// Finds the keys of a command when only `seen` of its `count` arguments have arrived. Returns `None` if more keys may follow. The flag
    /// is `true` if the permissions are a worst-case assumption.
    pub fn find_early(&self, seen: &[&[u8]], count: usize) -> Option<(KeyRefs, bool)> {
        if !self.has_keys {
            return Some((KeyRefs::default(), false));
        }
        if !self.prefers_specs {
            return self.by_hand.and_then(|by_hand| by_hand.find_early(seen, count));
        }
        let mut keys = KeyRefs::default();
        for spec in self.specs.iter().filter(|spec| !spec.is_not_key) {
            let (Begin::Index(first), Find::Range { last, step, .. }) = (&spec.begin, spec.find) else { return None };
            let end = usize::try_from(first.saturating_add(last)).ok().filter(|_| last >= 0 && !spec.is_incomplete)?;
            if end >= seen.len() || step < 1 {
                return None;
            }
            let first = usize::try_from(*first).ok()?;
            (first..=end).step_by(usize::try_from(step).ok()?).for_each(|at| keys.push(at, spec.touch));
        }
        Some((keys, false))
    }

    /// Finds the keys in `args`. The result is empty if there are none, or if the arguments are invalid and the command will fail.
    pub fn find(&self, args: &[&[u8]]) -> KeyRefs {
        let mut keys = KeyRefs::default();
        if self.prefers_specs {
            let mut specs = self.specs.iter().filter(|spec| !spec.is_not_key);
            if specs.all(|spec| spec.find(args, &mut keys).is_ok()) {
                return keys;
            }
            keys.clear();
        }
        if let Some(by_hand) = self.by_hand {
            by_hand.find(args, &mut keys);
        }
        keys
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_with_variable_flags_is_found() {
        let (begin, find) = (Begin::Index(1), Find::Range { last: 0, step: 1, limit: 0 });
        let spec =
            KeySpec { touch: Touch::WRITE, is_not_key: false, is_incomplete: false, is_variable: true, begin, find };
        let keys = KeyFinder::new("delex", vec![spec]).find(&[b"DELEX", b"key"]);
        assert_eq!(keys.as_slice(), [KeyRef { at: 1, touch: Touch::WRITE }]);
    }

    #[test]
    fn more_keys_than_fit_are_kept_all_the_same() {
        let mut keys = KeyRefs::default();
        for at in 0..20 {
            keys.push(at, Touch::READ);
            assert_eq!(keys.as_slice().len(), at + 1);
        }
        assert!(keys.as_slice().iter().enumerate().all(|(place, key)| key.at == place));
    }
}
