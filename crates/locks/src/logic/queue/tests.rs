//! Tests that drive a `WaitQueue` with events and check its actions.

mod undelivered_grants;

use std::collections::HashMap;
use std::sync::Arc;

use lockgate_core::domain::{CallId, Fence, MonotonicTime, OwnerId, PriorityLevel, SetNxExpiry};
use lockgate_core::locks::rank::{QueuePosition, WaiterRank};
use lockgate_core::locks::*;

use super::*;

impl WaitQueue {
    /// The owner's position among this node's waiters, from 1.
    fn position(&self, owner: &[u8]) -> Option<usize> {
        Some(self.waiters_ahead_of(self.rank_of(owner)?) + 1)
    }
}

const LEASE_MS: u64 = 10_000;
const SETTINGS: QueueSettings = QueueSettings {
    promote_after_us: 0,
    max_waiters: 4,
    position_reservation_ms: 5000,
    poll_interval_ms: 1000,
    retry_base_ms: 50,
    retry_max_ms: 2000,
    claim_ms: 1000,
};

/// A wait queue with a manual clock. Unless a test says otherwise, the lock is held by an owner named "holder".
struct Scenario {
    queue: WaitQueue,
    now: MonotonicTime,
    last_call: u64,
    last_fence: u64,
    calls: Vec<(CallId, String)>,
    /// The contexts of the scripts in flight.
    attempts: HashMap<CallId, (PriorityLevel, SentScript)>,
    release: SentScript,
    hand_over: SentScript,
}

impl Scenario {
    fn new() -> Self {
        Scenario::with_settings(SETTINGS)
    }

    fn with_settings(settings: QueueSettings) -> Self {
        let now = MonotonicTime(1_000_000);
        Scenario {
            queue: WaitQueue::new(settings, now),
            now,
            last_call: 0,
            last_fence: 100,
            calls: Vec::new(),
            attempts: HashMap::new(),
            release: SentScript::default(),
            hand_over: SentScript::default(),
        }
    }

    fn step(&mut self, event: Event) -> Vec<String> {
        let level = if let Event::Acquire(request) = &event { request.priority } else { PriorityLevel::Normal };
        let actions = self.queue.handle_event(event, self.now);
        for action in &actions {
            match action {
                Action::SendAttempt { call, grant_input, .. } => {
                    drop(self.attempts.insert(*call, (level, grant_input.to_sent_script())))
                }
                Action::SendRelease(grant_input) => self.release = grant_input.to_sent_script(),
                Action::SendHandOver { grant_input, .. } => self.hand_over = grant_input.to_sent_script(),
                _ => {}
            }
        }
        actions.into_iter().map(|action| self.describe(action)).collect()
    }

    /// Formats an action as the short text that the tests compare.
    fn describe(&self, action: Action) -> String {
        let name =
            |call: &CallId| self.calls.iter().find(|(id, _)| id == call).map_or("?", |(_, name)| name).to_owned();
        let to = |grant_input: GrantInput| {
            grant_input.candidates.first().map_or(String::new(), |offer| format!(" for {}", name(&offer.call)))
        };
        match action {
            Action::SendAttempt { call, grant_input, .. } => format!("{} tries{}", name(&call), to(grant_input)),
            Action::RetryLater { call, .. } => format!("{} retries later", name(&call)),
            Action::ResumeAttempt(call) => format!("{} resumes", name(&call)),
            Action::Reply { call, answer } => match answer {
                AcquireResult::Granted { grant, is_new, .. } => {
                    format!("{} has {}{}", name(&call), grant.fence.0, if is_new { "" } else { " still" })
                }
                AcquireResult::NotGranted | AcquireResult::Replaced => format!("{} gets nil", name(&call)),
                AcquireResult::QueueFull { waiting } => format!("{} gets queue full at {waiting}", name(&call)),
                AcquireResult::Superseded { highest } => format!("{} is superseded by {highest}", name(&call)),
                AcquireResult::LookAgain => format!("{} looks again", name(&call)),
                AcquireResult::Deadlock(_) => format!("{} fails: DEADLOCK", name(&call)),
                AcquireResult::Failed(error) => format!("{} fails: {error}", name(&call)),
                AcquireResult::NotSent(_) | AcquireResult::Unavailable(_) => {
                    format!("{} gets unavailable error", name(&call))
                }
                AcquireResult::ShuttingDown => format!("{} gets shutdown error", name(&call)),
            },
            Action::SendRelease(grant_input) => format!("release{}", to(grant_input)),
            Action::SendHandOver { task: HandOverTask::Check | HandOverTask::Verify(_), grant_input } => {
                format!("check{}", to(grant_input))
            }
            Action::SendHandOver { task: HandOverTask::Undo(value), grant_input } => {
                format!("undo {}{}", String::from_utf8_lossy(&value), to(grant_input))
            }
            Action::SendHandOver { task: HandOverTask::Confirm { claim, offer }, .. } => {
                format!("confirm {} of {}", String::from_utf8_lossy(&claim), name(&offer.call))
            }
        }
    }

    /// Starts a `LOCK.ACQUIRE` call named `name`. Its owner is `name` without trailing apostrophes.
    fn start_acquire(&mut self, name: &str, level: PriorityLevel, may_wait: bool) -> Vec<String> {
        self.last_call += 1;
        let call = CallId(self.last_call);
        self.calls.push((call, name.into()));
        self.step(Event::Acquire(AcquireRequest { may_wait, ..request(call, name, level) }))
    }

    /// Starts a `SET NX` call named `name`. Its value is `name` without trailing apostrophes.
    fn start_set_nx(&mut self, name: &str, may_wait: bool, ticket_ms: u64) -> Vec<String> {
        self.last_call += 1;
        let call = CallId(self.last_call);
        self.calls.push((call, name.into()));
        let value: Arc<[u8]> = name.trim_end_matches('\'').as_bytes().into();
        let caller = if ticket_ms > 0 { Principal::Poller(value.clone()) } else { Principal::Call(call) };
        let value_spec = ValueSpec::SetNx { value, lease: SetNxExpiry::Never };
        self.step(Event::Acquire(AcquireRequest {
            caller,
            value_spec,
            may_wait,
            ticket_ms,
            ..request(call, name, PriorityLevel::Normal)
        }))
    }

    fn id(&self, name: &str) -> CallId {
        self.calls.iter().rev().find(|(_, known)| known == name).unwrap().0
    }

    fn complete_attempt(&mut self, name: &str, outcome: AttemptOutcome) -> Vec<String> {
        let call = self.id(name);
        let (_, sent) = self.attempts.remove(&call).unwrap();
        self.step(Event::AttemptReply { call, sent, outcome })
    }

    fn grant_attempt(&mut self, name: &str) -> Vec<String> {
        let grant = self.next_grant();
        self.complete_attempt(name, AttemptOutcome::Granted { grant, registered: None })
    }

    fn refuse_attempt(&mut self, name: &str) -> Vec<String> {
        self.refuse_attempt_with(name, held_by_other())
    }

    fn refuse_attempt_with(&mut self, name: &str, observed_lock: ObservedLock) -> Vec<String> {
        self.now = MonotonicTime(self.now.0 + 10);
        let arrival_us = self.now.0;
        let registered = self.registered_after_refusal(name, arrival_us);
        self.complete_attempt(name, AttemptOutcome::Refused { observed_lock, registered: Some(registered), arrival_us })
    }

    /// The call that is registered upstream after this call's attempt was refused.
    fn registered_after_refusal(&self, name: &str, arrival_us: u64) -> RegisteredWaiter {
        let call = self.id(name);
        let promote = self.queue.settings.promote_after_us;
        let rank = WaiterRank::new(self.attempts[&call].0, QueuePosition { arrival_us, first_call_id: call }, promote);
        match self.queue.best_waiter() {
            Some(best) if self.queue.calls[best].rank(promote).unwrap() < rank => Some(best),
            _ if self.queue.calls[call].request.may_wait || self.queue.calls[call].request.ticket_ms > 0 => Some(call),
            best => best,
        }
    }

    /// Starts a call and refuses its attempt, so that it is queued.
    fn enqueue(&mut self, name: &str) {
        self.enqueue_at_level(name, PriorityLevel::Normal);
    }

    fn enqueue_at_level(&mut self, name: &str, level: PriorityLevel) {
        let output = self.start_acquire(name, level, true);
        assert!(output[0].starts_with(&format!("{name} tries")), "{output:?}");
        assert_eq!(self.refuse_attempt(name), [""; 0]);
    }

