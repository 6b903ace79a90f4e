//! A rule's `release_delay`.

use std::time::{Duration, Instant};

use lockgate_testkit::{Reply, eventually};

use crate::fixture::Fixture;

const RULES: &str =
    "[[lock_keys]]\nmatch = 'long*'\nrelease_delay = '10m'\n[[lock_keys]]\nmatch = 'short*'\nrelease_delay = '300ms'\n";

cases! {
    a_lock_outlasts_its_connection_by_the_delay_whatever_its_lease.with_config(RULES),
    an_owner_that_returns_in_time_keeps_its_lock.with_config(RULES),
}

fn a_lock_outlasts_its_connection_by_the_delay_whatever_its_lease(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.run("LOCK.ACQUIRE long ann TTL 10000 EPHEMERAL").int();
    ann.run("LOCK.ACQUIRE short ann TTL 600000 EPHEMERAL").int();
    let closed_at = Instant::now();
    drop(ann);
    bob.run("LOCK.ACQUIRE short bob WAIT 15000").int();
    assert!(closed_at.elapsed() >= Duration::from_millis(300));
    eventually("the lease covers the delay", || (bob.run("LOCK.INFO long").field("ttl").int() > 500_000).then_some(()));
    // A release is never delayed.
    bob.releases("long", "ann");
    bob.acquires("long", "bob");
}

fn an_owner_that_returns_in_time_keeps_its_lock(fixture: &Fixture) {
    let mut first = fixture.client();
    let mut second = fixture.client();
    for key in ["short:kept", "short:left"] {
        first.run(&format!("LOCK.ACQUIRE {key} ann TTL 600000 EPHEMERAL")).int();
    }
    drop(first);
    let fence = second.run("LOCK.ACQUIRE short:kept ann TTL 600000").int();
    fixture.await_free("short:left");
    assert_eq!(second.run(&format!("LOCK.OBSERVE short:kept {fence} WAIT 100")), Reply::Nil);
}
