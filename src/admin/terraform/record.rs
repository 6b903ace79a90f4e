//! The record of the states that exist, by which a node tells a lost state from a new one. The upstream, the state folder and each node
//! have a copy. The later entry for a name wins, so copies can be merged in any order.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// How long the entry of a deleted state is kept, so that an older copy of the record does not bring the state back.
const DELETION_KEEP_MS: u64 = 30 * 24 * 3600 * 1000;
/// Terraform's lineage is a UUID.
const LINEAGE_BYTES_MAX: usize = 64;

/// Terraform raises the serial with each change, and keeps the lineage.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Version {
    lineage: String,
    serial: u64,
}

impl Version {
    fn of(state: &[u8]) -> Option<Version> {
        serde_json::from_slice::<Version>(state).ok().filter(|version| version.lineage.len() <= LINEAGE_BYTES_MAX)
    }
}

/// The order of the fields decides which of two entries is the later one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Entry {
    changed_ms: u64,
    is_deleted: bool,
    /// The version that was last written. `None` for a file that was only found, and for JSON that is not Terraform's.
    version: Option<Version>,
}

/// How a state's file contradicts the record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Mismatch {
    Missing,
    Outdated { serial: u64, written_serial: u64 },
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record(BTreeMap<String, Entry>);

impl FromIterator<(String, Entry)> for Record {
    fn from_iter<I: IntoIterator<Item = (String, Entry)>>(entries: I) -> Record {
        Record(entries.into_iter().collect())
    }
}

impl Record {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn get(&self, name: &str) -> Option<&Entry> {
        self.0.get(name)
    }

    pub fn entries(&self) -> impl Iterator<Item = (&str, &Entry)> {
        self.0.iter().map(|(name, entry)| (name.as_str(), entry))
    }

    pub fn merge(&mut self, other: &Record) {
        for (name, entry) in other.entries() {
            if self.get(name).is_none_or(|own| own < entry) {
                self.0.insert(name.to_owned(), entry.clone());
            }
        }
    }

    /// Records a file that exists. Its entry is as early as possible, so that the entry of a concurrent write wins.
    pub fn mark_found(&mut self, name: &str) {
        if self.get(name).is_none_or(|entry| entry.is_deleted) {
            self.replace(name, Entry { changed_ms: 0, is_deleted: false, version: None });
        }
    }

    pub fn mark_written(&mut self, name: &str, state: &[u8], now_ms: u64) {
        self.replace(name, Entry { changed_ms: now_ms, is_deleted: false, version: Version::of(state) });
    }

    pub fn mark_deleted(&mut self, name: &str, now_ms: u64) {
        if self.get(name).is_some() {
            self.replace(name, Entry { changed_ms: now_ms, is_deleted: true, version: None });
        }
    }

    /// The new entry is later than the one that it replaces, even if the nodes' clocks differ.
    fn replace(&mut self, name: &str, entry: Entry) {
        let earliest_ms = self.get(name).map_or(0, |replaced| replaced.changed_ms.saturating_add(1));
        self.0.insert(name.to_owned(), Entry { changed_ms: entry.changed_ms.max(earliest_ms), ..entry });
    }

    pub fn drop_old_deletions(&mut self, now_ms: u64) {
        self.0.retain(|_, entry| !entry.is_deleted || now_ms.saturating_sub(entry.changed_ms) < DELETION_KEEP_MS);
    }

    /// Compares the content of a state's file, or its absence, with the record. A file of another lineage is a different state, and passes.
    pub fn find_mismatch(&self, name: &str, state: Option<&[u8]>) -> Option<Mismatch> {
        let entry = self.get(name).filter(|entry| !entry.is_deleted)?;
        // Terraform takes an empty response for a new state, as it does a 404.
        let Some(state) = state.filter(|state| !state.trim_ascii().is_empty()) else { return Some(Mismatch::Missing) };
        let written = entry.version.as_ref()?;
        let found =
            Version::of(state).filter(|found| found.lineage == written.lineage && found.serial < written.serial)?;
        Some(Mismatch::Outdated { serial: found.serial, written_serial: written.serial })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deletion_outranks_an_older_copy_until_it_is_dropped() {
        let mut older = Record::default();
        older.mark_written("prod", b"{}", 5000);
        let mut newer = older.clone();
        newer.mark_deleted("prod", 4000);
        newer.merge(&older);
        older.merge(&newer);
        assert_eq!(older, newer);
        assert_eq!(newer.find_mismatch("prod", None), None);
        newer.drop_old_deletions(5000 + DELETION_KEEP_MS);
        assert!(!newer.is_empty());
        newer.drop_old_deletions(5001 + DELETION_KEEP_MS);
        assert!(newer.is_empty());
    }
}
