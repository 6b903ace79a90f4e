//! Picks the keys that a search by pattern has to read, from one node's events. It may pick a key too many, because a hold can end on
//! another node. No I/O.

use std::cmp::Reverse;
use std::sync::Arc;

use lockgate_core::domain::{Db, FastMap, FastSet};
use lockgate_resp::commands::glob::CompiledGlob;

use super::filter::Filter;
use crate::history::HistoryKind;

/// Keys, each after the Unix time in ms of its latest event that may match.
pub(super) type NamesByTime = Vec<(u64, Arc<[u8]>)>;

pub(super) struct KeyEvent {
    pub key_hash: u64,
    pub kind: HistoryKind,
    pub at_ms: u64,
    /// The same number for the grant and the end of a hold.
    pub hold: Option<u64>,
    pub is_shared: bool,
}

#[derive(Default)]
enum Name {
    #[default]
    Unknown,
    Matching(Arc<[u8]>),
    Other,
}

#[derive(Default)]
struct KeyState {
    name: Name,
    latest_ms: Option<u64>,
    has_owner: bool,
    /// An exclusive grant before the range has been seen, so all earlier holds had ended.
    is_decided: bool,
}

pub(super) struct KeyFinder<'a> {
    filter: &'a Filter,
    pattern: CompiledGlob,
    keys: FastMap<u64, KeyState>,
    /// The holds that ended before the range, by key. `None` is an end that names no hold.
    ends: FastSet<(u64, Option<u64>)>,
}

impl<'a> KeyFinder<'a> {
    pub fn new(filter: &'a Filter) -> Self {
        let pattern = CompiledGlob::new(&filter.key.name);
        KeyFinder { filter, pattern, keys: FastMap::default(), ends: FastSet::default() }
    }

    /// The events of one key must come the last recorded first. The closures are called only if their result is needed.
    pub fn add<N: AsRef<[u8]>>(
        &mut self,
        KeyEvent { key_hash, kind, at_ms, hold, is_shared }: KeyEvent,
        read_key: impl FnOnce() -> Option<(Db, N)>,
        has_owner: impl FnOnce() -> bool,
    ) {
        if at_ms > *self.filter.unix_ms.end() {
            return;
        }
        let key = self.keys.entry(key_hash).or_default();
        if let Name::Unknown = key.name
            && let Some((db, name)) = read_key()
        {
            let is_match = db == self.filter.key.db && self.pattern.matches(name.as_ref());
            key.name = if is_match { Name::Matching(name.as_ref().into()) } else { Name::Other };
        }
        if key.is_decided || matches!(key.name, Name::Other) {
            return;
        }
        key.has_owner = key.has_owner || self.filter.party.is_none() || has_owner();
        let mut may_match = at_ms >= *self.filter.unix_ms.start();
        if !may_match && kind.ends_hold() {
            self.ends.insert((key_hash, hold));
        } else if !may_match && kind == HistoryKind::Acquired {
            may_match = !self.ends.contains(&(key_hash, hold)) && !self.ends.remove(&(key_hash, None));
            key.is_decided = !is_shared;
        }
        key.latest_ms = key.latest_ms.max(may_match.then_some(at_ms));
    }

    /// Newest first.
    pub fn finish(self) -> NamesByTime {
        let to_found = |key: KeyState| match key.name {
            Name::Matching(name) if key.has_owner => Some((key.latest_ms?, name)),
            _ => None,
        };
        let mut names: NamesByTime = self.keys.into_values().filter_map(to_found).collect();
        names.sort_unstable_by_key(|(at_ms, _)| Reverse(*at_ms));
        names
    }
}
