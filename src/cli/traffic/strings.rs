//! Searches for what might be locks in strings: keys that are set with NX, deleted again, and not used as data.

use std::collections::{BTreeMap, HashMap, HashSet};

use lockgate_core::detect::is_identifier;
use lockgate_core::fair::is_token;
use lockgate_core::hash::stable_hash;
use lockgate_resp::commands::CommandTable;

use super::group::{LockKeyGroup, LockUsage};
use super::key_model::option_expiry_us;
use super::key_pattern::{Keys, MAX_TRACKED_KEYS, find_families, has_lock_name};
use super::monitor_line::MonitorLine;
use super::rule_pattern::{DataKeys, key_to_glob};

/// A longer value is more likely a document than an owner's name.
const MAX_OWNER_BYTES: usize = 256;
/// Beyond [`MAX_TRACKED_KEYS`], one key of each of this many further families is kept, so that no rule covers their data.
const MAX_FURTHER_FAMILIES: usize = 10_000;
/// A script that stores a shorter number counts something. A longer one may be a deadline, which identifies its holder.
const MAX_COUNT_DIGITS: usize = 8;
/// A one-time token has to outlast the delivery of a message, so it has a longer lease than this.
const MAX_USUAL_LEASE_US: u64 = 10 * 60 * 1_000_000;
/// Words in the names of one-time tokens.
const ONE_TIME_TOKEN_HINTS: [&str; 9] =
    ["reset", "token", "otp", "verify", "verification", "confirm", "nonce", "invite", "csrf"];

/// The observed operations on one key.
#[derive(Default)]
pub(super) struct KeyStats {
    usage: LockUsage,
    /// Failed `SET NX` attempts by another client, recognized by a value that differs from the holder's.
    contended_attempts: u64,
    /// Deletes that named the key's value, as safe lock releases do.
    compare_and_deletes: u64,
    /// Deletes that read the value in the same script or transaction. One-time tokens are consumed in this way too.
    read_and_deletes: u64,
    has_long_lease: bool,
    /// A script has created it with a small number instead of an owner.
    is_count: bool,
    /// A script has extended the lock after it had compared the value.
    was_extended: bool,
    /// It was taken with a value that is too long for an owner name.
    has_long_value: bool,
    is_used_as_data: bool,
    read_count: u64,
    /// The hashes of the values with which it was taken.
    owner_values: HashSet<u64>,
    /// When the key was last locked and when that lease ends, as estimated from the commands.
    current_hold: Option<LockHoldSpan>,
    /// The value written by the current holder.
    holder_value: Vec<u8>,
    /// The last operation was a read by a script or under `WATCH`, so a delete that follows is a compare-and-delete.
    was_value_compared: bool,
    is_under_watch: bool,
}

impl KeyStats {
    fn token(&self) -> Option<&[u8]> {
        (self.usage.acquire_count > 0 && !self.is_used_as_data).then_some(&self.holder_value)
    }

    fn is_held_at(&self, at_us: u64) -> bool {
        self.current_hold.is_some_and(|held| held.until_us > at_us)
    }
}

#[derive(Clone, Copy)]
struct LockHoldSpan {
    since_us: u64,
    until_us: u64,
}

#[derive(Default)]
pub(super) struct StringLocks {
    stats_by_key: HashMap<Vec<u8>, KeyStats>,
    further_families: HashSet<String>,
    /// Keys that the current script has tested with `EXISTS` and not yet written.
    keys_tested_by_script: Vec<Vec<u8>>,
    /// Keys that the current script has read with `GET` and not yet written.
    keys_read_by_script: Vec<Vec<u8>>,
    /// When the latest command of a client, such as the current script, started.
    call_started_us: u64,
    /// The arguments of the current script, after its keys.
    script_arguments: Vec<Vec<u8>>,
}

