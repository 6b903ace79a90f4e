//! The sharded map of wait queues that all workers share. A shard's mutex is held for one step of one queue, never across an await.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

use super::deliveries::Deliveries;
use super::handed_on::Stood;
use crate::domain::{CallId, FastMap, LockKey, Moment};
use crate::locks::{Action, Answer, AskedFor, Event, Grant, Line, LineRules, Passing, Standing, Task, Tried, Turn};
use crate::testing::injected_bug;

/// Enough shards that workers rarely contend.
const SHARDS: usize = 64;
/// How long to keep trying to undo an orphaned grant while the upstream is unavailable, in ms. After that it is left to expire.
const GIVE_BACK_FOR_MS: u64 = 60_000;

/// A notification from a queue to one of its calls.
#[derive(Debug)]
pub enum CallWord {
    /// The call may send its attempt.
    GoOn,
    /// The call ends with this answer.
    Answer(Answer),
}

/// The mailbox through which any worker can notify a call.
#[derive(Debug)]
struct CallDoor {
    /// An answer overwrites any earlier notification.
    word: Option<CallWord>,
    bell: Arc<Notify>,
    /// The session checks for its client before it reports a grant, and then calls [`Shards::end_delivery`].
    may_wait: bool,
}

/// A wait queue with its calls' slots and its timer.
#[derive(Debug)]
struct LineSeat {
    line: Line,
    doors: FastMap<CallId, CallDoor>,
    deliveries: Deliveries,
    /// Wakes the timer task, if there is one.
    timer: Option<Arc<Notify>>,
    /// When the timer task will next wake by itself.
    timer_at: Option<Moment>,
    /// Shared by all queues.
    totals: Arc<Totals>,
    key_bytes: usize,
}

/// Totals over all queues.
#[derive(Debug, Default)]
struct Totals {
    /// The number of waiters.
    waiting: AtomicU64,
    /// Bytes held for calls and reserved positions, including their keys.
    bytes: AtomicU64,
    bytes_max: AtomicU64,
}

/// The result of adding a call to its queue.
#[derive(Debug)]
pub struct Entered {
    /// Wakes the call when it has a notification. `None` on the fast path (see [`Passing`]), where only its own attempt can answer it.
    pub bell: Option<Arc<Notify>>,
    pub fed: Fed,
    /// The memory limit for waiting calls is reached, so this call makes one attempt and does not wait.
    pub is_crowded_out: bool,
}

/// The next action of the call that fed an event.
#[derive(Debug)]
pub enum Next {
    /// Send an attempt. The script may give a free key to a higher-ranked waiter.
    Try(Standing, Turn),
    Later(u64),
    /// End with this answer.
    Answer(Answer),
}

/// A hand-over that is to be sent.
#[derive(Debug)]
pub struct HandOver {
    pub task: Task,
    /// The waiters that may receive a free key.
    pub turn: Turn,
}

/// The work that a step leaves to the worker that fed the event.
#[derive(Debug, Default)]
pub struct Fed {
    /// The next action of the call that fed the event.
    pub next: Option<Next>,
    /// The best waiters, to send with a RELEASE.
    pub release_to: Option<Turn>,
    /// A script to send.
    pub hand_over: Option<HandOver>,
    /// Start a timer task that waits on this `Notify`.
    pub start_timer: Option<Arc<Notify>>,
    /// The queue has just gained its first waiter.
    pub is_awaited: bool,
    /// The number of other calls that were answered.
    pub answers: usize,
}

/// The queues under one mutex.
#[derive(Debug, Default)]
struct Shard {
    seats: FastMap<LockKey, LineSeat>,
    /// Calls on keys that have no queue.
    passing: FastMap<LockKey, Passing>,
    /// Undelivered answers for calls whose queue was aborted.
    last_words: FastMap<CallId, CallWord>,
}

impl Shard {
    fn is_quiet(&self, key: &LockKey) -> bool {
        !self.seats.contains_key(key) && !self.passing.contains_key(key)
    }
}

/// The wait queues of all keys.
#[derive(Debug)]
pub struct Shards {
    shards: Vec<Mutex<Shard>>,
    last_line: AtomicU64,
    rules: LineRules,
    /// This field and the next override `rules`, because they can change at run time.
    waiting_max: AtomicUsize,
    promote_after_us: AtomicU64,
    is_closing: AtomicBool,
    /// Set while the global mode is `off`.
    is_off: AtomicBool,
    totals: Arc<Totals>,
}

