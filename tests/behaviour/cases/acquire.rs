//! Granting locks: who gets a lock, the stored value, leases and fences.

use lockgate_testkit::{Reply, eventually};

use crate::client::Client;
use crate::exclusions::{DATABASES, REFUSAL_OF_DATA, SHORTEST_LEASES, UNLIMITED_LEASES};
use crate::fixture::Fixture;

cases! {
    a_free_lock_is_granted_with_a_fence_and_a_held_one_is_not,
    the_fence_grows_with_every_change_of_holder,
    the_holder_that_asks_again_gets_the_same_fence_and_a_fresh_lease,
    an_owner_prefix_does_not_match_the_holder.alone(),
    the_key_is_the_lock_and_its_value_says_who_holds_it,
    by_default_a_lease_is_30_seconds,
    without_max_ttl_every_lease_is_granted_in_full.except(UNLIMITED_LEASES),
    without_a_ttl_the_lease_is_the_configured_one.with_config(SHORT_LEASES),
    a_ttl_above_the_maximum_is_refused.with_config(SHORT_LEASES),
    a_renewed_lease_above_the_maximum_is_cut.with_config(SHORT_LEASES),
    a_ttl_beyond_what_is_left_of_max_hold_is_refused.with_config("lock_keys = [{ match = '*', max_hold = '1m' }]"),
    withttl_reports_the_lease_that_was_granted.with_config(SHORT_LEASES),
    withttl_reports_what_is_left_of_max_hold.with_config("lock_keys = [{ match = '*', max_hold = '1m' }]"),
    a_ttl_below_a_second_is_kept_to_the_millisecond,
    a_ttl_of_one_millisecond_is_not_forever.except(SHORTEST_LEASES),
    a_lock_belongs_to_the_database_of_its_connection.except(DATABASES),
    data_is_refused_and_a_string_with_an_expiry_or_a_rule_is_a_lock.except(REFUSAL_OF_DATA),
    an_owner_with_the_separating_byte_is_refused,
    keys_and_owners_may_be_any_bytes.alone(),
    large_owners_and_notes_are_kept_whole,
    eight_connections_that_try_at_once_make_one_holder,
    options_come_in_any_order_and_any_case.alone(),
    every_level_has_a_name_and_a_number,
}

fn a_free_lock_is_granted_with_a_fence_and_a_held_one_is_not(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let fence = ann.acquires("orders:1", "ann");
    assert!(fence > 0 && fence < 1 << 53);
    assert_eq!(bob.call(&["LOCK.ACQUIRE", "orders:1", "bob"]), b"$-1\r\n");
    assert_eq!(bob.call(&["LOCK.ACQUIRE", "orders:1", "bob", "WAIT", "0"]), b"$-1\r\n");
    assert_eq!(fixture.client3().call(&["LOCK.ACQUIRE", "orders:1", "bob"]), b"_\r\n");
    assert_eq!(fixture.holder("orders:1").as_deref(), Some("ann"));
}

fn the_fence_grows_with_every_change_of_holder(fixture: &Fixture) {
    let mut client = fixture.client();
    let mut last = 0;
    for round in 0..20 {
        let owner = format!("worker-{round}");
        let fence = client.acquires("orders:1", &owner);
        assert!(fence > last, "{fence} after {last}");
        last = fence;
        client.releases("orders:1", &owner);
    }
}

fn the_holder_that_asks_again_gets_the_same_fence_and_a_fresh_lease(fixture: &Fixture) {
    let mut ann = fixture.client();
    let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 5000").int();
    assert_eq!(ann.run("LOCK.ACQUIRE orders:1 ann TTL 60000").int(), fence);
    assert!(fixture.lease_ms("orders:1") > 50_000);
    // The same holds on another connection and with a `WAIT`.
    assert_eq!(fixture.client().run("LOCK.ACQUIRE orders:1 ann TTL 30000 WAIT 1000").int(), fence);
    assert!(fixture.lease_ms("orders:1") <= 30_000);
    ann.releases("orders:1", "ann");
    assert!(ann.acquires("orders:1", "ann") > fence, "the change was to nobody and back");
}

