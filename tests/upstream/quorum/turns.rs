//! The nodes of a quorum take turns, whichever master is down.

use super::*;
use lockgate_testkit::Lockgate;
use std::sync::Mutex;

/// Runs `test` with two nodes: with all masters, with the first one frozen, and with the first or the last one dead.
fn with_each_outage(test: impl Fn(&[&Lockgate; 2], &RedisServer)) {
    for (down, is_frozen) in [(None, false), (Some(0), true), (Some(0), false), (Some(2), false)] {
        let mut quorum = start_initialized_quorum();
        let other = quorum.start_another_node("");
        match down {
            Some(index) if is_frozen => quorum.masters[index].freeze(),
            Some(index) => quorum.masters[index].kill(),
            None => {}
        }
        println!("down: {down:?}, frozen: {is_frozen}");
        test(&[&quorum.lockgate, &other], &quorum.masters[1]);
    }
}

/// Returns the registered rank of each node's best waiter.
fn registrations(master: &RedisServer, key: &str) -> Vec<String> {
    let text = master.side_wire().run(&format!("GETRANGE lockgate:turn:{key} 0 -1")).text();
    text.lines().map(|line| line.split(' ').nth(1).unwrap().to_owned()).collect()
}

/// Sends a call that becomes its node's best waiter, and waits until `master` knows it.
fn queue_as_best(node: &Lockgate, master: &RedisServer, arguments: &str) -> Wire {
    let before = registrations(master, "job");
    let mut wire = node.wire();
    wire.ask_line(&format!("LOCK.ACQUIRE job {arguments} WAIT 60000"));
    eventually("it is registered", || {
        registrations(master, "job").iter().any(|rank| !before.contains(rank)).then_some(())
    });
    wire
}

#[test]
fn three_clients_on_each_node_get_their_turns() {
    with_each_outage(|nodes, master| {
        let grants = Mutex::new(Vec::new());
        let mut gate = nodes[0].wire();
        gate.acquires("job", "gate");
        std::thread::scope(|scope| {
            for number in 0..6 {
                let mut wire = nodes[number % 2].wire();
                let grants = &grants;
                scope.spawn(move || {
                    while grants.lock().unwrap().len() < 90 {
                        let fence = wire.run(&format!("LOCK.ACQUIRE job w{number} WAIT 60000")).int();
                        grants.lock().unwrap().push((fence, number % 2));
                        wire.releases("job", &format!("w{number}"));
                    }
                });
            }
            eventually("both nodes wait", || (registrations(master, "job").len() == 2).then_some(()));
            gate.releases("job", "gate");
        });
        let grants = grants.into_inner().unwrap();
        assert!(grants.is_sorted_by(|one, next| one.0 < next.0), "{grants:?}");
        let on_second: usize = grants.iter().map(|(_, node)| node).sum();
        println!("{} grants to {on_second}", grants.len() - on_second);
        assert!((25..=grants.len() - 25).contains(&on_second), "{grants:?}");
    });
}

#[test]
fn priority_and_then_arrival_decide_across_nodes() {
    with_each_outage(|nodes, master| {
        let mut holder = nodes[0].wire();
        holder.acquires("job", "holder");
        let low = queue_as_best(nodes[0], master, "low PRIORITY low");
        let early = queue_as_best(nodes[1], master, "early");
        let late = queue_as_best(nodes[0], master, "late");
        let critical = queue_as_best(nodes[1], master, "critical PRIORITY critical");
        holder.releases("job", "holder");
        assert_eq!(holder.run("LOCK.ACQUIRE job newcomer"), Reply::Nil);
        for (mut wire, owner) in [(critical, "critical"), (early, "early"), (late, "late"), (low, "low")] {
            wire.expect_grant();
            wire.releases("job", owner);
        }
        eventually("no node is registered", || registrations(master, "job").is_empty().then_some(()));
    });
}

#[test]
fn a_release_notifies_the_next_node_without_the_first_master() {
    let mut quorum = start_initialized_quorum();
    let other = quorum.start_another_node("nodes.id = 'other'");
    quorum.masters[0].kill();
    let master = &quorum.masters[1];
    let mut ann = quorum.lockgate.wire();
    let mut bob = other.wire();
    for (key, release) in [("lock:1", "LOCK.RELEASE lock:1 ann"), ("lock:2", "DEL lock:2")] {
        let mut listener = master.side_wire();
        listener.run("SUBSCRIBE lockgate:turn:other");
        assert_eq!(ann.run(&format!("SET {key} ann NX PX 60000")), OK());
        bob.send_waiting_acquire(key, "bob");
        eventually("bob is registered", || (registrations(master, key).len() == 1).then_some(()));
        assert_eq!(ann.run(release), Reply::Int(1));
        while !listener.reply().items()[2].text().ends_with(&format!(" 0 {key}")) {}
        bob.expect_grant();
    }
}

#[test]
fn a_node_that_stops_with_the_best_waiter_holds_up_nobody() {
    let quorum = start_initialized_quorum();
    let mut other = quorum.start_another_node("");
    let master = &quorum.masters[1];
    let mut holder = quorum.lockgate.wire();
    holder.acquires("job", "holder");
    let _best = queue_as_best(&other, master, "best");
    let mut next = queue_as_best(&quorum.lockgate, master, "next");
    other.kill();
    holder.releases("job", "holder");
    next.expect_grant();
}

#[test]
fn damaged_registrations_block_nobody() {
    let quorum = start_initialized_quorum();
    let mut ann = quorum.lockgate.wire();
    let damages: [&[&str]; 2] =
        [&["SET", "lockgate:turn:job", "x 0 0 99999999999999\n"], &["RPUSH", "lockgate:turn:job", "x"]];
    for damage in damages {
        for master in &quorum.masters {
            master.side_wire().run("DEL lockgate:turn:job");
            master.side_wire().call(damage);
        }
        ann.acquires("job", "ann");
        ann.releases("job", "ann");
    }
}
