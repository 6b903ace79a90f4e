//! One attempt to acquire a lock: what goes into a batch for it, and how its reply reaches the key's queue.

use std::slice;
use std::sync::Arc;

use lockgate_core::domain::{Fence, LockKey, MonotonicTime};
use lockgate_core::locks::ValueSpec;
use lockgate_core::value::LockValue;
use lockgate_node::clock::Clock;
use lockgate_store::{
    AcquireAttempt, AcquireScriptReply, BatchOperation, BatchScriptCall, ScriptContext, ScriptReply, Store, StoreError,
};
use lockgate_telemetry::events::EventClient;
use lockgate_upstream::call::CallError;
use lockgate_upstream::call::caller::LinkCaller;

use crate::events::{CallTracker, EventStream, TrackedCall};
use crate::holds::Holds;
use crate::logic::queue::{AcquireRequest, AttemptOutcome, Event, GrantInput};
use crate::queue_driver::script_context;
use crate::queue_driver::{QueueDriver, empty_grant_input};
use crate::value::to_observed_lock;
use crate::wait_queues::WaitQueues;
use crate::wait_queues::entry::NextAction;

/// An attempt whose reply the key's queue, or its fast-path entry, is waiting for.
pub struct Attempt {
    pub key: LockKey,
    pub is_rule_key: bool,
    pub args: AcquireAttempt,
    pub grant_input: GrantInput,
    /// The deadline of a call that may wait, if this is its attempt in a shared batch.
    pub deadline: Option<MonotonicTime>,
    /// See [`BatchScriptCall::needs_previous_grant`].
    pub needs_previous_grant: bool,
}

pub struct AttemptResult {
    pub next_action: Option<NextAction>,
    /// Set if the attempt did not get the lock.
    pub refusal: Option<AttemptRefusal>,
    pub has_queue: bool,
}

/// What a refused acquire attempt saw: the lock's value and the upstream's time.
pub struct AttemptRefusal {
    /// The key's value. `None` if the script handed the lock to another waiter.
    pub holder_value: Option<Arc<[u8]>>,
    /// The upstream's clock, Unix time in µs.
    pub arrival_us: u64,
}

impl Attempt {
    /// Begins the first attempt of a call. Returns `None`, and changes nothing, if the call needs a queue from the start.
    #[inline(always)]
    pub fn on_idle_key(
        wait_queues: &WaitQueues,
        key: &LockKey,
        is_rule_key: bool,
        request: AcquireRequest,
        now: MonotonicTime,
    ) -> Option<Attempt> {
        let (rank_input, queue_id) = wait_queues.try_fast_path(key, &request, now)?;
        let AcquireRequest { call, value_spec, priority, deadline, .. } = request;
        let args = AcquireAttempt { may_repeat: true, call, value_spec, priority, rank_input };
        let grant_input =
            GrantInput { last_deadline: deadline.unwrap_or_default(), ..empty_grant_input(now, queue_id) };
        Some(Attempt { key: key.clone(), is_rule_key, args, grant_input, deadline, needs_previous_grant: false })
    }

    pub fn started_at(&self) -> MonotonicTime {
        self.grant_input.sent_at
    }

