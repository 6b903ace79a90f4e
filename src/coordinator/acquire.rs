//! `LOCK.ACQUIRE`: a call enters its wait queue, sends an attempt, waits for a notification and is answered exactly once. Dropping the call
//! leaves the queue, and a grant in flight passes to the next waiter.

use std::future::pending;
use std::sync::Arc;

use tokio::sync::Notify;

use super::deadlock::Waiting;
use super::detached::Detached;
use super::hand_over::FaultWatch;
use super::hurry::Hurry;
use super::keepalive::{FirstLease, Granted, LeaseOutcome};
use super::shards::{CallWord, Entered, Fed, Next};
use super::{Asker, Coordinator, LockReply, seen};
use crate::commands::lock_args::{AcquireArgs, Bond};
use crate::domain::{CallId, Fence, LockKey, OwnerId};
use crate::events::What;
use crate::locks::{Actor, Answer, AskedFor, Event, Form, Standing, Tried, Turn};
use crate::protocol::unavailable::{self, Upshot};
use crate::store::value::Fields;
use crate::store::{Acquired, Ask, StoreError, Times};
use crate::testing::injected_bug;
use crate::upstream::call::{CallError, Caller};

/// The error reply when waiting calls have reached their memory limit.
const CROWDED_OUT: &str = "QUEUEFULL the keys, owners and META of waiting calls have reached limits.waiting_bytes; \
                           raise it, shorten them, or lower the load";

/// The error reply when renewed locks have reached their memory limit.
const TOO_MANY_RENEWED: &str = "LIMIT renewed locks (KEEPALIVE, EPHEMERAL) have reached their memory limit of 16 \
                                times limits.waiting_bytes; raise it, or acquire the lock without renewal";

/// The result of one acquire attempt.
pub(super) struct Came {
    pub next: Option<Next>,
    /// Set if the attempt did not get the lock.
    refusal: Option<TryRefusal>,
}

/// The holder and time that a failed attempt saw.
struct TryRefusal {
    /// The key's value. `None` if the script handed the lock to another waiter.
    value: Option<Arc<[u8]>>,
    /// The upstream's clock, Unix time in µs.
    arrival_us: u64,
}

/// A call's membership in a wait queue. Dropping the guard removes the call, so a disconnected client blocks no other waiter.
pub(super) struct Stay<C: Caller> {
    coordinator: Arc<Coordinator>,
    key: LockKey,
    asked: AskedFor,
    service: C,
    /// `None` while the call is on the fast path.
    bell: Option<Arc<Notify>>,
    is_answered: bool,
    /// A new grant to undo if the call ends before its first lease is renewed.
    undelivered: Option<Arc<[u8]>>,
    /// The call's entry in the wait-for graph, while it waits.
    waiting: Option<Waiting>,
}

impl<C: Caller> Drop for Stay<C> {
    fn drop(&mut self) {
        // The order matters: the queue must see the undo before it sees a deferred repeat.
        self.leave();
        if let Some(value) = self.undelivered.take() {
            self.give_back(value);
        }
        if self.asked.may_wait
            && let Some(fed) = self.coordinator.shards.end_delivery(&self.key, self.asked.call, self.coordinator.now())
        {
            self.coordinator.carry_out(fed, &self.key, &self.service);
        }
    }
}

impl<C: Caller> Stay<C> {
    /// Creates the guard for a call that started on the fast path, without a queue.
    pub(super) fn passing(coordinator: &Arc<Coordinator>, key: &LockKey, asked: AskedFor, service: &C) -> Self {
        let (coordinator, key, service) = (coordinator.clone(), key.clone(), service.clone());
        Stay { coordinator, key, asked, service, bell: None, is_answered: false, undelivered: None, waiting: None }
    }

    fn leave(&self) {
        if self.is_answered != injected_bug("keep-disconnected-waiter") {
            return;
        }
        let now = self.coordinator.now();
        if let Some(fed) = self.coordinator.shards.leave(&self.key, self.asked.call, kept_ms(&self.asked.form), now) {
            self.coordinator.carry_out(fed, &self.key, &self.service);
        }
    }

    fn give_back(&self, value: Arc<[u8]>) {
        let Stay { coordinator, key, asked, service, .. } = self;
        let event = Event::GivesBack { value, lease_ms: kept_ms(&asked.form) };
        coordinator.carry_out(coordinator.shards.feed_always(key, event, coordinator.now()), key, service);
    }

    /// Feeds an event of this call to its queue, executes the effects and returns the call's next action.
    fn feed(&self, event: Event) -> Option<Next> {
        let fed = self.coordinator.shards.feed(&self.key, event, Some(self.asked.call), self.coordinator.now())?;
        self.sort_out(fed)
    }

