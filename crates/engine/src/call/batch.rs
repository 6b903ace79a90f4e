//! Sends several non-waiting lock calls in one script. A call qualifies if its key has no other call on this node. Batched calls have no
//! future of their own, and their replies go through the same functions as those of other calls. A call gets a future only if it has more
//! to do after the reply.

use std::sync::Arc;
use std::{slice, vec};

use lockgate_core::domain::{Fence, LockKey, MonotonicTime, OwnerId};
use lockgate_core::locks::{AcquireRequest, AcquireResult, Principal};
use lockgate_resp::commands::lock_args::{AcquireArgs, LockCommand};
use lockgate_store::{
    AcquireAttempt, BatchOperation, BatchScriptCall, MAX_BATCH_CALLS, ScriptContext, ScriptReply, StoreError,
};
use lockgate_telemetry::panic_guard::{Panicked, catch_panic};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::call::{CallError, Caller};

use super::acquire::{self, AcquireCall};
use super::pending::{CallStage, SubmittedCall};
use super::queue_driver::{QueuePanicGuard, empty_grant_input};
use super::release::{SentRelease, release_reply};
use super::request::{LockAnswer, Request, SetNxRequest};
use super::set_nx::{self, SetNxCall};
use super::shards::entry::NextAction;
use super::waiter::{WaiterGuard, current_hold_fence, lease_ms_or_zero, on_attempt_result};
use super::{LockComponents, admission};
use crate::context::RequestContext;
use crate::renewal::InitialLease;
use crate::shared::NodeContext;
use crate::stats::{RequestTracker, TrackedRequest};
use crate::tasks::BackgroundTaskGuard;

/// A batch has room for this many calls at first, and then for all. A batched call is a large struct, so growing in steps is costly.
const SMALL_BATCH_CALLS: usize = 4;

/// Lock calls that are sent in one script, to one master and database, as one user. A batch must be sent and each reply handled.
pub struct LockCallBatch {
    /// When the first call arrived. The other calls arrive in the same event loop iteration, so they share this time.
    started_at: MonotonicTime,
    calls: Vec<BatchedCall>,
}

struct BatchedCall {
    key: LockKey,
    is_rule_key: bool,
    command: BatchedCommand,
}

enum BatchedCommand {
    /// A `LOCK.ACQUIRE`, with the pattern of the `[[lock_keys]]` rule that matches its key.
    Acquire(AcquireArgs, Option<Arc<str>>, FastPathAttempt),
    SetNx(SetNxRequest, FastPathAttempt),
    Release(OwnerId, Option<Fence>),
}

/// The acquire attempt of a batched call, which has no wait queue.
struct FastPathAttempt {
    script_args: AcquireAttempt,
    /// The ID of the queue that is created if another call arrives for the key.
    queue_id: u64,
}

type BatchReply = Result<ScriptReply, StoreError>;

/// The unfinished calls of a batch, with their replies.
pub struct BatchReplies {
    calls: vec::IntoIter<BatchedCall>,
    replies: vec::IntoIter<BatchReply>,
    started_at: MonotonicTime,
    replied_at: MonotonicTime,
    /// The upstream's ACL refused the batch, and its calls were sent again one by one.
    pub was_denied_by_acl: bool,
    /// Keeps shutdown waiting until all replies of the batch have been handled.
    _task_guard: BackgroundTaskGuard,
}

/// The state of a batched call after its reply.
pub enum BatchOutcome<C: Caller> {
    Answered(LockAnswer),
    /// The call is not finished. It must be run at once, because it may hold a grant that is otherwise neither reported nor undone.
    Continues(SubmittedCall<C>),
    /// The client disconnected. Any grant is being undone.
    Abandoned,
}

