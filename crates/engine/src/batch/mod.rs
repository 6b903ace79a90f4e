//! The way of every lock call: it is added to a batch, the batch is sent, and each of its calls is finished with its reply.
//!
//! A release, and an acquire on a key without other calls, put their script into the batch. They need no future of their
//! own unless the reply leaves more to do. Any other call has no script there, and [continues](CallOutcome::Continues) at once.

mod pending;
mod request;

pub use pending::{CallOutcome, PendingCall};
pub use request::{LockAnswer, Request};

use std::ops::ControlFlow;
use std::sync::Arc;
use std::vec;

use futures_util::future::LocalBoxFuture;
use lockgate_core::domain::MonotonicTime;
use lockgate_libraries::set_nx::SetNxRequest;
use lockgate_libraries::set_nx::{self, SetNxRunner};
use lockgate_locks::call::acquire::{self, Acquirer};
use lockgate_locks::call::release::{Release, Releaser};
use lockgate_locks::call::{Admission, Attempt, CallStage, Submitter, Waiters, abandon_first_attempt};
use lockgate_locks::context::RequestContext;
use lockgate_locks::events::EventStream;
use lockgate_locks::holds::Holds;
use lockgate_locks::queue_driver::empty_grant_input;
use lockgate_locks::queue_driver::script_context;
use lockgate_locks::wait_queues::WaitQueues;
use lockgate_node::Node;
use lockgate_node::tasks::BackgroundTaskGuard;
use lockgate_resp::commands::lock_args::{AcquireArgs, LockCommand};
use lockgate_store::{BatchScriptCall, MAX_BATCH_CALLS, ScriptContext, ScriptReply, Store, StoreError};
use lockgate_telemetry::panic_guard::{Panicked, catch_panic};
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;

/// A batch has room for this many calls at first, and then for all. A call is a large struct, so growing in steps is costly.
const SMALL_BATCH_CALLS: usize = 4;

/// Fills, sends and finishes batches.
pub struct Batcher {
    pub node: Arc<Node>,
    pub wait_queues: Arc<WaitQueues>,
    pub holds: Arc<Holds>,
    pub stream: EventStream,
    pub admission: Arc<Admission>,
    pub waiters: Arc<Waiters>,
    pub acquirer: Arc<Acquirer>,
    pub set_nx: Arc<SetNxRunner>,
    pub releaser: Arc<Releaser>,
}

/// Lock calls that go to one master and database together, as one user. A batch must be sent, and each of its calls finished.
#[must_use]
pub struct Batch {
    /// When the first call arrived. The other calls arrive within a round trip, and share this time.
    started_at: MonotonicTime,
    calls: Vec<Call>,
    is_closed: bool,
}

enum Call {
    /// A `LOCK.ACQUIRE`, with the pattern of the `[[lock_keys]]` rule that matches its key.
    Acquire(Attempt, AcquireArgs, Option<Arc<str>>),
    SetNx(Attempt, SetNxRequest),
    Release(Release),
    /// A call without a script in the batch.
    Pending(PendingCall),
}

#[must_use]
pub enum SentBatch {
    /// The first poll queues the script on its link, unless it has to wait for the master's identification or recovery. The future must be
    /// polled to completion, even if all clients of the batch have disconnected.
    InFlight(LocalBoxFuture<'static, BatchReplies>),
    /// The batch had no script, so its call can be finished at once.
    NoScript(BatchReplies),
}

/// The unfinished calls of a batch, with the replies to their scripts.
pub struct BatchReplies {
    calls: vec::IntoIter<Call>,
    replies: vec::IntoIter<Result<ScriptReply, StoreError>>,
    replied_at: MonotonicTime,
    /// The upstream's ACL refused the batch, and its calls were sent again one by one.
    pub was_denied_by_acl: bool,
    /// Keeps shutdown waiting until all replies have been handled.
    _task_guard: Option<BackgroundTaskGuard>,
}

impl Batch {
    pub(crate) fn new(started_at: MonotonicTime) -> Self {
        Batch { started_at, calls: Vec::with_capacity(SMALL_BATCH_CALLS), is_closed: false }
    }

    #[inline]
    pub fn is_full(&self) -> bool {
        self.calls.len() >= MAX_BATCH_CALLS
    }

    /// Whether the batch has a call that no other can join. Such a batch must be sent at once, because the key's queue may depend on it.
    #[inline]
    pub fn is_closed(&self) -> bool {
        self.is_closed
    }

