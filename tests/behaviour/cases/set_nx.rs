//! `SET … NX` and `SETNX` on lock keys, without a queue and under a rule with `wait`.

use std::time::{Duration, Instant};

use lockgate_testkit::{Reply, eventually};

use super::rules::RULES;
use super::shared::hold;
use crate::client::Client;
use crate::fixture::Fixture;

pub const RELEASE_SCRIPT: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) else return 0 end";
pub const EXTEND_SCRIPT: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('pexpire', KEYS[1], ARGV[2]) else return 0 end";
pub const QUEUEING_RULES: &str = "[[lock_keys]]\nmatch = 'lock:*'\nwait = '60s'";
const CUT_WAIT_RULES: &str = "max_wait = '50ms'\n[[lock_keys]]\nmatch = 'lock:*'\nwait = '60s'";

cases! {
    every_form_takes_a_free_lock_with_its_lease_and_is_refused_a_held_one,
    a_library_keeps_its_lock_by_extending_it_and_releases_it_through_any_node,
    the_keys_of_a_rule_cannot_be_forgotten,
    a_lock_taken_by_set_nx_excludes_lock_acquire_and_the_other_way_round,
    the_order_is_that_of_arrival.with_config(RULES),
    setnx_waits_as_well.with_config(RULES),
    a_lease_starts_at_the_grant_and_a_past_deadline_gets_nil.with_config(RULES),
    set_nx_and_lock_clients_share_one_queue.with_config(RULES),
    a_library_lock_waits_in_the_same_queue.with_config(RULES),
    a_timed_out_wait_gets_the_redis_reply.with_config(RULES),
    a_value_says_nothing_about_who_holds_the_lock.with_config(RULES),
    max_wait_cuts_the_wait_of_a_rule.with_config(CUT_WAIT_RULES),
}

pub fn ok() -> Reply {
    Reply::Simple("OK".into())
}

impl Client {
    #[track_caller]
    pub fn take_lock(&mut self, key: &str, value: &str) {
        assert_eq!(self.run(&format!("SET {key} {value} NX PX 60000")), ok(), "{key} is free");
    }

    pub fn send_set_nx(&mut self, key: &str, value: &str) {
        self.ask_line(&format!("SET {key} {value} NX PX 60000"));
    }

    #[track_caller]
    pub fn expect_ok(&mut self) {
        assert_eq!(self.reply(), ok());
    }
}

fn every_form_takes_a_free_lock_with_its_lease_and_is_refused_a_held_one(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let in_ten_minutes_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 600;
    for expiry in ["PX 600000", "EX 600", &format!("PXAT {in_ten_minutes_s}000"), &format!("EXAT {in_ten_minutes_s}")] {
        assert_eq!(ann.run(&format!("SET lock:1 ann NX {expiry}")), ok(), "{expiry}");
        assert!((500_000..=600_000).contains(&fixture.lease_ms("lock:1")), "{expiry}");
        assert_eq!(bob.run(&format!("SET lock:1 bob NX {expiry}")), Reply::Nil, "{expiry}");
        assert_eq!(bob.run("DEL lock:1"), Reply::Int(1));
    }
    assert_eq!([ann.run("SETNX lock:1 ann"), bob.run("SETNX lock:1 bob")], [1, 0].map(Reply::Int));
    assert_eq!(fixture.lease_ms("lock:1"), -1);
    assert_eq!(ann.run("PEXPIRE lock:1 50"), Reply::Int(1));
    fixture.await_free("lock:1");
}

fn a_library_keeps_its_lock_by_extending_it_and_releases_it_through_any_node(fixture: &Fixture) {
    let mut clients = fixture.nodes().map(|node| node.client());
    assert_eq!(clients[0].run("SET lock:1 token NX PX 2000"), ok());
    // Two leases pass.
    for round in 0..8 {
        std::thread::sleep(Duration::from_millis(500));
        assert_eq!(
            clients[round % 2].run_args(&["EVAL", EXTEND_SCRIPT, "1", "lock:1", "token", "2000"]),
            Reply::Int(1)
        );
        assert_eq!(clients[1].run("SET lock:1 other NX PX 2000"), Reply::Nil);
    }
    for (token, released) in [("other", 0), ("token", 1)] {
        assert_eq!(clients[1].run_args(&["EVAL", RELEASE_SCRIPT, "1", "lock:1", token]), Reply::Int(released));
    }
    clients[0].take_lock("lock:1", "other");
}

