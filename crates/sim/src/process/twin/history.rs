//! The twin of one key: every state that clients have given it, none of which is ever lost.

use std::collections::BTreeSet;
use std::fmt;

use crate::limits::Limit;
use crate::redis::data::{Entry, StoredValue};
use lockgate_core::recovery::{LIBRARY_VALUE_BYTES_MAX, can_identify_hold};
use lockgate_core::value::LockValue;

/// What a call is meant to do to its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Intent {
    /// It takes the key, which is protected from then on.
    Take,
    /// It carries this token or owner, and removes it.
    Release(Vec<u8>),
    Other,
}

/// A state of the key.
#[derive(Debug, Clone, Default)]
struct Version {
    at_us: u64,
    entry: Option<Entry>,
    /// The node that wrote it, for as long as that node may still acknowledge the write.
    node_index: Option<usize>,
    /// The intent of its call, once a client has the reply. Until then the outcome is unknown.
    acknowledged: Option<Intent>,
    /// A recovery has left this content in place of a lock that it need not restore.
    replaces_lost_lock: bool,
    /// A recovery may not wait for its node, which then restores it late.
    is_of_unknown_node: bool,
    is_flushed: bool,
}

/// Why the master may have the state that it has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Verdict {
    /// The master has the last acknowledged write, and has had it all along.
    Kept,
    /// The master lacked the last acknowledged write, and has it now.
    Restored,
    /// The state is that of a later call whose outcome is unknown.
    UnknownOutcome,
    /// The key is as on Redis alone.
    Limited(Limit),
}

/// One key, on the twin and on the master.
#[derive(Debug, Clone)]
pub struct KeyHistory {
    versions: Vec<Version>,
    master: Option<Entry>,
    /// What the latest master had when it took over.
    inherited: Option<Entry>,
    /// The same for the masters before it, since the last comparison. What a recovery has left there, the next one may restore. A write
    /// that reaches a master before its recovery changes what that finds, and is listed too.
    inherited_before: Vec<Option<Entry>>,
    is_compared: bool,
    /// By how much a restored expiry may differ.
    slack_ms: u64,
    /// By how much more it may be later, because the lease's reply or write was delayed.
    delay_ms: u64,
}

impl KeyHistory {
    pub fn new(slack_ms: u64) -> Self {
        let absent = Version { acknowledged: Some(Intent::Other), ..Version::default() };
        KeyHistory {
            versions: vec![absent],
            master: None,
            inherited: None,
            inherited_before: Vec::new(),
            is_compared: true,
            slack_ms,
            delay_ms: 0,
        }
    }

    /// The key on the master.
    pub fn current(&self, now_us: u64) -> Option<&Entry> {
        live(self.master.as_ref(), now_us)
    }

    /// Records a write that a node has made for a client. Without a node, it is a flush.
    pub fn write(&mut self, at_us: u64, entry: Option<Entry>, node_index: Option<usize>) {
        self.push(Version { at_us, entry, node_index, is_flushed: node_index.is_none(), ..Version::default() });
    }

    /// Records a client's write that no reply will acknowledge.
    pub fn write_given_up(&mut self, at_us: u64, entry: Option<Entry>) {
        self.push(Version { at_us, entry, ..Version::default() });
    }

    fn push(&mut self, version: Version) {
        self.inherited_before.extend((!self.is_compared).then(|| version.entry.clone()));
        self.master.clone_from(&version.entry);
        self.versions.push(version);
    }

    /// Records what the server that serves the key has. Returns whether that is another state, which counts as a take-over.
    pub fn observe(&mut self, entry: Option<Entry>, now_us: u64) -> bool {
        let differs = live(entry.as_ref(), now_us) != self.current(now_us);
        if differs {
            self.take_over(entry);
        }
        differs
    }

    /// Whether the key has been neither taken over nor restored since `end_recovery`.
    pub fn is_compared(&self) -> bool {
        self.is_compared
    }

