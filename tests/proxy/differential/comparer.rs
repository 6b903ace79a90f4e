//! Runs conversations on a server with Lockgate and on one without, and minimizes those that differ.

use std::time::{Duration, Instant};

use super::conversation::{Action, Conversation, Step};
use super::player::{self, Difference};
use super::shrink;
use super::side::Side;
use super::vocabulary::USERS;
use lockgate_testkit::ServerKind;

/// How long the second side may take for a reply that the direct side sent immediately.
const REPLY_TIMEOUT: Duration = Duration::from_secs(20);
/// The same timeout during minimization, which needs many runs.
const MINIMIZING_REPLY_TIMEOUT: Duration = Duration::from_millis(400);
/// The maximum number of shorter conversations to try.
const MAX_SHRINK_ATTEMPTS: usize = 150;
/// Minimizing stops after this long. A difference that depends on a race could keep it going for many minutes.
const MINIMIZING_TIME_LIMIT: Duration = Duration::from_secs(60);
/// How many earlier conversations are kept as possible causes of a difference.
const HISTORY_LEN: usize = 8;

pub struct Comparer {
    kind: ServerKind,
    direct: Side,
    other: Side,
    /// The most recent conversations on this Lockgate process, oldest first.
    recent: Vec<Conversation>,
}

/// A difference and the shortest conversation that shows it.
pub struct Finding {
    pub conversation: Conversation,
    pub description: String,
    /// Whether the difference was reproduced on a fresh Lockgate.
    pub is_reproducible: bool,
    pub lockgate_log: String,
}

impl Comparer {
    /// Compares Lockgate with a direct connection.
    pub fn with_lockgate(kind: ServerKind) -> Self {
        Self { kind, direct: Side::direct(kind), other: Side::through(kind), recent: Vec::new() }
    }

    /// Compares two direct servers, to test the harness itself.
    pub fn without_lockgate(kind: ServerKind) -> Self {
        Self { kind, direct: Side::direct(kind), other: Side::direct(kind), recent: Vec::new() }
    }

    /// Runs the conversation on both sides, reusing the links that earlier ones left. A difference is passed to `on_difference` before it
    /// is minimized, which takes a while.
    pub fn compare(&mut self, conversation: &Conversation, on_difference: impl FnOnce(&Difference)) -> Option<Finding> {
        let found = self.play(conversation, REPLY_TIMEOUT, false)?;
        on_difference(&found);
        self.recent.push(conversation.clone());
        let finding = self.minimize(conversation, found);
        self.recent.clear();
        self.reset(true);
        self.restart_other_side();
        Some(finding)
    }

    fn play(&mut self, conversation: &Conversation, timeout: Duration, is_fresh: bool) -> Option<Difference> {
        self.reset(is_fresh);
        let transcript = player::record_transcript(conversation, &mut self.direct)
            .unwrap_or_else(|why| panic!("{} does not answer: {why:?}\n{conversation}", self.kind.name()));
        let found = player::compare(&transcript, &mut self.other, timeout);
        if found.is_none() {
            self.recent.push(conversation.clone());
            if self.recent.len() > HISTORY_LEN {
                self.recent.remove(0);
            }
        }
        found
    }

    /// Resets both servers, and optionally deletes the users that conversations create.
    fn reset(&mut self, delete_users: bool) {
        let users: Vec<&str> = match delete_users {
            true => USERS.iter().map(|(name, _)| *name).chain(["ub"]).collect(),
            false => Vec::new(),
        };
        for side in [&mut self.direct, &mut self.other] {
            side.reset(&users).unwrap_or_else(|why| panic!("{} does not answer: {why:?}", self.kind.name()));
        }
    }

    /// Runs the conversation on a freshly started Lockgate.
    pub fn play_fresh(&mut self, conversation: &Conversation, timeout: Duration) -> Option<Difference> {
        self.reset(true);
        self.restart_other_side();
        self.play(conversation, timeout, true)
    }

    fn restart_other_side(&mut self) {
        match self.other.is_direct() {
            true => self.other = Side::direct(self.kind),
            false => self.other.restart_lockgate(),
        }
    }

    /// Minimizes the conversation. If it does not differ on its own, earlier conversations are prepended.
    fn minimize(&mut self, conversation: &Conversation, found: Difference) -> Finding {
        let description = format!("step {}: {}", found.step + 1, found.description);
        let lockgate_log = self.other.lockgate_log();
        let before = std::mem::take(&mut self.recent);
        let mut candidates = vec![conversation.clone()];
        for first in (0..before.len().saturating_sub(1)).rev() {
            candidates.push(joined(&before[first..]));
        }
        for candidate in candidates {
            if self.play_fresh(&candidate, REPLY_TIMEOUT).is_some() {
                let end = Instant::now() + MINIMIZING_TIME_LIMIT;
                let differs = |shorter: &Conversation| {
                    Instant::now() < end && self.play_fresh(shorter, MINIMIZING_REPLY_TIMEOUT).is_some()
                };
                let short = shrink::shortest(candidate.clone(), MAX_SHRINK_ATTEMPTS, differs);
                // Confirm with the full timeout, because the short one can mistake a slow reply for a difference.
                let (conversation, description) = match self.play_fresh(&short, REPLY_TIMEOUT) {
                    Some(again) => (short, format!("step {}: {}", again.step + 1, again.description)),
                    None => (candidate, description),
                };
                return Finding { conversation, description, is_reproducible: true, lockgate_log };
            }
        }
        Finding { conversation: conversation.clone(), description, is_reproducible: false, lockgate_log }
    }
}

/// Concatenates conversations, with a reset between them.
fn joined(conversations: &[Conversation]) -> Conversation {
    let reset = Step { session_name: String::new(), action: Action::Reset };
    let mut steps = Vec::new();
    for conversation in conversations {
        if !steps.is_empty() {
            steps.push(reset.clone());
        }
        steps.extend(conversation.steps.iter().cloned());
    }
    Conversation { only_on: Vec::new(), steps }
}

impl Finding {
    /// Formats the finding as a commented case file.
    pub fn to_case_file(&self, server: &str) -> String {
        let certainty = match self.is_reproducible {
            true => "the shortest conversation that differs",
            false => "it did not differ when it was played again",
        };
        let description = self.description.replace('\n', "\n# ");
        format!("# {certainty}\n# {description}\nonly on: {server}\n{}", self.conversation)
    }
}
