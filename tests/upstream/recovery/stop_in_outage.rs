//! A node that stops releases the `EPHEMERAL` locks of its clients, even if the upstream is away for a moment.

use lockgate_testkit::client::{LONG_MS, key};
use lockgate_testkit::relay::Relay;
use lockgate_testkit::{Lockgate, RedisServer, Wire};
use std::time::Duration;

/// Far longer than a stop takes otherwise.
const OUTAGE: Duration = Duration::from_secs(2);

/// Takes each lock on a connection of its own. There are enough of them to use every worker.
fn hold_ephemeral_locks(node: &Lockgate) -> Vec<Wire> {
    let hold = |number: usize| {
        let mut wire = node.wire();
        wire.run(&format!("LOCK.ACQUIRE {} ann TTL {LONG_MS} EPHEMERAL", key(&number.to_string()))).int();
        wire
    };
    (0..16).map(hold).collect()
}

#[track_caller]
fn assert_all_released(server: &RedisServer) {
    assert_eq!(server.side_wire().run(&format!("KEYS {}", key("*"))).items(), []);
}

#[test]
fn ephemeral_locks_are_released_when_the_upstream_is_back() {
    for config in ["", "failover.reclaim = false", "links.retry_base = '1h'\nlinks.retry_max = '1h'"] {
        let server = RedisServer::start();
        let route = Relay::start(server.addr());
        let url = format!("redis://{}", route.addr());
        let mut node = Lockgate::serve(&["--upstream", &url], Some(&format!("workers = 3\n{config}")));
        let _holders = hold_ephemeral_locks(&node);
        route.cut();
        node.terminate();
        std::thread::sleep(OUTAGE);
        route.heal();
        assert!(node.exit().success());
        assert_all_released(&server);
    }
}

#[test]
fn the_ephemeral_lock_of_a_client_that_outlasts_the_drain_is_released() {
    let server = RedisServer::start();
    let mut node = Lockgate::for_server_with(&server, "drain_timeout = '0s'");
    let mut holders = hold_ephemeral_locks(&node);
    holders[0].ask_line("BLPOP list 0");
    server.await_blocked("blpop", 1);
    node.terminate();
    assert!(node.exit().success());
    assert_all_released(&server);
}
