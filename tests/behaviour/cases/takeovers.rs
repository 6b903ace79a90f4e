//! What follows when a hold is forced, transferred or extended by another connection.

use lockgate_testkit::{Reply, eventually};

use crate::fixture::Fixture;

cases! {
    a_force_and_a_transfer_of_a_renewed_lock_are_logged_with_the_caller_and_the_holder.on_one_node(),
    a_provisional_hold_that_is_extended_or_transferred_takes_part_in_deadlocks.on_one_node(),
}

fn a_force_and_a_transfer_of_a_renewed_lock_are_logged_with_the_caller_and_the_holder(fixture: &Fixture) {
    let suffix = &fixture.namespace.suffix;
    let assert_logged = |key: &str, message: &str, parts: &[&str]| {
        let line = eventually(&format!("the log says: {message}"), || {
            let log = fixture.processes[0].output();
            let is_wanted = |line: &&str| line.contains(&format!("{key}{suffix}")) && line.contains(message);
            log.lines().find(is_wanted).map(|line| line.replace(suffix, ""))
        });
        assert!(parts.iter().all(|part| line.contains(part)), "{line}");
    };
    let mut ann = fixture.client3();
    let mut admin = fixture.client();
    let fence = format!("fence={}", ann.run("LOCK.ACQUIRE forced ann TTL 6000 KEEPALIVE").int());
    assert_eq!(admin.run("LOCK.FORCE forced"), Reply::Int(1));
    assert_logged("forced", "was taken from its holder", &["WARN", "owner=ann", &fence, "by=", "user=default"]);
    assert_logged("forced", "a renewed lock was lost", &["WARN", "owner=ann", &fence]);
    assert!(matches!(ann.reply(), Reply::Push(_)));
    ann.run("LOCK.ACQUIRE moved ann KEEPALIVE").int();
    let fence = format!("fence={}", admin.run("LOCK.TRANSFER moved ann bob").int());
    assert_logged("moved", "to=bob", &["INFO", "from=ann", &fence]);
}

fn a_provisional_hold_that_is_extended_or_transferred_takes_part_in_deadlocks(fixture: &Fixture) {
    let suffix = &fixture.namespace.suffix;
    for (owner, command) in [("ann", "LOCK.EXTEND a ann 60000"), ("cat", "LOCK.TRANSFER a cat ann")] {
        let mut ann = fixture.client();
        let mut bob = fixture.client();
        // Where `LOCK.ACQUIREALL` takes several steps, it keeps such a value for a round trip.
        ann.wire().run(&format!("LOCK.ACQUIRE a{suffix} {owner}{suffix} TTL 60000 META lockgate:bridge")).int();
        assert!(fixture.client().run(command).int() > 0);
        bob.acquires("b", "bob");
        bob.ask_line("LOCK.ACQUIRE a bob WAIT 60000 PRIORITY high");
        fixture.await_waiters("a", 1);
        let reply = ann.run("LOCK.ACQUIRE b ann WAIT 15000");
        assert!(reply.is_error("DEADLOCK"), "after {command}: {reply:?}");
        ann.releases("a", "ann");
        bob.expect_grant();
        assert_eq!(bob.run("LOCK.RELEASEALL 2 a b bob"), Reply::Int(2));
        ["a", "b"].iter().for_each(|key| fixture.await_free(key));
    }
}
