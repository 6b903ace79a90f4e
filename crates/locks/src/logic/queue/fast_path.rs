//! The fast path serves the first attempt of a call on a key that has no other calls on this node. If the acquire script alone decides the
//! result, no `WaitQueue` is needed. If the call has to wait, or a second one arrives, it is moved into a new queue.

use lockgate_core::client::ClientLabel;
use lockgate_core::domain::{CallId, MonotonicTime, PriorityLevel};
use lockgate_core::locks::{QueueSettings, RankInput, ValueSpec};

use super::event::{AcquireRequest, AcquireResult, AttemptOutcome, Event, GrantInput, Principal};
use super::wait_queue::WaitQueue;

/// A lock call that has no wait queue, and whose acquire script is in flight.
#[derive(Debug)]
pub struct FastPathCall {
    // These are the fields of an `AcquireRequest` that apply to a call without an earlier position.
    call: CallId,
    caller: Principal,
    value_spec: ValueSpec,
    priority: PriorityLevel,
    max_waiters_override: Option<u64>,
    /// Set if the call may wait.
    deadline: Option<MonotonicTime>,
    client: Option<ClientLabel>,
    started_at: MonotonicTime,
    /// The ID reserved for the wait queue that is created if another call arrives for the key.
    queue_id: u64,
}

impl FastPathCall {
    /// Returns `None` for a call that has a queue position already or may keep one after its answer, and for one that its queue treats
    /// differently.
    #[inline]
    pub fn new(request: &AcquireRequest, queue_id: u64, now: MonotonicTime) -> Option<FastPathCall> {
        let needs_queue = request.ticket_ms > 0
            || request.inherited_position.is_some()
            || request.is_standby
            || request.version.is_some()
            || request.alternative.is_some();
        (!needs_queue).then(|| FastPathCall {
            call: request.call,
            caller: request.caller.clone(),
            value_spec: request.value_spec.clone(),
            priority: request.priority,
            max_waiters_override: request.max_waiters_override,
            deadline: request.deadline.filter(|_| request.may_wait),
            client: request.client.clone(),
            started_at: now,
            queue_id,
        })
    }

    pub fn call_id(&self) -> CallId {
        self.call
    }

    pub fn may_wait(&self) -> bool {
        self.deadline.is_some()
    }

    pub fn queue_id(&self) -> u64 {
        self.queue_id
    }

    #[inline]
    pub fn rank_input(&self, settings: &QueueSettings) -> RankInput {
        let QueueSettings { promote_after_us, claim_ms, .. } = *settings;
        RankInput { first_call_id: self.call, arrival_us: None, promote_after_us, may_queue: self.may_wait(), claim_ms }
    }

    #[inline]
    pub fn grant_input(&self) -> GrantInput {
        let FastPathCall { started_at: sent_at, queue_id, .. } = *self;
        let last_deadline = self.deadline.unwrap_or(sent_at);
        GrantInput { sent_at, attempts_known_until: sent_at, queue_id, last_deadline, ..GrantInput::default() }
    }

    /// Creates a wait queue that contains this call, with its acquire script in flight. Used when another call touches the key.
    pub fn into_wait_queue(self, settings: QueueSettings) -> WaitQueue {
        let FastPathCall {
            call,
            caller,
            value_spec,
            priority,
            max_waiters_override,
            deadline,
            client,
            started_at,
            queue_id,
        } = self;
        let request = AcquireRequest {
            call,
            caller,
            value_spec,
            priority,
            may_wait: deadline.is_some(),
            ticket_ms: 0,
            max_waiters_override,
            inherited_position: None,
            is_standby: false,
            version: None,
            alternative: None,
            deadline,
            client,
        };
        let mut queue = WaitQueue::with_id(settings, queue_id, started_at);
        queue.handle_event(Event::Acquire(request), started_at);
        queue
    }