    /// Lets a restored lease be longer by the stalls that have ended since the last acknowledged write, given as their end and length.
    pub fn allow_delays(&mut self, delays: &BTreeSet<(u64, u64)>) {
        let last = self.versions.iter().rfind(|version| version.acknowledged.is_some());
        let is_later = |(end_us, _): &&(u64, u64)| last.is_none_or(|last| last.at_us <= *end_us);
        self.delay_ms = delays.iter().filter(is_later).map(|(_, length_ms)| length_ms).sum();
    }

    /// Accepts the master's state, which `judge` has not. The twin's state stays possible too.
    pub fn excuse(&mut self, at_us: u64) {
        self.versions.push(Version {
            at_us,
            entry: self.master.clone(),
            replaces_lost_lock: true,
            ..Version::default()
        });
    }

    pub fn describe_difference(&self, name: &str, now_us: u64) -> String {
        format!("{name} differs from its twin at {}\n{self}", now_us % 1_000_000_000)
    }

    /// Records a write of a recovery, which the twin does not need.
    pub fn restore(&mut self, entry: Option<Entry>) {
        if self.is_compared {
            self.take_over(self.master.clone());
        }
        self.master = entry;
    }

    pub fn take_over(&mut self, entry: Option<Entry>) {
        // What a limit has left on a master that was never compared is still there if that master returns.
        let at_us = self.versions.last().map_or(0, |last| last.at_us);
        if !self.is_compared && self.master.is_some() && matches!(self.judge(at_us), Some(Verdict::Limited(_))) {
            self.continue_from_master(at_us);
        }
        self.master.clone_from(&entry);
        let before = std::mem::replace(&mut self.inherited, entry);
        self.inherited_before.extend((!self.is_compared).then_some(before));
        self.is_compared = false;
    }

    /// Records the reply to the only call on this key that the node has had since `sent_us`. If the key `is_read_later`, on another link,
    /// a release that the next holder follows at once looks like an update.
    pub fn acknowledge(&mut self, node_index: usize, sent_us: u64, intent: Intent, is_read_later: bool) {
        let since_call = self.versions.iter_mut().rev().take_while(|version| version.at_us >= sent_us);
        if let Some((later_count, version)) =
            since_call.enumerate().find(|(_, version)| version.node_index == Some(node_index))
        {
            let is_hidden = is_read_later && later_count > 0 && matches!(intent, Intent::Release(_));
            version.acknowledged.get_or_insert(if is_hidden { Intent::Other } else { intent });
        }
    }

    /// Records that the node has acknowledged its writes since `sent_us` before its peers knew of it.
    pub fn mark_node_unknown(&mut self, node_index: usize, sent_us: u64) {
        for version in self.versions.iter_mut().filter(|version| version.at_us >= sent_us) {
            version.is_of_unknown_node |= version.node_index == Some(node_index);
        }
    }

    /// Records that the nodes have had the time to notice a flush.
    pub fn acknowledge_flush(&mut self) {
        for version in self.versions.iter_mut().filter(|version| version.is_flushed) {
            version.acknowledged = Some(Intent::Other);
        }
    }

    /// Continues from the master's state, which `judge` has accepted. A later failover may still bring back any unknown outcome.
    pub fn end_recovery(&mut self, now_us: u64) {
        self.versions.iter_mut().for_each(|version| version.node_index = None);
        if self.versions.last().is_some_and(|last| last.entry != self.master) {
            self.continue_from_master(now_us);
        }
        (self.inherited_before, self.is_compared) = (Vec::new(), true);
    }

    fn continue_from_master(&mut self, at_us: u64) {
        let twin = self.versions.last().and_then(|last| last.entry.as_ref());
        let replaces_lost_lock = matches!(self.judge(at_us), Some(Verdict::Limited(_)))
            && twin
                .zip(self.master.as_ref())
                .is_some_and(|(twin, master)| !has_same_content(&twin.value, &master.value));
        self.versions.push(Version { at_us, entry: self.master.clone(), replaces_lost_lock, ..Version::default() });
    }

