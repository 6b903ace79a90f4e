//! Relay mode (`links.shared = 0`): each client has a dedicated upstream link for its whole lifetime, and everything except lock commands
//! is forwarded unchanged.

use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, ServerKind, Wire, command, eventually, on_each_server};
use std::time::{Duration, Instant};

const RELAY: &str = "workers = 1\nlinks.shared = 0\n";

fn pipeline(lines: &[&str]) -> Vec<u8> {
    lines.iter().flat_map(|line| command(&line.split(' ').collect::<Vec<_>>())).collect()
}

/// Returns the upstream's `CLIENT LIST` line for client `id`.
fn upstream_client_line(server: &RedisServer, id: i64) -> String {
    let list = server.side_wire().run("CLIENT LIST").text();
    let found = list.lines().find(|line| line.starts_with(&format!("id={id} ")));
    found.unwrap_or_else(|| panic!("the upstream has no client {id}: {list}")).to_owned()
}

on_each_server!(a_relayed_client_sees_its_upstream_client_id);
fn a_relayed_client_sees_its_upstream_client_id(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    let lockgate = Lockgate::for_server_with(&server, RELAY);
    let mut client = lockgate.wire();
    let id = client.run("CLIENT ID").int();
    assert!(upstream_client_line(&server, id).contains(" cmd=client|id "));
    assert_eq!(client.run("CLIENT SETNAME bob"), Reply::Simple("OK".into()));
    assert!(upstream_client_line(&server, id).contains(" name=bob "));
    assert_eq!(client.run("HELLO 3").field("id"), Reply::Int(id));
    client.run("SELECT 3");
    assert!(upstream_client_line(&server, id).contains(" db=3 "));
    assert!(client.run("CLIENT INFO").text().contains(&format!("id={id} ")));
    assert!(client.run("CLIENT LIST").text().contains(&format!("id={id} ")));
    client.run("RESET");
    assert_eq!(client.run("CLIENT GETNAME"), Reply::Nil);
    assert_eq!(client.run("CLIENT ID").int(), id);
    assert!(upstream_client_line(&server, id).contains(" db=0 "));
}

#[test]
fn lockgate_says_nothing_on_a_clients_connection_and_closes_it_with_the_client() {
    let fixture = Fixture::with_config(RELAY);
    let mut client = fixture.client();
    client.run("PING");
    let mut side = fixture.server.side_wire();
    side.run("CONFIG RESETSTAT");
    let id = client.run("CLIENT ID").int();
    let mut seen = fixture.server.side_wire();
    seen.run("MONITOR");
    for n in 0..3 {
        client.run(&format!("SET k {n}"));
    }
    // The watch link may send commands meanwhile, so identify this client's link by its address.
    let address = upstream_client_line(&fixture.server, id)
        .split(' ')
        .find_map(|arg| arg.strip_prefix("addr="))
        .unwrap()
        .to_owned();
    side.run("PING");
    let mut lines = Vec::new();
    loop {
        let line = seen.reply().text();
        match line.contains("\"PING\"") && line.contains("unix:") {
            true => break,
            false => lines.push(line),
        }
    }
    let of_client: Vec<&String> = lines.iter().filter(|line| line.contains(&address)).collect();
    assert_eq!(of_client.len(), 3, "{lines:?}");
    drop(client);
    eventually("the upstream's connection ends", || {
        let list = side.run("CLIENT LIST").text();
        (!list.contains(&format!("id={id} "))).then_some(())
    });
}

on_each_server!(a_lock_command_acts_in_the_database_and_as_the_user_that_the_client_has_come_to_be);
fn a_lock_command_acts_in_the_database_and_as_the_user_that_the_client_has_come_to_be(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    let lockgate = Lockgate::for_server_with(&server, RELAY);
    server.side_wire().run("ACL SETUSER dev on >pw ~dev* ~lockgate:* &* +@all");
    let mut client = lockgate.wire();
    client.send(&pipeline(&[
        "SELECT 3",
        "LOCK.ACQUIRE a me",
        "AUTH dev pw",
        "LOCK.ACQUIRE a you",
        "LOCK.ACQUIRE dev me",
    ]));
    let replies: Vec<Reply> = (0..5).map(|_| client.reply()).collect();
    assert!(!matches!(replies[1], Reply::Error(_)), "{replies:?}");
    assert!(replies[3].is_error("NOPERM"), "{replies:?}");
    assert!(!matches!(replies[4], Reply::Error(_)), "{replies:?}");
    let mut side = server.side_wire();
    assert_eq!(side.run("EXISTS a dev"), Reply::Int(0));
    side.run("SELECT 3");
    assert_eq!(side.run("EXISTS a dev"), Reply::Int(2));
    // A refused `SELECT` changes nothing, and `RESET` restores the defaults.
    client.run("SELECT 4711");
    assert_eq!(client.run("LOCK.INFO dev").field("owner"), Reply::bulk("me"));
    client.send(&pipeline(&["MULTI", "SELECT 5", "EXEC", "LOCK.ACQUIRE dev5 me", "RESET", "LOCK.ACQUIRE anybody me"]));
    client.frames(6);
    assert_eq!(side.run("EXISTS anybody"), Reply::Int(0));
    side.run("SELECT 5");
    assert_eq!(side.run("EXISTS dev5"), Reply::Int(1));
    side.run("SELECT 0");
    assert_eq!(side.run("EXISTS anybody"), Reply::Int(1));
}

