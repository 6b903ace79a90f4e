//! A node that stops in an orderly way passes its leases on, and nobody waits for it afterwards.

use super::client::{Client, LONG_MS};
use super::deployment::{Deployment, LONG_GRACE};
use super::upstream::{Failure, Topology, Upstream};

/// A peer that has not used locks yet forgets the ends of shorter values, which many clients may share.
const TOKEN: &str = "a-token-of-16-bytes";

/// Changes locks through `node` that the snapshot lacks, lets `stop` end the node, and checks them after a restart.
fn assert_locks_outlive(mut deployment: Deployment, node: usize, stop: impl FnOnce(&mut Deployment)) {
    let mut client = deployment.client(node);
    client.acquire("released", "ann");
    client.set_nx("library-released", TOKEN, LONG_MS);
    deployment.upstream.stop_replication();
    client.release("released", "ann");
    client.release_by_script("library-released", TOKEN);
    let fence = client.acquire("held", "ann");
    client.set_nx("library-held", TOKEN, LONG_MS);
    drop(client);
    stop(&mut deployment);
    deployment.upstream.fail(Failure::Crash);
    let mut client = Client::new(&deployment.nodes[0]);
    client.assert_held("held", "ann");
    client.assert_held("library-held", TOKEN);
    client.assert_free("released");
    client.assert_free("library-released");
    assert_eq!(client.acquire("held", "ann"), fence);
}

#[test]
fn a_peer_restores_the_locks_of_a_stopped_node() {
    assert_locks_outlive(Deployment::start(Topology::Single), 1, |deployment| {
        deployment.nodes[1].terminate();
        assert!(deployment.nodes[1].exit().success());
    });
}

#[test]
fn a_successor_restores_the_locks_of_the_node_that_it_took_over() {
    let deployment = Deployment::start_with(Upstream::start(Topology::Single), 1, LONG_GRACE);
    assert_locks_outlive(deployment, 0, |deployment| deployment.take_over(0));
}

#[test]
fn locks_stay_protected_while_all_nodes_are_replaced_in_turn() {
    let mut deployment = Deployment::start(Topology::Single);
    deployment.client(0).acquire("of-a", "ann");
    deployment.client(1).acquire("of-b", "bob");
    for node in 0..2 {
        deployment.nodes[node].terminate();
        deployment.nodes[node].exit();
        deployment.restart_node(node);
        deployment.await_discovery();
    }
    deployment.upstream.fail(Failure::EmptyRestart);
    deployment.client(1).assert_held("of-a", "ann");
    deployment.client(0).assert_held("of-b", "bob");
}
