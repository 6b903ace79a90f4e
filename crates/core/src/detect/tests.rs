use super::*;
use crate::domain::{LockKey, MonotonicTime};
use crate::fair::{KeyKind, KeyProbe};
use crate::hash::{stable_hash, stable_key_hash};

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
    assert_eq!(verdicts(KeyScope::Detected), [true, true, false, false]);
    assert_eq!(verdicts(KeyScope::DeclaredFair), [true; 4]);
}

#[test]
fn content_alone_makes_no_string_a_lock() {
    use KeyScope::*;
    let verdicts = |has_known_holder| {
        [Unmatched, Undetected, Detected, DeclaredFair, Declared]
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
    candidates.expire(at(100_000));
    assert_eq!(candidates.size_bytes(), 0);
}

#[test]
fn a_waiter_keeps_the_time_of_its_first_attempt_while_it_retries() {
    let mut candidates = Candidates::new(20_000);
    for (token, ms) in [("holder", 0), ("waiter", 10), ("gone", 20), ("waiter", 4000), ("waiter", 8000), ("gone", 8000)]
    {
        record(&mut candidates, "order:1", token.as_bytes(), ms);
    }
    record(&mut candidates, "session:1", TOKEN, 0);
    let [order] = &candidates.extract_family(family("order:2"), |_| true)[..] else { panic!() };
    let attempts: Vec<_> = order.attempts.iter().map(|attempt| (attempt.first_at, attempt.has_retried())).collect();
    assert_eq!(attempts, [(at(0), false), (at(10), true), (at(8000), false)]);
    assert!(candidates.extract_family(family("order:2"), |_| true).is_empty());
}

fn stored(glob: &str, used_at_s: u64) -> StoredFamily {
    StoredFamily { db: 0, glob: glob.into(), used_at_s }
}

#[test]
fn families_are_merged_with_the_stored_ones_and_forgotten_when_unused() {
    let mut families = Families::new(10_000);
    assert!(families.insert(stored("own:*", 100), false) && !families.insert(stored("own:*", 100), false));
    assert_eq!(families.merge(vec![stored("other:*", 100)], 200), [family("other:1")]);
    assert_eq!(families.take_changes(), FamilyChanges { written: vec![stored("own:*", 100)], deleted: vec![] });
    assert_eq!(families.take_changes(), FamilyChanges::default());
    assert!(families.mark_used(family("own:1")));
    families.merge(vec![stored("own:*", 100), stored("other:*", 100)], 31 * DAY_S);
    let changes = FamilyChanges { written: vec![stored("own:*", 31 * DAY_S)], deleted: vec![stored("other:*", 100)] };
    assert_eq!(families.take_changes(), changes);
}

#[test]
fn a_family_in_use_survives_a_flood_of_others() {
    let mut families = Families::new(2000);
    families.insert(stored("order:*", 0), false);
    families.mark_used(family("order:1"));
    for id in 1..500 {
        families.insert(stored(&format!("name{id}"), id), false);
        assert!(families.size_bytes() <= 2000);
    }
    assert!(families.contains(family("order:1")) && families.evicted_count() > 400);
}