impl Shards {
    /// `waiting_bytes` limits the memory of all waiting calls together.
    pub fn new(rules: LineRules, waiting_bytes: u64) -> Self {
        let totals = Totals { bytes_max: AtomicU64::new(waiting_bytes), ..Totals::default() };
        let shards = (0..SHARDS).map(|_| Mutex::default()).collect();
        Shards {
            shards,
            last_line: AtomicU64::new(0),
            waiting_max: AtomicUsize::new(rules.waiting_max),
            promote_after_us: AtomicU64::new(rules.promote_after_us),
            rules,
            is_closing: AtomicBool::new(false),
            is_off: AtomicBool::new(false),
            totals: Arc::new(totals),
        }
    }

    /// Sets the waiter and memory limits for all queues, and `promote_after_us` for new ones.
    pub fn change_rules(&self, waiting_max: usize, waiting_bytes: u64, promote_after_us: u64) {
        self.totals.bytes_max.store(waiting_bytes, Ordering::Relaxed);
        self.waiting_max.store(waiting_max, Ordering::Relaxed);
        self.promote_after_us.store(promote_after_us, Ordering::Relaxed);
        for shard in &self.shards {
            let mut shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            shard.seats.values_mut().for_each(|seat| seat.line.set_waiting_max(waiting_max));
        }
    }

    fn rules(&self) -> LineRules {
        LineRules {
            waiting_max: self.waiting_max.load(Ordering::Relaxed),
            promote_after_us: self.promote_after_us.load(Ordering::Relaxed),
            ..self.rules
        }
    }

    /// Adds a call to the queue of `key`, or to the fast path.
    pub fn enter(&self, key: &LockKey, mut asked: AskedFor, now: Moment) -> Entered {
        let mut shard = self.lock(key);
        if let Some((standing, turn)) = self.lets_pass(&mut shard, key, &asked, now) {
            let fed = Fed { next: Some(Next::Try(standing, turn)), ..Fed::default() };
            return Entered { bell: None, fed, is_crowded_out: false };
        }
        self.makes_line(&mut shard, key);
        let bell = Arc::new(Notify::new());
        let seat = shard.seats.entry(key.clone()).or_insert_with(|| self.new_seat(key, now));
        let is_crowded_out = (asked.may_wait || asked.ticket_ms > 0) && !self.totals.have_room(key, &asked);
        if is_crowded_out {
            (asked.may_wait, asked.ticket_ms) = (false, 0);
        }
        // Checked under the shard's mutex: either `end_waits` has yet to reach this shard, or its flag is visible here.
        if self.is_closing() || self.is_off.load(Ordering::SeqCst) {
            (asked.may_wait, asked.ticket_ms) = (false, 0);
        }
        let call = asked.call;
        seat.doors.insert(call, CallDoor { word: None, bell: bell.clone(), may_wait: asked.may_wait });
        let fed = self.step(&mut shard, key, Event::Asks(asked), Some(call), true, now).unwrap_or_default();
        Entered { bell: Some(bell), fed, is_crowded_out }
    }

    /// Puts a call on the fast path if possible, and returns the input for its attempt. Otherwise changes nothing.
    pub fn pass(&self, key: &LockKey, asked: &AskedFor, now: Moment) -> Option<(Standing, Turn)> {
        self.lets_pass(&mut self.lock(key), key, asked, now)
    }

    /// Whether `key` has neither a queue nor a fast-path call on this node.
    pub fn is_quiet(&self, key: &LockKey) -> bool {
        self.lock(key).is_quiet(key)
    }

    fn lets_pass(&self, shard: &mut Shard, key: &LockKey, asked: &AskedFor, now: Moment) -> Option<(Standing, Turn)> {
        if !shard.is_quiet(key) {
            return None;
        }
        let passing = Passing::new(asked, self.last_line.fetch_add(1, Ordering::Relaxed) + 1, now)?;
        let first_try = passing.first_try(&self.rules());
        shard.passing.insert(key.clone(), passing);
        Some(first_try)
    }

    /// Returns the answer of a fast-path call, if `outcome` affects no other call. Otherwise returns `outcome`, which must be fed to the
    /// queue.
    pub fn passed(&self, key: &LockKey, call: CallId, outcome: Tried) -> Result<Answer, Tried> {
        #[cfg(test)]
        if failpoint::is_armed() {
            return Err(outcome);
        }
        let mut shard = self.lock(key);
        if shard.passing.get(key).is_none_or(|passing| passing.call() != call) {
            return Err(outcome);
        }
        let answer = outcome.alone()?;
        shard.passing.remove(key);
        Ok(answer)
    }