    fn sort_out(&self, mut fed: Fed) -> Option<Next> {
        let next = fed.next.take();
        self.coordinator.carry_out(fed, &self.key, &self.service);
        next
    }

    /// Handles an attempt that failed and left the call waiting.
    fn waits(&mut self, connection: u64, refusal: &TryRefusal) {
        let TryRefusal { value, arrival_us } = refusal;
        if self.waiting.is_some() {
            self.coordinator.saw_holder(&self.key, value.as_deref());
        } else if self.asked.may_wait {
            let (asked, key) = (&self.asked, &self.key);
            let what = What::Queued { level: asked.level };
            self.coordinator.happens(what, key, asked.form.shown_owner(), None, self.coordinator.now());
            self.waiting = self.coordinator.begins_to_wait(asked, key, connection, value.as_deref(), *arrival_us);
        }
    }

    async fn word(&self) -> CallWord {
        let Some(bell) = &self.bell else { return pending().await };
        loop {
            if let Some(word) = self.coordinator.shards.take_word(&self.key, self.asked.call) {
                return word;
            }
            bell.notified().await;
        }
    }

    /// Runs the call from `next` to its answer. Returns `None` if it was granted after its client disconnected.
    pub(super) async fn answer(
        &mut self,
        asker: &Asker<C>,
        next: &mut Option<Next>,
        hurry: Option<&Hurry>,
        lease: Option<&FirstLease>,
        is_there: impl Fn() -> bool,
    ) -> Option<Answer> {
        let answer = self.goes_on(asker, next, hurry).await;
        self.is_answered = true;
        self.waiting = None;
        let (coordinator, key, asked, service) = (&self.coordinator, &self.key, &self.asked, &self.service);
        let Answer::Granted { grant, is_new } = &answer else { return Some(answer) };
        if let Some(lease) = lease.filter(|lease| lease.needs_renewal(coordinator)) {
            self.undelivered = is_new.then(|| grant.value.clone());
            let renewal = lease.renew(coordinator, (service, &asker.user), (key, &grant.value), asked.deadline);
            if !Box::pin(renewal).await {
                return Some(Answer::Unavailable("the upstream did not confirm the lease in time".into()));
            }
            self.undelivered = None;
        }
        if coordinator.is_told_later()
            && let Err(line) =
                Box::pin(coordinator.confirmed_by_replicas(key, (grant, *is_new), &asked.form, service)).await
        {
            return Some(Answer::Failed(line.into()));
        }
        if !is_there() {
            if (*is_new || injected_bug("undo-repeated-grant")) && grant.fence.0 > 0 {
                self.give_back(grant.value.clone());
            }
            return None;
        }
        Some(answer)
    }

    /// Sends attempts, and waits if allowed, until the call is answered.
    async fn goes_on(&mut self, asker: &Asker<C>, next: &mut Option<Next>, mut hurry: Option<&Hurry>) -> Answer {
        let coordinator = self.coordinator.clone();
        let mut attempt: Option<Detached<Came>> = None;
        let (mut retry_at, mut deadline) = (None, self.asked.deadline);
        loop {
            match next.take() {
                Some(Next::Answer(answer)) => return answer,
                Some(Next::Try(standing, turn)) => {
                    attempt = Some(Detached::new(&coordinator.errands, self.attempt(asker, (standing, turn))));
                }
                Some(Next::Later(after_ms)) => retry_at = Some(coordinator.now().plus_ms(after_ms)),
                None => {}
            }
            if self.bell.is_none() && attempt.is_none() {
                // The fast-path attempt did not settle the call, so it has moved to a queue.
                self.bell = Some(coordinator.shards.bell_of(&self.key, self.asked.call));
            }
            let wake_at = retry_at.into_iter().chain(deadline).min();
            tokio::select! {
                biased;
                came = finished(&mut attempt), if attempt.is_some() => {
                    attempt = None;
                    *next = came.next;
                    if let Some(refusal) = came.refusal.filter(|_| !matches!(next, Some(Next::Answer(_)))) {
                        self.waits(asker.session, &refusal);
                    }
                }
                word = self.word() => match word {
                    CallWord::Answer(answer) => return answer,
                    CallWord::GoOn => *next = self.feed(Event::TriesAgain(self.asked.call)),
                },
                () = hurries(hurry), if hurry.is_some() && self.bell.is_some() => {
                    (hurry, deadline) = (None, None);
                    *next = self.feed(Event::TimesOut(self.asked.call));
                }
                () = coordinator.sleep_till(wake_at), if wake_at.is_some() => {
                    if retry_at == wake_at {
                        retry_at = None;
                        *next = self.feed(Event::TriesAgain(self.asked.call));
                    } else {
                        deadline = None;
                        *next = self.feed(Event::TimesOut(self.asked.call));
                    }
                }
            }
        }
    }

