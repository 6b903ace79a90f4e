//! A lock is restored even if its node never saw the reply of the script that granted it.

use lockgate_testkit::client::{Client, LONG_MS, key};
use lockgate_testkit::relay::{Intercept, Interceptor};
use lockgate_testkit::{MultiNodeFixture, RedisServer};

#[test]
fn a_grant_that_was_read_from_the_key_survives_an_empty_restart() {
    let server = RedisServer::start();
    // Only a release has the owner as an argument and no lease behind it.
    let interceptor = Interceptor::start(server.addr(), b"\r\nreleaser\r\n$4\r\n");
    let mut fixture = MultiNodeFixture::start_with_last_via(server, 1, &interceptor.relay.url());
    let mut client = Client::new(&fixture.nodes[0]);
    for (name, intercept) in [("loads-scripts", Intercept::Forward), ("job", Intercept::DropReplies)] {
        client.acquire(name, "releaser");
        let mut waiter = fixture.enqueue(0, &key(name), "ann", &format!("TTL {LONG_MS}"));
        interceptor.set_intercept(intercept);
        let mut releaser = fixture.client(0);
        releaser.ask_line(&format!("LOCK.RELEASE {} releaser", key(name)));
        waiter.expect_grant();
    }
    assert_eq!(interceptor.intercepted_count(), 1);
    fixture.server.restart_empty();
    interceptor.relay.close_links();
    client.assert_held("job", "ann");
}
