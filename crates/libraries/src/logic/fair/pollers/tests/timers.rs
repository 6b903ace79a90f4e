use super::*;

#[test]
fn a_free_lock_is_kept_for_the_first_poller_from_retries_and_first_attempts() {
    let mut lock = Lock::new(WaitStyle::Timer);
    lock.poll(&[("ann", 0, 100), ("bob", 40, 100)], 420);
    lock.release(420);
    assert_eq!([lock.attempt("bob", 440), lock.attempt("cat", 450), lock.attempt("ann", 500)], [false, false, true]);
    lock.release(510);
    assert_eq!([lock.attempt("ann", 511), lock.attempt("bob", 540)], [false, true]);
    assert_eq!(lock.passes, 0);
}

#[test]
fn a_poller_that_gave_up_costs_about_one_of_its_own_intervals_once() {
    for (interval_ms, attempts) in [(10, 30), (100, 2), (100, 9), (500, 4)] {
        let mut lock = Lock::new(WaitStyle::Timer);
        let last_ms = interval_ms * (attempts - 1);
        lock.poll(&[("ann", 0, interval_ms as usize)], last_ms + 1);
        lock.release(last_ms + 1);
        let granted_ms = lock.first_try_that_succeeds(last_ms + 2);
        assert_eq!(granted_ms - last_ms, interval_ms * 3 / 2 + 50);
        lock.release(granted_ms + 1);
        assert!(lock.attempt("bob", granted_ms + 2));
    }
}

#[test]
fn a_single_try_keeps_nothing() {
    let mut lock = Lock::new(WaitStyle::Timer);
    assert!(!lock.attempt("ann", 100));
    lock.release(101);
    assert!(lock.attempt("bob", 102));
}

#[test]
fn a_poller_that_sleeps_beyond_the_budget_is_passed_for_one_that_is_due() {
    let mut lock = Lock::new(WaitStyle::Timer);
    lock.poll(&[("slow", 0, 3000), ("ann", 10, 100), ("bob", 50, 100)], 9020);
    lock.release(9020);
    assert_eq!([lock.attempt("bob", 9050), lock.attempt("ann", 9110)], [false, true]);
    assert_eq!(lock.passes, 1);
}

#[test]
fn a_poller_that_backs_off_is_waited_for_only_after_a_hold_that_outlasts_its_sleeps() {
    for (taken_ms, is_kept) in [(320, true), (500, false)] {
        let mut lock = Lock::new(WaitStyle::Timer);
        [0, 5, 15, 35, 75, 155, 315].into_iter().for_each(|ms| assert!(!lock.attempt("ann", ms)));
        // Another node grants the lock.
        lock.queue.on_read(Some(KeySize::ABSENT), at(taken_ms), at(taken_ms));
        lock.queue.on_grant(0, Some(KeySize::STRING), at(taken_ms));
        lock.release(600);
        assert_eq!([lock.attempt("bob", 625), lock.attempt("ann", 635)], [!is_kept, is_kept]);
    }
}

#[test]
fn a_retry_that_a_release_has_caused_shows_no_rhythm() {
    let mut lock = Lock::new(WaitStyle::Timer);
    lock.poll(&[("ann", 0, 1), ("bob", 0, 1)], 2);
    lock.release(300);
    assert_eq!([lock.attempt("ann", 301), lock.attempt("bob", 302)], [true, false]);
    lock.release(600);
    assert!(lock.attempt("cat", 601));
}

#[test]
fn only_an_earlier_poller_of_a_peer_is_waited_for_and_never_the_client_itself() {
    for (name, arrival_ms, is_granted) in [("ann", 10, false), ("ann", 30, true), ("bob", 10, true)] {
        let mut lock = Lock::new(WaitStyle::Timer);
        lock.poll(&[("bob", 20, 100)], 400);
        let due = Due::Sleeping { latest_at: at(490), overdue_at: at(590) };
        let id = ContenderId::new(name.as_bytes(), None);
        let head = AwaitedPoller { id, arrival_us: arrival_ms * 1000, arrived_at: at(arrival_ms), due };
        lock.queue.set_peer_head("peer", Some(head), 100_000, at(390));
        lock.release(400);
        assert_eq!(lock.attempt("bob", 420), is_granted, "{name} at {arrival_ms}");
    }
}

#[test]
fn the_time_that_another_node_may_have_kept_the_lock_is_charged_too() {
    let mut lock = Lock::new(WaitStyle::Timer);
    lock.poll(&[("ann", 0, 900), ("bob", 800, 900)], 1801);
    lock.release(1810);
    lock.queue.on_grant(hash_token(b"ann"), None, at(2590));
    lock.is_held = true;
    assert!(!lock.attempt("bob", 2591));
    lock.release(2600);
    assert!(lock.attempt("cat", 2601));
}

#[test]
fn a_semaphore_is_kept_while_it_is_smaller_than_when_it_refused_the_same_script() {
    let mut lock = Lock::new(WaitStyle::Timer);
    lock.poll(&[("ann", 0, 100)], 400);
    let size = |members| KeySize { members, is_collection: true };
    let newcomer = |script| Contender {
        id: ContenderId { script, ..ContenderId::default() },
        first_attempt: None,
        has_retried: false,
    };
    lock.queue.on_upstream_refusal(7, size(2), at(300), at(300));
    assert!(!lock.queue.is_free());
    lock.queue.on_read(Some(size(1)), at(350), at(350));
    assert!(lock.queue.is_free() && matches!(lock.queue.turn(&newcomer(7), at(360)), Turn::Behind { .. }));
    assert_eq!(lock.queue.turn(&newcomer(8), at(360)), Turn::Unknown);
}