fn an_owner_prefix_does_not_match_the_holder(fixture: &Fixture) {
    let mut client = fixture.client();
    client.acquires("orders:1", "ann");
    for other in ["an", "anna", "ANN"] {
        assert_eq!(client.run(&format!("LOCK.ACQUIRE orders:1 {other}")), Reply::Nil, "{other}");
        assert_eq!(client.run(&format!("LOCK.RELEASE orders:1 {other}")), Reply::Int(0), "{other}");
    }
}

fn the_key_is_the_lock_and_its_value_says_who_holds_it(fixture: &Fixture) {
    let mut ann = fixture.client();
    let before_ms = unix_ms();
    let args = ["LOCK.ACQUIRE", "orders:1", "ann", "TTL", "20000", "PRIORITY", "high", "META", "A \x1f note"];
    let fence = ann.run_args(&args).int();
    let value = fixture.direct_client().run("GET orders:1").text();
    let fields: Vec<&str> = value.splitn(6, '\x1f').collect();
    assert_eq!(fields.len(), 6, "{value:?}");
    assert_eq!(fields[0], "ann");
    assert_eq!(fields[1], fence.to_string());
    assert_eq!(fields[2], "2");
    let acquired_at: u128 = fields[3].parse().unwrap();
    assert!(acquired_at + 1000 >= before_ms && acquired_at <= unix_ms() + 1000, "{acquired_at}");
    assert!(fields[4].starts_with("n0:") && !fields[4].ends_with('?'), "{value:?}");
    assert_eq!(fields[5], "A \x1f note");
    let pttl = fixture.lease_ms("orders:1");
    assert!(pttl > 10_000 && pttl <= 20_000, "{pttl}");
    // A quorum reads this key on its first master, which may lag behind.
    eventually("a GET shows the value", || (ann.run("GET orders:1") == Reply::bulk(&value)).then_some(()));
}

fn unix_ms() -> u128 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()
}

fn by_default_a_lease_is_30_seconds(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.acquires("orders:1", "ann");
    assert!((25_001..=30_000).contains(&fixture.lease_ms("orders:1")));
}

/// The longest lease has as many digits as a fence, and no reply may be mistaken for one.
fn without_max_ttl_every_lease_is_granted_in_full(fixture: &Fixture) {
    let mut client = fixture.client();
    for ttl_ms in [86_400_000_i64, (1 << 53) - 1] {
        let calls = [
            format!("LOCK.ACQUIRE k ann TTL {ttl_ms}"),
            format!("LOCK.ACQUIRE k ann TTL {ttl_ms} SHARED"),
            format!("LOCK.ACQUIRE k ann TTL {ttl_ms} LIMIT 2"),
            format!("LOCK.ACQUIRE k ann TTL {ttl_ms} KEEPALIVE"),
            format!("LOCK.ACQUIREALL 2 k other ann TTL {ttl_ms}"),
        ];
        for call in calls {
            let assert_in_full = |reply: Reply| {
                assert!(!reply.is_error(""), "{call}: {reply:?}");
                assert!((fixture.lease_ms("k") - ttl_ms).abs() < 60_000, "{call}: {}", fixture.lease_ms("k"));
            };
            assert_in_full(client.run(&call));
            assert_eq!(client.run("LOCK.EXTEND k ann 60000"), Reply::Int(1));
            assert_in_full(client.run(&format!("LOCK.EXTEND k ann {ttl_ms}")));
            assert_in_full(client.run(&format!("LOCK.TRANSFER k ann bob TTL {ttl_ms}")));
            assert!(!client.run("LOCK.INFO k").is_error(""));
            let mut waiter = fixture.client();
            waiter.ask_line(&format!("LOCK.ACQUIRE k cat TTL {ttl_ms} WAIT 600000"));
            fixture.await_waiters("k", 1);
            client.releases("k", "bob");
            assert_in_full(waiter.reply());
            client.releases("k", "cat");
        }
    }
}

const SHORT_LEASES: &str = "default_ttl = '7s'\nmax_ttl = '10s'";

fn without_a_ttl_the_lease_is_the_configured_one(fixture: &Fixture) {
    fixture.client().acquires("orders:1", "ann");
    assert!((5_001..=7_000).contains(&fixture.lease_ms("orders:1")));
}

