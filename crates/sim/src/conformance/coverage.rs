//! Tracks which outcomes each command has had in each key state.

use std::collections::{BTreeMap, BTreeSet};

use super::spec::{KeyContent, Spec, SpecError};
use lockgate_core::value::LockValue;

/// Every possible outcome of each command in each key state. The random calls must produce all of them. `~` marks a rare outcome that only
/// a long run is sure to produce. Commands without an owner (`set_nx`, `clean`, `force`, reads and hand-overs) have no `Own*` states.
const EXPECTED_OUTCOMES: &str = "
acquire | Free | granted / handed over
acquire | Awaited | granted / handed over
acquire | Own | repeated
acquire | Anothers | refused
acquire | OwnClaim | repeated
acquire | AnothersClaim | refused
acquire | OwnValue | refused
acquire | Value | refused
acquire | Data | no lock
acquire | NoString | wrong type
acquire_all | Free | new
acquire_all | Awaited | in the way
acquire_all | Own | repeated / taken before~
acquire_all | Anothers | bridge / in the way
acquire_all | OwnClaim | bridge~ / in the way
acquire_all | AnothersClaim | bridge / in the way
acquire_all | OwnValue | in the way
acquire_all | Value | in the way
acquire_all | Data | no lock
acquire_all | NoString | wrong type
clean | Free | none
clean | Awaited | none~ / some~
clean | Anothers | none / some
clean | AnothersClaim | none / some
clean | Value | none / some
clean | Data | none / some~
clean | NoString | none / some~
confirm | Free | free / handed over~
confirm | Awaited | free~ / handed over~
confirm | Anothers | held~
confirm | AnothersClaim | confirmed / free~ / handed over~ / held~ / over
confirm | Value | held~
confirm | Data | held~ / no lock~
confirm | NoString | wrong type~
extend | Free | -1
extend | Awaited | -1
extend | Own | 0 / 1
extend | Anothers | 0
extend | OwnClaim | 0
extend | AnothersClaim | 0
extend | OwnValue | 0~ / 1
extend | Value | 0
extend | Data | no lock
extend | NoString | wrong type
force | Free | -1 / -1, handed over~
force | Awaited | -1~ / -1, handed over~
force | Anothers | 1 / 1, handed over
force | AnothersClaim | 1 / 1, handed over
force | Value | 1 / 1, handed over / no lock
force | Data | no lock
force | NoString | wrong type
import | Free | never given~ / written
import | Awaited | never given~ / written~
import | Anothers | taken
import | AnothersClaim | taken
import | Value | taken
import | Data | taken
import | NoString | taken~
lead | Free | 0 / 1
lead | OwnValue | 0 / 1
lead | Value | 0
look | Free | free
look | Awaited | free
look | Anothers | held
look | AnothersClaim | held
look | Value | held
look | Data | no lock
look | NoString | wrong type
look around | Free | free / handed over
look around | Awaited | free~ / handed over
look around | Anothers | held
look around | AnothersClaim | held
look around | Value | held
look around | Data | held~ / no lock
look around | NoString | wrong type
release | Free | -1 / -1, handed over
release | Awaited | -1~ / -1, handed over
release | Own | 0 / 1 / 1, handed over
release | Anothers | 0
release | OwnClaim | 0~ / 1~ / 1, handed over
release | AnothersClaim | 0
release | OwnValue | 0~ / 1~ / 1, handed over
release | Value | 0
release | Data | no lock
release | NoString | wrong type
renew | Free | 0
renew | Awaited | 0
renew | Own | 0 / 1
renew | Anothers | 0
renew | OwnClaim | 0~ / 1
renew | AnothersClaim | 0
renew | OwnValue | 0~
renew | Value | 0 / 1
renew | Data | 0 / 1
renew | NoString | wrong type
set_nx | Free | granted / handed over~
set_nx | Awaited | granted / handed over
set_nx | Anothers | not set / refused
set_nx | AnothersClaim | not set / refused
set_nx | Value | not set / refused
set_nx | Data | not set / refused
set_nx | NoString | not set
take back | Free | free / handed over
take back | Awaited | free~ / handed over
take back | Anothers | free / handed over / held
take back | AnothersClaim | free / handed over / held
take back | Value | free / handed over / held
take back | Data | free / handed over / held~ / no lock
take back | NoString | wrong type
undo | Free | 0
undo | Awaited | 0~
undo | Anothers | 0 / 1
undo | AnothersClaim | 0 / 1
undo | Value | 0 / 1
undo | Data | 0 / 1~
undo | NoString | wrong type~
transfer | Free | nil
transfer | Awaited | nil
transfer | Own | moved / nil
transfer | Anothers | nil
transfer | OwnClaim | nil
transfer | AnothersClaim | nil
transfer | OwnValue | moved / nil~
transfer | Value | nil
transfer | Data | no lock
transfer | NoString | wrong type
";