impl LockCallBatch {
    pub(crate) fn new(started_at: MonotonicTime) -> Self {
        LockCallBatch { started_at, calls: Vec::with_capacity(SMALL_BATCH_CALLS) }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    #[inline]
    pub fn is_full(&self) -> bool {
        self.calls.len() >= MAX_BATCH_CALLS
    }

    /// Adds an admitted request to the batch. Returns the request if it cannot be batched.
    pub(crate) fn add(&mut self, shared: &NodeContext, user: &[u8], request: Request) -> Option<Request> {
        if self.calls.len() == SMALL_BATCH_CALLS {
            self.calls.reserve_exact(MAX_BATCH_CALLS - SMALL_BATCH_CALLS);
        }
        // The batch script knows no freezes and no groups.
        let freezes = shared.store.freezes();
        if !freezes.is_loaded()
            || matches!(&request, Request::SetNx(key, _) | Request::Lock(Some(key), _) if freezes.is_frozen(key) || shared.store.may_have_group(key))
        {
            return Some(request);
        }
        let call = match request {
            Request::SetNx(key, set_nx)
                if !shared.inherited_positions.has_entries() && set_nx.contender().is_none() =>
            {
                match self.enter_fast_path(shared, user, &key, set_nx::build_request(shared, &key, &set_nx, true)) {
                    Some(first) => {
                        BatchedCall { key, is_rule_key: true, command: BatchedCommand::SetNx(set_nx, first) }
                    }
                    None => return Some(Request::SetNx(key, set_nx)),
                }
            }
            // Reacquiring an auto-renewed lock must reschedule its renewal, which batched calls cannot do.
            Request::Lock(Some(key), LockCommand::Acquire(args))
                if args.wait_ms == 0
                    && args.fence.is_none()
                    && args.mode.is_exclusive()
                    && !shared.keepalives.is_renewed(&key, args.owner.as_bytes()) =>
            {
                let (request, rule, is_rule_key) = shared.settings.lock_keys.read(|rules| {
                    let rule = rules.find(&key.name, user);
                    let request = acquire::build_request(shared, &args, &key, user, rule);
                    (
                        request,
                        rule.map(|rule| rule.name.clone()),
                        rule.is_some_and(|rule| !rule.detects) || rules.matches(&key.name),
                    )
                });
                match self.enter_fast_path(shared, user, &key, request) {
                    Some(first) => {
                        BatchedCall { key, is_rule_key, command: BatchedCommand::Acquire(args, rule, first) }
                    }
                    None => return Some(Request::Lock(Some(key), LockCommand::Acquire(args))),
                }
            }
            Request::Lock(Some(key), LockCommand::Release { owner, fence, .. }) if shared.shards.is_key_idle(&key) => {
                let is_rule_key = shared.settings.is_rule_key(&key);
                BatchedCall { key, is_rule_key, command: BatchedCommand::Release(owner, fence) }
            }
            request => return Some(request),
        };
        self.calls.push(call);
        None
    }

    /// Registers the call without a wait queue. Returns `None` if it needs a queue, a `max_locks` check or a fence check after a failover.
    #[inline(always)]
    fn enter_fast_path(
        &self,
        shared: &NodeContext,
        user: &[u8],
        key: &LockKey,
        new: AcquireRequest,
    ) -> Option<FastPathAttempt> {
        let needs_context = shared.store.fences().has_seen_failover() && current_hold_fence(shared, key).is_some();
        if needs_context || shared.settings.user_limits.has_lock_limit(user) {
            return None;
        }
        let (rank_input, queue_id) = shared.shards.try_fast_path(key, &new, self.started_at)?;
        let script_args =
            AcquireAttempt { call: new.call, value_spec: new.value_spec, priority: new.priority, rank_input };
        Some(FastPathAttempt { script_args, queue_id })
    }

    /// Sends the batch and collects its replies. The future must be polled to completion.
    pub(crate) async fn run(self, path: Arc<LockComponents>, caller: LinkCaller) -> BatchReplies {
        let (LockCallBatch { started_at, calls }, NodeContext { clock, store, tasks, holds, .. }) =
            (self, &*path.shared);
        let _task_guard = tasks.register_task();
        // The current fence matters only if the master may have changed. On such a link, a batch has just one call.
        let current_hold_fence = if let [call] = &calls[..] { holds.by_key.fence(&call.key, started_at) } else { None };
        let times = ScriptContext { current_hold_fence, ..clock.script_context(&empty_grant_input(started_at, 0)) };
        let run = async |steps: &[BatchScriptCall<'_>]| {
            let replies = catch_panic(store.run_batch(&caller, steps, times)).await;
            replies.unwrap_or_else(|Panicked| Err(CallError::Lost("internal error in Lockgate".into()).into()))
        };
        let steps: Vec<BatchScriptCall<'_>> = calls.iter().map(BatchedCall::script_call).collect();
        let (replies, was_denied_by_acl) = match run(&steps).await {
            Ok(replies) => (replies, false),
            // The user's permissions have changed since `may_batch`. Nothing has run, so each call is resent alone.
            Err(error) if error.is_permission_denied() => {
                let mut replies = Vec::new();
                for step in steps.chunks(1) {
                    replies.extend(Box::pin(run(step)).await.unwrap_or_else(|error| vec![Err(error)]));
                }
                (replies, true)
            }
            Err(error) => (steps.iter().map(|_| Err(error.clone())).collect(), false),
        };
        let (calls, replies) = (calls.into_iter(), replies.into_iter());
        BatchReplies { calls, replies, started_at, replied_at: clock.now(), was_denied_by_acl, _task_guard }
    }
}

impl BatchedCall {
    fn script_call(&self) -> BatchScriptCall<'_> {
        let operation = match &self.command {
            BatchedCommand::Acquire(_, _, first) | BatchedCommand::SetNx(_, first) => {
                BatchOperation::Acquire(&first.script_args)
            }
            BatchedCommand::Release(owner, fence) => BatchOperation::Release(Some(owner.as_bytes()), *fence),
        };
        BatchScriptCall { key: &self.key, is_rule_key: self.is_rule_key, offered_waiters: &[], operation }
    }
}

