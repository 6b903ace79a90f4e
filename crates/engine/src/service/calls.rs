//! The entry points for lock calls. Each call is [submitted](LockService::submit) to a batch, [sent](LockService::send) with it and
//! [finished](LockService::finish), and [continues](LockService::continue_call) if that did not answer it. A single call is a batch of one. All
//! futures must be polled inside a `LocalSet`.

use std::future::ready;
use std::rc::Rc;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use lockgate_core::domain::{Db, Fence, LockKey};
use lockgate_inspect::query::query_slow_log;
use lockgate_libraries::forwarded::WriteObserver;
use lockgate_libraries::set_nx::{self, SetNxCall};
use lockgate_locks::call::acquire::AcquireCall;
use lockgate_locks::call::acquire_all::acquire_all;
use lockgate_locks::call::acquire_any::acquire_any;
use lockgate_locks::call::{AsyncCalls, CallStage, Requester, Submitter, release};
use lockgate_locks::confirmation::GuardedWrite;
use lockgate_locks::context::RequestContext;
use lockgate_locks::deadlock::PipelinedReleases;
use lockgate_locks::freeze::FreezeCommands;
use lockgate_locks::renewal::KeepaliveLocks;
use lockgate_node::error::LockError;
use lockgate_node::reply::{CallResult, LockReply};
use lockgate_node::settings::LockKeyRule;
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::commands::set_nx::SetNxArgs;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::caller::LinkCaller;
use lockgate_upstream::router::Router;

use super::LockService;
use crate::batch::{Batch, BatchReplies, Batcher, CallOutcome, LockAnswer, PendingCall, Request, SentBatch};

impl LockService {
    /// Builds the lock request for a `SET NX` on a key that matches the `[[lock_keys]]` rule `rule`.
    #[inline]
    pub fn set_nx_request(&self, db: Db, rule: &LockKeyRule, args: &SetNxArgs<'_>) -> Request {
        let key = LockKey::new(db, args.key);
        let set_nx = set_nx::set_nx_from_rule(&self.libraries.set_nx, &key, rule, args);
        Request::SetNx(key, set_nx)
    }

    #[inline]
    pub fn write_observer(&self) -> &WriteObserver {
        &self.libraries.write_observer
    }

    pub fn new_batch(&self) -> Batch {
        Batch::new(self.node.clock.now())
    }

    /// Whether the upstream's ACL lets `caller` run the batch script; `None` if the upstream could not be asked.
    pub fn may_batch<'a>(&'a self, caller: &'a LinkCaller) -> LocalBoxFuture<'a, Option<bool>> {
        self.node.store.probe_batch_permission(caller)
    }

    /// Adds a request to `batch`. Returns the request, without any effect, if it cannot join the calls that are there. An empty
    /// batch takes every request that follows no blocking call. `service` has Lockgate's own identity in the request's database.
    pub fn submit(
        &self,
        batch: &mut Batch,
        submitter: Submitter<'_>,
        service: &LinkCaller,
        request: Request,
    ) -> Option<Request> {
        batch.add(&self.batcher, submitter, service, request)
    }

    pub fn send(&self, batch: Batch, caller: &LinkCaller) -> SentBatch {
        batch.send(&self.batcher, caller)
    }

    /// Finishes the next call of a batch, which the client of `ctx` made.
    pub fn finish(&self, replies: &mut BatchReplies, ctx: &RequestContext, is_connected: bool) -> CallOutcome {
        replies.finish_next(&self.batcher, ctx, is_connected)
    }

    /// Takes back the next call of a batch, because the blocking call before it has to wait.
    pub fn withdraw(&self, replies: &mut BatchReplies, service: &LinkCaller) {
        replies.withdraw_next(&self.batcher, service);
    }

    /// Creates the state of a connection that has begun to use `ASYNC` or `LOCK.POLL`.
    pub fn start_async_calls(&self, keepalives: KeepaliveLocks) -> Rc<AsyncCalls> {
        AsyncCalls::start(self.locks.calls.acquirer.clone(), self.locks.calls.async_memory.clone(), keepalives)
    }

