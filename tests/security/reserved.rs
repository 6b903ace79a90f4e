//! Lockgate's own keys and channels show every user's locks, and are closed to users who may not access all keys.

use lockgate_testkit::{Cluster, Fixture, Reply, ServerKind, TIMEOUT, Wire, command, on_each_server};

const USERS: [(&str, &str); 3] =
    [("team", "~team:* ~lockgate:* &* +@all"), ("reader", "%R~* ~lockgate:* &* +@all"), ("admin", "~* &* +@all")];
const HOLDS: &str = "lockgate:h:pay:1";

/// With upstream users, also on a link for each client, and with Lockgate's own users.
fn fixtures() -> impl Iterator<Item = Fixture> {
    let rules = USERS.map(|(user, rules)| format!("user {user} on >{user} {rules}"));
    [String::new(), "links.shared = 0".to_owned(), format!("acl.users = {rules:?}")].into_iter().map(|config| {
        let fixture = Fixture::with_config(&config);
        for (user, rules) in USERS {
            fixture.direct_client().run(&format!("ACL SETUSER {user} on >{user} {rules}"));
        }
        fixture
    })
}

fn login(fixture: &Fixture, user: &str) -> Wire {
    let mut wire = fixture.client();
    assert_eq!(wire.run(&format!("AUTH {user} {user}")).text(), "OK");
    wire
}

#[test]
fn the_holds_of_another_team_can_be_neither_read_nor_ended() {
    for fixture in fixtures() {
        let mut admin = login(&fixture, "admin");
        let mut team = login(&fixture, "team");
        admin.run("LOCK.ACQUIRE pay:1 ann SHARED").int();
        let fence = team.run("LOCK.ACQUIRE team:1 bob SHARED").int();
        for line in [
            format!("ZRANGE {HOLDS} 0 -1"),
            format!("DUMP {HOLDS}"),
            format!("DEL team:x {HOLDS}"),
            format!("COPY {HOLDS} team:x"),
            format!("ZUNIONSTORE team:x 1 {HOLDS}"),
            format!("SORT {HOLDS} ALPHA"),
            format!("EVAL return(redis.call('del',KEYS[1])) 1 {HOLDS}"),
            format!("LOCK.GUARD team:1 {fence} DEL {HOLDS}"),
            "SET lockgate:fence 0".to_owned(),
        ] {
            assert!(team.run(&line).is_error("NOPERM keys that start with"), "{line}");
        }
        team.send(format!("DEL {HOLDS}\r\n").as_bytes());
        assert!(team.reply().is_error("NOPERM"));
        for line in ["MULTI", "SET team:x 1", &format!("DEL {HOLDS}"), "EXEC", "SET team:y lockgate:h"] {
            team.ask_line(line);
        }
        let replies: Vec<_> = (0..5).map(|_| team.reply()).collect();
        assert!(
            replies[2].is_error("NOPERM") && replies[3].is_error("EXECABORT") && replies[4].text() == "OK",
            "{replies:?}"
        );

        let mut reader = login(&fixture, "reader");
        assert!(reader.run(&format!("DEL {HOLDS}")).is_error("NOPERM"));
        assert_eq!(reader.run(&format!("ZCARD {HOLDS}")), Reply::Int(3));
        assert_eq!(
            [team.run("LOCK.RELEASE team:1 bob"), admin.run(&format!("DEL {HOLDS}"))],
            [Reply::Int(1), Reply::Int(1)]
        );
    }
}

#[test]
fn a_streamed_command_cannot_end_with_a_reserved_key() {
    let big = "x".repeat(1 << 20);
    for fixture in fixtures() {
        let mut admin = login(&fixture, "admin");
        let mut team = login(&fixture, "team");
        assert_eq!(team.call(&["SET", "team:1", &format!("lockgate:{big}")]), b"+OK\r\n");
        team.send(&command(&["MSET", "team:1", &big, "lockgate:x", "v"]));
        assert!(team.reply().is_error("NOPERM"));
        assert_eq!(admin.run("EXISTS lockgate:x"), Reply::Int(0));
        assert_eq!(admin.call(&["MSET", "team:1", &big, "lockgate:x", "v"]), b"+OK\r\n");
        assert_eq!(admin.run("EXISTS lockgate:x"), Reply::Int(1));
    }
}

#[test]
fn a_subscriber_gets_only_the_events_of_locks_that_it_may_read() {
    for (fixture, protocol) in fixtures().zip(["2", "3", "2"]) {
        let mut admin = login(&fixture, "admin");
        let mut all = login(&fixture, "reader");
        let mut team = login(&fixture, "team");
        team.run(&format!("HELLO {protocol}"));
        for line in [
            "SUBSCRIBE lockgate:events",
            "SUBSCRIBE chat lockgate:events:0:pay:1",
            "SUBSCRIBE lockgate:nodes",
            "PSUBSCRIBE lockgate:events:0:*",
        ] {
            assert!(team.run(line).is_error("NOPERM this channel"), "{line}");
        }
        team.run("SUBSCRIBE lockgate:events:0:team:1");
        team.run("PSUBSCRIBE *");
        all.run("PSUBSCRIBE lockgate:*vents");
        for key in ["pay:1", "team:1"] {
            admin.acquires(key, "ann");
            assert!(all.reply().items()[3].text().contains(key));
        }
        assert_eq!(team.reply().items()[1].text(), "lockgate:events:0:team:1");
        admin.run("PUBLISH chat hello");
        assert_eq!(team.reply().items()[2].text(), "chat");
    }
}