    fn next_grant(&mut self) -> Grant {
        self.last_fence += 1;
        Grant { fence: Fence(self.last_fence), value: self.last_fence.to_string().into_bytes().into() }
    }

    /// Releases the holder's lock and hands it to the first offered waiter.
    fn release_by_holder(&mut self) -> Vec<String> {
        self.step(Event::Release { owner: Some(owner("holder")) });
        self.complete_release()
    }

    fn complete_release(&mut self) -> Vec<String> {
        let sent = std::mem::take(&mut self.release);
        let recipient = sent
            .candidate_calls
            .first()
            .map(|call| GrantRecipient::LocalWaiter { call: *call, grant: self.next_grant() });
        let registered = Some(sent.candidate_calls.get(1).copied());
        self.step(release_reply("holder", sent, ReleaseScriptOutcome::Freed { recipient, registered }))
    }

    /// Completes the hand-over in flight with a grant to the first offered waiter.
    fn complete_hand_over(&mut self) -> Vec<String> {
        let call = self.hand_over.candidate_calls[0];
        let registered = self.hand_over.candidate_calls.get(1).copied();
        let recipient = GrantRecipient::LocalWaiter { call, grant: self.next_grant() };
        self.complete_job(HandOverOutcome::HandedOver { recipient, registered })
    }

    fn reply_held(&mut self, observed_lock: ObservedLock) -> Vec<String> {
        let registered = self.hand_over.candidate_calls.first().copied();
        self.complete_job(HandOverOutcome::Held { observed_lock, registered })
    }

    fn reply_free(&mut self) -> Vec<String> {
        self.complete_job(HandOverOutcome::Free { registered: None })
    }

    fn complete_job(&mut self, outcome: HandOverOutcome) -> Vec<String> {
        let sent = std::mem::take(&mut self.hand_over);
        self.step(Event::HandOverReply { sent, outcome })
    }

    fn advance_ms(&mut self, ms: u64) -> Vec<String> {
        self.now = self.now.plus_ms(ms);
        self.step(Event::Tick)
    }

    fn disconnect(&mut self, name: &str) -> Vec<String> {
        let call = self.id(name);
        self.step(Event::Disconnect(call))
    }
}

fn owner(name: &str) -> OwnerId {
    OwnerId::new(name.trim_end_matches('\'').as_bytes()).unwrap()
}

fn request(call: CallId, name: &str, priority: PriorityLevel) -> AcquireRequest {
    let value_spec =
        ValueSpec::Lock { owner: owner(name), lease_ms: LEASE_MS, meta: Arc::from(&b""[..]), mode: Default::default() };
    AcquireRequest {
        call,
        caller: Principal::Owner(owner(name)),
        value_spec,
        priority,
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

fn release_reply(name: &str, sent: SentScript, outcome: ReleaseScriptOutcome) -> Event {
    Event::ReleaseReply { ends_calls_of: Some(owner(name)), sent, outcome }
}

fn held_by_other() -> ObservedLock {
    ObservedLock { value: Arc::from(&b"stranger"[..]), remaining_ms: Some(LEASE_MS), local_grantee: None, owner: None }
}

fn call_ref(scenario: &Scenario, name: &str, fence: u64) -> LocalGrantee {
    LocalGrantee { call: scenario.id(name), fence: Fence(fence), is_reacquired: false, is_lock_claim: false }
}

fn held_by(scenario: &Scenario, name: &str, fence: u64) -> ObservedLock {
    ObservedLock {
        value: fence.to_string().into_bytes().into(),
        remaining_ms: Some(LEASE_MS),
        local_grantee: Some(call_ref(scenario, name, fence)),
        owner: None,
    }
}

#[test]
fn a_free_lock_is_granted_immediately_and_leaves_the_queue_idle() {
    let mut scenario = Scenario::new();
    assert_eq!(scenario.start_acquire("ann", PriorityLevel::Normal, false), ["ann tries"]);
    assert_eq!(scenario.grant_attempt("ann"), ["ann has 101"]);
    assert!(scenario.queue.is_idle());
}

#[test]
fn a_refused_call_without_wait_gets_nil_and_leaves_the_queue_idle() {
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, false);
    assert_eq!(scenario.refuse_attempt("ann"), ["ann gets nil"]);
    assert!(scenario.queue.is_idle());
}

#[test]
fn waiters_are_granted_in_order_and_disconnected_ones_are_skipped() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.enqueue("bob");
    scenario.enqueue("cat");
    scenario.disconnect("ann");
    assert_eq!(scenario.queue.position(b"bob"), Some(1));
    assert_eq!(scenario.release_by_holder(), ["bob has 101"]);
    assert_eq!(scenario.release_by_holder(), ["cat has 102"]);
}

#[test]
fn a_grant_uses_up_the_position_that_was_reserved_for_its_owner() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.disconnect("ann");
    scenario.reply_free();
    scenario.start_acquire("ann'", PriorityLevel::Normal, true);
    let outcome = AttemptOutcome::Granted { grant: scenario.next_grant(), registered: None };
    assert_eq!(scenario.complete_attempt("ann'", outcome), ["ann' has 101"]);
    // Her lease ends without a release.
    scenario.enqueue("bob");
    scenario.enqueue("ann''");
    assert_eq!(scenario.queue.position(b"bob"), Some(1));
}

#[test]
fn a_higher_level_goes_first() {
    let mut scenario = Scenario::new();
    scenario.enqueue_at_level("low", PriorityLevel::Low);
    scenario.enqueue_at_level("normal", PriorityLevel::Normal);
    scenario.enqueue_at_level("critical", PriorityLevel::Critical);
    scenario.enqueue_at_level("high", PriorityLevel::High);
    for name in ["critical", "high", "normal", "low"] {
        assert!(scenario.release_by_holder()[0].starts_with(&format!("{name} has")));
    }
}

#[test]
fn a_new_call_does_not_overtake_a_waiter_of_the_same_level() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    assert_eq!(scenario.start_acquire("bob", PriorityLevel::Normal, false), ["bob tries for ann"]);
    let recipient = GrantRecipient::LocalWaiter { call: scenario.id("ann"), grant: scenario.next_grant() };
    let outcome = AttemptOutcome::HandedOver { recipient, registered: None, arrival_us: scenario.now.0 };
    assert_eq!(scenario.complete_attempt("bob", outcome), ["ann has 101", "bob gets nil"]);
    assert!(scenario.queue.is_idle());
}

#[test]
fn a_grant_in_flight_to_a_disconnected_waiter_passes_to_the_next() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.enqueue("bob");
    scenario.step(Event::Release { owner: Some(owner("holder")) });
    assert_eq!(scenario.disconnect("ann"), ["check for bob"], "bob is now this node's best waiter");
    assert_eq!(scenario.complete_release(), [""; 0], "one at a time");
    assert_eq!(scenario.reply_held(held_by_other()), ["undo 101 for bob"]);
    assert_eq!(scenario.complete_hand_over(), ["bob has 102"]);
}

#[test]
fn a_timeout_that_races_with_the_grant_leaves_the_lock_to_the_next() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.step(Event::Release { owner: Some(owner("holder")) });
    let call = scenario.id("ann");
    assert_eq!(scenario.step(Event::Timeout(call)), ["ann gets nil", "check"]);
    assert_eq!(scenario.complete_release(), [""; 0]);
    assert_eq!(scenario.reply_held(held_by_other()), ["undo 101"]);
    assert_eq!(scenario.reply_free(), [""; 0]);
    assert!(!scenario.queue.is_idle(), "ann's position is kept for a second");
    scenario.now = scenario.now.plus_ms(1000);
    scenario.step(Event::Tick);
    assert!(scenario.queue.is_idle());
}

#[test]
fn a_key_freed_while_a_refusal_is_in_flight_is_rechecked() {
    for is_notified in [false, true] {
        let mut scenario = Scenario::new();
        scenario.start_acquire("ann", PriorityLevel::Normal, true);
        scenario.step(Event::Release { owner: Some(owner("holder")) });
        let sent = std::mem::take(&mut scenario.release);
        // No call was queued yet and the registration is known, so nothing else triggers a check.
        let freed = release_reply("holder", sent, ReleaseScriptOutcome::Freed { recipient: None, registered: None });
        assert_eq!(scenario.step(freed), [""; 0]);
        if is_notified {
            assert_eq!(scenario.step(Event::KeyChanged), [""; 0]);
        }
        assert_eq!(scenario.refuse_attempt("ann"), ["check for ann"]);
    }
}

