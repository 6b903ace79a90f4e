//! One `ASYNC` call. It has a future only while it has something to do, so that a waiting call takes little memory. A
//! `LOCK.ACQUIREANY` keeps its future.

use std::cell::{Cell, OnceCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::slice;
use std::sync::Arc;
use std::task::Poll;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::locks::Grant;
use lockgate_node::error::LockError;
use lockgate_node::reply::{CallResult, LockReply, array, integer};
use lockgate_resp::commands::lock_args::AcquireArgs;

use super::limits::Reservation;
use crate::call::acquire::{AcquireCall, Acquirer};
use crate::call::acquire_any::{AcquireAnyCall, with_key};
use crate::call::stage::CallStage;
use crate::call::wait_state::SuspendedWaiter;
use crate::call::waiter::{WaitContext, Waiter};
use crate::context::RequestContext;
use crate::events::{CallTracker, TrackedCall};
use crate::holds::RecordedLease;
use crate::logic::queue::AcquireResult;
use crate::renewal::InitialLease;

type Context = RequestContext;

/// What the calls of one client have in common, until it changes its user, name or database.
pub struct CallContext {
    pub acquirer: Arc<Acquirer>,
    pub ctx: Context,
}

pub enum CallKeys {
    One(LockKey),
    Any(Box<AlternativeKeys>),
}

pub struct AlternativeKeys {
    named: Box<[LockKey]>,
    /// The same with the granted key first.
    reordered: OnceCell<Box<[LockKey]>>,
}

impl CallKeys {
    pub fn any(named: Box<[LockKey]>) -> Self {
        CallKeys::Any(Box::new(AlternativeKeys { named, reordered: OnceCell::new() }))
    }

    /// The first is the granted one, if there is one.
    pub fn as_slice(&self) -> &[LockKey] {
        match self {
            CallKeys::One(key) => slice::from_ref(key),
            CallKeys::Any(keys) => keys.reordered.get().unwrap_or(&keys.named),
        }
    }
}

/// A call from its arrival until its outcome is delivered. Dropping it before its end counts it as cancelled.
pub struct AsyncCall {
    pub context: Rc<CallContext>,
    pub keys: CallKeys,
    pub args: AcquireArgs,
    pub reservation: Reservation,
    arrived_at: MonotonicTime,
    rule_pattern: Option<Arc<str>>,
    has_ended: Cell<bool>,
}

/// How far a call has come.
pub enum Progress {
    Running(LocalBoxFuture<'static, Progress>),
    Suspended(Suspended),
    Ended(CallEnd),
}

pub enum CallEnd {
    Granted(RecordedGrant),
    TimedOut,
    /// Has the `reason` of the outcome.
    Cancelled(&'static str),
    Failed(Box<LockError>),
}

/// A grant that this node has recorded as a hold.
pub struct RecordedGrant {
    pub grant: Grant,
    pub is_new: bool,
    pub lease_ms: u64,
    /// The lease began at this time or later.
    pub earliest_start: MonotonicTime,
    /// The lease in the hold's record, which every later lease replaces.
    pub first_lease: Option<RecordedLease>,
}

impl AsyncCall {
    pub fn new(
        context: Rc<CallContext>,
        keys: CallKeys,
        args: AcquireArgs,
        reservation: Reservation,
        arrived_at: MonotonicTime,
    ) -> Rc<Self> {
        let key = &keys.as_slice()[0];
        let rule_pattern = context.acquirer.node.settings.lock_keys.matching_pattern(&key.name, &context.ctx.user);
        let call =
            AsyncCall { context, keys, args, reservation, arrived_at, rule_pattern, has_ended: Cell::new(false) };
        if call.as_acquire().is_tracked() {
            call.context.acquirer.stream.track(&call.context.acquirer.node.clock, call.tracked_request()).suspend();
        }
        Rc::new(call)
    }

    /// The key of the call's outcome.
    pub fn key(&self) -> &LockKey {
        &self.keys.as_slice()[0]
    }

    /// Runs the call until it only waits. `ctx` keeps its first attempt in order with the client's other commands.
    pub async fn start(self: Rc<Self>, ctx: Context, stage: CallStage) -> Progress {
        if let CallKeys::Any(_) = self.keys {
            let is_queued = Rc::new(Cell::new(false));
            let mut running = self.run_any(ctx, is_queued.clone()).boxed_local();
            let ended = poll_fn(|cx| match running.poll_unpin(cx) {
                Poll::Pending if is_queued.get() => Poll::Ready(None),
                polled => polled.map(Some),
            });
            return ended.await.unwrap_or(Progress::Running(running));
        }
        let entered = AcquireCall { ctx: &ctx, ..self.as_acquire() }.enter_queue(stage).await;
        match entered {
            Ok(waiter) => self.run(&ctx, waiter).await,
            Err(error) => Progress::Ended(self.fail(error)),
        }
    }

    async fn run_any(self: Rc<Self>, ctx: Context, is_queued: Rc<Cell<bool>>) -> Progress {
        let CallKeys::Any(keys) = &self.keys else { unreachable!("only a `LOCK.ACQUIREANY` runs this") };
        let first = AcquireCall { ctx: &ctx, ..self.as_acquire() };
        let deadline = self.arrived_at.plus_ms(first.acquirer.node.settings.cap_wait_ms(self.args.wait_ms));
        // The outcome undoes its grant if the client never reads it.
        let call = AcquireAnyCall::new(first, &keys.named, &|| true).reporting_to(&is_queued);
        Progress::Ended(match call.run().await {
            Ok(Some(choice)) => {
                keys.reordered.get_or_init(|| choice.reorder(&keys.named));
                self.conclude(&choice.lease, Some(deadline), Some(choice.answer)).await
            }
            Ok(None) if self.record_result(&Ok(LockReply::Nil)) >= deadline => CallEnd::TimedOut,
            Ok(None) => self.cancel(call.cancel_reason()),
            Err(error) => self.fail(error),
        })
    }

    async fn run(self: &Rc<Self>, ctx: &Context, mut waiter: Waiter) -> Progress {
        if !waiter.run_until_idle(ctx).await {
            return Progress::Suspended(Suspended { call: self.clone(), waiter: Some(waiter.suspend()) });
        }
        let lease = InitialLease::new(waiter.lease_ms(), self.args.binding, self.arrived_at);
        // The outcome undoes its grant if the client never reads it.
        let wait = WaitContext { ctx, requester: &|| true, lease: Some(&lease), stop_waiting: None };
        let answer = waiter.wait_for_answer(&wait).await;
        let deadline = waiter.deadline();
        let _limits = waiter.leave();
        Progress::Ended(match answer {
            Ok(answer) => self.conclude(&lease, deadline, answer).await,
            Err(error) => self.fail(error),
        })
    }

    async fn conclude(
        &self,
        lease: &InitialLease,
        deadline: Option<MonotonicTime>,
        answer: Option<AcquireResult>,
    ) -> CallEnd {
        // A new hold that has a record already was extended by its owner before this reply came.
        let extended_until = match &answer {
            Some(AcquireResult::Granted { grant, is_new: true, .. }) => {
                self.recorded_lease(grant).map(|lease| lease.end)
            }
            _ => None,
        };
        let result = self.as_acquire().conclude(lease, answer.clone()).await;
        let now = self.record_result(&result);
        match (result, answer) {
            (Err(error), _) => CallEnd::Failed(Box::new(error)),
            (Ok(_), Some(AcquireResult::Granted { grant, is_new, offered_at, .. })) => {
                let earliest_start = offered_at.max(lease.earliest_start());
                let first_lease = self.recorded_lease(&grant);
                let extended_ms = extended_until.map_or(u64::MAX, |until| until.micros_since(now) / 1000);
                // A release or `LOCK.FORCE` can overtake the grant's confirmation.
                let leases = self.context.acquirer.node.store.leases();
                let has_ended =
                    lease.has_ended() || leases.has_released(&self.key().for_value(&grant.value), grant.fence);
                let lease_ms = if has_ended { 0 } else { extended_ms.min(lease.lease_ms) };
                CallEnd::Granted(RecordedGrant { grant, is_new, lease_ms, earliest_start, first_lease })
            }
            _ if deadline.is_none_or(|deadline| now >= deadline) => CallEnd::TimedOut,
            (_, answer) => self.cancel(answer.unwrap_or(AcquireResult::NotGranted).cancel_reason()),
        }
    }

    /// In the mode `off`, a new call is refused like one that does not wait, so its answer has no reason of its own.
    fn cancel(&self, reason: &'static str) -> CallEnd {
        let may_wait = self.context.acquirer.node.settings.lock_keys.read(|rules| rules.allows_waiting());
        CallEnd::Cancelled(if may_wait { reason } else { AcquireResult::ShuttingDown.cancel_reason() })
    }

    /// The reply to a call that is granted at once.
    pub fn grant_reply(&self, RecordedGrant { grant, is_new, lease_ms, .. }: &RecordedGrant) -> LockReply {
        let reply = match self.args.reports_ttl {
            true => array([integer(grant.fence.0), integer(self.as_acquire().granted_ms(*lease_ms, grant, *is_new))]),
            false => integer(grant.fence.0),
        };
        if let CallKeys::Any(_) = self.keys { with_key(self.key(), reply) } else { reply }
    }

    /// The latest lease of `grant` that this node knows of. `None` if it has seen the hold end.
    pub fn recorded_lease(&self, grant: &Grant) -> Option<RecordedLease> {
        let hold = self.context.acquirer.holds.table().open_hold(&self.key().for_value(&grant.value))?;
        hold.lease().filter(|_| hold.id.fence() == Some(grant.fence))
    }

    /// Ends the call, which must have left its queue.
    pub fn fail(&self, error: LockError) -> CallEnd {
        self.record_result(&Err(error.clone()));
        CallEnd::Failed(Box::new(error))
    }

    /// Returns the time of the end.
    fn record_result(&self, result: &CallResult) -> MonotonicTime {
        let CallContext { acquirer, ctx } = &*self.context;
        let now = acquirer.node.clock.now();
        self.has_ended.set(true);
        self.as_acquire().report_result(self.resume_tracking(), result, now);
        acquirer.admission.record_denial(ctx, Some(self.key()), result);
        now
    }

    fn as_acquire(&self) -> AcquireCall<'_> {
        let CallContext { acquirer, ctx } = &*self.context;
        AcquireCall { acquirer, ctx, key: self.key(), args: &self.args, arrived_at: self.arrived_at }
    }

    fn resume_tracking(&self) -> Option<CallTracker<'_>> {
        let Acquirer { node, stream, .. } = &*self.context.acquirer;
        self.as_acquire().is_tracked().then(|| stream.resume_tracking(&node.clock, self.tracked_request()))
    }

    fn tracked_request(&self) -> TrackedCall<'_> {
        TrackedCall {
            keys: self.keys.as_slice(),
            owner: self.args.owner.as_bytes(),
            is_library: false,
            client: self.context.ctx.client_identity(),
            rule_pattern: self.rule_pattern.clone(),
            wait_ms: self.context.acquirer.node.settings.cap_wait_ms(self.args.wait_ms),
            arrived_at: self.arrived_at,
            is_counted_after_reply: false,
        }
    }
}

impl Drop for AsyncCall {
    fn drop(&mut self) {
        if !self.has_ended.get() {
            drop(self.resume_tracking());
        }
    }
}

/// A call that waits in its queue. Dropping it removes the call, as dropping the future of a blocking call does.
pub struct Suspended {
    call: Rc<AsyncCall>,
    waiter: Option<SuspendedWaiter>,
}

impl Suspended {
    pub fn wake_at(&self) -> Option<MonotonicTime> {
        self.waiter.as_ref()?.wake_at()
    }

    pub fn resume(mut self) -> LocalBoxFuture<'static, Progress> {
        let waiter = self.take_waiter().expect("a suspended call has its waiter until it is resumed or dropped");
        let call = self.call.clone();
        Box::pin(async move { call.run(&call.context.ctx, waiter).await })
    }

    fn take_waiter(&mut self) -> Option<Waiter> {
        let AsyncCall { context, args, .. } = &*self.call;
        Some(Waiter::resume(&context.acquirer.waiters, self.waiter.take()?, self.call.key(), args, &context.ctx))
    }
}

impl Drop for Suspended {
    fn drop(&mut self) {
        drop(self.take_waiter());
    }
}
