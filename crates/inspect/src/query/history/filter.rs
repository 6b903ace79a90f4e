//! Which events a `LOCK.HISTORY` asks for.

use std::ops::RangeInclusive;

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::{Db, LockKey, owner_matches};
use lockgate_node::peers::HistorySearch;
use lockgate_node::token_digest::is_same_owner;
use lockgate_resp::commands::glob::CompiledGlob;
use lockgate_resp::commands::lock_args::HistoryArgs;

use super::collector::COUNT_MAX;
use crate::history::{HistoryEntry, HistoryKind, find_grants_held_at};

const DEFAULT_COUNT: u64 = 100;

/// Whose events are wanted.
#[derive(Debug, Clone)]
pub(super) enum Party {
    Owner(Vec<u8>),
    /// For the owner, or the address, name or user of the client. It has the pattern's text too.
    Pattern(Vec<u8>, CompiledGlob),
}

impl Party {
    fn new(text: Vec<u8>, is_pattern: bool) -> Party {
        if is_pattern { Party::Pattern(text.clone(), CompiledGlob::new(&text)) } else { Party::Owner(text) }
    }

    /// `client` is the bytes of a [`ClientLabel`].
    pub fn matches(&self, owner: &[u8], client: &[u8]) -> bool {
        match self {
            Party::Owner(wanted) => owner_matches(owner, wanted) || is_same_owner(wanted, owner),
            Party::Pattern(_, glob) => {
                glob.matches(owner)
                    || ClientLabel::from_bytes(client).fields().into_iter().flatten().any(|text| glob.matches(text))
            }
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Filter {
    /// Its name is a pattern if `is_glob`.
    pub key: LockKey,
    pub is_glob: bool,
    pub party: Option<Party>,
    pub unix_ms: RangeInclusive<u64>,
    pub count: usize,
}

impl Filter {
    pub fn new(db: Db, args: HistoryArgs) -> Filter {
        Filter {
            key: LockKey::from_shared_name(db, args.key),
            is_glob: args.is_glob,
            party: args.owner.map(|owner| Party::new(owner.to_vec(), args.is_owner_pattern)),
            unix_ms: args.since_ms.unwrap_or(0)..=args.until_ms.unwrap_or(u64::MAX),
            count: args.count.unwrap_or(DEFAULT_COUNT).min(COUNT_MAX) as usize,
        }
    }

    pub fn unix_us(&self) -> RangeInclusive<u64> {
        self.unix_ms.start().saturating_mul(1000)..=self.unix_ms.end().saturating_mul(1000).saturating_add(999)
    }

    /// The same search, on one of its keys.
    pub fn for_key(&self, key: LockKey) -> Filter {
        Filter { key, is_glob: false, ..self.clone() }
    }

    /// The same search, up to `until_ms` at most.
    pub fn until(&self, until_ms: u64) -> Filter {
        Filter { unix_ms: *self.unix_ms.start()..=until_ms.min(*self.unix_ms.end()), ..self.clone() }
    }

    /// The matching events of one key's `timeline`, and then the grants of the holds that were going on when the range began.
    pub fn select(&self, timeline: &[HistoryEntry]) -> Vec<HistoryEntry> {
        let mut held = find_grants_held_at(timeline, *self.unix_us().start());
        held.retain(|grant| !self.unix_ms.is_empty() && self.has_party(&grant.owner, grant.client.as_bytes()));
        timeline.iter().filter(|entry| self.has_entry(entry)).cloned().chain(held).take(self.count).collect()
    }

    pub fn has_party(&self, owner: &[u8], client: &[u8]) -> bool {
        self.party.as_ref().is_none_or(|party| party.matches(owner, client))
    }

    /// An overlap is an event of both its holders.
    pub fn has_entry(&self, entry: &HistoryEntry) -> bool {
        let has_other =
            || entry.other.as_ref().is_some_and(|other| self.has_party(&other.owner, other.client.as_bytes()));
        entry.kind != HistoryKind::EndedByPeer
            && self.unix_ms.contains(&(entry.at_us / 1000))
            && (self.has_party(&entry.owner, entry.client.as_bytes()) || has_other())
    }

    pub fn to_search(&self) -> HistorySearch {
        let (since_ms, until_ms) = self.unix_ms.clone().into_inner();
        let owner = self.party.as_ref().map(|(Party::Owner(text) | Party::Pattern(text, _))| text.clone());
        let is_owner_pattern = matches!(self.party, Some(Party::Pattern(..))).then_some(true);
        HistorySearch { is_glob: self.is_glob, since_ms, until_ms, count: self.count as u64, owner, is_owner_pattern }
    }

    pub fn from_search(key: LockKey, search: HistorySearch) -> Filter {
        let HistorySearch { is_glob, since_ms, until_ms, count, owner, is_owner_pattern } = search;
        let party = owner.map(|owner| Party::new(owner, is_owner_pattern == Some(true)));
        Filter { key, is_glob, party, unix_ms: since_ms..=until_ms, count: count.min(COUNT_MAX) as usize }
    }
}
