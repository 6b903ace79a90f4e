use lockgate_core::detect::*;
use lockgate_core::domain::{LockKey, MonotonicTime};
use lockgate_core::fair::{KeyKind, KeyProbe};
use lockgate_core::hash::{stable_hash, stable_key_hash};

use super::*;

const TOKEN: &[u8] = b"a token that looks unique";
const DAY_S: u64 = 86_400;

fn at(ms: u64) -> MonotonicTime {
    MonotonicTime(ms * 1000)
}

fn family(name: &str) -> Family {
    Family::of_key(0, name.as_bytes()).unwrap()
}

#[test]
fn keys_that_differ_only_in_their_ids_are_one_family() {
    for (name, glob) in [
        ("order:17", "order:*"),
        ("order:9f3a", "order:*"),
        ("order:deadbeef", "order:*"),
        ("order:6f1c2d9e-beef-4c5d-8e6f-0a1b2c3d4e5f", "order:*"),
        ("order:01ARZ3NDEKTSV4RRFFQ69G5FAV", "order:*"),
        ("order:2026-12-29", "order:*"),
        ("order:17:cart", "order:*:cart"),
        ("job17", "job*"),
        ("oauth2state:17", "oauth*state:*"),
        ("reconciliation17", "reconciliation*"),
        (":1:nightly", ":*:nightly"),
        ("{user:5}:a*[b]", r"{user:*}:a\*\[b\]"),
        ("bücher:5", "bücher:*"),
        ("", ""),
    ] {
        assert_eq!(String::from_utf8(to_family_glob(name.as_bytes())).unwrap(), glob);
    }
    assert_ne!(Family::of_key(1, b"order:17"), Some(family("order:17")));
    assert_eq!(Family::of_key(0, &[b'k'; 513]), None);
}

#[test]
fn only_a_token_with_an_expiry_takes_a_detected_lock() {
    let attempts = [(TOKEN, true, false), (TOKEN, true, true), (TOKEN, false, false), (&b"1"[..], true, false)];
    let verdicts =
        |scope: KeyScope| attempts.map(|(value, expires, is_known)| scope.is_lock_attempt(value, expires, is_known));
    assert_eq!(verdicts(KeyScope::Unmatched), [false; 4]);
    assert_eq!(verdicts(KeyScope::Undetected), [false, true, false, false]);
    assert_eq!(verdicts(KeyScope::Detected(TokenForm::of(TOKEN))), [true, true, false, false]);
    assert_eq!(verdicts(KeyScope::Detected(TokenForm::of(b"0123456789abcdef"))), [false, true, false, false]);
    assert_eq!(verdicts(KeyScope::DeclaredFair), [true; 4]);
}

#[test]
fn content_alone_makes_no_string_a_lock() {
    use KeyScope::*;
    let verdicts = |has_known_holder| {
        [Unmatched, Undetected, Detected(TokenForm::UNKNOWN), DeclaredFair, Declared]
            .map(|scope| scope.is_lock(KeyContent::String { value: TOKEN, has_known_holder }))
    };
    assert_eq!(verdicts(false), [false, false, false, false, true]);
    assert_eq!(verdicts(true), [false, false, true, true, true]);
    let native = b"ann\x1f17\x1f2\x1f1700000000000\x1fhost:a:1z\x1f";
    assert!(Unmatched.is_lock(KeyContent::String { value: native, has_known_holder: false }));
}

#[test]
fn a_compare_and_set_is_neither_a_grant_nor_a_release() {
    let key = |kind, size, has_token: bool, left_ms| KeyProbe {
        kind,
        size,
        left_ms,
        stored_mask: has_token.into(),
        ..KeyProbe::default()
    };
    let string = |has_token, left_ms| key(KeyKind::String, 1, has_token, Some(left_ms));
    let set = |size, has_token| key(KeyKind::SortedSet, size, has_token, Some(500));
    for (before, after, evidence) in [
        (KeyProbe::default(), string(true, 500), Some(Evidence::Taken)),
        (string(true, 500), KeyProbe::default(), Some(Evidence::Released)),
        (string(true, 500), string(true, 900), Some(Evidence::Extended)),
        (string(true, 500), string(true, 500), None),
        (string(false, 500), string(true, 500), None),
        (string(true, 500), string(false, 500), None),
        (set(1, false), set(2, true), Some(Evidence::Taken)),
        (set(2, true), set(1, false), Some(Evidence::Released)),
        (set(2, false), set(2, false), Some(Evidence::Refused)),
        (set(1, false), key(KeyKind::SortedSet, 2, true, None), None),
    ] {
        assert_eq!(Evidence::of(&before, &after, 0), evidence, "{before:?} {after:?}");
    }
}

