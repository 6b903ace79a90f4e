//! Sends several non-waiting lock calls in one script. A call qualifies if its key has no other call on this node. Batched calls have no
//! future of their own, and their replies go through the same functions as those of other calls. A call gets a future only if it has more
//! to do after the reply.

use std::sync::Arc;
use std::{slice, vec};

use lockgate_core::domain::{Fence, LockKey, MonotonicTime, OwnerId};
use lockgate_core::locks::{AcquireRequest, AcquireResult, Actor};
use lockgate_resp::commands::lock_args::{AcquireArgs, LockCommand};
use lockgate_store::{
    AcquireAttempt, BatchOperation, BatchScriptCall, MAX_BATCH_CALLS, ScriptContext, ScriptReply, StoreError,
};
use lockgate_telemetry::panic_guard::{Panicked, catch_panic};
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::call::{CallError, Caller};

use super::acquire::{self, AcquireCall};
use super::pending::{Call, Stage};
use super::queue_driver::{PanicGuard, grant_step_without_waiters};
use super::release::{Release, release_reply};
use super::request::{Answer, Request, SetNx};
use super::set_nx::{self, SetNxCall};
use super::shards::entry::NextAction;
use super::waiter::{WaiterGuard, current_hold_fence, lease_ms_or_zero, on_attempt_result};
use super::{LockPath, admission};
use crate::context::RequestContext;
use crate::renewal::FirstLease;
use crate::shared::Shared;
use crate::stats::{RequestTracker, TrackedRequest};
use crate::tasks::BackgroundTaskGuard;

/// Room for a typical pipeline. A batched call is a large struct, so growing the vector is costly.
const INITIAL_CAPACITY: usize = 16;

/// Lock calls that are sent in one script, to one master and database, as one user. A batch must be sent and each reply handled.
pub struct Batch {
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
    Acquire(AcquireArgs, Option<Arc<str>>, FirstAttempt),
    SetNx(SetNx, FirstAttempt),
    Release(OwnerId, Option<Fence>),
}

/// The acquire attempt of a batched call, which has no wait queue.
struct FirstAttempt {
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
    pub was_refused: bool,
    /// Keeps shutdown waiting until all replies of the batch have been handled.
    _task_guard: BackgroundTaskGuard,
}

/// The state of a batched call after its reply.
pub enum BatchOutcome<C: Caller> {
    Answered(Answer),
    /// The call is not finished. It must be run at once, because it may hold a grant that is otherwise neither reported nor undone.
    Continues(Call<C>),
    /// The client disconnected. Any grant is being undone.
    Abandoned,
}