    /// Compares the master with the twin. Returns `None` if nothing explains the master's state.
    pub fn judge(&self, now_us: u64) -> Option<Verdict> {
        let after_earlier_master = |inherited: &Option<Entry>| {
            self.master.as_ref()?;
            KeyHistory { inherited: inherited.clone(), ..self.clone() }.judge_latest_master(now_us)
        };
        self.judge_latest_master(now_us).or_else(|| self.inherited_before.iter().find_map(after_earlier_master))
    }

    /// Whether the twin has no lock, or may have none after a call whose outcome is unknown.
    pub fn is_free(&self, now_us: u64) -> bool {
        self.possible_versions().any(|version| live(version.entry.as_ref(), now_us).is_none())
    }

    /// Whether the master has the twin's content, but keeps it for longer.
    pub fn differs_by_later_expiry(&self, now_us: u64) -> bool {
        let Some(found) = self.current(now_us) else { return false };
        let mut entries = self.possible_versions().filter_map(|version| version.entry.as_ref());
        entries.any(|entry| entry.value == found.value && entry.expires_at_ms < found.expires_at_ms)
    }

    fn possible_versions(&self) -> impl Iterator<Item = &Version> {
        let last = self.versions.iter().rposition(|version| version.acknowledged.is_some());
        self.versions[last.unwrap_or(0)..].iter()
    }

    fn judge_latest_master(&self, now_us: u64) -> Option<Verdict> {
        let last = self.versions.iter().rposition(|version| version.acknowledged.is_some()).unwrap_or(0);
        let is_same = |entry: &Option<Entry>| self.is_same(entry.as_ref(), self.master.as_ref(), now_us);
        let is_left_over = self.is_left_over(now_us);
        let possible = last..self.versions.len();
        if is_same(&self.versions[last].entry) {
            Some(if is_same(&self.inherited) { Verdict::Kept } else { Verdict::Restored })
        } else if possible.clone().any(|at| is_same(&self.versions[at].entry) || is_same(&self.rebased(at, last))) {
            Some(Verdict::UnknownOutcome)
        } else if possible.clone().any(|at| self.is_lengthened_late(at, now_us)) {
            Some(Verdict::Limited(Limit::NodeUnknown))
        } else if is_left_over
            && possible.clone().any(|at| self.is_same(self.versions[at].entry.as_ref(), None, now_us))
            && (self.versions[last].is_flushed || !self.has_released_token(now_us))
        {
            Some(Verdict::Limited(Limit::RemovedWithoutToken))
        } else {
            // The master's own value may have been an earlier, released one.
            let is_as_on_redis = |at: usize| {
                is_left_over || (self.current(now_us).is_none() && self.inherited != self.versions[at].entry)
            };
            possible.filter(|at| is_as_on_redis(*at)).find_map(|at| self.restore_limit(at)).map(Verdict::Limited)
        }
    }

    /// Whether the master has this version with the longer lease of a late node, which adds no holder to a lock that is held.
    fn is_lengthened_late(&self, at: usize, now_us: u64) -> bool {
        let Some(entry) = &self.versions[at].entry else { return false };
        let late = self.versions.iter().filter(|late| late.is_of_unknown_node).filter_map(|late| late.entry.as_ref());
        late.filter(|late| late.expires_at_ms > entry.expires_at_ms).any(|late| {
            let lengthened = Entry { expires_at_ms: late.expires_at_ms, ..entry.clone() };
            self.is_same(Some(&lengthened), self.master.as_ref(), now_us)
        })
    }