fn record(candidates: &mut Candidates<()>, name: &str, token: &[u8], ms: u64) -> usize {
    let attempt = Attempt {
        token: token.into(),
        client: (),
        script: None,
        first_at: at(ms),
        previous_at: at(ms),
        last_at: at(ms),
        retries: 0,
        checked_retries: 0,
        refusal: None,
        until: at(ms + 60_000),
    };
    candidates.record(stable_key_hash(0, name.as_bytes()), LockKey::new(0, name.as_bytes()), family(name), attempt)
}

#[test]
fn a_flood_of_data_stays_within_the_limit_and_does_not_displace_a_lock() {
    let mut candidates = Candidates::new(20_000);
    record(&mut candidates, "order:1", TOKEN, 0);
    let mut forgotten = 0;
    for id in 0..5000 {
        forgotten += record(&mut candidates, &format!("session:{id}"), TOKEN, id);
        assert!(candidates.size_bytes() <= 20_000);
    }
    assert!(forgotten > 4900);
    assert!(candidates.find(stable_key_hash(0, b"order:1"), stable_hash(&[TOKEN])).is_some());
    assert!(candidates.get(stable_key_hash(0, b"session:4999")).is_some());
    candidates.expire(at(1_000_000));
    assert_eq!(candidates.size_bytes(), 0);
}

