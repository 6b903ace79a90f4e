//! Detects lock keys in observed traffic: keys that are set with NX, deleted again, and not used as data.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::line::SentLine;

/// Maximum keys tracked. Further keys are ignored.
const KEYS_MAX: usize = 200_000;
/// A longer value is taken to be data rather than an owner name. In bytes.
const VALUE_MAX: usize = 256;
/// Words besides "lock" that mark a key name as a lock.
const TELLING: [&str; 5] = ["mutex", "semaphore", "leader", "lease", "exclusive"];

/// The observed operations on one key.
#[derive(Debug, Default)]
struct KeyStory {
    /// `SET NX` attempts, successful or not.
    tries: u64,
    taken: u64,
    /// Failed attempts whose value differs from the holder's.
    rivals: u64,
    /// Deletes while the key was held.
    freed: u64,
    /// Deletes that first compared the value.
    compared: u64,
    /// Commands that used the key as data.
    used: u64,
    reads: u64,
    values: HashSet<Vec<u8>>,
    has_long_values: bool,
    /// The estimated start and end of the current hold.
    held: Option<HeldSpan>,
    /// The value written by the current holder.
    holder: Vec<u8>,
    held_us: Vec<u64>,
    /// The last operation was a read by a script or under `WATCH`, so a delete that follows is a compare-and-delete.
    was_read: bool,
    is_watched: bool,
}

#[derive(Debug, Clone, Copy)]
struct HeldSpan {
    since_us: u64,
    until_us: u64,
}

/// Accumulates per-key statistics from `MONITOR` lines.
#[derive(Debug, Default)]
pub(super) struct Study {
    keys: HashMap<Vec<u8>, KeyStory>,
    /// Keys that were passed to Lockgate's own scripts.
    queued: HashSet<Vec<u8>>,
    /// The current script is one of Lockgate's.
    is_ours: bool,
    /// Keys that the current script has tested with `EXISTS` and not yet written.
    looked_for: Vec<Vec<u8>>,
    /// Keys that the current script has read with `GET` and not yet written.
    looked_into: Vec<Vec<u8>>,
    pub lines: u64,
    first_us: Option<u64>,
    last_us: u64,
}

/// Keys whose names differ only in IDs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Family {
    /// A glob that matches all keys of the group.
    pub pattern: String,
    /// One key of the group.
    pub example: Vec<u8>,
    pub keys: usize,
    pub taken: u64,
    /// Attempts that found the lock held, which is the cost of polling.
    pub refused: u64,
    pub median_hold_us: Option<u64>,
    /// Lockgate already queues requests for these keys.
    pub is_queued: bool,
}

impl Study {
    /// Updates the statistics with one `MONITOR` line.
    pub(super) fn saw(&mut self, line: &SentLine) {
        self.lines += 1;
        self.first_us.get_or_insert(line.at_us);
        self.last_us = self.last_us.max(line.at_us);
        if !line.by_script {
            self.script_is_over(line);
            let names_ours = |word: &Vec<u8>| word.starts_with(b"lockgate:fence") || word.starts_with(b"lockgate:q:");
            self.is_ours = line.words.iter().any(names_ours);
            if self.is_ours && line.words[0].starts_with(b"EVAL") {
                self.queued.extend(line.words.get(3).cloned());
            }
        }
        if self.is_ours {
            return;
        }
        let words: Vec<&[u8]> = line.words.iter().map(Vec::as_slice).collect();
        match words.as_slice() {
            [b"SET", key, value, options @ ..] => self.set(line, key, value, options),
            [b"SETNX", key, value] => self.tries(line, key, value, u64::MAX),
            [b"DEL" | b"UNLINK", keys @ ..] => keys.iter().for_each(|key| self.freed(line, key, false)),
            [b"DELEX", key, _, ..] | [b"DELIFEQ", key, _] => self.freed(line, key, true),
            [b"GETDEL", key] => self.freed(line, key, false),
            [b"GET", key] => self.read(line, key),
            [b"WATCH", keys @ ..] => keys.iter().for_each(|key| self.watched(key)),
            [b"EXISTS", key] if line.by_script => self.looked_for.push(key.to_vec()),
            [b"PEXPIRE" | b"EXPIRE" | b"PEXPIREAT" | b"EXPIREAT" | b"PTTL" | b"TTL" | b"EXISTS", ..] => {}
            [b"EVAL" | b"EVALSHA" | b"PUBLISH" | b"SUBSCRIBE" | b"PING" | b"CLIENT" | b"HELLO" | b"INFO", ..] => {}
            [b"MGET", keys @ ..] => keys.iter().for_each(|key| self.used(key)),
            [b"MSET", pairs @ ..] => pairs.iter().step_by(2).for_each(|key| self.used(key)),
            [_, key, ..] => self.used(key),
            _ => {}
        }
    }