    /// The `Notify` that wakes `call`.
    pub fn bell_of(&self, key: &LockKey, call: CallId) -> Arc<Notify> {
        let shard = self.shard(key);
        let door = shard.seats.get(key).and_then(|seat| seat.doors.get(&call));
        // A call without a slot already has its final answer.
        door.map(|door| door.bell.clone()).unwrap_or_default()
    }

    /// Feeds an event to the queue of `key`. Returns `None` if there is no queue.
    pub fn feed(&self, key: &LockKey, event: Event, caller: Option<CallId>, now: Moment) -> Option<Fed> {
        self.step(&mut self.shard(key), key, event, caller, true, now)
    }

    /// Like [`Shards::feed`], but only if the queue satisfies `condition`, checked under the same mutex.
    pub fn feed_if(&self, key: &LockKey, is_so: impl FnOnce(&Line) -> bool, event: Event, now: Moment) -> Option<Fed> {
        let mut shard = self.shard(key);
        shard.seats.get(key).filter(|seat| is_so(&seat.line))?;
        self.step(&mut shard, key, event, None, true, now)
    }

    /// Like [`Shards::feed`], for a caller without a link. The queue's timer sends any resulting script.
    pub fn tell(&self, key: &LockKey, event: Event, now: Moment) {
        self.step(&mut self.shard(key), key, event, None, false, now);
    }

    /// Like [`Shards::feed`], but creates the queue if necessary.
    pub fn feed_always(&self, key: &LockKey, event: Event, now: Moment) -> Fed {
        self.step_always(&mut self.shard(key), key, event, true, now)
    }

    fn step_always(&self, shard: &mut Shard, key: &LockKey, event: Event, can_send: bool, now: Moment) -> Fed {
        shard.seats.entry(key.clone()).or_insert_with(|| self.new_seat(key, now));
        self.step(shard, key, event, None, can_send, now).unwrap_or_default()
    }

    /// Runs one step of the queue of `key`. A panic aborts only that queue: its calls get an error, a grant in the event is undone, and the
    /// next call creates a new queue.
    fn step(
        &self,
        shard: &mut Shard,
        key: &LockKey,
        event: Event,
        caller: Option<CallId>,
        can_send: bool,
        now: Moment,
    ) -> Option<Fed> {
        let grant = event.grant().cloned();
        let seat = shard.seats.get_mut(key);
        let seat = match event.sent_by() {
            Some(number) => seat.filter(|seat| seat.line.number() == number),
            None => seat,
        };
        let Some(seat) = seat else { return self.gives_back(shard, key, grant, can_send, now) };
        let counted = seat.counts();
        // A panic may leave the step half done, so the queue is discarded afterwards.
        match catch_unwind(AssertUnwindSafe(|| seat.feed(event, caller, can_send, now))) {
            Ok(fed) => {
                Self::tidy(shard, key);
                Some(fed)
            }
            Err(_) => {
                self.give_up(shard, key, caller, counted);
                let mut fed = self.gives_back(shard, key, grant, can_send, now).unwrap_or_default();
                fed.next = caller.map(|_| Next::Answer(failed(key)));
                Some(fed)
            }
        }
    }

    /// Undoes a grant whose queue is gone. A `SET NX` is never undone, because its value does not identify the call.
    fn gives_back(
        &self,
        shard: &mut Shard,
        key: &LockKey,
        grant: Option<Grant>,
        can_send: bool,
        now: Moment,
    ) -> Option<Fed> {
        let Grant { value, .. } = grant.filter(|grant| grant.fence.0 > 0)?;
        let event = Event::GivesBack { value, lease_ms: GIVE_BACK_FOR_MS };
        Some(self.step_always(shard, key, event, can_send, now))
    }

