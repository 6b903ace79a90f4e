use super::*;
use crate::domain::MonotonicTime;

fn at(ms: u64) -> MonotonicTime {
    MonotonicTime(ms * 1000)
}

fn attempt(ms: u64) -> FirstAttempt {
    FirstAttempt { arrival_us: ms * 1000, at: at(ms), reply: None, key_size: 0 }
}

/// Pollers whose first attempts were a millisecond apart. Each has retried once, 100 ms later, and has slept since then.
fn sleepers(tokens: &[&str]) -> PollerQueue<()> {
    let mut queue = PollerQueue::default();
    for (ms, token) in tokens.iter().enumerate().rev() {
        queue.insert(token.as_bytes().into(), attempt(ms as u64), at(ms as u64), ());
        queue.begin_hold(token.as_bytes(), (), 0, at(100)).unwrap();
        queue.end_hold(token.as_bytes(), HoldEnd::Refused, at(100));
    }
    queue
}

fn hold(queue: &mut PollerQueue<()>, token: &str, ms: u64) -> MonotonicTime {
    queue.begin_hold(token.as_bytes(), (), 250, at(ms)).unwrap().1
}

fn read(queue: &mut PollerQueue<()>, size: u32, ms: u64) {
    queue.on_size_read(size, at(ms), at(ms));
}

#[test]
fn pollers_go_in_the_order_of_their_first_attempts() {
    let mut queue = sleepers(&["a", "b", "c"]);
    hold(&mut queue, "c", 200);
    hold(&mut queue, "b", 201);
    read(&mut queue, 0, 202);
    assert_eq!([b"b", b"c"].map(|token| queue.turn(token, at(202))), [Turn::BehindSleepers, Turn::BehindHeld]);
    assert!(!queue.is_about_to_be_taken(at(202)));
    hold(&mut queue, "a", 203);
    assert!(queue.turn(b"a", at(203)) == Turn::First && queue.is_about_to_be_taken(at(203)));
    assert_eq!(queue.begin_hold(b"a", (), 250, at(204)), None);
    queue.end_hold(b"a", HoldEnd::Granted, at(204));
    assert!(queue.turn(b"b", at(204)) == Turn::First && !queue.is_free());
}

#[test]
fn a_sleeper_is_skipped_only_while_the_lock_is_free_and_keeps_its_position() {
    let mut queue = sleepers(&["a", "b"]);
    hold(&mut queue, "b", 200);
    assert_eq!(queue.turn(b"b", at(5000)), Turn::BehindSleepers);
    read(&mut queue, 0, 5000);
    assert_eq!([5099, 5100].map(|ms| queue.turn(b"b", at(ms))), [Turn::BehindSleepers, Turn::First]);
    assert_eq!(queue.listed().count(), 1);
    hold(&mut queue, "a", 5101);
    assert_eq!(queue.turn(b"b", at(5101)), Turn::BehindHeld);
}

#[test]
fn a_sleeper_that_a_message_wakes_is_waited_for_only_briefly_and_stays_listed() {
    let mut queue = sleepers(&["a", "b"]);
    queue.mark_woken_by_message();
    hold(&mut queue, "b", 110);
    read(&mut queue, 0, 110);
    assert_eq!([209, 210].map(|ms| queue.turn(b"b", at(ms))), [Turn::BehindSleepers, Turn::First]);
    (0..2).for_each(|_| queue.count_timed_retry(b"b"));
    queue.end_hold(b"b", HoldEnd::Refused, at(210));
    queue.expire(at(30_000));
    assert_eq!(queue.listed().count(), 1);
}

#[test]
fn all_sleepers_together_delay_a_free_lock_by_at_most_a_second() {
    let mut queue = sleepers(&["a", "b", "c"]);
    for token in ["a", "b"] {
        hold(&mut queue, token, 5000);
        queue.end_hold(token.as_bytes(), HoldEnd::Refused, at(5000));
    }
    queue.set_peer_head("peer", Some(HeadPoller { arrival_us: 0, is_held: false, due_at: at(9000) }));
    hold(&mut queue, "c", 5000);
    [5000, 5500].into_iter().for_each(|ms| read(&mut queue, 0, ms));
    assert_eq!([5999, 6000].map(|ms| queue.turn(b"c", at(ms))), [Turn::BehindSleepers, Turn::First]);
}

#[test]
fn only_an_earlier_poller_of_a_peer_is_waited_for() {
    for (arrival_us, turn) in [(500, Turn::BehindSleepers), (1500, Turn::First)] {
        let mut queue = sleepers(&["a", "b"]);
        queue.end_hold(b"a", HoldEnd::NotAPoller, at(100));
        queue.set_peer_head("peer", Some(HeadPoller { arrival_us, is_held: true, due_at: at(400) }));
        hold(&mut queue, "b", 200);
        assert_eq!(queue.turn(b"b", at(200)), turn);
        queue.set_peer_head("peer", None);
        assert_eq!(queue.turn(b"b", at(200)), Turn::First);
    }
}