impl StringLocks {
    pub(super) fn record_command(&mut self, line: &MonitorLine, args: &[&[u8]], commands: &CommandTable) {
        if !line.is_from_script {
            self.call_started_us = line.timestamp_us;
            self.script_arguments = line.script_arguments().to_vec();
        }
        match args {
            [b"SET", key, value, options @ ..] => self.record_set(line, key, value, options),
            [b"SETNX", key, value] => self.record_acquire_attempt(line, key, value, u64::MAX),
            [b"DEL" | b"UNLINK", keys @ ..] => keys.iter().for_each(|key| self.record_delete(line, key, false)),
            [b"DELEX", key, _, ..] | [b"DELIFEQ", key, _] => self.record_delete(line, key, true),
            [b"GETDEL", key] => {
                self.record_read(line, key);
                self.record_delete(line, key, false);
            }
            [b"GET" | b"MGET", keys @ ..] => keys.iter().for_each(|key| self.record_read(line, key)),
            [b"WATCH", keys @ ..] => keys.iter().for_each(|key| self.record_watch(key)),
            [b"EXISTS", key] if line.is_from_script => self.keys_tested_by_script.push(key.to_vec()),
            [b"PEXPIRE" | b"EXPIRE" | b"PEXPIREAT" | b"EXPIREAT", key, ..] => self.record_expiry(key),
            // Tools that list keys, and Lockgate itself, send these for locks too.
            [b"PTTL" | b"TTL" | b"EXISTS" | b"TYPE" | b"STRLEN" | b"GETRANGE", ..] => {}
            [b"SPUBLISH" | b"SSUBSCRIBE" | b"SUNSUBSCRIBE" | b"PERSIST", ..] => {}
            [b"MSETNX", pairs @ ..] => {
                pairs
                    .as_chunks::<2>()
                    .0
                    .iter()
                    .for_each(|pair| self.record_acquire_attempt(line, pair[0], pair[1], u64::MAX));
            }
            [b"MSET", pairs @ ..] => pairs.iter().step_by(2).for_each(|key| self.record_data_access(key)),
            [name, key, ..] if commands.find(name).is_none_or(|entry| entry.first_key == 1) => {
                self.record_data_access(key)
            }
            _ => {}
        }
    }

    fn key_stats(&mut self, name: &[u8]) -> Option<&mut KeyStats> {
        if self.stats_by_key.len() >= MAX_TRACKED_KEYS
            && !self.stats_by_key.contains_key(name)
            && !(self.further_families.len() < MAX_FURTHER_FAMILIES && self.further_families.insert(key_to_glob(name)))
        {
            return None;
        }
        Some(self.stats_by_key.entry(name.to_vec()).or_default())
    }

    fn record_set(&mut self, line: &MonitorLine, name: &[u8], value: &[u8], options: &[&[u8]]) {
        let has_option = |arg: &[u8]| options.iter().any(|option| option.eq_ignore_ascii_case(arg));
        let lease_us =
            option_expiry_us(options, line.timestamp_us).map(|at_us| at_us.saturating_sub(line.timestamp_us));
        if has_option(b"NX") {
            self.record_acquire_attempt(line, name, value, lease_us.unwrap_or(u64::MAX));
        } else if has_option(b"XX") || has_option(b"IFEQ") || self.try_record_renewal(line, name, value, lease_us) {
            // A renewal: only the lease changes.
        } else if lease_us.is_some() && self.try_record_count(line, name, value) {
            // A permit of a counter was taken or returned.
        } else if line.is_from_script && self.is_recount(line, name, value) {
            self.record_data_access(name);
        } else if self.take_script_key_check(name) || self.is_free_under_watch(line, name) {
            self.record_acquire_attempt(line, name, value, lease_us.unwrap_or(u64::MAX));
        } else {
            self.record_data_access(name);
        }
    }

    /// Whether `value` replaces another small number.
    fn is_recount(&self, line: &MonitorLine, name: &[u8], value: &[u8]) -> bool {
        let has_count = |key: &KeyStats| key.is_held_at(line.timestamp_us) && is_small_number(&key.holder_value);
        is_small_number(value) && self.stats_by_key.get(name).is_some_and(has_count)
    }