fn withttl_reports_the_lease_that_was_granted(fixture: &Fixture) {
    let mut client = fixture.client();
    let grants = [("", 7000), ("TTL 60000", 10_000), ("TTL 9000 SHARED", 9000), ("WAIT 9000 KEEPALIVE", 7000)];
    for (number, (options, lease_ms)) in grants.into_iter().enumerate() {
        let reply = client.run(format!("LOCK.ACQUIRE orders:{number} ann WITHTTL {options}").trim_end());
        assert_eq!(reply.items()[1..], [Reply::Int(lease_ms)], "{options}");
        let extend = format!("LOCK.EXTEND orders:{number} ann 60000 WITHTTL FENCE {}", reply.items()[0].int());
        assert_eq!(client.run(&extend).items(), [1, 10_000].map(Reply::Int));
    }
    assert_eq!(client.run("LOCK.ACQUIRE orders:0 bob WITHTTL"), Reply::Nil);
    assert_eq!(client.run("LOCK.EXTEND orders:0 bob 1000 WITHTTL"), Reply::Int(0));
    assert!(client.run("LOCK.EXTEND orders:0 ann 1000 WITHTTL WITHTTL").is_error("ERR syntax"));
}

fn withttl_reports_what_is_left_of_max_hold(fixture: &Fixture) {
    let mut client = fixture.client();
    assert_eq!(client.run("LOCK.ACQUIRE orders:1 ann TTL 600000 WITHTTL").items()[1].int(), 60_000);
    for line in ["LOCK.ACQUIRE orders:1 ann TTL 600000 WITHTTL", "LOCK.EXTEND orders:1 ann 600000 WITHTTL"] {
        eventually("the lease is what is left", || (client.run(line).items()[1].int() < 59_990).then_some(()));
    }
}

fn a_ttl_above_the_maximum_is_refused(fixture: &Fixture) {
    let mut client = fixture.client();
    client.run("LOCK.ACQUIRE held ann TTL 10000").int();
    for ttl in ["10001", "7200000", "9007199254740991"] {
        for call in [
            "LOCK.ACQUIRE free ann TTL",
            "LOCK.ACQUIRE free ann SHARED TTL",
            "LOCK.ACQUIRE held bob WAIT 60000 TTL",
            "LOCK.ACQUIRE held bob WAIT 60000 ASYNC TTL",
            "LOCK.PRIORITY free ann high TTL",
            "LOCK.ACQUIREALL 2 free held ann TTL",
            "LOCK.ACQUIRE held ann TTL",
            "LOCK.EXTEND held ann",
            "LOCK.TRANSFER held ann bob TTL",
        ] {
            let reply = client.run(&format!("{call} {ttl}"));
            assert!(reply.is_error("LIMIT") && reply.text().contains("10000 ms"), "{call} {ttl}: {reply:?}");
        }
        assert_eq!(client.run("LOCK.EXTEND held ann 10000"), Reply::Int(1));
    }
    assert_eq!(fixture.holder("free"), None);
}

fn a_renewed_lease_above_the_maximum_is_cut(fixture: &Fixture) {
    let mut client = fixture.client();
    for key in ["KEEPALIVE", "EPHEMERAL"] {
        assert!(client.run(&format!("LOCK.ACQUIRE {key} ann TTL 60000 {key}")).int() > 0);
        assert!((5_001..=10_000).contains(&fixture.lease_ms(key)), "{key}");
        assert_eq!(client.run(&format!("LOCK.EXTEND {key} ann 60000")), Reply::Int(1));
        assert!(fixture.lease_ms(key) <= 10_000, "{key}");
    }
}

fn a_ttl_beyond_what_is_left_of_max_hold_is_refused(fixture: &Fixture) {
    let mut client = fixture.client();
    assert!(client.run("LOCK.ACQUIRE held ann TTL 60001").is_error("LIMIT"));
    let fence = client.run("LOCK.ACQUIRE held ann TTL 60000").int();
    eventually("a part of it is over", || (fixture.lease_ms("held") < 59_950).then_some(()));
    for call in
        ["LOCK.ACQUIRE held ann TTL 60000", "LOCK.EXTEND held ann 60000", "LOCK.ACQUIREALL 2 held free ann TTL 60000"]
    {
        let reply = client.run(call);
        assert!(reply.is_error("LIMIT 'held' is still held"), "{call}: {reply:?}");
        assert!((30_000..59_990).contains(&fixture.lease_ms("held")), "{call}");
    }
    eventually("the new grant is undone", || fixture.holder("free").is_none().then_some(()));
    assert_eq!(client.run("LOCK.ACQUIRE held ann TTL 20000").int(), fence);
}