    fn attempt(&self, asker: &Asker<C>, with: (Standing, Turn)) -> impl Future<Output = Came> + 'static {
        attempt_once(self.coordinator.clone(), self.key.clone(), self.asked.clone(), with, asker)
    }
}

impl Coordinator {
    /// `LOCK.ACQUIRE`
    pub(super) async fn acquire<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        key: LockKey,
        args: &AcquireArgs,
        is_there: impl Fn() -> bool,
    ) -> LockReply {
        let by = asker.by();
        let asking = self.asks(std::slice::from_ref(&key), args.owner.as_bytes(), &by, args.wait_ms);
        let (reply, lease_ms) = self.acquired(asker, &key, args, is_there).await;
        asking.ends(&reply, lease_ms);
        reply
    }

    /// Returns the reply and the lease of a grant in ms.
    async fn acquired<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        key: &LockKey,
        args: &AcquireArgs,
        is_there: impl Fn() -> bool,
    ) -> (LockReply, u64) {
        if args.bond != Bond::None && !self.keepalives.has_room(key, args.owner.as_bytes()) {
            return (LockReply::Error(TOO_MANY_RENEWED.into()), 0);
        }
        let asked = self.asked_for(args, key, &asker.user);
        let _counted = match Box::pin(self.asks_for(asker, std::slice::from_ref(key))).await {
            Ok(counted) => counted,
            Err(line) => return (LockReply::Error(line), 0),
        };
        let lease = FirstLease::new(kept_ms(&asked.form), args.bond, self.now());
        let answer = self.wait_for(asker, key, asked, None, Some(&lease), is_there).await;
        (self.acquire_ends(asker, key, args, &lease, answer).await, lease.lease_ms)
    }

    /// Whether `answer` can be sent as is, because neither [`WaiterGuard::wait_for_answer`] nor [`Self::finish_acquire`] would await
    /// anything.
    pub(super) fn is_final(&self, answer: &Answer, lease: Option<&FirstLease>) -> bool {
        let Answer::Granted { is_new, .. } = answer else { return true };
        *is_new && !self.is_told_later() && !lease.is_some_and(|lease| lease.needs_renewal(self))
    }

    /// Converts `answer` to a reply. `None` means that the client disconnected.
    pub(super) async fn acquire_ends<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        key: &LockKey,
        args: &AcquireArgs,
        lease: &FirstLease,
        answer: Option<Answer>,
    ) -> LockReply {
        let Some(answer) = answer else { return LockReply::Nil };
        if let Answer::Granted { grant, is_new: false } = &answer {
            Box::pin(self.ends_in_time(asker, key, &args.owner, lease.lease_ms, &grant.value)).await;
        }
        self.acquire_reply(asker, key, args, lease, answer)
    }

    /// Shortens the fresh lease of a repeated grant, so that it does not exceed `max_hold`.
    pub(super) async fn ends_in_time<C: Caller>(
        &self,
        asker: &Asker<C>,
        key: &LockKey,
        owner: &OwnerId,
        lease_ms: u64,
        value: &[u8],
    ) {
        let Some(left_ms) = self.left_to_hold(key, &asker.user, value) else { return };
        let fence = Fields::read(value).map(|fields| fields.fence);
        if left_ms < lease_ms {
            let extended = self.set_lease(&asker.service, key, owner.as_bytes(), fence, left_ms.max(1), true).await;
            if let Err(error) = extended {
                tracing::warn!(%key, %error, "a lock may exceed max_hold until its lease expires");
            }
        }
    }

    /// Runs a call through its queue to its answer. Returns `None` if it was granted after its client disconnected.
    pub(super) async fn wait_for<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        key: &LockKey,
        mut asked: AskedFor,
        hurry: Option<&Hurry>,
        lease: Option<&FirstLease>,
        is_there: impl Fn() -> bool,
    ) -> Option<Answer> {
        // If the user has reached `max_waiting`, the call makes one attempt and does not wait.
        let mut too_many = None;
        let _counted = match asked.may_wait.then(|| self.settings.users.waits(&asker.user)) {
            Some(Err(line)) => {
                (asked.may_wait, too_many) = (false, Some(line));
                None
            }
            Some(Ok(counted)) => counted,
            None => None,
        };
        let (mut stay, mut next, is_crowded_out) = {
            let Entered { bell, fed, is_crowded_out } = self.shards.enter(key, asked.clone(), self.now());
            let is_crowded_out = is_crowded_out && asked.may_wait;
            let mut stay = Stay::passing(self, key, asked, &asker.service);
            stay.bell = bell;
            let next = stay.sort_out(fed);
            (stay, next, is_crowded_out)
        };
        let answer = stay.answer(asker, &mut next, hurry, lease, is_there).await?;
        if let Some(line) = too_many.filter(|_| answer == Answer::NotGranted) {
            return Some(Answer::Failed(line.into()));
        }
        if is_crowded_out && answer == Answer::NotGranted {
            return Some(Answer::Failed(CROWDED_OUT.into()));
        }
        Some(answer)
    }

    /// Builds the queue's request from the arguments, the matching rule and the user's limits.
    pub(super) fn asked_for(&self, args: &AcquireArgs, key: &LockKey, user: &[u8]) -> AskedFor {
        let wait_ms = args.wait_ms.min(self.settings.max_wait_ms.get());
        let deadline = (wait_ms > 0).then(|| self.now().plus_ms(wait_ms));
        let (level, lease_ms, queue_max) = self.settings.lock_keys.read(|rules| {
            let rule = rules.acting(&key.name, user);
            let level = args.level.or(rule.and_then(|rule| rule.level)).unwrap_or_default();
            (level, self.settings.lease_ms_under(rule, args.ttl_ms), rule.and_then(|rule| rule.queue_max))
        });
        let lease_ms = self.settings.users.cut(user, lease_ms);
        let level = self.settings.users.limits(user).level_max.map_or(level, |most| level.min(most));
        AskedFor {
            call: self.next_call(),
            actor: Actor::Owner(args.owner.clone()),
            form: Form::Lock { owner: args.owner.clone(), lease_ms, meta: args.meta.clone() },
            level,
            may_wait: wait_ms > 0,
            ticket_ms: 0,
            queue_max,
            place: deadline.and_then(|_| self.handed_on.take(key, args.owner.as_bytes(), self.now())),
            deadline,
        }
    }

    pub(super) fn acquire_reply<C: Caller>(
        self: &Arc<Self>,
        asker: &Asker<C>,
        key: &LockKey,
        args: &AcquireArgs,
        lease: &FirstLease,
        answer: Answer,
    ) -> LockReply {
        match answer {
            Answer::Granted { grant, .. } => {
                let (lease_ms, start) = (lease.lease_ms, lease.start());
                self.record_grant(asker, key, (&args.owner, grant.fence), lease_ms, self.now());
                let fence = grant.fence.0;
                if args.bond == Bond::None {
                    asker.keepalives.ends(self, key, &args.owner);
                    // Another connection of the owner may still renew the lock.
                    self.keepalives.is_to_be_looked_at(key, args.owner.as_bytes());
                } else {
                    let (key, owner, service) = (key.clone(), args.owner.clone(), asker.service.clone());
                    let left_ms = self.left_to_hold(&key, &asker.user, &grant.value);
                    let ends = left_ms.map(|left_ms| self.now().plus_ms(left_ms));
                    let (value, bond) = (grant.value, args.bond);
                    asker.keepalives.begins(self, Granted { key, owner, value, lease_ms, start, bond, ends, service });
                }
                LockReply::Integer(i64::try_from(fence).unwrap_or(i64::MAX))
            }
            // Shutdown prevented the call from waiting.
            Answer::NotGranted if args.wait_ms > 0 && self.shards.is_closing() => shutting_down(),
            Answer::NotGranted => LockReply::Nil,
            Answer::QueueFull { waiting } => LockReply::Error(format!(
                "QUEUEFULL '{key}' already has {waiting} waiters; raise max_queue or lower the load"
            )),
            Answer::Failed(line) => LockReply::Error(line.to_string()),
            Answer::Unreached(why) | Answer::Unavailable(why) => {
                LockReply::Error(unavailable::because(why, Upshot::NotGranted))
            }
            Answer::ShuttingDown if self.shards.is_closing() => shutting_down(),
            // Waiting was disabled by a mode change, which counts as a timeout.
            Answer::ShuttingDown => LockReply::Nil,
        }
    }
}

