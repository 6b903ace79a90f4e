//! The entry points for lock calls. Each call is [submitted](LockService::submit) to a batch, [sent](LockService::send) with it and
//! [finished](LockService::finish), and [continues](LockService::continue_call) if that did not answer it. A single call is a batch of one. All
//! futures must be polled inside a `LocalSet`.
//!
//! The entry points take a [`LinkCaller`] and box their futures, so that the lock code is compiled and optimized once, in this crate.

use std::future::ready;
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
    Batch, BatchReplies, CallOutcome, CallStage, LockAnswer, LockComponents, PendingCall, Request, Requester,
    SentBatch, admission, release, update,
};
use crate::confirmation::GuardedWrite;
use crate::context::RequestContext;
use crate::deadlock::PipelinedReleases;
use crate::error::LockError;
use crate::forwarded::WriteObserver;
use crate::freeze;
use crate::query::{history, holder_list, listing, observe};
use crate::renewal::KeepaliveLocks;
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

    pub fn new_batch(&self) -> Batch {
        Batch::new(self.shared.now())
    }

    /// Whether the upstream's ACL lets `caller` run the batch script; `None` if the upstream could not be asked.
    pub fn may_batch<C: Caller>(&self, caller: &C) -> impl Future<Output = Option<bool>> {
        self.shared.store.probe_batch_permission(caller)
    }

    /// Adds a request of `user` to `batch`. Returns the request, without any effect, if it cannot join the calls that are there. An empty
    /// batch takes every request. `service` has Lockgate's own identity in the request's database.
    pub fn submit(&self, batch: &mut Batch, user: &[u8], service: &LinkCaller, request: Request) -> Option<Request> {
        batch.add(&self.components, user, service, request)
    }

    pub fn send(&self, batch: Batch, caller: &LinkCaller) -> SentBatch {
        batch.send(&self.components, caller)
    }

    /// Finishes the next call of a batch, which the client of `ctx` made.
    pub fn finish(
        &self,
        replies: &mut BatchReplies,
        ctx: &RequestContext<LinkCaller>,
        is_connected: bool,
    ) -> CallOutcome {
        replies.finish_next(&self.components, ctx, is_connected)
    }

    /// Runs the rest of `call`. Cancel-safe once polled: dropping the future means that the client disconnected or was unblocked.
    pub fn continue_call<'a>(
        &'a self,
        ctx: &'a RequestContext<LinkCaller>,
        call: PendingCall,
        requester: &'a dyn Requester,
    ) -> LocalBoxFuture<'a, LockAnswer> {
        self.pending_call_future(ctx, call, requester)
    }

    /// Submits, sends and finishes `request` as a batch of one, for a client that has no other call in flight. Cancel-safe.
    pub fn call<'a>(
        &'a self,
        ctx: &'a RequestContext<LinkCaller>,
        request: Request,
        requester: &'a dyn Requester,
    ) -> LocalBoxFuture<'a, LockAnswer> {
        self.run_batch_of_one(ctx, request, requester)
    }

    /// Like [`Self::call`], for a `LOCK.*` command. Meant for tests: it is generic, so each calling crate compiles all lock code again.
    pub async fn run_command<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        command: LockCommand,
        requester: &dyn Requester,
    ) -> LockReply {
        self.run_batch_of_one(ctx, Request::from_command(ctx.db, command), requester).await.into()
    }

    fn run_batch_of_one<'a, C: Caller>(
        &'a self,
        ctx: &'a RequestContext<C>,
        request: Request,
        requester: &'a dyn Requester,
    ) -> LocalBoxFuture<'a, LockAnswer> {
        let components = &self.components;
        let mut batch = self.new_batch();
        let returned = batch.add(components, &ctx.user, &ctx.service_link, request);
        debug_assert!(returned.is_none(), "an empty batch takes every request");
        let finish = move |mut replies: BatchReplies, is_connected| -> LocalBoxFuture<'a, LockAnswer> {
            match replies.finish_next(components, ctx, is_connected) {
                CallOutcome::Answered(answer) => Box::pin(ready(answer)),
                CallOutcome::Continues(call) => self.pending_call_future(ctx, call, requester),
                CallOutcome::Abandoned => Box::pin(ready(LockAnswer::Reply(LockReply::Nil))),
            }
        };
        match batch.send(components, &ctx.client_link) {
            SentBatch::NoScript(replies) => finish(replies, true),
            SentBatch::InFlight(replies) => {
                let awaited = AwaitedBatch { replies: Some(replies), components, ctx };
                Box::pin(async move { finish(awaited.replies().await, requester.is_connected()).await })
            }
        }
    }

    fn pending_call_future<'a, C: Caller>(
        &'a self,
        ctx: &'a RequestContext<C>,
        PendingCall { request, stage }: PendingCall,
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
            LockCommand::Acquire(_) => unreachable!("`pending_call_future` dispatches acquires"),
            LockCommand::Release { .. } => unreachable!("its batch answers every release that was admitted"),
            LockCommand::Extend { key, owner, ttl_ms, fence } => {
                update::extend(components, ctx, at(key), owner, ttl_ms, fence).await
            }
            // Boxed, to keep the future small for the frequent command above.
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

/// A batch of one that its client is waiting for. If the client stops waiting, a background task handles the reply.
struct AwaitedBatch<'a, C: Caller> {
    replies: Option<LocalBoxFuture<'static, BatchReplies>>,
    components: &'a Arc<LockComponents>,
    ctx: &'a RequestContext<C>,
}

impl<C: Caller> AwaitedBatch<'_, C> {
    async fn replies(mut self) -> BatchReplies {
        let replies = match &mut self.replies {
            Some(replies) => replies.await,
            None => unreachable!("only `drop` takes the future"),
        };
        self.replies = None;
        replies
    }
}

impl<C: Caller> Drop for AwaitedBatch<'_, C> {
    fn drop(&mut self) {
        let Some(replies) = self.replies.take() else { return };
        let components = self.components.clone();
        // The task must not keep the connection's renewals running.
        let ctx = RequestContext { keepalives: KeepaliveLocks::default(), ..self.ctx.clone() };
        self.components.shared.tasks.spawn(Box::pin(async move {
            drop(replies.await.finish_next(&components, &ctx, false));
        }));
    }
}
