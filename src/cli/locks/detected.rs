//! Judges keys by the families that the nodes have detected and stored, for a command that bypasses the nodes. A node also knows who has
//! taken a key, so this can only go by what the key holds.

use redis::Value;

use crate::cli::direct::DirectConnection;
use crate::cli::rules::{find_rule, is_data_by_name};
use crate::cli::upstream::{MasterConnections, block_on};
use anyhow::anyhow;
use lockgate_config::RuleConfig;
use lockgate_core::detect::{KeyScope, StoredFamily};
use lockgate_core::domain::{Db, LockKey};
use lockgate_core::fair::{LibraryProfile, is_token};
use lockgate_store::companion::DETECTED_KEY;
use lockgate_store::detected::read_detected;
use lockgate_store::probe::ProbeRequest;
use lockgate_upstream::call::caller::CustomLink;

/// How many members of a hash or sorted set are read to recognize a lock.
const PROBED_MEMBERS: usize = 32;

pub(super) struct DetectedLocks<'a> {
    rules: &'a [RuleConfig],
    db: Db,
    families: Vec<StoredFamily>,
    /// Why the families are unknown.
    pub read_error: Option<String>,
}

impl<'a> DetectedLocks<'a> {
    /// Reads the families of `db`. The nodes store those of all databases in that of the upstream's URL.
    pub(super) fn read(in_url_db: &MasterConnections, db: Db, rules: &'a [RuleConfig]) -> Self {
        let masters = in_url_db.masters_for_key(DETECTED_KEY).iter();
        let mut detected = DetectedLocks { rules, db, families: Vec::new(), read_error: None };
        for stored in masters.map(|master| block_on(read_detected(&master.caller()))) {
            match stored {
                Ok(stored) => detected.families.extend(stored.families.into_iter().filter(|family| family.db == db)),
                Err(error) => detected.read_error = Some(error.to_string()),
            }
        }
        detected
    }

    /// Whether a string is in a detected family, and has an expiry and a token like those of its locks.
    pub(super) fn has_string(&self, key: &[u8], value: &[u8], has_expiry: bool) -> bool {
        self.families_of(key).any(|family| KeyScope::Detected(family.tokens).is_lock_attempt(value, has_expiry, false))
    }

    pub(super) fn has_family(&self, key: &[u8]) -> bool {
        self.families_of(key).next().is_some()
    }

    fn families_of(&self, key: &[u8]) -> impl Iterator<Item = &StoredFamily> {
        let is_data = !self.families.is_empty() && is_data_by_name(self.rules, key);
        let key = LockKey::new(self.db, key);
        self.families.iter().filter(move |family| !is_data && family.has_key(&key))
    }

    /// The first hash or sorted set on `master` that is a library's lock. `pattern` narrows the search.
    pub(super) fn find_collection(
        &self,
        master: &DirectConnection,
        pattern: Option<&str>,
        is_selected: impl Fn(&[u8]) -> bool,
    ) -> anyhow::Result<Option<Vec<u8>>> {
        if self.families.is_empty() && !self.rules.iter().any(|rule| rule.fair) {
            return Ok(None);
        }
        for kind in ["hash", "zset"] {
            let mut options = vec!["COUNT", "1000", "TYPE", kind];
            options.extend(pattern.into_iter().flat_map(|pattern| ["MATCH", pattern]));
            let mut next = Some(b"0".to_vec());
            while let Some(cursor) = next {
                let (keys, next_cursor) = master.scan_keys(&cursor, &options)?.map_err(|error| anyhow!(error))?;
                for key in self.keep_candidates(master, keys)? {
                    if self.may_have_holder(master, &key, &is_selected)? {
                        return Ok(Some(key));
                    }
                }
                next = next_cursor;
            }
        }
        Ok(None)
    }

    /// The keys that have an expiry, and a family or a fair rule.
    fn keep_candidates(&self, master: &DirectConnection, mut keys: Vec<Vec<u8>>) -> anyhow::Result<Vec<Vec<u8>>> {
        keys.retain(|key| {
            find_rule(self.rules, key).is_some_and(|rule| rule.fair) || self.families_of(key).next().is_some()
        });
        let leases = master.pipeline(&keys.iter().map(|key| vec![&b"PTTL"[..], key]).collect::<Vec<_>>())?;
        Ok(keys
            .into_iter()
            .zip(leases)
            .filter(|(_, lease)| !matches!(lease, Value::Int(..0)))
            .map(|(key, _)| key)
            .collect())
    }

    /// Whether the collection is a lock, and has a selected holder or more holders than are read.
    fn may_have_holder(
        &self,
        master: &DirectConnection,
        key: &[u8],
        is_selected: impl Fn(&[u8]) -> bool,
    ) -> anyhow::Result<bool> {
        let probe = block_on(ProbeRequest::new(key, [], PROBED_MEMBERS).run(&master.caller()))?;
        let is_declared = find_rule(self.rules, key).is_some_and(|rule| rule.fair && !rule.detects());
        let is_lock = (is_declared && LibraryProfile::holders(&probe).all(is_token))
            || LibraryProfile::of_key(&probe).is_some()
            || LibraryProfile::holders(&probe).any(|holder| self.has_string(key, holder, true));
        Ok(is_lock && (probe.size as usize > PROBED_MEMBERS || LibraryProfile::holders(&probe).any(is_selected)))
    }
}