    /// Admits or refuses `request`, and adds it to the batch. Returns it, without any effect, if it needs an empty batch that is
    /// sent at once, or has to wait for the blocking call before it.
    pub(crate) fn add(
        &mut self,
        batcher: &Batcher,
        submitter: Submitter<'_>,
        service: &LinkCaller,
        mut request: Request,
    ) -> Option<Request> {
        let user = submitter.user;
        let admitted = match &mut request {
            Request::Lock(key, command) => batcher.admission.admit_command(user, key.as_ref(), command),
            Request::SetNx(key, set_nx) => batcher.set_nx.admit(user, key, set_nx),
        };
        let may_share = admitted.is_ok() && may_share_script(batcher, submitter, &request);
        let needs_script = submitter.follows_blocking_call || submitter.is_held_back || !self.calls.is_empty();
        if !may_share && needs_script {
            return Some(request);
        }
        if self.calls.len() == SMALL_BATCH_CALLS {
            self.calls.reserve_exact(MAX_BATCH_CALLS - SMALL_BATCH_CALLS);
        }
        self.is_closed = !may_share;
        if let Err(error) = admitted {
            return self.add_without_script(request, CallStage::Refused(Box::new(error)), needs_script);
        }
        let now = self.started_at;
        let call = match request {
            Request::Lock(Some(key), LockCommand::Acquire(args)) => {
                match acquire::begin(&batcher.acquirer, submitter, &key, &args, now) {
                    Some((mut attempt, rule_pattern)) => {
                        attempt.needs_previous_grant = submitter.follows_blocking_call && !self.calls.is_empty();
                        Call::Acquire(attempt, args, rule_pattern)
                    }
                    None => {
                        let request = Request::Lock(Some(key), LockCommand::Acquire(args));
                        return self.add_without_script(request, CallStage::Admitted, needs_script);
                    }
                }
            }
            Request::SetNx(key, set_nx) => match set_nx::begin(&batcher.set_nx, user, &key, &set_nx, now) {
                Some(attempt) => Call::SetNx(attempt, set_nx),
                None => return self.add_without_script(Request::SetNx(key, set_nx), CallStage::Admitted, needs_script),
            },
            Request::Lock(Some(key), LockCommand::Release { owner, fence, .. }) => {
                let Releaser { node, wait_queues, queue_driver, .. } = &*batcher.releaser;
                let Node { settings, .. } = &**node;
                let mut release = Release::new(settings, key, Some(owner), fence, now);
                if !may_share {
                    release.offer_to_waiters(wait_queues, queue_driver, service);
                }
                Call::Release(release)
            }
            request => return self.add_without_script(request, CallStage::Admitted, needs_script),
        };
        self.calls.push(call);
        None
    }

    fn add_without_script(&mut self, request: Request, stage: CallStage, needs_script: bool) -> Option<Request> {
        if needs_script {
            return Some(request);
        }
        self.is_closed = true;
        self.calls.push(Call::Pending(PendingCall { request, stage }));
        None
    }

