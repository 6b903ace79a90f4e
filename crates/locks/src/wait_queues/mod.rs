//! The sharded map of wait queues that all workers share. A shard's mutex is held while one queue handles one event, never across an await.

mod awaited_keys;
mod deliveries;
pub mod entry;
#[cfg(any(test, feature = "testing"))]
pub mod failpoint;
mod inherited_positions;

pub use inherited_positions::{InheritedQueuePositions, send_queue_positions};

use std::cell::Cell;
use std::collections::hash_map::Entry;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::Waker;

use lockgate_core::domain::{CallId, FastMap, KeyHashMap, LockKey, MonotonicTime, PriorityLevel};
use lockgate_core::locks::rank::QueuePosition;
use lockgate_core::locks::{Grant, KeyMask, RankInput};
use lockgate_node::error::LockError;
use lockgate_node::peers::WaiterPosition;
use lockgate_node::settings::LockSettings;
use lockgate_store::freezes::Freezes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use crate::logic::queue::FastPathCall;
use crate::logic::queue::WaitQueue;
use crate::logic::queue::{AcquireRequest, AcquireResult, AttemptOutcome, Event};
use awaited_keys::AwaitedKeys;
use entry::{CallMailbox, CallNotification, NextAction, QueueEffects, QueueEntry, WaitQueueTotals};

/// Enough shards that workers rarely contend.
const SHARD_COUNT: usize = 64;
/// How long to keep trying to undo a grant while the upstream is unavailable. After that, the grant is left to expire.
pub(crate) const GRANT_UNDO_TIMEOUT_MS: u64 = 60_000;

#[derive(Debug)]
pub struct EnqueueResult {
    /// `false` for a [`FastPathCall`].
    pub has_queue: bool,
    pub effects: QueueEffects,
    /// The memory limit for waiting calls is reached, so this call makes one attempt and does not wait.
    pub is_over_memory_limit: bool,
}

/// The queues under one mutex.
#[derive(Debug, Default)]
struct WaitQueueShard {
    /// Boxed, because up to half of the entries of a hash table are unused.
    entries: FastMap<LockKey, Box<QueueEntry>>,
    /// Calls on keys that have no queue.
    fast_path_calls: KeyHashMap<LockKey, FastPathCall>,
    /// Undelivered answers for calls whose queue was aborted.
    aborted_queue_answers: FastMap<CallId, CallNotification>,
}

impl WaitQueueShard {
    fn is_key_idle(&self, key: &LockKey) -> bool {
        !self.entries.contains_key(key) && !self.fast_path_calls.contains_key(key)
    }
}

#[derive(Debug)]
pub struct WaitQueues {
    shards: Vec<Mutex<WaitQueueShard>>,
    last_queue_id: AtomicU64,
    settings: Arc<LockSettings>,
    freezes: Option<Arc<Freezes>>,
    is_closing: AtomicBool,
    /// Set while the global mode is `off`.
    is_waiting_disabled: AtomicBool,
    totals: Arc<WaitQueueTotals>,
    pub awaited_keys: AwaitedKeys,
}

impl WaitQueues {
    pub fn new(settings: Arc<LockSettings>) -> Self {
        let shards = (0..SHARD_COUNT).map(|_| Mutex::default()).collect();
        WaitQueues {
            shards,
            last_queue_id: AtomicU64::new(0),
            settings,
            freezes: None,
            is_closing: AtomicBool::new(false),
            is_waiting_disabled: AtomicBool::new(false),
            totals: Arc::default(),
            awaited_keys: AwaitedKeys::default(),
        }
    }

    /// Makes the queues rank the calls that a freeze allows before the others.
    pub fn with_freezes(self, freezes: Arc<Freezes>) -> Self {
        WaitQueues { freezes: Some(freezes), ..self }
    }

    #[inline]
    fn allowed_level(&self, key: &LockKey) -> Option<PriorityLevel> {
        self.freezes.as_ref()?.allowed_level(key)
    }

    /// Gives the existing queues the current `max_queue`. Their other settings stay as they were when each queue was created.
    pub fn update_max_waiters(&self) {
        let max_waiters = self.max_waiters_per_key();
        for shard in &self.shards {
            shard.lock().entries.values_mut().for_each(|entry| entry.queue.set_max_waiters(max_waiters));
        }
    }

    /// The `promote_after` by which the waiters of `key` are ranked, in µs.
    pub fn promote_after_us(&self, key: &LockKey) -> u64 {
        let of_queue = self.lock_shard(key).entries.get(key).map(|entry| entry.queue.promote_after_us());
        of_queue.unwrap_or_else(|| self.settings.queue_settings().promote_after_us)
    }

