//! Detects lock keys in observed traffic: keys that are set with NX, deleted again, and not used as data.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, HashSet};

use crate::monitor_line::MonitorLine;

const MAX_TRACKED_KEYS: usize = 200_000;
/// A key with a longer value is classified as data, because lock owner names are short.
const MAX_OWNER_BYTES: usize = 256;
/// Words besides "lock" that mark a key name as a lock.
const LOCK_NAME_HINTS: [&str; 5] = ["mutex", "semaphore", "leader", "lease", "exclusive"];

/// The observed operations on one key.
#[derive(Default)]
struct KeyStats {
    /// `SET NX` attempts, successful or not.
    acquire_attempts: u64,
    acquire_count: u64,
    /// Failed `SET NX` attempts by another client, recognized by a value that differs from the holder's.
    contended_attempts: u64,
    /// How often the key was deleted while it was held as a lock.
    releases: u64,
    /// Deletes that first compared the key's value, as safe lock releases do.
    compare_and_deletes: u64,
    /// A command used the key as data, or set it to a value that is too long for an owner name.
    is_used_as_data: bool,
    read_count: u64,
    owner_values: HashSet<Vec<u8>>,
    /// When the key was last locked and when that lease ends, as estimated from the commands.
    current_hold: Option<LockHoldSpan>,
    /// The value written by the current holder.
    holder_value: Vec<u8>,
    hold_times_us: Vec<u64>,
    /// The last operation was a read by a script or under `WATCH`, so a delete that follows is a compare-and-delete.
    was_value_compared: bool,
    is_under_watch: bool,
}

impl KeyStats {
    fn is_held_at(&self, at_us: u64) -> bool {
        self.current_hold.is_some_and(|held| held.until_us > at_us)
    }
}

#[derive(Clone, Copy)]
struct LockHoldSpan {
    since_us: u64,
    until_us: u64,
}

/// Accumulates per-key statistics from `MONITOR` lines.
#[derive(Default)]
pub struct TrafficAnalysis {
    stats_by_key: HashMap<Vec<u8>, KeyStats>,
    /// Keys that Lockgate already queues, recognized because they were passed to its own Lua scripts.
    lockgate_managed_keys: HashSet<Vec<u8>>,
    /// The `MONITOR` lines being read come from one of Lockgate's own Lua scripts.
    is_in_lockgate_script: bool,
    /// Keys that the current script has tested with `EXISTS` and not yet written.
    keys_tested_by_script: Vec<Vec<u8>>,
    /// Keys that the current script has read with `GET` and not yet written.
    keys_read_by_script: Vec<Vec<u8>>,
    pub command_count: u64,
    first_command_us: Option<u64>,
    last_command_us: u64,
}

/// Statistics for lock keys whose names differ only in IDs, such as `order:1` and `order:2`.
#[derive(Debug, Default)]
pub struct LockKeyGroup {
    /// A glob that matches all keys of the group.
    pub pattern: String,
    /// The name of one key that matches the pattern.
    pub example_key: Vec<u8>,
    pub key_count: usize,
    pub acquire_count: u64,
    /// Acquire attempts that found the lock held. They measure the traffic wasted on polling.
    pub failed_attempts: u64,
    pub median_hold_us: Option<u64>,
    /// Lockgate already queues requests for these keys.
    pub is_queued_by_lockgate: bool,
}

