//! Batches non-waiting calls on keys that have no other call on this node. Such calls need no decisions while their script is in flight, so
//! they share one script and have no future of their own. They finish through the same functions as other calls. Only a call that its reply
//! does not settle continues as a future.

use std::future::Future;
use std::pin::Pin;
use std::slice;
use std::sync::Arc;

use lockgate_core::domain::{Fence, LockKey, MonotonicTime, OwnerId};
use lockgate_core::locks::{AcquireRequest, AcquireResult};
use lockgate_resp::commands::lock_args::{AcquireArgs, ConnectionBinding, LockCommand};
use lockgate_store::{
    AcquireAttempt, BatchOperation, BatchScriptCall, MAX_BATCH_CALLS, ScriptReply, Store, StoreError,
};
use lockgate_telemetry::events::EventClient;
use lockgate_telemetry::panic_guard::{Panicked, catch_panic};
use lockgate_upstream::call::{CallError, Caller};

use super::acquire::Acquires;
use super::admission::Admission;
use super::queue_driver::{PanicGuard, grant_step_without_waiters};
use super::release::{ReleaseRequest, Releases};
use super::set_nx::SetNxCalls;
use super::set_nx_request::{SetNx, SetNxAnswer};
use super::shards::Shards;
use super::shards::entry::NextAction;
use super::waiter::{WaiterGuard, Waiters, lease_ms_or_zero};
use crate::clock::Clock;
use crate::context::RequestContext;

use crate::holds::Holds;
use crate::peers::InheritedPositions;
use crate::renewal::{FirstLease, KeepaliveRegistry};
use crate::reply::LockReply;
use crate::settings::LockSettings;
use crate::shared::Shared;
use crate::stats::Stats;
use crate::tasks::{BackgroundTaskGuard, BackgroundTasks};

/// Calls that share one script, master, database and upstream identity. A batch must be sent, and each of its calls finished.
pub struct Batch {
    /// The arrival of the first call. The others arrive in the same worker iteration and share this time.
    started_at: MonotonicTime,
    calls: Vec<BatchedCall>,
}

/// A call that has been admitted to a batch.
pub struct BatchedCall {
    key: LockKey,
    is_rule_key: bool,
    command: BatchedCommand,
}

enum BatchedCommand {
    Acquire(AcquireArgs, FirstAttempt),
    SetNx(SetNx, FirstAttempt),
    Release(OwnerId, Option<Fence>),
}

/// The attempt of a fast-path call.
struct FirstAttempt {
    request: AcquireRequest,
    script_args: AcquireAttempt,
    /// The ID of the queue that is created if another call arrives for the key.
    queue_id: u64,
}

/// The results of a batch.
pub struct BatchReplies {
    pub calls: Vec<BatchedCall>,
    /// One reply per call, in the same order.
    pub replies: Vec<Result<ScriptReply, StoreError>>,
    pub span: BatchSpan,
    /// The upstream's ACL refused the batch, and its calls were sent again one by one.
    pub was_refused: bool,
    /// Shutdown waits until this is dropped.
    pub task_guard: BackgroundTaskGuard,
}

/// The time from the arrival of a batch's calls to that of their replies.
#[derive(Clone, Copy)]
pub struct BatchSpan {
    pub started_at: MonotonicTime,
    pub replied_at: MonotonicTime,
}

/// The answer to a batched call, or a future that produces it.
pub enum MaybeReady<T> {
    Ready(T),
    /// Must be polled immediately. Dropping it afterwards means that the client disconnected.
    Pending(Pin<Box<dyn Future<Output = T>>>),
}

/// The state of a batched call after its reply.
pub enum BatchCallOutcome {
    /// The reply to a `LOCK.*` command.
    Lock(MaybeReady<LockReply>),
    /// The answer to a `SET NX`.
    SetNx(SetNx, MaybeReady<SetNxAnswer>),
    /// The client disconnected. Any grant is being undone.
    Abandoned,
}

impl Batch {
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    pub fn is_full(&self) -> bool {
        self.calls.len() >= MAX_BATCH_CALLS
    }
}

impl BatchedCall {
    fn step(&self) -> BatchScriptCall<'_> {
        let transition = match &self.command {
            BatchedCommand::Acquire(_, first) | BatchedCommand::SetNx(_, first) => {
                BatchOperation::Acquire(&first.script_args)
            }
            BatchedCommand::Release(owner, fence) => BatchOperation::Release(owner.as_bytes(), *fence),
        };
        BatchScriptCall { key: &self.key, is_rule_key: self.is_rule_key, operation: transition }
    }
}

