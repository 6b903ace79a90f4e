//! Counts the outcomes of each command in each key state, and checks that the required ones occurred.

use std::collections::BTreeMap;

use super::connection::Reply;

/// The outcomes that must occur for each command and key state in the default runs of `cargo test`. `~` marks an optional outcome, which
/// occurred fewer than ten times when the table was written. If no outcome was that frequent, `asked` accepts any outcome. The key can
/// change hands between request and reply, so almost any outcome is possible in any state.
const REQUIRED_OUTCOMES: &str = "
ACQUIRE | Free | granted / nil
ACQUIRE | Awaited | granted / nil
ACQUIRE | Own | granted / nil~
ACQUIRE | OwnAwaited | granted / nil~
ACQUIRE | Others | granted / nil
ACQUIRE | OthersAwaited | granted~ / nil
ACQUIRE | OwnClaim | asked / granted~
ACQUIRE | OthersClaim | granted~ / nil
ACQUIRE | Value | granted~ / nil
ACQUIRE | ValueAwaited | granted~ / nil
ACQUIRE | Data | ERR
ACQUIRE WAIT | Free | granted / nil
ACQUIRE WAIT | Awaited | QUEUEFULL~ / granted / nil
ACQUIRE WAIT | Own | granted / nil~
ACQUIRE WAIT | OwnAwaited | granted / nil~
ACQUIRE WAIT | Others | DEADLOCK / QUEUEFULL~ / granted / nil
ACQUIRE WAIT | OthersAwaited | DEADLOCK / QUEUEFULL / granted / nil
ACQUIRE WAIT | OwnClaim | granted
ACQUIRE WAIT | OthersClaim | DEADLOCK~ / QUEUEFULL / granted / nil
ACQUIRE WAIT | Value | DEADLOCK~ / QUEUEFULL~ / granted / nil
ACQUIRE WAIT | ValueAwaited | DEADLOCK~ / QUEUEFULL / granted / nil
ACQUIRE WAIT | Data | ERR / granted~
ACQUIREALL | Free | granted / nil
ACQUIREALL | Awaited | granted / nil
ACQUIREALL | Own | granted / nil
ACQUIREALL | OwnAwaited | granted / nil
ACQUIREALL | Others | granted~ / nil
ACQUIREALL | OthersAwaited | nil
ACQUIREALL | OwnClaim | asked / nil~
ACQUIREALL | OthersClaim | nil
ACQUIREALL | Value | nil
ACQUIREALL | ValueAwaited | nil
ACQUIREALL | Data | ERR
ACQUIREALL WAIT | Free | DEADLOCK / ERR / QUEUEFULL / granted / nil
ACQUIREALL WAIT | Awaited | DEADLOCK / QUEUEFULL / granted / nil
ACQUIREALL WAIT | Own | DEADLOCK / ERR / QUEUEFULL~ / granted / nil
ACQUIREALL WAIT | OwnAwaited | DEADLOCK / QUEUEFULL / granted / nil
ACQUIREALL WAIT | Others | DEADLOCK / ERR / QUEUEFULL~ / granted / nil
ACQUIREALL WAIT | OthersAwaited | DEADLOCK / ERR / QUEUEFULL / granted / nil
ACQUIREALL WAIT | OwnClaim | asked / granted~
ACQUIREALL WAIT | OthersClaim | QUEUEFULL~ / granted / nil
ACQUIREALL WAIT | Value | DEADLOCK~ / QUEUEFULL~ / granted / nil
ACQUIREALL WAIT | ValueAwaited | DEADLOCK / QUEUEFULL / granted / nil
ACQUIREALL WAIT | Data | ERR
CANCEL | Free | 0
CANCEL | Awaited | 0
CANCEL | Own | 0
CANCEL | OwnAwaited | 0
CANCEL | Others | 0 / 1
CANCEL | OthersAwaited | 0 / 1
CANCEL | OwnClaim | asked / 1~
CANCEL | OthersClaim | 0 / 1~
CANCEL | Value | 0 / 1~
CANCEL | ValueAwaited | 0 / 1
CANCEL | Data | ERR
EXTEND | Free | 0
EXTEND | Awaited | 0
EXTEND | Own | 0~ / 1
EXTEND | OwnAwaited | 0~ / 1
EXTEND | Others | 0
EXTEND | OthersAwaited | 0
EXTEND | OwnClaim | 0
EXTEND | OthersClaim | 0
EXTEND | Value | 0
EXTEND | ValueAwaited | 0
EXTEND | Data | ERR
EXTEND FENCE | Free | 0
EXTEND FENCE | Awaited | 0
EXTEND FENCE | Own | 0 / 1
EXTEND FENCE | OwnAwaited | 0 / 1
EXTEND FENCE | Others | 0
EXTEND FENCE | OthersAwaited | 0
EXTEND FENCE | OwnClaim | 0
EXTEND FENCE | OthersClaim | 0
EXTEND FENCE | Value | 0
EXTEND FENCE | ValueAwaited | 0
EXTEND FENCE | Data | ERR
FORCE | Free | 0
FORCE | Awaited | 0 / 1~
FORCE | Others | 0~ / 1
FORCE | OthersAwaited | 0~ / 1
FORCE | OthersClaim | 1
FORCE | Value | 1
FORCE | ValueAwaited | 0~ / 1
FORCE | Data | asked / ERR~
GUARD | Free | FENCED
GUARD | Awaited | FENCED
GUARD | Own | FENCED / done
GUARD | OwnAwaited | FENCED / done
GUARD | Others | FENCED
GUARD | OthersAwaited | FENCED
GUARD | OwnClaim | FENCED
GUARD | OthersClaim | FENCED
GUARD | Value | FENCED
GUARD | ValueAwaited | FENCED
GUARD | Data | asked / ERR~ / FENCED~
INFO | Free | free / held~
INFO | Awaited | free / held
INFO | Own | free~ / held
INFO | OwnAwaited | held
INFO | Others | free~ / held
INFO | OthersAwaited | free~ / held
INFO | OwnClaim | free / held~
INFO | OthersClaim | free / held~
INFO | Value | held
INFO | ValueAwaited | held
INFO | Data | ERR
POSITION | Free | holder~ / nil
POSITION | Awaited | nil / place~
POSITION | Own | holder
POSITION | OwnAwaited | holder
POSITION | Others | nil / place
POSITION | OthersAwaited | holder~ / nil / place
POSITION | OwnClaim | holder~ / nil~ / place
POSITION | OthersClaim | holder~ / nil / place
POSITION | Value | nil / place
POSITION | ValueAwaited | holder~ / nil / place
POSITION | Data | ERR
PROMOTE | Free | nil / place~
PROMOTE | Awaited | nil
PROMOTE | Own | nil
PROMOTE | OwnAwaited | nil
PROMOTE | Others | nil / place
PROMOTE | OthersAwaited | nil / place
PROMOTE | OwnClaim | nil~ / place
PROMOTE | OthersClaim | nil
PROMOTE | Value | nil / place
PROMOTE | ValueAwaited | nil / place
PROMOTE | Data | ERR
QUEUE | Free | none / some~
QUEUE | Awaited | none / some
QUEUE | Own | none / some~
QUEUE | OwnAwaited | none~ / some
QUEUE | Others | none / some
QUEUE | OthersAwaited | none / some
QUEUE | OwnClaim | none~ / some
QUEUE | OthersClaim | none~ / some
QUEUE | Value | none / some
QUEUE | ValueAwaited | none / some
QUEUE | Data | ERR
RELEASE | Free | -1 / 0~ / 1~
RELEASE | Awaited | -1 / 0~ / 1~
RELEASE | Own | -1 / 0~ / 1
RELEASE | OwnAwaited | -1~ / 0~ / 1
RELEASE | Others | 0
RELEASE | OthersAwaited | 0
RELEASE | OwnClaim | 1
RELEASE | OthersClaim | 0
RELEASE | Value | 0
RELEASE | ValueAwaited | -1~ / 0
RELEASE | Data | asked / ERR~
RELEASE FENCE | Free | -1 / 0~
RELEASE FENCE | Awaited | -1 / 0
RELEASE FENCE | Own | -1 / 0 / 1
RELEASE FENCE | OwnAwaited | -1~ / 0 / 1
RELEASE FENCE | Others | 0
RELEASE FENCE | OthersAwaited | -1~ / 0
RELEASE FENCE | OwnClaim | 0~ / 1
RELEASE FENCE | OthersClaim | 0
RELEASE FENCE | Value | 0
RELEASE FENCE | ValueAwaited | 0
RELEASE FENCE | Data | ERR
RELEASEALL | Free | ERR / none / some
RELEASEALL | Awaited | none / some
RELEASEALL | Own | some
RELEASEALL | OwnAwaited | some
RELEASEALL | Others | none / some
RELEASEALL | OthersAwaited | none / some
RELEASEALL | OwnClaim | some
RELEASEALL | OthersClaim | none / some
RELEASEALL | Value | none / some
RELEASEALL | ValueAwaited | none / some
RELEASEALL | Data | ERR
SET NX | Free | granted / nil
SET NX | Awaited | granted / nil
SET NX | Others | granted / nil
SET NX | OthersAwaited | QUEUEFULL / granted / nil
SET NX | OthersClaim | QUEUEFULL~ / granted / nil
SET NX | Value | granted / nil
SET NX | ValueAwaited | QUEUEFULL / granted / nil
SET NX | Data | nil
SET NX AT | Free | granted / nil~
SET NX AT | Awaited | granted / nil~
SET NX AT | Others | granted / nil
SET NX AT | OthersAwaited | QUEUEFULL~ / granted / nil
SET NX AT | OthersClaim | granted / nil
SET NX AT | Value | granted / nil
SET NX AT | ValueAwaited | QUEUEFULL~ / granted / nil
SETNX | Free | granted
SETNX | Awaited | granted / nil~
SETNX | Others | granted / nil
SETNX | OthersAwaited | QUEUEFULL~ / granted / nil
SETNX | OthersClaim | granted / nil
SETNX | Value | granted / nil
SETNX | ValueAwaited | granted / nil
TRANSFER | Free | nil
TRANSFER | Awaited | nil
TRANSFER | Own | moved / nil
TRANSFER | OwnAwaited | moved / nil
TRANSFER | Others | nil
TRANSFER | OthersAwaited | nil
TRANSFER | OwnClaim | asked / nil~
TRANSFER | OthersClaim | nil
TRANSFER | Value | nil
TRANSFER | ValueAwaited | nil
TRANSFER | Data | asked / ERR~
";

