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
        ("SUBSCRIBE jobs", "EVAL return(redis.call('publish',ARGV[1],1)) 0 jobs"),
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
    let mut subscribers = Vec::new();
    // Returns whether the subscriber has got a link that was open before.
    let mut subscribe = || {
        let mut subscriber = upstream.connect();
        let newest_id = upstream.server.wire().run("CLIENT ID").int();
        subscriber.run("SUBSCRIBE news");
        subscribers.push(subscriber);
        let list = direct.run("CLIENT LIST TYPE pubsub").text();
        let ids = list.lines().filter_map(|line| line.strip_prefix("id=")?.split(' ').next()?.parse::<i64>().ok());
        ids.max().unwrap() < newest_id
    };
    // These use up any links that other commands have left idle.
    (0..5).for_each(|_| _ = subscribe());
    eventually("a subscriber gets a spare link", || {
        upstream.connect().run("GET other");
        subscribe().then_some(())
    });
}

/// The two commands reach the server on different connections, so a busy machine can still swap them.
#[test]
fn a_blocked_client_is_mostly_served_before_one_that_asks_later() {
    let upstream = DistantUpstream::start();
    let mut other = upstream.connect();
    // They stay blocked, so that no link is reused.
    let mut blocked = Vec::new();
    let mut is_served_first = |round: &u32| {
        let mut client = upstream.connect();
        client.send(format!("BRPOPLPUSH jobs:{round} taken 0\r\nBLPOP never 0\r\n").as_bytes());
        other.send(format!("RPUSH jobs:{round} first\r\nRPOP jobs:{round}\r\n").as_bytes());
        blocked.push(client);
        [other.reply(), other.reply()] == [Reply::Int(1), Reply::Nil]
    };
    let count = (0..40).filter(&mut is_served_first).count();
    assert!(count >= 10, "{count} of 40");
}