fn a_ttl_below_a_second_is_kept_to_the_millisecond(fixture: &Fixture) {
    let mut client = fixture.client();
    client.run("LOCK.ACQUIRE orders:1 ann TTL 650").int();
    let pttl = fixture.lease_ms("orders:1");
    assert!(pttl <= 650 && pttl != -1, "{pttl}");
    fixture.await_free("orders:1");
    client.acquires("orders:1", "bob");
}

fn a_ttl_of_one_millisecond_is_not_forever(fixture: &Fixture) {
    let mut client = fixture.client();
    assert!(client.run("LOCK.ACQUIRE orders:1 ann TTL 1 WAIT 60000").int() > 0);
    fixture.await_free("orders:1");
}

fn a_lock_belongs_to_the_database_of_its_connection(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    bob.run("SELECT 3");
    ann.acquires("orders:1", "ann");
    bob.acquires("orders:1", "bob");
    assert_eq!(ann.run("LOCK.RELEASE orders:1 bob"), Reply::Int(0));
    let mut direct = fixture.direct_client();
    assert!(direct.run("GET orders:1").text().starts_with("ann\x1f"));
    direct.run("SELECT 3");
    assert!(direct.run("GET orders:1").text().starts_with("bob\x1f"));
    ann.run("SELECT 3");
    ann.releases("orders:1", "bob");
}

fn data_is_refused_and_a_string_with_an_expiry_or_a_rule_is_a_lock(fixture: &Fixture) {
    let mut client = fixture.client();
    client.run("RPUSH list item");
    assert!(client.run("LOCK.ACQUIRE list ann SHARED").is_error("WRONGTYPE"));
    client.run("SET config:colour blue");
    for line in [
        "LOCK.ACQUIRE config:colour ann",
        "LOCK.ACQUIRE config:colour ann WAIT 60000",
        "LOCK.ACQUIRE config:colour blue",
        "LOCK.RELEASE config:colour blue",
    ] {
        let reply = client.run(line);
        assert!(reply.is_error("ERR ") && reply.text().contains("is not a lock"), "{line}: {reply:?}");
    }
    assert_eq!(client.run("GET config:colour"), Reply::bulk("blue"));
    assert_eq!(client.run("PTTL config:colour"), Reply::Int(-1));
    // A string with an expiry, or one under a lock-key rule, counts as a held lock.
    client.run("SET config:colour blue PX 60000");
    client.run("SET lock:colour blue");
    for key in ["config:colour", "lock:colour"] {
        assert_eq!(client.run(&format!("LOCK.ACQUIRE {key} ann")), Reply::Nil);
        assert_eq!(client.run(&format!("LOCK.ACQUIRE {key} blue")), Reply::Nil, "it is never re-entrant");
        assert_eq!(client.run(&format!("LOCK.POSITION {key} blue")), Reply::Int(0));
        client.releases(key, "blue");
    }
}

fn an_owner_with_the_separating_byte_is_refused(fixture: &Fixture) {
    let mut client = fixture.client();
    for owner in ["\x1f", "ann\x1fbob", "\x1fann", "ann\x1f"] {
        for args in [
            &["LOCK.ACQUIRE", "orders:1", owner][..],
            &["LOCK.PRIORITY", "orders:1", owner, "high"],
            &["LOCK.RELEASE", "orders:1", owner],
            &["LOCK.EXTEND", "orders:1", owner, "1000"],
        ] {
            let reply = client.run_args(args);
            assert!(reply.is_error("ERR "), "{args:?}: {reply:?}");
        }
    }
    assert_eq!(client.run("EXISTS orders:1"), Reply::Int(0));
}

