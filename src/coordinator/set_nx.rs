//! Queued `SET … NX` and `SETNX` on lock keys: the request, its execution and its answer.

use std::sync::Arc;

use super::hurry::Hurry;
use super::{Asker, Coordinator, UNAUDITED};
use crate::domain::{Level, LockKey, PlainLease};
use crate::locks::{Actor, Answer, AskedFor, Form};
use crate::protocol::unavailable::{self, Upshot};
use crate::upstream::call::Caller;
use crate::upstream::dial::is_full;

/// A `SET … NX` or `SETNX` on a lock key in the client's database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetNx {
    pub key: Arc<[u8]>,
    /// The value to write, which is also shown as the owner. May contain any bytes.
    pub value: Arc<[u8]>,
    /// The lease, counted from the grant.
    pub lease: PlainLease,
    pub terms: Terms,
}

/// The matching rule's settings for one call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Terms {
    /// How long the call may wait; 0 for no waiting.
    pub wait_ms: u64,
    /// The priority.
    pub level: Level,
    /// How long a refused call's position is reserved; 0 for not at all.
    pub ticket_ms: u64,
    /// Overrides the global limit on the key's waiters on this node.
    pub max_queue: Option<u64>,
}

/// The outcome of a `SET NX`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SetNxAnswer {
    Set,
    /// The key was held until the wait ended.
    NotSet,
    /// The error text, without the leading `-`.
    Error(String),
    /// The command never reached the upstream. Contains the error text.
    Unreached(String),
    /// The upstream did not reply, so the key may have been set. Contains the error text.
    Unknown(String),
    /// The call cannot be queued; see [`LockService::fall_back_to_plain`].
    PassOn,
}

impl Coordinator {
    /// Runs one `SET NX`; `stop_waiting` ends its wait early. If `is_connected` is false at the grant, the lock passes to the next waiter.
    ///
    /// Must be awaited inside a `LocalSet`. Cancel-safe: dropping the future means that the client disconnected or was unblocked.
    pub async fn set_nx<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        ask: SetNx,
        hurry: Option<&Hurry>,
        is_there: impl Fn() -> bool,
    ) -> SetNxAnswer {
        self.nodes.is_used();
        if self.cannot_be_audited() {
            return SetNxAnswer::Error(UNAUDITED.into());
        }
        let ask = self.within_limits(&asker.user, ask);
        let key = LockKey::at(asker.db, ask.key.clone());
        let _counted = match Box::pin(self.asks_for(asker, std::slice::from_ref(&key))).await {
            Ok(counted) => counted,
            Err(line) => return SetNxAnswer::Error(line),
        };
        let asked = self.plain_asked_for(&key, &ask);
        let own = Hurry::default();
        let hurry = hurry.unwrap_or(&own);
        let is_hurried = async {
            if ask.terms.wait_ms > 0 {
                self.fit.turns_bad().await;
                // An incompatible upstream would never report the key as free, so the call ends with the result of its attempt.
                hurry.give();
            }
            std::future::pending::<()>().await;
        };
        let answer = tokio::select! {
            biased;
            answer = self.wait_for(asker, &key, asked, Some(hurry), None, is_there) => answer,
            () = is_hurried => unreachable!("this future never resolves"),
        };
        self.set_nx_answer(asker, &key, &ask, answer)
    }

    /// Builds the queue's request for a `SET NX`.
    pub(super) fn plain_asked_for(&self, key: &LockKey, ask: &SetNx) -> AskedFor {
        let (value, lease, terms) = (&ask.value, ask.lease, ask.terms);
        let call = self.next_call();
        // Do not wait beyond an absolute expiry time.
        let useful_ms = match lease {
            PlainLease::AtMs(at_ms) => at_ms.saturating_sub(self.unix_us() / 1000),
            _ => u64::MAX,
        };
        let deadline = (terms.wait_ms > 0).then(|| self.now().plus_ms(terms.wait_ms.min(useful_ms)));
        AskedFor {
            call,
            actor: if terms.ticket_ms > 0 { Actor::Poller(value.clone()) } else { Actor::Call(call) },
            form: Form::Plain { value: value.clone(), lease },
            level: terms.level,
            may_wait: terms.wait_ms > 0,
            ticket_ms: terms.ticket_ms,
            queue_max: terms.max_queue,
            place: self.stood_before(key, value),
            deadline,
        }
    }

    /// Records a grant and converts the queue's answer. `None` means that the client disconnected.
    pub(super) fn set_nx_answer<C: Caller>(
        &self,
        asker: &Asker<C>,
        key: &LockKey,
        ask: &SetNx,
        answer: Option<Answer>,
    ) -> SetNxAnswer {
        let Some(answer) = answer else { return SetNxAnswer::NotSet };
        match answer {
            Answer::Granted { .. } => {
                self.record_set_nx(asker, key, &ask.value, ask.lease, self.now());
                SetNxAnswer::Set
            }
            // Also at shutdown, because a refused client retries on another node.
            Answer::NotGranted | Answer::ShuttingDown => SetNxAnswer::NotSet,
            Answer::QueueFull { waiting } => SetNxAnswer::Error(format!(
                "QUEUEFULL '{key}' already has {waiting} waiters; raise max_queue or lower the load"
            )),
            // The plain command may still work if the client may not run the script or access the companion keys, or if the upstream has no
            // room for another link.
            Answer::Failed(line) if is_about_rights(&line) || is_full(line.as_bytes()) => SetNxAnswer::PassOn,
            // The user has too many waiters. Reply with nil, so that the client polls again.
            Answer::Failed(line) if line.starts_with("LIMIT ") => SetNxAnswer::NotSet,
            Answer::Failed(line) => SetNxAnswer::Error(line.to_string()),
            Answer::Unreached(why) => SetNxAnswer::Unreached(unavailable::because(why, Upshot::NotSet)),
            Answer::Unavailable(why) => SetNxAnswer::Unknown(unavailable::because(why, Upshot::PerhapsSet)),
        }
    }
}

/// Whether the error denies a script or a command in it, in the wording of any supported Redis or Valkey version. Includes servers with
/// scripting disabled (`rename-command EVALSHA ""`).
pub(super) fn is_about_rights(line: &str) -> bool {
    line.starts_with("NOPERM")
        || line.starts_with("ERR unknown command ")
        || line.contains("ACL failure in script")
        || line.contains("The user executing the script can't ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_within_a_script_is_told_from_other_errors() {
        for line in [
            "NOPERM this user has no permissions to run the 'evalsha' command",
            "ERR unknown command 'EVALSHA', with args beginning with: '8a79' '3' 'lock:c' ",
            "ERR The user executing the script can't run this command or subcommand",
            "ERR The user executing the script can't access at least one of the keys mentioned in the command arguments",
            "ERR ACL failure in script: User u has no permissions to run the 'exists' command script: 3b0c, on @user_script:1.",
            "ERR ACL failure in script: No permissions to access a key",
        ] {
            assert!(is_about_rights(line), "{line}");
        }
        for line in
            ["OOM command not allowed when used memory > 'maxmemory'.", "READONLY You can't write against a replica."]
        {
            assert!(!is_about_rights(line), "{line}");
        }
    }
}
