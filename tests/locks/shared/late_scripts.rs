//! A script that admits waiters can run after their owners have got a hold in another way.

use super::{enqueue, hold};
use lockgate_testkit::delaying_relay::{DelayingRelay, Intercept};
use lockgate_testkit::{MultiNodeFixture, RedisServer, Reply, eventually};

#[test]
fn an_answered_call_does_not_change_the_later_lease_of_its_owner() {
    let server = RedisServer::start();
    let relay = DelayingRelay::start(server.addr(), b"late-holder");
    let nodes = MultiNodeFixture::start_with_last_via(server, 2, &relay.url());
    let mut direct = nodes.client(0);
    hold(&mut direct, "k", "bob", "LIMIT 2");
    hold(&mut direct, "k", "late-holder", "LIMIT 2");
    let mut waiter = nodes.client(1);
    let waiter_id = waiter.run("CLIENT ID").int();
    waiter.ask_line("LOCK.ACQUIRE k ann LIMIT 2 TTL 1000 WAIT 600000");
    nodes.await_queued(1, "k", "ann");
    let mut unblocker = nodes.client(1);
    let mut releaser = nodes.client(1);
    // A script that the server has not cached would be sent again.
    releaser.run("LOCK.RELEASE k nobody");
    relay.set_intercept(Intercept::DelayRequest);
    releaser.ask_line("LOCK.RELEASE k late-holder");
    eventually("the release is delayed", || (relay.intercepted_count() > 0).then_some(()));
    assert_eq!(unblocker.run(&format!("CLIENT UNBLOCK {waiter_id}")), Reply::Int(1));
    assert_eq!(waiter.reply(), Reply::Nil);

    direct.releases("k", "bob");
    let fence = hold(&mut direct, "k", "ann", "LIMIT 2 PRIORITY high");
    // The node must not reconnect, or it would kill the connection with the delayed script.
    relay.set_refusing(true);
    relay.close_connections();
    relay.deliver_delayed();
    eventually("the script has run", || (relay.delivered_count() > 0).then_some(()));
    let holders = direct.run("LOCK.HOLDERS k");
    let [ann] = holders.items() else { panic!("{holders:?}") };
    assert_eq!(ann.field("fence").int(), fence);
    assert!(ann.field("ttl").int() > 1000, "{ann:?}");
}

#[test]
fn a_waiter_repeats_the_hold_that_its_owner_got_through_another_node() {
    let nodes = MultiNodeFixture::start(2);
    let mut wire = nodes.client(0);
    hold(&mut wire, "k", "bob", "LIMIT 2");
    hold(&mut wire, "k", "cat", "LIMIT 2");
    let mut ann = enqueue(&nodes.nodes[1], "k", "ann", "LIMIT 2");
    let mut dan = enqueue(&nodes.nodes[1], "k", "dan", "LIMIT 2");
    let fence = wire.run("LOCK.TRANSFER k bob ann").int();
    wire.releases("k", "cat");
    assert_eq!(ann.expect_grant(), fence);
    assert!(dan.expect_grant() > fence);
}