/// The state of a key from the caller's point of view.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyState {
    /// No holder and no waiters.
    Free,
    /// No holder, but at least one waiter.
    Awaited,
    /// A `LOCK.*` hold of the caller's owner.
    Own,
    /// A `LOCK.*` hold of another owner.
    Anothers,
    /// A claim for the caller's owner.
    OwnClaim,
    /// A claim for another owner or for a `SET NX`.
    AnothersClaim,
    /// A plain string equal to the caller's owner name.
    OwnValue,
    /// Any other plain string that has an expiry or matches a lock rule.
    Value,
    /// A string that is not a lock.
    Data,
    /// A key of another type.
    NoString,
}

impl KeyState {
    /// Classifies `key` from the point of view of `owner`.
    pub fn classify(spec: &Spec, key: &[u8], owner: Option<&[u8]>, is_rule_key: bool) -> KeyState {
        let (value, until_ms) = match spec.locks.get(key) {
            None if spec.queues.contains_key(key) => return KeyState::Awaited,
            None => return KeyState::Free,
            Some(KeyContent::OtherType) => return KeyState::NoString,
            Some(KeyContent::StringValue(value, until_ms)) => (value, until_ms),
        };
        match LockValue::parse(value) {
            Some(fields) => match (Some(fields.owner) == owner, fields.is_claim) {
                (true, false) => KeyState::Own,
                (false, false) => KeyState::Anothers,
                (true, true) => KeyState::OwnClaim,
                (false, true) => KeyState::AnothersClaim,
            },
            None if until_ms.is_none() && !is_rule_key => KeyState::Data,
            None if Some(&value[..]) == owner => KeyState::OwnValue,
            None => KeyState::Value,
        }
    }
}

impl SpecError {
    /// The outcome's label in the coverage table.
    pub fn label(&self) -> &'static str {
        match self {
            SpecError::WrongType => "wrong type",
            SpecError::NotALock => "no lock",
            SpecError::ImplausibleFence => "never given",
        }
    }
}

/// Counts the outcomes of each command, by key state.
#[derive(Debug, Default)]
pub struct Coverage(BTreeMap<(&'static str, KeyState), BTreeMap<&'static str, u64>>);

impl Coverage {
    pub fn record(&mut self, command: &'static str, state: KeyState, outcome: &'static str) {
        *self.0.entry((command, state)).or_default().entry(outcome).or_default() += 1;
    }

    /// Lists expected outcomes that did not occur, and outcomes that are not in the table. Rare outcomes are required only if `with_rare`
    /// is set.
    pub fn differences(&self, with_rare: bool) -> Vec<String> {
        let mut differences = Vec::new();
        let mut expected: BTreeSet<(String, String)> = BTreeSet::new();
        for line in EXPECTED_OUTCOMES.lines().filter(|line| !line.is_empty()) {
            let mut cells = line.split(" | ");
            let command = cells.next().unwrap_or_default();
            let state = cells.next().unwrap_or_default();
            for outcome in cells.next().unwrap_or_default().split(" / ") {
                let (label, is_rare) = outcome.strip_suffix('~').map_or((outcome, false), |label| (label, true));
                let case = format!("{command} | {state}");
                let seen = self.0.iter().find(|((name, of), _)| format!("{name} | {of:?}") == case);
                let count = seen.and_then(|(_, outcomes)| outcomes.get(label)).copied().unwrap_or(0);
                if count == 0 && (with_rare || !is_rare) {
                    differences.push(format!("never seen: {case} | {label}"));
                }
                expected.insert((case, label.to_owned()));
            }
        }
        for ((command, state), outcomes) in &self.0 {
            for (outcome, count) in outcomes {
                let case = format!("{command} | {state:?}");
                if !expected.contains(&(case.clone(), (*outcome).to_owned())) {
                    differences.push(format!("seen {count} times, and not in the table: {case} | {outcome}"));
                }
            }
        }
        differences
    }

    /// Formats the observed outcomes, one line per command and state.
    pub fn report(&self) -> String {
        let line = |((command, state), outcomes): (&(&str, KeyState), &BTreeMap<&str, u64>)| {
            let outcomes: Vec<String> =
                outcomes.iter().map(|(outcome, count)| format!("{outcome} ({count})")).collect();
            format!("{command:<12} {:<14} {}\n", format!("{state:?}"), outcomes.join(", "))
        };
        self.0.iter().map(line).collect()
    }
}