    fn key(&mut self, name: &[u8]) -> Option<&mut KeyStory> {
        if self.keys.len() >= KEYS_MAX && !self.keys.contains_key(name) {
            return None;
        }
        Some(self.keys.entry(name.to_vec()).or_default())
    }

    fn set(&mut self, line: &SentLine, name: &[u8], value: &[u8], options: &[&[u8]]) {
        let has = |word: &[u8]| options.iter().any(|option| option.eq_ignore_ascii_case(word));
        let after = |word: &[u8]| {
            let at = options.iter().position(|option| option.eq_ignore_ascii_case(word))?;
            std::str::from_utf8(options.get(at + 1)?).ok()?.parse::<u64>().ok()
        };
        if has(b"NX") {
            let lease_us = after(b"PX").map(|ms| ms.saturating_mul(1000));
            let lease_us = lease_us.or_else(|| after(b"EX").map(|s| s.saturating_mul(1_000_000)));
            self.tries(line, name, value, lease_us.unwrap_or(u64::MAX));
        } else if has(b"XX") || has(b"IFEQ") || self.is_renewed(line, name, value, after(b"PX")) {
            // A renewal: only the lease changes.
        } else if self.has_found_free(name) {
            let lease_us = after(b"PX").map_or(u64::MAX, |ms| ms.saturating_mul(1000));
            self.tries(line, name, value, lease_us);
        } else {
            self.used(name);
        }
    }

    /// Returns whether the current script checked the key before setting it, and if so marks the key as free. npm's redlock and Spring's
    /// lock registry do that instead of using NX.
    fn has_found_free(&mut self, name: &[u8]) -> bool {
        let looks = [&mut self.looked_for, &mut self.looked_into];
        let has_looked = looks.into_iter().any(|looks| {
            let at = looks.iter().position(|key| key == name);
            at.map(|at| looks.swap_remove(at)).is_some()
        });
        if has_looked && let Some(key) = self.keys.get_mut(name) {
            key.held = None;
        }
        has_looked
    }

    /// If a script rewrites the holder's own value, extends the hold and returns `true`.
    fn is_renewed(&mut self, line: &SentLine, name: &[u8], value: &[u8], lease_ms: Option<u64>) -> bool {
        let Some(key) = self.keys.get_mut(name) else { return false };
        let Some(held) = key.held.as_mut().filter(|_| line.by_script && key.holder == value) else { return false };
        held.until_us = lease_ms.map_or(u64::MAX, |ms| line.at_us.saturating_add(ms.saturating_mul(1000)));
        true
    }

    /// Ends the current script. Each held key that it tested with `EXISTS` and did not set counts as a failed attempt.
    fn script_is_over(&mut self, line: &SentLine) {
        self.looked_into.clear();
        for name in std::mem::take(&mut self.looked_for) {
            if let Some(key) =
                self.keys.get_mut(&name).filter(|key| key.held.is_some_and(|held| held.until_us > line.at_us))
            {
                key.tries += 1;
            }
        }
    }