#[test]
fn the_key_is_checked_at_lease_end_and_again_after_an_extension() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.queue.handle_event(Event::Extended { lease_ms: 300 }, scenario.now);
    assert_eq!(scenario.queue.wake_at(), Some(scenario.now.plus_ms(301)));
    assert_eq!(scenario.advance_ms(301), ["check for ann"]);
    let observed_lock = ObservedLock { remaining_ms: Some(200), ..held_by_other() };
    assert_eq!(scenario.reply_held(observed_lock), [""; 0]);
    assert_eq!(scenario.advance_ms(200), [""; 0]);
    assert_eq!(scenario.advance_ms(1), ["check for ann"]);
}

#[test]
fn the_key_is_not_checked_before_the_new_holders_lease_ends() {
    let mut scenario = Scenario::with_settings(QueueSettings { poll_interval_ms: 0, ..SETTINGS });
    scenario.enqueue("ann");
    scenario.enqueue("bob");
    assert_eq!(scenario.release_by_holder(), ["ann has 101"]);
    assert_eq!(scenario.advance_ms(LEASE_MS), [""; 0], "a lease includes its last millisecond");
    assert_eq!(scenario.advance_ms(1), ["check for bob"]);
}

#[test]
fn a_key_without_expiry_is_polled() {
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, true);
    scenario.refuse_attempt_with("ann", ObservedLock { remaining_ms: None, ..held_by_other() });
    assert_eq!(scenario.advance_ms(999), [""; 0]);
    assert_eq!(scenario.advance_ms(1), ["check for ann"]);
}

#[test]
fn a_watched_key_is_not_polled() {
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, true);
    scenario.refuse_attempt_with("ann", ObservedLock { remaining_ms: None, ..held_by_other() });
    scenario.step(Event::Watched);
    assert_eq!(scenario.advance_ms(SETTINGS.poll_interval_ms), [""; 0]);
    let mut scenario = Scenario::with_settings(QueueSettings { poll_interval_ms: 0, ..SETTINGS });
    scenario.start_acquire("ann", PriorityLevel::Normal, true);
    scenario.refuse_attempt_with("ann", ObservedLock { remaining_ms: None, ..held_by_other() });
    assert_eq!(scenario.advance_ms(SETTINGS.poll_interval_ms), [""; 0], "polling is disabled");
}

#[test]
fn a_key_that_is_no_longer_watched_is_checked_at_once_and_then_polled() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.step(Event::Watched);
    scenario.step(Event::Unwatched);
    assert_eq!(scenario.advance_ms(0), ["check for ann"]);
    assert_eq!(scenario.reply_held(held_by_other()), [""; 0]);
    assert_eq!(scenario.advance_ms(SETTINGS.poll_interval_ms), ["check for ann"]);
}

#[test]
fn a_change_notification_schedules_one_check_at_a_time() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    assert_eq!(scenario.step(Event::KeyChanged), [""; 0]);
    assert!(scenario.queue.wake_at().unwrap() <= scenario.now);
    assert_eq!(scenario.advance_ms(0), ["check for ann"]);
    scenario.step(Event::KeyChanged);
    assert_eq!(scenario.advance_ms(0), [""; 0]);
    assert_eq!(scenario.reply_held(held_by_other()), ["check for ann"], "the notification may be newer than the reply");
}

#[test]
fn an_owners_newer_call_inherits_the_position_when_its_attempt_returns() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.enqueue("bob");
    assert_eq!(
        scenario.start_acquire("ann'", PriorityLevel::Normal, true),
        ["ann' tries for bob"],
        "the script compares their ranks"
    );
    assert_eq!(scenario.refuse_attempt("ann'"), ["ann gets nil", "check for ann'"]);
    assert_eq!(scenario.queue.position(b"ann"), Some(1));
    scenario.disconnect("ann");
    assert_eq!(scenario.release_by_holder(), ["ann' has 101"], "closing the older connection has no effect");
}

#[test]
fn a_newer_call_without_key_permission_does_not_replace_the_older() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.start_acquire("ann'", PriorityLevel::Normal, true);
    let outcome = AttemptOutcome::Failed { error: "NOPERM no".into(), is_temporary: false };
    assert_eq!(scenario.complete_attempt("ann'", outcome), ["ann' fails: NOPERM no"]);
    assert_eq!(scenario.release_by_holder(), ["ann has 101"]);
}

#[test]
fn a_newer_call_repeats_what_the_older_was_granted_meanwhile() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.start_acquire("ann'", PriorityLevel::Normal, true);
    assert_eq!(scenario.release_by_holder(), ["ann has 101"]);
    assert_eq!(
        scenario.refuse_attempt("ann'"),
        ["ann' retries later", "check"],
        "ann is still registered but no longer waits"
    );
    let call = scenario.id("ann'");
    assert_eq!(scenario.step(Event::Retry(call)), ["ann' tries"]);
    let grant = Grant { fence: Fence(101), value: Arc::from(&b"new"[..]) };
    let outcome = AttemptOutcome::Reacquired {
        grant,
        previous_value: Arc::from(&b"101"[..]),
        was_claim: false,
        local_call: None,
    };
    assert_eq!(scenario.complete_attempt("ann'", outcome), ["ann' has 101 still"]);
}

#[test]
fn a_position_is_reserved_for_exactly_five_seconds() {
    for (pause_ms, position) in [(4999, 1), (5000, 2)] {
        let mut scenario = Scenario::new();
        scenario.enqueue("ann");
        scenario.enqueue("bob");
        scenario.disconnect("ann");
        assert_eq!(scenario.queue.position(b"ann"), None, "a disconnected waiter is skipped");
        assert_eq!(scenario.queue.memory_usage(), (2, "annbob".len()), "the reserved position is counted");
        scenario.now = scenario.now.plus_ms(pause_ms);
        scenario.queue.handle_event(Event::Extended { lease_ms: LEASE_MS }, scenario.now);
        scenario.start_acquire("ann'", PriorityLevel::Normal, true);
        scenario.refuse_attempt("ann'");
        assert_eq!(scenario.queue.position(b"ann"), Some(position));
    }
}

#[test]
fn a_release_ends_the_owners_calls_and_drops_its_position() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.enqueue("bob");
    assert_eq!(scenario.step(Event::Release { owner: Some(owner("ann")) }), ["release for bob"]);
    let sent = std::mem::take(&mut scenario.release);
    assert_eq!(
        scenario.step(release_reply("ann", sent, ReleaseScriptOutcome::Unchanged)),
        ["ann gets nil", "check for bob"],
        "the lock is still held, and bob is now this node's best waiter"
    );
    assert_eq!(scenario.queue.position(b"bob"), Some(1));
}

#[test]
fn a_cancelled_call_gets_nil_and_loses_its_position() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    assert!(scenario.queue.has_cancellable_wait(b"ann"));
    assert_eq!(scenario.step(Event::Cancel(Arc::from(&b"ann"[..]))), ["ann gets nil", "check"]);
    scenario.reply_held(held_by_other());
    assert!(scenario.queue.is_idle());
}

#[test]
fn a_deadlock_victim_gets_an_error_and_a_set_nx_victim_gets_nil() {
    let abort_event = |scenario: &Scenario, name: &str| Event::Abort { call: scenario.id(name), cycle: Arc::default() };
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, true);
    assert_eq!(scenario.step(abort_event(&scenario, "ann")), [""; 0], "ann is not queued yet");
    scenario.refuse_attempt("ann");
    scenario.start_set_nx("x", true, 0);
    scenario.refuse_attempt("x");
    let now = scenario.now;
    let waits = |scenario: &Scenario, name: &str| scenario.queue.priority_and_wait_ms(scenario.id(name), now).is_some();
    assert!(waits(&scenario, "ann") && waits(&scenario, "x"));
    let mut output = scenario.step(abort_event(&scenario, "x"));
    output.extend(scenario.step(abort_event(&scenario, "ann")));
    let answers =
        |output: &[String]| output.iter().filter(|text| !text.starts_with("check")).cloned().collect::<Vec<_>>();
    assert_eq!(answers(&output), ["x gets nil", "ann fails: DEADLOCK"]);
    assert!(!waits(&scenario, "ann") && !waits(&scenario, "x"));
    assert_eq!(answers(&scenario.step(abort_event(&scenario, "ann"))), [""; 0], "once");
}

