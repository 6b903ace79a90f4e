//! `LOCK.FREEZE`, `LOCK.THAW` and `LOCK.FREEZES`.

use lockgate_testkit::{Profile, Reply, eventually};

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
    a_held_lock_is_called_busy_again_as_soon_as_its_freeze_has_ended,
    a_free_lock_is_never_called_busy_when_a_freeze_expires.alone().in_one_slot().with_config(EACH_KIND_OF_RULE).also_on(&[Profile::ELASTICACHE]),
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
    let mut admin = near.client();
    let mut ann = far.client();
    let fence = ann.run("LOCK.ACQUIRE lock:held ann TTL 600000").int();
    ann.run("LOCK.ACQUIRE lock:shared ann TTL 600000 SHARED").int();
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
    ann.releases("lock:shared", "ann");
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
    let mut admin = fixture.client();
    let mut other = fixture.client();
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

fn a_held_lock_is_called_busy_again_as_soon_as_its_freeze_has_ended(fixture: &Fixture) {
    let mut client = fixture.client();
    client.acquires("job", "ann");
    freeze(&mut client, "job");
    await_refusal(&mut client, "job");
    client.ask_lines(&["LOCK.THAW job", "LOCK.ACQUIRE job bob"]);
    assert_eq!([client.reply(), client.reply()], [Reply::Int(1), Reply::Nil]);
}

const LOCK_SCRIPT: &str = "return(redis.call('set',KEYS[1],ARGV[1],'NX','PX',ARGV[2]))";
/// The digest is that of [`LOCK_SCRIPT`].
const EACH_KIND_OF_RULE: &str = "
lock_keys = [{ match = 'fair:*', fair = true }, { match = 'wait:*', wait = '5ms' }, { match = 'lock:*', fair = false }]
[[lock_scripts]]
sha1 = '735b95348d0316b90811d9519f79b7acd33648cd'
value = 1
ttl = 2
arguments = 2
granted = 'OK'
refused = 'nil'
";

fn a_free_lock_is_never_called_busy_when_a_freeze_expires(fixture: &Fixture) {
    let mut client = fixture.client();
    let mut number = 0_u64;
    let mut ttl_ms = 20;
    let script = format!("EVAL {LOCK_SCRIPT} 1 KEY TOKEN 60000");
    let library_calls = ["SET KEY TOKEN NX PX 60000", &script];
    let other_calls = [
        "SETNX KEY TOKEN",
        "LOCK.ACQUIRE KEY TOKEN",
        "LOCK.ACQUIRE KEY TOKEN SHARED",
        "LOCK.ACQUIREALL 2 KEY KEY:2 TOKEN",
    ];
    let attempts = ["lock", "fair", "wait"].into_iter().flat_map(|rule| library_calls.map(|call| (rule, call)));
    let attempts = Vec::from_iter(attempts.chain(other_calls.map(|call| ("lock", call))));
    for (rule, call) in attempts.repeat(4) {
        eventually("an attempt meets the freeze", || {
            assert_eq!(client.run(&format!("LOCK.FREEZE {rule}:* incident-7 TTL {ttl_ms}")).text(), "OK");
            let line = call.replace("KEY ", "KEY:1 ").replace("KEY:", &format!("{rule}:{number}:"));
            let first = number + 1;
            // There is no pause between the attempts, so one is under way when the freeze ends.
            let mut replies = std::iter::repeat_with(|| {
                number += 1;
                client.run(&line.replace("TOKEN", &format!("{number:020}")))
            });
            let reply = replies.find(|reply| *reply != Reply::Error(FROZEN.into())).unwrap();
            assert!(![Reply::Nil, Reply::Int(0)].contains(&reply) && !reply.is_error(""), "{line}: {reply:?}");
            // On a busy machine a short freeze is over before the first attempt.
            ttl_ms = if number > first { (ttl_ms * 3 / 4).max(20) } else { ttl_ms * 2 };
            (number > first).then_some(())
        });
    }
}