const COMMANDS: [&str; 20] = [
    "ACQUIRE",
    "ACQUIRE WAIT",
    "ACQUIREALL",
    "ACQUIREALL WAIT",
    "CANCEL",
    "EXTEND",
    "EXTEND FENCE",
    "FORCE",
    "GUARD",
    "INFO",
    "POSITION",
    "PROMOTE",
    "QUEUE",
    "RELEASE",
    "RELEASE FENCE",
    "RELEASEALL",
    "SET NX",
    "SET NX AT",
    "SETNX",
    "TRANSFER",
];

const STATES: [KeyState; 11] = [
    KeyState::Free,
    KeyState::Awaited,
    KeyState::Own,
    KeyState::OwnAwaited,
    KeyState::Others,
    KeyState::OthersAwaited,
    KeyState::OwnClaim,
    KeyState::OthersClaim,
    KeyState::Value,
    KeyState::ValueAwaited,
    KeyState::Data,
];

/// Combinations of command and key state that never occur, with the reason.
const IMPOSSIBLE_CASES: &[(&str, &[KeyState], &str)] = &[
    ("FORCE", &OWN_STATES, "FORCE has no owner"),
    ("SET NX", &OWN_STATES, "SET NX has no owner"),
    ("SET NX AT", &OWN_STATES, "SET NX has no owner"),
    ("SETNX", &OWN_STATES, "SET NX has no owner"),
    ("SET NX AT", &[KeyState::Data], "only sent for keys with a rule, where every string is a lock"),
    ("SETNX", &[KeyState::Data], "only sent for keys with a rule, where every string is a lock"),
];
const OWN_STATES: [KeyState; 3] = [KeyState::Own, KeyState::OwnAwaited, KeyState::OwnClaim];