impl TrafficAnalysis {
    /// Updates the statistics with one frame of `MONITOR` output. Any other frame is ignored.
    pub fn record_monitor_frame(&mut self, frame: &[u8]) {
        let text = frame.strip_prefix(b"+").and_then(|text| text.strip_suffix(b"\r\n"));
        let Some(line) = &text.and_then(MonitorLine::parse) else { return };
        self.command_count += 1;
        self.first_command_us.get_or_insert(line.timestamp_us);
        self.last_command_us = self.last_command_us.max(line.timestamp_us);
        if !line.is_from_script {
            self.record_script_end(line);
            let is_lockgate_key = |arg: &Vec<u8>| arg.starts_with(b"lockgate:fence") || arg.starts_with(b"lockgate:q:");
            self.is_in_lockgate_script = line.args.iter().any(is_lockgate_key);
            if self.is_in_lockgate_script && line.args[0].starts_with(b"EVAL") {
                self.lockgate_managed_keys.extend(line.args.get(3).cloned());
            }
        }
        if self.is_in_lockgate_script {
            return;
        }
        let args: Vec<&[u8]> = line.args.iter().map(Vec::as_slice).collect();
        match args.as_slice() {
            [b"SET", key, value, options @ ..] => self.record_set(line, key, value, options),
            [b"SETNX", key, value] => self.record_acquire_attempt(line, key, value, u64::MAX),
            [b"DEL" | b"UNLINK", keys @ ..] => keys.iter().for_each(|key| self.record_delete(line, key, false)),
            [b"DELEX", key, _, ..] | [b"DELIFEQ", key, _] => self.record_delete(line, key, true),
            [b"GETDEL", key] => self.record_delete(line, key, false),
            [b"GET", key] => self.record_read(line, key),
            [b"WATCH", keys @ ..] => keys.iter().for_each(|key| self.record_watch(key)),
            [b"EXISTS", key] if line.is_from_script => self.keys_tested_by_script.push(key.to_vec()),
            [b"PEXPIRE" | b"EXPIRE" | b"PEXPIREAT" | b"EXPIREAT" | b"PTTL" | b"TTL" | b"EXISTS", ..] => {}
            [b"EVAL" | b"EVALSHA" | b"PUBLISH" | b"SUBSCRIBE" | b"PING" | b"CLIENT" | b"HELLO" | b"INFO", ..] => {}
            [b"MGET", keys @ ..] => keys.iter().for_each(|key| self.record_data_access(key)),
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
        if has_option(b"NX") {
            let lease_us = lease_us.or_else(|| option_value(b"EX").map(|s| s.saturating_mul(1_000_000)));
            self.record_acquire_attempt(line, name, value, lease_us.unwrap_or(u64::MAX));
        } else if has_option(b"XX") || has_option(b"IFEQ") || self.try_record_renewal(line, name, value, lease_us) {
            // A renewal: only the lease changes.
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
        true
    }

    /// Handles the end of a Lua script. If it tested a held key with `EXISTS` and did not set it, counts a failed acquire attempt.
    fn record_script_end(&mut self, line: &MonitorLine) {
        self.keys_read_by_script.clear();
        for name in std::mem::take(&mut self.keys_tested_by_script) {
            if let Some(key) = self.stats_by_key.get_mut(&name).filter(|key| key.is_held_at(line.timestamp_us)) {
                key.acquire_attempts += 1;
            }
        }
    }

    /// Records a `SET NX`. `MONITOR` shows no replies, so the attempt counts as granted if the key has no known holder.
    fn record_acquire_attempt(&mut self, line: &MonitorLine, name: &[u8], value: &[u8], lease_us: u64) {
        let Some(key) = self.key_stats(name) else { return };
        key.acquire_attempts += 1;
        key.was_value_compared = false;
        key.is_used_as_data |= value.len() > MAX_OWNER_BYTES;
        if key.is_held_at(line.timestamp_us) {
            // A numeric value is probably a rate limiter's timestamp rather than an owner name.
            key.contended_attempts += u64::from(key.holder_value != value && value.iter().any(u8::is_ascii_alphabetic));
            return;
        }
        key.acquire_count += 1;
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
        key.releases += 1;
        key.compare_and_deletes += u64::from(is_compared || was_read);
        if held.until_us > line.timestamp_us {
            key.hold_times_us.push(line.timestamp_us.saturating_sub(held.since_us));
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

    /// Time between the first and the last observed command.
    pub fn duration_us(&self) -> u64 {
        self.first_command_us.map_or(0, |first| self.last_command_us - first)
    }

    /// The key groups that look like locks, those with the most failed acquire attempts first.
    pub fn lock_groups(&self) -> Vec<LockKeyGroup> {
        let mut by_pattern: BTreeMap<String, Vec<(&Vec<u8>, &KeyStats)>> = BTreeMap::new();
        for (name, key) in &self.stats_by_key {
            by_pattern.entry(key_to_glob(name)).or_default().push((name, key));
        }
        by_pattern.retain(|pattern, keys| looks_like_lock(pattern, keys));
        let mut queued_by_pattern: BTreeMap<String, Vec<&Vec<u8>>> = BTreeMap::new();
        for name in &self.lockgate_managed_keys {
            queued_by_pattern.entry(key_to_glob(name)).or_default().push(name);
        }
        let mut groups = Vec::new();
        for (pattern, keys) in by_pattern {
            queued_by_pattern.remove(&pattern);
            groups.push(self.summarize_group(pattern, &keys));
        }
        for (pattern, names) in queued_by_pattern {
            let example_key = names.iter().copied().min().cloned().unwrap_or_default();
            groups.push(LockKeyGroup {
                pattern,
                example_key,
                key_count: names.len(),
                is_queued_by_lockgate: true,
                ..LockKeyGroup::default()
            });
        }
        groups.sort_by_key(|group| (Reverse((group.failed_attempts, group.acquire_count)), group.pattern.clone()));
        groups
    }

    fn summarize_group(&self, pattern: String, keys: &[(&Vec<u8>, &KeyStats)]) -> LockKeyGroup {
        let mut hold_times_us: Vec<u64> = keys.iter().flat_map(|(_, key)| key.hold_times_us.iter().copied()).collect();
        hold_times_us.sort_unstable();
        LockKeyGroup {
            pattern,
            example_key: keys.iter().map(|(name, _)| *name).min().cloned().unwrap_or_default(),
            key_count: keys.len(),
            acquire_count: keys.iter().map(|(_, key)| key.acquire_count).sum(),
            failed_attempts: keys.iter().map(|(_, key)| key.acquire_attempts - key.acquire_count).sum(),
            median_hold_us: hold_times_us.get(hold_times_us.len() / 2).copied(),
            is_queued_by_lockgate: keys.iter().any(|(name, _)| self.lockgate_managed_keys.contains(*name)),
        }
    }
}

/// Keys are locks if they are set with NX to an owner name, are released again, and are not used as data.
fn looks_like_lock(pattern: &str, keys: &[(&Vec<u8>, &KeyStats)]) -> bool {
    let sum = |count: fn(&KeyStats) -> u64| keys.iter().map(|(_, key)| count(key)).sum::<u64>();
    let (attempts, acquired, releases) =
        (sum(|key| key.acquire_attempts), sum(|key| key.acquire_count), sum(|key| key.releases));
    let (reads, values) = (sum(|key| key.read_count), sum(|key| key.owner_values.len() as u64));
    if attempts == 0 || keys.iter().any(|(_, key)| key.is_used_as_data) {
        return false;
    }
    if sum(|key| key.compare_and_deletes) > 0 {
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

/// Turns a key name into a glob by replacing numbers and IDs with `*`.
fn key_to_glob(name: &[u8]) -> String {
    let text = String::from_utf8_lossy(name);
    let mut rest = &*text;
    let mut out = String::new();
    while let Some(letter) = rest.chars().next() {
        let token_len = match starts_with_uuid(rest) {
            true => UUID_GROUP_LENGTHS.iter().sum::<usize>() + UUID_GROUP_LENGTHS.len() - 1,
            false => rest.find(|letter: char| !letter.is_alphanumeric()).unwrap_or(rest.len()),
        };
        let (part, after) = rest.split_at(token_len.max(letter.len_utf8()));
        if looks_like_id(part) {
            out.push('*');
        } else {
            // Escapes glob metacharacters. They are not alphanumeric, so each is a one-character `part`.
            out.extend(["*", "?", "[", "]", "\\"].contains(&part).then_some('\\'));
            out.push_str(part);
        }
        rest = after;
    }
    out
}

/// The number of hex digits in each group of a UUID.
const UUID_GROUP_LENGTHS: [usize; 5] = [8, 4, 4, 4, 12];

fn starts_with_uuid(text: &str) -> bool {
    let mut parts = text.splitn(UUID_GROUP_LENGTHS.len(), '-');
    UUID_GROUP_LENGTHS.iter().enumerate().all(|(at, length)| {
        let part = parts.next().unwrap_or_default().as_bytes();
        let fits = if at + 1 < UUID_GROUP_LENGTHS.len() { part.len() == *length } else { part.len() >= *length };
        fits && part[..*length].iter().all(u8::is_ascii_hexdigit)
    })
}

/// Whether `part` contains a digit or is a long hex string.
fn looks_like_id(part: &str) -> bool {
    part.bytes().any(|byte| byte.is_ascii_digit())
        || (part.len() >= 8 && part.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn analyze(transcript: &str) -> TrafficAnalysis {
        let mut analysis = TrafficAnalysis::default();
        for (at, line) in transcript.lines().map(str::trim).filter(|line| !line.is_empty()).enumerate() {
            let (from, args) = line.split_once(": ").expect("a line of the form `source: command`");
            let args: String = args.split(' ').map(|arg| format!(" \"{arg}\"")).collect();
            let text = format!("+{}.0 [0 {from}]{args}\r\n", at + 1);
            analysis.record_monitor_frame(text.as_bytes());
            assert_eq!(analysis.command_count, at as u64 + 1, "{text} is a valid line");
        }
        analysis
    }

    fn patterns(transcript: &str) -> Vec<String> {
        analyze(transcript).lock_groups().into_iter().map(|group| group.pattern).collect()
    }

    #[test]
    fn lock_library_traffic_is_detected() {
        for transcript in [
            // redis-py and ioredis' redlock: compare-and-delete in a script.
            "a: SET orders:17 x1 NX PX 5000\n a: EVALSHA f 1 orders:17 x1\n lua: GET orders:17\n lua: DEL orders:17",
            // Redis 8.4 and Valkey 9.
            "a: SET orders:17 x1 NX PX 5000\n a: DELEX orders:17 IFEQ x1",
            "a: SET orders:17 x1 NX PX 5000\n a: DELIFEQ orders:17 x1",
            // Hand-written locking.
            "a: SETNX orders:17 host1\n b: SETNX orders:17 host2\n a: DEL orders:17",
            "a: SET orders:17 x1 NX EX 5\n a: WATCH orders:17\n a: GET orders:17\n a: DEL orders:17",
            // Polled with GET, then released by a script.
            "a: SET orders:17 x1 NX PX 5000\n a: GET orders:17\n b: GET orders:17\n a: EVALSHA f 1 orders:17 x1\n lua: GET orders:17\n \
             lua: DEL orders:17",
            // npm's redlock: EXISTS instead of NX, and renewal by rewriting the same value.
            "a: EVALSHA f 1 orders:17 x1\n lua: EXISTS orders:17\n lua: SET orders:17 x1 PX 5000\n a: EVALSHA g 1 orders:17 x1\n \
             lua: GET orders:17\n lua: SET orders:17 x1 PX 5000\n a: EVALSHA h 1 orders:17 x1\n lua: GET orders:17\n lua: DEL orders:17",
            // A constant value, but contended and always released.
            "a: SET orders:17 true NX PX 5000\n b: SET orders:17 true NX PX 5000\n a: DEL orders:17\n a: SET orders:17 true NX PX 5000\n \
             a: DEL orders:17",
            // Spring's lock registry: GET instead of NX.
            "a: EVALSHA f 1 orders:17 x1\n lua: GET orders:17\n lua: SET orders:17 x1 PX 5000\n b: EVALSHA f 1 orders:17 x2\n \
             lua: GET orders:17\n a: EVALSHA g 1 orders:17 x1\n lua: GET orders:17\n lua: UNLINK orders:17",
            // A job that one of several hosts runs. Its key is never deleted and only expires.
            "a: SET orders:17 web-a NX EX 60\n b: SET orders:17 web-b NX EX 60",
        ] {
            assert_eq!(patterns(transcript), ["orders:*"], "{transcript}");
        }
        assert_eq!(
            patterns("a: SET cron:lock h1 NX EX 60\n b: SET cron:lock h2 NX EX 60"),
            ["cron:lock"],
            "it only expires"
        );
    }

    #[test]
    fn caches_and_markers_are_not_locks() {
        for transcript in [
            "a: SET page:1 html EX 60\n a: GET page:1\n a: DEL page:1",
            "a: SET page:1 html NX EX 60\n a: GET page:1\n b: GET page:1\n a: DEL page:1",
            "a: SET seen:8f3a 1 NX EX 86400\n a: SET seen:8f3b 1 NX EX 86400",
            "a: SETNX counter:1 0\n a: INCR counter:1\n a: DEL counter:1",
            "a: GET k\n a: DEL k",
            // One-time passwords, and "done" markers of which some are deleted.
            "a: SET otp:1 123456 NX EX 60\n a: GET otp:1\n a: DEL otp:1\n a: SET otp:2 654321 NX EX 60\n a: GET otp:2\n a: DEL otp:2",
            "a: SET done:1 a NX\n a: SET done:2 b NX\n a: SET done:3 c NX\n a: DEL done:3",
            // A rate limiter, a cache that a script fills, and a key named "block".
            "a: SET mail:1 1797950371 NX EX 60\n a: SET mail:1 1797950372 NX EX 60",
            "a: EVALSHA f 1 page:1 html\n lua: GET page:1\n lua: SET page:1 html EX 60\n b: EVALSHA f 1 page:1 html\n lua: GET page:1",
            "a: SET block:1 data NX\n a: GET block:1\n a: GET block:1",
        ] {
            assert_eq!(patterns(transcript), [""; 0], "{transcript}");
        }
    }

    #[test]
    fn failed_attempts_and_hold_times_are_counted() {
        let transcript = "a: SET job:1:lock x NX PX 60000\n b: SET job:1:lock y NX PX 60000\n b: SET job:1:lock y NX PX 60000\n \
                     a: EVALSHA f 1 job:1:lock x\n lua: GET job:1:lock\n lua: DEL job:1:lock\n b: SET job:1:lock y NX PX 60000";
        let [group] = &analyze(transcript).lock_groups()[..] else { panic!("expected one key group") };
        assert_eq!((group.acquire_count, group.failed_attempts, group.median_hold_us), (2, 2, Some(5_000_000)));
        assert!(!group.is_queued_by_lockgate);
    }

    #[test]
    fn a_script_that_finds_the_lock_held_is_a_failed_attempt() {
        let transcript = "a: EVALSHA f 1 k:1 x\n lua: exists k:1\n lua: set k:1 x PX 60000\n b: EVALSHA f 1 k:1 y\n lua: exists k:1\n \
                     a: EVALSHA h 1 k:1 x\n lua: get k:1\n lua: del k:1";
        let [group] = &analyze(transcript).lock_groups()[..] else { panic!("expected one key group") };
        assert_eq!((group.acquire_count, group.failed_attempts, group.median_hold_us), (1, 1, Some(5_000_000)));
    }

    #[test]
    fn keys_queued_by_lockgate_are_recognized() {
        let transcript =
            "a: EVALSHA f 3 job:1:lock lockgate:fence lockgate:q:job:1:lock w\n lua: SET job:1:lock w PX 5000";
        let [group] = &analyze(transcript).lock_groups()[..] else { panic!("expected one key group") };
        assert!(group.is_queued_by_lockgate && group.pattern == "job:*:lock", "{group:?}");
    }

    #[test]
    fn names_that_differ_only_in_ids_share_a_pattern() {
        for (name, expected) in [
            ("orders:17", "orders:*"),
            ("lock:6f1c0d6e-1111-4222-8333-94f5d0a1b2c3:x", "lock:*:x"),
            ("lock:abcdefab-cafe-beef-babe-deadbeefcafe", "lock:*"),
            ("order-7-exclusive", "order-*-exclusive"),
            ("über-7-ü", "über-*-ü"),
            ("user_42.cart", "user_*.cart"),
            ("deploy", "deploy"),
            ("a[1]", "a\\[*\\]"),
        ] {
            assert_eq!(key_to_glob(name.as_bytes()), expected);
        }
    }
}