#[test]
fn a_poller_that_sleeps_in_a_blocking_command_is_listed_but_not_waited_for() {
    let mut queue = sleepers(&["a", "b"]);
    queue.set_sleeps_until_signal(b"a", true);
    hold(&mut queue, "b", 200);
    assert_eq!((queue.turn(b"b", at(200)), queue.listed().count()), (Turn::First, 2));
    hold(&mut queue, "a", 201);
    assert_eq!(queue.turn(b"b", at(201)), Turn::BehindHeld);
}

#[test]
fn a_poller_that_a_free_lock_refuses_delays_nobody() {
    let mut queue = sleepers(&["a", "b"]);
    hold(&mut queue, "a", 200);
    queue.end_hold(b"a", HoldEnd::RefusedWhileFree, at(200));
    hold(&mut queue, "b", 201);
    assert_eq!(queue.turn(b"b", at(201)), Turn::First);
}

fn script(turn: Turn) -> ScriptHold {
    ScriptHold { turn, is_over: false, may_repeat_refusal: false, is_collection: true, deadline: at(450) }
}

#[test]
fn a_semaphore_has_room_until_it_refuses_and_once_it_is_smaller_again() {
    let mut queue = sleepers(&["a"]);
    read(&mut queue, 3, 200);
    assert_eq!(queue.script_step(script(Turn::First), at(200)), ScriptStep::Run);
    queue.on_refusal(3, at(201));
    read(&mut queue, 2, 200);
    assert_eq!(queue.script_step(script(Turn::First), at(201)), ScriptStep::Wait, "that read was overtaken");
    read(&mut queue, 2, 202);
    assert_eq!(queue.script_step(script(Turn::First), at(202)), ScriptStep::Run);
}

#[test]
fn a_script_behind_others_gets_its_earlier_refusal_or_runs_while_the_lock_is_held() {
    let (mut queue, behind) = (sleepers(&["a", "b"]), script(Turn::BehindSleepers));
    let refused_before = ScriptHold { may_repeat_refusal: true, ..behind };
    read(&mut queue, 1, 200);
    assert_eq!([200, 400].map(|ms| queue.script_step(behind, at(ms))), [ScriptStep::Wait, ScriptStep::Run]);
    assert_eq!(queue.script_step(refused_before, at(400)), ScriptStep::Wait);
    read(&mut queue, 0, 410);
    assert_eq!(queue.script_step(behind, at(410)), ScriptStep::Wait);
    let at_end = [refused_before, behind].map(|hold| queue.script_step(ScriptHold { is_over: true, ..hold }, at(450)));
    assert_eq!(at_end, [ScriptStep::Refuse, ScriptStep::Run]);
}

#[test]
fn only_a_refusal_that_says_nothing_else_is_repeated() {
    for reply in ["$-1\r\n", "_\r\n", ":0\r\n", "#f\r\n"] {
        assert_eq!(RefusalReply::new(reply.as_bytes()).unwrap().as_bytes(), reply.as_bytes());
    }
    for reply in [":29\r\n", "*1\r\n:0\r\n", ""] {
        assert_eq!(RefusalReply::new(reply.as_bytes()), None);
    }
}

#[test]
fn a_script_behind_others_does_not_run_right_after_a_grant() {
    let (mut queue, behind) = (sleepers(&["a", "b"]), script(Turn::BehindHeld));
    queue.on_grant(at(380));
    assert_eq!([429, 430].map(|ms| queue.script_step(behind, at(ms))), [ScriptStep::Wait, ScriptStep::Run]);
}

#[test]
fn a_hold_ends_early_so_that_the_poller_is_back_for_the_expected_release() {
    let mut queue = sleepers(&["a"]);
    queue.on_grant(at(0));
    queue.on_grant(at(500));
    for (ms, until_ms) in [(550, 800), (700, 870), (970, 1220)] {
        queue.end_hold(b"a", HoldEnd::Refused, at(ms - 100));
        assert_eq!(hold(&mut queue, "a", ms), at(until_ms));
    }
}

#[test]
fn pollers_that_are_gone_are_unlisted_and_then_forgotten() {
    let mut queue = sleepers(&["timed", "woken"]);
    (0..2).for_each(|_| queue.count_timed_retry(b"timed"));
    queue.expire(at(2000));
    assert_eq!(queue.listed().map(|poller| poller.token.to_vec()).collect::<Vec<_>>(), [b"woken"]);
    queue.expire(at(61_000));
    assert!(queue.is_empty() && queue.size_bytes() == 0);
}

#[test]
fn a_hold_uses_at_most_three_percent_of_the_lease() {
    assert_eq!([None, Some(60_000), Some(1000), Some(10)].map(|lease| hold_limit_ms(250, lease)), [248, 248, 28, 0]);
}

