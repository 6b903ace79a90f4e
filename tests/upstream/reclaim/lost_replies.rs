//! A lock is restored even if its node never saw the reply of the script that granted it.

use super::client::{Client, LONG_MS, key};
use lockgate_testkit::delaying_relay::{DelayingRelay, Intercept};
use lockgate_testkit::{MultiNodeFixture, RedisServer};

#[test]
fn a_grant_that_was_read_from_the_key_survives_an_empty_restart() {
    let server = RedisServer::start();
    // Only a release has the owner as an argument and no lease behind it.
    let relay = DelayingRelay::start(server.addr(), b"\r\nreleaser\r\n$4\r\n");
    let mut fixture = MultiNodeFixture::start_with_last_via(server, 1, &relay.url());
    let mut client = Client::new(&fixture.nodes[0]);
    for (name, intercept) in [("loads-scripts", Intercept::Forward), ("job", Intercept::DropReplies)] {
        client.acquire(name, "releaser");
        let mut waiter = fixture.enqueue(0, &key(name), "ann", &format!("TTL {LONG_MS}"));
        relay.set_intercept(intercept);
        let mut releaser = fixture.client(0);
        releaser.ask_line(&format!("LOCK.RELEASE {} releaser", key(name)));
        waiter.expect_grant();
    }
    assert_eq!(relay.intercepted_count(), 1);
    fixture.server.restart_empty();
    relay.close_connections();
    client.assert_held("job", "ann");
}
