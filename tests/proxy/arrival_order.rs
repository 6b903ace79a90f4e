//! A command that has to wait for its dedicated link is not overtaken by a later one of another connection.

use lockgate_testkit::relay::Relay;
use lockgate_testkit::{Lockgate, RedisServer, Reply, Wire, eventually};
use std::time::Duration;

/// A node on which opening a link takes far longer than forwarding a command.
struct DistantUpstream {
    node: Lockgate,
    _relay: Relay,
    server: RedisServer,
}

impl DistantUpstream {
    fn start() -> Self {
        let server = RedisServer::start();
        let relay = Relay::start(vec![server.addr()]);
        relay.delay_replies(Duration::from_millis(10));
        let node = Lockgate::serve(&["--upstream", &format!("redis://{}", relay.addr())], Some("workers = 1"));
        DistantUpstream { node, _relay: relay, server }
    }

    fn connect(&self) -> Wire {
        let mut wire = self.node.wire();
        wire.run("PING");
        wire
    }
}

#[test]
fn a_message_reaches_a_subscriber_that_has_not_waited_for_its_reply() {
    let upstream = DistantUpstream::start();
    let mut publisher = upstream.connect();
    // They stay subscribed, so that no link is reused.
    let mut subscribers = Vec::new();
    for (subscribe, publish) in [
        ("SUBSCRIBE news", "PUBLISH news hello"),
        ("PSUBSCRIBE sp*", "PUBLISH sport hello"),
        ("SSUBSCRIBE shard", "SPUBLISH shard hello"),
        ("SUBSCRIBE jobs", r#"EVAL "return redis.call('publish', ARGV[1], 1)" 0 jobs"#),
    ] {
        let mut subscriber = upstream.connect();
        subscriber.ask_line(subscribe);
        assert_eq!(publisher.run(publish), Reply::Int(1), "{subscribe}");
        subscribers.push(subscriber);
    }
}

#[test]
fn a_link_is_ready_for_the_next_subscriber() {
    let upstream = DistantUpstream::start();
    let mut direct = upstream.server.wire();
    let (mut first, mut second) = (upstream.connect(), upstream.connect());
    // A database of their own tells their links from the others.
    for subscriber in [&mut first, &mut second] {
        subscriber.run("SELECT 5");
    }
    let mut links = || -> Vec<String> {
        let list = direct.run("CLIENT LIST").text();
        list.lines().filter(|line| line.contains(" db=5 ")).map(str::to_owned).collect()
    };
    first.run("GET other");
    let before = links().len();
    first.run("SUBSCRIBE news");
    eventually("a spare link is open", || (links().len() >= before + 2).then_some(()));
    let ids_before: Vec<String> = links().iter().map(|line| line.split(' ').next().unwrap().to_owned()).collect();
    // The rest of its handshake takes fewer round trips than these.
    (0..20).for_each(|_| drop(second.run("GET other")));
    second.run("SUBSCRIBE news");
    let subscribed: Vec<String> = links().into_iter().filter(|line| line.contains(" sub=1 ")).collect();
    assert_eq!(subscribed.len(), 2);
    assert!(subscribed.iter().all(|line| ids_before.iter().any(|id| line.starts_with(&format!("{id} ")))));
}

#[test]
fn a_blocked_client_is_served_before_one_that_asks_later() {
    let upstream = DistantUpstream::start();
    let (mut blocked, mut other) = (upstream.connect(), upstream.connect());
    blocked.ask_line("BRPOPLPUSH jobs taken 0");
    other.send(b"RPUSH jobs first\r\nRPOP jobs\r\n");
    assert_eq!([other.reply(), other.reply()], [Reply::Int(1), Reply::Nil]);
    assert_eq!(blocked.reply().text(), "first");
}