#[test]
fn a_call_that_is_being_confirmed_is_not_aborted() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    let observed_lock = Some(claim_for(&scenario, "ann"));
    scenario.step(Event::Observed { observed_lock, registered: None });
    scenario.advance_ms(0);
    let abort_event = Event::Abort { call: scenario.id("ann"), cycle: Arc::default() };
    assert_eq!(scenario.step(abort_event), [""; 0]);
    let outcome = HandOverOutcome::Confirmed { grant: scenario.next_grant(), registered: None };
    assert_eq!(scenario.complete_job(outcome), ["ann has 101"]);
    // A poller has already been answered, and only its ticket is queued.
    let mut scenario = Scenario::new();
    scenario.start_set_nx("p", false, 500);
    scenario.refuse_attempt("p");
    let abort_event = Event::Abort { call: scenario.id("p"), cycle: Arc::default() };
    assert_eq!(scenario.step(abort_event), [""; 0]);
    assert_eq!(scenario.queue.waiter_count(), 1);
}

#[test]
fn a_full_queue_rejects_new_owners_but_not_retries() {
    let mut scenario = Scenario::new();
    for name in ["ann", "bob", "cat", "dan"] {
        scenario.enqueue(name);
    }
    scenario.start_acquire("eve", PriorityLevel::Normal, true);
    assert_eq!(scenario.refuse_attempt("eve"), ["eve gets queue full at 4"]);
    scenario.start_acquire("dan'", PriorityLevel::Normal, true);
    assert_eq!(scenario.refuse_attempt("dan'"), ["dan gets nil"]);
}

#[test]
fn a_lost_attempt_is_retried_and_its_undelivered_grant_is_undone() {
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, false);
    assert_eq!(scenario.complete_attempt("ann", AttemptOutcome::ReplyLost("".into())), ["ann retries later"]);
    let call = scenario.id("ann");
    assert_eq!(scenario.step(Event::Retry(call)), ["ann tries"]);
    assert_eq!(
        scenario.complete_attempt("ann", AttemptOutcome::ReplyLost("".into())),
        ["ann gets unavailable error", "check"]
    );
    assert_eq!(scenario.complete_job(HandOverOutcome::NotSent), [""; 0], "not in a busy loop");
    assert_eq!(scenario.advance_ms(100), ["check"]);
    let observed_lock = held_by(&scenario, "ann", 7);
    assert_eq!(scenario.reply_held(observed_lock), ["undo 7"]);
    assert_eq!(scenario.reply_free(), [""; 0]);
    assert!(scenario.queue.is_idle());
}

#[test]
fn a_spurious_retry_changes_nothing() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    let ann = scenario.id("ann");
    assert_eq!(scenario.step(Event::Retry(ann)), [""; 0], "ann is queued");
    scenario.start_acquire("bob", PriorityLevel::Normal, true);
    let bob = scenario.id("bob");
    assert_eq!(scenario.step(Event::Retry(bob)), [""; 0], "bob's attempt is in flight");
    assert_eq!(scenario.refuse_attempt("bob"), [""; 0]);
    assert_eq!(scenario.release_by_holder(), ["ann has 101"]);
    assert_eq!(scenario.step(Event::Retry(ann)), [""; 0], "ann has it");
}

#[test]
fn a_lost_attempt_may_have_registered_a_call_that_timed_out() {
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, true);
    let call = scenario.id("ann");
    assert_eq!(scenario.step(Event::Timeout(call)), [""; 0]);
    assert_eq!(scenario.complete_attempt("ann", AttemptOutcome::ReplyLost("".into())), ["ann retries later", "check"]);
    assert_eq!(scenario.step(Event::Retry(call)), ["ann tries"]);
    let observed_lock = held_by_other();
    assert_eq!(
        scenario.complete_attempt("ann", AttemptOutcome::Refused { observed_lock, registered: None, arrival_us: 7 }),
        ["ann gets nil"]
    );
    assert_eq!(scenario.reply_held(held_by_other()), [""; 0]);
    assert!(scenario.queue.is_idle());
}

#[test]
fn a_lost_attempts_grant_to_a_disconnected_waiter_is_undone() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    assert_eq!(scenario.start_acquire("bob", PriorityLevel::Normal, false), ["bob tries for ann"]);
    assert_eq!(scenario.disconnect("ann"), ["check"]);
    assert_eq!(scenario.reply_held(held_by_other()), [""; 0]);
    assert_eq!(scenario.complete_attempt("bob", AttemptOutcome::ReplyLost("".into())), ["bob retries later", "check"]);
    let observed_lock = held_by(&scenario, "ann", 7);
    assert_eq!(scenario.reply_held(observed_lock), ["undo 7"]);
}

#[test]
fn a_lost_attempt_may_have_unregistered_the_owners_older_call() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    assert_eq!(scenario.start_acquire("ann'", PriorityLevel::Normal, false), ["ann' tries"], "without her older call");
    assert_eq!(
        scenario.complete_attempt("ann'", AttemptOutcome::ReplyLost("".into())),
        ["ann' retries later", "check for ann"]
    );
}

#[test]
fn a_lost_hand_over_is_found_by_a_check() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.step(Event::Release { owner: Some(owner("holder")) });
    let sent = std::mem::take(&mut scenario.release);
    let lost = Event::ReleaseReply { ends_calls_of: None, sent, outcome: ReleaseScriptOutcome::ReplyLost };
    assert_eq!(scenario.step(lost), ["check for ann"]);
    let observed_lock = held_by(&scenario, "ann", 7);
    let outcome = HandOverOutcome::Held { observed_lock, registered: None };
    assert_eq!(scenario.complete_job(outcome), ["ann has 7"]);
    assert!(scenario.queue.is_idle());
}

#[test]
fn a_deferred_call_that_ends_before_it_has_resumed_lets_the_next_one_resume() {
    for end in [Event::Disconnect, Event::Timeout] {
        let mut scenario = Scenario::new();
        for name in ["ann", "ann'", "ann''", "ann'''"] {
            scenario.start_acquire(name, PriorityLevel::Normal, true);
        }
        assert_eq!(scenario.disconnect("ann'"), [""; 0], "the first attempt is still in flight");
        assert_eq!(scenario.refuse_attempt("ann"), ["ann'' resumes"]);
        assert!(scenario.step(end(scenario.id("ann''"))).contains(&"ann''' resumes".into()));
        assert_eq!(scenario.step(Event::Retry(scenario.id("ann'''"))), ["ann''' tries"]);
    }
}

#[test]
fn an_attempt_in_flight_defers_the_owners_newer_call() {
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, true);
    scenario.disconnect("ann");
    assert_eq!(scenario.start_acquire("ann'", PriorityLevel::Normal, true), [""; 0]);
    assert_eq!(
        scenario.grant_attempt("ann"),
        ["ann' resumes"],
        "the undelivered grant is left for the owner's newer call"
    );
    let call = scenario.id("ann'");
    assert_eq!(scenario.step(Event::Retry(call)), ["ann' tries"]);
    let grant = Grant { fence: Fence(101), value: Arc::from(&b"new"[..]) };
    scenario.disconnect("ann'");
    let outcome = AttemptOutcome::Reacquired {
        grant,
        previous_value: Arc::from(&b"101"[..]),
        was_claim: false,
        local_call: None,
    };
    assert_eq!(scenario.complete_attempt("ann'", outcome), ["undo new"], "no client has received this fence");
}

#[test]
fn a_lost_grant_is_undone_if_a_check_overtakes_the_reply_to_its_repeat() {
    for is_repeated_elsewhere in [false, true] {
        let mut scenario = Scenario::new();
        scenario.start_acquire("ann", PriorityLevel::Normal, false);
        assert_eq!(scenario.complete_attempt("ann", AttemptOutcome::ReplyLost("lost".into())), ["ann retries later"]);
        assert_eq!(scenario.start_acquire("ann'", PriorityLevel::Normal, false), ["ann' tries"]);
        assert_eq!(scenario.disconnect("ann"), ["check"]);
        let local_grantee = Some(LocalGrantee { is_reacquired: true, ..call_ref(&scenario, "ann'", 101) });
        assert_eq!(scenario.reply_held(ObservedLock { local_grantee, ..held_by_other() }), [""; 0]);
        scenario.disconnect("ann'");
        let outcome = AttemptOutcome::Reacquired {
            grant: Grant { fence: Fence(101), value: Arc::from(&b"new"[..]) },
            previous_value: Arc::from(&b"101"[..]),
            was_claim: false,
            local_call: (!is_repeated_elsewhere).then(|| call_ref(&scenario, "ann", 101)),
        };
        let expected: &[&str] = if is_repeated_elsewhere { &[] } else { &["undo new"] };
        assert_eq!(scenario.complete_attempt("ann'", outcome), expected);
    }
}