    /// If the running Lua script read this key earlier, consumes that record, marks the key as free and returns `true`. npm's redlock and
    /// Spring's lock registry acquire locks with such a check followed by a plain `SET`, instead of `SET NX`.
    fn take_script_key_check(&mut self, name: &[u8]) -> bool {
        let checked_keys = [&mut self.keys_tested_by_script, &mut self.keys_read_by_script];
        let was_checked = checked_keys.into_iter().any(|checked_keys| {
            let at = checked_keys.iter().position(|key| key == name);
            at.map(|at| checked_keys.swap_remove(at)).is_some()
        });
        if was_checked && let Some(key) = self.stats_by_key.get_mut(name) {
            key.current_hold = None;
        }
        was_checked
    }

    /// Whether a transaction has watched a key with the name of a lock, and nobody is known to hold it.
    fn is_free_under_watch(&self, line: &MonitorLine, name: &[u8]) -> bool {
        let is_watched = |key: &KeyStats| (key.was_value_compared || key.is_under_watch) && !line.is_from_script;
        self.stats_by_key.get(name).is_some_and(|key| is_watched(key) && !key.is_held_at(line.timestamp_us))
            && has_lock_name(&key_to_glob(name))
    }

    /// Recognizes a lease renewal: a script or a transaction sets a held key to its holder's value again. If so, updates the expiry and returns `true`.
    fn try_record_renewal(&mut self, line: &MonitorLine, name: &[u8], value: &[u8], lease_us: Option<u64>) -> bool {
        let Some(key) = self.stats_by_key.get_mut(name) else { return false };
        let is_renewal = (line.is_from_script || key.was_value_compared) && key.holder_value == value;
        let Some(held) = key.current_hold.as_mut().filter(|_| is_renewal) else {
            return false;
        };
        held.until_us = line.timestamp_us.saturating_add(lease_us.unwrap_or(u64::MAX));
        key.was_extended |= key.was_value_compared && is_identifier(value);
        true
    }

    /// Recognizes a semaphore: a number that `SET NX` has created, and that a transaction counts up or down by one after it has read it. A
    /// rate limiter never counts down.
    fn try_record_count(&mut self, line: &MonitorLine, name: &[u8], value: &[u8]) -> bool {
        let parse = |text: &[u8]| str::from_utf8(text).ok()?.parse::<u32>().ok();
        let is_compared = |key: &&mut KeyStats| key.was_value_compared && !line.is_from_script;
        let Some(key) = self.stats_by_key.get_mut(name).filter(is_compared) else { return false };
        let counts = parse(&key.holder_value).zip(parse(value)).filter(|(old, new)| old.abs_diff(*new) == 1);
        let Some((old, new)) = counts else { return false };
        if new < old {
            key.usage.releases += 1;
            key.compare_and_deletes += 1;
        }
        key.was_value_compared = false;
        key.holder_value = value.to_vec();
        true
    }

    fn record_expiry(&mut self, name: &[u8]) {
        let Some(key) = self.stats_by_key.get_mut(name).filter(|key| key.current_hold.is_some()) else { return };
        key.was_extended |= key.was_value_compared && is_identifier(&key.holder_value);
    }

    /// Handles the end of a Lua script. If it tested a held key with `EXISTS` and did not set it, counts a failed acquire attempt.
    pub(super) fn record_script_end(&mut self) {
        self.keys_read_by_script.clear();
        for name in std::mem::take(&mut self.keys_tested_by_script) {
            if let Some(key) = self.stats_by_key.get_mut(&name).filter(|key| key.is_held_at(self.call_started_us)) {
                key.usage.acquire_attempts += 1;
            }
        }
    }

    /// Records a `SET NX`. `MONITOR` shows no replies, so the attempt counts as granted if the key has no known holder.
    fn record_acquire_attempt(&mut self, line: &MonitorLine, name: &[u8], value: &[u8], lease_us: u64) {
        let Some(key) = self.key_stats(name) else { return };
        key.usage.acquire_attempts += 1;
        key.was_value_compared = false;
        key.has_long_lease |= (MAX_USUAL_LEASE_US + 1..u64::MAX).contains(&lease_us);
        key.is_count |= line.is_from_script && is_small_number(value);
        key.has_long_value |= value.len() > MAX_OWNER_BYTES;
        if key.is_held_at(line.timestamp_us) {
            // A numeric value is probably a rate limiter's timestamp rather than an owner name.
            key.contended_attempts += u64::from(key.holder_value != value && value.iter().any(u8::is_ascii_alphabetic));
            match key.holder_value == value {
                true => key.usage.retries.record_duplicate(),
                false => key.usage.retries.record_refusal(value, line.timestamp_us),
            }
            return;
        }
        key.usage.retries.record_grant(value);
        key.usage.acquire_count += 1;
        if key.owner_values.len() < 1000 {
            key.owner_values.insert(stable_hash(&[value]));
        }
        key.current_hold =
            Some(LockHoldSpan { since_us: line.timestamp_us, until_us: line.timestamp_us.saturating_add(lease_us) });
        key.holder_value = value.to_vec();
    }