/// Fills, sends and finishes batches.
pub struct Batches {
    clock: Clock,
    settings: Arc<LockSettings>,
    store: Arc<Store>,
    shards: Arc<Shards>,
    tasks: Arc<BackgroundTasks>,
    keepalives: Arc<KeepaliveRegistry>,
    holds: Arc<Holds>,
    stats: Arc<Stats>,
    inherited_positions: Arc<InheritedPositions>,
    admission: Arc<Admission>,
    waiters: Arc<Waiters>,
    acquires: Arc<Acquires>,
    set_nx_calls: Arc<SetNxCalls>,
    releases: Arc<Releases>,
}

impl Batches {
    pub fn new(
        shared: &Shared,
        inherited_positions: Arc<InheritedPositions>,
        admission: Arc<Admission>,
        waiters: Arc<Waiters>,
        acquires: Arc<Acquires>,
        set_nx_calls: Arc<SetNxCalls>,
        releases: Arc<Releases>,
    ) -> Arc<Self> {
        let Shared { clock, settings, store, shards, tasks, keepalives, holds, stats, .. } = shared.clone();
        Arc::new(Batches {
            clock,
            settings,
            store,
            shards,
            tasks,
            keepalives,
            holds,
            stats,
            inherited_positions,
            admission,
            waiters,
            acquires,
            set_nx_calls,
            releases,
        })
    }

    pub fn new_batch(&self) -> Batch {
        Batch { started_at: self.clock.now(), calls: Vec::new() }
    }

    /// Adds a `LOCK.*` command to `batch`. Returns the command if it must run alone.
    pub fn add_to_batch(
        &self,
        batch: &mut Batch,
        user: &[u8],
        key: &LockKey,
        command: LockCommand,
    ) -> Option<LockCommand> {
        if self.admission.admit_command(user, &command).is_err() {
            return Some(command);
        }
        let command = match command {
            LockCommand::Acquire(args) if args.wait_ms == 0 && self.can_renew(key, &args) => {
                match self.prepare_first_attempt(
                    batch,
                    user,
                    key,
                    self.acquires.build_acquire_request(&args, key, user),
                ) {
                    Some(first) => BatchedCommand::Acquire(args, first),
                    None => return Some(LockCommand::Acquire(args)),
                }
            }
            LockCommand::Release { owner, fence, .. } if self.shards.is_key_idle(key) => {
                BatchedCommand::Release(owner, fence)
            }
            command => return Some(command),
        };
        let is_rule_key = self.settings.is_rule_key(key);
        batch.calls.push(BatchedCall { key: key.clone(), is_rule_key, command });
        None
    }

    /// Adds a `SET NX` to `batch`. Returns it if it must run alone.
    pub fn add_set_nx_to_batch(&self, batch: &mut Batch, user: &[u8], key: &LockKey, set_nx: SetNx) -> Option<SetNx> {
        if self.admission.admit_set_nx().is_err() || self.inherited_positions.has_entries() {
            return Some(set_nx);
        }
        let set_nx = self.admission.apply_user_limits(user, set_nx);
        let Some(first) =
            self.prepare_first_attempt(batch, user, key, self.set_nx_calls.build_set_nx_request(key, &set_nx))
        else {
            return Some(set_nx);
        };
        let command = BatchedCommand::SetNx(set_nx, first);
        batch.calls.push(BatchedCall { key: key.clone(), is_rule_key: true, command });
        None
    }

    fn can_renew(&self, key: &LockKey, args: &AcquireArgs) -> bool {
        // Repeating a renewed lock moves its deadline, which only an unbatched call does.
        let owner = args.owner.as_bytes();
        !self.keepalives.is_renewed(key, owner)
            && (args.binding == ConnectionBinding::None
                || (self.admission.check_upstream().is_ok() && self.admission.check_renewal(key, args).is_ok()))
    }

    /// Returns `None` if the call needs a queue, its user's lock count from other nodes, or its own script context.
    fn prepare_first_attempt(
        &self,
        batch: &Batch,
        user: &[u8],
        key: &LockKey,
        request: AcquireRequest,
    ) -> Option<FirstAttempt> {
        let needs_context = self.store.fences().has_seen_failover() && self.waiters.current_hold_fence(key).is_some();
        if needs_context || self.admission.has_lock_limit(user) {
            return None;
        }
        let (rank_input, grant_step) = self.shards.try_fast_path(key, &request, batch.started_at)?;
        let script_args =
            AcquireAttempt { call: request.call, form: request.value_spec.clone(), level: request.level, rank_input };
        Some(FirstAttempt { request, script_args, queue_id: grant_step.queue_id })
    }

