use lockgate_core::domain::LockKey;

use super::labels::without_names;
use super::pattern::{pattern_of, shape_of};
use super::*;

fn grant(families: &mut Families, name: &str) {
    let key = LockKey::new(0, name.as_bytes());
    families.of_key(&key, &|_| None).record_grant(&key);
}

fn grants_by_pattern(families: &Families) -> Vec<(String, u64)> {
    let families = merge_families(families.totals(0, &|_| None)).into_iter();
    families.map(|family| (String::from_utf8(family.pattern).unwrap(), family.counts.grants)).collect()
}

/// Letters that stand for `number`, as a user's name would.
fn word(number: u64) -> String {
    number.to_string().bytes().map(|digit| char::from(digit - b'0' + b'k')).collect()
}

#[test]
fn a_pattern_has_no_id_and_no_address_and_a_label_no_name() {
    for (name, pattern, label) in [
        ("orders:17", "orders:*", "orders:*"),
        ("job-17", "job-*", "job-*"),
        ("lock:orders:{17}", "lock:orders:{*}", "lock:orders:{*}"),
        ("account:7:lock", "account:*:lock", "account:*:lock"),
        ("user:ann@example.com:sync", "user:*:sync", "user:*:*"),
        ("mail/ann.b7@example.com", "mail/*", "mail/*"),
        ("ann@example.com", "*", "*"),
        ("@mutex:6f1c0d6e-1111-4222-8333-94f5d0a1b2c3", "@mutex:*", "*:*"),
        ("user:ann", "user:ann", "*:*"),
        ("user:ann:7", "user:ann:*", "*:*:*"),
        ("order:7:ann", "order:*:ann", "order:*:*"),
        ("ann:lock", "ann:lock", "*:lock"),
        ("ann.smith:7", "ann.smith:*", "*:*"),
        ("ann84", "ann*", "*"),
        ("deploy", "deploy", "*"),
        ("job:\"x\n:7", "job:\"x\n:*", "*:*:*"),
    ] {
        assert_eq!(pattern_of(name.as_bytes()), pattern.as_bytes(), "{name}");
        assert_eq!(without_names(pattern.as_bytes()), label, "{name}");
    }
}

#[test]
fn a_family_gets_its_label_from_a_rule_or_with_its_third_key_and_no_counter_decreases() {
    let mut families = Families::default();
    let mut totals = LabelTotals::default();
    let rule_of = |name: &[u8]| match name {
        b"deploy" => Some("deploy".into()),
        _ => name.starts_with(b"shop:cart:").then(|| "shop:cart:*".into()),
    };
    let mut labels_after = |names: &[&str]| {
        names.iter().for_each(|name| grant(&mut families, name));
        let labels = totals.update(families.take_samples(), rule_of).iter();
        labels.map(|(label, counts)| format!("{label}={}", counts.grants)).collect::<Vec<_>>().join(" ")
    };
    assert_eq!(labels_after(&["ann:1", "ann:1", "ann:1", "deploy", "job:1", "job:2"]), "*=6");
    assert_eq!(labels_after(&["job:3", "shop:cart:ann"]), "*=6 job:*=1 shop:cart:*=1");
}

#[test]
fn names_have_the_same_shape_only_if_they_have_the_same_pattern() {
    let names = [
        "job:1", "job:22", "job:9f3a", "job:face", "job:feed", "job1", "job22", "job", "jo1b", "job:1:", "job:x1",
        "job:",
    ];
    for (one, other) in names.iter().flat_map(|one| names.map(|other| (one.as_bytes(), other.as_bytes()))) {
        assert_eq!(shape_of(0, one) == shape_of(0, other), pattern_of(one) == pattern_of(other), "{one:?} {other:?}");
    }
}

