//! Minimizes a conversation that shows a difference.

use std::collections::HashSet;

use super::conversation::{ADMIN, Action, Command, Conversation, Step};
use super::vocabulary::USERS;

/// Removes steps and commands for as long as `differs` still returns true, calling it at most `tries` times.
pub fn shortest(
    conversation: Conversation,
    tries: usize,
    mut differs: impl FnMut(&Conversation) -> bool,
) -> Conversation {
    let mut left = tries;
    let mut best = conversation;
    let mut ask = |steps: &[Step]| {
        left = left.saturating_sub(1);
        let candidate = Conversation { only_on: Vec::new(), steps: steps.to_vec() };
        left > 0 && is_comparable(&candidate) && differs(&candidate)
    };
    loop {
        let before = best.steps.len() + commands(&best);
        remove_chunks(&mut best.steps, &mut ask);
        for at in 0..best.steps.len() {
            let Action::Commands(mut all) = best.steps[at].action.clone() else { continue };
            remove_chunks(&mut all, &mut |fewer| {
                let mut steps = best.steps.clone();
                steps[at].action = Action::Commands(fewer.to_vec());
                !fewer.is_empty() && ask(&steps)
            });
            best.steps[at].action = Action::Commands(all);
        }
        if best.steps.len() + commands(&best) == before {
            return best;
        }
    }
}

/// Tries to remove halves, then quarters, and finally single elements.
fn remove_chunks<T: Clone>(all: &mut Vec<T>, differs: &mut impl FnMut(&[T]) -> bool) {
    let mut chunk = all.len().div_ceil(2).max(1);
    loop {
        let mut at = all.len();
        while at > 0 {
            let start = at.saturating_sub(chunk);
            let fewer = [&all[..start], &all[at..]].concat();
            if fewer.len() < all.len() && differs(&fewer) {
                *all = fewer;
            }
            at = start.min(all.len());
        }
        if chunk == 1 {
            return;
        }
        chunk = chunk.div_ceil(2);
    }
}

fn commands(conversation: &Conversation) -> usize {
    conversation.steps.iter().map(|step| step.sent().len()).sum()
}

/// Returns false if minimization has produced a conversation whose sides may legitimately differ: one with `LOCK.*` during a write pause,
/// `AUTH` as a user that is no longer created (Redis 8.2 may not reply), or a `requirepass` change while clients are connected.
fn is_comparable(conversation: &Conversation) -> bool {
    let is_there = |name: &[u8]| {
        let made = |command: &Command| command.len() > 2 && command[1] == b"SETUSER" && command[2] == name;
        conversation.steps.iter().any(|step| step.session_name == ADMIN && step.sent().iter().any(made))
    };
    let is_wrong = |command: &Command| {
        let at = command.iter().position(|arg| arg.eq_ignore_ascii_case(b"auth"));
        let named = at.and_then(|at| command.get(at + 1..));
        matches!(named, Some([user, _, ..]) if USERS.iter().any(|(name, _)| name.as_bytes() == user) && !is_there(user))
    };
    if conversation.steps.iter().flat_map(Step::sent).any(is_wrong) {
        return false;
    }
    let mut present = HashSet::new();
    let mut is_met = false;
    for step in &conversation.steps {
        let asks_for_password = |command: &Command| command.get(2).is_some_and(|arg| arg == b"requirepass");
        match &step.action {
            Action::Reset => present.clear(),
            Action::Close => drop(present.remove(&step.session_name)),
            _ if step.session_name == ADMIN => {
                is_met |= !present.is_empty() && step.sent().iter().any(asks_for_password)
            }
            _ => drop(present.insert(&step.session_name)),
        }
    }
    if is_met {
        return false;
    }
    let mut is_paused = false;
    for command in conversation.steps.iter().flat_map(Step::sent) {
        let text = command.join(&b' ').to_ascii_uppercase();
        is_paused = (is_paused || text == b"CLIENT PAUSE 100000 WRITE") && text != b"CLIENT UNPAUSE";
        if is_paused && text.starts_with(b"LOCK.") {
            return false;
        }
    }
    true
}