    /// Removes the queue of `key` and fails its calls. `counted` is its share of the totals.
    fn give_up(&self, shard: &mut Shard, key: &LockKey, caller: Option<CallId>, counted: (u64, u64)) {
        let Some(seat) = shard.seats.remove(key) else { return };
        tracing::error!(
            %key, db = key.db, calls = seat.doors.len(),
            "internal error in this key's queue: its calls failed and the queue was reset; please report this with \
             the panic above"
        );
        self.totals.change(counted, (0, 0));
        for (call, door) in seat.doors.into_iter().filter(|(call, _)| Some(*call) != caller) {
            let word = door.word.filter(|word| matches!(word, CallWord::Answer(_)));
            shard.last_words.insert(call, word.unwrap_or_else(|| CallWord::Answer(failed(key))));
            door.bell.notify_one();
        }
        if let Some(timer) = seat.timer {
            timer.notify_one();
        }
    }

    /// Aborts the queue with the ID `number`, after a panic in work whose result it awaits.
    pub fn give_up_line(&self, key: &LockKey, number: u64) {
        let mut shard = self.shard(key);
        if let Some(counted) = shard.seats.get(key).filter(|seat| seat.line.number() == number).map(LineSeat::counts) {
            self.give_up(&mut shard, key, None, counted);
        }
    }

    /// Takes the pending notification of `call`, if there is one.
    pub fn take_word(&self, key: &LockKey, call: CallId) -> Option<CallWord> {
        let mut shard = self.shard(key);
        let Some(door) = shard.seats.get_mut(key).and_then(|seat| seat.doors.get_mut(&call)) else {
            return shard.last_words.remove(&call);
        };
        let word = door.word.take()?;
        if matches!(word, CallWord::Answer(_)) {
            shard.seats.get_mut(key)?.doors.remove(&call);
            Self::tidy(&mut shard, key);
        }
        Some(word)
    }

    /// Removes a call whose client disconnected, and undoes its undelivered grant.
    pub fn leave(&self, key: &LockKey, call: CallId, lease_ms: u64, now: Moment) -> Option<Fed> {
        let mut shard = self.shard(key);
        let word = match shard.last_words.remove(&call) {
            Some(word) => Some(word),
            None => shard.seats.get_mut(key)?.doors.remove(&call)?.word,
        };
        match word {
            // A `SET NX` is never undone, because its value does not identify the call.
            Some(CallWord::Answer(Answer::Granted { grant, is_new: true })) if grant.fence.0 > 0 => {
                let event = Event::GivesBack { value: grant.value, lease_ms };
                Some(self.step_always(&mut shard, key, event, true, now))
            }
            _ => self.step(&mut shard, key, Event::Leaves(call), None, true, now),
        }
    }

    /// Ends the delivery of a blocking call, whose new grant, if any, has been reported or is being undone. Feeds the deferred repeat.
    pub fn end_delivery(&self, key: &LockKey, call: CallId, now: Moment) -> Option<Fed> {
        let mut shard = self.lock(key);
        let Some(repeat) = shard.seats.get_mut(key)?.deliveries.end(call) else {
            Self::tidy(&mut shard, key);
            return None;
        };
        self.step(&mut shard, key, repeat, None, true, now)
    }

    /// Calls `read` with the queue of `key`, if there is one.
    pub fn read<T>(&self, key: &LockKey, read: impl FnOnce(&Line) -> T) -> Option<T> {
        self.shard(key).seats.get(key).map(|seat| read(&seat.line))
    }

    /// The next tick of the timer that `notify` identifies. `None` means that the timer must stop, and detaches it from the queue.
    /// `Some(None)` means that it sleeps until notified.
    pub fn timer_at(&self, key: &LockKey, bell: &Arc<Notify>) -> Option<Option<Moment>> {
        let mut shard = self.shard(key);
        let is_its_own = |seat: &&mut LineSeat| seat.timer.as_ref().is_some_and(|timer| Arc::ptr_eq(timer, bell));
        let seat = shard.seats.get_mut(key).filter(is_its_own)?;
        if seat.line.needs_timer() {
            seat.timer_at = seat.line.wake_at();
            return Some(seat.timer_at);
        }
        seat.timer = None;
        Self::tidy(&mut shard, key);
        None
    }

    /// Answers all waiting calls, and refuses new waits.
    pub fn close(&self, now: Moment) {
        self.is_closing.store(true, Ordering::SeqCst);
        self.end_waits(now);
    }

    /// Enables or disables waiting. Disabling it answers all waiting calls.
    pub fn let_wait(&self, may_wait: bool, now: Moment) {
        let was_off = self.is_off.swap(!may_wait, Ordering::SeqCst);
        if !may_wait && !was_off {
            self.end_waits(now);
        }
    }

