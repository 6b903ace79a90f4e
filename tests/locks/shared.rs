//! Shared and counted locks: `SHARED`, `LIMIT`, `PERMITS` and `LOCK.HOLDERS`.

mod bad_input;
mod contention;
mod holds;
mod late_scripts;
mod model;
mod order;
mod tools;

use lockgate_testkit::{Lockgate, Profile, Reply, Wire, eventually};

/// A stock server, and those with the least to offer.
const SERVERS: [Profile; 3] = [Profile::ELASTICACHE, Profile::RESP2_ONLY, Profile::NO_TIME];

/// Acquires a hold that outlasts the test, and returns its fence.
#[track_caller]
fn hold(wire: &mut Wire, key: &str, owner: &str, options: &str) -> i64 {
    wire.run(format!("LOCK.ACQUIRE {key} {owner} TTL 600000 {options}").trim_end()).int()
}

/// Returns a new client once its call waits.
#[track_caller]
fn enqueue(node: &Lockgate, key: &str, owner: &str, options: &str) -> Wire {
    let (mut waiter, mut observer) = (node.wire(), node.wire());
    waiter.ask_line(format!("LOCK.ACQUIRE {key} {owner} TTL 600000 WAIT 600000 {options}").trim_end());
    eventually(&format!("{owner} waits"), || {
        matches!(observer.run(&format!("LOCK.POSITION {key} {owner}")), Reply::Int(1..)).then_some(())
    });
    waiter
}

/// The holders in the order of their fences.
#[track_caller]
fn holders(wire: &mut Wire, key: &str) -> Vec<String> {
    wire.run(&format!("LOCK.HOLDERS {key}")).items().iter().map(|hold| hold.field("owner").text()).collect()
}

#[track_caller]
fn await_holders(wire: &mut Wire, key: &str, owners: &[&str]) {
    eventually(&format!("{owners:?} hold {key}"), || (holders(wire, key) == owners).then_some(()));
}