impl BatchReplies {
    /// Handles the reply to the next call, which the client of `ctx` made.
    pub(crate) fn finish_next_call(
        &mut self,
        components: &Arc<LockComponents>,
        ctx: &RequestContext<LinkCaller>,
        is_connected: bool,
    ) -> BatchOutcome<LinkCaller> {
        let Some(BatchedCall { key, is_rule_key, command }) = self.calls.next() else { return BatchOutcome::Abandoned };
        let Some(reply) = self.replies.next() else { return BatchOutcome::Abandoned };
        let (started_at, now) = (self.started_at, self.replied_at);
        let call = BatchReplyHandler { components, ctx, key: &key, is_rule_key, started_at };
        let (stage, request) = match command {
            BatchedCommand::Release(owner, fence) => {
                return BatchOutcome::Answered(call.finish_release(&owner, fence, reply));
            }
            BatchedCommand::Acquire(_, rule, first) if !is_connected => return call.abandon_call(&first, rule, reply),
            BatchedCommand::SetNx(set_nx, first) if !is_connected => {
                return call.abandon_call(&first, Some(set_nx.rule_pattern), reply);
            }
            BatchedCommand::Acquire(args, rule, first) => {
                let lease =
                    InitialLease::new(lease_ms_or_zero(&first.script_args.value_spec), args.binding, started_at);
                match call.answer_or_suspend(&first, Some(&lease), reply) {
                    Ok(answer) => {
                        let result = AcquireCall { components, ctx, key: &key, args: &args }
                            .record_and_reply(&lease, answer, now);
                        call.track(&first, rule).finish(&result, lease.lease_ms, now);
                        return BatchOutcome::Answered(result.into());
                    }
                    Err(stage) => (stage, Request::Lock(Some(key), LockCommand::Acquire(args))),
                }
            }
            BatchedCommand::SetNx(set_nx, first) => match call.answer_or_suspend(&first, None, reply) {
                Ok(answer) => {
                    let result =
                        SetNxCall { components, ctx, key: &key, set_nx: &set_nx }.record_result(Ok(Some(answer)), now);
                    call.track(&first, Some(set_nx.rule_pattern.clone())).finish_set_nx(&result, set_nx.lease, now);
                    return BatchOutcome::Answered(LockAnswer::from_set_nx(key, set_nx, result));
                }
                Err(stage) => (stage, Request::SetNx(key, set_nx)),
            },
        };
        BatchOutcome::Continues(SubmittedCall { request, stage })
    }
}

struct BatchReplyHandler<'a> {
    components: &'a Arc<LockComponents>,
    ctx: &'a RequestContext<LinkCaller>,
    key: &'a LockKey,
    is_rule_key: bool,
    started_at: MonotonicTime,
}