/// The state of a key, relative to the requesting owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyState {
    /// No holder and no waiters.
    Free,
    /// No holder, but there are waiters.
    Awaited,
    /// Held by the requesting owner through `LOCK.*`.
    Own,
    /// Held by the requesting owner, with waiters.
    OwnAwaited,
    /// Held by another owner through `LOCK.*`.
    Others,
    /// Held by another owner, with waiters.
    OthersAwaited,
    /// Claimed for the requesting owner.
    OwnClaim,
    /// Claimed for another owner.
    OthersClaim,
    /// Held through `SET NX`.
    Value,
    /// Held through `SET NX`, with waiters.
    ValueAwaited,
    /// A string that is not a lock.
    Data,
}

/// A command, and the states of its keys just before it was sent.
pub struct CoverageCase {
    command: &'static str,
    states: Vec<KeyState>,
}

impl CoverageCase {
    pub fn new(args: &[&[u8]], states: Vec<KeyState>) -> Self {
        CoverageCase { command: command(args), states }
    }
}

fn command(args: &[&[u8]]) -> &'static str {
    let has = |word: &[u8]| args.contains(&word);
    let waits = args.iter().position(|word| *word == b"WAIT").is_some_and(|at| args[at + 1] != b"0");
    match args[0] {
        b"LOCK.ACQUIRE" | b"LOCK.PRIORITY" if waits => "ACQUIRE WAIT",
        b"LOCK.ACQUIRE" | b"LOCK.PRIORITY" => "ACQUIRE",
        b"LOCK.ACQUIREALL" if waits => "ACQUIREALL WAIT",
        b"LOCK.ACQUIREALL" => "ACQUIREALL",
        b"LOCK.RELEASE" if has(b"FENCE") => "RELEASE FENCE",
        b"LOCK.RELEASE" => "RELEASE",
        b"LOCK.RELEASEALL" => "RELEASEALL",
        b"LOCK.EXTEND" if has(b"FENCE") => "EXTEND FENCE",
        b"LOCK.EXTEND" => "EXTEND",
        b"LOCK.TRANSFER" => "TRANSFER",
        b"LOCK.GUARD" => "GUARD",
        b"LOCK.CANCEL" => "CANCEL",
        b"LOCK.PROMOTE" => "PROMOTE",
        b"LOCK.POSITION" => "POSITION",
        b"LOCK.INFO" => "INFO",
        b"LOCK.QUEUE" => "QUEUE",
        b"LOCK.FORCE" => "FORCE",
        b"SETNX" => "SETNX",
        b"SET" if has(b"PXAT") || has(b"EXAT") => "SET NX AT",
        b"SET" => "SET NX",
        other => panic!("{} has no name in the coverage", other.escape_ascii()),
    }
}