fn shutting_down() -> LockReply {
    LockReply::Error(unavailable::SHUTTING_DOWN.into())
}

async fn hurries(hurry: Option<&Hurry>) {
    match hurry {
        Some(hurry) => hurry.comes().await,
        None => pending().await,
    }
}

async fn finished(attempt: &mut Option<Detached<Came>>) -> Came {
    match attempt {
        Some(attempt) => attempt.await,
        None => pending().await,
    }
}

/// The lease of a grant of this form in ms, or 0 if it is unknown.
pub(super) fn kept_ms(form: &Form) -> u64 {
    form.lease_ms().unwrap_or(0)
}

/// Sends one attempt and reports its outcome to the call's queue.
fn attempt_once<C: Caller>(
    coordinator: Arc<Coordinator>,
    key: LockKey,
    asked: AskedFor,
    (standing, turn): (Standing, Turn),
    asker: &Asker<C>,
) -> impl Future<Output = Came> + 'static {
    let (caller, service) = (asker.caller.clone(), asker.service.clone());
    async move {
        let _fault = FaultWatch::watch(&coordinator, &key, turn.line);
        let times = Times { stands: coordinator.standing_fence(&key), ..coordinator.times(&turn) };
        let ask = Ask { call: asked.call, form: asked.form, level: asked.level, standing };
        let is_rule_key = coordinator.settings.lock_keys.matches(&key.name);
        // If the owner holds the lock, this replaces its lease.
        let ticket = match &ask.form {
            Form::Lock { owner, lease_ms, .. } => {
                Some(coordinator.keepalives.begin_extension(&key, owner.as_bytes(), *lease_ms, || coordinator.now()))
            }
            Form::Plain { .. } => None,
        };
        let acquired = coordinator.store.acquire(&caller, &key, &ask, &turn.offers, times, is_rule_key).await;
        if let Some(ticket) = ticket {
            ticket.finish(match &acquired {
                // The script leaves the lease unchanged for `ACQUIREALL`, but sets it for a resent call.
                Ok(Acquired::Repeated(grant, before)) if grant.value == *before => LeaseOutcome::Unknown,
                acquired => LeaseOutcome::of(acquired, |acquired| matches!(acquired, Acquired::Repeated(..))),
            });
        }
        coordinator.has_tried(&key, ask.call, &turn, acquired, &service)
    }
}

