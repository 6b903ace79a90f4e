//! The `ASYNC` calls of one connection, the task that resumes them, and the outcomes that its client has yet to poll.

use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::{Pin, pin};
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll, Wake};
use std::time::Duration;

use futures_util::FutureExt;
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_node::error::LockError;
use lockgate_node::reply::{CallResult, LockReply};
use lockgate_resp::commands::lock_args::{AcquireAnyArgs, AcquireArgs};
use lockgate_telemetry::panic_guard::restart_on_panic;
use slab::Slab;
use tokio::sync::Notify;
use tokio::time::Sleep;

use super::call::{AsyncCall, CallContext, CallEnd, CallKeys, Progress};
use super::limits::{AsyncMemory, Usage};
use super::outcome::Outcome;
use super::ready_list::ReadyList;
use crate::call::acquire::Acquirer;
use crate::call::acquire_any::lock_keys;
use crate::call::stage::CallStage;
use crate::context::RequestContext;
use crate::renewal::KeepaliveLocks;

/// A call that is neither granted nor refused within this time is answered with 0, so that the replies behind it can go out.
const FIRST_ANSWER_TIMEOUT_MS: u64 = 1000;
/// What each further key of a `LOCK.ACQUIREANY` counts against the memory limit, for its future and its entry in a queue.
const ALTERNATIVE_BYTES: usize = 2048;
/// How many calls are resumed before the worker's other tasks get a turn.
const CALLS_PER_TURN: usize = 128;
/// A reply to `LOCK.POLL` ends with the outcome that reaches this size, as the limits count it. The next reply has the rest.
const POLL_REPLY_BYTES_MAX: u64 = 32 << 20;

/// Dropping this means that the connection has closed: its calls leave their queues, and unread grants are undone.
pub struct AsyncCalls {
    /// Dropped before `outcomes`, so that no undone grant goes to another call of this connection.
    calls: RefCell<CallTable>,
    outcomes: RefCell<VecDeque<Outcome>>,
    has_outcome: Notify,
    ready: Arc<ReadyList>,
    usage: Rc<Usage>,
    latest_context: RefCell<Option<Rc<CallContext>>>,
    keepalives: KeepaliveLocks,
    acquirer: Arc<Acquirer>,
}

/// The calls that have been answered with 0 and have no outcome yet.
#[derive(Default)]
struct CallTable {
    calls: Slab<(Rc<AsyncCall>, Progress)>,
    /// When each suspended call is due, with its index.
    timers: BTreeSet<(MonotonicTime, usize)>,
}

impl CallTable {
    fn insert(&mut self, call: Rc<AsyncCall>, progress: Progress) -> usize {
        let index = self.calls.vacant_key();
        self.timers.extend(wake_at(&progress).map(|at| (at, index)));
        self.calls.insert((call, progress))
    }

    /// The next [`Self::insert`] reuses `index`.
    fn remove(&mut self, index: usize) -> Option<(Rc<AsyncCall>, Progress)> {
        let (call, progress) = self.calls.try_remove(index)?;
        if let Some(at) = wake_at(&progress) {
            self.timers.remove(&(at, index));
        }
        Some((call, progress))
    }

    fn next_due(&self, now: MonotonicTime) -> Option<usize> {
        self.timers.first().filter(|(at, _)| *at <= now).map(|(_, index)| *index)
    }
}

fn wake_at(progress: &Progress) -> Option<MonotonicTime> {
    if let Progress::Suspended(suspended) = progress { suspended.wake_at() } else { None }
}

impl AsyncCalls {
    /// From now on, the losses of `keepalives` are outcomes. Must be called inside a `LocalSet`.
    pub fn start(acquirer: Arc<Acquirer>, memory: Arc<AsyncMemory>, keepalives: KeepaliveLocks) -> Rc<Self> {
        let ready = Arc::<ReadyList>::default();
        keepalives.report_losses_to(ready.clone().into());
        let calls = Rc::new(AsyncCalls {
            calls: RefCell::default(),
            outcomes: RefCell::default(),
            has_outcome: Notify::new(),
            ready,
            usage: Usage::new(memory),
            latest_context: RefCell::default(),
            keepalives,
            acquirer: acquirer.clone(),
        });
        let connection = Rc::downgrade(&calls);
        tokio::task::spawn_local(restart_on_panic("ASYNC calls", async move || {
            run_calls(&connection, &acquirer).await
        }));
        calls
    }

    /// Fails if the connection may make no further call that can have an outcome.
    pub fn ensure_room(&self) -> Result<(), LockError> {
        self.usage.ensure_room()
    }