#[test]
fn refusals_expire_and_stay_within_their_memory() {
    let mut refusals = RecentRefusals::new(10_000);
    refusals.insert(1, attempt(10));
    refusals.insert(2, attempt(10));
    assert_eq!([refusals.take(1, at(4000)), refusals.take(1, at(4000))], [Some(attempt(10)), None]);
    assert_eq!(refusals.take(2, at(6000)), None);
    let forgotten: usize = (0..1000).map(|hash| refusals.insert(hash, attempt(20))).sum();
    assert!(forgotten > 500 && refusals.size_bytes() <= 10_000 && refusals.contains(999));
}

#[test]
fn a_script_is_sampled_ever_more_rarely_until_it_detects_a_lock() {
    let mut catalog = ScriptCatalog::new(1 << 20);
    let samples = |catalog: &mut ScriptCatalog, is_undetected, calls| {
        (0..calls).filter(|_| catalog.classify(1, is_undetected, || Some([1; 20])).unwrap().is_sampled).count()
    };
    assert_eq!(samples(&mut catalog, true, 32), 32);
    samples(&mut catalog, true, 50_000);
    assert!((90..110).contains(&samples(&mut catalog, true, 100_000)));
    assert_eq!(samples(&mut catalog, false, 32), 32);
    catalog.resample(1);
    assert_eq!(samples(&mut catalog, true, 32), 32);
}

#[test]
fn the_role_of_a_script_only_rises_and_applies_to_both_of_its_names() {
    let (mut catalog, shape) =
        (ScriptCatalog::new(1 << 20), LockScriptShape { token_arg: 1, lease: LeaseArg::Millis(0) });
    catalog.classify(1, true, || Some([1; 20]));
    let roles = [ScriptRole::Adds, ScriptRole::Lock, ScriptRole::Lock, ScriptRole::Excludes];
    assert_eq!(roles.map(|role| catalog.learn([1; 20], role, shape)), [true, true, false, false]);
    for name in [1, 2] {
        assert_eq!(catalog.classify(name, true, || Some([1; 20])).unwrap().role, Some((ScriptRole::Lock, shape)));
    }
}

#[test]
fn a_full_catalog_keeps_its_lock_scripts() {
    let (mut catalog, shape) = (ScriptCatalog::new(10_000), LockScriptShape { token_arg: 0, lease: LeaseArg::None });
    catalog.learn([0; 20], ScriptRole::Lock, shape);
    let known =
        (1..200u8).filter(|name| catalog.classify((*name).into(), true, || Some([*name; 20])).is_some()).count();
    assert!(known < 100 && catalog.size_bytes() <= 10_000);
    assert_eq!(catalog.classify(0, true, || Some([0; 20])).unwrap().role, Some((ScriptRole::Lock, shape)));
    catalog.make_room();
    assert!(catalog.classify(199, true, || Some([199; 20])).is_some());
}

#[test]
fn the_lease_is_the_argument_that_matches_the_expiry() {
    let numbers = [(0, 5), (1, 30_000), (2, 1_798_000_000_000)];
    let infer = |left_ms| LeaseArg::infer(&numbers, left_ms);
    assert_eq!(
        [Some(29_999), Some(4999), Some(700), None].map(infer),
        [LeaseArg::Millis(1), LeaseArg::Seconds(0), LeaseArg::Fixed(700), LeaseArg::None]
    );
    assert_eq!(LeaseArg::Seconds(0).lease_ms(|_| Some(b"7")), Some(7000));
    assert_eq!(LeaseArg::Millis(0).lease_ms(|_| Some(b"soon")), Some(0));
}

#[test]
fn a_library_is_recognized_by_the_content_of_its_key() {
    const HOLDER: &str = "6f1c2d9e-3b4a-4c5d-8e6f-0a1b2c3d4e5f:17";
    let profile = |kind, members: &[&str], left_ms| {
        let (size, members) = (members.len() as u32, members.iter().map(|member| member.as_bytes().to_vec()).collect());
        LibraryProfile::of_key(&KeyProbe { kind, size, left_ms, members, ..KeyProbe::default() })
    };
    assert_eq!(profile(KeyKind::Hash, &[HOLDER], Some(1)), Some(LibraryProfile::Redisson));
    assert_eq!(profile(KeyKind::Hash, &["mode", HOLDER], Some(1)), Some(LibraryProfile::RedissonReadWrite));
    assert_eq!(profile(KeyKind::SortedSet, &["token", "__write__"], Some(1)), Some(LibraryProfile::Symfony));
    for (kind, members) in
        [(KeyKind::Hash, &["mode"][..]), (KeyKind::Hash, &["name", HOLDER]), (KeyKind::SortedSet, &[HOLDER])]
    {
        assert_eq!(profile(kind, members, Some(1)), None, "{members:?}");
    }
    assert_eq!(profile(KeyKind::Hash, &[HOLDER], None), None);
    assert_eq!(LibraryProfile::Redisson.wake_message(b"a").unwrap().0, b"redisson_lock__channel:{a}");
}
