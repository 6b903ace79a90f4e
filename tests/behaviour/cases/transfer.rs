//! `LOCK.TRANSFER` and `LOCK.FORCE`, which take a lock from its holder.

use lockgate_testkit::Reply;

use super::renewal::read_lock_lost;
use crate::exclusions::{ATOMIC_HAND_OVER, IMPORT};
use crate::fixture::Fixture;

cases! {
    a_transfer_gives_the_lock_to_another_under_a_new_fence,
    a_transfer_bypasses_the_queue_and_a_release_does_not,
    a_lock_of_set_nx_can_be_transferred_and_data_cannot,
    a_forced_lock_goes_to_the_next_in_line_and_its_holder_is_told.in_one_slot(),
    a_force_with_an_owner_ends_only_that_hold,
    an_import_creates_a_hold_as_it_is_described_unless_there_is_no_room.except(IMPORT),
}

fn an_import_creates_a_hold_as_it_is_described_unless_there_is_no_room(fixture: &Fixture) {
    let mut client = fixture.client();
    assert_eq!(client.run("LOCK.IMPORT job ann TTL 60000 FENCE 17 SINCE 5000 PRIORITY high META note"), Reply::Int(17));
    let info = client.run("LOCK.INFO job");
    assert_eq!(["owner", "priority", "meta"].map(|name| info.field(name).text()), ["ann", "high", "note"]);
    assert_eq!(["fence", "acquired_at"].map(|name| info.field(name).int()), [17, 5000]);
    assert_eq!(client.run("LOCK.IMPORT job bob TTL 60000 SHARED"), Reply::Nil);
    client.run("LOCK.IMPORT readers ann TTL 60000 SHARED").int();
    client.run("LOCK.IMPORT pool ann TTL 60000 LIMIT 3 PERMITS 2").int();
    assert_eq!(client.run("LOCK.IMPORT pool bob TTL 60000 LIMIT 3 PERMITS 2"), Reply::Nil);
    assert_eq!(client.run("LOCK.IMPORT lock:1 token PLAIN TTL 60000"), Reply::Int(0));
    assert_eq!(client.run("GET lock:1").text(), "token");
}

fn a_transfer_gives_the_lock_to_another_under_a_new_fence(fixture: &Fixture) {
    let mut client = fixture.client();
    let first = client.run("LOCK.ACQUIRE orders:1 ann TTL 60000 PRIORITY high META note").int();
    let second = client.run("LOCK.TRANSFER orders:1 ann bob").int();
    assert!(second > first);
    let info = client.run("LOCK.INFO orders:1");
    assert_eq!((info.field("owner"), info.field("fence")), (Reply::bulk("bob"), Reply::Int(second)));
    assert_eq!((info.field("priority").text(), info.field("meta").text()), ("high".into(), "note".into()));
    assert!(info.field("ttl").int() > 50_000, "the rest of the lease stays");
    assert_eq!(client.run("LOCK.RELEASE orders:1 ann"), Reply::Int(0));
    assert_eq!(client.run("LOCK.TRANSFER orders:1 ann cat"), Reply::Nil);
    assert_eq!(client.run(&format!("LOCK.TRANSFER orders:1 bob cat FENCE {first}")), Reply::Nil);
    let third = client.run(&format!("LOCK.TRANSFER orders:1 bob cat FENCE {second} TTL 5000")).int();
    assert!(third > second && fixture.lease_ms("orders:1") <= 5000);
    assert_eq!(client.run("LOCK.TRANSFER nothing ann bob"), Reply::Nil);
    client.releases("orders:1", "cat");
    assert!(client.acquires("orders:1", "dan") > third);
}

fn a_transfer_bypasses_the_queue_and_a_release_does_not(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut waiter = fixture.client();
    let first = ann.acquires("orders:1", "ann");
    waiter.send_waiting_acquire("orders:1", "eve");
    fixture.await_waiters("orders:1", 1);
    let second = ann.run("LOCK.TRANSFER orders:1 ann bob TTL 60000").int();
    waiter.assert_waiting();
    ann.releases("orders:1", "bob");
    assert!(waiter.expect_grant() > second && second > first);
}

