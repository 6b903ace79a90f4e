//! The entry points of the lock path. [`LockService::submit`] admits a request and returns a call. The session then runs the call as a
//! step, sends it in its pipeline, or adds it to a batch. All futures must be polled inside a `LocalSet`.

use std::sync::Arc;

use futures_util::future::LocalBoxFuture;
use lockgate_core::domain::{Db, LockKey};
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::commands::set_nx::SetNxArgs;
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::Caller;

use super::LockService;
use crate::call::{Answer, Batch, BatchOutcome, BatchReplies, Call, Request, Requester, Sent, Stage};
use crate::context::RequestContext;
use crate::deadlock::PipelinedReleases;
use crate::reply::{CallResult, LockReply};
use crate::settings::Rule;

impl LockService {
    /// The request for a `SET NX` whose key `rule` identifies as a lock.
    #[inline]
    pub fn set_nx_request(&self, db: Db, rule: &Rule, args: &SetNxArgs<'_>) -> Request {
        Request::SetNx(LockKey::new(db, args.key), self.calls.set_nx_calls.apply_rule(rule, args))
    }

    /// Admits or refuses a request of `user`. A refusal is answered, counted and audited when the call runs.
    #[inline]
    pub fn submit<C: Caller>(&self, user: &[u8], mut request: Request) -> Call<C> {
        let stage = match self.calls.admission.admit(user, &mut request) {
            Ok(()) => Stage::Admitted,
            Err(error) => Stage::Refused(Box::new(error)),
        };
        Call { request, stage }
    }

