//! Finds the lock keys in a client's command, on a quorum. No I/O.

use std::sync::Arc;

use crate::wire::{command_handling, split_args};
use lockgate_acl::Categories;
use lockgate_core::domain::{Db, LockKey};
use lockgate_engine::LockKeyRules;
use lockgate_resp::commands::lock_writes::{KeyAccess, LockKeyUse, is_script_command, is_wakeup_list_key};
use lockgate_resp::commands::{CommandEntry, CommandFlags, CommandTable, ConnectionEffect, DedicatedReason, Handling};
use lockgate_resp::protocol::args::args;
use lockgate_upstream::links::upstream_info::UpstreamInfo;

/// In a command that is too big to buffer, a longer argument is never treated as a lock key.
const STREAMED_KEY_MAX_BYTES: usize = 64 << 10;

/// The lock keys of a command, and how it uses them.
pub struct CommandLockKeys {
    /// The key names, sorted and distinct.
    pub names: Vec<Arc<[u8]>>,
    pub usage: LockKeyUse,
    /// The names appear only as script arguments (`ARGV`) or unknown options, so the command may not use them as keys.
    pub are_only_script_args: bool,
}

impl CommandLockKeys {
    pub fn keys_in_db(&self, db: Db) -> Vec<LockKey> {
        self.names.iter().map(|name| LockKey::from_shared_name(db, name.clone())).collect()
    }
}

/// Finds the lock keys in `command`. Returns `None` if no key matches a lock rule, or if the server will reject the command anyway.
pub fn find_lock_keys(upstream: &UpstreamInfo, rules: &LockKeyRules, command: &[u8]) -> Option<CommandLockKeys> {
    if !args(command).skip(1).any(|arg| rules.matches(arg)) {
        return None;
    }
    let argv = split_args(command);
    let entry = upstream.table.find(argv[0]).filter(|entry| entry.accepts_arg_count(argv.len()))?;
    let (handling, _) = command_handling(entry, &argv);
    if matches!(handling, Handling::Local(_)) {
        return None;
    }
    let described = upstream.acl_catalog.find_command(&argv);
    let categories = described.map_or(Categories::KEYSPACE, |command| command.categories);
    let found = described.map(|command| command.keys(&argv));
    let positions: Vec<usize> = match &found {
        Some(found) => found.as_slice().iter().map(|key| key.arg_index).collect(),
        None => usize::try_from(entry.first_key).into_iter().filter(|at| *at > 0).collect(),
    };
    let keys = positions.iter().filter_map(|at| argv.get(*at).copied());
    let (mut locks, others): (Vec<&[u8]>, Vec<&[u8]>) = keys.partition(|key| rules.matches(key));
    let is_script = is_script_command(argv[0]);
    let has_signal = is_script && others.iter().any(|key| is_wakeup_list_key(key));
    let has_data = others.iter().any(|key| !(is_script && is_wakeup_list_key(key)));
    let are_only_script_args = locks.is_empty();
    if is_script && (has_data || are_only_script_args) {
        locks.extend(argv.iter().skip(3 + positions.len()).filter(|arg| rules.matches(arg)));
    }
    // Where the table may miss keys, any argument can be a lock, and any other can be data.
    let has_unknown_keys = found.is_some_and(|found| found.is_incomplete());
    if has_unknown_keys {
        locks.extend(argv.iter().skip(1).filter(|arg| rules.matches(arg)));
    }
    let strings = upstream.acl_catalog.categories().find(b"string").unwrap_or_default().union(Categories::KEYSPACE);
    let is_condition = matches!(entry.effect, ConnectionEffect::Watch | ConnectionEffect::Exec);
    let access = match () {
        () if is_script && entry.name.ends_with("_ro") => KeyAccess::Read,
        () if is_script => KeyAccess::Script,
        () if is_condition => KeyAccess::Read,
        () if handling == Handling::Dedicated(DedicatedReason::Blocking) && !categories.intersects(strings) => {
            KeyAccess::Blocking
        }
        () if !categories.intersects(strings) => KeyAccess::Collection { is_write: entry.is_write() },
        () if entry.is_write() => KeyAccess::classify_write(&argv),
        () => KeyAccess::Read,
    };
    locks.sort_unstable();
    locks.dedup();
    let needs_data_master =
        has_data || has_unknown_keys || are_only_script_args || is_condition || &*entry.name == "migrate";
    let usage = LockKeyUse { needs_data_master, has_wakeup_list_key: has_signal, ..LockKeyUse::lock_keys_only(access) };
    let names: Vec<_> = locks.into_iter().map(Arc::from).collect();
    (!names.is_empty()).then_some(CommandLockKeys { names, usage, are_only_script_args })
}

/// The arguments of a command that can be keys.
#[derive(Clone, Copy)]
struct KeyPositions {
    first: usize,
    last: usize,
    step: usize,
}

impl KeyPositions {
    fn of(entry: &CommandEntry) -> Option<KeyPositions> {
        if is_script_command(entry.name.as_bytes()) {
            return Some(KeyPositions { first: 3, last: usize::MAX, step: 1 });
        }
        if entry.flags.contains(CommandFlags::MOVABLE_KEYS) {
            return Some(KeyPositions { first: 1, last: usize::MAX, step: 1 });
        }
        let first = usize::try_from(entry.first_key).ok().filter(|first| *first > 0)?;
        let last = usize::try_from(entry.last_key).unwrap_or(usize::MAX);
        let step = usize::try_from(entry.key_step).ok()?;
        Some(KeyPositions { first, last, step: step.max(1) })
    }