impl Batch {
    pub(crate) fn new(started_at: MonotonicTime) -> Self {
        Batch { started_at, calls: Vec::new() }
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
    pub(crate) fn add(&mut self, shared: &Shared, user: &[u8], request: Request) -> Option<Request> {
        let (key, is_rule_key, command) = match request {
            Request::SetNx(key, set_nx) if !shared.inherited_positions.has_entries() => {
                match self.enter_fast_path(shared, user, &key, set_nx::build_request(shared, &key, &set_nx, true)) {
                    Some(first) => (key, true, BatchedCommand::SetNx(set_nx, first)),
                    None => return Some(Request::SetNx(key, set_nx)),
                }
            }
            // Reacquiring an auto-renewed lock must reschedule its renewal, which batched calls cannot do.
            Request::Lock(Some(key), LockCommand::Acquire(args))
                if args.wait_ms == 0 && !shared.keepalives.is_renewed(&key, args.owner.as_bytes()) =>
            {
                let (request, rule, is_rule_key) = shared.settings.lock_keys.read(|rules| {
                    let rule = rules.find(&key.name, user);
                    let request = acquire::build_request(shared, &args, &key, user, rule);
                    (request, rule.map(|rule| rule.name.clone()), rule.is_some() || rules.matches(&key.name))
                });
                match self.enter_fast_path(shared, user, &key, request) {
                    Some(first) => (key, is_rule_key, BatchedCommand::Acquire(args, rule, first)),
                    None => return Some(Request::Lock(Some(key), LockCommand::Acquire(args))),
                }
            }
            Request::Lock(Some(key), LockCommand::Release { owner, fence, .. }) if shared.shards.is_key_idle(&key) => {
                let is_rule_key = shared.settings.is_rule_key(&key);
                (key, is_rule_key, BatchedCommand::Release(owner, fence))
            }
            request => return Some(request),
        };
        if self.calls.is_empty() {
            self.calls.reserve(INITIAL_CAPACITY);
        }
        self.calls.push(BatchedCall { key, is_rule_key, command });
        None
    }

    /// Registers the call without a wait queue. Returns `None` if it needs a queue, a `max_locks` check or a fence check after a failover.
    #[inline]
    fn enter_fast_path(
        &self,
        shared: &Shared,
        user: &[u8],
        key: &LockKey,
        new: AcquireRequest,
    ) -> Option<FirstAttempt> {
        let needs_context = shared.store.fences().has_seen_failover() && current_hold_fence(shared, key).is_some();
        if needs_context || shared.settings.users.has_lock_limit(user) {
            return None;
        }
        let (rank_input, grant_step) = shared.shards.try_fast_path(key, &new, self.started_at)?;
        let script_args = AcquireAttempt { call: new.call, form: new.value_spec, level: new.level, rank_input };
        Some(FirstAttempt { script_args, queue_id: grant_step.queue_id })
    }

    /// Sends the batch and collects its replies. The future must be polled to completion.
    pub(crate) async fn run(self, path: Arc<LockPath>, caller: LinkCaller) -> BatchReplies {
        let (Batch { started_at, calls }, Shared { clock, store, tasks, holds, .. }) = (self, &*path.shared);
        let _task_guard = tasks.begin();
        // The current fence matters only if the master may have changed. On such a link, a batch has just one call.
        let active_fence = if let [call] = &calls[..] { holds.by_key.fence(&call.key, started_at) } else { None };
        let times = ScriptContext { active_fence, ..clock.script_context(&grant_step_without_waiters(started_at, 0)) };
        let run = async |steps: &[BatchScriptCall<'_>]| {
            let replies = catch_panic(store.run_batch(&caller, steps, times)).await;
            replies.unwrap_or_else(|Panicked| Err(CallError::Lost("internal error in Lockgate".into()).into()))
        };
        let steps: Vec<BatchScriptCall<'_>> = calls.iter().map(BatchedCall::script_call).collect();
        let (replies, was_refused) = match run(&steps).await {
            Ok(replies) => (replies, false),
            // The user's permissions have changed since `may_batch`. Nothing has run, so each call is resent alone.
            Err(error) if error.is_denied() => {
                let mut replies = Vec::new();
                for step in steps.chunks(1) {
                    replies.extend(Box::pin(run(step)).await.unwrap_or_else(|error| vec![Err(error)]));
                }
                (replies, true)
            }
            Err(error) => (steps.iter().map(|_| Err(error.clone())).collect(), false),
        };
        let (calls, replies) = (calls.into_iter(), replies.into_iter());
        BatchReplies { calls, replies, started_at, replied_at: clock.now(), was_refused, _task_guard }
    }
}

impl BatchedCall {
    fn script_call(&self) -> BatchScriptCall<'_> {
        let operation = match &self.command {
            BatchedCommand::Acquire(_, _, first) | BatchedCommand::SetNx(_, first) => {
                BatchOperation::Acquire(&first.script_args)
            }
            BatchedCommand::Release(owner, fence) => BatchOperation::Release(owner.as_bytes(), *fence),
        };
        BatchScriptCall { key: &self.key, is_rule_key: self.is_rule_key, operation }
    }
}

impl BatchReplies {
    /// Handles the reply to the next call, which the client of `ctx` made.
    pub(crate) fn finish_next(
        &mut self,
        path: &Arc<LockPath>,
        ctx: &RequestContext<LinkCaller>,
        is_connected: bool,
    ) -> BatchOutcome<LinkCaller> {
        let Some(BatchedCall { key, is_rule_key, command }) = self.calls.next() else { return BatchOutcome::Abandoned };
        let Some(reply) = self.replies.next() else { return BatchOutcome::Abandoned };
        let (started_at, now) = (self.started_at, self.replied_at);
        let call = RepliedCall { path, ctx, key: &key, is_rule_key, started_at };
        let (stage, request) = match command {
            BatchedCommand::Release(owner, fence) => return BatchOutcome::Answered(call.release(&owner, fence, reply)),
            BatchedCommand::Acquire(_, rule, first) if !is_connected => return call.abandon(&first, rule, reply),
            BatchedCommand::SetNx(set_nx, first) if !is_connected => {
                return call.abandon(&first, Some(set_nx.rule), reply);
            }
            BatchedCommand::Acquire(args, rule, first) => {
                let lease = FirstLease::new(lease_ms_or_zero(&first.script_args.form), args.binding, started_at);
                match call.settle(&first, Some(&lease), reply) {
                    Ok(answer) => {
                        let result = AcquireCall { path, ctx, key: &key, args: &args }.reply(&lease, answer, now);
                        call.track(&first, rule).finish(&result, lease.lease_ms, now);
                        return BatchOutcome::Answered(result.into());
                    }
                    Err(stage) => (stage, Request::Lock(Some(key), LockCommand::Acquire(args))),
                }
            }
            BatchedCommand::SetNx(set_nx, first) => match call.settle(&first, None, reply) {
                Ok(answer) => {
                    let result = SetNxCall { path, ctx, key: &key, set_nx: &set_nx }.result(Ok(Some(answer)), now);
                    call.track(&first, Some(set_nx.rule.clone())).finish_set_nx(&result, set_nx.lease, now);
                    return BatchOutcome::Answered(Answer::from_set_nx(key, set_nx, result));
                }
                Err(stage) => (stage, Request::SetNx(key, set_nx)),
            },
        };
        BatchOutcome::Continues(Call { request, stage })
    }
}