impl BatchReplyHandler<'_> {
    /// Returns the call's answer if the client can have it at once. Otherwise returns the stage from which the call must continue.
    #[inline(always)]
    fn answer_or_suspend(
        &self,
        first: &FastPathAttempt,
        lease: Option<&InitialLease>,
        reply: BatchReply,
    ) -> Result<AcquireResult, CallStage<LinkCaller>> {
        let LockComponents { shared, grants, .. } = &**self.components;
        let _panic_guard = QueuePanicGuard::new(&shared.shards, self.key, first.queue_id);
        match self.pass_reply_to_queue(first, reply) {
            Some(NextAction::Answer(AcquireResult::NotGranted)) => Ok(AcquireResult::NotGranted),
            Some(NextAction::Answer(answer @ AcquireResult::Granted { is_new: true, .. }))
                if !grants.needs_grant_confirmation() && !lease.is_some_and(|lease| lease.needs_renewal(shared)) =>
            {
                Ok(answer)
            }
            next => Err(CallStage::Attempted(self.waiter_guard(first).suspend(next, self.started_at))),
        }
    }

    /// Ends the call of a client that has disconnected.
    fn abandon_call(
        &self,
        first: &FastPathAttempt,
        rule: Option<Arc<str>>,
        reply: BatchReply,
    ) -> BatchOutcome<LinkCaller> {
        let _panic_guard = QueuePanicGuard::new(&self.components.shared.shards, self.key, first.queue_id);
        // Remove the call from its queue before passing on the reply, so that the queue undoes any grant.
        drop(self.waiter_guard(first));
        self.pass_reply_to_queue(first, reply);
        // Dropping the tracker without finishing it counts the request as cancelled.
        drop(self.track(first, rule));
        BatchOutcome::Abandoned
    }

    /// Passes the reply to the call's queue, and returns the call's next action.
    #[inline(always)]
    fn pass_reply_to_queue(&self, first: &FastPathAttempt, reply: BatchReply) -> Option<NextAction> {
        let BatchReplyHandler { components, ctx, key, is_rule_key, started_at } = *self;
        let attempt = &first.script_args;
        let grant_input = empty_grant_input(started_at, first.queue_id);
        let (store, times) = (&components.shared.store, components.shared.clock.script_context(&grant_input));
        let acquired = reply.and_then(|reply| store.parse_acquire_reply(reply, key, attempt, &[], times, is_rule_key));
        on_attempt_result(components, key, attempt.call, &grant_input, acquired, &ctx.service_link).next_action
    }

    /// Builds the call's guard from a rebuilt request, since a batch keeps none. The guard never reads `actor` or the waiter limit.
    fn waiter_guard(&self, FastPathAttempt { script_args, .. }: &FastPathAttempt) -> WaiterGuard<LinkCaller> {
        let request = AcquireRequest {
            call: script_args.call,
            caller: Principal::Call(script_args.call),
            value_spec: script_args.value_spec.clone(),
            priority: script_args.priority,
            may_wait: false,
            ticket_ms: 0,
            max_waiters_override: None,
            inherited_position: None,
            deadline: None,
            client: None,
        };
        WaiterGuard::new(self.components, self.key, request, &self.ctx.service_link)
    }

    #[inline(always)]
    fn track<'a>(&'a self, first: &'a FastPathAttempt, rule_pattern: Option<Arc<str>>) -> RequestTracker<'a> {
        let (keys, owner) = (slice::from_ref(self.key), first.script_args.value_spec.display_owner());
        let (client, arrived_at) = (self.ctx.client_identity(), self.started_at);
        self.components.shared.stats.track(TrackedRequest {
            keys,
            owner,
            client,
            rule_pattern,
            wait_ms: 0,
            arrived_at,
            is_counted_after_reply: true,
        })
    }

    fn finish_release(&self, owner: &OwnerId, fence: Option<Fence>, reply: BatchReply) -> LockAnswer {
        let BatchReplyHandler { components, ctx, key, started_at, .. } = *self;
        let shared = &*components.shared;
        let (grant_input, client) = (&empty_grant_input(started_at, 0), ctx.client_identity());
        let times = shared.clock.script_context(grant_input);
        let freed = reply.and_then(|reply| shared.store.parse_release_reply(reply, key, false, &[], times));
        let ended = SentRelease { components, client, key, owner: Some(owner), fence, grant_input }
            .on_result(freed, &ctx.service_link);
        let result = release_reply(shared, ctx, key, owner, ended);
        admission::record_denial(shared, ctx, Some(key), &result);
        result.into()
    }
}