    fn end_waits(&self, now: Moment) {
        for shard in &self.shards {
            let mut shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            let keys: Vec<LockKey> = shard.seats.keys().cloned().collect();
            for key in keys {
                self.step(&mut shard, &key, Event::ShutsDown, None, false, now);
            }
        }
    }

    pub fn is_closing(&self) -> bool {
        self.is_closing.load(Ordering::SeqCst)
    }

    /// The limit on waiters per key.
    pub fn waiting_max(&self) -> usize {
        self.waiting_max.load(Ordering::Relaxed)
    }

    /// The number of waiters on all keys.
    pub fn waiting(&self) -> u64 {
        self.totals.waiting.load(Ordering::Relaxed)
    }

    /// Bytes held for calls and reserved positions.
    #[cfg(test)]
    pub fn bytes(&self) -> u64 {
        self.totals.bytes.load(Ordering::Relaxed)
    }

    /// Up to `max` keys with their waiter counts, longest queue first.
    pub fn queues(&self, most: usize) -> Vec<(LockKey, usize)> {
        let mut queues = Vec::new();
        for shard in &self.shards {
            let shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            let waiting = shard.seats.iter().map(|(key, seat)| (key.clone(), seat.line.waiting()));
            queues.extend(waiting.filter(|(_, waiting)| *waiting > 0));
        }
        queues.sort_by(|a, b| (b.1, &a.0).cmp(&(a.1, &b.0)));
        queues.truncate(most);
        queues
    }

    /// The longest wait of any queue's first waiter, in ms.
    pub fn longest_wait_ms(&self, now: Moment) -> u64 {
        let of_shard = |shard: &Mutex<Shard>| {
            let shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            shard.seats.values().filter_map(|seat| Some(seat.line.waiters(1, now).first()?.waited_ms)).max()
        };
        self.shards.iter().filter_map(of_shard).max().unwrap_or(0)
    }

    /// The positions of up to `max` waiters.
    pub fn places(&self, most: usize) -> Vec<Stood> {
        let mut all = Vec::new();
        for shard in &self.shards {
            let shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            for (key, seat) in &shard.seats {
                let places = seat.line.places().into_iter();
                all.extend(places.map(|(who, place)| Stood { key: key.clone(), who, place }));
            }
        }
        all.truncate(most);
        all
    }

    /// Whether any queue has a script to send immediately.
    pub fn have_work(&self) -> bool {
        self.shards.iter().any(|shard| {
            let shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            shard.seats.values().any(|seat| seat.line.has_urgent_work())
        })
    }

    /// The number of keys with a queue or a fast-path call.
    pub fn len(&self) -> usize {
        let lines = |shard: &Mutex<Shard>| {
            let shard = shard.lock().unwrap_or_else(PoisonError::into_inner);
            shard.seats.len() + shard.passing.len()
        };
        self.shards.iter().map(lines).sum()
    }

    /// Locks the shard of `key`, and upgrades a fast-path call on that key to a queue.
    fn shard(&self, key: &LockKey) -> MutexGuard<'_, Shard> {
        let mut shard = self.lock(key);
        self.makes_line(&mut shard, key);
        shard
    }

    /// Moves the fast-path call on `key`, if there is one, into a new queue.
    fn makes_line(&self, shard: &mut Shard, key: &LockKey) {
        if shard.passing.is_empty() {
            return;
        }
        let Some(passing) = shard.passing.remove(key) else { return };
        let door = (passing.call(), CallDoor { word: None, bell: Arc::default(), may_wait: false });
        let seat = self.seat(passing.into_line(self.rules()), key, [door]);
        self.totals.change((0, 0), seat.counts());
        shard.seats.insert(key.clone(), seat);
    }

    fn lock(&self, key: &LockKey) -> MutexGuard<'_, Shard> {
        let number = key.cached_hash() as usize % SHARDS;
        // `step` catches its panics, and no other code under this mutex modifies a queue.
        self.shards[number].lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn new_seat(&self, key: &LockKey, now: Moment) -> LineSeat {
        self.seat(Line::numbered(self.rules(), self.last_line.fetch_add(1, Ordering::Relaxed) + 1, now), key, [])
    }

    fn seat(&self, line: Line, key: &LockKey, doors: impl IntoIterator<Item = (CallId, CallDoor)>) -> LineSeat {
        LineSeat {
            line,
            doors: doors.into_iter().collect(),
            deliveries: Deliveries::default(),
            timer: None,
            timer_at: None,
            totals: self.totals.clone(),
            key_bytes: key.name.len(),
        }
    }

    fn tidy(shard: &mut Shard, key: &LockKey) {
        if shard.seats.get(key).is_some_and(LineSeat::is_idle) && !injected_bug("leak-idle-queues") {
            shard.seats.remove(key);
        }
    }
}