#[test]
fn pollers_that_are_gone_are_forgotten_and_then_the_queue() {
    let mut lock = Lock::new(WaitStyle::Timer);
    lock.poll(&[("timed", 0, 100), ("unknown", 150, 100)], 300);
    assert!(lock.queue.expire(at(2000)));
    assert_eq!(lock.queue.listed().map(|poller| poller.token.to_vec()).collect::<Vec<_>>(), [b"unknown"]);
    assert!(!lock.queue.expire(at(61_000)) && lock.queue.size_bytes() == 0);
}

#[test]
fn a_poller_that_no_longer_retries_is_not_listed_unless_it_may_be_asleep() {
    use lockgate_node::sessions::SessionState::{Blocked, Closed, Open};
    for (style, session, expected) in [
        (WaitStyle::Timer, Closed, [1, 0, 0]),
        (WaitStyle::Timer, Open, [1, 1, 0]),
        (WaitStyle::Timer, Blocked, [1, 1, 1]),
        (WaitStyle::Unordered, Closed, [1, 0, 0]),
        (WaitStyle::Unordered, Open, [1, 1, 1]),
    ] {
        let mut lock = Lock::new(style);
        lock.poll(&[("ann", 0, 100)], 150);
        let listed = [1000, 3000, 6000].map(|ms| {
            lock.queue.mark_silent(at(ms), |_| session);
            lock.queue.listed().count()
        });
        assert_eq!(listed, expected, "{style:?}, {session:?}");
        assert!(!lock.attempt("ann", 6100) && lock.queue.listed().count() == 1);
    }
}

#[test]
fn a_lock_is_reserved_only_for_a_poller_whose_sleep_the_budget_pays() {
    for (sleep_ms, reserved_ms) in [(100, Some(200)), (1500, None)] {
        let mut lock = Lock::new(WaitStyle::Timer);
        lock.poll(&[("ann", 0, sleep_ms)], 5000);
        assert_eq!(lock.queue.reservation_ms(hash_token(b"ann")), reserved_ms, "{sleep_ms}");
    }
}

#[test]
fn a_reported_refusal_shows_that_a_hold_goes_on_but_not_that_a_free_lock_is_held() {
    let mut lock = Lock::new(WaitStyle::Timer);
    lock.poll(&[("ann", 0, 100)], 400);
    lock.queue.on_reported_refusal(at(700));
    assert_eq!(lock.queue.budget.hold_us(), 700_000);
    lock.release(800);
    lock.queue.on_reported_refusal(at(801));
    assert!(lock.queue.is_free());
}

#[test]
fn a_queue_stays_while_its_lock_is_contended_or_a_peer_has_a_poller() {
    let mut lock = Lock::new(WaitStyle::Timer);
    assert!(lock.queue.expire(at(IDLE_MS - 1)));
    let due = Due::Sleeping { latest_at: at(4000), overdue_at: at(5000) };
    let head = AwaitedPoller { id: ContenderId::new(b"ann", None), arrival_us: 0, arrived_at: at(0), due };
    lock.queue.set_peer_head("peer", Some(head), 0, at(IDLE_MS));
    assert!(lock.queue.expire(at(IDLE_MS + PEER_SILENCE_MS - 1)));
    assert!(!lock.queue.expire(at(IDLE_MS + PEER_SILENCE_MS)));
}

#[test]
fn a_read_of_the_value_saves_further_reads_for_a_while() {
    let mut lock = Lock::new(WaitStyle::Timer);
    assert!(!lock.queue.is_group_known(at(0)));
    lock.queue.on_value_read(true, at(0));
    assert_eq!(
        [GROUP_READ_VALID_MS - 1, GROUP_READ_VALID_MS].map(|ms| lock.queue.is_group_known(at(ms))),
        [true, false]
    );
}

#[test]
fn a_poller_keeps_its_turn_between_the_end_of_its_delay_and_the_news_of_its_refusal() {
    for is_local in [true, false] {
        let mut lock = Lock::new(WaitStyle::Timer);
        let id = ContenderId::new(b"ann", None);
        if is_local {
            lock.poll(&[("ann", 0, 100)], 400);
            assert!(lock.queue.begin_delay(id.token_hash, at(500)));
        } else {
            let head = AwaitedPoller { id, arrival_us: 0, arrived_at: at(0), due: Due::Delayed { until: at(500) } };
            lock.queue.set_peer_head("peer", Some(head), 100_000, at(400));
        }
        lock.release(501);
        assert_eq!(lock.first_try_that_succeeds(502), 500 + turn::DELAY_END_WAIT_MS, "local: {is_local}");
    }
}

#[test]
fn an_absent_key_explains_a_refusal_only_if_it_may_just_have_been_released() {
    let mut lock = Lock::new(WaitStyle::Timer);
    let explains = |lock: &mut Lock, ms| lock.queue.on_upstream_refusal(7, KeySize::ABSENT, at(ms), at(ms + 2));
    assert!(!explains(&mut lock, 100), "it was never seen held");
    lock.queue.on_grant(0, None, at(150));
    assert!(explains(&mut lock, 200), "the read is the first news of the release");
    assert!(!explains(&mut lock, 300), "it has been free since");
    lock.queue.on_grant(0, Some(KeySize::STRING), at(350));
    lock.release(401);
    assert!(explains(&mut lock, 400), "the news of the release comes before the reply");
}
