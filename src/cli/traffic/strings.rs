//! Detects locks in strings: keys that are set with NX, deleted again, and not used as data.

use std::collections::{HashMap, HashSet};

use lockgate_core::detect::is_identifier;
use lockgate_core::fair::is_token;

use super::group::{LockKeyGroup, LockUsage};
use super::key_pattern::{MAX_TRACKED_KEYS, group_by_pattern};
use super::monitor_line::MonitorLine;

/// A key with a longer value is classified as data, because lock owner names are short.
const MAX_OWNER_BYTES: usize = 256;
/// Words besides "lock" that mark a key name as a lock.
const LOCK_NAME_HINTS: [&str; 5] = ["mutex", "semaphore", "leader", "lease", "exclusive"];

/// The observed operations on one key.
#[derive(Default)]
struct KeyStats {
    usage: LockUsage,
    /// Failed `SET NX` attempts by another client, recognized by a value that differs from the holder's.
    contended_attempts: u64,
    /// Deletes that first compared the key's value, as safe lock releases do.
    compare_and_deletes: u64,
    /// A script has extended the lock after it had compared the value.
    was_extended: bool,
    has_expiry: bool,
    /// The call that took it also set its expiry.
    was_taken_with_expiry: bool,
    was_taken_by_script: bool,
    /// A command used the key as data, or set it to a value that is too long for an owner name.
    is_used_as_data: bool,
    read_count: u64,
    owner_values: HashSet<Vec<u8>>,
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
    /// Keys that the current script has tested with `EXISTS` and not yet written.
    keys_tested_by_script: Vec<Vec<u8>>,
    /// Keys that the current script has read with `GET` and not yet written.
    keys_read_by_script: Vec<Vec<u8>>,
    /// When the latest command of a client, such as the current script, started.
    call_started_us: u64,
}

impl StringLocks {
    pub(super) fn record_command(&mut self, line: &MonitorLine, args: &[&[u8]]) {
        if !line.is_from_script {
            self.call_started_us = line.timestamp_us;
        }
        match args {
            [b"SET", key, value, options @ ..] => self.record_set(line, key, value, options),
            [b"SETNX", key, value] => self.record_acquire_attempt(line, key, value, u64::MAX),
            [b"DEL" | b"UNLINK", keys @ ..] => keys.iter().for_each(|key| self.record_delete(line, key, false)),
            [b"DELEX", key, _, ..] | [b"DELIFEQ", key, _] => self.record_delete(line, key, true),
            [b"GETDEL", key] => self.record_delete(line, key, false),
            [b"GET" | b"MGET", keys @ ..] => keys.iter().for_each(|key| self.record_read(line, key)),
            [b"WATCH", keys @ ..] => keys.iter().for_each(|key| self.record_watch(key)),
            [b"EXISTS", key] if line.is_from_script => self.keys_tested_by_script.push(key.to_vec()),
            [b"PEXPIRE" | b"EXPIRE" | b"PEXPIREAT" | b"EXPIREAT", key, ..] => self.record_expiry(line, key),
            // Tools that list keys, and Lockgate itself, send these for locks too.
            [b"PTTL" | b"TTL" | b"EXISTS" | b"TYPE" | b"STRLEN" | b"GETRANGE", ..] => {}
            [b"EVAL" | b"EVALSHA" | b"PUBLISH" | b"SUBSCRIBE" | b"PING" | b"CLIENT" | b"HELLO" | b"INFO", ..] => {}
            [b"MSET", pairs @ ..] => pairs.iter().step_by(2).for_each(|key| self.record_data_access(key)),
            [_, key, ..] => self.record_data_access(key),
            _ => {}
        }
    }

    fn key_stats(&mut self, name: &[u8]) -> Option<&mut KeyStats> {
        if self.stats_by_key.len() >= MAX_TRACKED_KEYS && !self.stats_by_key.contains_key(name) {
            return None;
        }
        Some(self.stats_by_key.entry(name.to_vec()).or_default())
    }

