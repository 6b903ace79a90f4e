//! Wraps one wait queue with the mailboxes of its calls, and turns the queue's actions into work for the worker.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use lockgate_core::domain::{CallId, FastMap, LockKey, MonotonicTime};
use lockgate_core::locks::{
    AcquireRequest, AcquireResult, Action, Event, GrantStep, HandOverTask, RankInput, WaitQueue,
};
use tokio::sync::Notify;

use super::deliveries::Deliveries;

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
pub struct CallSlot {
    /// The unread notification. A final answer overwrites any earlier one.
    pub notification: Option<CallNotification>,
    pub notify: Arc<Notify>,
    /// Whether the call can block. A grant to such a call is tracked until the session calls [`Shards::end_delivery`].
    pub may_wait: bool,
}

/// A wait queue, with the mailboxes of its calls and the handle of its timer task.
#[derive(Debug)]
pub struct QueueEntry {
    pub queue: WaitQueue,
    pub slots: FastMap<CallId, CallSlot>,
    pub deliveries: Deliveries,
    /// Wakes the timer task, if there is one.
    pub timer: Option<Arc<Notify>>,
    /// When the timer task will next wake by itself.
    pub timer_at: Option<MonotonicTime>,
    /// The node-wide counts of waiters and bytes, shared by all queues.
    pub totals: Arc<Totals>,
    pub key_bytes: usize,
}

/// The number of waiters and their memory use, summed over all wait queues.
#[derive(Debug, Default)]
pub struct Totals {
    pub waiting: AtomicU64,
    /// Bytes held for calls and reserved positions, including their keys.
    pub bytes: AtomicU64,
    pub bytes_max: AtomicU64,
}

/// What a lock call must do next, after it has passed an event to its wait queue.
#[derive(Debug)]
pub enum NextAction {
    /// Send the acquire script. It may give a free lock to a higher-ranked waiter instead.
    Attempt(RankInput, GrantStep),
    RetryAfterMs(u64),
    /// The call ends with this answer.
    Answer(AcquireResult),
}

/// A hand-over script that a wait queue wants sent.
#[derive(Debug)]
pub struct HandOver {
    pub task: HandOverTask,
    /// The waiters that may receive a free key.
    pub grant_step: GrantStep,
}

/// The work that a worker must do after it has passed an event to a wait queue.
#[derive(Debug, Default)]
pub struct Effects {
    /// What the call that caused the event must do next.
    pub next: Option<NextAction>,
    /// The best waiters, to send with a release script so that it can hand the lock over.
    pub release_step: Option<GrantStep>,
    pub hand_over: Option<HandOver>,
    /// Start a timer task that waits on this `Notify`.
    pub start_timer: Option<Arc<Notify>>,
    pub has_first_waiter: bool,
    /// How many calls were answered, not counting the call that caused the event.
    pub answered_count: usize,
}

impl Totals {
    /// Whether `request` fits within the memory limit for waiting calls.
    pub fn has_room(&self, key: &LockKey, request: &AcquireRequest) -> bool {
        let more = (key.name.len() + request.size_bytes()) as u64;
        self.bytes.load(Ordering::Relaxed).saturating_add(more) <= self.bytes_max.load(Ordering::Relaxed)
    }

    /// Updates the totals after one queue's `(waiters, bytes)` changed. Wrapping arithmetic makes the addition work for decreases too.
    pub fn update(&self, before: (u64, u64), after: (u64, u64)) {
        self.waiting.fetch_add(after.0.wrapping_sub(before.0), Ordering::Relaxed);
        if after.1 != before.1 {
            self.bytes.fetch_add(after.1.wrapping_sub(before.1), Ordering::Relaxed);
        }
    }
}

impl QueueEntry {
    pub fn new(queue: WaitQueue, key: &LockKey, totals: &Arc<Totals>) -> Self {
        let (slots, deliveries, timer, timer_at) = Default::default();
        QueueEntry { queue, slots, deliveries, timer, timer_at, totals: totals.clone(), key_bytes: key.name.len() }
    }

    pub fn is_idle(&self) -> bool {
        self.timer.is_none() && self.slots.is_empty() && self.deliveries.is_empty() && self.queue.is_idle()
    }

    pub fn feed(&mut self, event: Event, caller: Option<CallId>, can_send: bool, now: MonotonicTime) -> Effects {
        #[cfg(feature = "testing")]
        super::failpoint::pass(&event);
        let mut effects = Effects::default();
        let Some(event) = self.deliveries.pass_or_defer(event) else { return effects };
        let before = self.counts();
        for action in self.queue.step(event, now) {
            if let Action::Reply { call, answer } = &action
                && self.slots.get(call).is_some_and(|slot| slot.may_wait)
            {
                self.deliveries.begin(*call, answer);
            }
            match action {
                Action::SendAttempt { call, rank_input, grant_step } => {
                    assert_eq!(caller, Some(call), "only the call itself can send its attempt");
                    effects.next = Some(NextAction::Attempt(rank_input, grant_step));
                }
                Action::RetryLater { call, after_ms } => {
                    assert_eq!(caller, Some(call), "only the call itself can try again");
                    effects.next = Some(NextAction::RetryAfterMs(after_ms));
                }
                Action::Reply { call, answer } if caller == Some(call) => {
                    self.slots.remove(&call);
                    effects.next = Some(NextAction::Answer(answer));
                }
                Action::Reply { call, answer } => {
                    effects.answered_count += 1;
                    self.notify_call(call, CallNotification::Answer(answer));
                }
                Action::ResumeAttempt(call) => self.notify_call(call, CallNotification::Proceed),
                Action::SendRelease(grant_step) => effects.release_step = Some(grant_step),
                Action::SendHandOver { task, grant_step } => {
                    assert!(can_send, "a hand-over was decided without a link to send it on");
                    effects.hand_over = Some(HandOver { task, grant_step });
                }
            }
        }
        let after = self.counts();
        effects.has_first_waiter = before.0 == 0 && after.0 > 0;
        self.totals.update(before, after);
        self.update_timer(&mut effects, can_send);
        effects
    }

    /// The number of waiters and the bytes held.
    pub fn counts(&self) -> (u64, u64) {
        let (names, bytes) = self.queue.memory_usage();
        (self.queue.waiter_count() as u64, (bytes + names * self.key_bytes) as u64)
    }

    fn notify_call(&mut self, call: CallId, notification: CallNotification) {
        if let Some(slot) = self.slots.get_mut(&call) {
            slot.notification = Some(notification);
            slot.notify.notify_one();
        }
    }

    /// Starts the queue's timer if it needs one. Wakes an existing timer if it would fire too late or must stop.
    fn update_timer(&mut self, effects: &mut Effects, can_send: bool) {
        let is_needed = self.queue.needs_timer();
        match &self.timer {
            None if is_needed && can_send => {
                let notify = Arc::new(Notify::new());
                self.timer = Some(notify.clone());
                self.timer_at = None;
                effects.start_timer = Some(notify);
            }
            Some(notify) => {
                let is_late = self.queue.wake_at().is_some_and(|due| self.timer_at.is_none_or(|set| due < set));
                if is_late || !is_needed {
                    notify.notify_one();
                }
            }
            None => {}
        }
    }
}