#[test]
fn a_grant_that_another_node_may_have_reported_is_not_undone() {
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, true);
    scenario.disconnect("ann");
    scenario.start_acquire("ann'", PriorityLevel::Normal, true);
    assert_eq!(scenario.grant_attempt("ann"), ["ann' resumes"]);
    let call = scenario.id("ann'");
    scenario.step(Event::Retry(call));
    scenario.disconnect("ann'");
    let grant = Grant { fence: Fence(101), value: Arc::from(&b"new"[..]) };
    let outcome = AttemptOutcome::Reacquired {
        grant,
        previous_value: Arc::from(&b"101 of the other node"[..]),
        was_claim: false,
        local_call: None,
    };
    assert_eq!(
        scenario.complete_attempt("ann'", outcome),
        [""; 0],
        "the other node has reported the hold to its owner"
    );
}

#[test]
fn a_disconnected_calls_repeat_goes_to_the_older_call_being_granted() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.step(Event::Release { owner: Some(owner("holder")) });
    scenario.start_acquire("ann'", PriorityLevel::Normal, false);
    scenario.disconnect("ann'");
    let grant = Grant { fence: Fence(101), value: Arc::from(&b"new"[..]) };
    let local_call = Some(call_ref(&scenario, "ann", 101));
    let outcome =
        AttemptOutcome::Reacquired { grant, previous_value: Arc::from(&b"101"[..]), was_claim: false, local_call };
    assert_eq!(scenario.complete_attempt("ann'", outcome).first().map(String::as_str), Some("ann has 101"));
    assert!(
        scenario.complete_release().iter().all(|output| !output.starts_with("undo")),
        "ann has already received that fence"
    );
}

#[test]
fn a_disconnected_calls_provisional_hold_is_undone_although_an_older_call_waits() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.start_acquire("ann'", PriorityLevel::Normal, true);
    scenario.disconnect("ann'");
    let value = ["ann", "102", "1", "5", "n:2", "lockgate:bridge"].join("\x1f");
    let outcome = AttemptOutcome::Reacquired {
        grant: Grant { fence: Fence(102), value: value.as_bytes().into() },
        previous_value: Arc::from(&b"claim"[..]),
        was_claim: true,
        local_call: Some(call_ref(&scenario, "ann", 101)),
    };
    let outputs = scenario.complete_attempt("ann'", outcome);
    assert!(matches!(&outputs[..], [undo] if undo.starts_with("undo ann")), "{outputs:?}");
}

#[test]
fn a_disconnected_calls_grant_is_undone_if_it_replaced_a_provisional_hold_of_another_node() {
    let value = |grantor, meta| Arc::<[u8]>::from(["ann", "102", "1", "5", grantor, meta].join("\x1f").as_bytes());
    let provisional = value("other:1", "lockgate:bridge");
    for (previous_value, written, is_undone) in [
        (provisional.clone(), value("n:1", ""), true),
        // Its owner has extended it, and relies on it.
        (value("other:1+", "lockgate:bridge"), value("n:1+", ""), false),
        // A `LOCK.ACQUIREALL` leaves it to the call that wrote it.
        (provisional.clone(), provisional, false),
    ] {
        let mut scenario = Scenario::new();
        scenario.start_acquire("ann", PriorityLevel::Normal, true);
        scenario.disconnect("ann");
        let grant = Grant { fence: Fence(102), value: written };
        let outcome = AttemptOutcome::Reacquired { grant, previous_value, was_claim: false, local_call: None };
        let outputs = scenario.complete_attempt("ann", outcome);
        assert_eq!(outputs.iter().any(|output| output.starts_with("undo ann")), is_undone, "{outputs:?}");
    }
}

#[test]
fn a_disconnected_calls_repeat_goes_to_the_older_call_being_confirmed() {
    for was_claim in [false, true] {
        let mut scenario = Scenario::new();
        scenario.enqueue("ann");
        let observed_lock = Some(claim_for(&scenario, "ann"));
        scenario.step(Event::Observed { observed_lock, registered: None });
        assert_eq!(scenario.advance_ms(0), ["confirm ann? of ann"]);
        scenario.start_acquire("ann'", PriorityLevel::Normal, false);
        scenario.disconnect("ann'");
        let grant = Grant { fence: Fence(7), value: Arc::from(&b"new"[..]) };
        let local_call = Some(LocalGrantee { is_lock_claim: was_claim, ..call_ref(&scenario, "ann", 7) });
        let before = Arc::from(if was_claim { &b"ann?"[..] } else { b"ann" });
        assert_eq!(
            scenario.complete_attempt(
                "ann'",
                AttemptOutcome::Reacquired { grant, previous_value: before, was_claim, local_call }
            ),
            ["ann has 7"]
        );
        let outcome = if was_claim {
            // If the repeat ran first, the confirmation finds a different value.
            let observed_lock = ObservedLock {
                value: Arc::from(&b"new"[..]),
                remaining_ms: None,
                local_grantee: Some(call_ref(&scenario, "ann'", 7)),
                owner: None,
            };
            HandOverOutcome::Held { observed_lock, registered: None }
        } else {
            let grant = Grant { fence: Fence(7), value: Arc::from(&b"ann"[..]) };
            HandOverOutcome::Confirmed { grant, registered: None }
        };
        assert_eq!(scenario.complete_job(outcome), [""; 0], "ann has already received that fence");
        assert!(scenario.queue.is_idle());
    }
}

#[test]
fn a_repeat_whose_client_left_does_not_end_the_hold() {
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, false);
    scenario.disconnect("ann");
    let grant = scenario.next_grant();
    assert_eq!(
        scenario.complete_attempt(
            "ann",
            AttemptOutcome::Reacquired {
                grant,
                previous_value: Arc::from(&b"old"[..]),
                was_claim: false,
                local_call: None
            }
        ),
        [""; 0]
    );
    assert!(scenario.queue.is_idle());
}

#[test]
fn waiters_fail_when_the_key_is_no_longer_a_lock() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.enqueue("bob");
    scenario.advance_ms(1000);
    let outcome = HandOverOutcome::Failed { error: "WRONGTYPE no".into(), is_final: true };
    assert_eq!(scenario.complete_job(outcome), ["ann fails: WRONGTYPE no", "bob fails: WRONGTYPE no"]);
}

#[test]
fn a_waiter_stays_queued_while_the_upstream_is_unavailable() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.advance_ms(1000);
    for attempt in 1..6 {
        assert_eq!(scenario.complete_job(HandOverOutcome::NotSent), [""; 0]);
        assert_eq!(scenario.advance_ms((50 << (attempt - 1)) - 1), [""; 0]);
        assert_eq!(scenario.advance_ms(50 << attempt), ["check for ann"]);
    }
    assert_eq!(scenario.complete_hand_over(), ["ann has 101"]);
}

#[test]
fn a_wait_shorter_than_the_round_trip_ends_with_the_attempt() {
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, true);
    let call = scenario.id("ann");
    assert_eq!(scenario.step(Event::Timeout(call)), [""; 0]);
    assert_eq!(scenario.refuse_attempt("ann"), ["ann gets nil"]);
}

#[test]
fn a_deferred_call_that_times_out_gets_nil() {
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, true);
    assert_eq!(scenario.start_acquire("ann'", PriorityLevel::Normal, true), [""; 0]);
    let newer = scenario.id("ann'");
    assert_eq!(scenario.step(Event::Timeout(newer)), ["ann' gets nil"]);
}

#[test]
fn a_call_that_times_out_unsent_reports_the_upstream_unavailable() {
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, true);
    assert_eq!(scenario.complete_attempt("ann", AttemptOutcome::NotSent("it is away".into())), ["ann retries later"]);
    let call = scenario.id("ann");
    assert_eq!(scenario.step(Event::Timeout(call)), ["ann gets unavailable error"]);
}