    /// Records a `SET NX`. `MONITOR` shows no replies, so the attempt counts as granted if the key has no known holder.
    fn tries(&mut self, line: &SentLine, name: &[u8], value: &[u8], lease_us: u64) {
        let Some(key) = self.key(name) else { return };
        key.tries += 1;
        key.was_read = false;
        key.has_long_values |= value.len() > VALUE_MAX;
        if key.held.is_some_and(|held| held.until_us > line.at_us) {
            // A numeric value is probably a rate limiter's timestamp rather than an owner name.
            key.rivals += u64::from(key.holder != value && value.iter().any(u8::is_ascii_alphabetic));
            return;
        }
        key.taken += 1;
        if key.values.len() < 1000 {
            key.values.insert(value.to_vec());
        }
        key.held = Some(HeldSpan { since_us: line.at_us, until_us: line.at_us.saturating_add(lease_us) });
        key.holder = value.to_vec();
    }

    /// Records a delete. It is a compare-and-delete if a script or a transaction has just read the key.
    fn freed(&mut self, line: &SentLine, name: &[u8], is_compared: bool) {
        let Some(key) = self.keys.get_mut(name) else { return };
        let was_read = std::mem::take(&mut key.was_read);
        let Some(held) = key.held.take() else { return };
        key.freed += 1;
        key.compared += u64::from(is_compared || was_read);
        if held.until_us > line.at_us {
            key.held_us.push(line.at_us.saturating_sub(held.since_us));
        }
    }

    fn read(&mut self, line: &SentLine, name: &[u8]) {
        if let Some(key) = self.key(name) {
            // A read in a script or under `WATCH` is a comparison, and does not count as reading data.
            key.was_read = line.by_script || std::mem::take(&mut key.is_watched);
            key.reads += u64::from(!key.was_read);
        }
        if line.by_script {
            self.looked_into.push(name.to_vec());
        }
    }

    fn watched(&mut self, name: &[u8]) {
        if let Some(key) = self.key(name) {
            key.is_watched = true;
        }
    }

    fn used(&mut self, name: &[u8]) {
        if let Some(key) = self.key(name) {
            key.used += 1;
        }
    }

    /// Time between the first and the last line, in µs.
    pub(super) fn length_us(&self) -> u64 {
        self.first_us.map_or(0, |first| self.last_us - first)
    }

    /// The key groups that are locks, ordered by failed attempts, highest first.
    pub(super) fn locks(&self) -> Vec<Family> {
        let mut families: BTreeMap<String, Vec<(&Vec<u8>, &KeyStory)>> = BTreeMap::new();
        for (name, key) in &self.keys {
            families.entry(pattern(name)).or_default().push((name, key));
        }
        let mut found: Vec<Family> = families
            .into_iter()
            .filter(|(pattern, keys)| is_lock(pattern, keys.iter().map(|(_, key)| *key)))
            .map(|(pattern, keys)| self.family(pattern, &keys))
            .collect();
        let queued: HashSet<String> = self.queued.iter().map(|name| self::pattern(name)).collect();
        for pattern in queued
            .into_iter()
            .filter(|pattern| !found.iter().any(|family| family.pattern == *pattern))
            .collect::<Vec<_>>()
        {
            let names: Vec<&Vec<u8>> = self.queued.iter().filter(|name| self::pattern(name) == pattern).collect();
            found.push(Family {
                example: names.iter().min().map(|name| (*name).clone()).unwrap_or_default(),
                keys: names.len(),
                pattern,
                taken: 0,
                refused: 0,
                median_hold_us: None,
                is_queued: true,
            });
        }
        found.sort_by(|one, other| {
            (other.refused, other.taken, &one.pattern).cmp(&(one.refused, one.taken, &other.pattern))
        });
        found
    }