    /// The call's result, if `outcome` ends it and affects no other call. Otherwise returns the outcome, which a queue must handle.
    #[inline]
    pub fn result_of(&self, outcome: AttemptOutcome) -> Result<AcquireResult, AttemptOutcome> {
        match outcome {
            AttemptOutcome::Granted { grant, registered: None } => Ok(AcquireResult::Granted {
                grant,
                is_new: true,
                is_observed: false,
                offered_at: self.started_at,
                replaced_value: None,
            }),
            needs_queue if self.may_wait() => Err(needs_queue),
            AttemptOutcome::Refused { observed_lock, registered: None, .. }
                if observed_lock.local_grantee.is_none() =>
            {
                Ok(AcquireResult::NotGranted)
            }
            AttemptOutcome::NotSet => Ok(AcquireResult::NotGranted),
            AttemptOutcome::Failed { error, .. } | AttemptOutcome::Conflict(error) => Ok(AcquireResult::Failed(error)),
            needs_queue => Err(needs_queue),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logic::queue::event::{Action, ObservedLock};
    use lockgate_core::domain::{Fence, OwnerId};
    use lockgate_core::locks::{Grant, LocalGrantee};

    const SETTINGS: QueueSettings = QueueSettings {
        promote_after_us: 7,
        max_waiters: 10,
        position_reservation_ms: 5000,
        poll_interval_ms: 1000,
        retry_base_ms: 50,
        retry_max_ms: 2000,
        claim_ms: 900,
    };
    const NOW: MonotonicTime = MonotonicTime(5_000_000);

    fn request() -> AcquireRequest {
        let owner = OwnerId::new(b"ann").expect("a plain name");
        AcquireRequest {
            call: CallId(3),
            caller: Principal::Owner(owner.clone()),
            value_spec: ValueSpec::Lock { owner, lease_ms: 1000, meta: b""[..].into(), mode: Default::default() },
            priority: PriorityLevel::High,
            may_wait: false,
            ticket_ms: 0,
            max_waiters_override: None,
            inherited_position: None,
            is_standby: false,
            version: None,
            alternative: None,
            deadline: None,
            client: None,
        }
    }

    fn waiting_request() -> AcquireRequest {
        AcquireRequest { may_wait: true, deadline: Some(NOW.plus_ms(100)), ..request() }
    }

    fn observed_lock(local_grantee: Option<LocalGrantee>) -> ObservedLock {
        ObservedLock { value: b"bob"[..].into(), remaining_ms: Some(9000), local_grantee, owner: None }
    }

    #[test]
    fn fast_path_matches_a_queue_with_one_call() {
        let grant = Grant { fence: Fence(7), value: b"ann\x1f7"[..].into() };
        let outcomes = [
            AttemptOutcome::Granted { grant, registered: None },
            AttemptOutcome::Refused { observed_lock: observed_lock(None), registered: None, arrival_us: 1 },
            AttemptOutcome::NotSet,
            AttemptOutcome::Failed { error: "LOADING".into(), is_temporary: true },
        ];
        let waiting_grant = (waiting_request(), outcomes[0].clone());
        for (request, outcome) in outcomes.into_iter().map(|outcome| (request(), outcome)).chain([waiting_grant]) {
            let mut queue = WaitQueue::with_id(SETTINGS, 4, NOW);
            let Some(Action::SendAttempt { rank_input, grant_input, .. }) =
                queue.handle_event(Event::Acquire(request.clone()), NOW).pop()
            else {
                panic!("no attempt was sent");
            };
            let fast_call = FastPathCall::new(&request, 4, NOW).expect("it has no position");
            assert_eq!(
                format!("{:?}", (fast_call.rank_input(&SETTINGS), fast_call.grant_input())),
                format!("{:?}", (rank_input, &grant_input))
            );
            let event =
                Event::AttemptReply { call: CallId(3), sent: grant_input.to_sent_script(), outcome: outcome.clone() };
            let mut actions = queue.handle_event(event, NOW.plus_ms(1));
            let Some(Action::Reply { answer, .. }) = actions.pop() else { panic!("the call was not answered") };
            assert!(actions.is_empty() && queue.is_idle() && !queue.needs_timer(), "nothing is left: {queue:?}");
            assert_eq!(fast_call.result_of(outcome).ok(), Some(answer));
        }
    }

    #[test]
    fn outcomes_that_affect_other_calls_need_a_queue() {
        let named = LocalGrantee { call: CallId(1), fence: Fence(7), is_reacquired: false, is_lock_claim: true };
        for outcome in [
            AttemptOutcome::Refused { observed_lock: observed_lock(Some(named)), registered: None, arrival_us: 1 },
            AttemptOutcome::Refused { observed_lock: observed_lock(None), registered: Some(None), arrival_us: 1 },
            AttemptOutcome::ReplyLost("it broke".into()),
            AttemptOutcome::NotSent("it is away".into()),
        ] {
            assert!(FastPathCall::new(&request(), 4, NOW).unwrap().result_of(outcome).is_err());
        }
        assert!(FastPathCall::new(&AcquireRequest { ticket_ms: 1, ..request() }, 4, NOW).is_none());
    }

    #[test]
    fn a_call_that_may_wait_is_queued_after_a_refusal_and_retried_after_a_temporary_error() {
        let fast_call = FastPathCall::new(&waiting_request(), 4, NOW).unwrap();
        assert!(fast_call.result_of(AttemptOutcome::Failed { error: "LOADING".into(), is_temporary: true }).is_err());
        let registered = Some(Some(CallId(3)));
        let refusal = AttemptOutcome::Refused { observed_lock: observed_lock(None), registered, arrival_us: 1 };
        let outcome = fast_call.result_of(refusal).unwrap_err();
        let sent = fast_call.grant_input().to_sent_script();
        let mut queue = fast_call.into_wait_queue(SETTINGS);
        assert!(queue.handle_event(Event::AttemptReply { call: CallId(3), sent, outcome }, NOW).is_empty());
        assert_eq!(queue.waiter_count(), 1);
    }

    #[test]
    fn a_fast_path_call_converted_to_a_queue_is_answered_by_the_queue() {
        let fast_call = FastPathCall::new(&request(), 4, NOW).expect("it does not wait");
        let grant_input = fast_call.grant_input();
        let mut queue = fast_call.into_wait_queue(SETTINGS);
        assert_eq!(queue.id(), 4);
        let actions = queue.handle_event(
            Event::AttemptReply {
                call: CallId(3),
                sent: grant_input.to_sent_script(),
                outcome: AttemptOutcome::NotSet,
            },
            NOW,
        );
        assert!(
            matches!(actions[..], [Action::Reply { call: CallId(3), answer: AcquireResult::NotGranted }]),
            "{actions:?}"
        );
    }
}