    /// Runs `call` alone. Cancel-safe: dropping the future means that the client disconnected or was unblocked.
    pub fn run<'a, C: Caller>(
        &'a self,
        ctx: &'a RequestContext<C>,
        Call { request, stage }: Call<C>,
        requester: &'a dyn Requester,
    ) -> LocalBoxFuture<'a, Answer> {
        // Each kind has a box of its own size, so that a waiting call keeps no room for the others.
        match request {
            Request::SetNx(key, set_nx) => Box::pin(self.calls.set_nx_calls.run(ctx, key, set_nx, stage, requester)),
            Request::Lock(Some(key), LockCommand::Acquire(args)) => {
                Box::pin(self.calls.acquires.run(ctx, key, args, stage, requester))
            }
            Request::Lock(key, command) => Box::pin(self.run_other(ctx, key, command, stage, requester)),
        }
    }

    /// Like [`Self::run`], but the call's script is on the link when this returns, so that later commands can follow it. See [`Sent`].
    pub fn send<C: Caller>(
        self: &Arc<Self>,
        ctx: RequestContext<C>,
        call: Call<C>,
        requester: impl Requester + 'static,
    ) -> Sent<Answer> {
        let service = self.clone();
        Sent::start(Box::pin(async move { service.run(&ctx, call, &requester).await }))
    }

    /// Submits and runs a `LOCK.*` command, for a caller that is not a client session.
    pub async fn run_command<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        command: LockCommand,
        requester: &dyn Requester,
    ) -> LockReply {
        self.run(ctx, self.submit(&ctx.user, Request::from_command(ctx.db, command)), requester).await.into()
    }

    pub fn new_batch(&self) -> Batch {
        self.calls.batches.new_batch()
    }

    /// Whether calls over `caller` may share a script; `None` if the upstream could not be asked.
    pub fn may_batch<C: Caller>(&self, caller: &C) -> impl Future<Output = Option<bool>> {
        self.shared.store.probe_batch_permission(caller)
    }

    /// Adds a call of `user` to `batch`. Returns the call if it must run alone.
    #[inline]
    pub fn add_to_batch<C: Caller>(&self, batch: &mut Batch, user: &[u8], call: Call<C>) -> Option<Call<C>> {
        let Call { request, stage: Stage::Admitted } = call else { return Some(call) };
        self.calls.batches.add(batch, user, request).map(|request| Call { request, stage: Stage::Admitted })
    }

    /// Like [`Self::send`], for a batch. Its replies must be awaited even if all its clients have disconnected.
    pub fn send_batch<C: Caller>(&self, caller: C, batch: Batch) -> Sent<BatchReplies> {
        Sent::start(Box::pin(self.calls.batches.clone().run(caller, batch)))
    }

    /// Handles the reply to the next call in `replies`, which the client of `ctx` made.
    pub fn finish_batched_call<C: Caller>(
        &self,
        replies: &mut BatchReplies,
        ctx: &RequestContext<C>,
        is_connected: bool,
    ) -> BatchOutcome<C> {
        self.calls.batches.finish_next(replies, ctx, is_connected)
    }

    async fn run_other<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        key: Option<LockKey>,
        command: LockCommand,
        stage: Stage<C>,
        requester: &dyn Requester,
    ) -> Answer {
        let audited = command.affects_other_clients().then(|| command.clone());
        let result = match stage {
            Stage::Refused(error) => Err(*error),
            Stage::Admitted | Stage::Attempted(_) => self.dispatch(ctx, command, requester).await,
        };
        self.calls.admission.record_denial(ctx, key.as_ref(), &result);
        if let (Some(command), Ok(reply)) = (audited, &result) {
            self.calls.admission.audit(ctx, command, reply);
        }
        result.into()
    }

    async fn dispatch<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        command: LockCommand,
        requester: &dyn Requester,
    ) -> CallResult {
        let at = |name| LockKey::from_shared_name(ctx.db, name);
        match command {
            LockCommand::Acquire(_) => unreachable!("`run` dispatches acquires"),
            LockCommand::Release { key, owner, fence } => self.calls.releases.release(ctx, at(key), owner, fence).await,
            LockCommand::Extend { key, owner, ttl_ms, fence } => {
                self.calls.updates.extend(ctx, at(key), owner, ttl_ms, fence).await
            }
            // Boxed, to keep the future small for the frequent commands above.
            LockCommand::Transfer(args) => Box::pin(self.calls.updates.transfer(ctx, at(args.key.clone()), args)).await,
            LockCommand::Info { key } => Box::pin(self.listing.info(ctx, at(key))).await,
            LockCommand::Position { key, owner } => Box::pin(self.queue_queries.position(ctx, at(key), owner)).await,
            LockCommand::Cancel { key, owner } => Box::pin(self.queue_queries.cancel(ctx, at(key), owner)).await,
            LockCommand::Promote { key, owner, level } => {
                Box::pin(self.queue_queries.promote(ctx, at(key), owner, level)).await
            }
            LockCommand::Queue { key, count } => Box::pin(self.queue_queries.queue(ctx, at(key), count)).await,
            LockCommand::List(args) => Box::pin(self.listing.list(ctx, args)).await,
            LockCommand::Force { key } => Box::pin(self.calls.releases.force(ctx, at(key))).await,
            LockCommand::AcquireAll(args) => {
                let keys = args.keys.iter().cloned().map(at).collect();
                let may_wait = args.wait_ms > 0;
                let mut call = Box::pin(self.calls.acquire_all.run(ctx, keys, args, requester));
                self.calls.admission.unless_upstream_fails(may_wait, call.as_mut()).await
            }
            LockCommand::ReleaseAll { keys, owner } => {
                Box::pin(self.calls.releases.release_all(ctx, keys.into_iter().map(at).collect(), owner)).await
            }
            LockCommand::SlowLog(args) => Ok(self.shared.stats.slow_log(args)),
            LockCommand::Stats => Ok(self.reports.stats_reply()),
            LockCommand::Nodes => Ok(self.reports.nodes_reply()),
            LockCommand::Health => Ok(Box::pin(self.upstream_health.health_reply()).await),
            LockCommand::Cleanup => Box::pin(self.cleanup.run_command(&ctx.caller)).await,
            LockCommand::Graph => Ok(Box::pin(self.deadlock_history.graph_reply()).await),
            LockCommand::Deadlocks { count } => Ok(Box::pin(self.deadlock_history.history_reply(count)).await),
        }
    }

    /// Starts tracking the releases pipelined behind a blocking call of `connection`. `None` if deadlock detection is off.
    pub fn track_pipelined_releases(&self, connection: u64) -> Option<PipelinedReleases> {
        self.deadlocks.track_pipelined_releases(connection)
    }

    /// Emits the event for a command on the lock `name` that the ACL denied.
    pub fn record_acl_denial(&self, by: &EventClient, db: Db, name: &[u8], why: &str) {
        self.shared.stats.emit_denial(by, &LockKey::new(db, name), why);
    }
}