#[test]
fn shutdown_answers_all_waiting_calls() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.start_acquire("bob", PriorityLevel::Normal, true);
    scenario.start_acquire("cat", PriorityLevel::Normal, false);
    assert_eq!(scenario.step(Event::Shutdown), ["ann gets shutdown error", "bob gets shutdown error"]);
}

#[test]
fn ten_thousand_waiters_are_served_in_order_quickly() {
    let mut scenario = Scenario::with_settings(QueueSettings { max_waiters: 20_000, ..SETTINGS });
    let started = std::time::Instant::now();
    for number in 0..10_000u64 {
        let call = CallId(number + 1);
        let attempt_actions = scenario
            .queue
            .handle_event(Event::Acquire(request(call, &format!("o{number}"), PriorityLevel::Normal)), scenario.now);
        let Some(Action::SendAttempt { grant_input, .. }) = attempt_actions.into_iter().next() else {
            panic!("no attempt was sent")
        };
        let registered = Some(Some(CallId(1)));
        let outcome = AttemptOutcome::Refused { observed_lock: held_by_other(), registered, arrival_us: number };
        scenario
            .queue
            .handle_event(Event::AttemptReply { call, sent: grant_input.to_sent_script(), outcome }, scenario.now);
    }
    assert_eq!(scenario.queue.position(b"o5000"), Some(5001));
    for number in 0..10_000u64 {
        let actions = scenario.queue.handle_event(Event::Release { owner: Some(owner("holder")) }, scenario.now);
        let Some(Action::SendRelease(grant_input)) = actions.into_iter().next() else { panic!("no release was sent") };
        assert_eq!(grant_input.candidates[0].call, CallId(number + 1));
        let recipient =
            Some(GrantRecipient::LocalWaiter { call: grant_input.candidates[0].call, grant: scenario.next_grant() });
        let registered = Some(grant_input.candidates.get(1).map(|offer| offer.call));
        let event = release_reply(
            "holder",
            grant_input.to_sent_script(),
            ReleaseScriptOutcome::Freed { recipient, registered },
        );
        assert!(matches!(scenario.queue.handle_event(event, scenario.now)[..], [Action::Reply { .. }]));
    }
    assert!(scenario.queue.is_idle());
    // Not a benchmark: this only detects a step that is linear in the number of waiters, which would take many minutes.
    assert!(started.elapsed().as_secs() < 60, "{:?}", started.elapsed());
}

// ---- Several nodes.

fn claim_for(scenario: &Scenario, name: &str) -> ObservedLock {
    let local_grantee = Some(LocalGrantee { is_lock_claim: true, ..call_ref(scenario, name, 7) });
    ObservedLock {
        value: Arc::from(format!("{name}?").into_bytes()),
        remaining_ms: Some(1000),
        local_grantee,
        owner: None,
    }
}

#[test]
fn a_claim_from_another_node_is_confirmed_before_the_reply() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    let observed_lock = Some(claim_for(&scenario, "ann"));
    assert_eq!(
        scenario.step(Event::Observed { observed_lock, registered: None }),
        [""; 0],
        "the next tick sends the confirmation"
    );
    assert_eq!(scenario.advance_ms(0), ["confirm ann? of ann"]);
    let outcome = HandOverOutcome::Confirmed { grant: scenario.next_grant(), registered: None };
    assert_eq!(scenario.complete_job(outcome), ["ann has 101"]);
    assert!(scenario.queue.is_idle());
}

#[test]
fn a_claim_for_a_disconnected_or_unknown_call_passes_to_the_next_waiter() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.enqueue("bob");
    let observed_lock = Some(claim_for(&scenario, "ann"));
    scenario.step(Event::Observed { observed_lock, registered: None });
    assert_eq!(scenario.disconnect("ann"), ["undo ann? for bob"]);
    assert_eq!(scenario.complete_hand_over(), ["bob has 101"]);

    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    let local_grantee =
        Some(LocalGrantee { call: CallId(99), fence: Fence(7), is_reacquired: false, is_lock_claim: true });
    let observed_lock =
        Some(ObservedLock { value: Arc::from(&b"ghost?"[..]), remaining_ms: Some(1000), local_grantee, owner: None });
    scenario.step(Event::Observed { observed_lock, registered: Some(scenario.id("ann")) });
    assert_eq!(scenario.advance_ms(0), ["undo ghost? for ann"]);
}

#[test]
fn a_set_nx_that_is_being_confirmed_cannot_be_cancelled() {
    let mut scenario = Scenario::new();
    scenario.start_set_nx("ann", true, 0);
    scenario.refuse_attempt("ann");
    assert!(scenario.queue.has_cancellable_wait(b"ann") && !scenario.queue.has_cancellable_wait(b"bob"));
    let observed_lock = Some(claim_for(&scenario, "ann"));
    scenario.step(Event::Observed { observed_lock, registered: None });
    assert_eq!(scenario.advance_ms(0), ["confirm ann? of ann"]);
    assert!(!scenario.queue.has_cancellable_wait(b"ann"));
}

#[test]
fn a_time_out_during_the_confirmation_waits_for_its_outcome() {
    for is_confirmed in [true, false] {
        let mut scenario = Scenario::new();
        scenario.enqueue("ann");
        let observed_lock = Some(claim_for(&scenario, "ann"));
        scenario.step(Event::Observed { observed_lock, registered: None });
        scenario.advance_ms(0);
        let call = scenario.id("ann");
        assert_eq!(scenario.step(Event::Timeout(call)), [""; 0]);
        if is_confirmed {
            let outcome = HandOverOutcome::Confirmed { grant: scenario.next_grant(), registered: None };
            assert_eq!(scenario.complete_job(outcome), ["ann has 101"]);
        } else {
            assert_eq!(
                scenario.reply_held(held_by_other()),
                ["ann gets nil", "check"],
                "ann's registration is removed"
            );
        }
    }
}

#[test]
fn the_registration_is_updated_when_the_best_waiter_leaves() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.enqueue("bob");
    assert_eq!(scenario.disconnect("bob"), [""; 0], "ann is registered as before");
    scenario.enqueue("cat");
    assert_eq!(scenario.disconnect("ann"), ["check for cat"]);
    assert_eq!(scenario.reply_held(held_by_other()), [""; 0]);
    assert_eq!(scenario.disconnect("cat"), ["check"]);
}

#[test]
fn reordered_replies_trigger_one_registration_check() {
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, true);
    scenario.start_acquire("bob", PriorityLevel::Normal, true);
    let observed_lock = held_by_other();
    let ann = scenario.id("ann");
    let bob = scenario.id("bob");
    let refused = |registered| AttemptOutcome::Refused {
        observed_lock: observed_lock.clone(),
        registered: Some(Some(registered)),
        arrival_us: 5,
    };
    assert_eq!(scenario.complete_attempt("bob", refused(bob)), [""; 0]);
    assert_eq!(scenario.complete_attempt("ann", refused(ann)), ["check for ann"]);
    assert_eq!(scenario.reply_held(held_by_other()), [""; 0]);
}

#[test]
fn checks_without_progress_back_off() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.enqueue("bob");
    assert_eq!(scenario.disconnect("ann"), ["check for bob"]);
    // Whatever this node writes, another call stays registered under its name.
    let held_with_unknown_call =
        || HandOverOutcome::Held { observed_lock: held_by_other(), registered: Some(CallId(999)) };
    let mut immediate_checks = 0;
    while scenario.complete_job(held_with_unknown_call()) == ["check for bob"] {
        immediate_checks += 1;
        assert!(immediate_checks <= 3, "the checks do not back off");
    }
    assert_eq!(
        scenario.queue.upstream_entry.grant_input(Vec::new(), 0, MonotonicTime(0), MonotonicTime(0)).stale_waiter,
        Some(CallId(999)),
        "the unknown call is reported as stale"
    );
    let mut pauses = Vec::new();
    for _ in 0..8 {
        let at = scenario.queue.wake_at().unwrap();
        pauses.push(at.micros_since(scenario.now) / 1000);
        scenario.now = at;
        assert_eq!(scenario.step(Event::Tick), ["check for bob"]);
        assert_eq!(scenario.complete_job(held_with_unknown_call()), [""; 0]);
    }
    assert!(pauses[0] >= SETTINGS.retry_base_ms && pauses[7] >= SETTINGS.poll_interval_ms, "{pauses:?}");
    // Observing a free key resets the backoff.
    scenario.step(Event::Observed { observed_lock: None, registered: Some(CallId(999)) });
    assert_eq!(scenario.step(Event::Tick), ["check for bob"]);
    assert_eq!(scenario.complete_hand_over(), ["bob has 101"]);
}

