//! Runs conversations on a server with Lockgate and on one without, and minimizes those that differ.

use std::time::{Duration, Instant};

use super::conversation::{Act, Conversation, Step};
use super::player::{self, Difference};
use super::shrink;
use super::side::Side;
use super::vocabulary::USERS;
use lockgate_testkit::ServerKind;

/// How long the second side may take for a reply that the direct side sent immediately.
const PATIENCE: Duration = Duration::from_secs(20);
/// The same timeout during minimization, which needs many runs.
const SHORT_PATIENCE: Duration = Duration::from_millis(400);
/// The maximum number of shorter conversations to try.
const TRIES: usize = 150;
/// Minimizing stops after this long. A difference that depends on a race could keep it going for many minutes.
const MINIMIZING_MAX: Duration = Duration::from_secs(60);
/// How many earlier conversations are kept as possible causes of a difference.
const MEMORY: usize = 8;

pub struct Judge {
    kind: ServerKind,
    direct: Side,
    other: Side,
    /// The most recent conversations on this Lockgate process, oldest first.
    played: Vec<Conversation>,
}

/// A difference and the shortest conversation that shows it.
pub struct Finding {
    pub conversation: Conversation,
    pub says: String,
    /// Whether the difference was reproduced on a fresh Lockgate.
    pub is_certain: bool,
    pub lockgate_wrote: String,
}

impl Judge {
    /// Compares Lockgate with a direct connection.
    pub fn of_lockgate(kind: ServerKind) -> Self {
        Self { kind, direct: Side::direct(kind), other: Side::through(kind), played: Vec::new() }
    }

    /// Compares two direct servers, to test the harness itself.
    pub fn of_itself(kind: ServerKind) -> Self {
        Self { kind, direct: Side::direct(kind), other: Side::direct(kind), played: Vec::new() }
    }

    /// Runs the conversation on both sides, reusing the links that earlier ones left. A difference is passed to `on_difference` before it
    /// is minimized, which takes a while.
    pub fn judge(&mut self, conversation: &Conversation, on_difference: impl FnOnce(&Difference)) -> Option<Finding> {
        let found = self.play(conversation, PATIENCE, false)?;
        on_difference(&found);
        self.played.push(conversation.clone());
        let finding = self.explain(conversation, found);
        self.played.clear();
        self.reset(true);
        self.begin_anew();
        Some(finding)
    }

    fn play(&mut self, conversation: &Conversation, patience: Duration, is_fresh: bool) -> Option<Difference> {
        self.reset(is_fresh);
        let transcript = player::watch(conversation, &mut self.direct)
            .unwrap_or_else(|why| panic!("{} does not answer: {why:?}\n{conversation}", self.kind.name()));
        let found = player::compare(&transcript, &mut self.other, patience);
        if found.is_none() {
            self.played.push(conversation.clone());
            if self.played.len() > MEMORY {
                self.played.remove(0);
            }
        }
        found
    }

    /// Resets both servers, and optionally deletes the users that conversations create.
    fn reset(&mut self, is_all: bool) {
        let users: Vec<&str> = match is_all {
            true => USERS.iter().map(|(name, _)| *name).chain(["ub"]).collect(),
            false => Vec::new(),
        };
        for side in [&mut self.direct, &mut self.other] {
            side.reset(&users).unwrap_or_else(|why| panic!("{} does not answer: {why:?}", self.kind.name()));
        }
    }

    /// Runs the conversation on a freshly started Lockgate.
    pub fn play_fresh(&mut self, conversation: &Conversation, patience: Duration) -> Option<Difference> {
        self.reset(true);
        self.begin_anew();
        self.play(conversation, patience, true)
    }

    fn begin_anew(&mut self) {
        match self.other.is_direct() {
            true => self.other = Side::direct(self.kind),
            false => self.other.begin_lockgate(),
        }
    }

    /// Minimizes the conversation. If it does not differ on its own, earlier conversations are prepended.
    fn explain(&mut self, conversation: &Conversation, found: Difference) -> Finding {
        let says = format!("step {}: {}", found.step + 1, found.says);
        let lockgate_wrote = self.other.wrote();
        let before = std::mem::take(&mut self.played);
        let mut candidates = vec![conversation.clone()];
        for first in (0..before.len().saturating_sub(1)).rev() {
            candidates.push(joined(&before[first..]));
        }
        for candidate in candidates {
            if self.play_fresh(&candidate, PATIENCE).is_some() {
                let end = Instant::now() + MINIMIZING_MAX;
                let differs =
                    |shorter: &Conversation| Instant::now() < end && self.play_fresh(shorter, SHORT_PATIENCE).is_some();
                let short = shrink::shortest(candidate.clone(), TRIES, differs);
                // Confirm with the full timeout, because the short one can mistake a slow reply for a difference.
                let (conversation, says) = match self.play_fresh(&short, PATIENCE) {
                    Some(again) => (short, format!("step {}: {}", again.step + 1, again.says)),
                    None => (candidate, says),
                };
                return Finding { conversation, says, is_certain: true, lockgate_wrote };
            }
        }
        Finding { conversation: conversation.clone(), says, is_certain: false, lockgate_wrote }
    }
}

/// Concatenates conversations, with a reset between them.
fn joined(conversations: &[Conversation]) -> Conversation {
    let reset = Step { who: String::new(), act: Act::Reset };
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
    pub fn tell(&self, server: &str) -> String {
        let certainty = match self.is_certain {
            true => "the shortest conversation that differs",
            false => "it did not differ when it was played again",
        };
        let says = self.says.replace('\n', "\n# ");
        format!("# {certainty}\n# {says}\nonly on: {server}\n{}", self.conversation)
    }
}