fn a_lock_taken_by_set_nx_excludes_lock_acquire_and_the_other_way_round(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    assert_eq!(ann.run("SET lock:1 ann NX PX 30000"), Reply::Simple("OK".into()));
    assert_eq!(bob.run("LOCK.ACQUIRE lock:1 bob"), Reply::Nil);
    assert_eq!(bob.run("LOCK.ACQUIRE lock:1 ann"), Reply::Nil, "also where the value equals the owner");
    assert_eq!(bob.run("LOCK.RELEASE lock:1 bob"), Reply::Int(0));
    assert_eq!(ann.run("GET lock:1"), Reply::bulk("ann"));
    assert_eq!(ann.run("DEL lock:1"), Reply::Int(1));
    bob.acquires("lock:1", "bob");
    assert_eq!(ann.run("SET lock:1 ann NX PX 30000"), Reply::Nil);
    assert_eq!(ann.run("SETNX lock:1 ann"), Reply::Int(0));
    // The lock also excludes a client that bypasses Lockgate.
    assert_eq!(fixture.direct_client().run("SET lock:1 ann NX PX 30000"), Reply::Nil);
    bob.releases("lock:1", "bob");
    assert_eq!(ann.run("SET lock:1 ann NX PX 30000"), Reply::Simple("OK".into()));
}

fn the_order_is_that_of_arrival(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.take_lock("lock:1", "ann");
    let mut waiters: Vec<Client> = Vec::new();
    for number in 0..8 {
        let mut waiter = fixture.client();
        // Many clients write the same value.
        waiter.send_set_nx("lock:1", "worker");
        fixture.await_waiters("lock:1", number + 1);
        waiters.push(waiter);
    }
    ann.run("DEL lock:1");
    for number in 0..8 {
        waiters[number].expect_ok();
        for later in &mut waiters[number + 1..] {
            assert!(later.wire().try_frame(Duration::from_millis(1)).is_err(), "one at a time");
        }
        waiters[number].run("DEL lock:1");
    }
    assert_eq!(fixture.direct_client().run("EXISTS lock:1"), Reply::Int(0));
}

fn setnx_waits_as_well(fixture: &Fixture) {
    let mut ann = fixture.client();
    assert_eq!(ann.run("SETNX lock:1 ann"), Reply::Int(1));
    let mut bob = fixture.client();
    bob.ask_line("SETNX lock:1 bob");
    fixture.await_waiters("lock:1", 1);
    ann.run("DEL lock:1");
    assert_eq!(bob.reply(), Reply::Int(1));
    assert_eq!(bob.run("PTTL lock:1"), Reply::Int(-1));
}

fn a_lease_starts_at_the_grant_and_a_past_deadline_gets_nil(fixture: &Fixture) {
    fixture.client().take_lock("lock:1", "ann");
    let mut bob = fixture.client();
    bob.ask_line("SET lock:1 bob NX EX 30");
    fixture.await_waiters("lock:1", 1);
    let now_ms = i64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
    let mut cat = fixture.client();
    let mut dan = fixture.client();
    cat.ask_line(&format!("SET lock:1 cat NX PXAT {}", now_ms + 2000));
    eventually("cat's deadline is over", || {
        (std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() > (now_ms + 2000) as u128).then_some(())
    });
    dan.ask_line(&format!("SET lock:1 dan NX PXAT {}", now_ms + 100_000));
    fixture.node(0).await_queued("lock:1", "dan");
    let released_at = Instant::now();
    fixture.client().run("DEL lock:1");
    bob.expect_ok();
    let lease_ms = fixture.lease_ms("lock:1");
    assert!((29_900 - released_at.elapsed().as_millis() as i64..=30_000).contains(&lease_ms), "{lease_ms}");
    bob.run("DEL lock:1");
    dan.expect_ok();
    assert_eq!(cat.reply(), Reply::Nil, "its time had passed");
    assert_eq!(fixture.direct_client().run("PEXPIRETIME lock:1"), Reply::Int(now_ms + 100_000));
}