#[test]
fn a_waiting_call_repeats_a_hold_its_owner_acquired_elsewhere() {
    for is_lost in [false, true] {
        let mut scenario = Scenario::new();
        scenario.enqueue("ann");
        scenario.enqueue("bob");
        let ann = scenario.id("ann");
        let by_ann = || ObservedLock { owner: Some(owner("ann")), ..held_by_other() };
        let observed = || Event::Observed { observed_lock: Some(by_ann()), registered: Some(ann) };
        assert_eq!(scenario.step(observed()), ["ann resumes"]);
        assert_eq!(scenario.step(observed()), [""; 0], "once");
        assert_eq!(scenario.step(Event::Retry(ann)), ["ann tries for bob"]);
        assert_eq!(scenario.step(observed()), [""; 0]);
        if is_lost {
            // The owner released the lock before the repeat ran, so the call keeps its position.
            assert_eq!(scenario.refuse_attempt("ann"), [""; 0]);
            assert_eq!(scenario.queue.position(b"ann"), Some(1));
            assert_eq!(scenario.step(observed()), ["ann resumes"]);
            assert_eq!(scenario.step(Event::Retry(ann)), ["ann tries for bob"]);
            assert_eq!(scenario.step(Event::Timeout(ann)), [""; 0], "the attempt decides");
            assert_eq!(scenario.refuse_attempt("ann")[0], "ann gets nil");
        } else {
            let grant = scenario.next_grant();
            let before = held_by_other().value;
            let outcome =
                AttemptOutcome::Reacquired { grant, previous_value: before, was_claim: false, local_call: None };
            assert_eq!(scenario.complete_attempt("ann", outcome)[0], "ann has 101 still");
        }
    }
}

/// Regression test for seed 22706: the repeat was reported as a new grant and undone as undelivered, and the owner's other call reported
/// the same hold afterwards.
#[test]
fn an_observed_repeat_is_not_reported_while_its_attempt_is_in_flight() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    let ann = scenario.id("ann");
    let by_ann = ObservedLock { owner: Some(owner("ann")), ..held_by_other() };
    scenario.step(Event::Observed { observed_lock: Some(by_ann), registered: Some(ann) });
    assert_eq!(scenario.step(Event::Retry(ann)), ["ann tries"]);
    let local_grantee = Some(LocalGrantee { is_reacquired: true, ..call_ref(&scenario, "ann", 7) });
    let repeat = || ObservedLock { local_grantee, ..held_by_other() };
    let observed = |registered| Event::Observed { observed_lock: Some(repeat()), registered };
    assert_eq!(scenario.step(observed(Some(ann))), [""; 0]);
    let reason = "lost".into();
    assert_eq!(scenario.complete_attempt("ann", AttemptOutcome::ReplyLost(reason)), ["check for ann"]);
    assert_eq!(scenario.reply_held(repeat())[0], "ann has 7 still");
}

#[test]
fn a_waiting_call_granted_during_its_retry_stays_granted() {
    for is_granted_in_refusal in [true, false] {
        let mut scenario = Scenario::new();
        scenario.enqueue("ann");
        scenario.enqueue("bob");
        let ann = scenario.id("ann");
        let by_ann = ObservedLock { owner: Some(owner("ann")), ..held_by_other() };
        scenario.step(Event::Observed { observed_lock: Some(by_ann), registered: Some(ann) });
        assert_eq!(scenario.step(Event::Retry(ann)), ["ann tries for bob"]);
        let output = if is_granted_in_refusal {
            let observed_lock = held_by(&scenario, "ann", 101);
            scenario.refuse_attempt_with("ann", observed_lock)
        } else {
            let mut output = scenario.release_by_holder();
            output.extend(scenario.refuse_attempt("ann"));
            output
        };
        let answers: Vec<&String> = output.iter().filter(|output| output.starts_with("ann")).collect();
        assert_eq!(answers, ["ann has 101"]);
        assert_eq!((scenario.queue.position(b"ann"), scenario.queue.position(b"bob")), (None, Some(1)));
    }
}

#[test]
fn a_remote_release_ends_only_the_owners_earlier_calls() {
    let released = |at_us| Event::ReleasedElsewhere { owner: owner("ann"), at_us };
    let mut scenario = Scenario::new();
    scenario.enqueue("bob");
    scenario.enqueue("ann");
    let arrived_us = scenario.now.0;
    assert_eq!(scenario.step(released(arrived_us - 1)), [""; 0], "ann arrived after the release");
    assert_eq!(scenario.step(released(arrived_us)), ["ann gets nil"]);
    // A call after the release is a new request, even if it inherits an older call's position.
    scenario.enqueue("ann'");
    scenario.start_acquire("ann''", PriorityLevel::Normal, true);
    let before_us = scenario.now.0;
    assert_eq!(scenario.refuse_attempt("ann''"), ["ann' gets nil"]);
    assert_eq!(scenario.step(released(before_us)), [""; 0]);
    assert_eq!(scenario.queue.position(b"ann"), Some(2));
    // The release also drops the owner's reserved position.
    scenario.disconnect("ann''");
    assert!(scenario.queue.has_owner(&owner("ann")));
    let now_us = scenario.now.0;
    scenario.step(released(now_us));
    assert!(!scenario.queue.has_owner(&owner("ann")) && scenario.queue.has_owner(&owner("bob")));
}

#[test]
fn a_remote_release_can_arrive_before_the_attempt_returns() {
    for (later_us, leaves) in [(0, false), (0, true), (1, false), (1, true)] {
        let mut scenario = Scenario::new();
        scenario.start_acquire("ann", PriorityLevel::Normal, true);
        // The refusal is timestamped 10 µs after the current time.
        let at_us = scenario.now.0 + 10 - later_us;
        assert_eq!(scenario.step(Event::ReleasedElsewhere { owner: owner("ann"), at_us }), [""; 0]);
        if leaves {
            scenario.disconnect("ann");
        }
        let output = scenario.refuse_attempt("ann");
        let waits = scenario.queue.position(b"ann").is_some();
        let is_known =
            scenario.queue.reserved_positions.get(&Principal::Owner(owner("ann")), scenario.now).is_some() || waits;
        assert_eq!(is_known, later_us > 0, "{output:?}");
        assert_eq!(output.contains(&"ann gets nil".to_owned()), later_us == 0 && !leaves, "{output:?}");
    }
}

#[test]
fn a_promoted_waiter_overtakes_lower_levels() {
    let mut scenario = Scenario::new();
    scenario.enqueue("ann");
    scenario.enqueue("bob");
    let output = scenario.step(Event::Promote { owner: Arc::from(&b"bob"[..]), level: PriorityLevel::High });
    assert_eq!(output, ["check for bob"]);
    assert_eq!(scenario.queue.position(b"bob"), Some(1));
}

#[test]
fn a_waiter_promoted_during_a_check_is_registered_again() {
    let mut scenario = Scenario::new();
    scenario.enqueue_at_level("low", PriorityLevel::Low);
    assert_eq!(scenario.advance_ms(LEASE_MS), ["check for low"]);
    assert_eq!(scenario.step(Event::Promote { owner: b"low"[..].into(), level: PriorityLevel::Critical }), [""; 0]);
    scenario.start_acquire("bob", PriorityLevel::Normal, true);
    assert_eq!(scenario.refuse_attempt("bob"), [""; 0], "low is still registered with the old rank");
    assert_eq!(scenario.reply_held(held_by_other()), ["check for low"]);
    assert_eq!(scenario.reply_held(held_by_other()), [""; 0], "this check has written the new rank");
}

#[test]
fn a_script_sent_before_a_promotion_may_restore_the_old_rank() {
    let mut scenario = Scenario::new();
    scenario.enqueue_at_level("low", PriorityLevel::Low);
    scenario.step(Event::Release { owner: Some(owner("holder")) });
    assert_eq!(
        scenario.step(Event::Promote { owner: b"low"[..].into(), level: PriorityLevel::Critical }),
        ["check for low"]
    );
    assert_eq!(scenario.reply_held(held_by_other()), [""; 0]);
    let recipient = GrantRecipient::Claimed { call: None, value: b"another"[..].into() };
    let outcome =
        ReleaseScriptOutcome::Freed { recipient: Some(recipient), registered: Some(Some(scenario.id("low"))) };
    let sent = std::mem::take(&mut scenario.release);
    assert_eq!(scenario.step(release_reply("holder", sent, outcome)), ["check for low"]);
    assert_eq!(scenario.reply_held(held_by_other()), [""; 0]);
}

