use lockgate_core::domain::{MonotonicTime, Resp};
use lockgate_core::fair::*;

use super::*;

fn at(ms: u64) -> MonotonicTime {
    MonotonicTime(ms * 1000)
}

fn attempt(ms: u64) -> FirstAttempt {
    FirstAttempt { arrival_us: ms * 1000, at: at(ms), reply: None }
}

#[test]
fn a_refusal_is_repeated_in_the_protocol_of_its_client_unless_it_may_say_more() {
    let repeat = |reply: &str, resp| RefusalReply::parse(reply.as_bytes()).map(|reply| reply.encode(resp, 700));
    for (reply, resp, repeated) in [
        ("_\r\n", Resp::V2, "$-1\r\n"),
        ("$-1\r\n", Resp::V3, "_\r\n"),
        (":0\r\n", Resp::V3, ":0\r\n"),
        (":29999\r\n", Resp::V2, ":700\r\n"),
        ("*2\r\n:29999\r\n:-1\r\n", Resp::V2, "*2\r\n:700\r\n:-1\r\n"),
    ] {
        assert_eq!(repeat(reply, resp), Some(repeated.into()), "{reply}");
    }
    for reply in ["", "$6\r\nholder\r\n", "*2\r\n:1\r\n:2\r\n", "#f\r\n"] {
        assert_eq!(repeat(reply, Resp::V3), None, "{reply}");
    }
}

#[test]
fn the_channels_of_a_library_follow_from_its_token_and_key() {
    const UUID: &str = "6f1c2d9e-3b4a-4c5d-8e6f-0a1b2c3d4e5f";
    let channels = |token: &str, key: &str| -> Vec<String> {
        let library = wake_channel::MessageLibrary::of_token(token.as_bytes());
        let channels = library.into_iter().flat_map(|library| library.channels(key.as_bytes()));
        channels.map(|channel| String::from_utf8(channel.name).unwrap()).collect()
    };
    assert_eq!(channels(&format!("{UUID}:17"), "a"), ["redisson_lock__channel:{a}", "redisson_rwlock:{a}"]);
    assert_eq!(channels(&format!("{UUID}:17:write"), "{a}b")[1], "redisson_rwlock:{a}b");
    assert_eq!(channels(UUID, "app:locks:a"), ["app-channel:app:locks:a", "app:locks-channel:app:locks:a"]);
    assert!(channels("0123456789abcdef", "app:a").is_empty());
}

#[test]
fn a_delay_uses_at_most_three_percent_of_the_lease() {
    assert_eq!([None, Some(60_000), Some(1000), Some(10)].map(|lease| delay_limit_ms(250, lease)), [248, 248, 28, 0]);
}

#[test]
fn refusals_expire_and_stay_within_their_memory() {
    let mut refusals = RecentRefusals::new(10_000);
    refusals.insert(1, attempt(10));
    refusals.insert(2, attempt(10));
    assert_eq!([refusals.get(1, || at(4000)), refusals.get(2, || at(6000))], [Some(attempt(10)), None]);
    refusals.remove(1);
    assert_eq!(refusals.get(1, || at(4000)), None);
    let forgotten: usize = (0..1000).map(|hash| refusals.insert(hash, attempt(20))).sum();
    assert!(forgotten > 500 && refusals.size_bytes() <= 10_000 && refusals.get(999, || at(20)).is_some());
}

fn is_sampled(catalog: &mut ScriptCatalog, family: Option<u64>, at_ms: u64) -> bool {
    catalog.classify(1, family, || at(at_ms), || Some([1; 20])).unwrap().is_sampled
}

#[test]
fn a_busy_script_is_sampled_in_a_new_family_but_not_in_ever_new_ones() {
    let mut catalog = ScriptCatalog::new(1 << 20);
    (0..20_000).for_each(|_| _ = is_sampled(&mut catalog, Some(7 << 32), 0));
    assert!(is_sampled(&mut catalog, Some(8 << 32), 0));
    let in_ten_seconds = (0..10_000).filter(|ms| is_sampled(&mut catalog, Some((ms + 9) << 32), *ms)).count();
    assert!((100..160).contains(&in_ten_seconds), "{in_ten_seconds}");
    assert!(is_sampled(&mut catalog, Some(1 << 60), 10_100));
}

#[test]
fn a_script_is_sampled_ever_more_rarely_until_it_detects_a_lock() {
    let mut catalog = ScriptCatalog::new(1 << 20);
    let samples = |catalog: &mut ScriptCatalog, is_undetected: bool, calls| {
        (0..calls).filter(|_| is_sampled(catalog, is_undetected.then_some(7), 0)).count()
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
    let mut catalog = ScriptCatalog::new(1 << 20);
    let shape = LockScriptShape { token_arg: 1, lease: LeaseArg::Millis(0) };
    catalog.classify(1, Some(7), || at(0), || Some([1; 20]));
    let roles = [ScriptRole::Adds, ScriptRole::Lock, ScriptRole::Lock, ScriptRole::Excludes];
    assert_eq!(roles.map(|role| catalog.learn([1; 20], role, shape)), [true, true, false, false]);
    for name in [1, 2] {
        assert_eq!(
            catalog.classify(name, Some(7), || at(0), || Some([1; 20])).unwrap().role,
            Some((ScriptRole::Lock, shape))
        );
    }
}

#[test]
fn a_full_catalog_keeps_its_lock_scripts() {
    let mut catalog = ScriptCatalog::new(10_000);
    let shape = LockScriptShape { token_arg: 0, lease: LeaseArg::None };
    catalog.learn([0; 20], ScriptRole::Lock, shape);
    let known = (1..200u8)
        .filter(|name| catalog.classify((*name).into(), Some(7), || at(0), || Some([*name; 20])).is_some())
        .count();
    assert!(known < 100 && catalog.size_bytes() <= 10_000);
    assert_eq!(catalog.classify(0, Some(7), || at(0), || Some([0; 20])).unwrap().role, Some((ScriptRole::Lock, shape)));
    catalog.make_room();
    assert!(catalog.classify(199, Some(7), || at(0), || Some([199; 20])).is_some());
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
        let size = members.len() as u32;
        let members = members.iter().map(|member| member.as_bytes().to_vec()).collect();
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
}