    pub(crate) fn send(self, batcher: &Arc<Batcher>, caller: &LinkCaller) -> SentBatch {
        let Batch { started_at, calls, .. } = self;
        if let [] | [Call::Pending(_)] = calls[..] {
            return SentBatch::NoScript(BatchReplies {
                calls: calls.into_iter(),
                replies: vec::IntoIter::default(),
                replied_at: started_at,
                was_denied_by_acl: false,
                _task_guard: None,
            });
        }
        let task_guard = batcher.node.tasks.register_task();
        let batcher = batcher.clone();
        let caller = caller.clone();
        SentBatch::InFlight(Box::pin(async move {
            let Batcher { node, holds, .. } = &*batcher;
            let Node { clock, store, .. } = &**node;
            let context = match &calls[..] {
                [Call::Acquire(attempt, ..) | Call::SetNx(attempt, _)] => attempt.script_context(clock, holds),
                [Call::Release(release)] => release.script_context(clock),
                calls => {
                    let mut input = empty_grant_input(started_at, 0);
                    input.last_deadline = calls.iter().filter_map(Call::deadline).max().unwrap_or_default();
                    script_context(clock, &input)
                }
            };
            let mut script_calls = Vec::with_capacity(calls.len());
            script_calls.extend(calls.iter().filter_map(Call::script_call));
            let (replies, was_denied_by_acl) = match run_script(store, &caller, &script_calls, context).await {
                Ok(replies) => (replies, false),
                // The user's permissions have changed since `may_batch`. Nothing has run, so each call is resent alone.
                Err(error) if error.is_permission_denied() && script_calls.len() > 1 => {
                    let mut replies = Vec::new();
                    for single in script_calls.chunks(1) {
                        let reply = run_script(store, &caller, single, context).await;
                        replies.extend(reply.unwrap_or_else(|error| vec![Err(error)]));
                    }
                    (replies, true)
                }
                Err(error) => (script_calls.iter().map(|_| Err(error.clone())).collect(), false),
            };
            BatchReplies {
                calls: calls.into_iter(),
                replies: replies.into_iter(),
                replied_at: clock.now(),
                was_denied_by_acl,
                _task_guard: Some(task_guard),
            }
        }))
    }
}

/// Whether the script of `request`, if it has one, may be that of other calls too.
#[inline]
fn may_share_script(batcher: &Batcher, submitter: Submitter<'_>, request: &Request) -> bool {
    let Batcher { node, wait_queues, holds, .. } = batcher;
    let Node { clock, store, .. } = &**node;
    // After a failover, a repeat needs the fence of this node's hold, and only a batch of one carries that.
    let needs_fence = |key| store.fences().has_seen_failover() && holds.table().fence(key, clock.now()).is_some();
    match request {
        Request::Lock(Some(key), LockCommand::Acquire(args)) => {
            args.mode.is_exclusive() && store.may_share_script(key) && !needs_fence(key)
        }
        Request::SetNx(key, _) => store.may_share_script(key) && !needs_fence(key),
        Request::Lock(Some(key), LockCommand::Release { .. }) => {
            store.may_share_script(key) && (submitter.follows_call_on_key || wait_queues.is_key_idle(key))
        }
        Request::Lock(..) => false,
    }
}

/// Runs `calls` in the store. A panic there counts as a lost reply, so that every call still gets to its queue.
async fn run_script(
    store: &Store,
    caller: &LinkCaller,
    calls: &[BatchScriptCall<'_>],
    context: ScriptContext,
) -> Result<Vec<Result<ScriptReply, StoreError>>, StoreError> {
    let replies = catch_panic(store.run_batch(caller, calls, context)).await;
    replies.unwrap_or_else(|Panicked| Err(CallError::Lost("internal error in Lockgate".into()).into()))
}

impl Call {
    #[inline]
    fn deadline(&self) -> Option<MonotonicTime> {
        match self {
            Call::Acquire(attempt, ..) | Call::SetNx(attempt, _) => attempt.deadline,
            Call::Release(_) | Call::Pending(_) => None,
        }
    }

    #[inline]
    fn script_call(&self) -> Option<BatchScriptCall<'_>> {
        match self {
            Call::Acquire(attempt, ..) | Call::SetNx(attempt, _) => Some(attempt.script_call()),
            Call::Release(release) => Some(release.script_call()),
            Call::Pending(_) => None,
        }
    }
}

impl BatchReplies {
    /// Takes back the next call, which is an acquire that its client is going to submit again. Any grant is undone.
    pub(crate) fn withdraw_next(&mut self, batcher: &Batcher, service: &LinkCaller) {
        if let (Some(Call::Acquire(attempt, ..)), Some(reply)) = (self.calls.next(), self.replies.next()) {
            abandon_first_attempt(&batcher.waiters, &attempt, reply, service);
        }
    }

    /// Finishes the next call, which the client of `ctx` made.
    pub(crate) fn finish_next(&mut self, batcher: &Batcher, ctx: &RequestContext, is_connected: bool) -> CallOutcome {
        let now = self.replied_at;
        let abandon = |attempt: Attempt, rule_pattern, reply| {
            abandon_first_attempt(&batcher.waiters, &attempt, reply, &ctx.service_link);
            // Dropping the tracker without finishing it counts the request as cancelled.
            drop(attempt.track_after_reply(&batcher.stream, &batcher.node.clock, ctx.client_identity(), rule_pattern));
            CallOutcome::Abandoned
        };
        let Some(call) = self.calls.next() else { return CallOutcome::Abandoned };
        let mut reply = || self.replies.next().expect("the store returns a reply for each call");
        match call {
            Call::Acquire(attempt, _, rule_pattern) if !is_connected => abandon(attempt, rule_pattern, reply()),
            Call::SetNx(attempt, set_nx) if !is_connected => abandon(attempt, Some(set_nx.rule_pattern), reply()),
            Call::Acquire(attempt, args, rule_pattern) => {
                match acquire::finish(&batcher.acquirer, ctx, attempt, args, rule_pattern, reply(), now) {
                    ControlFlow::Break(result) => CallOutcome::Answered(result.into()),
                    ControlFlow::Continue((args, first)) => CallOutcome::continues_after(
                        Request::Lock(Some(first.attempt.key.clone()), LockCommand::Acquire(args)),
                        first,
                    ),
                }
            }
            Call::SetNx(attempt, set_nx) => {
                match set_nx::finish(&batcher.set_nx, ctx, attempt, &set_nx, reply(), now) {
                    ControlFlow::Break((key, result)) => {
                        CallOutcome::Answered(LockAnswer::from_set_nx(key, set_nx, result))
                    }
                    ControlFlow::Continue(first) => {
                        CallOutcome::continues_after(Request::SetNx(first.attempt.key.clone(), set_nx), first)
                    }
                }
            }
            Call::Release(release) => CallOutcome::Answered(release.finish(&batcher.releaser, ctx, reply()).into()),
            Call::Pending(call) => CallOutcome::Continues(call),
        }
    }
}