#[test]
fn set_nx_calls_with_the_same_value_wait_separately() {
    let mut scenario = Scenario::new();
    for name in ["x", "x'"] {
        scenario.start_set_nx(name, true, 0);
        scenario.refuse_attempt(name);
    }
    assert_eq!(scenario.queue.waiter_count(), 2);
    scenario.step(Event::Release { owner: Some(owner("holder")) });
    let sent = std::mem::take(&mut scenario.release);
    let recipient = Some(GrantRecipient::Claimed { call: Some(scenario.id("x")), value: Arc::from(&b"x?"[..]) });
    let outcome = ReleaseScriptOutcome::Freed { recipient, registered: Some(Some(scenario.id("x'"))) };
    assert_eq!(scenario.step(release_reply("holder", sent, outcome)), ["confirm x? of x"]);
    let grant = Grant { fence: Fence(0), value: Arc::from(&b"x"[..]) };
    let registered = Some(scenario.id("x'"));
    assert_eq!(scenario.complete_job(HandOverOutcome::Confirmed { grant, registered }), ["x has 0"]);
    assert_eq!(scenario.queue.waiter_count(), 1);
}

#[test]
fn a_set_nx_past_its_absolute_expiry_gets_nil_and_its_claim_is_undone() {
    let mut scenario = Scenario::new();
    scenario.start_set_nx("x", true, 0);
    scenario.refuse_attempt("x");
    scenario.enqueue("ann");
    let observed_lock = Some(claim_for(&scenario, "x"));
    scenario.step(Event::Observed { observed_lock, registered: None });
    assert_eq!(scenario.advance_ms(0), ["confirm x? of x"]);
    let registered = Some(scenario.id("ann"));
    assert_eq!(scenario.complete_job(HandOverOutcome::ExpiryPassed { registered }), ["x gets nil", "undo x? for ann"]);
    assert_eq!(scenario.complete_hand_over(), ["ann has 101"]);
}

#[test]
fn a_set_nx_with_a_lost_confirmation_reports_an_unknown_outcome() {
    for (value, output) in [(&b"x"[..], "x gets unavailable error"), (b"y", "")] {
        let mut scenario = Scenario::new();
        scenario.start_set_nx("x", true, 0);
        scenario.refuse_attempt("x");
        let observed_lock = Some(claim_for(&scenario, "x"));
        scenario.step(Event::Observed { observed_lock, registered: None });
        assert_eq!(scenario.advance_ms(0), ["confirm x? of x"]);
        scenario.complete_job(HandOverOutcome::ReplyLost);
        let observed_lock = ObservedLock { value: Arc::from(value), ..held_by_other() };
        let checks = scenario.advance_ms(100);
        assert_eq!(checks, ["check for x"]);
        let answers = scenario.reply_held(observed_lock);
        assert_eq!(answers.first().map_or("", String::as_str), output);
    }
}

#[test]
fn a_refused_poller_with_a_ticket_gets_the_lock_on_its_next_poll() {
    let mut scenario = Scenario::new();
    scenario.start_set_nx("x", false, 500);
    assert_eq!(scenario.refuse_attempt("x"), ["x gets nil"]);
    scenario.enqueue("ann");
    scenario.step(Event::Release { owner: Some(owner("holder")) });
    let sent = std::mem::take(&mut scenario.release);
    assert_eq!(sent.candidate_calls, [scenario.id("x"), scenario.id("ann")]);
    let recipient = Some(GrantRecipient::Claimed { call: Some(scenario.id("x")), value: Arc::from(&b"x?"[..]) });
    let outcome = ReleaseScriptOutcome::Freed { recipient, registered: Some(Some(scenario.id("ann"))) };
    assert_eq!(
        scenario.step(release_reply("holder", sent, outcome)),
        ["check for x"],
        "the poller stays this node's best waiter"
    );
    let observed_lock = claim_for(&scenario, "x");
    scenario.reply_held(observed_lock);
    scenario.start_set_nx("x'", false, 500);
    let output = scenario.refuse_attempt_with("x'", claim_for(&scenario, "x"));
    assert_eq!(output.last().unwrap(), "confirm x? of x'");
    let grant = Grant { fence: Fence(0), value: Arc::from(&b"x"[..]) };
    let registered = Some(scenario.id("ann"));
    assert_eq!(scenario.complete_job(HandOverOutcome::Confirmed { grant, registered }), ["x' has 0"]);
}

#[test]
fn a_poller_whose_wait_runs_out_keeps_its_position() {
    let mut scenario = Scenario::new();
    scenario.start_set_nx("x", true, 500);
    scenario.refuse_attempt("x");
    scenario.enqueue("ann");
    assert_eq!(scenario.step(Event::Timeout(scenario.id("x"))), ["x gets nil"]);
    assert_eq!((scenario.queue.position(b"x"), scenario.queue.position(b"ann")), (Some(1), Some(2)));
}

#[test]
fn a_poller_that_is_a_deadlock_victim_keeps_its_position() {
    let mut scenario = Scenario::new();
    scenario.start_set_nx("x", true, 500);
    scenario.refuse_attempt("x");
    assert_eq!(scenario.step(Event::Abort { call: scenario.id("x"), cycle: Arc::default() }), ["x gets nil"]);
    assert_eq!(scenario.queue.position(b"x"), Some(1));
}

#[test]
fn a_poller_whose_wait_runs_out_during_a_failed_confirmation_keeps_its_position() {
    let mut scenario = Scenario::new();
    scenario.start_set_nx("x", true, 500);
    let output = scenario.refuse_attempt_with("x", claim_for(&scenario, "x"));
    assert_eq!(output, ["check for x"]);
    let observed_lock = claim_for(&scenario, "x");
    assert_eq!(scenario.reply_held(observed_lock), ["confirm x? of x"]);
    assert_eq!(scenario.step(Event::Timeout(scenario.id("x"))), [""; 0]);
    let observed_lock =
        ObservedLock { value: b"stranger"[..].into(), remaining_ms: None, local_grantee: None, owner: None };
    assert_eq!(scenario.reply_held(observed_lock), ["x gets nil"]);
    assert_eq!(scenario.queue.position(b"x"), Some(1));
}

#[test]
fn a_reserved_claim_passes_on_when_its_ticket_expires() {
    let mut scenario = Scenario::new();
    scenario.start_set_nx("x", false, 500);
    scenario.refuse_attempt("x");
    scenario.enqueue("ann");
    let observed_lock = Some(claim_for(&scenario, "x"));
    let registered = Some(scenario.id("ann"));
    scenario.step(Event::Observed { observed_lock, registered });
    assert_eq!(scenario.advance_ms(0), ["check for x"], "the ticket stays this node's best");
    let observed_lock = claim_for(&scenario, "x");
    assert_eq!(scenario.reply_held(observed_lock), [""; 0]);
    assert_eq!(scenario.advance_ms(500), ["undo x? for ann"]);
}

#[test]
fn a_lost_attempt_may_have_granted_to_a_concurrently_registered_call() {
    let mut scenario = Scenario::new();
    scenario.start_acquire("ann", PriorityLevel::Normal, false);
    scenario.start_acquire("bob", PriorityLevel::Normal, true);
    assert_eq!(scenario.complete_attempt("ann", AttemptOutcome::ReplyLost("".into())), ["ann retries later", "check"]);
}

#[test]
fn a_timely_poll_keeps_its_position_despite_a_late_reply() {
    let mut scenario = Scenario::new();
    scenario.start_set_nx("x", false, 500);
    scenario.refuse_attempt("x");
    scenario.enqueue("ann");
    scenario.advance_ms(499);
    scenario.start_set_nx("x'", false, 500);
    assert_eq!(scenario.advance_ms(300), [""; 0], "the reply is in flight");
    assert_eq!(scenario.refuse_attempt("x'"), ["x' gets nil", "check for x'"]);
    scenario.step(Event::Release { owner: Some(owner("holder")) });
    let sent = std::mem::take(&mut scenario.release);
    assert_eq!(sent.candidate_calls, [scenario.id("x'"), scenario.id("ann")]);
}
