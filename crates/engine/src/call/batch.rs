//! Batches non-waiting calls on keys that have no other call on this node. Such calls need no decisions while their script is in flight, so
//! they share one script and have no future of their own. They finish through the same functions as other calls. Only a call that its reply
//! does not settle continues as a future.

use std::iter::Zip;
use std::sync::Arc;
use std::{slice, vec};

use lockgate_core::domain::{Fence, LockKey, MonotonicTime, OwnerId};
use lockgate_core::locks::{AcquireRequest, AcquireResult};
use lockgate_resp::commands::lock_args::{AcquireArgs, LockCommand};
use lockgate_store::{
    AcquireAttempt, BatchOperation, BatchScriptCall, MAX_BATCH_CALLS, ScriptReply, Store, StoreError,
};
use lockgate_telemetry::panic_guard::{Panicked, catch_panic};
use lockgate_upstream::call::{CallError, Caller};

use super::acquire::Acquires;
use super::admission::Admission;
use super::pending::{Call, Stage};
use super::queue_driver::{PanicGuard, grant_step_without_waiters};
use super::release::{ReleaseRequest, Releases};
use super::request::{Answer, Request, SetNx};
use super::set_nx::SetNxCalls;
use super::shards::Shards;
use super::shards::entry::NextAction;
use super::waiter::{ResumedCall, WaiterGuard, Waiters, lease_ms_or_zero};
use crate::clock::Clock;
use crate::context::RequestContext;
use crate::holds::Holds;
use crate::peers::InheritedPositions;
use crate::renewal::{FirstLease, KeepaliveRegistry};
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

struct BatchedCall {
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

type BatchReply = Result<ScriptReply, StoreError>;

/// The unfinished calls of a batch, with their replies.
pub struct BatchReplies {
    calls: Zip<vec::IntoIter<BatchedCall>, vec::IntoIter<BatchReply>>,
    started_at: MonotonicTime,
    replied_at: MonotonicTime,
    /// The upstream's ACL refused the batch, and its calls were sent again one by one.
    pub was_refused: bool,
    /// Shutdown waits until this is dropped.
    _task_guard: BackgroundTaskGuard,
}

/// The state of a batched call after its reply.
pub enum BatchOutcome<C: Caller> {
    Answered(Answer),
    /// The call must be sent on its own at once, because it may hold a grant that only running it can undo.
    Continues(Call<C>),
    /// The client disconnected. Any grant is being undone.
    Abandoned,
}

/// Like [`BatchOutcome`], before the queue's answer is converted.
enum AfterAttempt<C: Caller> {
    Answered(AcquireResult),
    Continues(Stage<C>),
    Abandoned,
}

impl Batch {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.calls.is_empty()
    }

    #[inline]
    pub fn is_full(&self) -> bool {
        self.calls.len() >= MAX_BATCH_CALLS
    }
}

impl BatchedCall {
    #[inline]
    fn script_call(&self) -> BatchScriptCall<'_> {
        let operation = match &self.command {
            BatchedCommand::Acquire(_, first) | BatchedCommand::SetNx(_, first) => {
                BatchOperation::Acquire(&first.script_args)
            }
            BatchedCommand::Release(owner, fence) => BatchOperation::Release(owner.as_bytes(), *fence),
        };
        BatchScriptCall { key: &self.key, is_rule_key: self.is_rule_key, operation }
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

    /// Adds an admitted `request` to `batch`. Returns it if it must run alone.
    pub fn add(&self, batch: &mut Batch, user: &[u8], request: Request) -> Option<Request> {
        let first = self.prepare_first_attempt(batch, user, &request);
        let (key, command) = match (request, first) {
            (Request::SetNx(key, set_nx), Some(first)) => (key, BatchedCommand::SetNx(set_nx, first)),
            (Request::Lock(Some(key), LockCommand::Acquire(args)), Some(first)) => {
                (key, BatchedCommand::Acquire(args, first))
            }
            (Request::Lock(Some(key), LockCommand::Release { owner, fence, .. }), _)
                if self.shards.is_key_idle(&key) =>
            {
                (key, BatchedCommand::Release(owner, fence))
            }
            (request, _) => return Some(request),
        };
        let is_rule_key = matches!(command, BatchedCommand::SetNx(..)) || self.settings.is_rule_key(&key);
        batch.calls.push(BatchedCall { key, is_rule_key, command });
        None
    }

    /// Puts an acquire on the fast path. Returns `None` if it needs a queue, its user's lock count from other nodes, or its own script
    /// context.
    fn prepare_first_attempt(&self, batch: &Batch, user: &[u8], request: &Request) -> Option<FirstAttempt> {
        let (key, request) = match request {
            // Repeating a renewed lock moves its deadline, which only an unbatched call does.
            Request::Lock(Some(key), LockCommand::Acquire(args))
                if args.wait_ms == 0 && !self.keepalives.is_renewed(key, args.owner.as_bytes()) =>
            {
                (key, self.acquires.build_acquire_request(args, key, user))
            }
            Request::SetNx(key, set_nx) if !self.inherited_positions.has_entries() => {
                (key, self.set_nx_calls.build_set_nx_request(key, set_nx, true))
            }
            _ => return None,
        };
        let needs_context = self.store.fences().has_seen_failover() && self.waiters.current_hold_fence(key).is_some();
        if needs_context || self.admission.has_lock_limit(user) {
            return None;
        }
        let (rank_input, grant_step) = self.shards.try_fast_path(key, &request, batch.started_at)?;
        let script_args =
            AcquireAttempt { call: request.call, form: request.value_spec.clone(), level: request.level, rank_input };
        Some(FirstAttempt { request, script_args, queue_id: grant_step.queue_id })
    }