impl Coordinator {
    /// See [`Times::stands`]. Needed even if no failover is known yet, because sending the script may reveal one.
    pub(super) fn standing_fence(&self, key: &LockKey) -> Option<Fence> {
        self.holds.by_key.fence(key, self.now()).filter(|_| !injected_bug("new-fence-on-repeat-after-failover") || self.store.has_outlived())
    }

    /// Handles the outcome of the attempt that `call` sent with `grant_step`.
    pub(super) fn has_tried<C: Caller>(
        self: &Arc<Self>,
        key: &LockKey,
        call: CallId,
        turn: &Turn,
        acquired: Result<Acquired, StoreError>,
        service: &C,
    ) -> Came {
        let store = &self.store;
        let outcome = match acquired {
            Ok(Acquired::Granted(grant, registered)) => Tried::Granted { grant, registered },
            Ok(Acquired::Repeated(grant, before)) => {
                let was_claim = Fields::read(&before).is_some_and(|fields| fields.is_claim);
                Tried::Repeated { grant, was_claim, ours: store.names_call(&before), before }
            }
            Ok(Acquired::HandedOver(handed, registered, arrival_us)) => {
                Tried::HandedOver { handed, registered, arrival_us }
            }
            Ok(Acquired::Refused(held, registered, arrival_us)) => {
                Tried::Refused { seen: seen(store, held), registered, arrival_us }
            }
            Ok(Acquired::NotSet) => Tried::NotSet,
            Err(StoreError::Call(error @ CallError::Unavailable(_))) => Tried::NotReached(error.to_string().into()),
            Err(StoreError::Call(error @ CallError::Lost(_))) => Tried::Lost(error.to_string().into()),
            Err(error) => Tried::Failed { passes: error.passes(), line: error.to_string().into() },
        };
        let outcome = match self.shards.passed(key, call, outcome) {
            Ok(answer) => return Came { next: Some(Next::Answer(answer)), refusal: None },
            Err(outcome) => outcome,
        };
        let refusal = match &outcome {
            Tried::Refused { seen, arrival_us, .. } => {
                Some(TryRefusal { value: Some(seen.value.clone()), arrival_us: *arrival_us })
            }
            Tried::HandedOver { arrival_us, .. } => Some(TryRefusal { value: None, arrival_us: *arrival_us }),
            _ => None,
        };
        let event = Event::Tried { call, sent: turn.sent(), outcome };
        let Some(mut fed) = self.shards.feed(key, event, Some(call), self.now()) else {
            // A panic has aborted the queue meanwhile, and the call has been notified.
            return Came { next: None, refusal: None };
        };
        let next = fed.next.take();
        self.carry_out(fed, key, service);
        Came { next, refusal }
    }
}