    /// A call whose outcome is unknown can reach a new master before its recovery, and find holders there that the twin no longer has.
    /// Returns its version without those of them that the recovery has removed.
    fn rebased(&self, at: usize, last_acknowledged: usize) -> Option<Entry> {
        let Version { at_us, entry, .. } = &self.versions[at];
        let has = |entry: Option<&Entry>, name: &[u8]| entry.is_some_and(|entry| tokens(&entry.value).contains(&name));
        let twin = live(self.versions[last_acknowledged].entry.as_ref(), *at_us);
        retain_members(entry.clone(), |name| {
            has(self.master.as_ref(), name) || has(twin, name) || !has(self.inherited.as_ref(), name)
        })
    }

    /// Whether two states have the same content and nearly the same expiry. A key that is about to expire also equals an absent one.
    fn is_same(&self, one: Option<&Entry>, other: Option<&Entry>, now_us: u64) -> bool {
        let is_ending = |entry| live(entry, now_us + self.slack_ms * 1000).is_none();
        let is_equal = one.zip(other).is_some_and(|(one, other)| {
            let [one_ms, other_ms] = [one, other].map(|entry| entry.expires_at_ms.unwrap_or(u64::MAX));
            let delay_ms = if other_ms > one_ms { self.delay_ms } else { 0 };
            has_same_content(&one.value, &other.value) && one_ms.abs_diff(other_ms) <= self.slack_ms + delay_ms
        });
        is_equal || (is_ending(one) && is_ending(other))
    }

    /// Whether the master has what it took over with, perhaps without some fields or members.
    fn is_left_over(&self, now_us: u64) -> bool {
        let kept = self.master.as_ref().map(|entry| tokens(&entry.value)).unwrap_or_default();
        let rest = retain_members(self.inherited.clone(), |name| kept.contains(&name));
        [&rest, &self.inherited].iter().any(|entry| self.is_same(entry.as_ref(), self.master.as_ref(), now_us))
    }

    /// Whether the master has kept a token that was next removed by an acknowledged call that carried it.
    fn has_released_token(&self, now_us: u64) -> bool {
        let is_released_after = |at: usize, token: &[u8]| {
            let has_token = |entry: Option<&Entry>| entry.is_some_and(|entry| tokens(&entry.value).contains(&token));
            for (before, after) in self.versions[at..].iter().zip(&self.versions[at + 1..]) {
                if !has_token(live(before.entry.as_ref(), after.at_us)) {
                    return false;
                }
                if !has_token(after.entry.as_ref()) {
                    return matches!(&after.acknowledged, Some(Intent::Release(carried)) if carried == token);
                }
            }
            false
        };
        let held = self.master.as_ref().map(|entry| tokens(&entry.value)).unwrap_or_default();
        // A recovery that a failover has interrupted may have removed some of its members, and lengthened it.
        let inherited = self.inherited.as_ref().map(|entry| tokens(&entry.value)).unwrap_or_default();
        let rest = |at: usize| retain_members(self.versions[at].entry.clone(), |name| inherited.contains(&name));
        let is_unchanged = |at: usize| self.is_same(rest(at).as_ref(), self.inherited.as_ref(), now_us);
        // The master may also be a former one, on which that has happened before the last comparison.
        let may_be_lengthened = !self.inherited_before.is_empty() || !(0..self.versions.len()).any(is_unchanged);
        let is_origin = |at: &usize| {
            let both = rest(*at).zip(self.inherited.as_ref()).filter(|_| may_be_lengthened);
            is_unchanged(*at) || both.is_some_and(|(rest, inherited)| has_same_content(&rest.value, &inherited.value))
        };
        let origins = (0..self.versions.len()).filter(is_origin);
        held.iter().any(|token| can_identify_hold(token) && origins.clone().all(|at| is_released_after(at, token)))
    }

