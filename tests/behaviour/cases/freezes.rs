//! `LOCK.FREEZE`, `LOCK.THAW` and `LOCK.FREEZES`.

use lockgate_testkit::{Reply, eventually};

use crate::client::Client;
use crate::exclusions::{DATABASES, ORDER_AFTER_A_FREEZE};
use crate::fixture::Fixture;
use crate::upstream::MANAGED_SERVICES;

const FROZEN: &str = "FROZEN incident-7 (frozen by default)";

cases! {
    nothing_new_is_granted_while_holders_go_on.also_on(MANAGED_SERVICES),
    waiters_keep_their_positions.also_on(MANAGED_SERVICES),
    a_freeze_covers_one_database_and_ends_with_its_ttl.alone().except(DATABASES).on_one_node(),
    a_freeze_is_listed_on_every_node_with_its_waiters_until_its_ttl_ends.alone(),
}

#[track_caller]
fn freeze(client: &mut Client, pattern: &str) {
    assert_eq!(client.run(&format!("LOCK.FREEZE {pattern} incident-7")), Reply::Simple("OK".into()));
}

#[track_caller]
fn await_refusal(client: &mut Client, key: &str) {
    eventually("the lock is frozen", || {
        let reply = client.run(&format!("LOCK.ACQUIRE {key} probe TTL 10"));
        (reply == Reply::Error(FROZEN.into())).then_some(())
    });
}

fn nothing_new_is_granted_while_holders_go_on(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let (mut admin, mut ann) = (near.client(), far.client());
    let fence = ann.run("LOCK.ACQUIRE lock:held ann TTL 600000").int();
    freeze(&mut admin, "lock:*");
    await_refusal(&mut ann, "lock:probe");
    for refused in [
        "LOCK.ACQUIRE lock:free bob",
        "LOCK.ACQUIRE lock:free bob WAIT 30",
        "LOCK.ACQUIRE lock:held bob",
        "LOCK.ACQUIREALL 2 other lock:free bob",
        "LOCK.ACQUIREALL 2 other lock:free bob WAIT 30",
        "LOCK.TRANSFER lock:held ann bob",
        "SET lock:free token NX PX 60000",
    ] {
        assert_eq!(ann.run(refused), Reply::Error(FROZEN.into()), "{refused}");
    }
    ann.ask_lines(&["LOCK.ACQUIRE lock:a bob", "LOCK.ACQUIRE lock:b bob", "LOCK.ACQUIRE free bob"]);
    assert!(ann.reply().is_error(FROZEN) && ann.reply().is_error(FROZEN) && ann.reply().int() > 0);
    assert_eq!(ann.run("SET lock:held token NX PX 60000"), Reply::Nil);
    assert_eq!(ann.run("LOCK.ACQUIRE lock:held ann TTL 600000"), Reply::Int(fence));
    assert_eq!(ann.run("LOCK.ACQUIREALL 2 lock:held other ann").items()[0], Reply::Int(fence));
    assert_eq!(ann.run("LOCK.EXTEND lock:held ann 600000"), Reply::Int(1));
    let info = ann.run("LOCK.INFO lock:free");
    assert_eq!(
        [info.field("held"), info.field("frozen_by"), info.field("frozen_reason")],
        [Reply::Int(0), Reply::bulk("default"), Reply::bulk("incident-7")]
    );
    ann.releases("lock:held", "ann");
    assert!(ann.run("LOCK.ACQUIRE lock:held ann").is_error(FROZEN));
    assert_eq!([ann.run("LOCK.THAW lock:*"), ann.run("LOCK.THAW lock:*")], [Reply::Int(1), Reply::Int(0)]);
    assert!(admin.run("LOCK.ACQUIRE lock:free bob WAIT 10000").int() > 0);
}

fn waiters_keep_their_positions(fixture: &Fixture) {
    let nodes = fixture.nodes();
    let mut holder = nodes[0].client();
    holder.run("LOCK.ACQUIRE job ann TTL 600000").int();
    let mut waiters = Vec::new();
    for number in 1..=4 {
        if number == 3 {
            freeze(&mut holder, "job");
            await_refusal(&mut nodes[1].client(), "job");
            holder.releases("job", "ann");
        }
        let mut waiter = nodes[if fixture.supports(ORDER_AFTER_A_FREEZE) { number % 2 } else { 1 }].client();
        waiter.send_waiting_acquire("job", &format!("w{number}"));
        fixture.await_waiters("job", number as i64);
        waiters.push((format!("w{number}"), waiter));
    }
    waiters.iter_mut().for_each(|(_, waiter)| waiter.assert_waiting());
    assert_eq!(holder.run("LOCK.THAW job"), Reply::Int(1));
    for (owner, mut waiter) in waiters {
        waiter.expect_grant();
        waiter.releases("job", &owner);
    }
}

fn a_freeze_covers_one_database_and_ends_with_its_ttl(fixture: &Fixture) {
    let (mut admin, mut other) = (fixture.client(), fixture.client());
    other.run("SELECT 2");
    assert_eq!(other.run("LOCK.FREEZE * incident-7 TTL 600000").text(), "OK");
    admin.acquires("job", "ann");
    assert_eq!(admin.run("LOCK.FREEZES").items(), []);
    let listed = other.run("LOCK.FREEZES").items()[0].clone();
    assert_eq!(["match", "reason", "user"].map(|name| listed.field(name).text()), ["*", "incident-7", "default"]);
    assert!((1..=600_001).contains(&listed.field("ttl").int()) && listed.field("since").int() > 0);
    assert!(other.run("LOCK.ACQUIRE job bob").is_error(FROZEN));
    assert_eq!(other.run("LOCK.FREEZE * incident-7 TTL 100").text(), "OK");
    other.run("LOCK.ACQUIRE job bob WAIT 15000").int();
    assert_eq!(other.run("LOCK.FREEZES").items(), []);
}

fn a_freeze_is_listed_on_every_node_with_its_waiters_until_its_ttl_ends(fixture: &Fixture) {
    let mut admin = fixture.node(0).client();
    assert_eq!(admin.run("LOCK.FREEZE deploy:* incident-7 TTL 600000").text(), "OK");
    await_refusal(&mut fixture.node(1).client(), "deploy:probe");
    let mut waiter = fixture.node(1).enqueue("deploy:web", "ann", "");
    for node in fixture.nodes() {
        let freezes = node.client().run("LOCK.FREEZES");
        let [listed] = freezes.items() else { panic!("{freezes:?}") };
        assert_eq!(["match", "reason"].map(|name| listed.field(name).text()), ["deploy:*", "incident-7"]);
        assert_eq!(listed.field("waiters"), Reply::Int(1));
        assert_eq!(listed.field("queues").items()[0].field("key"), Reply::bulk("deploy:web"));
    }
    assert_eq!(admin.run("LOCK.FREEZE deploy:* incident-7 TTL 100").text(), "OK");
    waiter.expect_grant();
    eventually("the freeze has ended", || admin.run("LOCK.FREEZES").items().is_empty().then_some(()));
}
