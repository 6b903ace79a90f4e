//! Wraps one wait queue with the mailboxes of its calls, and turns the queue's actions into work for the worker.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;

use lockgate_core::domain::{CallId, FastMap, LockKey, MonotonicTime};
use lockgate_core::locks::{HandOverTask, RankInput};
use tokio::sync::Notify;

use super::deliveries::GrantDeliveries;
use crate::logic::queue::WaitQueue;
use crate::logic::queue::{AcquireRequest, AcquireResult, Action, Event, GrantInput};

/// A notification from a queue to one of its calls.
#[derive(Debug)]
pub enum CallNotification {
    /// The call may now send its acquire script.
    Proceed,
    /// The call ends with this answer.
    Answer(AcquireResult),
}

/// The mailbox through which any worker can notify a call.
#[derive(Debug)]
pub struct CallMailbox {
    /// The unread notification. A final answer overwrites any earlier one.
    pub notification: Option<Box<CallNotification>>,
    /// Set once the call has looked for a notification.
    pub waker: Option<Waker>,
    /// Whether the call can block. A grant to such a call is tracked until the session calls `WaitQueues::end_grant_delivery`.
    pub may_wait: bool,
}

impl CallMailbox {
    pub fn new(may_wait: bool) -> Self {
        CallMailbox { notification: None, waker: None, may_wait }
    }

    pub fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

/// A wait queue, with the mailboxes of its calls and the handle of its timer task.
#[derive(Debug)]
pub struct QueueEntry {
    pub queue: WaitQueue,
    pub mailboxes: FastMap<CallId, CallMailbox>,
    pub grant_deliveries: GrantDeliveries,
    /// Wakes the timer task, if there is one.
    pub timer: Option<Arc<Notify>>,
    /// When the timer task will next wake by itself.
    pub timer_deadline: Option<MonotonicTime>,
    /// The node-wide counts of waiters and bytes, shared by all queues.
    pub totals: Arc<WaitQueueTotals>,
    pub key_bytes: usize,
}

/// The number of waiters and their memory use, summed over all wait queues.
#[derive(Debug, Default)]
pub struct WaitQueueTotals {
    pub waiter_count: AtomicU64,
    /// Bytes held for calls and reserved positions, including their keys.
    pub bytes: AtomicU64,
}

/// What a lock call must do next, after it has passed an event to its wait queue.
#[derive(Debug)]
pub enum NextAction {
    /// Send the acquire script. It may give a free lock to a higher-ranked waiter instead.
    Attempt(RankInput, GrantInput),
    RetryAfterMs(u64),
    /// The call ends with this answer.
    Answer(AcquireResult),
}

/// A hand-over script that a wait queue wants sent.
#[derive(Debug)]
pub struct PendingHandOver {
    pub task: HandOverTask,
    /// The waiters that may receive a free key.
    pub grant_input: GrantInput,
}

/// The work that a worker must do after it has passed an event to a wait queue.
#[derive(Debug, Default)]
pub struct QueueEffects {
    /// What the call that caused the event must do next.
    pub next_call_action: Option<NextAction>,
    /// The best waiters, to send with a release script so that it can hand the lock over.
    pub release_input: Option<GrantInput>,
    pub hand_over: Option<PendingHandOver>,
    /// Start a timer task that waits on this `Notify`.
    pub start_timer: Option<Arc<Notify>>,
    pub gained_first_waiter: bool,
    /// How many calls were answered, not counting the call that caused the event.
    pub answered_count: usize,
}

impl WaitQueueTotals {
    /// Whether `request` fits within the memory limit for waiting calls.
    pub fn has_room(&self, key: &LockKey, request: &AcquireRequest, bytes_max: u64) -> bool {
        let more = (key.name.len() + request.size_bytes()) as u64;
        self.bytes.load(Ordering::Relaxed).saturating_add(more) <= bytes_max
    }