fn set_nx_and_lock_clients_share_one_queue(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.acquires("lock:1", "ann");
    let mut bob = fixture.client();
    let mut cat = fixture.client();
    let mut dan = fixture.client();
    bob.send_set_nx("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);
    cat.send_waiting_acquire("lock:1", "cat");
    fixture.await_waiters("lock:1", 2);
    dan.send_set_nx("lock:1", "dan");
    fixture.await_waiters("lock:1", 3);
    ann.releases("lock:1", "ann");
    bob.expect_ok();
    let info = bob.run("LOCK.INFO lock:1");
    assert_eq!((info.field("owner"), info.field("fence")), (Reply::bulk("bob"), Reply::Nil));
    assert_eq!(info.field("waiters"), Reply::Int(2));
    bob.run("DEL lock:1");
    cat.expect_grant();
    cat.releases("lock:1", "cat");
    dan.expect_ok();
    assert_eq!(fixture.direct_client().run("GET lock:1"), Reply::bulk("dan"));
}

fn a_library_lock_waits_in_the_same_queue(fixture: &Fixture) {
    let mut client = fixture.node(0).client();
    hold(&mut client, "lock:1", "ann", "SHARED");
    let mut library = fixture.node(1).client();
    library.send_set_nx("lock:1", "token");
    fixture.node(1).await_queued("lock:1", "token");
    let mut bob = fixture.node(0).enqueue("lock:1", "bob", "SHARED");
    client.releases("lock:1", "ann");
    assert_eq!(library.reply().text(), "OK");
    bob.assert_waiting();
    library.run("DEL lock:1");
    bob.expect_grant();
}

fn a_timed_out_wait_gets_the_redis_reply(fixture: &Fixture) {
    fixture.client().take_lock("brief:1", "ann");
    let mut bob = fixture.client3();
    for (form, no) in [("SET brief:1 bob NX", &b"_\r\n"[..]), ("SETNX brief:1 bob", b":0\r\n")] {
        let started_at = Instant::now();
        bob.ask_line(form);
        assert_eq!(bob.wire().frame(), no, "{form}");
        assert!(started_at.elapsed() >= Duration::from_millis(190), "{form}: it waited {:?}", started_at.elapsed());
    }
    assert_eq!(fixture.client().call(&["SET", "brief:1", "cat", "NX"]), b"$-1\r\n");
    fixture.await_waiters("brief:1", 0);
}

fn a_value_says_nothing_about_who_holds_the_lock(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.take_lock("brief:1", "same");
    assert_eq!(ann.run("SET brief:1 same NX"), Reply::Nil, "SET NX is never re-entrant");
    assert_eq!(fixture.client().run("SET brief:1 same NX"), Reply::Nil);
    assert_eq!(fixture.client().run("LOCK.ACQUIRE brief:1 same"), Reply::Nil, "nor is it the owner's");
}

fn max_wait_cuts_the_wait_of_a_rule(fixture: &Fixture) {
    fixture.direct_client().run("SET lock:1 ann PX 600000");
    assert_eq!(fixture.client().run("SET lock:1 bob NX"), Reply::Nil);
}

fn the_keys_of_a_rule_cannot_be_forgotten(fixture: &Fixture) {
    let mut client = fixture.client();
    assert_eq!(client.run("SET lock:a ann NX PX 60000").text(), "OK");
    assert_eq!(client.run("LOCK.FORGET lock:*"), Reply::Int(0));
    assert_eq!(client.run("LOCK.INFO lock:a").field("owner").text(), "ann");
}