    #[inline]
    pub fn script_call(&self) -> BatchScriptCall<'_> {
        BatchScriptCall {
            key: &self.key,
            is_rule_key: self.is_rule_key,
            offered_waiters: &self.grant_input.candidates,
            operation: BatchOperation::Acquire(&self.args),
            needs_previous_grant: self.needs_previous_grant,
        }
    }

    /// The context for a batch of one. It has the fence of this node's current hold, because sending the script may reveal a failover.
    pub fn script_context(&self, clock: &Clock, holds: &Holds) -> ScriptContext {
        ScriptContext { current_hold_fence: self.current_hold_fence(holds), ..script_context(clock, &self.grant_input) }
    }

    pub fn current_hold_fence(&self, holds: &Holds) -> Option<Fence> {
        let spec = &self.args.value_spec;
        holds.table().fence(&self.key.for_mode(spec.mode(), spec.display_owner()), self.started_at())
    }

    /// Starts tracking a call whose first attempt already has its reply.
    #[inline(always)]
    pub fn track_after_reply<'a>(
        &'a self,
        stream: &'a EventStream,
        clock: &'a Clock,
        client: &'a EventClient,
        rule_pattern: Option<Arc<str>>,
    ) -> CallTracker<'a> {
        stream.track(
            clock,
            TrackedCall {
                keys: slice::from_ref(&self.key),
                owner: self.args.value_spec.display_owner(),
                is_library: matches!(self.args.value_spec, ValueSpec::SetNx { .. }),
                client,
                rule_pattern,
                wait_ms: self.deadline.map_or(0, |deadline| deadline.micros_since(self.started_at()) / 1000),
                arrived_at: self.started_at(),
                is_counted_after_reply: true,
            },
        )
    }

    #[inline(always)]
    pub fn parse_reply(
        &self,
        store: &Store,
        clock: &Clock,
        reply: Result<ScriptReply, StoreError>,
    ) -> Result<AcquireScriptReply, StoreError> {
        let Attempt { key, is_rule_key, args, grant_input, .. } = self;
        let context = script_context(clock, grant_input);
        store.parse_acquire_reply(reply?, key, args, &grant_input.candidates, context, *is_rule_key)
    }

    /// Passes the reply to the key's queue, and returns what the call must do next.
    #[inline(always)]
    pub fn finish(
        &self,
        store: &Store,
        wait_queues: &WaitQueues,
        queue_driver: &Arc<QueueDriver>,
        clock: &Clock,
        reply: Result<AcquireScriptReply, StoreError>,
        service: &LinkCaller,
    ) -> AttemptResult {
        let key = &self.key;
        let call = self.args.call;
        let outcome = match wait_queues.finish_fast_path(key, call, to_attempt_outcome(store, reply)) {
            Ok(answer) => {
                return AttemptResult {
                    next_action: Some(NextAction::Answer(answer)),
                    refusal: None,
                    has_queue: false,
                };
            }
            Err(outcome) => outcome,
        };
        let refusal = match &outcome {
            AttemptOutcome::Refused { observed_lock, arrival_us, .. } => {
                Some(AttemptRefusal { holder_value: Some(observed_lock.value.clone()), arrival_us: *arrival_us })
            }
            AttemptOutcome::HandedOver { recipient, arrival_us, .. } => {
                queue_driver.announce_to_peers(key, None, Some(recipient));
                Some(AttemptRefusal { holder_value: None, arrival_us: *arrival_us })
            }
            _ => None,
        };
        let event = Event::AttemptReply { call, sent: self.grant_input.to_sent_script(), outcome };
        let Some(mut effects) = wait_queues.dispatch_event(key, event, Some(call), clock.now()) else {
            // A panic has aborted the queue meanwhile, and the call has been notified.
            return AttemptResult { next_action: None, refusal: None, has_queue: true };
        };
        let next_action = effects.next_call_action.take();
        queue_driver.execute_effects(effects, key, service);
        AttemptResult { next_action, refusal, has_queue: true }
    }
}

#[inline]
fn to_attempt_outcome(store: &Store, reply: Result<AcquireScriptReply, StoreError>) -> AttemptOutcome {
    match reply {
        Ok(AcquireScriptReply::Granted(grant, registered)) => AttemptOutcome::Granted { grant, registered },
        Ok(AcquireScriptReply::Repeated(grant, previous_value)) => {
            let was_claim = LockValue::parse(&previous_value).is_some_and(|fields| fields.is_claim);
            let local_call = store.local_call_in_lock_value(&previous_value);
            AttemptOutcome::Reacquired { grant, was_claim, local_call, previous_value }
        }
        Ok(AcquireScriptReply::HandedToWaiter(recipient, registered, arrival_us)) => {
            AttemptOutcome::HandedOver { recipient, registered, arrival_us }
        }
        Ok(AcquireScriptReply::Refused(held, registered, arrival_us)) => {
            AttemptOutcome::Refused { observed_lock: to_observed_lock(store, held), registered, arrival_us }
        }
        Ok(AcquireScriptReply::NotSet) => AttemptOutcome::NotSet,
        Err(StoreError::Call(error @ CallError::Unavailable(_))) => AttemptOutcome::NotSent(error.to_string().into()),
        Err(StoreError::Call(error @ CallError::Lost(_))) => AttemptOutcome::ReplyLost(error.to_string().into()),
        Err(error @ StoreError::Conflict(_)) => AttemptOutcome::Conflict(error.to_string().into()),
        Err(error) => AttemptOutcome::Failed { is_temporary: error.is_transient(), error: error.to_string().into() },
    }
}