    /// Adds a call to the queue of `key`, or to the fast path.
    pub fn add_call(&self, key: &LockKey, mut request: AcquireRequest, now: MonotonicTime) -> EnqueueResult {
        let mut shard = self.lock_shard(key);
        if !request.may_wait
            && let Some(call) = self.try_fast_path_locked(&mut shard, key, &request, now)
        {
            let effects = QueueEffects {
                next_call_action: Some(NextAction::Attempt(
                    call.rank_input(&self.settings.queue_settings()),
                    call.grant_input(),
                )),
                ..QueueEffects::default()
            };
            return EnqueueResult { has_queue: false, effects, is_over_memory_limit: false };
        }
        self.move_fast_path_to_queue(&mut shard, key);
        let entry = shard.entries.entry(key.clone()).or_insert_with(|| self.new_entry(key, now));
        let is_over_memory_limit =
            (request.may_wait || request.ticket_ms > 0) && !self.totals.has_room(key, &request, self.bytes_max());
        if is_over_memory_limit || self.are_waits_ended() {
            request.may_wait = false;
            request.ticket_ms = 0;
        }
        if request.may_wait || request.ticket_ms > 0 {
            self.awaited_keys.add(key);
        }
        let call = request.call;
        entry.mailboxes.insert(call, CallMailbox::new(request.may_wait));
        let effects = self
            .apply_event(&mut shard, key, Event::Acquire(request), Some(call), true, now)
            .expect("the key has a queue");
        EnqueueResult { has_queue: true, effects, is_over_memory_limit }
    }

    /// Puts a waiter whose grant was not confirmed back at `position`, and undoes the grant with the value `undo`. Returns `None` without
    /// doing either if waits are being ended, or if the same caller has made a newer call.
    pub fn requeue_call(
        &self,
        key: &LockKey,
        request: AcquireRequest,
        position: QueuePosition,
        undo: Option<Arc<[u8]>>,
        now: MonotonicTime,
    ) -> Option<QueueEffects> {
        let mut shard = self.lock_and_upgrade(key);
        let is_superseded = shard.entries.get(key).is_some_and(|entry| entry.queue.has_active_call(&request.caller));
        if is_superseded || self.are_waits_ended() {
            return None;
        }
        self.awaited_keys.add(key);
        let call = request.call;
        let entry = shard.entries.entry(key.clone()).or_insert_with(|| self.new_entry(key, now));
        entry.mailboxes.insert(call, CallMailbox::new(true));
        let event = Event::Requeue { request, position, undo };
        Some(self.apply_event(&mut shard, key, event, Some(call), true, now).expect("the key has a queue"))
    }

    /// Ask this under a shard's mutex. A concurrent `end_waits` then either sees the call that is added, or has already set its flag.
    fn are_waits_ended(&self) -> bool {
        self.is_closing() || self.is_waiting_disabled.load(Ordering::SeqCst)
    }

    /// Registers a call on an idle key without creating a queue, and returns its rank input and queue ID. `None` if it needs a
    /// queue.
    #[inline(always)]
    pub fn try_fast_path(
        &self,
        key: &LockKey,
        request: &AcquireRequest,
        now: MonotonicTime,
    ) -> Option<(RankInput, u64)> {
        let mut shard = self.lock_shard(key);
        if request.may_wait && (self.are_waits_ended() || !self.totals.has_room(key, request, self.bytes_max())) {
            return None;
        }
        let call = self.try_fast_path_locked(&mut shard, key, request, now)?;
        Some((call.rank_input(&self.settings.queue_settings()), call.queue_id()))
    }

    /// Whether `key` has neither a queue nor a fast-path call on this node.
    pub fn is_key_idle(&self, key: &LockKey) -> bool {
        self.lock_shard(key).is_key_idle(key)
    }