    /// Whether calls over `caller` may share a script; `None` if the upstream could not be asked.
    pub async fn may_batch<C: Caller>(&self, caller: &C) -> Option<bool> {
        self.store.probe_batch_permission(caller).await
    }

    /// Sends `batch`, on the first poll if the master of `caller` is known. Must be polled to completion.
    pub async fn send_batch<C: Caller>(&self, caller: C, batch: Batch) -> BatchReplies {
        let (task_guard, mut times) =
            (self.tasks.begin(), self.clock.script_context(&grant_step_without_waiters(batch.started_at, 0)));
        // Only a single call can be sent on a link whose master is still unidentified, and so may have changed.
        if let [call] = &batch.calls[..] {
            times.active_fence = self.holds.by_key.fence(&call.key, batch.started_at);
        }
        let run = async |steps: &[BatchScriptCall<'_>]| match catch_panic(self.store.run_batch(&caller, steps, times))
            .await
        {
            Ok(replies) => replies,
            Err(Panicked) => Err(CallError::Lost("internal error in Lockgate".into()).into()),
        };
        let steps: Vec<BatchScriptCall<'_>> = batch.calls.iter().map(BatchedCall::step).collect();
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
        let span = BatchSpan { started_at: batch.started_at, replied_at: self.clock.now() };
        BatchReplies { calls: batch.calls, replies, span, was_refused, task_guard }
    }

    /// Handles the reply to one batched call.
    pub fn finish_batched_call<C: Caller>(
        self: &Arc<Self>,
        (ctx, by): (&RequestContext<C>, &EventClient),
        call: BatchedCall,
        reply: Result<ScriptReply, StoreError>,
        span: BatchSpan,
        is_connected: bool,
    ) -> BatchCallOutcome {
        let BatchedCall { key, is_rule_key, command } = call;
        let end = BatchReplyContext { batches: self, ctx, by, key, is_rule_key, span, is_connected };
        match command {
            BatchedCommand::Acquire(args, first) => end.finish_acquire(args, first, reply),
            BatchedCommand::SetNx(set_nx, first) => end.finish_set_nx(set_nx, first, reply),
            BatchedCommand::Release(owner, fence) => end.finish_release(&owner, fence, reply),
        }
    }
}

/// The context for handling the reply to one batched call.
struct BatchReplyContext<'a, C> {
    batches: &'a Arc<Batches>,
    ctx: &'a RequestContext<C>,
    by: &'a EventClient,
    key: LockKey,
    is_rule_key: bool,
    span: BatchSpan,
    is_connected: bool,
}

/// The state of a batched call after its first attempt.
enum AfterAttempt<C: Caller> {
    Answered(AcquireResult),
    Continues(Box<(WaiterGuard<C>, Option<NextAction>)>),
    Abandoned,
}