    fn family(&self, pattern: String, keys: &[(&Vec<u8>, &KeyStory)]) -> Family {
        let mut held_us: Vec<u64> = keys.iter().flat_map(|(_, key)| key.held_us.iter().copied()).collect();
        held_us.sort_unstable();
        Family {
            pattern,
            example: keys.iter().map(|(name, _)| *name).min().cloned().unwrap_or_default(),
            keys: keys.len(),
            taken: keys.iter().map(|(_, key)| key.taken).sum(),
            refused: keys.iter().map(|(_, key)| key.tries - key.taken).sum(),
            median_hold_us: held_us.get(held_us.len() / 2).copied(),
            is_queued: keys.iter().any(|(name, _)| self.queued.contains(*name)),
        }
    }
}

/// Keys are locks if they are set with NX to an owner name, are released again, and are not used as data.
fn is_lock<'a>(pattern: &str, keys: impl Iterator<Item = &'a KeyStory>) -> bool {
    let (mut tries, mut taken, mut freed, mut compared, mut used, mut reads, mut values) = (0, 0, 0, 0, 0, 0, 0);
    let mut rivals = 0;
    let mut has_long_values = false;
    for key in keys {
        tries += key.tries;
        rivals += key.rivals;
        taken += key.taken;
        freed += key.freed;
        compared += key.compared;
        used += key.used;
        reads += key.reads;
        values += key.values.len() as u64;
        has_long_values |= key.has_long_values;
    }
    if tries == 0 || used > 0 || has_long_values {
        return false;
    }
    if compared > 0 {
        return true;
    }
    // A key that is read more often than it is set is probably a cache entry.
    let is_read = reads > taken;
    if is_telling(pattern) {
        return !is_read || freed > 0 || tries > taken;
    }
    // A scheduled job's lock: the other hosts fail to set it, and it is never read or deleted.
    if freed == 0 && reads == 0 && rivals >= taken {
        return true;
    }
    // Locks have varying values, whereas "done" markers share one. Locks are nearly always deleted, markers only sometimes. An uncontended
    // key that is read before its deletion may be a one-time token. A contended lock may have a constant value, as with `cache.add(name,
    // true)`.
    let has_holders = values > 1 || values * 2 > taken || (tries > taken && reads == 0 && freed * 4 >= taken * 3);
    !is_read && freed > 0 && freed * 2 >= taken && has_holders && (tries > taken || reads == 0)
}

/// Whether the key name suggests a lock. "block", "clock" and "flock" do not count.
fn is_telling(pattern: &str) -> bool {
    let name = pattern.to_ascii_lowercase();
    let is_word = |(at, _): (usize, &str)| !name[..at].ends_with(['b', 'c', 'f']);
    name.match_indices("lock").any(is_word) || TELLING.iter().any(|word| name.contains(word))
}

/// Turns a key name into a glob by replacing numbers and IDs with `*`.
fn pattern(name: &[u8]) -> String {
    let text = String::from_utf8_lossy(name);
    let mut rest = &*text;
    let mut out = String::new();
    while let Some(letter) = rest.chars().next() {
        let word = match is_uuid(rest) {
            true => UUID.iter().sum::<usize>() + UUID.len() - 1,
            false => rest.find(|letter: char| !letter.is_alphanumeric()).unwrap_or(rest.len()),
        };
        let (part, behind) = rest.split_at(word.max(letter.len_utf8()));
        if is_id(part) {
            out.push('*');
        } else {
            // Escapes glob metacharacters.
            out.extend(
                part.chars().flat_map(|letter| "*?[]\\".contains(letter).then_some('\\').into_iter().chain([letter])),
            );
        }
        rest = behind;
    }
    out
}

/// The number of hex digits in each group of a UUID.
const UUID: [usize; 5] = [8, 4, 4, 4, 12];

/// Whether `text` starts with a UUID.
fn is_uuid(text: &str) -> bool {
    let mut parts = text.splitn(UUID.len(), '-');
    UUID.iter().enumerate().all(|(at, length)| {
        let part = parts.next().unwrap_or_default().as_bytes();
        let fits = if at + 1 < UUID.len() { part.len() == *length } else { part.len() >= *length };
        fits && part[..*length].iter().all(u8::is_ascii_hexdigit)
    })
}