#[test]
fn only_a_long_series_of_retries_with_an_id_is_checked_and_ever_more_rarely() {
    const ID: &[u8] = b"6a34cc5203ff11f29bf302fc00000001";
    let count_checks = |token: &[u8], calls: u64, interval_ms: u64| {
        let mut candidates = Candidates::new(20_000);
        let call = |number| {
            record(&mut candidates, "report", token, number * interval_ms);
            candidates.take_suspected_waiters().len()
        };
        (0..calls).map(call).sum::<usize>()
    };
    assert_eq!([21, 40, 41, 1000].map(|calls| count_checks(ID, calls, 100)), [1, 1, 2, 6]);
    assert_eq!(count_checks(ID, 1000, 1), 0, "a burst");
    assert_eq!(count_checks(ID, 1000, 6000), 0, "calls with pauses");
    assert_eq!(count_checks(br#"{"a cached": "document"}"#, 1000, 100), 0);
}

#[test]
fn a_waiter_keeps_the_time_of_its_first_attempt_while_it_retries() {
    let mut candidates = Candidates::new(20_000);
    for (token, ms) in [("holder", 0), ("waiter", 10), ("gone", 20), ("waiter", 4000), ("waiter", 8000), ("gone", 8000)]
    {
        record(&mut candidates, "order:1", token.as_bytes(), ms);
    }
    record(&mut candidates, "session:1", TOKEN, 0);
    let [order] = &candidates.extract_family(&stored("order:*", 0), |_| true)[..] else { panic!() };
    let attempts: Vec<_> = order.attempts.iter().map(|attempt| (attempt.first_at, attempt.has_retried())).collect();
    assert_eq!(attempts, [(at(0), false), (at(10), true), (at(8000), false)]);
    assert!(candidates.extract_family(&stored("order:*", 0), |_| true).is_empty());
}

fn key(name: &str) -> LockKey {
    LockKey::new(0, name.as_bytes())
}

fn stored(glob: &str, used_at_s: u64) -> StoredFamily {
    StoredFamily::parse(0, glob.as_bytes(), None, used_at_s)
}

#[test]
fn families_are_merged_with_the_stored_ones_and_forgotten_when_unused() {
    let mut families = Families::new(10_000);
    assert_eq!([(); 2].map(|()| families.insert(stored("own:*", 100), false).is_some()), [true, false]);
    assert_eq!(families.merge(vec![stored("other:*", 100)], 200), [stored("other:*", 100)]);
    assert_eq!(
        families.take_changes(),
        FamilyChanges { written: vec![stored("own:*", 100)], deleted: vec![], ..FamilyChanges::default() }
    );
    assert_eq!(families.take_changes(), FamilyChanges::default());
    assert!(families.mark_used(&key("own:1"), TOKEN));
    families.merge(vec![stored("own:*", 100), stored("other:*", 100)], 31 * DAY_S);
    let changes = FamilyChanges {
        written: vec![stored("own:*", 31 * DAY_S)],
        deleted: vec![stored("other:*", 100)],
        ..FamilyChanges::default()
    };
    assert_eq!(families.take_changes(), changes);
}

#[test]
fn a_family_in_use_survives_a_flood_of_others() {
    let mut families = Families::new(4000);
    families.detect(&key("order:1"), TOKEN, 0);
    for id in 1..5000 {
        let name = key(&random_text(id, LETTERS, 12));
        families.detect(&name, TOKEN, id);
        assert!(families.mark_used(&name, TOKEN) && families.size_bytes() <= 4000);
        assert!(id % 8 != 0 || families.mark_used(&key("order:2"), TOKEN));
    }
    assert!(families.evicted_count() > 4900);
}

const LETTERS: &str = "abcdefghijklmnopqrstuvwxyz";
const BASE62: &str = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789";

fn random_text(seed: u64, alphabet: &str, len: usize) -> String {
    let pick =
        |at: usize| (stable_hash(&[format!("{at} {seed} {len} text").as_bytes()]) >> 20) as usize % alphabet.len();
    (0..len).map(|at| char::from(alphabet.as_bytes()[pick(at)])).collect()
}

fn detected(names: &[&str]) -> Families {
    let mut families = Families::new(1 << 20);
    names.iter().for_each(|name| _ = families.detect(&key(name), TOKEN, 0));
    families
}

fn globs(families: &Families) -> Vec<String> {
    let mut globs: Vec<_> =
        families.iter().map(|family| String::from_utf8_lossy(&family.pattern.glob).into()).collect();
    globs.sort();
    globs
}

#[test]
fn after_ten_locks_a_new_one_of_their_kind_is_known_whatever_its_name() {
    let word = |seed, len| random_text(seed, LETTERS, len);
    let middles: [&dyn Fn(u64) -> String; 10] = [
        &|seed| word(seed, 6),
        &|seed| {
            format!("{}.{}@{}.{}", word(seed, 4), word(seed, 7), word(seed, 5), ["com", "org"][seed as usize / 10 % 2])
        },
        &|seed| format!("/{}/{}/{}.pdf", word(seed, 3), word(seed, 5), word(seed, 8)),
        &|seed| format!("{}:{}", word(seed, 5), word(seed, 6)),
        &|seed| random_text(seed, &format!("{BASE62}_-"), 21),
        &|seed| random_text(seed, &format!("{BASE62}+/"), 22) + "==",
        &|seed| random_text(seed, BASE62, 6),
        &|seed| random_text(seed, BASE62, 11),
        &|seed| random_text(seed, BASE62, 20),
        &|seed| random_text(seed, "0123456789abcdef", 12),
    ];
    for (prefix, suffix) in [("app:order:", ""), (":1:", ""), ("user:", ":sync"), ("job_", ".lock"), ("{", "}:mutex")] {
        for (kind, middle) in middles.iter().enumerate() {
            let mut missed = 0;
            for first in (0..20u64).map(|round| round * 1000) {
                let name = |seed: u64| format!("{prefix}{}{suffix}", middle(first + seed));
                let families =
                    detected(&(0..10).map(name).collect::<Vec<_>>().iter().map(String::as_str).collect::<Vec<_>>());
                missed += (10..110).filter(|seed| families.find(0, name(*seed).as_bytes()).is_none()).count();
            }
            assert!(missed <= 10, "{missed} of 2,000 of kind {kind}: {prefix}…{suffix}");
        }
    }
}

#[test]
fn a_wide_family_replaces_the_narrow_ones_and_leaves_out_other_names() {
    let mut families = detected(&["user:ann@a.com:sync", "user:bob@b.com:sync", "user:cat@c.com:sync", "order:17"]);
    let mut of_peer = Families::new(1 << 20);
    of_peer.merge(families.take_changes().written, 0);
    assert!(families.find(0, b"user:dan@d.com:sync").is_none());
    let (wide, is_new) = families.detect(&key("user:dan@d.com:sync"), TOKEN, 0).unwrap();
    assert!(is_new && families.take_changes().deleted.len() == 3);
    of_peer.insert(StoredFamily::parse(0, &wide.pattern.glob, Some(&wide.form_text()), 0), true);
    for families in [families, of_peer] {
        assert_eq!(globs(&families), ["order:*", "user:*:sync"]);
        assert_eq!(families.find(0, b"user:eve@e.org:sync"), Some(&wide));
        for name in
            ["user:eve@e.org", "user:eve@e.org:cart", "user:a:b:sync", "user::sync", "order:ann", "order:17:cart"]
        {
            assert_eq!(families.find(0, name.as_bytes()), None, "{name}");
        }
    }
}

#[test]
fn no_family_is_widened_to_all_names_or_across_kinds_of_tokens() {
    assert_eq!(
        globs(&detected(&["ann", "bob", "cat", "dan", "V1StGXR8Z5jdHi6BmyT"])),
        ["*", "ann", "bob", "cat", "dan"]
    );
    assert!(detected(&["V1StGXR8Z5jdHi6BmyT"]).find(0, b"session:17").is_none());
    let kinds: Vec<String> = ('a'..='t').map(|letter| format!("kind{letter}:17")).collect();
    assert_eq!(detected(&kinds.iter().map(String::as_str).collect::<Vec<_>>()).iter().len(), kinds.len());
    assert_eq!(detected(&["app:order:1", "app:cart:1", "app:user:1", "app:job:1", "app:mail:1"]).iter().len(), 5);
    let mut families = detected(&["job:ann", "job:bob", "job:cat"]);
    families.detect(&key("job:dan"), b"0123456789abcdef", 0);
    assert_eq!(families.iter().len(), 4);
}

#[test]
fn a_family_has_the_form_of_its_tokens() {
    let values: [[&str; 2]; 6] = [
        ["9f3a5c0e7b1d4e6f8a2b3c4d5e6f7a8b", "123456789012345678901234567890"],
        ["6f1c2d9e-beef-4c5d-8e6f-0a1b2c3d4e5f", "00000000-0000-4000-8000-000000000001"],
        ["q83vEjRWeJCrze8SNFZ4kA==", "V1StGXR8_Z5jdHi6B-myT"],
        ["6f1c2d9e-beef-4c5d-8e6f-0a1b2c3d4e5f:7", "6f1c2d9e-beef-4c5d-8e6f-0a1b2c3d4e5f:1207:write"],
        [r#"{"user":17,"role":"administrator"}"#, r#"{"user":1207,"role":"guest"}"#],
        [&"9f".repeat(32), &"3a".repeat(32)],
    ];
    for (kind, [first, _]) in values.iter().enumerate() {
        let form = TokenForm::of(first.as_bytes());
        let fitting: Vec<usize> = (0..values.len()).filter(|other| form.fits(values[*other][1].as_bytes())).collect();
        assert_eq!(fitting, [kind]);
    }
    let mut families = Families::new(10_000);
    let has_grown = [0, 0, 1, 0].map(|kind| families.detect(&key("order:1"), values[kind][0].as_bytes(), 0).unwrap().1);
    assert_eq!(has_grown, [true, false, true, false]);
    assert_eq!(
        [0, 1, 4].map(|kind| families.mark_used(&key("order:2"), values[kind][1].as_bytes())),
        [true, true, false]
    );
}

#[test]
fn a_prefix_gets_a_limited_number_of_wide_families() {
    let name = |index: u8| format!("job:V1StGXR8Z5jdHi6BmyT:{}", "x".repeat(index.into()));
    let mut families = Families::new(1 << 20);
    for index in 1..=32 {
        let (wide, _) = Families::new(1 << 20).detect(&key(&name(index)), TOKEN, 0).unwrap();
        assert!(wide.pattern.is_wide() && families.insert(wide, true).is_some());
    }
    let (family, _) = families.detect(&key(&name(33)), TOKEN, 0).unwrap();
    assert!(!family.pattern.is_wide() && families.find(0, name(33).as_bytes()).is_some());
}

#[test]
fn a_forgotten_family_comes_back_only_by_a_later_detection() {
    let family = stored("reset:*", 5);
    let mut told = Families::new(1 << 20);
    let mut absent = Families::new(1 << 20);
    for node in [&mut told, &mut absent] {
        node.merge(vec![family.clone()], 9);
    }
    assert_eq!(told.forget(stored("reset:*", 9)), Some(family.clone()));
    let FamilyChanges { deleted, written_tombstones, .. } = told.take_changes();
    assert_eq!(
        (&deleted, absent.merge_tombstones(written_tombstones.clone())),
        (&vec![family.clone()], deleted.clone())
    );
    assert_eq!(absent.merge(vec![family], 9), [], "an older node has stored it again");

    told.insert(stored("reset:*", 9), false);
    assert_eq!(told.merge_tombstones(written_tombstones.clone()), []);
    assert_eq!(absent.merge(told.take_changes().written, 9).len(), 1);
    absent.merge(Vec::new(), 31 * DAY_S);
    assert_eq!(absent.take_changes().deleted_tombstones, written_tombstones);
}

#[test]
fn an_attempt_is_kept_for_as_long_as_its_key_is_renewed() {
    let mut candidates = Candidates::new(1 << 20);
    let key = LockKey::new(0, b"leader:1");
    let attempt = Attempt {
        token: TOKEN.into(),
        client: (),
        script: None,
        first_at: at(0),
        previous_at: at(0),
        last_at: at(0),
        retries: 0,
        checked_retries: 0,
        until: at(10_000),
        refusal: None,
    };
    candidates.record(1, key, family("leader:1"), attempt);
    candidates.renew(1, || Some(at(30_000)));
    for (now_ms, is_kept) in [(119_000, true), (120_000, false)] {
        candidates.expire(at(now_ms));
        assert_eq!(candidates.get(1).is_some(), is_kept);
    }
}