    /// Why Lockgate does not promise to restore this version, if the key exists in it.
    fn restore_limit(&self, at: usize) -> Option<Limit> {
        let entry = self.versions[at].entry.as_ref()?;
        if matches!(&entry.value, StoredValue::Text(text) if text.len() > LIBRARY_VALUE_BYTES_MAX) {
            Some(Limit::TooLarge)
        } else if entry.expires_at_ms.is_none() {
            Some(Limit::NoExpiry)
        } else {
            (!self.is_taken(at)).then_some(Limit::NotKnownAsLock)
        }
    }

    /// Whether an acknowledged call has taken the key, and it has existed from then until this version.
    fn is_taken(&self, at: usize) -> bool {
        for (before, version) in self.versions.iter().zip(&self.versions[1..=at]).rev() {
            if version.acknowledged == Some(Intent::Take) {
                return true;
            }
            if version.replaces_lost_lock || live(before.entry.as_ref(), version.at_us).is_none() {
                break;
            }
        }
        false
    }
}

impl fmt::Display for KeyHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "the master has {}", describe(self.master.as_ref()))?;
        writeln!(f, "it took over with {}", describe(self.inherited.as_ref()))?;
        for Version { at_us, entry, acknowledged, .. } in &self.versions[self.versions.len().saturating_sub(6)..] {
            let outcome = match acknowledged {
                None => "outcome unknown",
                Some(Intent::Take) => "taken",
                Some(Intent::Release(_)) => "released",
                Some(Intent::Other) => "written",
            };
            writeln!(f, "{:>10} the twin has {}, {outcome}", at_us % 1_000_000_000, describe(entry.as_ref()))?;
        }
        Ok(())
    }
}

fn live(entry: Option<&Entry>, at_us: u64) -> Option<&Entry> {
    entry.filter(|entry| entry.expires_at_ms.is_none_or(|until_ms| at_us / 1000 <= until_ms))
}

fn retain_members(mut entry: Option<Entry>, is_kept: impl Fn(&[u8]) -> bool) -> Option<Entry> {
    match entry.as_mut().map(|entry| &mut entry.value) {
        Some(StoredValue::Hash(fields)) => fields.retain(|(name, _)| is_kept(name)),
        Some(StoredValue::SortedSet(members)) => members.retain(|member, _| is_kept(member)),
        _ => {}
    }
    entry
}

fn has_same_content(one: &StoredValue, other: &StoredValue) -> bool {
    match (one, other) {
        (StoredValue::Hash(one), StoredValue::Hash(other)) => {
            one.len() == other.len() && one.iter().all(|field| other.contains(field))
        }
        _ => one == other,
    }
}

/// What a call has to carry to release the value: a `LOCK.*` hold's owner, another string as a whole, or the fields or members.
pub fn tokens(value: &StoredValue) -> Vec<&[u8]> {
    match value {
        StoredValue::Text(text) => vec![LockValue::parse(text).map_or(text, |hold| hold.owner)],
        StoredValue::Hash(fields) => fields.iter().map(|(name, _)| name.as_slice()).collect(),
        StoredValue::SortedSet(members) => members.keys().map(Vec::as_slice).collect(),
    }
}

/// The start of a value or argument, for traces.
pub fn abbreviate(bytes: &[u8]) -> String {
    bytes[..bytes.len().min(60)].escape_ascii().to_string()
}

pub fn describe(entry: Option<&Entry>) -> String {
    let Some(Entry { value, expires_at_ms }) = entry else { return "nothing".into() };
    let parts: Vec<String> = match value {
        StoredValue::Text(text) => vec![abbreviate(text)],
        StoredValue::Hash(fields) => {
            fields.iter().map(|(name, value)| format!("{}={}", abbreviate(name), abbreviate(value))).collect()
        }
        StoredValue::SortedSet(members) => {
            members.iter().map(|(member, score)| format!("{}={score}", abbreviate(member))).collect()
        }
    };
    let expiry = expires_at_ms.map_or("for ever".into(), |until_ms| format!("until {}", until_ms % 1_000_000));
    format!("'{}' {expiry}", parts.join(" "))
}
