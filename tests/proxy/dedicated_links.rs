//! Opening a dedicated link takes time. No message overtakes a subscription meanwhile, and nobody else waits for it.

use lockgate_testkit::relay::Relay;
use lockgate_testkit::{Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, Wire, command, eventually};
use std::collections::BTreeSet;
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
        let relay = Relay::start(server.addr());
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

#[test]
fn workers_that_block_in_a_loop_keep_their_links() {
    const WORKERS: usize = 24;
    let upstream = DistantUpstream::start();
    let mut direct = upstream.server.wire();
    let mut workers = Vec::from_iter((0..WORKERS).map(|_| upstream.connect()));
    // All block at once, so that each needs a link.
    let mut run_round = |direct: &mut Wire| {
        workers.iter_mut().for_each(|worker| worker.ask_line("BRPOP jobs 0"));
        upstream.server.await_blocked("brpop", WORKERS);
        let list = direct.run("CLIENT LIST").text();
        direct.run(&format!("LPUSH jobs{}", " job".repeat(WORKERS)));
        workers.iter_mut().for_each(|worker| assert_eq!(worker.reply().items()[1], Reply::bulk("job")));
        let blocked = list.lines().filter(|line| line.contains(" flags=b "));
        BTreeSet::from_iter(blocked.map(|line| line.split(' ').next().unwrap().to_owned()))
    };
    let links = run_round(&mut direct);
    assert_eq!(links.len(), WORKERS);
    for _ in 0..3 {
        assert_eq!(run_round(&mut direct), links);
    }
}

#[test]
fn a_whole_transaction_needs_no_link_of_its_own_and_never_leaves_a_shared_one_in_it() {
    let transaction = ["MULTI", "INCR k", "EXEC"].map(|line| command(&Vec::from_iter(line.split(' ')))).concat();
    let server = RedisServer::start();
    let node = Lockgate::for_server_with(&server, "workers = 1\nlinks.own_max = 1");
    let mut subscriber = node.wire();
    let mut ann = node.wire();
    subscriber.run("SUBSCRIBE news");
    ann.send(&transaction.repeat(2));
    assert_eq!(ann.frames(6), b"+OK\r\n+QUEUED\r\n*1\r\n:1\r\n+OK\r\n+QUEUED\r\n*1\r\n:2\r\n");

    // Without `COMMAND`, the node cannot know that this server will keep the transaction open.
    let arguments = ["--rename-command", "EXEC", "", "--rename-command", "COMMAND", ""];
    let server = RedisServer::start_with(ServerKind::Redis70, &arguments);
    let node = Lockgate::for_server_with(&server, "workers = 1\nlinks.shared = 1");
    let mut ann = node.wire();
    let mut bob = node.wire();
    assert_eq!(bob.run("SET k 1").text(), "OK");
    ann.send(&transaction);
    assert!(!ann.read_until_closed(TIMEOUT).unwrap().ends_with(b":2\r\n"));
    assert_eq!(bob.run("GET k"), Reply::bulk("1"));
}