struct RepliedCall<'a> {
    path: &'a Arc<LockPath>,
    ctx: &'a RequestContext<LinkCaller>,
    key: &'a LockKey,
    is_rule_key: bool,
    started_at: MonotonicTime,
}

impl RepliedCall<'_> {
    /// Returns the call's answer if the client can have it at once. Otherwise returns the stage from which the call must continue.
    fn settle(
        &self,
        first: &FirstAttempt,
        lease: Option<&FirstLease>,
        reply: BatchReply,
    ) -> Result<AcquireResult, Stage<LinkCaller>> {
        let LockPath { shared, grants, .. } = &**self.path;
        let _panic_guard = PanicGuard::new(&shared.shards, self.key, first.queue_id);
        match self.report_attempt(first, reply) {
            Some(NextAction::Answer(AcquireResult::NotGranted)) => Ok(AcquireResult::NotGranted),
            Some(NextAction::Answer(answer @ AcquireResult::Granted { is_new: true, .. }))
                if !grants.needs_grant_confirmation() && !lease.is_some_and(|lease| lease.needs_renewal(shared)) =>
            {
                Ok(answer)
            }
            next => Err(Stage::Attempted(self.waiter(first).suspend(next, self.started_at))),
        }
    }

    /// Ends the call of a client that has disconnected.
    fn abandon(&self, first: &FirstAttempt, rule: Option<Arc<str>>, reply: BatchReply) -> BatchOutcome<LinkCaller> {
        let _panic_guard = PanicGuard::new(&self.path.shared.shards, self.key, first.queue_id);
        // Remove the call from its queue before passing on the reply, so that the queue undoes any grant.
        drop(self.waiter(first));
        self.report_attempt(first, reply);
        // Dropping the tracker without finishing it counts the request as cancelled.
        drop(self.track(first, rule));
        BatchOutcome::Abandoned
    }

    /// Passes the reply to the call's queue, and returns the call's next action.
    fn report_attempt(&self, first: &FirstAttempt, reply: BatchReply) -> Option<NextAction> {
        let RepliedCall { path, ctx, key, is_rule_key, started_at } = *self;
        let attempt = &first.script_args;
        let grant_step = grant_step_without_waiters(started_at, first.queue_id);
        let (store, times) = (&path.shared.store, path.shared.clock.script_context(&grant_step));
        let acquired = reply.and_then(|reply| store.parse_acquire_reply(reply, key, attempt, &[], times, is_rule_key));
        on_attempt_result(path, key, attempt.call, &grant_step, acquired, &ctx.service).next
    }

    /// Builds the call's guard from a rebuilt request, since a batch keeps none. The guard never reads `actor` or the waiter limit.
    fn waiter(&self, FirstAttempt { script_args, .. }: &FirstAttempt) -> WaiterGuard<LinkCaller> {
        let request = AcquireRequest {
            call: script_args.call,
            actor: Actor::Call(script_args.call),
            value_spec: script_args.form.clone(),
            level: script_args.level,
            may_wait: false,
            ticket_ms: 0,
            max_waiters_override: None,
            position: None,
            deadline: None,
        };
        WaiterGuard::new(self.path, self.key, request, &self.ctx.service)
    }

    fn track<'a>(&'a self, first: &'a FirstAttempt, rule: Option<Arc<str>>) -> RequestTracker<'a> {
        let (keys, owner) = (slice::from_ref(self.key), first.script_args.form.display_owner());
        let (by, since) = (self.ctx.client_identity(), self.started_at);
        self.path.shared.stats.track(TrackedRequest { keys, owner, by, rule, wait_ms: 0, since, is_batched: true })
    }

    fn release(&self, owner: &OwnerId, fence: Option<Fence>, reply: BatchReply) -> Answer {
        let RepliedCall { path, ctx, key, started_at, .. } = *self;
        let shared = &*path.shared;
        let (grant_step, by) = (&grant_step_without_waiters(started_at, 0), &ctx.client_identity());
        let times = shared.clock.script_context(grant_step);
        let freed = reply.and_then(|reply| shared.store.parse_release_reply(reply, key, false, &[], times));
        let ended = Release { path, by, key, owner: Some(owner), fence, grant_step }.on_result(freed, &ctx.service);
        let result = release_reply(shared, ctx, key, owner, ended);
        admission::record_denial(shared, ctx, Some(key), &result);
        result.into()
    }
}