    #[inline(always)]
    fn try_fast_path_locked<'a>(
        &self,
        shard: &'a mut WaitQueueShard,
        key: &LockKey,
        request: &AcquireRequest,
        now: MonotonicTime,
    ) -> Option<&'a FastPathCall> {
        if shard.entries.contains_key(key) || self.allowed_level(key).is_some() {
            return None;
        }
        let Entry::Vacant(slot) = shard.fast_path_calls.entry(key.clone()) else { return None };
        Some(slot.insert(FastPathCall::new(request, self.last_queue_id.fetch_add(1, Ordering::Relaxed) + 1, now)?))
    }

    /// Returns the answer of a fast-path call, if `outcome` affects no other call. Otherwise returns `outcome`, which must be fed to the
    /// queue.
    #[inline(always)]
    pub fn finish_fast_path(
        &self,
        key: &LockKey,
        call: CallId,
        outcome: AttemptOutcome,
    ) -> Result<AcquireResult, AttemptOutcome> {
        #[cfg(any(test, feature = "testing"))]
        if failpoint::is_queue_panic_armed() {
            return Err(outcome);
        }
        let mut shard = self.lock_shard(key);
        // Remove the entry right away and put it back if needed. Most calls finish here, so this saves a second lookup.
        let Some((key, fast_path)) = shard.fast_path_calls.remove_entry(key) else { return Err(outcome) };
        let answer = if fast_path.call_id() == call { fast_path.result_of(outcome) } else { Err(outcome) };
        if answer.is_err() {
            shard.fast_path_calls.insert(key, fast_path);
        }
        answer
    }

    /// Feeds an event to the queue of `key`. Returns `None` if there is no queue.
    pub fn dispatch_event(
        &self,
        key: &LockKey,
        event: Event,
        caller: Option<CallId>,
        now: MonotonicTime,
    ) -> Option<QueueEffects> {
        self.apply_event(&mut self.lock_and_upgrade(key), key, event, caller, true, now)
    }

    /// Like [`Self::dispatch_event`], but only if the queue satisfies `condition`, checked under the same mutex.
    pub fn dispatch_event_if(
        &self,
        key: &LockKey,
        condition: impl FnOnce(&WaitQueue) -> bool,
        event: Event,
        now: MonotonicTime,
    ) -> Option<QueueEffects> {
        let mut shard = self.lock_and_upgrade(key);
        shard.entries.get(key).filter(|entry| condition(&entry.queue))?;
        self.apply_event(&mut shard, key, event, None, true, now)
    }

    /// Like [`Self::dispatch_event`], for a caller that has no upstream link. The queue's timer task sends any resulting script.
    pub fn dispatch_without_link(&self, key: &LockKey, event: Event, now: MonotonicTime) {
        self.apply_event(&mut self.lock_and_upgrade(key), key, event, None, false, now);
    }

    /// Like [`Self::dispatch_event`], but creates the queue if necessary.
    pub fn create_and_dispatch(&self, key: &LockKey, event: Event, now: MonotonicTime) -> QueueEffects {
        self.create_and_apply(&mut self.lock_and_upgrade(key), key, event, true, now)
    }

    fn create_and_apply(
        &self,
        shard: &mut WaitQueueShard,
        key: &LockKey,
        event: Event,
        can_send: bool,
        now: MonotonicTime,
    ) -> QueueEffects {
        shard.entries.entry(key.clone()).or_insert_with(|| self.new_entry(key, now));
        self.apply_event(shard, key, event, None, can_send, now).unwrap_or_default()
    }

    /// Passes one event to the queue of `key`. A panic aborts only that queue: its calls get an error, a grant in the event is undone, and
    /// the next call creates a new queue.
    fn apply_event(
        &self,
        shard: &mut WaitQueueShard,
        key: &LockKey,
        event: Event,
        caller: Option<CallId>,
        can_send: bool,
        now: MonotonicTime,
    ) -> Option<QueueEffects> {
        let grant = event.grant().cloned();
        let queue_id = event.sender_queue_id();
        let entry = shard.entries.get_mut(key).filter(|entry| queue_id.is_none_or(|id| entry.queue.id() == id));
        let Some(entry) = entry else { return self.undo_orphaned_grant(shard, key, grant, can_send, now) };
        let counted = entry.waiters_and_bytes();
        let handle_event = || {
            entry.queue.set_allowed_level(self.allowed_level(key));
            entry.handle_event(event, caller, can_send, now)
        };
        // A panic may leave the queue inconsistent, so the queue is discarded after one.
        match catch_unwind(AssertUnwindSafe(handle_event)) {
            Ok(effects) => {
                Self::remove_if_idle(shard, key);
                Some(effects)
            }
            Err(_) => {
                self.abort_queue(shard, key, caller, counted);
                let mut effects = self.undo_orphaned_grant(shard, key, grant, can_send, now).unwrap_or_default();
                effects.next_call_action = caller.map(|_| NextAction::Answer(queue_aborted_error(key)));
                Some(effects)
            }
        }
    }

    /// Undoes a grant whose queue is gone. A `SET NX` is never undone, because its value does not identify the call.
    fn undo_orphaned_grant(
        &self,
        shard: &mut WaitQueueShard,
        key: &LockKey,
        grant: Option<Grant>,
        can_send: bool,
        now: MonotonicTime,
    ) -> Option<QueueEffects> {
        let Grant { value, .. } = grant.filter(|grant| grant.fence.0 > 0)?;
        let event = Event::UndoGrant { value, lease_ms: GRANT_UNDO_TIMEOUT_MS };
        Some(self.create_and_apply(shard, key, event, can_send, now))
    }

    /// Removes the queue of `key` and fails its calls. `counted` is the `(waiters, bytes)` that the queue has added to the totals.
    fn abort_queue(&self, shard: &mut WaitQueueShard, key: &LockKey, caller: Option<CallId>, counted: (u64, u64)) {
        let Some(entry) = shard.entries.remove(key) else { return };
        tracing::error!(
            %key, db = key.db, calls = entry.mailboxes.len(),
            "internal error in this key's queue: its calls failed and the queue was reset; please report this with \
             the panic above"
        );
        self.totals.update(counted, (0, 0));
        for (call, mut slot) in entry.mailboxes.into_iter().filter(|(call, _)| Some(*call) != caller) {
            let answer = slot
                .notification
                .take()
                .map(|boxed| *boxed)
                .filter(|notification| matches!(notification, CallNotification::Answer(_)));
            let answer = answer.unwrap_or_else(|| CallNotification::Answer(queue_aborted_error(key)));
            shard.aborted_queue_answers.insert(call, answer);
            slot.wake();
        }
        if let Some(timer) = entry.timer {
            timer.notify_one();
        }
    }

    /// Aborts the queue of `key` if its ID is `queue_id`. Called when a task panics while that queue is waiting for its result.
    pub fn abort_queue_by_id(&self, key: &LockKey, queue_id: u64) {
        let mut shard = self.lock_and_upgrade(key);
        let entry = shard.entries.get(key).filter(|entry| entry.queue.id() == queue_id);
        if let Some(counted) = entry.map(|entry| entry.waiters_and_bytes()) {
            self.abort_queue(&mut shard, key, None, counted);
        }
    }

    /// Takes the notification for `call`. If there is none, the next one wakes `waker`.
    pub fn poll_notification(&self, key: &LockKey, call: CallId, waker: &Waker) -> Option<CallNotification> {
        let mut shard = self.lock_and_upgrade(key);
        let Some(slot) = shard.entries.get_mut(key).and_then(|entry| entry.mailboxes.get_mut(&call)) else {
            return shard.aborted_queue_answers.remove(&call);
        };
        let Some(notification) = slot.notification.take() else {
            slot.waker.get_or_insert_with(|| waker.clone()).clone_from(waker);
            return None;
        };
        if matches!(*notification, CallNotification::Answer(_)) {
            shard.entries.get_mut(key)?.mailboxes.remove(&call);
            Self::remove_if_idle(&mut shard, key);
        }
        Some(*notification)
    }

    /// Removes a call whose client disconnected, and undoes its undelivered grant. Sets `is_refused` if the call had an unread nil.
    pub fn remove_call(
        &self,
        key: &LockKey,
        call: CallId,
        lease_ms: u64,
        is_refused: Option<&Cell<bool>>,
        now: MonotonicTime,
    ) -> Option<QueueEffects> {
        let mut shard = self.lock_and_upgrade(key);
        let notification = match shard.aborted_queue_answers.remove(&call) {
            Some(notification) => Some(notification),
            None => shard.entries.get_mut(key)?.mailboxes.remove(&call)?.notification.map(|boxed| *boxed),
        };
        if let (Some(CallNotification::Answer(AcquireResult::NotGranted)), Some(is_refused)) =
            (&notification, is_refused)
        {
            is_refused.set(true);
        }
        match notification {
            // A `SET NX` is never undone, because its value does not identify the call.
            Some(CallNotification::Answer(AcquireResult::Granted { grant, is_new: true, .. })) if grant.fence.0 > 0 => {
                let event = Event::UndoGrant { value: grant.value, lease_ms };
                Some(self.create_and_apply(&mut shard, key, event, true, now))
            }
            _ => self.apply_event(&mut shard, key, Event::Disconnect(call), None, true, now),
        }
    }

    /// Records that the grant to `call` was reported or is being undone. Passes the queue any reacquisition reply that was held back.
    pub fn end_grant_delivery(&self, key: &LockKey, call: CallId, now: MonotonicTime) -> Option<QueueEffects> {
        let mut shard = self.lock_shard(key);
        let Some(repeat) = shard.entries.get_mut(key)?.grant_deliveries.end(call) else {
            Self::remove_if_idle(&mut shard, key);
            return None;
        };
        self.apply_event(&mut shard, key, repeat, None, true, now)
    }

    pub fn read_queue<T>(&self, key: &LockKey, read: impl FnOnce(&WaitQueue) -> T) -> Option<T> {
        self.lock_and_upgrade(key).entries.get(key).map(|entry| read(&entry.queue))
    }

    pub fn waiter_count(&self, key: &LockKey) -> usize {
        self.read_queue(key, |queue| queue.waiter_count()).unwrap_or(0)
    }

    /// When the timer task that owns `notify` must next wake the queue. `Some(None)` means only when notified. `None` means that the task
    /// must exit, and it is detached from the queue.
    pub fn next_timer_deadline(&self, key: &LockKey, notify: &Arc<Notify>) -> Option<Option<MonotonicTime>> {
        let mut shard = self.lock_and_upgrade(key);
        let owns_timer =
            |entry: &&mut Box<QueueEntry>| entry.timer.as_ref().is_some_and(|timer| Arc::ptr_eq(timer, notify));
        let entry = shard.entries.get_mut(key).filter(owns_timer)?;
        if entry.queue.needs_timer() {
            entry.timer_deadline = entry.queue.wake_at();
            return Some(entry.timer_deadline);
        }
        entry.timer = None;
        Self::remove_if_idle(&mut shard, key);
        None
    }

    /// Answers all waiting calls, and refuses new waits.
    pub fn close(&self, now: MonotonicTime) {
        self.is_closing.store(true, Ordering::SeqCst);
        self.end_waits(now);
    }

    /// Enables or disables waiting. Disabling it answers all waiting calls.
    pub fn set_waiting_allowed(&self, may_wait: bool, now: MonotonicTime) {
        let was_off = self.is_waiting_disabled.swap(!may_wait, Ordering::SeqCst);
        if !may_wait && !was_off {
            self.end_waits(now);
        }
    }

    fn end_waits(&self, now: MonotonicTime) {
        for shard in &self.shards {
            let mut shard = shard.lock();
            let attempting = shard.fast_path_calls.iter().filter(|(_, call)| call.may_wait()).map(|(key, _)| key);
            let keys: Vec<LockKey> = shard.entries.keys().chain(attempting).cloned().collect();
            for key in keys {
                self.move_fast_path_to_queue(&mut shard, &key);
                self.apply_event(&mut shard, &key, Event::Shutdown, None, false, now);
            }
        }
    }

    pub fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::SeqCst)
    }

    pub fn max_waiters_per_key(&self) -> usize {
        self.settings.live.max_queue()
    }

    /// The memory limit for waiting calls, in bytes.
    pub fn bytes_max(&self) -> u64 {
        self.settings.live.waiter_bytes_max()
    }

    pub fn total_waiters(&self) -> u64 {
        self.totals.waiter_count.load(Ordering::Relaxed)
    }

    /// Bytes held for calls and reserved positions.
    #[cfg(any(test, feature = "testing"))]
    pub fn total_bytes(&self) -> u64 {
        self.totals.bytes.load(Ordering::Relaxed)
    }

    /// Up to `max` keys with their waiter counts, longest queue first.
    pub fn queue_lengths(&self, max: usize) -> Vec<(LockKey, u64)> {
        let mut queues = Vec::new();
        self.for_each_queue(&mut |key, queue| queues.push((key.clone(), queue.waiter_count() as u64)));
        queues.retain(|(_, waiting)| *waiting > 0);
        longest_queues(queues, max)
    }

    /// The number of waiters, and the longest wait of any queue's first waiter, in ms. Standbys count in neither.
    pub fn count_waits(&self, now: MonotonicTime) -> (u64, u64) {
        let mut count = 0;
        let mut longest_ms = 0;
        self.for_each_queue(&mut |_, queue| {
            longest_ms = longest_ms.max(queue.counted_waits_ms(now).next().unwrap_or(0));
            count += queue.charged_waits(now).count() as u64;
        });
        (count, longest_ms)
    }

    /// The keys with waits that [`Self::count_waits`] charges to another key, and how many those are.
    pub fn count_alternatives(&self, now: MonotonicTime) -> Vec<(LockKey, u64)> {
        let mut counts = Vec::new();
        self.for_each_queue(&mut |key, queue| {
            let count = queue.counted_waits_ms(now).count() - queue.charged_waits(now).count();
            counts.extend((count > 0).then(|| (key.clone(), count as u64)));
        });
        counts
    }

    pub fn waiter_positions(&self) -> Vec<WaiterPosition> {
        let mut all = Vec::new();
        self.for_each_queue(&mut |key, queue| {
            for (owner, position) in queue.positions_by_owner() {
                all.push(WaiterPosition { key: key.clone(), owner, position });
            }
        });
        all
    }

    /// The keys that have a queue.
    pub fn queued_keys(&self) -> KeyMask {
        let mut queued = KeyMask::default();
        for shard in &self.shards {
            for key in shard.lock().entries.keys() {
                queued = queued | KeyMask::of(key);
                if queued == KeyMask::ALL {
                    return queued;
                }
            }
        }
        queued
    }

    /// Whether any queue has a script to send immediately.
    pub fn has_script_to_send(&self) -> bool {
        self.shards.iter().any(|shard| shard.lock().entries.values().any(|entry| entry.queue.has_script_to_send()))
    }

    pub fn has_grant_to_undo(&self) -> bool {
        self.shards.iter().any(|shard| shard.lock().entries.values().any(|entry| entry.queue.has_grant_to_undo()))
    }

    fn for_each_queue(&self, visit: &mut dyn FnMut(&LockKey, &WaitQueue)) {
        for shard in &self.shards {
            shard.lock().entries.iter().for_each(|(key, entry)| visit(key, &entry.queue));
        }
    }

    /// The number of keys with a queue or a fast-path call.
    pub fn count(&self) -> usize {
        self.shards.iter().map(Mutex::lock).map(|shard| shard.entries.len() + shard.fast_path_calls.len()).sum()
    }

    /// Locks the shard of `key`. If the key has a call without a queue (a fast-path call), first moves that call into a new queue.
    fn lock_and_upgrade(&self, key: &LockKey) -> MutexGuard<'_, WaitQueueShard> {
        let mut shard = self.lock_shard(key);
        self.move_fast_path_to_queue(&mut shard, key);
        shard
    }

    /// Moves the fast-path call on `key`, if there is one, into a new queue.
    fn move_fast_path_to_queue(&self, shard: &mut WaitQueueShard, key: &LockKey) {
        if shard.fast_path_calls.is_empty() {
            return;
        }
        let Some(fast_path) = shard.fast_path_calls.remove(key) else { return };
        let call = fast_path.call_id();
        let may_wait = fast_path.may_wait();
        if may_wait {
            self.awaited_keys.add(key);
        }
        let mut entry = QueueEntry::new(fast_path.into_wait_queue(self.settings.queue_settings()), key, &self.totals);
        entry.mailboxes.insert(call, CallMailbox::new(may_wait));
        self.totals.update((0, 0), entry.waiters_and_bytes());
        shard.entries.insert(key.clone(), Box::new(entry));
    }

    fn lock_shard(&self, key: &LockKey) -> MutexGuard<'_, WaitQueueShard> {
        let index = key.cached_hash() as usize % SHARD_COUNT;
        // A panic cannot leave a queue half updated here: the only code that modifies queues catches its panics.
        self.shards[index].lock()
    }

    fn new_entry(&self, key: &LockKey, now: MonotonicTime) -> Box<QueueEntry> {
        let queue_id = self.last_queue_id.fetch_add(1, Ordering::Relaxed) + 1;
        Box::new(QueueEntry::new(WaitQueue::with_id(self.settings.queue_settings(), queue_id, now), key, &self.totals))
    }

    fn remove_if_idle(shard: &mut WaitQueueShard, key: &LockKey) {
        if shard.entries.get(key).is_some_and(|entry| entry.is_idle()) {
            shard.entries.remove(key);
        }
    }
}