fn keys_and_owners_may_be_any_bytes(fixture: &Fixture) {
    let mut client = fixture.client();
    let keys: [&[u8]; 9] = [b"", b"{", b"}", b"{}", b"{a}b", b"a{b", b"\x00\xff\r\n \"'", b"\x1f\x1f", b"}{%s}"];
    let owners: [&[u8]; 4] = [b"\x00", b"\xff\xfe\r\n$5\r\n", b"with blank", b"{}?:%d$1"];
    for key in keys {
        let mut last = 0;
        for owner in owners {
            let fence = client.run_args(&[b"LOCK.ACQUIRE", key, owner]).int();
            assert!(fence > last);
            last = fence;
            let info = client.run_args(&[b"LOCK.INFO", key]);
            assert_eq!(info.field("owner"), Reply::bulk(owner));
            assert_eq!(info.field("key"), Reply::bulk(key));
            assert_eq!(client.call(&[b"LOCK.POSITION", key, owner]), b":0\r\n");
            assert_eq!(client.call(&[b"LOCK.ACQUIRE", key, b"another"]), b"$-1\r\n");
            assert_eq!(client.call(&[b"LOCK.EXTEND", key, owner, b"9000"]), b":1\r\n");
            assert_eq!(client.call(&[b"LOCK.RELEASE", key, owner]), b":1\r\n");
            assert_eq!(client.run_args(&[b"LOCK.INFO", key]).field("held"), Reply::Int(0));
        }
    }
    fixture.assert_no_keys_but(&[]);
}

fn large_owners_and_notes_are_kept_whole(fixture: &Fixture) {
    let mut client = fixture.client();
    // These are the largest sizes that the default limits allow.
    let owner = "O".repeat(1024);
    let note = "N".repeat(4096);
    assert!(client.run_args(&["LOCK.ACQUIRE", "orders:1", &owner, "META", &note]).int() > 0);
    let info = client.run("LOCK.INFO orders:1");
    assert_eq!(info.field("owner"), Reply::bulk(&owner));
    assert_eq!(info.field("meta"), Reply::bulk(&note));
    assert_eq!(client.call(&["LOCK.RELEASE", "orders:1", &owner]), b":1\r\n");
}

fn eight_connections_that_try_at_once_make_one_holder(fixture: &Fixture) {
    let mut clients: Vec<_> = (0..8).map(|_| fixture.client()).collect();
    for round in 0..30 {
        let key = format!("orders:{round}");
        for (number, client) in clients.iter_mut().enumerate() {
            client.ask_line(&format!("LOCK.ACQUIRE {key} worker-{number}"));
        }
        let granted = clients.iter_mut().map(Client::reply).filter(|reply| *reply != Reply::Nil).count();
        assert_eq!(granted, 1);
    }
}

fn options_come_in_any_order_and_any_case(fixture: &Fixture) {
    let mut client = fixture.client();
    for (number, options) in [
        "TTL 5000 WAIT 10 PRIORITY high META note KEEPALIVE",
        "ephemeral meta note priority HIGH wait 10 ttl 5000",
        "Wait 0 Ttl 5000 Meta TTL Priority 2",
    ]
    .into_iter()
    .enumerate()
    {
        let line = format!("lock.Acquire orders:{number} ann {options}");
        assert!(client.run(&line).int() > 0, "{line}");
        assert_eq!(client.run(&format!("LOCK.INFO orders:{number}")).field("priority").text(), "high");
    }
    assert_eq!(client.run("LOCK.INFO orders:2").field("meta"), Reply::bulk("TTL"), "META takes any word for its text");
    assert!(client.run("LOCK.PRIORITY orders:4 ann CRITICAL ttl 5000 wait 1 meta x keepalive").int() > 0);
}

fn every_level_has_a_name_and_a_number(fixture: &Fixture) {
    let mut client = fixture.client();
    for (number, name) in ["low", "normal", "high", "critical"].into_iter().enumerate() {
        for (key, level) in [(format!("n:{number}"), number.to_string()), (format!("w:{number}"), name.to_uppercase())]
        {
            assert!(client.run(&format!("LOCK.ACQUIRE {key} ann PRIORITY {level}")).int() > 0);
            assert_eq!(client.run(&format!("LOCK.INFO {key}")).field("priority").text(), name);
        }
    }
    client.acquires("plain", "ann");
    assert_eq!(client.run("LOCK.INFO plain").field("priority").text(), "normal");
}
