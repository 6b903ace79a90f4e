//! A former master, or a node, that comes back after a while.

use super::key_states::{Keys, Rule, start_with_rules, take, token};
use lockgate_testkit::client::{LONG_MS, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{FAILOVER_TIMEOUT, Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, RedisServer, Reply, ServerKind, Wire, eventually};
use std::time::Duration;

/// Stands for the passing of an hour since the server's first recovery.
fn age_roster(server: &RedisServer) {
    let mut wire = server.side_wire();
    let first_round = wire.run("HGET lockgate:nodes first_round").text();
    let (epoch, at_s) = first_round.split_once(' ').unwrap();
    let aged = format!("{epoch} {}", at_s.parse::<u64>().unwrap() - 3600);
    wire.call(&["HSET", "lockgate:nodes", "first_round", &aged]);
}

fn start_node_that_waits(deployment: &mut Deployment, number: usize, config: &str) {
    let config = format!("{config}nodes.id = 'n{number}'\nfailover.cold_start_wait = true");
    deployment.nodes[number] = Lockgate::serve(&["--upstream", &deployment.upstream.url_for(number)], Some(&config));
}

/// Asks the second node for Ann's lock while the first, which has its lease, is still cut off.
fn assert_held_before_first_node_reconnects(deployment: &Deployment) {
    const RECONNECT_DELAY: Duration = Duration::from_millis(1500);
    let mut rival = deployment.client(1);
    std::thread::scope(|scope| {
        scope.spawn(|| rival.assert_held("held", "ann"));
        std::thread::sleep(RECONNECT_DELAY);
        deployment.upstream.route(0).heal();
    });
}

#[test]
fn a_name_moves_back_to_a_master_that_has_kept_running() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::Name);
    let mut clients = deployment.clients();
    let mut keys = Keys::default();
    let name = |what: &str, node: usize| format!("{what}-{node}");
    for (node, client) in clients.iter_mut().enumerate() {
        client.acquire(&name("kept", node), "ann");
        client.acquire(&name("released", node), "ann");
        client.acquire(&name("passed-on", node), "ann");
    }
    deployment.upstream.fail(Failure::Takeover);
    (0..2).for_each(|node| _ = deployment.await_grants(node));
    age_roster(deployment.upstream.replica());
    for (node, client) in clients.iter_mut().enumerate() {
        client.release(&name("released", node), "ann");
        client.release(&name("passed-on", 1 - node), "ann");
        client.acquire(&name("passed-on", 1 - node), "bob");
        client.acquire(&name("native", node), "bob");
        client.set_nx(&name("library", node), &token(1), LONG_MS);
        for what in ["kept", "released", "passed-on", "native", "library"] {
            keys.add_in_db(0, &key(&name(what, node)), "while the name was away");
        }
    }
    keys.assert_survive(&mut deployment, Failure::Takeover);
}

#[test]
fn a_new_node_beside_an_empty_master_waits_for_the_node_that_has_the_lease() {
    const GRACE: &str = "failover.grace = '10s'\n";
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 2, GRACE);
    deployment.client(0).acquire("held", "ann");
    deployment.upstream.route(0).cut();
    deployment.nodes[1].kill();
    deployment.upstream.fail(Failure::EmptyRestart);
    start_node_that_waits(&mut deployment, 1, GRACE);
    assert_held_before_first_node_reconnects(&deployment);
}

#[test]
fn a_new_node_beside_a_promoted_replica_without_a_roster_waits_for_the_node_that_has_the_lease() {
    const GRACE_S: u64 = 10;
    let config = format!("failover.grace = '{GRACE_S}s'\n");
    let upstream = Upstream::for_failovers(UpstreamKind::Name);
    upstream.stop_replication();
    let mut deployment = Deployment::start(upstream, 2, &config);
    // The replica's uptime must exceed the grace period, also when it is rounded down.
    std::thread::sleep(Duration::from_secs(GRACE_S + 1));
    let fence = deployment.client(0).acquire("held", "ann");
    deployment.upstream.route(0).cut();
    deployment.nodes[1].kill();
    deployment.upstream.fail(Failure::Crash);
    assert_eq!(deployment.upstream.master().side_wire().run("EXISTS lockgate:nodes").int(), 0);
    start_node_that_waits(&mut deployment, 1, &config);
    assert_held_before_first_node_reconnects(&deployment);
    assert!(deployment.client(1).acquire("next", "bob") > fence);
}

#[test]
fn a_node_with_higher_fences_displaces_no_holder_of_a_node_that_has_never_heard_of_it() {
    let mut deployment = Deployment::for_failovers(UpstreamKind::OneServer);
    (0..2).for_each(|node| _ = deployment.await_grants(node));
    // This moves the fences ahead of the clock.
    deployment.upstream.fail(Failure::EmptyRestart);
    let mut earlier = deployment.client(0);
    let high_fence = earlier.acquire("released", "ann");
    earlier.release("released", "ann");
    earlier.acquire("native", "ann");
    earlier.set_nx("library", &token(1), LONG_MS);
    deployment.upstream.route(0).cut();
    deployment.nodes[1].kill();
    deployment.upstream.fail(Failure::EmptyRestart);
    start_node_that_waits(&mut deployment, 1, "");
    let mut later = deployment.client(1);
    assert!(later.acquire("released", "bob") < high_fence);
    later.acquire("native", "bob");
    later.set_nx("library", &token(2), LONG_MS);
    let mut assert_all_held = || {
        earlier.assert_held("released", "bob");
        earlier.assert_held("native", "bob");
        earlier.assert_held("library", &token(2));
    };

    deployment.upstream.route(0).heal();
    assert_all_held();
    deployment.upstream.stop_replication();
    deployment.upstream.fail(Failure::Crash);
    assert_all_held();
    deployment.upstream.fail(Failure::EmptyRestart);
    assert_all_held();
}