    /// Must be polled to completion.
    pub async fn run<C: Caller>(self: Arc<Self>, caller: C, batch: Batch) -> BatchReplies {
        let (_task_guard, mut times) =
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
        let steps: Vec<BatchScriptCall<'_>> = batch.calls.iter().map(BatchedCall::script_call).collect();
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
        let (started_at, replied_at) = (batch.started_at, self.clock.now());
        BatchReplies { calls: batch.calls.into_iter().zip(replies), started_at, replied_at, was_refused, _task_guard }
    }

    /// Handles the reply to the next call in `replies`, which the client of `ctx` made.
    pub fn finish_next<C: Caller>(
        &self,
        replies: &mut BatchReplies,
        ctx: &RequestContext<C>,
        is_connected: bool,
    ) -> BatchOutcome<C> {
        let Some((call, reply)) = replies.calls.next() else { return BatchOutcome::Abandoned };
        let (BatchedCall { key, is_rule_key, command }, started_at, now) =
            (call, replies.started_at, replies.replied_at);
        let attempt = AttemptContext { ctx, key: &key, is_rule_key, started_at, is_connected };
        BatchOutcome::Answered(match command {
            BatchedCommand::Acquire(args, first) => {
                let lease = FirstLease::new(lease_ms_or_zero(&first.request.value_spec), args.binding, started_at);
                match self.finish_attempt(attempt, first, Some(&lease), reply) {
                    AfterAttempt::Answered(answer) => {
                        self.acquires.answer_batched(ctx, &key, &args, &lease, answer, now)
                    }
                    AfterAttempt::Continues(stage) => {
                        let request = Request::Lock(Some(key), LockCommand::Acquire(args));
                        return BatchOutcome::Continues(Call { request, stage });
                    }
                    AfterAttempt::Abandoned => return BatchOutcome::Abandoned,
                }
            }
            BatchedCommand::SetNx(set_nx, first) => match self.finish_attempt(attempt, first, None, reply) {
                AfterAttempt::Answered(answer) => {
                    self.set_nx_calls.answer_batched(ctx, key, set_nx, answer, (started_at, now))
                }
                AfterAttempt::Continues(stage) => {
                    return BatchOutcome::Continues(Call { request: Request::SetNx(key, set_nx), stage });
                }
                AfterAttempt::Abandoned => return BatchOutcome::Abandoned,
            },
            BatchedCommand::Release(owner, fence) => self.finish_release(attempt, &owner, fence, reply),
        })
    }

    fn finish_attempt<C: Caller>(
        &self,
        AttemptContext { ctx, key, is_rule_key, started_at, is_connected }: AttemptContext<'_, C>,
        FirstAttempt { request, script_args, queue_id }: FirstAttempt,
        lease: Option<&FirstLease>,
        reply: BatchReply,
    ) -> AfterAttempt<C> {
        let _panic_guard = PanicGuard::new(&self.shards, key, queue_id);
        let grant_step = grant_step_without_waiters(started_at, queue_id);
        let times = self.clock.script_context(&grant_step);
        let acquired =
            reply.and_then(|reply| self.store.parse_acquire_reply(reply, key, &script_args, &[], times, is_rule_key));
        let waiter = |request| WaiterGuard::for_fast_path(&self.waiters, key, request, &ctx.service);
        let report = || self.waiters.on_attempt_result(key, script_args.call, &grant_step, acquired, &ctx.service).next;
        if !is_connected {
            // Leave before the queue sees the reply, so that the queue undoes a grant.
            drop(waiter(request));
            report();
            // An unfinished tracker counts the request as cancelled.
            let (owner, by) = (script_args.form.display_owner(), ctx.client_identity());
            drop(self.stats.track_request(slice::from_ref(key), owner, &by, 0, started_at));
            return AfterAttempt::Abandoned;
        }
        match report() {
            Some(NextAction::Answer(answer)) if self.waiters.is_answer_final(&answer, lease) => {
                AfterAttempt::Answered(answer)
            }
            next => {
                let resumed = ResumedCall { waiter: waiter(request), next, started_at };
                AfterAttempt::Continues(Stage::Attempted(Box::new(resumed)))
            }
        }
    }

    fn finish_release<C: Caller>(
        &self,
        AttemptContext { ctx, key, started_at, .. }: AttemptContext<'_, C>,
        owner: &OwnerId,
        fence: Option<Fence>,
        reply: BatchReply,
    ) -> Answer {
        let (grant_step, by) = (grant_step_without_waiters(started_at, 0), ctx.client_identity());
        let times = self.clock.script_context(&grant_step);
        let freed = reply.and_then(|reply| self.store.parse_release_reply(reply, key, false, &[], times));
        let release = ReleaseRequest { by: &by, key, owner: Some(owner), fence, grant_step: &grant_step };
        let ended = self.releases.on_release_result(&release, freed, &ctx.service);
        let result = self.releases.release_reply(ctx, key, owner, ended);
        self.admission.record_denial(ctx, Some(key), &result);
        result.into()
    }
}

/// What is known about a batched call besides its command.
struct AttemptContext<'a, C> {
    ctx: &'a RequestContext<C>,
    key: &'a LockKey,
    is_rule_key: bool,
    started_at: MonotonicTime,
    is_connected: bool,
}
