//! The `ACL LOG`: denials, newest first. Identical denials within a minute are merged into one entry.

use std::collections::VecDeque;

/// The `reason` field of a log entry: the kind of access that was denied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AclLogReason {
    Command,
    Key,
    Channel,
    /// A failed authentication.
    Auth,
    Database,
}

impl AclLogReason {
    pub const fn name(self) -> &'static str {
        match self {
            AclLogReason::Command => "command",
            AclLogReason::Key => "key",
            AclLogReason::Channel => "channel",
            AclLogReason::Auth => "auth",
            AclLogReason::Database => "database",
        }
    }
}

/// The context in which a denied command was issued.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AclLogContext {
    /// Outside a transaction.
    TopLevel,
    /// In a transaction, when queued or at `EXEC`.
    Multi,
}

impl AclLogContext {
    pub const fn name(self) -> &'static str {
        match self {
            AclLogContext::TopLevel => "toplevel",
            AclLogContext::Multi => "multi",
        }
    }
}

/// A denial, with the number of times that it occurred.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AclLogEntry {
    pub count: u64,
    pub reason: AclLogReason,
    pub context: AclLogContext,
    /// The denied command, key, channel or database.
    pub object: Box<[u8]>,
    pub user: Box<[u8]>,
    /// The `CLIENT INFO` line of the most recently denied client.
    pub client_info: Box<[u8]>,
    /// An ID that increases with every new entry.
    pub id: u64,
    /// When this denial first occurred, in Unix milliseconds.
    pub created_ms: u64,
    /// When this denial last occurred, in Unix milliseconds.
    pub updated_ms: u64,
}

impl AclLogEntry {
    /// Seconds since the latest occurrence.
    pub fn age_s(&self, now_ms: u64) -> f64 {
        now_ms.saturating_sub(self.updated_ms) as f64 / 1000.0
    }
}

const LOG_MERGE_WINDOW_MS: u64 = 60_000;
/// A new denial is compared with this many of the newest `ACL LOG` entries to find a duplicate.
const LOG_MERGE_SEARCH_DEPTH: usize = 10;

/// A bounded log of ACL denials.
#[derive(Clone, Debug)]
pub struct AclLog {
    entries: VecDeque<AclLogEntry>,
    entries_max: usize,
    next_id: u64,
}

impl AclLog {
    /// Redis' default for `acllog-max-len`.
    pub const ENTRIES_MAX: usize = 128;

    /// Creates a log of at most `entries_max` entries; 0 disables logging.
    pub fn new(entries_max: usize) -> Self {
        AclLog { entries: VecDeque::new(), entries_max, next_id: 0 }
    }

    /// Records a denial, merging it with a recent identical one if there is one.
    pub fn add(
        &mut self,
        now_ms: u64,
        reason: AclLogReason,
        context: AclLogContext,
        object: &[u8],
        user: &[u8],
        client_info: &[u8],
    ) {
        if self.entries_max == 0 {
            return;
        }
        let duplicate = self.entries.iter().take(LOG_MERGE_SEARCH_DEPTH).position(|entry| {
            (entry.reason, entry.context, &*entry.object, &*entry.user) == (reason, context, object, user)
                && entry.updated_ms.abs_diff(now_ms) <= LOG_MERGE_WINDOW_MS
        });
        let (count, id, created_ms) = match duplicate.and_then(|index| self.entries.remove(index)) {
            Some(old) => (old.count + 1, old.id, old.created_ms),
            None => {
                self.next_id += 1;
                (1, self.next_id - 1, now_ms)
            }
        };
        let object = object.into();
        let user = user.into();
        let client_info = client_info.into();
        let updated_ms = now_ms;
        let entry = AclLogEntry { count, reason, context, object, user, client_info, id, created_ms, updated_ms };
        self.entries.push_front(entry);
        self.entries.truncate(self.entries_max);
    }

    /// Iterates over the entries, newest first.
    pub fn entries(&self) -> impl ExactSizeIterator<Item = &AclLogEntry> {
        self.entries.iter()
    }

    /// Removes all entries. Entry IDs keep increasing.
    pub(crate) fn reset(&mut self) {
        self.entries.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(log: &mut AclLog, now_ms: u64, key: &str) {
        log.add(now_ms, AclLogReason::Key, AclLogContext::TopLevel, key.as_bytes(), b"app", b"id=1");
    }

    fn summary(log: &AclLog) -> Vec<(String, u64, u64)> {
        let text = |entry: &AclLogEntry| String::from_utf8_lossy(&entry.object).into_owned();
        log.entries().map(|entry| (text(entry), entry.count, entry.id)).collect()
    }

    #[test]
    fn equal_refusals_within_a_minute_are_one_entry() {
        let mut log = AclLog::new(10);
        key(&mut log, 0, "a");
        key(&mut log, 10, "b");
        key(&mut log, 60_000, "a");
        assert_eq!(summary(&log), [("a".into(), 2, 0), ("b".into(), 1, 1)]);
        key(&mut log, 120_001, "a");
        assert_eq!(summary(&log), [("a".into(), 1, 2), ("a".into(), 2, 0), ("b".into(), 1, 1)]);
        let newest = log.entries().next().expect("an entry");
        assert!((newest.age_s(121_501) - 1.5).abs() < 1e-9);
    }

    #[test]
    fn reason_context_and_user_keep_refusals_apart() {
        let mut log = AclLog::new(10);
        key(&mut log, 0, "get");
        log.add(0, AclLogReason::Command, AclLogContext::TopLevel, b"get", b"app", b"");
        log.add(0, AclLogReason::Key, AclLogContext::Multi, b"get", b"app", b"");
        log.add(0, AclLogReason::Key, AclLogContext::TopLevel, b"get", b"other", b"");
        assert_eq!(log.entries().len(), 4);
    }

    #[test]
    fn merge_search_and_log_size_are_bounded() {
        let mut log = AclLog::new(12);
        for number in 0..11 {
            key(&mut log, 0, &number.to_string());
        }
        key(&mut log, 0, "0");
        assert_eq!(log.entries().next().map(|entry| entry.count), Some(1), "the eleventh is too far down");
        key(&mut log, 0, "x");
        assert_eq!(log.entries().len(), 12);
        log.reset();
        assert_eq!(log.entries().len(), 0);
        key(&mut log, 0, "y");
        assert_eq!(log.entries().next().map(|entry| entry.id), Some(13));
        let mut none = AclLog::new(0);
        key(&mut none, 0, "a");
        assert_eq!(none.entries().len(), 0);
    }
}
