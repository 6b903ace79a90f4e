//! Queued `SET … NX` and `SETNX` on lock keys: the request, its execution and its answer.

use std::sync::Arc;

use super::stop_waiting::StopWaiting;
use super::{AUDIT_UNAVAILABLE, LockService, RequestContext};
use lockgate_core::domain::{LockKey, PriorityLevel, SetNxExpiry};
use lockgate_core::locks::{AcquireRequest, AcquireResult, Actor, ValueSpec};
use lockgate_resp::protocol::unavailable::{self, CommandOutcome};
use lockgate_upstream::call::Caller;
use lockgate_upstream::connect::is_max_clients_error;

/// A `SET … NX` or `SETNX` on a lock key in the client's database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SetNx {
    pub key: Arc<[u8]>,
    /// The value to write, which is also shown as the owner. May contain any bytes.
    pub value: Arc<[u8]>,
    /// The lease, counted from the grant.
    pub lease: SetNxExpiry,
    pub terms: SetNxTerms,
}

/// The matching rule's settings for one call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct SetNxTerms {
    /// How long the call may wait; 0 for no waiting.
    pub wait_ms: u64,
    /// The priority.
    pub level: PriorityLevel,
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
    NotSent(String),
    /// The upstream did not reply, so the key may have been set. Contains the error text.
    Unknown(String),
    /// The call cannot be queued; see [`LockService::fall_back_to_plain`].
    Fallback,
}

impl LockService {
    /// Runs one `SET NX`; `stop_waiting` ends its wait early. If `is_connected` is false at the grant, the lock passes to the next waiter.
    ///
    /// Must be awaited inside a `LocalSet`. Cancel-safe: dropping the future means that the client disconnected or was unblocked.
    pub async fn set_nx<C: Caller>(
        self: &Arc<Self>,
        ctx: &RequestContext<C>,
        set_nx: SetNx,
        stop_waiting: Option<&StopWaiting>,
        is_connected: impl Fn() -> bool,
    ) -> SetNxAnswer {
        self.nodes.mark_in_use();
        if self.is_audit_blocked() {
            return SetNxAnswer::Error(AUDIT_UNAVAILABLE.into());
        }
        let set_nx = self.apply_user_limits(&ctx.user, set_nx);
        let key = LockKey::from_shared_name(ctx.db, set_nx.key.clone());
        let _limit_guard = match Box::pin(self.reserve_locks(ctx, std::slice::from_ref(&key))).await {
            Ok(limit_guard) => limit_guard,
            Err(line) => return SetNxAnswer::Error(line),
        };
        let request = self.build_set_nx_request(&key, &set_nx);
        let default_stop = StopWaiting::default();
        let stop_waiting = stop_waiting.unwrap_or(&default_stop);
        let stop_if_incompatible = async {
            if set_nx.terms.wait_ms > 0 {
                self.compatibility.wait_until_incompatible().await;
                // An incompatible upstream would never report the key as free, so the call ends with the result of its attempt.
                stop_waiting.trigger();
            }
            std::future::pending::<()>().await;
        };
        let answer = tokio::select! {
            biased;
            answer = self.wait_in_queue(ctx, &key, request, Some(stop_waiting), None, is_connected) => answer,
            () = stop_if_incompatible => unreachable!("this future never resolves"),
        };
        self.set_nx_answer(ctx, &key, &set_nx, answer)
    }

    /// Builds the queue's request for a `SET NX`.
    pub(super) fn build_set_nx_request(&self, key: &LockKey, set_nx: &SetNx) -> AcquireRequest {
        let (value, lease, terms) = (&set_nx.value, set_nx.lease, set_nx.terms);
        let call = self.next_call_id();
        // Do not wait beyond an absolute expiry time.
        let useful_ms = match lease {
            SetNxExpiry::AtUnixMs(at_ms) => at_ms.saturating_sub(self.unix_us() / 1000),
            _ => u64::MAX,
        };
        let deadline = (terms.wait_ms > 0).then(|| self.now().plus_ms(terms.wait_ms.min(useful_ms)));
        AcquireRequest {
            call,
            actor: if terms.ticket_ms > 0 { Actor::Poller(value.clone()) } else { Actor::Call(call) },
            value_spec: ValueSpec::SetNx { value: value.clone(), lease },
            level: terms.level,
            may_wait: terms.wait_ms > 0,
            ticket_ms: terms.ticket_ms,
            max_waiters_override: terms.max_queue,
            position: self.take_inherited_position(key, value),
            deadline,
        }
    }

    /// Records a grant and converts the queue's answer. `None` means that the client disconnected.
    pub(super) fn set_nx_answer<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
        set_nx: &SetNx,
        answer: Option<AcquireResult>,
    ) -> SetNxAnswer {
        let Some(answer) = answer else { return SetNxAnswer::NotSet };
        match answer {
            AcquireResult::Granted { .. } => {
                self.record_set_nx(ctx, key, &set_nx.value, set_nx.lease, self.now());
                SetNxAnswer::Set
            }
            // Also at shutdown, because a refused client retries on another node.
            AcquireResult::NotGranted | AcquireResult::ShuttingDown => SetNxAnswer::NotSet,
            AcquireResult::QueueFull { waiting } => SetNxAnswer::Error(format!(
                "QUEUEFULL '{key}' already has {waiting} waiters; raise max_queue or lower the load"
            )),
            // The plain command may still work if the client may not run the script or access the companion keys, or if the upstream has no
            // room for another link.
            AcquireResult::Failed(line) if is_permission_error(&line) || is_max_clients_error(line.as_bytes()) => {
                SetNxAnswer::Fallback
            }
            // The user has too many waiters. Reply with nil, so that the client polls again.
            AcquireResult::Failed(line) if line.starts_with("LIMIT ") => SetNxAnswer::NotSet,
            AcquireResult::Failed(line) => SetNxAnswer::Error(line.to_string()),
            AcquireResult::NotSent(why) => {
                SetNxAnswer::NotSent(unavailable::error_with_outcome(why, CommandOutcome::NotSet))
            }
            AcquireResult::Unavailable(why) => {
                SetNxAnswer::Unknown(unavailable::error_with_outcome(why, CommandOutcome::MaybeSet))
            }
        }
    }
}

/// Whether the error denies a script or a command in it, in the wording of any supported Redis or Valkey version. Includes servers with
/// scripting disabled (`rename-command EVALSHA ""`).
pub(super) fn is_permission_error(line: &str) -> bool {
    line.starts_with("NOPERM")
        || line.starts_with("ERR unknown command ")
        || line.contains("ACL failure in script")
        || line.contains("The user executing the script can't ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permission_errors_in_scripts_are_recognized() {
        for line in [
            "NOPERM this user has no permissions to run the 'evalsha' command",
            "ERR unknown command 'EVALSHA', with args beginning with: '8a79' '3' 'lock:c' ",
            "ERR The user executing the script can't run this command or subcommand",
            "ERR The user executing the script can't access at least one of the keys mentioned in the command arguments",
            "ERR ACL failure in script: User u has no permissions to run the 'exists' command script: 3b0c, on @user_script:1.",
            "ERR ACL failure in script: No permissions to access a key",
        ] {
            assert!(is_permission_error(line), "{line}");
        }
        for line in
            ["OOM command not allowed when used memory > 'maxmemory'.", "READONLY You can't write against a replica."]
        {
            assert!(!is_permission_error(line), "{line}");
        }
    }
}
