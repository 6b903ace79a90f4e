//! Queued `SET … NX` and `SETNX` on lock keys.

use std::sync::Arc;

use lockgate_core::domain::{LockKey, SetNxExpiry};
use lockgate_core::locks::{AcquireRequest, AcquireResult, Actor, ValueSpec};
use lockgate_resp::protocol::unavailable;
use lockgate_resp::protocol::unavailable::CommandOutcome;
use lockgate_upstream::call::Caller;
use lockgate_upstream::connect::is_max_clients_error;

use super::admission::Admission;
use super::grants::Grants;
use super::ids::CallIds;
use super::set_nx_request::{SetNx, SetNxAnswer};
use super::stop_waiting::StopWaiting;
use super::waiter::{WaitResult, Waiters};
use crate::clock::Clock;
use crate::context::RequestContext;
use crate::error::{LockError, is_permission_error};
use crate::peers::InheritedPositions;
use crate::shared::Shared;

/// Runs a `SET NX` through its wait queue.
pub struct SetNxCalls {
    clock: Clock,
    call_ids: Arc<CallIds>,
    inherited_positions: Arc<InheritedPositions>,
    admission: Arc<Admission>,
    grants: Arc<Grants>,
    waiters: Arc<Waiters>,
}

impl SetNxCalls {
    pub fn new(
        shared: &Shared,
        inherited_positions: Arc<InheritedPositions>,
        admission: Arc<Admission>,
        grants: Arc<Grants>,
        waiters: Arc<Waiters>,
    ) -> Arc<Self> {
        let Shared { clock, call_ids, .. } = shared.clone();
        Arc::new(SetNxCalls { clock, call_ids, inherited_positions, admission, grants, waiters })
    }

    pub async fn run<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        set_nx: SetNx,
        stop_waiting: Option<&StopWaiting>,
        is_connected: impl Fn() -> bool,
    ) -> SetNxAnswer {
        if let Err(error) = self.admission.admit_set_nx() {
            return error.into();
        }
        let set_nx = self.admission.apply_user_limits(&ctx.user, set_nx);
        let key = LockKey::from_shared_name(ctx.db, set_nx.key.clone());
        let _limit_guard = match Box::pin(self.admission.reserve_locks(ctx, std::slice::from_ref(&key))).await {
            Ok(limit_guard) => limit_guard,
            Err(error) => return error.into(),
        };
        let request = self.build_set_nx_request(&key, &set_nx);
        let default_stop = StopWaiting::default();
        let stop_waiting = stop_waiting.unwrap_or(&default_stop);
        let stop_if_incompatible = async {
            if set_nx.terms.wait_ms > 0 {
                self.admission.upstream_failure().await;
                // The call ends with the result of its attempt.
                stop_waiting.trigger();
            }
            std::future::pending::<()>().await;
        };
        let answer = tokio::select! {
            biased;
            answer = self.waiters.wait_in_queue(ctx, &key, request, Some(stop_waiting), None, is_connected) => answer,
            () = stop_if_incompatible => unreachable!("this future never resolves"),
        };
        self.set_nx_answer(ctx, &key, &set_nx, answer)
    }

    /// Builds the queue's request for a `SET NX`.
    pub fn build_set_nx_request(&self, key: &LockKey, set_nx: &SetNx) -> AcquireRequest {
        let (value, lease, terms) = (&set_nx.value, set_nx.lease, set_nx.terms);
        let call = self.call_ids.next();
        // Do not wait beyond an absolute expiry time.
        let useful_ms = match lease {
            SetNxExpiry::AtUnixMs(at_ms) => at_ms.saturating_sub(self.clock.unix_ms()),
            _ => u64::MAX,
        };
        let deadline = (terms.wait_ms > 0).then(|| self.clock.now().plus_ms(terms.wait_ms.min(useful_ms)));
        AcquireRequest {
            call,
            actor: if terms.ticket_ms > 0 { Actor::Poller(value.clone()) } else { Actor::Call(call) },
            value_spec: ValueSpec::SetNx { value: value.clone(), lease },
            level: terms.level,
            may_wait: terms.wait_ms > 0,
            ticket_ms: terms.ticket_ms,
            max_waiters_override: terms.max_queue,
            position: self.inherited_positions.take_inherited_position(key, value),
            deadline,
        }
    }

    /// Records a grant and converts the queue's answer.
    pub fn set_nx_answer<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: &LockKey,
        set_nx: &SetNx,
        answer: WaitResult,
    ) -> SetNxAnswer {
        let answer = match answer {
            Ok(Some(answer)) => answer,
            // A user with too many waiters gets nil, so that the client polls again.
            Ok(None) | Err(LockError::WaitLimit { .. }) => return SetNxAnswer::NotSet,
            Err(error) => return error.into(),
        };
        match answer {
            AcquireResult::Granted { .. } => {
                self.grants.record_set_nx(ctx, key, &set_nx.value, set_nx.lease, self.clock.now());
                SetNxAnswer::Set
            }
            // Also at shutdown, because a refused client retries on another node.
            AcquireResult::NotGranted | AcquireResult::ShuttingDown => SetNxAnswer::NotSet,
            AcquireResult::QueueFull { waiting } => LockError::QueueFull { key: key.clone(), waiting }.into(),
            // The plain command may still work if the client may not run the script or access the companion keys, or if the upstream has no
            // room for another link.
            AcquireResult::Failed(line) if is_permission_error(&line) || is_max_clients_error(line.as_bytes()) => {
                SetNxAnswer::Fallback
            }
            AcquireResult::Failed(line) => LockError::Relayed(line.to_string()).into(),
            AcquireResult::NotSent(why) => {
                SetNxAnswer::NotSent(unavailable::error_with_outcome(why, CommandOutcome::NotSet))
            }
            AcquireResult::Unavailable(why) => {
                SetNxAnswer::Unknown(unavailable::error_with_outcome(why, CommandOutcome::MaybeSet))
            }
        }
    }
}