/// The answer for calls whose queue was aborted.
fn failed(key: &LockKey) -> Answer {
    let line = format!(
        "ERR internal error in the queue of '{key}'; this call may or may not have got the lock, check LOCK.INFO and \
         try again"
    );
    Answer::Failed(line.into())
}

impl Totals {
    /// Whether `request` fits within the memory limit for waiting calls.
    fn have_room(&self, key: &LockKey, asked: &AskedFor) -> bool {
        let more = (key.name.len() + asked.bytes()) as u64;
        self.bytes.load(Ordering::Relaxed).saturating_add(more) <= self.bytes_max.load(Ordering::Relaxed)
    }

    /// Applies the change in one queue's counts. A decrease is added as a wrapped difference.
    fn change(&self, before: (u64, u64), after: (u64, u64)) {
        self.waiting.fetch_add(after.0.wrapping_sub(before.0), Ordering::Relaxed);
        if after.1 != before.1 {
            self.bytes.fetch_add(after.1.wrapping_sub(before.1), Ordering::Relaxed);
        }
    }
}

impl LineSeat {
    fn is_idle(&self) -> bool {
        self.timer.is_none() && self.doors.is_empty() && self.deliveries.is_empty() && self.line.is_idle()
    }

    fn feed(&mut self, event: Event, caller: Option<CallId>, can_send: bool, now: Moment) -> Fed {
        #[cfg(test)]
        failpoint::pass(&event);
        let mut fed = Fed::default();
        let Some(event) = self.deliveries.admit(event) else { return fed };
        let before = self.counts();
        for action in self.line.step(event, now) {
            if let Action::Answer { call, answer } = &action
                && self.doors.get(call).is_some_and(|door| door.may_wait)
            {
                self.deliveries.begin(*call, answer);
            }
            match action {
                Action::Try { call, standing, turn } => {
                    assert_eq!(caller, Some(call), "only the call itself can send its attempt");
                    fed.next = Some(Next::Try(standing, turn));
                }
                Action::TryLater { call, after_ms } => {
                    assert_eq!(caller, Some(call), "only the call itself can try again");
                    fed.next = Some(Next::Later(after_ms));
                }
                Action::Answer { call, answer } if caller == Some(call) => {
                    self.doors.remove(&call);
                    fed.next = Some(Next::Answer(answer));
                }
                Action::Answer { call, answer } => {
                    fed.answers += 1;
                    self.say(call, CallWord::Answer(answer));
                }
                Action::GoOn(call) => self.say(call, CallWord::GoOn),
                Action::Release(turn) => fed.release_to = Some(turn),
                Action::HandOver { task, turn } => {
                    assert!(can_send, "a hand-over was decided without a link to send it on");
                    fed.hand_over = Some(HandOver { task, turn });
                }
            }
        }
        let after = self.counts();
        fed.is_awaited = before.0 == 0 && after.0 > 0;
        self.totals.change(before, after);
        self.wind_timer(&mut fed, can_send);
        fed
    }

    /// The number of waiters and the bytes held.
    fn counts(&self) -> (u64, u64) {
        let (names, bytes) = self.line.kept();
        (self.line.waiting() as u64, (bytes + names * self.key_bytes) as u64)
    }

    fn say(&mut self, call: CallId, word: CallWord) {
        if let Some(door) = self.doors.get_mut(&call) {
            door.word = Some(word);
            door.bell.notify_one();
        }
    }

    /// Starts the queue's timer if it needs one. Wakes an existing timer if it would fire too late or must stop.
    fn wind_timer(&mut self, fed: &mut Fed, can_send: bool) {
        let is_needed = self.line.needs_timer();
        match &self.timer {
            None if is_needed && can_send => {
                let bell = Arc::new(Notify::new());
                self.timer = Some(bell.clone());
                self.timer_at = None;
                fed.start_timer = Some(bell);
            }
            Some(bell) => {
                let is_late = match (self.line.wake_at(), self.timer_at) {
                    (Some(due), Some(set)) => due < set,
                    (Some(_), None) => true,
                    (None, _) => false,
                };
                if is_late || !is_needed {
                    bell.notify_one();
                }
            }
            None => {}
        }
    }
}