fn outcome(command: &str, reply: Option<&Reply>) -> &'static str {
    match (command, reply) {
        (_, None) => "lost",
        (_, Some(Reply::Error(line))) => match line.split(' ').next().unwrap_or_default() {
            "DEADLOCK" => "DEADLOCK",
            "QUEUEFULL" => "QUEUEFULL",
            "FENCED" => "FENCED",
            "UNAVAILABLE" => "UNAVAILABLE",
            _ => "ERR",
        },
        (_, Some(Reply::Nil)) => "nil",
        ("SETNX", Some(Reply::Integer(0))) => "nil",
        ("ACQUIRE" | "ACQUIRE WAIT" | "SETNX" | "ACQUIREALL" | "ACQUIREALL WAIT", _) => "granted",
        ("SET NX" | "SET NX AT", _) => "granted",
        ("RELEASEALL", Some(Reply::Integer(number))) => {
            if *number == 0 {
                "none"
            } else {
                "some"
            }
        }
        ("TRANSFER", _) => "moved",
        ("GUARD", _) => "done",
        ("PROMOTE", _) => "place",
        ("POSITION", Some(Reply::Integer(0))) => "holder",
        ("POSITION", _) => "place",
        ("INFO", Some(Reply::Array(map))) => match map.chunks(2).find(|pair| pair[0] == Reply::Bytes(b"held".into())) {
            Some([_, Reply::Integer(1)]) => "held",
            _ => "free",
        },
        ("QUEUE", Some(Reply::Array(list))) => {
            if list.is_empty() {
                "none"
            } else {
                "some"
            }
        }
        (_, Some(Reply::Integer(1))) => "1",
        (_, Some(Reply::Integer(0))) => "0",
        (_, Some(Reply::Integer(-1))) => "-1",
        (command, Some(reply)) => panic!("{reply:?} is no answer to {command}"),
    }
}

