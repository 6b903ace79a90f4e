//! The entry points for lock calls. [`LockService::submit`] admits a request and returns a call. The session then runs the call serially,
//! sends it in its pipeline, or adds it to a batch. All futures must be polled inside a `LocalSet`.
//!
//! The entry points take a [`LinkCaller`] and box their futures, so that the lock code is compiled and optimized once, in this crate.

use std::rc::Rc;
use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use lockgate_core::domain::{Db, Fence, LockKey};
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::commands::set_nx::SetNxArgs;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::Caller;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::router::Router;

use super::LockService;
use crate::call::acquire::AcquireCall;
use crate::call::acquire_all::acquire_all;
use crate::call::set_nx::{self, SetNxCall};
use crate::call::{
    BatchOutcome, BatchReplies, CallStage, LockAnswer, LockCallBatch, Request, Requester, SentRequest, SubmittedCall,
    admission, release, update,
};
use crate::confirmation::GuardedWrite;
use crate::context::RequestContext;
use crate::deadlock::PipelinedReleases;
use crate::error::LockError;
use crate::forwarded::WriteObserver;
use crate::freeze;
use crate::query::{history, holder_list, listing, observe};
use crate::reply::{CallResult, LockReply};
use crate::settings::LockKeyRule;

impl LockService {
    /// Builds the lock request for a `SET NX` on a key that matches the `[[lock_keys]]` rule `rule`.
    #[inline]
    pub fn set_nx_request(&self, db: Db, rule: &LockKeyRule, args: &SetNxArgs<'_>) -> Request {
        let key = LockKey::new(db, args.key);
        let set_nx = set_nx::set_nx_from_rule(&self.shared, &key, rule, args);
        Request::SetNx(key, set_nx)
    }