    /// Runs `call` until it has its answer. An `ASYNC` call may then go on in `async_calls`, and blocks if there are none. Cancel-safe once
    /// polled: dropping the future means that the client disconnected or was unblocked.
    pub fn continue_call<'a>(
        &'a self,
        ctx: &'a RequestContext,
        call: PendingCall,
        requester: &'a dyn Requester,
        async_calls: Option<&'a AsyncCalls>,
    ) -> LocalBoxFuture<'a, LockAnswer> {
        match (call, async_calls) {
            (PendingCall { request: Request::Lock(Some(key), LockCommand::Acquire(args)), stage }, Some(calls))
                if args.is_async =>
            {
                Box::pin(calls.acquire(ctx, key, args, stage, || requester.is_connected()).map(LockAnswer::from))
            }
            (PendingCall { request: Request::Lock(_, LockCommand::AcquireAny(args)), stage }, Some(calls))
                if args.acquire.is_async =>
            {
                Box::pin(calls.acquire_any(ctx, args, stage, || requester.is_connected()).map(LockAnswer::from))
            }
            (call, _) => self.pending_call_future(ctx, call, requester),
        }
    }

    /// Submits, sends and finishes `request` as a batch of one, for a client that has no other call in flight. Cancel-safe.
    pub fn call<'a>(
        &'a self,
        ctx: &'a RequestContext,
        request: Request,
        requester: &'a dyn Requester,
        async_calls: Option<&'a AsyncCalls>,
    ) -> LocalBoxFuture<'a, LockAnswer> {
        let batcher = &self.batcher;
        let mut batch = self.new_batch();
        let submitter = Submitter { user: &ctx.user, ..Submitter::default() };
        let returned = batch.add(batcher, submitter, &ctx.service_link, request);
        debug_assert!(returned.is_none(), "an empty batch takes every request");
        let finish = move |mut replies: BatchReplies, is_connected| -> LocalBoxFuture<'a, LockAnswer> {
            match replies.finish_next(batcher, ctx, is_connected) {
                CallOutcome::Answered(answer) => Box::pin(ready(answer)),
                CallOutcome::Continues(call) => self.continue_call(ctx, call, requester, async_calls),
                CallOutcome::Abandoned => Box::pin(ready(LockAnswer::Reply(LockReply::Nil))),
            }
        };
        match batch.send(batcher, &ctx.client_link) {
            SentBatch::NoScript(replies) => finish(replies, true),
            SentBatch::InFlight(replies) => {
                let awaited = AwaitedBatch { replies: Some(replies), batcher, ctx };
                Box::pin(async move { finish(awaited.replies().await, requester.is_connected()).await })
            }
        }
    }

    /// Like [`Self::call`], for a `LOCK.*` command of a client that cannot use `ASYNC`.
    pub async fn run_command(
        &self,
        ctx: &RequestContext,
        command: LockCommand,
        requester: &dyn Requester,
    ) -> LockReply {
        self.call(ctx, Request::from_command(ctx.db, command), requester, None).await.into()
    }

    fn pending_call_future<'a>(
        &'a self,
        ctx: &'a RequestContext,
        PendingCall { request, stage }: PendingCall,
        requester: &'a dyn Requester,
    ) -> LocalBoxFuture<'a, LockAnswer> {
        let admission = &self.locks.calls.admission;
        // Each kind of request gets its own boxed future, so that a waiting call is not as large as the largest kind.
        match request {
            Request::SetNx(key, set_nx) => Box::pin(async move {
                let arrived_at = stage.started_at(&self.node.clock);
                let call = SetNxCall { runner: &self.libraries.set_nx, ctx, key: &key, set_nx: &set_nx, arrived_at };
                if set_nx.is_plain_set() {
                    return Box::pin(call.run_plain_set(stage, requester)).await.into();
                }
                let result = call.run(stage, requester).await;
                LockAnswer::from_set_nx(key, set_nx, result)
            }),
            Request::Lock(Some(key), LockCommand::Acquire(args)) => Box::pin(async move {
                let arrived_at = stage.started_at(&self.node.clock);
                let call =
                    AcquireCall { acquirer: &self.locks.calls.acquirer, ctx, key: &key, args: &args, arrived_at };
                LockAnswer::from(call.run(stage, requester).await)
            }),
            Request::Lock(key, command) => Box::pin(async move {
                let audited = command.affects_other_clients().then(|| command.clone());
                let result = match stage {
                    CallStage::Refused(error) => Err(*error),
                    CallStage::Admitted | CallStage::Attempted(_) => {
                        self.dispatch_command(ctx, command, requester).await
                    }
                };
                admission.record_denial(ctx, key.as_ref(), &result);
                if let (Some(command), Ok(reply)) = (audited, &result) {
                    self.inspection.listeners.log.audit_command(ctx.client_identity(), ctx.db, command, reply);
                }
                LockAnswer::from(result)
            }),
        }
    }

    async fn dispatch_command(
        &self,
        ctx: &RequestContext,
        command: LockCommand,
        requester: &dyn Requester,
    ) -> CallResult {
        let LockService { locks, inspection, .. } = self;
        let waiters = &inspection.waiter_commands;
        let at = |name| LockKey::from_shared_name(ctx.db, name);
        match command {
            LockCommand::Acquire(_) => unreachable!("`pending_call_future` dispatches acquires"),
            LockCommand::Release { .. } => unreachable!("its batch answers every release that was admitted"),
            LockCommand::Extend(args) => locks.calls.updater.extend(ctx, args).await,
            // Boxed, to keep the future small for the frequent command above.
            LockCommand::Transfer(args) => Box::pin(locks.calls.updater.transfer(ctx, args)).await,
            LockCommand::Import(args) => Box::pin(locks.calls.updater.import(ctx, *args)).await,
            LockCommand::Info { key } => Box::pin(inspection.listing.info(ctx, at(key))).await,
            LockCommand::Holders { key, owner } => {
                Box::pin(self.inspection.holder_list().run(&ctx.client_link, at(key), owner)).await
            }
            LockCommand::Observe { key, seen_fence, wait_ms } => {
                Box::pin(self.inspection.lock_observer().run(&ctx.client_link, at(key), seen_fence, wait_ms)).await
            }
            LockCommand::Freeze(args) => Box::pin(self.freeze_commands().freeze(ctx, args)).await,
            LockCommand::Thaw { pattern } => Box::pin(self.freeze_commands().thaw(ctx, pattern)).await,
            LockCommand::Forget { family } => Box::pin(self.libraries.forget_command().run(ctx, &family)).await,
            LockCommand::Freezes => Box::pin(self.inspection.freeze_listing().run(ctx)).await,
            LockCommand::Position { key, owner } => Box::pin(waiters.queue_position(ctx, at(key), owner)).await,
            LockCommand::Cancel { key, owner } => Box::pin(waiters.cancel(ctx, at(key), owner)).await,
            LockCommand::Promote { key, owner, priority } => {
                Box::pin(waiters.promote(ctx, at(key), owner, priority)).await
            }
            LockCommand::Queue { key, count } => Box::pin(waiters.list_waiters(ctx, at(key), count)).await,
            LockCommand::History(args) => Box::pin(inspection.history_query.run(ctx, args)).await,
            LockCommand::Profile(args) => Box::pin(self.inspection.profile_query().run(ctx, args)).await,
            LockCommand::List(args) => Box::pin(inspection.listing.list(ctx, args)).await,
            LockCommand::Force { key, condition } => {
                Box::pin(self.inspection.force().run(ctx, at(key), condition)).await
            }
            LockCommand::AcquireAll(args) => {
                let may_wait = args.wait_ms > 0;
                let mut call = Box::pin(acquire_all(&locks.calls.acquirer, ctx, args, requester));
                locks.calls.admission.run_while_upstream_compatible(may_wait, call.as_mut()).await
            }
            LockCommand::AcquireAny(args) => {
                let mut call = Box::pin(acquire_any(&locks.calls.acquirer, ctx, &args, requester));
                locks.calls.admission.run_while_upstream_compatible(args.acquire.wait_ms > 0, call.as_mut()).await
            }
            LockCommand::ReleaseAll { keys, owner } => {
                Box::pin(release::release_all(&locks.calls.releaser, ctx, keys.into_iter().map(at).collect(), owner))
                    .await
            }
            LockCommand::SlowLog(args) => {
                Box::pin(query_slow_log(&inspection.listeners.stats.slow_log, &inspection.name_access, ctx, args)).await
            }
            LockCommand::Stats => Ok(Box::pin(self.stats_reply(ctx)).await),
            LockCommand::Nodes => Ok(self.inspection.reports().nodes_reply()),
            LockCommand::Health => {
                Ok(Box::pin(inspection.upstream_health.health_reply(ctx.service_link.router())).await)
            }
            LockCommand::EndGuard => Ok(LockReply::Integer(Box::pin(self.recovery.end_guards()).await.into())),
            LockCommand::Cleanup => Box::pin(locks.cleanup.run_cleanup_command(&ctx.client_link)).await,
            LockCommand::Graph => Box::pin(self.inspection.deadlock_reports().wait_graph_reply(ctx)).await,
            LockCommand::Deadlocks { count } => {
                Box::pin(self.inspection.deadlock_reports().history_reply(ctx, count)).await
            }
        }
    }

    async fn stats_reply(&self, ctx: &RequestContext) -> LockReply {
        let reports = self.inspection.reports();
        let visible = self.inspection.name_access.check(ctx, || reports.stats_patterns()).await;
        reports.stats_reply(&visible, &ctx.user)
    }

    fn freeze_commands(&self) -> FreezeCommands<'_> {
        FreezeCommands { node: &self.node }
    }

    /// For a `LOCK.GUARD` on a lock with a group: `None` unless a hold has `fence`, and otherwise the keys to watch for its end.
    pub fn prepare_group_guard<'a>(
        &'a self,
        caller: &'a LinkCaller,
        key: &'a LockKey,
        fence: Fence,
    ) -> LocalBoxFuture<'a, Result<Option<[Vec<u8>; 2]>, LockError>> {
        Box::pin(async move { Ok(self.node.store.prepare_guard(caller, key, fence).await?) })
    }

    /// Prepares the wait for replicas of a `LOCK.GUARD` on `key`, before its command is sent. `None` without `wait_replicas`.
    pub fn begin_guarded_write(&self, router: &Rc<Router>, db: Db, key: &[u8]) -> Option<GuardedWrite> {
        GuardedWrite::begin(self.node.settings.required_replicas, router, db, key)
    }

    /// Starts tracking the releases pipelined behind a blocking call of `connection`. `None` if deadlock detection is off.
    pub fn track_pipelined_releases(&self, connection: u64) -> Option<PipelinedReleases> {
        self.locks.queues.deadlocks.track_pipelined_releases(connection)
    }

    /// Emits the event for a command on the lock `name` that the ACL denied.
    pub fn record_acl_denial(&self, by: &EventClient, db: Db, name: &[u8], why: &str) {
        let event = lockgate_locks::events::Event::CallDenied { key: &LockKey::new(db, name), client: by, reason: why };
        self.locks.tables.stream.emit(event, self.node.clock.now());
    }
}

/// A batch of one that its client is waiting for. If the client stops waiting, a background task handles the reply.
struct AwaitedBatch<'a> {
    replies: Option<LocalBoxFuture<'static, BatchReplies>>,
    batcher: &'a Arc<Batcher>,
    ctx: &'a RequestContext,
}

impl AwaitedBatch<'_> {
    async fn replies(mut self) -> BatchReplies {
        let replies = match &mut self.replies {
            Some(replies) => replies.await,
            None => unreachable!("only `drop` takes the future"),
        };
        self.replies = None;
        replies
    }
}

impl Drop for AwaitedBatch<'_> {
    fn drop(&mut self) {
        let Some(replies) = self.replies.take() else { return };
        let batcher = self.batcher.clone();
        // The task must not keep the connection's renewals running.
        let ctx = RequestContext { keepalives: KeepaliveLocks::default(), ..self.ctx.clone() };
        self.batcher.node.tasks.spawn(Box::pin(async move {
            drop(replies.await.finish_next(&batcher, &ctx, false));
        }));
    }
}
