//! Since Redis 7, the ACL line `~* +@all` gives no channels. The nodes then find each other through the roster.

use std::time::Duration;

use lockgate_testkit::client::{Client, key};
use lockgate_testkit::tools::signal;
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, Reply, ServerKind, eventually};
use nix::sys::signal::Signal;

/// Shorter than the default `failover.grace`.
const PAUSE: Duration = Duration::from_secs(2);

fn start(topology: UpstreamKind, config: &str) -> ([Lockgate; 2], Upstream) {
    let user: Vec<&str> = "--user node on >secret ~* +@all".split(' ').collect();
    let upstream = Upstream::for_failovers_with(topology, ServerKind::Redis70, &user);
    if topology == UpstreamKind::Cluster {
        upstream
            .cluster()
            .servers
            .iter()
            .for_each(|server| _ = server.side_wire().run("ACL SETUSER node on >secret ~* +@all"));
    }
    let nodes = [0, 1].map(|number| {
        let url = upstream.url_for(number).replace("://", "://node:secret@");
        let node = Lockgate::serve(&["--upstream", &url], Some(config));
        node.await_log("node messages are unavailable");
        node
    });
    (nodes, upstream)
}

fn a_recovery_waits_for_a_paused_node(topology: UpstreamKind, failure: Failure, holder: usize) {
    let (nodes, mut upstream) = start(topology, "failover.grace = '20s'");
    let names: Vec<String> = (0..15).map(|number| format!("held-{number}")).collect();
    Client::new(&nodes[0]).acquire("first", "ann");
    let mut other = Client::new(&nodes[1 - holder]);
    other.acquire("own", "bob");
    let mut client = Client::new(&nodes[holder]);
    client.acquire("second", "ann");
    upstream.stop_replication();
    names.iter().for_each(|name| _ = client.acquire(name, "ann"));
    signal(nodes[holder].pid(), Signal::SIGSTOP);
    upstream.fail(failure);
    assert_eq!(
        upstream.master().side_wire().run(&format!("EXISTS {}", key(&names[0]))),
        Reply::Int(0),
        "Redis has lost it"
    );
    let mut bob = nodes[1 - holder].wire();
    bob.ask_line(&format!("LOCK.ACQUIRE {} bob", key(&names[0])));
    let early = bob.try_frame(PAUSE).map(|frame| Reply::parse(&frame));
    assert!(!matches!(early, Ok(Reply::Int(_))), "a second holder");
    signal(nodes[holder].pid(), Signal::SIGCONT);
    names.iter().for_each(|name| other.assert_held(name, "ann"));
    client.assert_held("own", "bob");
}

#[test]
fn a_recovery_waits_for_the_node_that_came_first() {
    a_recovery_waits_for_a_paused_node(UpstreamKind::OneServer, Failure::EmptyRestart, 0);
}

#[test]
fn a_recovery_waits_for_the_node_that_came_last() {
    a_recovery_waits_for_a_paused_node(UpstreamKind::OneServer, Failure::EmptyRestart, 1);
}

#[test]
fn a_recovery_waits_for_a_paused_node_in_a_cluster() {
    a_recovery_waits_for_a_paused_node(UpstreamKind::Cluster, Failure::Crash, 1);
}

#[test]
fn the_locks_of_a_node_that_stops_or_crashes_are_taken_over() {
    for end in [Signal::SIGTERM, Signal::SIGKILL] {
        let config = "failover.grace = '1s'\nnodes.heartbeat = '200ms'\nnodes.timeout = '1s'";
        let ([mut leaving, staying], mut upstream) = start(UpstreamKind::OneServer, config);
        let mut client = Client::new(&staying);
        client.acquire_for_a_minute("own", "bob");
        Client::new(&leaving).acquire("held", "ann");
        eventually("both nodes have stored their names", || {
            let fields = upstream.master().side_wire().run("HGETALL lockgate:nodes");
            let has_one_name =
                |pair: &&[Reply]| pair[0].text().starts_with("mark:") && pair[1].text().ends_with(" 0 0 1");
            (fields.items().chunks(2).filter(has_one_name).count() == 2).then_some(())
        });
        signal(leaving.pid(), end);
        leaving.exit();
        staying.await_log("took over the leases");
        eventually("all locks are protected", || {
            (client.run("LOCK.HEALTH").field("unprotected_locks").int() == 0).then_some(())
        });
        upstream.fail(Failure::EmptyRestart);
        client.assert_held("held", "ann");
    }
}

#[test]
fn a_round_for_a_moved_slot_does_not_wait_in_vain() {
    let (nodes, upstream) = start(UpstreamKind::Cluster, "failover.grace = '200s'");
    let [mut ann, mut bob] = nodes.each_ref().map(Client::new);
    ann.acquire("of-ann", "ann");
    bob.acquire("of-bob", "bob");
    let cluster = upstream.cluster();
    let moved = key("of-ann");
    cluster.migrate_slot(&moved, (cluster.master_of(&moved) + 1) % cluster.masters);
    bob.assert_held("of-ann", "ann");
    ann.release("of-ann", "ann");
    bob.acquire("of-ann", "bob");
}