    /// Updates the totals after one queue's `(waiters, bytes)` changed. Wrapping arithmetic makes the addition work for decreases too.
    pub fn update(&self, before: (u64, u64), after: (u64, u64)) {
        let waiters = self.waiter_count.fetch_add(after.0.wrapping_sub(before.0), Ordering::Relaxed);
        debug_assert!(waiters >= before.0, "the total includes the waiters of each queue");
        if after.1 != before.1 {
            let bytes = self.bytes.fetch_add(after.1.wrapping_sub(before.1), Ordering::Relaxed);
            debug_assert!(bytes >= before.1, "the total includes the bytes of each queue");
        }
    }
}

impl QueueEntry {
    pub fn new(queue: WaitQueue, key: &LockKey, totals: &Arc<WaitQueueTotals>) -> Self {
        QueueEntry {
            queue,
            mailboxes: FastMap::default(),
            grant_deliveries: GrantDeliveries::default(),
            timer: None,
            timer_deadline: None,
            totals: totals.clone(),
            key_bytes: key.name.len(),
        }
    }

    pub fn is_idle(&self) -> bool {
        self.timer.is_none() && self.mailboxes.is_empty() && self.grant_deliveries.is_empty() && self.queue.is_idle()
    }

    pub fn handle_event(
        &mut self,
        event: Event,
        caller: Option<CallId>,
        can_send: bool,
        now: MonotonicTime,
    ) -> QueueEffects {
        #[cfg(any(test, feature = "testing"))]
        super::failpoint::panic_if_armed(&event);
        let mut effects = QueueEffects::default();
        let Some(event) = self.grant_deliveries.defer_if_reacquisition(event) else { return effects };
        // The entry only remains for an undelivered answer. A late read would ask for a repair that no timer is left to send.
        if matches!(event, Event::Observed { .. }) && self.timer.is_none() && self.queue.is_idle() {
            return effects;
        }
        let before = self.waiters_and_bytes();
        for action in self.queue.handle_event(event, now) {
            if let Action::Reply { call, answer } = &action
                && self.mailboxes.get(call).is_some_and(|slot| slot.may_wait)
            {
                self.grant_deliveries.begin(*call, answer);
            }
            match action {
                Action::SendAttempt { call, rank_input, grant_input } => {
                    assert_eq!(caller, Some(call), "only the call itself can send its attempt");
                    effects.next_call_action = Some(NextAction::Attempt(rank_input, grant_input));
                }
                Action::RetryLater { call, after_ms } => {
                    assert_eq!(caller, Some(call), "only the call itself can try again");
                    effects.next_call_action = Some(NextAction::RetryAfterMs(after_ms));
                }
                Action::Reply { call, answer } if caller == Some(call) => {
                    self.mailboxes.remove(&call);
                    effects.next_call_action = Some(NextAction::Answer(answer));
                }
                Action::Reply { call, answer } => {
                    effects.answered_count += 1;
                    self.notify_call(call, CallNotification::Answer(answer));
                }
                Action::ResumeAttempt(call) => self.notify_call(call, CallNotification::Proceed),
                Action::SendRelease(grant_input) => effects.release_input = Some(grant_input),
                Action::SendHandOver { task, grant_input } => {
                    assert!(can_send, "a hand-over was decided without a link to send it on");
                    effects.hand_over = Some(PendingHandOver { task, grant_input });
                }
            }
        }
        let after = self.waiters_and_bytes();
        effects.gained_first_waiter = before.0 == 0 && after.0 > 0;
        self.update_timer(&mut effects, can_send);
        // This comes last, because after a panic the totals must still have `before`.
        self.totals.update(before, after);
        effects
    }

    /// The number of waiters and the bytes held.
    pub fn waiters_and_bytes(&self) -> (u64, u64) {
        let (names, bytes) = self.queue.memory_usage();
        (self.queue.waiter_count() as u64, (bytes + names * self.key_bytes) as u64)
    }

    fn notify_call(&mut self, call: CallId, notification: CallNotification) {
        if let Some(slot) = self.mailboxes.get_mut(&call) {
            slot.notification = Some(Box::new(notification));
            slot.wake();
        }
    }

    /// Starts the queue's timer if it needs one. Wakes an existing timer if it would fire too late or must stop.
    fn update_timer(&mut self, effects: &mut QueueEffects, can_send: bool) {
        let is_needed = self.queue.needs_timer();
        match &self.timer {
            None if is_needed && can_send => {
                let notify = Arc::new(Notify::new());
                self.timer = Some(notify.clone());
                self.timer_deadline = None;
                effects.start_timer = Some(notify);
            }
            Some(notify) => {
                let is_late = self.queue.wake_at().is_some_and(|due| self.timer_deadline.is_none_or(|set| due < set));
                if is_late || !is_needed {
                    notify.notify_one();
                }
            }
            None => {}
        }
    }
}