/// Whether `part` contains a digit or is a long hex string.
fn is_id(part: &str) -> bool {
    part.bytes().any(|byte| byte.is_ascii_digit())
        || (part.len() >= 8 && part.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn study(story: &str) -> Study {
        let mut study = Study::default();
        for (at, line) in story.lines().map(str::trim).filter(|line| !line.is_empty()).enumerate() {
            let (from, words) = line.split_once(": ").expect("a line of the form `source: command`");
            let words: String = words.split(' ').map(|word| format!(" \"{word}\"")).collect();
            let text = format!("{}.0 [0 {from}]{words}", at + 1);
            study.saw(&SentLine::parse(text.as_bytes()).expect("a line"));
        }
        study
    }

    fn patterns(story: &str) -> Vec<String> {
        study(story).locks().into_iter().map(|family| family.pattern).collect()
    }

    #[test]
    fn what_libraries_do_is_a_lock() {
        for story in [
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
            assert_eq!(patterns(story), ["orders:*"], "{story}");
        }
        assert_eq!(
            patterns("a: SET cron:lock h1 NX EX 60\n b: SET cron:lock h2 NX EX 60"),
            ["cron:lock"],
            "it only expires"
        );
    }

    #[test]
    fn caches_and_marks_are_no_locks() {
        for story in [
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
            assert_eq!(patterns(story), [""; 0], "{story}");
        }
    }

    #[test]
    fn polling_is_counted_and_so_is_how_long_it_is_held() {
        let story = "a: SET job:1:lock x NX PX 60000\n b: SET job:1:lock y NX PX 60000\n b: SET job:1:lock y NX PX 60000\n \
                     a: EVALSHA f 1 job:1:lock x\n lua: GET job:1:lock\n lua: DEL job:1:lock\n b: SET job:1:lock y NX PX 60000";
        let [family] = &study(story).locks()[..] else { panic!("expected one key group") };
        assert_eq!((family.taken, family.refused, family.median_hold_us), (2, 2, Some(5_000_000)));
        assert!(!family.is_queued);
    }

    #[test]
    fn a_script_that_finds_the_lock_taken_has_tried_in_vain() {
        let story = "a: EVALSHA f 1 k:1 x\n lua: exists k:1\n lua: set k:1 x PX 60000\n b: EVALSHA f 1 k:1 y\n lua: exists k:1\n \
                     a: EVALSHA h 1 k:1 x\n lua: get k:1\n lua: del k:1";
        let [family] = &study(story).locks()[..] else { panic!("expected one key group") };
        assert_eq!((family.taken, family.refused, family.median_hold_us), (1, 1, Some(5_000_000)));
    }

    #[test]
    fn what_lockgate_queues_for_is_known_as_such() {
        let story = "a: EVALSHA f 3 job:1:lock lockgate:fence lockgate:q:job:1:lock w\n lua: SET job:1:lock w PX 5000";
        let [family] = &study(story).locks()[..] else { panic!("expected one key group") };
        assert!(family.is_queued && family.pattern == "job:*:lock", "{family:?}");
    }

    #[test]
    fn names_that_differ_in_ids_are_one_family() {
        for (name, wanted) in [
            ("orders:17", "orders:*"),
            ("lock:6f1c0d6e-1111-4222-8333-94f5d0a1b2c3:x", "lock:*:x"),
            ("lock:abcdefab-cafe-beef-babe-deadbeefcafe", "lock:*"),
            ("order-7-exclusive", "order-*-exclusive"),
            ("über-7-ü", "über-*-ü"),
            ("user_42.cart", "user_*.cart"),
            ("deploy", "deploy"),
            ("a[1]", "a\\[*\\]"),
        ] {
            assert_eq!(pattern(name.as_bytes()), wanted);
        }
    }
}