#[test]
fn a_set_nx_on_a_lock_key_queues_and_one_in_a_transaction_is_the_upstreams() {
    let fixture = Fixture::with_config(&format!("{RELAY}[[lock_keys]]\nmatch = 'lock:*'\nwait = '60s'\n"));
    let mut holder = fixture.client();
    let mut waiter = fixture.client();
    assert_eq!(holder.run("SET lock:a h NX PX 60000"), Reply::Simple("OK".into()));
    waiter.ask_line("SET lock:a w NX PX 60000");
    fixture.await_waiters("lock:a", 1);
    assert_eq!(holder.run("DEL lock:a"), Reply::Int(1));
    assert_eq!(waiter.reply(), Reply::Simple("OK".into()));
    holder.send(&pipeline(&["MULTI", "SET lock:a h NX", "EXEC"]));
    holder.frames(2);
    assert_eq!(holder.reply(), Reply::Array(vec![Reply::Nil]));
}

#[test]
fn where_a_password_is_asked_for_nobody_without_it_takes_a_lock() {
    let server = RedisServer::start_with(ServerKind::Redis70, &["--requirepass", "pw"]);
    for url in [server.url(), server.url().replace("redis://", "redis://:pw@")] {
        let lockgate = Lockgate::serve(&["--upstream", &url], Some(RELAY));
        let mut client = lockgate.wire();
        for line in
            ["LOCK.ACQUIRE a me", "SET lock:a me NX", "PUBLISH lockgate:x y", "CLIENT REPLY OFF", "GET a", "SELECT 1"]
        {
            assert!(client.run(line).is_error("NOAUTH"), "{line}");
        }
        assert_eq!(client.run("AUTH pw"), Reply::Simple("OK".into()));
        assert!(client.run("PUBLISH lockgate:x y").is_error("NOPERM"));
        assert!(!matches!(client.run("LOCK.ACQUIRE a me"), Reply::Error(_)));
        client.run("LOCK.RELEASE a me");
    }
}

/// Pipelines that must get the same replies directly and through Lockgate. Each is sent in one write.
const IDENTICAL_PIPELINES: &[&[&str]] = &[
    &["SUBSCRIBE a b", "PING", "GET x", "CLIENT ID", "UNSUBSCRIBE", "GET x"],
    &["SUBSCRIBE a", "PSUBSCRIBE p*", "RESET", "GET x"],
    &["HELLO 3", "SUBSCRIBE a", "GET x", "RESET", "HGETALL h"],
    &["MULTI", "SET x 1", "SELECT 2", "CLIENT GETNAME", "COMMAND COUNT", "EXEC", "GET x", "SELECT 0", "GET x"],
    &["MULTI", "NONSENSE", "EXEC", "WATCH x", "MULTI", "RESET", "EXEC"],
    &["CLIENT REPLY SKIP", "GET x", "GET x", "CLIENT REPLY OFF", "SET y 1", "SELECT 1", "CLIENT REPLY ON", "GET y"],
    &["CLIENT REPLY OFF", "SUBSCRIBE a", "RESET", "GET x"],
    &["HELLO 4", "HELLO 3 SETNAME bob", "CLIENT GETNAME", "CLIENT TRACKING ON", "CLIENT GETREDIR"],
    &[
        "CLIENT TRACKING ON",
        "HELLO 3",
        "CLIENT TRACKING ON",
        "GET x",
        "SET x 1",
        "CLIENT TRACKINGINFO",
        "RESET",
        "GET x",
    ],
    &["COMMAND COUNT", "COMMAND INFO get", "CLIENT KILL ID 4711", "CLIENT NO-EVICT ON", "CLIENT LIST ID 4711"],
    &["AUTH", "SELECT", "SELECT x", "SELECT 99", "RESET 1", "QUIT 1"],
    &["GET x", "QUIT", "SELECT 2", "GET x"],
];

