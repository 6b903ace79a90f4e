//! The entry points of lock calls, and the dispatch of `LOCK.*` commands.

use std::sync::Arc;

use lockgate_core::domain::{Db, LockKey, MonotonicTime, SetNxExpiry};
use lockgate_resp::commands::lock_args::LockCommand;
use lockgate_resp::commands::set_nx::SetNxForm;
use lockgate_store::{ScriptReply, StoreError};
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::Caller;

use super::LockService;
use crate::call::{
    Batch, BatchCallOutcome, BatchReplies, BatchSpan, BatchedCall, SetNx, SetNxAnswer, SetNxTerms, StopWaiting,
};
use crate::context::RequestContext;
use crate::deadlock::PipelinedReleases;
use crate::reply::{CallResult, LockReply};
use crate::settings::Rule;
use crate::stats::RequestTracker;

impl LockService {
    /// Runs one `LOCK.*` command. Must be awaited inside a `LocalSet`. Cancel-safe: dropping the future means that the client disconnected
    /// or was unblocked.
    pub async fn run<C: Caller>(&self, ctx: &RequestContext<C>, command: LockCommand) -> LockReply {
        self.run_if_connected(ctx, command, || true).await
    }

    /// Like [`Self::run`], but checks `is_connected` just before returning a grant. If the client has disconnected, the reply is nil and
    /// the grant is undone by its full value. Owner and fence would not do, because the owner's call on a new connection may share them.
    pub async fn run_if_connected<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        command: LockCommand,
        is_connected: impl Fn() -> bool,
    ) -> LockReply {
        let result = match self.calls.admission.admit_command(&ctx.user, &command) {
            Ok(()) => self.serve_if_compatible(ctx, &command, is_connected).await,
            Err(error) => Err(error),
        };
        self.calls.admission.record_result(ctx, command, &result);
        result.into()
    }

    async fn serve_if_compatible<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        command: &LockCommand,
        is_connected: impl Fn() -> bool,
    ) -> CallResult {
        if !command.needs_background_link() {
            return self.serve(ctx, command, is_connected).await;
        }
        self.calls.admission.check_upstream()?;
        if !command.may_wait() {
            return self.serve(ctx, command, is_connected).await;
        }
        tokio::select! {
            biased;
            reply = self.serve(ctx, command, is_connected) => reply,
            // Drops the call, as if its client had disconnected.
            error = self.calls.admission.upstream_failure() => Err(error),
        }
    }

    async fn serve<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        command: &LockCommand,
        is_connected: impl Fn() -> bool,
    ) -> CallResult {
        match command {
            LockCommand::Acquire(args) => {
                self.calls
                    .acquires
                    .acquire(ctx, LockKey::from_shared_name(ctx.db, args.key.clone()), args, is_connected)
                    .await
            }
            // Boxed, so that these futures do not enlarge that of a waiting acquire.
            command => Box::pin(self.serve_other(ctx, command.clone(), is_connected)).await,
        }
    }

    async fn serve_other<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        command: LockCommand,
        is_connected: impl Fn() -> bool,
    ) -> CallResult {
        let at = |name| LockKey::from_shared_name(ctx.db, name);
        match command {
            LockCommand::Acquire(_) => unreachable!("`serve` runs acquires"),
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
                Box::pin(self.calls.acquire_all.run(ctx, keys, args, is_connected)).await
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

    /// Runs one `SET NX`; `stop_waiting` ends its wait early. If `is_connected` is false at the grant, the lock passes to the next waiter.
    ///
    /// Must be awaited inside a `LocalSet`. Cancel-safe: dropping the future means that the client disconnected or was unblocked.
    pub fn set_nx<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        set_nx: SetNx,
        stop_waiting: Option<&StopWaiting>,
        is_connected: impl Fn() -> bool,
    ) -> impl Future<Output = SetNxAnswer> {
        self.calls.set_nx_calls.run(ctx, set_nx, stop_waiting, is_connected)
    }

    /// The wait, priority and queue settings for a `SET NX` under `rule`.
    pub fn set_nx_terms(&self, rule: &Rule) -> SetNxTerms {
        self.calls.plain.set_nx_terms(rule)
    }

    /// The effective lease of a `SET NX` under `rule`.
    pub fn plain_lease(&self, rule: &Rule, requested: SetNxExpiry) -> SetNxExpiry {
        self.calls.plain.plain_lease(rule, requested)
    }

    /// Handles [`SetNxAnswer::Fallback`]: sends the plain command, or fails if `fallback = false`.
    pub fn fall_back_to_plain<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        set_nx: &SetNx,
        form: SetNxForm,
    ) -> impl Future<Output = SetNxAnswer> {
        self.calls.plain.fall_back_to_plain(ctx, set_nx, form)
    }

    /// Whether the client's user may run `SETNX` on the key, which is a separate permission from `SET`. Returns `true` if this cannot be
    /// checked, because the user may not run scripts or the upstream is Redis 6.2.
    pub fn may_setnx<C: Caller>(&self, ctx: &RequestContext<C>, key: &[u8]) -> impl Future<Output = bool> {
        self.calls.plain.may_setnx(ctx, key)
    }

    /// Sends the plain command for the client. Never returns [`SetNxAnswer::Fallback`].
    pub fn run_plain_set_nx<C: Caller>(
        &self,
        ctx: &RequestContext<C>,
        set_nx: &SetNx,
        form: SetNxForm,
    ) -> impl Future<Output = SetNxAnswer> {
        self.calls.plain.run_plain_set_nx(ctx, set_nx, form)
    }

    pub fn new_batch(&self) -> Batch {
        self.calls.batches.new_batch()
    }

    /// Adds a `LOCK.*` command to `batch`. Returns the command if it must go through [`Self::run`] instead.
    pub fn add_to_batch(
        &self,
        batch: &mut Batch,
        user: &[u8],
        key: &LockKey,
        command: LockCommand,
    ) -> Option<LockCommand> {
        self.calls.batches.add_to_batch(batch, user, key, command)
    }

    /// Adds a `SET NX` to `batch`. Returns it if it must go through [`Self::set_nx`] instead.
    pub fn add_set_nx_to_batch(&self, batch: &mut Batch, user: &[u8], key: &LockKey, set_nx: SetNx) -> Option<SetNx> {
        self.calls.batches.add_set_nx_to_batch(batch, user, key, set_nx)
    }

    /// Whether calls over `caller` may share a script; `None` if the upstream could not be asked.
    pub fn may_batch<C: Caller>(&self, caller: &C) -> impl Future<Output = Option<bool>> {
        self.calls.batches.may_batch(caller)
    }

    /// Handles the reply to one batched call.
    pub fn finish_batched_call<C: Caller>(
        &self,
        client: (&RequestContext<C>, &EventClient),
        call: BatchedCall,
        reply: Result<ScriptReply, StoreError>,
        span: BatchSpan,
        is_connected: bool,
    ) -> BatchCallOutcome {
        self.calls.batches.finish_batched_call(client, call, reply, span, is_connected)
    }

    /// Sends `batch`, on the first poll if the master of `caller` is known. Must be polled to completion.
    pub async fn send_batch<C: Caller>(self: Arc<Self>, caller: C, batch: Batch) -> BatchReplies {
        self.calls.batches.send_batch(caller, batch).await
    }

    /// Starts tracking a lock request. A request for several keys is counted under the first.
    pub fn track_request<'a>(
        &'a self,
        keys: &'a [LockKey],
        owner: &'a [u8],
        by: &'a EventClient,
        wait_ms: u64,
    ) -> RequestTracker<'a> {
        self.shared.stats.track_request(keys, owner, by, wait_ms)
    }

    /// Like [`Self::track_request`], for a call that arrived at `since`.
    pub fn track_request_since<'a>(
        &'a self,
        keys: &'a [LockKey],
        owner: &'a [u8],
        by: &'a EventClient,
        wait_ms: u64,
        since: MonotonicTime,
    ) -> RequestTracker<'a> {
        self.shared.stats.track_request_since(keys, owner, by, wait_ms, since)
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