impl<C: Caller> BatchReplyContext<'_, C> {
    fn apply_attempt_reply(
        &self,
        first: FirstAttempt,
        lease: Option<&FirstLease>,
        reply: Result<ScriptReply, StoreError>,
    ) -> AfterAttempt<C> {
        let BatchReplyContext { batches, ctx, key, .. } = self;
        let (FirstAttempt { request, script_args, queue_id }, store) = (first, &batches.store);
        let _panic_guard = PanicGuard::new(&batches.shards, key, queue_id);
        let grant_step = grant_step_without_waiters(self.span.started_at, queue_id);
        let times = batches.clock.script_context(&grant_step);
        let acquired =
            reply.and_then(|reply| store.parse_acquire_reply(reply, key, &script_args, &[], times, self.is_rule_key));
        let waiter = |request| WaiterGuard::for_fast_path(&batches.waiters, key, request, &ctx.service);
        let tried =
            || batches.waiters.on_attempt_result(key, script_args.call, &grant_step, acquired, &ctx.service).next;
        if !self.is_connected {
            // Leave before the queue sees the reply, so that the queue undoes a grant.
            drop(waiter(request));
            tried();
            return AfterAttempt::Abandoned;
        }
        match tried() {
            Some(NextAction::Answer(answer)) if batches.waiters.is_answer_final(&answer, lease) => {
                AfterAttempt::Answered(answer)
            }
            next => AfterAttempt::Continues(Box::new((waiter(request), next))),
        }
    }

    fn finish_acquire(
        self,
        args: AcquireArgs,
        first: FirstAttempt,
        reply: Result<ScriptReply, StoreError>,
    ) -> BatchCallOutcome {
        let lease_ms = lease_ms_or_zero(&first.request.value_spec);
        let lease = FirstLease::new(lease_ms, args.binding, self.span.started_at);
        let after = self.apply_attempt_reply(first, Some(&lease), reply);
        let BatchReplyContext { batches, ctx, by, key, span, .. } = self;
        let tracker =
            || batches.stats.track_request_since(slice::from_ref(&key), args.owner.as_bytes(), by, 0, span.started_at);
        let (mut waiter, mut next) = match after {
            AfterAttempt::Continues(rest) => *rest,
            AfterAttempt::Abandoned => {
                drop(tracker());
                return BatchCallOutcome::Abandoned;
            }
            AfterAttempt::Answered(answer) => {
                let reply = batches.acquires.acquire_reply(ctx, &key, &args, &lease, answer);
                tracker().finish_at(&reply, lease_ms, span.replied_at);
                batches.admission.record_denial(ctx, Some(&key), &reply);
                return BatchCallOutcome::Lock(MaybeReady::Ready(reply.into()));
            }
        };
        let (batches, ctx, by) = (batches.clone(), ctx.clone(), by.clone());
        BatchCallOutcome::Lock(MaybeReady::Pending(Box::pin(async move {
            let tracker = batches.stats.track_request_since(
                slice::from_ref(&key),
                args.owner.as_bytes(),
                &by,
                0,
                span.started_at,
            );
            let answer = waiter.wait_for_answer(&ctx, &mut next, None, Some(&lease), || true).await;
            let reply = batches.acquires.finish_acquire(&ctx, &key, &args, &lease, answer).await;
            tracker.finish(&reply, lease_ms);
            batches.admission.record_denial(&ctx, Some(&key), &reply);
            reply.into()
        })))
    }

    fn finish_set_nx(
        self,
        set_nx: SetNx,
        first: FirstAttempt,
        reply: Result<ScriptReply, StoreError>,
    ) -> BatchCallOutcome {
        let after = self.apply_attempt_reply(first, None, reply);
        let BatchReplyContext { batches, ctx, by, key, span, .. } = self;
        let answer = match after {
            AfterAttempt::Abandoned => {
                drop(batches.stats.track_request_since(slice::from_ref(&key), &set_nx.value, by, 0, span.started_at));
                return BatchCallOutcome::Abandoned;
            }
            AfterAttempt::Answered(answer) => {
                MaybeReady::Ready(batches.set_nx_calls.set_nx_answer(ctx, &key, &set_nx, Ok(Some(answer))))
            }
            AfterAttempt::Continues(rest) => {
                let (batches, ctx, set_nx, (mut waiter, mut next)) =
                    (batches.clone(), ctx.clone(), set_nx.clone(), *rest);
                MaybeReady::Pending(Box::pin(async move {
                    let answer = waiter.wait_for_answer(&ctx, &mut next, None, None, || true).await;
                    batches.set_nx_calls.set_nx_answer(&ctx, &key, &set_nx, answer)
                }))
            }
        };
        BatchCallOutcome::SetNx(set_nx, answer)
    }

    fn finish_release(
        self,
        owner: &OwnerId,
        fence: Option<Fence>,
        reply: Result<ScriptReply, StoreError>,
    ) -> BatchCallOutcome {
        let BatchReplyContext { batches, ctx, by, key, span, .. } = self;
        let grant_step = grant_step_without_waiters(span.started_at, 0);
        let freed = reply.and_then(|reply| {
            batches.store.parse_release_reply(reply, &key, false, &[], batches.clock.script_context(&grant_step))
        });
        let ending = ReleaseRequest { by, key: &key, owner: Some(owner), fence, grant_step: &grant_step };
        let ended = batches.releases.on_release_result(&ending, freed, &ctx.service);
        let reply = batches.releases.release_reply(ctx, &key, owner, ended);
        batches.admission.record_denial(ctx, Some(&key), &reply);
        BatchCallOutcome::Lock(MaybeReady::Ready(reply.into()))
    }
}
