//! The results of the traffic analysis.

use super::key_pattern::KeyFamily;
use super::retries::{Retries, count_retried_and_tried_once};

/// Statistics for keys of one family, such as `order:1` and `order:2`.
#[derive(Debug, Default)]
pub struct LockKeyGroup {
    /// A glob that matches all keys of the group.
    pub pattern: String,
    /// The name of one key that matches the pattern.
    pub example_key: Vec<u8>,
    pub key_type: KeyType,
    pub names: Vec<Vec<u8>>,
    pub acquire_count: u64,
    /// Acquire attempts that found the lock held. They measure the traffic wasted on polling.
    pub failed_attempts: u64,
    /// Refused clients that tried again with the same token.
    pub retried: u64,
    /// Refused clients that did not.
    pub tried_once: u64,
    pub median_hold_us: Option<u64>,
    /// Lockgate already queues requests for these keys.
    pub is_queued_by_lockgate: bool,
    /// The pattern matches no key that was used as data.
    pub is_fit_for_rule: bool,
    /// Each lock is a field of the key, and not a key of its own.
    pub has_field_locks: bool,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum KeyType {
    #[default]
    String,
    Hash,
    SortedSet,
    Set,
    List,
}

impl KeyType {
    /// Whether a node can restore a lock of this type.
    pub fn can_be_restored(self) -> bool {
        !matches!(self, KeyType::Set | KeyType::List)
    }

    /// The name that `TYPE` returns.
    pub fn name(self) -> &'static str {
        match self {
            KeyType::String => "string",
            KeyType::Hash => "hash",
            KeyType::SortedSet => "zset",
            KeyType::Set => "set",
            KeyType::List => "list",
        }
    }
}

/// How one key was used as a lock.
#[derive(Default)]
pub(super) struct LockUsage {
    /// Successful or not.
    pub acquire_attempts: u64,
    pub acquire_count: u64,
    pub releases: u64,
    pub hold_times_us: Vec<u64>,
    pub retries: Retries,
}

impl LockKeyGroup {
    /// `end_us` is the time of the last observed command.
    pub(super) fn summarize<T>(family: &KeyFamily<'_, T>, usage_of: fn(&T) -> &LockUsage, end_us: u64) -> LockKeyGroup {
        let keys: Vec<_> = family.keys.iter().map(|(name, key)| (*name, usage_of(key))).collect();
        let mut hold_times_us: Vec<u64> = keys.iter().flat_map(|(_, key)| key.hold_times_us.iter().copied()).collect();
        hold_times_us.sort_unstable();
        let retries: Vec<&Retries> = keys.iter().map(|(_, key)| &key.retries).collect();
        let (retried, tried_once) = count_retried_and_tried_once(&retries, end_us);
        LockKeyGroup {
            pattern: family.pattern.clone(),
            is_fit_for_rule: family.is_fit_for_rule,
            example_key: keys.iter().map(|(name, _)| *name).min().unwrap_or_default().to_vec(),
            names: keys.iter().map(|(name, _)| name.to_vec()).collect(),
            acquire_count: keys.iter().map(|(_, key)| key.acquire_count).sum(),
            failed_attempts: keys.iter().map(|(_, key)| key.acquire_attempts - key.acquire_count).sum(),
            retried,
            tried_once,
            median_hold_us: hold_times_us.get(hold_times_us.len() / 2).copied(),
            ..LockKeyGroup::default()
        }
    }
}