fn a_lock_of_set_nx_can_be_transferred_and_data_cannot(fixture: &Fixture) {
    let mut client = fixture.client();
    fixture.direct_client().run("SET lock:1 token NX PX 60000");
    fixture.direct_client().run("SET lock:2 forever NX");
    fixture.direct_client().run("SET data ann");
    fixture.direct_client().run("LPUSH list ann");
    assert!(client.run("LOCK.TRANSFER lock:1 token bob").int() > 0);
    assert_eq!(client.run("LOCK.INFO lock:1").field("owner"), Reply::bulk("bob"));
    assert!(client.run("LOCK.TRANSFER lock:2 forever bob").int() > 0);
    assert_eq!(fixture.lease_ms("lock:2"), -1);
    assert_eq!(client.run("LOCK.TRANSFER data ann bob"), Reply::Error("ERR 'data' is not a lock".into()));
    assert!(client.run("LOCK.TRANSFER list ann bob").is_error("WRONGTYPE"));
    for line in ["LOCK.TRANSFER k a b TTL", "LOCK.TRANSFER k a b TTL 5 TTL 5", "LOCK.TRANSFER k a b WAIT 5"] {
        assert!(client.run(line).is_error("ERR syntax error at '"), "{line}");
    }
}

fn a_forced_lock_goes_to_the_next_in_line_and_its_holder_is_told(fixture: &Fixture) {
    let mut ann = fixture.client3();
    let mut admin = fixture.client();
    let mut waiter = fixture.client();
    let fence = ann.run("LOCK.ACQUIRE orders:1 ann TTL 3000 KEEPALIVE").int();
    waiter.send_waiting_acquire("orders:1", "eve");
    fixture.await_waiters("orders:1", 1);
    assert_eq!(admin.run("LOCK.FORCE orders:1"), Reply::Int(1));
    assert!(waiter.expect_grant() > fence);
    let (key, owner, reason) = read_lock_lost(&mut ann);
    assert_eq!([key, owner], ["orders:1", "ann"]);
    assert!(reason == "taken" || (reason == "freed" && !fixture.supports(ATOMIC_HAND_OVER)), "{reason}");
    assert_eq!(ann.run("LOCK.RELEASE orders:1 ann"), Reply::Int(0));
    waiter.releases("orders:1", "eve");
    assert_eq!(admin.run("LOCK.FORCE orders:1"), Reply::Int(0));
    fixture.direct_client().run("SET lock:1 somebody NX");
    fixture.direct_client().run("SET data something");
    fixture.direct_client().run("LPUSH list a");
    assert_eq!(admin.run("LOCK.FORCE lock:1"), Reply::Int(1));
    assert_eq!(admin.run("LOCK.FORCE data"), Reply::Error("ERR 'data' is not a lock".into()));
    assert!(admin.run("LOCK.FORCE list").is_error("WRONGTYPE"));
    assert_eq!(fixture.direct_client().run("EXISTS lock:1 data list"), Reply::Int(2));
}

fn a_force_with_an_owner_ends_only_that_hold(fixture: &Fixture) {
    let mut admin = fixture.client();
    let mut waiter = fixture.client();
    let fence = admin.acquires("orders:1", "ann");
    waiter.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    assert_eq!(admin.run("LOCK.FORCE orders:1 OWNER bob"), Reply::Int(0));
    assert_eq!(admin.run(&format!("LOCK.FORCE orders:1 OWNER ann FENCE {}", fence - 1)), Reply::Int(0));
    assert_eq!(admin.run(&format!("LOCK.FORCE orders:1 OWNER ann FENCE {fence}")), Reply::Int(1));
    assert!(waiter.expect_grant() > fence);
    assert_eq!(admin.run("LOCK.FORCE orders:1 OWNER ann"), Reply::Int(0));

    admin.run("SET lock:1 token NX PX 60000");
    assert_eq!(admin.run("LOCK.FORCE lock:1 OWNER token"), Reply::Int(1));
    for reader in ["ann", "bob"] {
        admin.run(&format!("LOCK.ACQUIRE readers {reader} TTL 60000 SHARED")).int();
    }
    assert_eq!(admin.run("LOCK.FORCE readers OWNER ann"), Reply::Int(1));
    assert_eq!(admin.run("LOCK.INFO readers").field("owners").items(), [Reply::bulk("bob")]);
}