    #[inline]
    pub fn write_observer(&self) -> WriteObserver<'_> {
        WriteObserver(&self.shared)
    }

    /// Admits or refuses a request of `user`. A refusal is answered, counted and audited when the call runs.
    #[inline]
    pub fn submit<C: Caller>(&self, user: &[u8], mut request: Request) -> SubmittedCall<C> {
        let stage = match admission::admit_request(&self.shared, user, &mut request) {
            Ok(()) => CallStage::Admitted,
            Err(error) => CallStage::Refused(Box::new(error)),
        };
        SubmittedCall { request, stage }
    }

    /// Runs `call` outside any batch. Cancel-safe: dropping the future means that the client disconnected or was unblocked.
    pub fn run<'a>(
        &'a self,
        ctx: &'a RequestContext<LinkCaller>,
        call: SubmittedCall<LinkCaller>,
        requester: &'a dyn Requester,
    ) -> LocalBoxFuture<'a, LockAnswer> {
        self.run_call(ctx, call, requester)
    }

    /// Like [`Self::run`], but queues the call's script on the upstream link before returning, so that later commands can be pipelined.
    pub fn send_pipelined(
        self: &Arc<Self>,
        ctx: RequestContext<LinkCaller>,
        call: SubmittedCall<LinkCaller>,
        requester: impl Requester + 'static,
    ) -> SentRequest<LockAnswer> {
        let service = self.clone();
        SentRequest::start(Box::pin(async move { service.run(&ctx, call, &requester).await }))
    }

    /// Submits and runs a `LOCK.*` command. Meant for tests: it is generic, so each calling crate compiles all lock code again.
    pub async fn run_command<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        command: LockCommand,
        requester: &dyn Requester,
    ) -> LockReply {
        self.run_call(ctx, self.submit(&ctx.user, Request::from_command(ctx.db, command)), requester).await.into()
    }

    pub fn new_batch(&self) -> LockCallBatch {
        LockCallBatch::new(self.shared.now())
    }

    /// Whether the upstream's ACL lets `caller` run the batch script; `None` if the upstream could not be asked.
    pub fn may_batch<C: Caller>(&self, caller: &C) -> impl Future<Output = Option<bool>> {
        self.shared.store.probe_batch_permission(caller)
    }

    /// Adds a call of `user` to `batch`. Returns the call if it cannot be batched.
    #[inline]
    pub fn add_to_batch<C: Caller>(
        &self,
        batch: &mut LockCallBatch,
        user: &[u8],
        call: SubmittedCall<C>,
    ) -> Option<SubmittedCall<C>> {
        let SubmittedCall { request, stage: CallStage::Admitted } = call else { return Some(call) };
        batch.add(&self.shared, user, request).map(|request| SubmittedCall { request, stage: CallStage::Admitted })
    }

    /// Like [`Self::send`], for a batch. Its replies must be awaited even if all its clients have disconnected.
    pub fn send_batch(&self, caller: LinkCaller, batch: LockCallBatch) -> SentRequest<BatchReplies> {
        SentRequest::start(Box::pin(batch.run(self.components.clone(), caller)))
    }

    /// Handles the reply to the next call in `replies`, which the client of `ctx` made.
    pub fn finish_batched_call(
        &self,
        replies: &mut BatchReplies,
        ctx: &RequestContext<LinkCaller>,
        is_connected: bool,
    ) -> BatchOutcome<LinkCaller> {
        replies.finish_next_call(&self.components, ctx, is_connected)
    }

    fn run_call<'a, C: Caller>(
        &'a self,
        ctx: &'a RequestContext<C>,
        SubmittedCall { request, stage }: SubmittedCall<C>,
        requester: &'a dyn Requester,
    ) -> LocalBoxFuture<'a, LockAnswer> {
        let LockService { shared, components, .. } = self;
        // Each kind of request gets its own boxed future, so that a waiting call is not as large as the largest kind.
        match request {
            Request::SetNx(key, set_nx) => Box::pin(async move {
                let result = SetNxCall { components, ctx, key: &key, set_nx: &set_nx }.run(stage, requester).await;
                LockAnswer::from_set_nx(key, set_nx, result)
            }),
            Request::Lock(Some(key), LockCommand::Acquire(args)) => Box::pin(async move {
                LockAnswer::from(AcquireCall { components, ctx, key: &key, args: &args }.run(stage, requester).await)
            }),
            Request::Lock(key, command) => Box::pin(async move {
                let audited = command.affects_other_clients().then(|| command.clone());
                let result = match stage {
                    CallStage::Refused(error) => Err(*error),
                    CallStage::Admitted | CallStage::Attempted(_) => {
                        self.dispatch_command(ctx, command, requester).await
                    }
                };
                admission::record_denial(shared, ctx, key.as_ref(), &result);
                if let (Some(command), Ok(reply)) = (audited, &result) {
                    admission::audit_command(shared, ctx, command, reply);
                }
                LockAnswer::from(result)
            }),
        }
    }

    async fn dispatch_command<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        command: LockCommand,
        requester: &dyn Requester,
    ) -> CallResult {
        let LockService { shared, components, queue_queries: queries, .. } = self;
        let at = |name| LockKey::from_shared_name(ctx.db, name);
        match command {
            LockCommand::Acquire(_) => unreachable!("`run_call` dispatches acquires"),
            LockCommand::Release { key, owner, fence } => {
                release::release(components, ctx, at(key), owner, fence).await
            }
            LockCommand::Extend { key, owner, ttl_ms, fence } => {
                update::extend(components, ctx, at(key), owner, ttl_ms, fence).await
            }
            // Boxed, to keep the future small for the frequent commands above.
            LockCommand::Transfer(args) => Box::pin(update::transfer(components, ctx, args)).await,
            LockCommand::Info { key } => Box::pin(listing::run_lock_info(components, ctx, at(key))).await,
            LockCommand::Holders { key, owner } => {
                Box::pin(holder_list::run_lock_holders(components, &ctx.client_link, at(key), owner)).await
            }
            LockCommand::Observe { key, seen_fence, wait_ms } => {
                Box::pin(observe::run_lock_observe(components, &ctx.client_link, at(key), seen_fence, wait_ms)).await
            }
            LockCommand::Freeze(args) => Box::pin(freeze::freeze(shared, ctx, args)).await,
            LockCommand::Thaw { pattern } => Box::pin(freeze::thaw(shared, ctx, pattern)).await,
            LockCommand::Freezes => Box::pin(freeze::list_freezes(components, ctx)).await,
            LockCommand::Position { key, owner } => Box::pin(queries.queue_position(ctx, at(key), owner)).await,
            LockCommand::Cancel { key, owner } => Box::pin(queries.cancel(ctx, at(key), owner)).await,
            LockCommand::Promote { key, owner, priority } => {
                Box::pin(queries.promote(ctx, at(key), owner, priority)).await
            }
            LockCommand::Queue { key, count } => Box::pin(queries.list_waiters(ctx, at(key), count)).await,
            LockCommand::History { key, count } => {
                Box::pin(history::run_lock_history(components, ctx, at(key), count)).await
            }
            LockCommand::List(args) => Box::pin(listing::run_lock_list(shared, &self.scanner, ctx, args)).await,
            LockCommand::Force { key } => Box::pin(release::force(components, ctx, at(key))).await,
            LockCommand::AcquireAll(args) => {
                let (may_wait, mut call) = (args.wait_ms > 0, Box::pin(acquire_all(components, ctx, args, requester)));
                admission::run_while_upstream_compatible(shared, may_wait, call.as_mut()).await
            }
            LockCommand::ReleaseAll { keys, owner } => {
                Box::pin(release::release_all(components, ctx, keys.into_iter().map(at).collect(), owner)).await
            }
            LockCommand::SlowLog(args) => Ok(shared.stats.slow_log.run_command(args)),
            LockCommand::Stats => Ok(self.status_reports().stats_reply()),
            LockCommand::Nodes => Ok(self.status_reports().nodes_reply()),
            LockCommand::Health => Ok(Box::pin(self.upstream_health.health_reply()).await),
            LockCommand::Cleanup => Box::pin(self.queue_cleanup.run_cleanup_command(&ctx.client_link)).await,
            LockCommand::Graph => Ok(Box::pin(self.deadlock_history.wait_graph_reply()).await),
            LockCommand::Deadlocks { count } => Ok(Box::pin(self.deadlock_history.history_reply(count)).await),
        }
    }

    /// For a `LOCK.GUARD` on a lock with a group: `None` unless a hold has `fence`, and otherwise the keys to watch for its end.
    pub fn prepare_group_guard<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        fence: Fence,
    ) -> LocalBoxFuture<'a, Result<Option<[Vec<u8>; 2]>, LockError>> {
        Box::pin(async move { Ok(self.shared.store.prepare_guard(caller, key, fence).await?) })
    }

    /// Prepares the wait for replicas of a `LOCK.GUARD` on `key`, before its command is sent. `None` without `wait_replicas`.
    pub fn begin_guarded_write(&self, router: &Rc<Router>, db: Db, key: &[u8]) -> Option<GuardedWrite> {
        GuardedWrite::begin(&self.shared, router, db, key)
    }

    /// Starts tracking the releases pipelined behind a blocking call of `connection`. `None` if deadlock detection is off.
    pub fn track_pipelined_releases(&self, connection: u64) -> Option<PipelinedReleases> {
        self.components.deadlocks.track_pipelined_releases(connection)
    }

    /// Emits the event for a command on the lock `name` that the ACL denied.
    pub fn record_acl_denial(&self, by: &EventClient, db: Db, name: &[u8], why: &str) {
        self.shared.stats.emit_denial(by, &LockKey::new(db, name), why);
    }
}