    /// Records a delete. It is a compare-and-delete if a script has just read the key, and has the value among its arguments.
    fn record_delete(&mut self, line: &MonitorLine, name: &[u8], is_compared: bool) {
        let Some(key) = self.stats_by_key.get_mut(name) else { return };
        let was_read = std::mem::take(&mut key.was_value_compared);
        let Some(held) = key.current_hold.take() else { return };
        key.usage.releases += 1;
        let is_named = line.is_from_script && !key.is_count && self.script_arguments.contains(&key.holder_value);
        match is_compared || (was_read && is_named) {
            true => key.compare_and_deletes += 1,
            false => key.read_and_deletes += u64::from(was_read),
        }
        if held.until_us > line.timestamp_us {
            key.usage.hold_times_us.push(line.timestamp_us.saturating_sub(held.since_us));
        }
    }

    fn record_read(&mut self, line: &MonitorLine, name: &[u8]) {
        if let Some(key) = self.key_stats(name) {
            // A read in a script or under `WATCH` is a comparison, and does not count as reading data.
            key.was_value_compared = line.is_from_script || std::mem::take(&mut key.is_under_watch);
            key.read_count += u64::from(!key.was_value_compared);
        }
        if line.is_from_script {
            self.keys_read_by_script.push(name.to_vec());
        }
    }

    fn record_watch(&mut self, name: &[u8]) {
        if let Some(key) = self.key_stats(name) {
            key.is_under_watch = true;
        }
    }

    fn record_data_access(&mut self, name: &[u8]) {
        if let Some(key) = self.key_stats(name) {
            key.is_used_as_data = true;
        }
    }