on_each_server!(relayed_replies_match_direct_replies);
fn relayed_replies_match_direct_replies(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    let lockgate = Lockgate::for_server_with(&server, RELAY);
    for lines in IDENTICAL_PIPELINES {
        let output = [server.addr(), lockgate.addr()].map(|addr| {
            server.side_wire().run("FLUSHALL");
            let mut wire = Wire::connect(addr);
            let id = wire.run("CLIENT ID").int();
            wire.send(&pipeline(lines));
            if lines.iter().any(|line| line.starts_with("QUIT")) {
                return wire.read_until_closed(lockgate_testkit::TIMEOUT).unwrap();
            }
            wire.send(&pipeline(&["ECHO end"]));
            let mut all = Vec::new();
            while !all.ends_with(b"$3\r\nend\r\n") && !all.ends_with(b"this context\r\n") {
                all.extend(wire.frame());
            }
            // Mask the connection's client ID.
            String::from_utf8(all).unwrap().replace(&format!(":{id}\r"), ":ID\r").into_bytes()
        });
        assert_eq!(output[0].escape_ascii().to_string(), output[1].escape_ascii().to_string(), "{kind:?} {lines:?}");
    }
}

on_each_server!(a_refused_hello_is_answered_whatever_comes_behind_it);
fn a_refused_hello_is_answered_whatever_comes_behind_it(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    let lockgate = Lockgate::for_server_with(&server, RELAY);
    let mut client = lockgate.wire();
    client.send(&pipeline(&[
        "SET x 1",
        "HELLO 2 AUTH nobody pw",
        "GET x",
        "AUTH nobody pw",
        "GET x",
        "LOCK.ACQUIRE a me",
    ]));
    let replies: Vec<Reply> = (0..6).map(|_| client.reply()).collect();
    assert!(replies[1].is_error("WRONGPASS") && replies[3].is_error("WRONGPASS"), "{kind:?} {replies:?}");
    assert_eq!([&replies[2], &replies[4]], [&Reply::bulk("1"); 2]);
    assert!(!matches!(replies[5], Reply::Error(_)), "{kind:?} {replies:?}");
}

#[test]
fn monitor_shows_the_clients_own_connection_and_ends_with_reset() {
    let fixture = Fixture::with_config(RELAY);
    let mut monitor = fixture.client();
    let mut client = fixture.client();
    assert_eq!(monitor.run("MONITOR"), Reply::Simple("OK".into()));
    let id = client.run("CLIENT ID").int();
    let address = upstream_client_line(&fixture.server, id)
        .split(' ')
        .find_map(|arg| arg.strip_prefix("addr="))
        .unwrap()
        .to_owned();
    client.run("SET shown 1");
    let line =
        eventually("the command is shown", || Some(monitor.reply().text()).filter(|line| line.contains("shown")));
    assert!(line.contains(&format!("[0 {address}]")), "{line}");
    monitor.ask_line("RESET");
    eventually("RESET is answered", || (monitor.reply() == Reply::Simple("RESET".into())).then_some(()));
    assert_eq!(monitor.run("GET shown"), Reply::bulk("1"));
}

#[test]
fn a_client_that_the_upstream_ends_is_ended_and_one_that_comes_while_it_is_away_is_held() {
    let mut fixture = Fixture::with_config(RELAY);
    let mut killer = fixture.client();
    let mut killed = fixture.client();
    let id = killed.run("CLIENT ID").int();
    assert_eq!(killer.run(&format!("CLIENT KILL ID {id}")), Reply::Int(1));
    killed.read_until_closed(lockgate_testkit::TIMEOUT).unwrap();
    fixture.server.kill();
    killer.read_until_closed(lockgate_testkit::TIMEOUT).unwrap();
    let mut held = fixture.client();
    held.ask_line("PING");
    fixture.server.restart();
    assert_eq!(held.reply(), Reply::Simple("PONG".into()));
    fixture.server.kill();
    held.read_until_closed(lockgate_testkit::TIMEOUT).unwrap();
    let mut given_up = fixture.client();
    given_up.ask_line("PING");
    let output = given_up.read_until_closed(lockgate_testkit::TIMEOUT).unwrap();
    assert_eq!(output, b"", "the connection ends as with a Redis that is away");
}

#[test]
fn an_idle_relay_pauses_before_it_replaces_a_killed_watch_link() {
    let fixture = Fixture::with_config(&format!("{RELAY}links.retry_base = '600ms'\n"));
    let mut direct = fixture.server.side_wire();
    fixture.server.await_watch_link();
    let killed = Instant::now();
    direct.run("CLIENT KILL SKIPME yes");
    fixture.server.await_watch_link();
    assert!(killed.elapsed() >= Duration::from_millis(300), "{:?}", killed.elapsed());
}