    pub fn has_waiting_call(&self) -> bool {
        !self.calls.borrow().calls.is_empty()
    }

    pub fn has_outcome(&self) -> bool {
        self.collect_losses();
        !self.outcomes.borrow().is_empty()
    }

    /// Resolves when there is an outcome, or after `wait_ms`.
    pub async fn wait_for_outcome(&self, wait_ms: u64) {
        let outcome = async {
            while !self.has_outcome() {
                self.has_outcome.notified().await;
            }
        };
        let _ = tokio::time::timeout(Duration::from_millis(self.acquirer.node.settings.cap_wait_ms(wait_ms)), outcome)
            .await;
    }

    /// The reply to `LOCK.POLL`. Its grants are no longer undone when the connection closes.
    pub fn take_outcomes(&self) -> LockReply {
        self.collect_losses();
        let mut outcomes = self.outcomes.borrow_mut();
        let mut maps = Vec::new();
        let mut bytes = 0;
        while bytes < POLL_REPLY_BYTES_MAX
            && let Some(outcome) = outcomes.pop_front()
        {
            bytes += outcome.bytes();
            maps.push(outcome.deliver());
        }
        outcomes.shrink_to(CALLS_PER_TURN);
        LockReply::Array(maps)
    }

    /// Ends each waiting call for one of whose keys `error_for` has an error. It is also told whether the call is a `LOCK.ACQUIREANY`.
    pub fn fail_calls(&self, error_for: impl Fn(&LockKey, bool) -> Option<LockError>) {
        let error_of =
            |keys: &CallKeys| keys.as_slice().iter().find_map(|key| error_for(key, matches!(keys, CallKeys::Any(_))));
        let failed: Vec<_> = self
            .calls
            .borrow()
            .calls
            .iter()
            .filter_map(|(index, (call, _))| Some((index, error_of(&call.keys)?)))
            .collect();
        for (index, error) in failed {
            let Some((call, progress)) = self.calls.borrow_mut().remove(index) else { continue };
            drop(progress);
            let end = call.fail(error);
            self.add_outcome(Outcome::of_call(call, end));
        }
    }

    /// Runs a call until it has its reply: the fence, an error, or 0 if it is going to have an outcome. Cancel-safe.
    pub async fn acquire(
        &self,
        ctx: &RequestContext,
        key: LockKey,
        args: AcquireArgs,
        stage: CallStage,
        is_connected: impl Fn() -> bool,
    ) -> CallResult {
        self.run_call(ctx, CallKeys::One(key), args, stage, &is_connected).await
    }

    /// Like [`Self::acquire`], for `LOCK.ACQUIREANY`.
    pub async fn acquire_any(
        &self,
        ctx: &RequestContext,
        args: Box<AcquireAnyArgs>,
        stage: CallStage,
        is_connected: impl Fn() -> bool,
    ) -> CallResult {
        self.run_call(ctx, CallKeys::any(lock_keys(ctx, &args)), args.acquire, stage, &is_connected).await
    }

    async fn run_call(
        &self,
        ctx: &RequestContext,
        keys: CallKeys,
        args: AcquireArgs,
        stage: CallStage,
        is_connected: &dyn Fn() -> bool,
    ) -> CallResult {
        let clock = &self.acquirer.node.clock;
        if let CallStage::Refused(error) = stage {
            let result = Err(*error);
            self.acquirer.admission.record_denial(ctx, keys.as_slice().first(), &result);
            return result;
        }
        let key_bytes: usize = keys.as_slice().iter().map(|key| key.name.len()).sum();
        let further_bytes = (keys.as_slice().len() - 1) * ALTERNATIVE_BYTES;
        let reservation = self.usage.reserve(key_bytes + further_bytes + args.owner.as_bytes().len() + args.meta.len());
        let call = AsyncCall::new(self.shared_context(ctx), keys, args, reservation, stage.started_at(clock));
        let mut running = call.clone().start(ctx.clone(), stage).boxed_local();
        let progress = tokio::select! {
            biased;
            progress = &mut running => progress,
            () = clock.sleep_ms(FIRST_ANSWER_TIMEOUT_MS, None) => Progress::Running(running),
        };
        match progress {
            Progress::Ended(CallEnd::Granted(granted)) if is_connected() => return Ok(call.grant_reply(&granted)),
            Progress::Ended(CallEnd::Failed(error)) => return Err(*error),
            Progress::Ended(end) => self.add_outcome(Outcome::of_call(call, end)),
            // The call has to be polled once more, because it would wake the session.
            waiting => self.ready.push(self.calls.borrow_mut().insert(call, waiting)),
        }
        Ok(LockReply::Integer(0))
    }