/// The number of times that each outcome occurred, by command and key state.
#[derive(Debug, Default, Clone)]
pub struct Coverage(BTreeMap<(&'static str, KeyState), BTreeMap<&'static str, u64>>);

impl Coverage {
    /// Counts the outcome of a command. `reply` is `None` if no reply arrived.
    pub fn record(&mut self, coverage_case: &CoverageCase, reply: Option<&Reply>) {
        let outcome = outcome(coverage_case.command, reply);
        for state in &coverage_case.states {
            *self.0.entry((coverage_case.command, *state)).or_default().entry(outcome).or_default() += 1;
        }
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: Coverage) {
        for (case, outcomes) in other.0 {
            for (outcome, count) in outcomes {
                *self.0.entry(case).or_default().entry(outcome).or_default() += count;
            }
        }
    }

    /// Lists the required outcomes that did not occur, and the combinations that are in neither `REQUIRED_OUTCOMES` nor `IMPOSSIBLE_CASES`.
    pub fn missing(&self) -> Vec<String> {
        let mut missing = Vec::new();
        let lines: BTreeMap<&str, &str> =
            REQUIRED_OUTCOMES.lines().filter_map(|line| line.rsplit_once(" | ")).collect();
        for command in COMMANDS {
            for state in STATES {
                let case = format!("{command} | {state:?}");
                let has_reason =
                    IMPOSSIBLE_CASES.iter().any(|(of, states, _)| *of == command && states.contains(&state));
                let seen = self.0.get(&(command, state));
                match lines.get(case.as_str()) {
                    None if has_reason => {}
                    None => missing.push(format!("{case}: no line, and no reason why")),
                    Some(outcomes) => {
                        let required = outcomes.split(" / ").filter(|word| !word.ends_with('~'));
                        let is_missing =
                            |word: &&str| seen.is_none_or(|seen| *word != "asked" && !seen.contains_key(word));
                        missing.extend(required.filter(is_missing).map(|word| format!("never seen: {case} | {word}")));
                    }
                }
            }
        }
        missing
    }

    /// Formats the observed counts, with one line per command and key state.
    pub fn report(&self) -> String {
        let line = |((command, state), outcomes): (&(&str, KeyState), &BTreeMap<&str, u64>)| {
            let outcomes: Vec<String> =
                outcomes.iter().map(|(outcome, count)| format!("{outcome} ({count})")).collect();
            format!("{command} | {state:?} | {}\n", outcomes.join(" / "))
        };
        self.0.iter().map(line).collect()
    }
}
