//! The messages between nodes in a recovery grow with their number, not with its square.

use lockgate_testkit::{Lockgate, RedisServer, Reply, eventually};

use lockgate_testkit::client::Client;

const NODES: usize = 16;

/// Heartbeats are left out, because their number depends on how long the test takes.
#[test]
fn a_recovery_needs_few_introductions_and_queries_from_each_node() {
    let mut server = RedisServer::start();
    let config = "workers = 1\nnodes = { heartbeat = '1m', timeout = '10m' }";
    let nodes = [(); NODES].map(|()| Lockgate::for_server_with(&server, config));
    let mut clients = nodes.each_ref().map(Client::new);
    for (number, client) in clients.iter_mut().enumerate() {
        eventually("the nodes know one another", || (client.run("LOCK.NODES").items().len() == NODES).then_some(()));
        client.acquire_for_a_minute(&format!("before-{number}"), "ann");
    }

    server.restart_empty();
    for (number, client) in clients.iter_mut().enumerate() {
        client.acquire_for_a_minute(&format!("after-{number}"), "ann");
    }
    let stats = server.wire().run("INFO commandstats").text();
    let calls = stats.split_once("cmdstat_publish:calls=").and_then(|(_, rest)| rest.split_once(','));
    let messages: usize = calls.unwrap().0.parse().unwrap();
    assert!(messages <= 20 * NODES, "{messages} messages");

    // Each node answers only a peer that has introduced itself.
    let mut waiters = nodes.each_ref().map(Lockgate::wire);
    clients[0].run("LOCK.ACQUIRE queue holder");
    waiters
        .iter_mut()
        .enumerate()
        .for_each(|(number, wire)| wire.ask_line(&format!("LOCK.ACQUIRE queue w{number} WAIT 600000")));
    for client in &mut clients {
        eventually("all peers answer", || {
            (client.run("LOCK.INFO queue").field("waiters") == Reply::Int(NODES as i64)).then_some(())
        });
    }
}