    fn shared_context(&self, ctx: &RequestContext) -> Rc<CallContext> {
        let mut latest = self.latest_context.borrow_mut();
        latest.take_if(|latest| !Arc::ptr_eq(&latest.ctx.client, &ctx.client) || latest.ctx.db != ctx.db);
        latest.get_or_insert_with(|| Rc::new(CallContext { acquirer: self.acquirer.clone(), ctx: ctx.clone() })).clone()
    }

    fn add_outcome(&self, outcome: Outcome) {
        self.collect_losses();
        self.outcomes.borrow_mut().push_back(outcome);
        self.has_outcome.notify_waiters();
    }

    fn collect_losses(&self) {
        while let Some(lost) = self.keepalives.take_lost_lock() {
            let reservation = self.usage.reserve(lost.key.len() + lost.owner.as_bytes().len());
            self.outcomes.borrow_mut().push_back(Outcome::Lost(lost, reservation));
            self.has_outcome.notify_waiters();
        }
    }

    /// Resumes the calls that were woken or are due, and has the task of `cx` woken for the next.
    fn poll_calls(&self, cx: &mut Context<'_>, mut timer: Pin<&mut Sleep>) {
        let clock = &self.acquirer.node.clock;
        self.ready.register(cx.waker());
        self.collect_losses();
        for _ in 0..CALLS_PER_TURN {
            let next = self.ready.pop().or_else(|| self.calls.borrow().next_due(clock.now()));
            if let Some(index) = next {
                self.resume(index);
                continue;
            }
            let Some((at, _)) = self.calls.borrow().timers.first().copied() else { return };
            let deadline = clock.origin() + Duration::from_micros(at.0);
            if timer.deadline() != deadline {
                timer.as_mut().reset(deadline);
            }
            if timer.as_mut().poll(cx).is_pending() {
                return;
            }
        }
        cx.waker().wake_by_ref();
    }

    fn resume(&self, index: usize) {
        let Some((call, progress)) = self.calls.borrow_mut().remove(index) else { return };
        // A panic must end the call with an outcome, or its client would wait forever.
        let progress = catch_unwind(AssertUnwindSafe(|| self.advance(index, progress)))
            .unwrap_or_else(|_| Progress::Ended(call.fail(LockError::QueueAborted(call.key().clone()))));
        if let Progress::Ended(end) = progress {
            self.add_outcome(Outcome::of_call(call, end));
        } else {
            let reused = self.calls.borrow_mut().insert(call, progress);
            debug_assert_eq!(reused, index, "the waker of a call has its index");
        }
    }

    /// Runs the call at `index` for as long as it can go on.
    fn advance(&self, index: usize, progress: Progress) -> Progress {
        #[cfg(any(test, feature = "testing"))]
        lockgate_telemetry::panic_guard::failpoint::hit("an ASYNC call");
        let mut running = match progress {
            Progress::Running(running) => running,
            Progress::Suspended(suspended) => suspended.resume(),
            Progress::Ended(_) => unreachable!("a call that has ended is an outcome"),
        };
        match running.as_mut().poll(&mut Context::from_waker(&self.ready.waker_of_call(index))) {
            Poll::Ready(progress) => progress,
            Poll::Pending => Progress::Running(running),
        }
    }
}

impl Drop for AsyncCalls {
    fn drop(&mut self) {
        self.ready.wake_by_ref();
    }
}

/// Runs the calls of `connection` until it closes. Like blocking calls, they fail when the upstream turns out not to support waiting.
async fn run_calls(connection: &Weak<AsyncCalls>, acquirer: &Acquirer) {
    let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
    while let Some(is_busy) = connection.upgrade().map(|calls| calls.has_waiting_call()) {
        let until_changed = poll_fn(|cx| {
            let Some(calls) = connection.upgrade() else { return Poll::Ready(()) };
            calls.poll_calls(cx, timer.as_mut());
            if calls.has_waiting_call() == is_busy { Poll::Pending } else { Poll::Ready(()) }
        });
        tokio::select! {
            biased;
            () = until_changed => {}
            found = acquirer.admission.node.compatibility.wait_until_incompatible(), if is_busy => {
                let error = LockError::Incompatible(found.into());
                connection.upgrade().inspect(|calls| calls.fail_calls(|_, _| Some(error.clone())));
            }
        }
        if let Some(calls) = connection.upgrade().filter(|calls| !calls.has_waiting_call()) {
            calls.calls.borrow_mut().calls.shrink_to_fit();
        }
    }
}