    fn record_set(&mut self, line: &MonitorLine, name: &[u8], value: &[u8], options: &[&[u8]]) {
        let has_option = |arg: &[u8]| options.iter().any(|option| option.eq_ignore_ascii_case(arg));
        let option_value = |arg: &[u8]| {
            let at = options.iter().position(|option| option.eq_ignore_ascii_case(arg))?;
            std::str::from_utf8(options.get(at + 1)?).ok()?.parse::<u64>().ok()
        };
        let lease_us = option_value(b"PX").map(|ms| ms.saturating_mul(1000));
        let until_us = |name: &[u8], unit_us: u64| {
            Some(option_value(name)?.saturating_mul(unit_us).saturating_sub(line.timestamp_us))
        };
        let lease_us = lease_us
            .or_else(|| option_value(b"EX").map(|s| s.saturating_mul(1_000_000)))
            .or_else(|| until_us(b"PXAT", 1000).or_else(|| until_us(b"EXAT", 1_000_000)));
        if has_option(b"NX") {
            self.record_acquire_attempt(line, name, value, lease_us.unwrap_or(u64::MAX));
        } else if has_option(b"XX") || has_option(b"IFEQ") || self.try_record_renewal(line, name, value, lease_us) {
            // A renewal: only the lease changes.
        } else if lease_us.is_some() && self.try_record_count(line, name, value) {
            // A permit of a counter was taken or returned.
        } else if self.take_script_key_check(name) {
            self.record_acquire_attempt(line, name, value, lease_us.unwrap_or(u64::MAX));
        } else {
            self.record_data_access(name);
        }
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

    /// Recognizes a lease renewal: a script sets a held key to its holder's value again. If so, updates the expiry and returns `true`.
    fn try_record_renewal(&mut self, line: &MonitorLine, name: &[u8], value: &[u8], lease_us: Option<u64>) -> bool {
        let Some(key) = self.stats_by_key.get_mut(name) else { return false };
        let Some(held) = key.current_hold.as_mut().filter(|_| line.is_from_script && key.holder_value == value) else {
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

    fn record_expiry(&mut self, line: &MonitorLine, name: &[u8]) {
        let Some(key) = self.stats_by_key.get_mut(name).filter(|key| key.current_hold.is_some()) else { return };
        key.has_expiry = true;
        key.was_taken_with_expiry |= line.is_from_script && key.was_taken_by_script;
        key.was_extended |= line.is_from_script && key.was_value_compared && is_identifier(&key.holder_value);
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
        key.is_used_as_data |= value.len() > MAX_OWNER_BYTES;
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
        key.has_expiry |= lease_us < u64::MAX;
        key.was_taken_with_expiry |= lease_us < u64::MAX;
        key.was_taken_by_script = line.is_from_script;
        if key.owner_values.len() < 1000 {
            key.owner_values.insert(value.to_vec());
        }
        key.current_hold =
            Some(LockHoldSpan { since_us: line.timestamp_us, until_us: line.timestamp_us.saturating_add(lease_us) });
        key.holder_value = value.to_vec();
    }

    /// Records a delete. It is a compare-and-delete if a script or a transaction has just read the key.
    fn record_delete(&mut self, line: &MonitorLine, name: &[u8], is_compared: bool) {
        let Some(key) = self.stats_by_key.get_mut(name) else { return };
        let was_read = std::mem::take(&mut key.was_value_compared);
        let Some(held) = key.current_hold.take() else { return };
        key.usage.releases += 1;
        key.compare_and_deletes += u64::from(is_compared || was_read);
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

    /// The groups that look like locks, and the others on which a `SET NX` was refused.
    pub(super) fn partition_key_groups(&self, end_us: u64) -> (Vec<LockKeyGroup>, Vec<LockKeyGroup>) {
        let mut locks = Vec::new();
        let mut others = Vec::new();
        for (pattern, keys) in group_by_pattern(&self.stats_by_key, KeyStats::token) {
            let is_lock = looks_like_lock(&pattern, &keys);
            let usage: Vec<_> = keys.iter().map(|(name, key)| (*name, &key.usage)).collect();
            let taken = || keys.iter().map(|(_, key)| key).filter(|key| key.usage.acquire_count > 0);
            let group = LockKeyGroup {
                is_detectable: taken().all(|key| key.was_taken_with_expiry && is_token(&key.holder_value))
                    && taken().any(|key| key.compare_and_deletes > 0 || key.was_extended),
                lacks_expiry: taken().any(|key| !key.has_expiry),
                ..LockKeyGroup::summarize(pattern, &usage, end_us)
            };
            if is_lock {
                locks.push(group);
            } else if group.failed_attempts > 0 {
                others.push(group);
            }
        }
        (locks, others)
    }
}

/// Keys are locks if they are set with NX to an owner name, are released again, and are not used as data.
fn looks_like_lock(pattern: &str, keys: &[(&[u8], &KeyStats)]) -> bool {
    let sum = |count: fn(&KeyStats) -> u64| keys.iter().map(|(_, key)| count(key)).sum::<u64>();
    let attempts = sum(|key| key.usage.acquire_attempts);
    let acquired = sum(|key| key.usage.acquire_count);
    let releases = sum(|key| key.usage.releases);
    let reads = sum(|key| key.read_count);
    let values = sum(|key| key.owner_values.len() as u64);
    if attempts == 0 || keys.iter().any(|(_, key)| key.is_used_as_data) {
        return false;
    }
    if keys.iter().any(|(_, key)| key.compare_and_deletes > 0 || (key.was_extended && is_token(&key.holder_value))) {
        return true;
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

/// Whether the key name suggests a lock. "block", "clock" and "flock" do not count.
fn has_lock_name(pattern: &str) -> bool {
    let name = pattern.to_ascii_lowercase();
    let is_word = |(at, _): (usize, &str)| !name[..at].ends_with(['b', 'c', 'f']);
    name.match_indices("lock").any(is_word) || LOCK_NAME_HINTS.iter().any(|arg| name.contains(arg))
}