/// Lets tests make a queue step panic.
#[cfg(test)]
pub mod failpoint {
    use std::cell::Cell;

    use crate::locks::Event;

    type IsIt = fn(&Event) -> bool;

    thread_local! {
        static ARMED: Cell<Option<IsIt>> = const { Cell::new(None) };
    }

    /// Makes the next step on this thread panic whose event satisfies `predicate`.
    pub fn arm(is_it: IsIt) {
        ARMED.set(Some(is_it));
    }

    pub fn is_armed() -> bool {
        ARMED.get().is_some()
    }

    /// Called at the beginning of each step.
    pub fn pass(event: &Event) {
        if ARMED.get().is_some_and(|is_it| is_it(event)) {
            ARMED.set(None);
            panic!("step failed by a test failpoint");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::coordinator::LockSettings;
    use crate::domain::{Fence, Level, OwnerId};
    use crate::locks::{Actor, Form, Seen, Tried};

    const NOW: Moment = Moment(1_000_000);

    fn key() -> LockKey {
        LockKey::at(0, b"orders:1"[..].into())
    }

    fn asked(call: u64, owner: &str) -> AskedFor {
        let owner = OwnerId::new(owner.as_bytes()).unwrap();
        AskedFor {
            call: CallId(call),
            actor: Actor::Owner(owner.clone()),
            form: Form::Lock { owner, lease_ms: 1000, meta: b""[..].into() },
            level: Level::Normal,
            may_wait: true,
            ticket_ms: 0,
            queue_max: None,
            place: None,
            deadline: None,
        }
    }

    fn shards() -> Shards {
        Shards::new(LockSettings::default().line_rules(), 1 << 20)
    }

    /// Adds a call and returns its `Notify` and the input for its attempt.
    fn asks(shards: &Shards, call: u64, owner: &str) -> (Option<Arc<Notify>>, Turn) {
        let entered = shards.enter(&key(), asked(call, owner), NOW);
        match entered.fed.next {
            Some(Next::Try(_, turn)) => (entered.bell, turn),
            next => panic!("expected an attempt by {owner}: {next:?}"),
        }
    }

    fn refused(shards: &Shards, call: u64, turn: &Turn) -> Fed {
        let seen = Seen { value: b"someone"[..].into(), left_ms: Some(9000), ours: None, by: None };
        let outcome = Tried::Refused { seen, registered: None, arrival_us: call };
        let event = Event::Tried { call: CallId(call), sent: turn.sent(), outcome };
        let fed = shards.feed(&key(), event, Some(CallId(call)), NOW).expect("the queue exists");
        assert!(fed.next.is_none());
        fed
    }

    fn granted(shards: &Shards, call: u64, turn: &Turn) -> Option<Fed> {
        let grant = Grant { fence: Fence(7), value: b"bob\x1f7"[..].into() };
        let outcome = Tried::Granted { grant, registered: None };
        shards.feed(&key(), Event::Tried { call: CallId(call), sent: turn.sent(), outcome }, Some(CallId(call)), NOW)
    }

    fn is_failure(answer: &Answer) -> bool {
        matches!(answer, Answer::Failed(line) if line.starts_with("ERR internal error in the queue of 'orders:1'"))
    }

    #[test]
    fn the_first_who_waits_is_told_of_and_no_other() {
        let shards = shards();
        let waits = |call, owner| {
            let (_bell, turn) = asks(&shards, call, owner);
            refused(&shards, call, &turn).is_awaited
        };
        assert!(waits(1, "ann"), "ann is the first");
        assert!(!waits(2, "bob"), "ann waits already");
        for call in [1, 2] {
            shards.leave(&key(), CallId(call), 0, NOW);
        }
        assert!(waits(3, "cat"), "the queue was empty");
    }

    #[test]
    fn there_is_work_only_where_something_is_to_be_told_to_the_upstream() {
        let shards = shards();
        let (_bell, turn) = asks(&shards, 1, "ann");
        assert!(!shards.have_work(), "only the attempt is pending");
        refused(&shards, 1, &turn);
        shards.tell(&key(), Event::GivesBack { value: b"bob\x1f7"[..].into(), lease_ms: 9000 }, NOW);
        assert!(shards.have_work(), "a grant must be undone");
    }

    #[test]
    fn a_step_that_panics_ends_its_line_with_an_error_and_the_key_works_again_at_once() {
        let shards = shards();
        let (_bell, turn) = asks(&shards, 1, "ann");
        refused(&shards, 1, &turn);
        let (_bell, turn) = asks(&shards, 2, "bob");
        failpoint::arm(|event| matches!(event, Event::Tried { .. }));
        let fed = granted(&shards, 2, &turn).expect("the queue existed");
        assert!(matches!(&fed.next, Some(Next::Answer(answer)) if is_failure(answer)), "{:?}", fed.next);
        // Bob's call failed, so his grant must be undone by its full value.
        let hand_over = fed.hand_over.expect("the grant is undone");
        assert!(matches!(&hand_over.task, Task::TakeBack(value) if **value == *b"bob\x1f7"));
        match shards.take_word(&key(), CallId(1)) {
            Some(CallWord::Answer(answer)) => assert!(is_failure(&answer)),
            word => panic!("expected an answer for ann: {word:?}"),
        }
        assert_eq!((shards.waiting(), shards.bytes()), (0, 0));
        let (_bell, turn) = asks(&shards, 3, "cat");
        let fed = granted(&shards, 3, &turn).expect("cat's queue exists");
        assert!(matches!(fed.next, Some(Next::Answer(Answer::Granted { .. }))));
    }

    #[test]
    fn a_reply_that_comes_after_its_line_has_failed_grants_nobody_anything() {
        let shards = shards();
        let (_bell, late) = asks(&shards, 1, "ann");
        failpoint::arm(|event| matches!(event, Event::Hint));
        shards.tell(&key(), Event::Hint, NOW);
        // A new queue exists by the time that Ann's reply arrives.
        let (_bell, turn) = asks(&shards, 2, "bob");
        refused(&shards, 2, &turn);
        let fed = granted(&shards, 1, &late).expect("the grant is undone");
        assert!(fed.next.is_none());
        assert_eq!(shards.read(&key(), |line| line.is_giving_back(b"bob\x1f7")), Some(true));
        assert!(matches!(shards.take_word(&key(), CallId(1)), Some(CallWord::Answer(answer)) if is_failure(&answer)));
        assert_eq!(shards.read(&key(), Line::waiting), Some(1), "bob still waits");
        assert!(shards.take_word(&key(), CallId(2)).is_none());
    }

    #[test]
    fn an_answer_that_was_given_before_the_fault_stands() {
        let shards = shards();
        let (_bell, turn) = asks(&shards, 1, "ann");
        refused(&shards, 1, &turn);
        // Ann has an answer but has not read it yet.
        shards.tell(&key(), Event::ShutsDown, NOW);
        let (_bell, _turn) = asks(&shards, 2, "bob");
        failpoint::arm(|event| matches!(event, Event::Hint));
        shards.tell(&key(), Event::Hint, NOW);
        assert!(matches!(shards.take_word(&key(), CallId(1)), Some(CallWord::Answer(Answer::ShuttingDown))));
        // Leaving without reading the answer must not leak it.
        shards.leave(&key(), CallId(2), 0, NOW);
        assert!(shards.take_word(&key(), CallId(2)).is_none());
    }

    #[test]
    fn who_leaves_with_a_grant_on_its_way_gives_it_back() {
        let shards = shards();
        let (_bell, turn) = asks(&shards, 1, "ann");
        let grant = Grant { fence: Fence(7), value: b"ann\x1f7"[..].into() };
        let outcome = Tried::Granted { grant, registered: None };
        let event = Event::Tried { call: CallId(1), sent: turn.sent(), outcome };
        shards.feed(&key(), event, None, NOW).expect("the queue exists");
        let fed = shards.leave(&key(), CallId(1), 9000, NOW).expect("the call has a grant");
        let hand_over = fed.hand_over.expect("the grant is undone");
        assert!(matches!(&hand_over.task, Task::TakeBack(value) if **value == *b"ann\x1f7"));
    }

    #[test]
    fn rules_that_change_hold_for_lines_that_begin_from_then_on() {
        let shards = shards();
        shards.change_rules(3, 1 << 20, 5000);
        for (call, owner) in [(1, "ann"), (2, "bob")] {
            let entered = shards.enter(&key(), asked(call, owner), NOW);
            let Some(Next::Try(standing, turn)) = entered.fed.next else { panic!("expected an attempt by {owner}") };
            assert_eq!(standing.promote_after_us, 5000);
            refused(&shards, call, &turn);
        }
    }
}