/// The `max` keys with the most waiters, longest queue first.
pub fn longest_queues(mut queues: Vec<(LockKey, u64)>, max: usize) -> Vec<(LockKey, u64)> {
    queues.sort_by(|a, b| (b.1, &a.0).cmp(&(a.1, &b.0)));
    queues.truncate(max);
    queues
}

fn queue_aborted_error(key: &LockKey) -> AcquireResult {
    AcquireResult::Failed(LockError::QueueAborted(key.clone()).to_string().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::logic::queue::{AttemptOutcome, GrantInput, ObservedLock, Principal};
    use lockgate_core::domain::{Fence, OwnerId, PriorityLevel};
    use lockgate_core::locks::{HandOverTask, ValueSpec};

    const NOW: MonotonicTime = MonotonicTime(1_000_000);

    fn key() -> LockKey {
        LockKey::from_shared_name(0, b"orders:1"[..].into())
    }

    fn request(call: u64, owner: &str) -> AcquireRequest {
        let owner = OwnerId::new(owner.as_bytes()).unwrap();
        AcquireRequest {
            call: CallId(call),
            caller: Principal::Owner(owner.clone()),
            value_spec: ValueSpec::Lock { owner, lease_ms: 1000, meta: b""[..].into(), mode: Default::default() },
            priority: PriorityLevel::Normal,
            may_wait: true,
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

    fn shards() -> WaitQueues {
        WaitQueues::new(Arc::default())
    }

    /// Adds a call and returns the input for its attempt.
    fn enqueue(shards: &WaitQueues, call: u64, owner: &str) -> GrantInput {
        let entered = shards.add_call(&key(), request(call, owner), NOW);
        match entered.effects.next_call_action {
            Some(NextAction::Attempt(_, grant_input)) => grant_input,
            next => panic!("expected an attempt by {owner}: {next:?}"),
        }
    }

    fn refused(shards: &WaitQueues, call: u64, grant_input: &GrantInput) -> QueueEffects {
        let seen =
            ObservedLock { value: b"someone"[..].into(), remaining_ms: Some(9000), local_grantee: None, owner: None };
        let outcome = AttemptOutcome::Refused { observed_lock: seen, registered: None, arrival_us: call };
        let event = Event::AttemptReply { call: CallId(call), sent: grant_input.to_sent_script(), outcome };
        let effects = shards.dispatch_event(&key(), event, Some(CallId(call)), NOW).expect("the queue exists");
        assert!(effects.next_call_action.is_none());
        effects
    }

    fn granted(shards: &WaitQueues, call: u64, grant_input: &GrantInput) -> Option<QueueEffects> {
        let grant = Grant { fence: Fence(7), value: b"bob\x1f7"[..].into() };
        let outcome = AttemptOutcome::Granted { grant, registered: None };
        shards.dispatch_event(
            &key(),
            Event::AttemptReply { call: CallId(call), sent: grant_input.to_sent_script(), outcome },
            Some(CallId(call)),
            NOW,
        )
    }

    fn is_failure(answer: &AcquireResult) -> bool {
        matches!(answer, AcquireResult::Failed(line) if line.starts_with("ERR internal error in the queue of 'orders:1'"))
    }

    #[test]
    fn only_the_first_waiter_is_reported() {
        let shards = shards();
        let waits = |call, owner| {
            let grant_input = enqueue(&shards, call, owner);
            refused(&shards, call, &grant_input).gained_first_waiter
        };
        assert!(waits(1, "ann"), "ann is the first");
        assert!(!waits(2, "bob"), "ann waits already");
        for call in [1, 2] {
            shards.remove_call(&key(), CallId(call), 0, None, NOW);
        }
        assert!(waits(3, "cat"), "the queue was empty");
    }

    #[test]
    fn urgent_work_means_a_pending_upstream_write() {
        let shards = shards();
        let grant_input = enqueue(&shards, 1, "ann");
        assert!(!shards.has_script_to_send(), "only the attempt is pending");
        refused(&shards, 1, &grant_input);
        shards.dispatch_without_link(&key(), Event::UndoGrant { value: b"bob\x1f7"[..].into(), lease_ms: 9000 }, NOW);
        assert!(shards.has_script_to_send(), "a grant must be undone");
    }

    #[test]
    fn a_panicking_step_fails_its_queue_and_the_key_recovers() {
        let shards = shards();
        let grant_input = enqueue(&shards, 1, "ann");
        refused(&shards, 1, &grant_input);
        let grant_input = enqueue(&shards, 2, "bob");
        failpoint::arm_queue_panic(|event| matches!(event, Event::AttemptReply { .. }));
        let effects = granted(&shards, 2, &grant_input).expect("the queue existed");
        assert!(
            matches!(&effects.next_call_action, Some(NextAction::Answer(answer)) if is_failure(answer)),
            "{:?}",
            effects.next_call_action
        );
        // Bob's call failed, so his grant must be undone by its full value.
        let hand_over = effects.hand_over.expect("the grant is undone");
        assert!(matches!(&hand_over.task, HandOverTask::Undo(value) if **value == *b"bob\x1f7"));
        match shards.poll_notification(&key(), CallId(1), Waker::noop()) {
            Some(CallNotification::Answer(answer)) => assert!(is_failure(&answer)),
            notification => panic!("expected an answer for ann: {notification:?}"),
        }
        assert_eq!((shards.total_waiters(), shards.total_bytes()), (0, 0));
        let grant_input = enqueue(&shards, 3, "cat");
        let effects = granted(&shards, 3, &grant_input).expect("cat's queue exists");
        assert!(matches!(effects.next_call_action, Some(NextAction::Answer(AcquireResult::Granted { .. }))));
    }

    #[test]
    fn a_reply_for_an_aborted_queue_grants_nothing() {
        let shards = shards();
        let late = enqueue(&shards, 1, "ann");
        failpoint::arm_queue_panic(|event| matches!(event, Event::KeyChanged));
        shards.dispatch_without_link(&key(), Event::KeyChanged, NOW);
        // A new queue exists by the time that Ann's reply arrives.
        let grant_input = enqueue(&shards, 2, "bob");
        refused(&shards, 2, &grant_input);
        let effects = granted(&shards, 1, &late).expect("the grant is undone");
        assert!(effects.next_call_action.is_none());
        assert_eq!(shards.read_queue(&key(), |line| line.is_undoing_grant(b"bob\x1f7")), Some(true));
        assert!(
            matches!(shards.poll_notification(&key(), CallId(1), Waker::noop()), Some(CallNotification::Answer(answer)) if is_failure(&answer))
        );
        assert_eq!(shards.read_queue(&key(), |queue| queue.waiter_count()), Some(1), "bob still waits");
        assert!(shards.poll_notification(&key(), CallId(2), Waker::noop()).is_none());
    }

    #[test]
    fn an_answer_given_before_a_panic_is_kept() {
        let shards = shards();
        let grant_input = enqueue(&shards, 1, "ann");
        refused(&shards, 1, &grant_input);
        // Ann has an answer but has not read it yet.
        shards.dispatch_without_link(&key(), Event::Shutdown, NOW);
        let _turn = enqueue(&shards, 2, "bob");
        failpoint::arm_queue_panic(|event| matches!(event, Event::KeyChanged));
        shards.dispatch_without_link(&key(), Event::KeyChanged, NOW);
        assert!(matches!(
            shards.poll_notification(&key(), CallId(1), Waker::noop()),
            Some(CallNotification::Answer(AcquireResult::ShuttingDown))
        ));
        // Leaving without reading the answer must not leak it.
        shards.remove_call(&key(), CallId(2), 0, None, NOW);
        assert!(shards.poll_notification(&key(), CallId(2), Waker::noop()).is_none());
    }

    #[test]
    fn leaving_with_an_undelivered_grant_undoes_it() {
        let shards = shards();
        let grant_input = enqueue(&shards, 1, "ann");
        let grant = Grant { fence: Fence(7), value: b"ann\x1f7"[..].into() };
        let outcome = AttemptOutcome::Granted { grant, registered: None };
        let event = Event::AttemptReply { call: CallId(1), sent: grant_input.to_sent_script(), outcome };
        shards.dispatch_event(&key(), event, None, NOW).expect("the queue exists");
        let effects = shards.remove_call(&key(), CallId(1), 9000, None, NOW).expect("the call has a grant");
        let hand_over = effects.hand_over.expect("the grant is undone");
        assert!(matches!(&hand_over.task, HandOverTask::Undo(value) if **value == *b"ann\x1f7"));
    }

    #[test]
    fn changed_rules_apply_to_new_queues() {
        let shards = shards();
        let reload = |ms| {
            let promote_after = Some(std::time::Duration::from_millis(ms));
            shards.settings.live.replace(&lockgate_config::Config { promote_after, ..Default::default() });
        };
        reload(5);
        for (call, owner) in [(1, "ann"), (2, "bob")] {
            let entered = shards.add_call(&key(), request(call, owner), NOW);
            let Some(NextAction::Attempt(rank_input, grant_input)) = entered.effects.next_call_action else {
                panic!("expected an attempt by {owner}")
            };
            assert_eq!(rank_input.promote_after_us, 5000);
            refused(&shards, call, &grant_input);
            reload(7);
        }
        assert_eq!([key(), LockKey::new(0, b"idle")].map(|key| shards.promote_after_us(&key)), [5000, 7000]);
    }
}