#[test]
fn a_stuck_lock_is_listed_and_can_be_forced_after_the_only_node_has_restarted() {
    let mut deployment = start_with_rules(UpstreamKind::OneServer, ServerKind::Redis70, 1);
    let mut locks: Vec<String> = Rule::ALL.iter().map(|rule| rule.key(1)).collect();
    locks.sort();
    locks.iter().for_each(|lock| take(&mut deployment.client(0), lock, &token(1)));
    deployment.stop_node(0);
    deployment.restart_node(0);
    let mut client = deployment.client(0);
    eventually("all locks are listed", || {
        let page = client.run("LOCK.LIST 0 COUNT 1000");
        let mut listed: Vec<String> = page.items()[1].items().iter().map(|lock| lock.field("key").text()).collect();
        listed.sort();
        (listed == locks).then_some(())
    });
    for lock in &locks {
        assert_eq!(client.run(&format!("LOCK.FORCE {lock}")), Reply::Int(1), "{lock}");
    }
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.await_grants(0);
    assert_eq!(client.run(&format!("EXISTS {}", locks.join(" "))), Reply::Int(0), "a forced lock has returned");
}

#[test]
fn a_transaction_that_reaches_the_former_master_is_not_acknowledged() {
    for (topology, links) in
        [UpstreamKind::Name, UpstreamKind::Sentinel].into_iter().flat_map(|one| [(one, 0), (one, 1)])
    {
        let config = format!("{LONG_GRACE}links.shared = {links}");
        let mut deployment = Deployment::start(Upstream::for_failovers(topology), 2, &config);
        deployment.client(0).set_nx("job", &token(1), LONG_MS);
        let mut holder = deployment.nodes[0].wire();
        holder.run("MULTI");
        holder.run(&format!("PEXPIRE {} {}", key("job"), 2 * LONG_MS));
        if topology == UpstreamKind::Name {
            deployment.upstream.promote_replica();
            (0..2).for_each(|node| deployment.upstream.route(node).set_target(deployment.upstream.master().addr()));
            deployment.upstream.replica().side_wire().run("CLIENT KILL TYPE pubsub");
        } else {
            deployment.upstream.fail(Failure::Planned);
        }
        deployment.await_grants(0);
        holder.ask_line("EXEC");
        let is_extended = holder.try_frame(FAILOVER_TIMEOUT).ok().is_some_and(|reply| reply == b"*1\r\n:1\r\n");
        let left_ms = deployment.upstream.master().side_wire().run(&format!("PTTL {}", key("job"))).int();
        assert_eq!(is_extended, left_ms > LONG_MS as i64, "{topology:?} with {links} shared links");
    }
}

/// Closes the node's links other than those whose last command is one of `kept`, and accepts no new ones.
fn close_other_links(master: &mut Wire, kept: &[&str]) {
    master.run("CONFIG SET maxclients 1");
    let list = master.run("CLIENT LIST").text();
    for line in list.lines().filter(|line| !kept.iter().any(|command| line.contains(&format!(" cmd={command} ")))) {
        let id = line.split(' ').find_map(|field| field.strip_prefix("id=")).unwrap();
        master.run(&format!("CLIENT KILL ID {id}"));
    }
}

#[test]
fn a_guarded_command_is_not_sent_while_only_its_own_link_works() {
    let deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, "links.hold = '100ms'");
    let mut holder = deployment.nodes[0].wire();
    let mut master = deployment.upstream.master().side_wire();
    let guard = format!("LOCK.GUARD {} {}", key("job"), deployment.client(0).acquire("job", "ann"));
    // This leaves an idle dedicated link with the worker of the connection.
    assert_eq!(holder.run(&format!("{guard} INCR writes")), Reply::Int(1));
    close_other_links(&mut master, &["exec"]);
    eventually("the node has lost its links", || matches!(holder.run("LOCK.INFO job"), Reply::Error(_)).then_some(()));
    let reply = holder.run(&format!("{guard} INCR writes"));
    assert!(matches!(&reply, Reply::Error(line) if line.starts_with("UNAVAILABLE")), "{reply:?}");
    assert_eq!(master.run("GET writes").text(), "1");
}

#[test]
fn a_transaction_that_extends_a_lock_is_not_sent_while_only_its_own_link_works() {
    let deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 1, "links.hold = '100ms'");
    let mut master = deployment.upstream.master().side_wire();
    deployment.client(0).set_nx("job", &token(1), LONG_MS);
    let mut holder = deployment.nodes[0].wire();
    let mut other = deployment.nodes[0].wire();
    other.run("PING");
    holder.run("MULTI");
    holder.run(&format!("PEXPIRE {} {}", key("job"), 2 * LONG_MS));
    close_other_links(&mut master, &["pexpire"]);
    eventually("the node has lost its links", || matches!(other.run("LOCK.INFO job"), Reply::Error(_)).then_some(()));
    holder.ask_line("EXEC");
    assert_eq!(holder.try_frame(FAILOVER_TIMEOUT).ok(), None);
    assert!(master.run(&format!("PTTL {}", key("job"))).int() <= LONG_MS as i64);
}
