//! Two deployments that share a server, and name different databases in their URLs.

use lockgate_testkit::client::{Client, key};
use lockgate_testkit::deployment::{Deployment, LONG_GRACE};
use lockgate_testkit::upstream::{Failure, Upstream, UpstreamKind};
use lockgate_testkit::{Lockgate, Reply, eventually};

/// Nodes 0 and 1 use database 1, and nodes 2 and 3 database 2. Each holds a lock with its number.
fn start() -> Deployment {
    let mut deployment = Deployment::start(Upstream::for_failovers(UpstreamKind::OneServer), 0, "");
    for node in 0..4 {
        let db = 1 + node / 2;
        let url = format!("{}/{db}", deployment.upstream.url_for(node % 2));
        // The nodes of the two databases alternate in the order of their IDs.
        let config = format!("{LONG_GRACE}default_db = {db}\nnodes.id = 'n{}-{node}'", node % 2);
        deployment.nodes.push(Lockgate::serve(&["--upstream", &url], Some(&config)));
    }
    deployment.await_discovery();
    (0..4).for_each(|node| _ = deployment.client(node).acquire(&node.to_string(), "ann"));
    deployment
}

#[test]
fn a_recovery_waits_only_for_the_nodes_of_its_database() {
    let mut deployment = start();
    deployment.upstream.fail(Failure::EmptyRestart);
    for node in 0..4 {
        let mut client = deployment.client(node);
        client.acquire(&format!("new-{node}"), "bob");
        client.assert_held(&(node ^ 1).to_string(), "ann");
    }
}

#[test]
fn a_node_that_stops_passes_its_leases_on_within_its_database() {
    let mut deployment = start();
    deployment.stop_node(0);
    deployment.stop_node(2);
    deployment.upstream.fail(Failure::EmptyRestart);
    for node in [1, 3] {
        deployment.client(node).assert_held(&(node - 1).to_string(), "ann");
    }
}

#[test]
fn sentinel_clients_are_sent_only_to_nodes_of_their_database() {
    let deployment = start();
    let master = Client::new(&deployment.nodes[3]).run("SENTINEL get-master-addr-by-name mymaster");
    assert_eq!(master.items()[1], Reply::bulk(deployment.nodes[2].addr().port().to_string()));
}

#[test]
fn nodes_whose_clients_share_a_database_recover_together() {
    let mut deployment = start();
    let mut holder = deployment.nodes[0].wire();
    holder.run("SELECT 0");
    holder.run(&format!("LOCK.ACQUIRE {} ann TTL 60000", key("shared"))).int();
    deployment.nodes.iter().for_each(|node| _ = node.await_log("recover together from now on"));
    // Node 0 and its partner are late for a recovery that does not wait for them.
    (0..2).for_each(|node| deployment.pause(node));
    deployment.upstream.fail(Failure::EmptyRestart);
    let mut rival = deployment.nodes[2].wire();
    rival.run("SELECT 0");
    rival.ask_line(&format!("LOCK.ACQUIRE {} bob", key("shared")));
    let mut master = deployment.upstream.master().side_wire();
    eventually("the round waits for node 0", || {
        master
            .run("HKEYS lockgate:nodes")
            .items()
            .iter()
            .any(|field| field.text().starts_with("node:n0-0:"))
            .then_some(())
    });
    (0..2).for_each(|node| deployment.resume(node));
    assert!(!matches!(rival.reply(), Reply::Int(_)));
    assert!(master.run(&format!("GET {}", key("shared"))).text().starts_with("ann"));
}