    fn contains(self, at: usize) -> bool {
        (self.first..=self.last).contains(&at) && (at - self.first).is_multiple_of(self.step)
    }
}

/// Whether a command that begins with `bytes` can turn out to name a lock key.
pub fn may_contain_lock_keys(table: &CommandTable, rules: &LockKeyRules, name: &[u8], bytes: &[u8]) -> bool {
    let Some(positions) = table.find(name).and_then(KeyPositions::of) else {
        return name.eq_ignore_ascii_case(b"script") || name.eq_ignore_ascii_case(b"function");
    };
    positions.first != positions.last || args(bytes).nth(positions.first).is_none_or(|key| rules.matches(key))
}

/// Looks for lock keys in a command that is too long to be buffered.
pub struct StreamedKeyScanner {
    key_positions: KeyPositions,
    /// The number of RESP length headers read so far: one for the array, then one per argument.
    length_lines_seen: usize,
    /// Bytes left of the current argument, including its CR LF; 0 while a length header is being read.
    remaining_bytes: usize,
    /// The bytes read so far of the current length header, or of the current argument if it can be a key.
    buffer: Vec<u8>,
    is_current_arg_key: bool,
}

impl StreamedKeyScanner {
    /// Creates a scanner for the command `name`. Returns `None` if that command has no keys.
    pub fn new(table: &CommandTable, name: &[u8]) -> Option<StreamedKeyScanner> {
        let key_positions = table.find(name).and_then(KeyPositions::of)?;
        Some(StreamedKeyScanner {
            key_positions,
            length_lines_seen: 0,
            remaining_bytes: 0,
            buffer: Vec::new(),
            is_current_arg_key: false,
        })
    }

    /// Reads the next bytes of the command, which must be valid RESP. Returns whether a lock key ends within them.
    pub fn scan(&mut self, mut bytes: &[u8], rules: &LockKeyRules) -> bool {
        while !bytes.is_empty() {
            if self.remaining_bytes == 0 {
                bytes = self.scan_length_line(bytes);
                continue;
            }
            let (part, rest) = bytes.split_at(self.remaining_bytes.min(bytes.len()));
            (bytes, self.remaining_bytes) = (rest, self.remaining_bytes - part.len());
            if !self.is_current_arg_key {
                continue;
            }
            self.buffer.extend_from_slice(part);
            if self.remaining_bytes == 0 {
                if rules.matches(&self.buffer[..self.buffer.len() - 2]) {
                    return true;
                }
                self.buffer.clear();
            }
        }
        false
    }

    fn scan_length_line<'a>(&mut self, bytes: &'a [u8]) -> &'a [u8] {
        self.buffer.push(bytes[0]);
        if let [_, digits @ .., b'\r', _] = &self.buffer[..] {
            let length = std::str::from_utf8(digits).ok().and_then(|digits| digits.parse().ok()).unwrap_or(0_usize);
            if self.length_lines_seen > 0 {
                self.remaining_bytes = length.saturating_add(2);
                self.is_current_arg_key =
                    length <= STREAMED_KEY_MAX_BYTES && self.key_positions.contains(self.length_lines_seen - 1);
            }
            self.length_lines_seen += 1;
            self.buffer.clear();
        }
        &bytes[1..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use lockgate_config::RuleConfig;
    use lockgate_resp::protocol::args::encode_command;

    fn encoded(line: &str) -> Vec<u8> {
        let mut command = Vec::new();
        encode_command(&line.split(' ').collect::<Vec<_>>(), &mut command);
        command
    }

    #[test]
    fn lock_keys_are_found_wherever_a_command_has_keys() {
        let upstream = UpstreamInfo::builtin_defaults();
        let rules = LockKeyRules::from_config(&[RuleConfig::for_pattern("lock:*")]);
        for (line, expected) in [
            ("SET data lock:a", None),
            ("PUBLISH lock:a x", None),
            ("LOCK.RELEASE lock:a ann", None),
            ("GET lock:a", Some((KeyAccess::Read, false))),
            ("WATCH lock:a", Some((KeyAccess::Read, true))),
            ("DELEX lock:a IFEQ x", Some((KeyAccess::Update, false))),
            ("MSET data 1 lock:a 2", Some((KeyAccess::Overwrite, true))),
            ("EVAL text 2 lock:a lock-signal:a", Some((KeyAccess::Script, false))),
            ("EVAL text 2 data lock:a", Some((KeyAccess::Script, true))),
            ("EVAL text 0 lock:a", Some((KeyAccess::Script, true))),
            ("EVAL_RO text 1 lock:a", Some((KeyAccess::Read, false))),
            ("ZUNIONSTORE out 1 lock:a", Some((KeyAccess::Collection { is_write: true }, true))),
            ("BLPOP lock:a 0", Some((KeyAccess::Blocking, false))),
        ] {
            let locks = find_lock_keys(&upstream, &rules, &encoded(line));
            assert_eq!(locks.map(|locks| (locks.usage.access, locks.usage.needs_data_master)), expected, "{line}");
        }
    }

    #[test]
    fn a_streamed_lock_key_is_found_however_the_bytes_are_split() {
        let table = CommandTable::builtin();
        let rules = LockKeyRules::from_config(&[RuleConfig::for_pattern("lock:*")]);
        for (line, expected) in [("MSET a 1 lock:a 2", true), ("MSET a lock:a b 2", false)] {
            for size in 1..20 {
                let mut keys = StreamedKeyScanner::new(&table, b"mset").unwrap();
                assert_eq!(encoded(line).chunks(size).any(|part| keys.scan(part, &rules)), expected, "{line}");
            }
        }
    }
}