    /// The keys that were not taken like locks, unless `is_lock` says that they are locks of another kind. `non_locks` were taken like that.
    pub(super) fn data_keys<'a>(&'a self, non_locks: &[&'a [u8]], is_lock: impl Fn(&[u8]) -> bool) -> DataKeys<'a> {
        let names = |select: fn(&KeyStats) -> bool| {
            let selected = self.stats_by_key.iter().filter(|(_, key)| select(key)).map(|(name, _)| &name[..]);
            selected.collect::<Vec<_>>()
        };
        let mut written = [&names(|key| key.is_used_as_data), non_locks].concat();
        written.retain(|name| !is_lock(name));
        DataKeys::new(written, names(|key| key.read_count > 0 && key.usage.acquire_attempts == 0))
    }

    /// Divides the keys that were set with `NX` into those that look like locks and the others.
    pub(super) fn partition_keys(&self, data: &DataKeys<'_>) -> (Keys<'_, KeyStats>, Keys<'_, KeyStats>) {
        let mut by_glob: BTreeMap<String, Keys<'_, KeyStats>> = BTreeMap::new();
        self.stats_by_key
            .iter()
            .for_each(|(name, key)| by_glob.entry(key_to_glob(name)).or_default().push((name, key)));
        let mut candidates = Vec::new();
        let mut locks = Vec::new();
        let mut others = Vec::new();
        for (glob, keys) in by_glob {
            let has_data = keys.iter().any(|(_, key)| key.is_used_as_data);
            let taken = keys.iter().copied().filter(|(_, key)| key.usage.acquire_attempts > 0);
            let (used, taken): (Vec<_>, Vec<_>) = taken.partition(|(_, key)| key.is_used_as_data);
            others.extend(used);
            // A single key is judged with its family, because its name may be the ID.
            let is_candidate = match has_data {
                true => {
                    taken.iter().any(|(_, key)| key.compare_and_deletes + key.read_and_deletes > 0 && !key.is_count)
                }
                false => taken.len() == 1 && keys.len() == 1 || looks_like_lock(&glob, &keys),
            };
            if is_candidate { candidates.extend(taken) } else { others.extend(taken) }
        }
        for family in find_families(candidates, KeyStats::token, data) {
            if looks_like_lock(&family.pattern, &family.keys) { &mut locks } else { &mut others }.extend(family.keys);
        }
        (locks, others)
    }
}

pub(super) fn summarize(keys: Keys<'_, KeyStats>, data: &DataKeys<'_>, end_us: u64) -> Vec<LockKeyGroup> {
    let families = find_families(keys, KeyStats::token, data);
    families.iter().map(|family| LockKeyGroup::summarize(family, |key| &key.usage, end_us)).collect()
}

/// Keys are locks if they are set with NX to an owner name, are released again, and are not used as data.
fn looks_like_lock(pattern: &str, keys: &[(&[u8], &KeyStats)]) -> bool {
    let sum = |count: fn(&KeyStats) -> u64| keys.iter().map(|(_, key)| count(key)).sum::<u64>();
    let attempts = sum(|key| key.usage.acquire_attempts);
    let acquired = sum(|key| key.usage.acquire_count);
    let releases = sum(|key| key.usage.releases);
    let reads = sum(|key| key.read_count);
    let values = sum(|key| key.owner_values.len() as u64);
    if attempts == 0 {
        return false;
    }
    if keys.iter().any(|(_, key)| key.compare_and_deletes > 0 || (key.was_extended && is_token(&key.holder_value))) {
        return true;
    }
    let is_contended = attempts > acquired;
    if keys.iter().all(|(_, key)| key.is_count) && !is_contended && !has_lock_name(pattern) {
        return false;
    }
    if sum(|key| key.read_and_deletes) > 0 {
        let is_taken_in_turns = acquired >= 2 * keys.len() as u64 && values > keys.len() as u64;
        return is_contended || has_lock_name(pattern) || !looks_like_one_time_token(pattern, keys, is_taken_in_turns);
    }
    if sum(|key| key.has_long_value.into()) * 2 > keys.len() as u64 && !has_lock_name(pattern) {
        return false;
    }
    // A key that is read more often than it is set is probably a cache entry.
    let is_read = reads > acquired;
    if has_lock_name(pattern) {
        return !is_read || releases > 0 || attempts > acquired;
    }
    // A scheduled job's lock: the other hosts fail to set it, and it is never read or deleted.
    if releases == 0 && reads == 0 && sum(|key| key.contended_attempts) >= acquired {
        return true;
    }
    // Three heuristics tell locks from other `SET NX` keys:
    // - Locks are nearly always deleted and have varying values, whereas "done" markers are often kept and share one value.
    // - A contended key may be a lock even with a constant value, as with `cache.add(name, true)`.
    // - An uncontended key that is read before its deletion may be a one-time token.
    let has_holders =
        values > 1 || values * 2 > acquired || (attempts > acquired && reads == 0 && releases * 4 >= acquired * 3);
    !is_read && releases > 0 && releases * 2 >= acquired && has_holders && (attempts > acquired || reads == 0)
}

/// For keys that were read and deleted in one step, and that have refused nobody.
fn looks_like_one_time_token(pattern: &str, keys: &[(&[u8], &KeyStats)], is_taken_in_turns: bool) -> bool {
    let name = pattern.to_ascii_lowercase();
    let is_unlike_lock =
        |key: &KeyStats| key.has_long_lease || key.has_long_value || is_small_number(&key.holder_value);
    ONE_TIME_TOKEN_HINTS.iter().any(|hint| name.contains(hint))
        || (!is_taken_in_turns && keys.iter().all(|(_, key)| is_unlike_lock(key)))
}

fn is_small_number(value: &[u8]) -> bool {
    let digits = value.strip_prefix(b"-").unwrap_or(value);
    (1..=MAX_COUNT_DIGITS).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit)
}