#[test]
fn the_costliest_families_stay_apart_among_any_number_of_names() {
    let mut families = Families::default();
    let mut labels = LabelTotals::default();
    let mut grant_names = |families: &mut Families, prefix: &str| {
        (0..10_000).for_each(|number| grant(families, &format!("{prefix}{}", word(number))));
        labels.update(families.take_samples(), |_| None).values().map(|counts| counts.grants).sum::<u64>()
    };
    grant(&mut families, "orders:1");
    assert_eq!(grant_names(&mut families, "lock:"), 10_001);
    grant(&mut families, "lock:report:1");
    families.of_key(&LockKey::new(0, b"lock:report:1"), &|_| None).record_wait(900, true);
    assert_eq!(grant_names(&mut families, "lock:user:"), 20_002);
    let found = grants_by_pattern(&families);
    let grants_of = |pattern: &str| found.iter().find(|(found, _)| found == pattern).map(|(_, grants)| *grants);
    assert_eq!(["orders:*", "lock:report:*"].map(grants_of), [Some(1); 2]);
    assert!(grants_of("lock:*") > Some(19_400), "{found:?}");
    assert_eq!(grant_names(&mut families, ""), 30_002);
    let found = grants_by_pattern(&families);
    assert!(found.len() <= 512 && found.contains(&("lock:report:*".into(), 1)), "{found:?}");
    assert_eq!(found.iter().map(|(_, grants)| grants).sum::<u64>(), 30_002);
}

#[test]
fn a_wide_detected_family_joins_names_and_leaves_families_with_ids_apart() {
    let mut families = Families::default();
    let detected_glob = |_: &LockKey| Some(b"app:*".to_vec());
    ["app:ann", "app:bob", "app:mail:1", "app:sms:1"].iter().for_each(|name| grant(&mut families, name));
    let found = merge_families(families.totals(0, &detected_glob));
    assert_eq!(
        Vec::from_iter(found.iter().map(|family| &family.pattern[..])),
        [&b"app:*"[..], b"app:mail:*", b"app:sms:*"]
    );
}

#[test]
fn the_ten_busiest_of_a_million_keys_are_ranked_in_order() {
    let mut families = Families::default();
    for number in 0..1_000_000u64 {
        grant(&mut families, &format!("job:{}", number + 100));
        for rank in (1..=20).filter(|rank| number % (40 * rank) == *rank) {
            grant(&mut families, &format!("job:{rank}"));
        }
    }
    let [family] = &families.totals(0, &|_| None)[..] else { panic!("the names are of one family") };
    let hottest: Vec<_> = family.keys[..HOTTEST_MAX].iter().map(|(name, _)| String::from_utf8_lossy(name)).collect();
    assert_eq!(hottest, Vec::from_iter((1..=10).map(|rank| format!("job:{rank}"))));
}

#[test]
fn a_percentile_is_at_most_an_eighth_too_high_and_counts_missing_durations_as_zero() {
    for ms in [0, 1, 7, 15, 16, 17, 100, 999, 30_000, 7_200_000] {
        let mut durations = Durations::default();
        durations.record(ms);
        assert!((ms..=ms + ms / 8).contains(&durations.p99_ms(99)), "{ms}");
        assert_eq!(durations.p99_ms(100), 0);
    }
}

#[test]
fn durations_are_exchanged_in_eight_buckets_for_each_power_of_two() {
    assert_eq!(Durations::default().to_wire().count(), 0);
    for (ms, bucket) in [(0, 0), (15, 15), (16, 16), (17, 16), (18, 17), (32, 24), (1000, 63), (u64::MAX, 239)] {
        let mut durations = Durations::default();
        durations.record(ms);
        let sent: Vec<u64> = durations.to_wire().collect();
        assert_eq!(sent, [vec![0; bucket], vec![1]].concat(), "{ms}");
        let mut sum = Durations::default();
        sum.add(&Durations::from_wire(sent));
        assert_eq!(sum.p99_ms(0), durations.p99_ms(0), "{ms}");
    }
    assert_eq!(Durations::from_wire([u64::MAX; 1000]).to_wire().count(), 240);
}