/// The channels of the messages up to the one on `last`, each with its pattern.
fn messages_until(subscriber: &mut Wire, last: &str) -> Vec<[String; 2]> {
    let mut messages = Vec::new();
    while messages.last().is_none_or(|[_, channel]: &[String; 2]| channel != last) {
        let message = subscriber.reply();
        messages.push([1, 2].map(|at| message.items()[at].text()));
    }
    messages
}

/// `direct` leads to Redis itself, where the same patterns get the node's messages.
fn check_wide_patterns(direct: impl Fn() -> Wire, connect: impl Fn() -> Wire) {
    const APP_CHANNEL: &str = "Lockgate:done";
    for protocol in ["2", "3"] {
        let subscribe = |mut wire: Wire, pattern: &str| {
            wire.run(&format!("HELLO {protocol}"));
            for pattern in ["[L]ockgate:done", pattern] {
                assert_eq!(wire.run(&format!("PSUBSCRIBE {pattern}")).items()[1].text(), pattern);
            }
            wire
        };
        let patterns = ["*", "*gate*", "lock*", "lockgate*", "?ockgate:*", "[l]ockgate:*", "\\lockgate:*"];
        let mut pairs = patterns.map(|pattern| [subscribe(direct(), pattern), subscribe(connect(), pattern)]);
        let mut with_both = subscribe(connect(), "*");
        with_both.run("PSUBSCRIBE lockgate:x*");
        // A message that is read in many parts.
        let mut publisher = direct();
        publisher.call(&["PUBLISH", "lockgate:x", &"x".repeat(300_000)]);
        publisher.run(&format!("PUBLISH {APP_CHANNEL} hello"));
        let reserved = |subscriber: &mut Wire| {
            let mut messages = messages_until(subscriber, APP_CHANNEL);
            messages.retain(|[_, channel]| channel.starts_with("lockgate:"));
            messages
        };
        for ([control, subscriber], pattern) in pairs.iter_mut().zip(patterns) {
            assert!(reserved(control).contains(&[pattern, "lockgate:x"].map(String::from)), "{pattern}");
            assert_eq!(reserved(subscriber), Vec::<[String; 2]>::new(), "{pattern}");
        }
        assert_eq!(reserved(&mut with_both), [["lockgate:x*", "lockgate:x"]]);
    }
}

#[test]
fn only_a_pattern_that_begins_with_the_prefix_gets_the_messages_of_lockgate() {
    for fixture in fixtures() {
        check_wide_patterns(|| fixture.direct_client(), || login(&fixture, "admin"));
    }
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &[]);
    for config in ["", "links.shared = 0"] {
        let node = cluster.lockgate_with(config);
        check_wide_patterns(|| cluster.servers[0].wire(), || node.wire());
    }
}

#[test]
fn a_user_who_loses_keys_loses_their_events() {
    let fixture = fixtures().last().unwrap();
    for line in ["SUBSCRIBE lockgate:events", "SUBSCRIBE lockgate:events:0:pay:1", "PSUBSCRIBE lockgate:*"] {
        let mut admin = login(&fixture, "admin");
        admin.run("ACL SETUSER reader %R~*");
        let mut subscriber = login(&fixture, "reader");
        subscriber.run(line);
        admin.run("ACL SETUSER reader resetkeys ~team:*");
        assert_eq!(subscriber.read_until_closed(TIMEOUT), Ok(Vec::new()), "{line}");
    }
}

#[test]
fn a_cluster_that_is_down_still_tells_who_may_subscribe() {
    let cluster = Cluster::with(ServerKind::Redis70, 1, false, &[]);
    let node = cluster.lockgate_with("links.hold = '200ms'");
    let mut direct = cluster.servers[0].wire();
    let mut team = node.wire();
    direct.run("ACL SETUSER team on >team ~team:* &* +@all");
    assert_eq!(team.run("AUTH team team").text(), "OK");
    direct.run("CLUSTER DELSLOTS 0");
    lockgate_testkit::eventually("the cluster is down", || direct.run("GET k").is_error("CLUSTERDOWN").then_some(()));
    assert_eq!(node.wire().run("SUBSCRIBE lockgate:events").items()[0].text(), "subscribe");
    assert!(team.run("SUBSCRIBE lockgate:events").is_error("NOPERM"));
}

on_each_server!(every_server_tells_whether_a_user_has_all_keys);
fn every_server_tells_whether_a_user_has_all_keys(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    fixture.direct_client().run("ACL SETUSER team on >team ~*:* +@all");
    assert!(login(&fixture, "team").run("GET lockgate:fence").is_error("NOPERM keys that start with"));
    assert_eq!(fixture.client().run("DEL lockgate:nothing"), Reply::Int(0));
}
