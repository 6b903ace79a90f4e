//! All nodes name the same master and replicas, and tell subscribers when that changes.

use lockgate_testkit::{Lockgate, RedisServer, Reply, TIMEOUT, Wire, eventually, tools};
use nix::sys::signal::Signal;

/// Starts a node that has met `others`.
fn join(server: &RedisServer, config: &str, others: &[&Lockgate]) -> Lockgate {
    let node = Lockgate::for_server_with(server, config);
    for wire in &mut others.iter().copied().chain([&node]).map(Lockgate::wire).collect::<Vec<_>>() {
        eventually("the nodes have met", || {
            (wire.run("SENTINEL sentinels mymaster").items().len() == others.len()).then_some(())
        });
    }
    node
}

fn master_port(wire: &mut Wire) -> u16 {
    wire.run("SENTINEL get-master-addr-by-name mymaster").items()[1].text().parse().unwrap()
}

fn subscribe(mut wire: Wire, command: &str) -> Wire {
    assert!(wire.run(command).items()[0].text().ends_with("subscribe"));
    wire
}

/// The channel and the text of the next message.
fn next_event(wire: &mut Wire) -> String {
    let message = wire.reply();
    let [.., channel, text] = message.items() else { panic!("{message:?}") };
    format!("{} {}", channel.text(), text.text())
}

fn switch(name: &str, from: &Lockgate, to: &Lockgate) -> String {
    format!("+switch-master {name} 127.0.0.1 {} 127.0.0.1 {}", from.port(), to.port())
}

fn lettuce(node: &Lockgate) -> Wire {
    let mut wire = node.wire();
    wire.run("CLIENT SETINFO lib-name Lettuce");
    wire
}

#[test]
fn a_node_that_joins_names_the_same_master() {
    let server = RedisServer::start();
    let a = join(&server, "nodes.id = 'z'", &[]);
    let b = join(&server, "nodes.id = 'a'", &[&a]);
    assert_eq!([master_port(&mut a.wire()), master_port(&mut b.wire())], [a.port(); 2]);
    assert_eq!(a.wire().run("ROLE").items()[0].text(), "master");
    let mut wire = b.wire();
    wire.run("SENTINEL replicas mymaster");
    assert_eq!(
        wire.run("ROLE").items()[..3],
        [Reply::bulk("slave"), Reply::bulk("127.0.0.1"), Reply::Int(a.port().into())]
    );
    let info = wire.run("INFO replication").text();
    assert!(info.contains(&format!("role:slave\r\nmaster_host:127.0.0.1\r\nmaster_port:{}\r\n", a.port())), "{info}");
    assert_eq!(wire.run("SET key value").text(), "OK");
    wire.run("CLIENT SETINFO lib-name SE.Redis");
    assert!(wire.run("INFO replication").text().contains("role:master"), "this library would refuse to write");
}

#[test]
fn a_stopping_master_sends_its_clients_elsewhere_while_it_serves() {
    let server = RedisServer::start();
    let mut a = join(&server, "", &[]);
    let b = join(&server, "", &[&a]);
    let mut client = a.wire();
    b.wire().run("SENTINEL get-master-addr-by-name orders");
    let mut on_a = subscribe(a.wire(), "SUBSCRIBE +switch-master");
    let mut on_b = subscribe(b.wire3(), "PSUBSCRIBE +*");
    a.terminate();
    assert_eq!(next_event(&mut on_a), switch("mymaster", &a, &b));
    assert_eq!(master_port(&mut client), b.port());
    assert_eq!([next_event(&mut on_b), next_event(&mut on_b)], [switch("orders", &a, &b), switch("mymaster", &a, &b)]);
    drop((client, on_a));
    assert!(a.exit().success());
    let restarted = join(&server, "", &[&b]);
    assert_eq!(master_port(&mut restarted.wire()), b.port());
    let port = restarted.port();
    assert!(next_event(&mut on_b).starts_with(&format!("+slave slave 127.0.0.1:{port} 127.0.0.1 {port} @ ")));
}

#[test]
fn a_silent_master_is_replaced_and_returns_as_a_replica() {
    let server = RedisServer::start();
    let a = join(&server, "", &[]);
    let b = join(&server, "", &[&a]);
    let mut subscriber = subscribe(b.wire(), "SUBSCRIBE +switch-master");
    tools::signal(a.pid(), Signal::SIGSTOP);
    assert_eq!(next_event(&mut subscriber), switch("mymaster", &a, &b));
    tools::signal(a.pid(), Signal::SIGCONT);
    eventually("the former master follows", || (master_port(&mut a.wire()) == b.port()).then_some(()));
    eventually("it is a replica", || b.wire().run("SENTINEL replicas mymaster").items().first().cloned());
    assert_eq!(master_port(&mut b.wire()), b.port());
}

#[test]
fn lettuce_finds_a_replica_that_no_replica_check_counts() {
    let server = RedisServer::start();
    let a = join(&server, "", &[]);
    assert_eq!(a.wire().run("SENTINEL replicas mymaster").items(), []);
    assert!(
        lettuce(&a).run("SENTINEL replicas mymaster").items()[0].items().contains(&Reply::bulk("::ffff:127.0.0.1"))
    );
    let b = join(&server, "", &[&a]);
    let info = lettuce(&a).run("INFO replication").text();
    assert!(info.contains(&format!("connected_slaves:0\r\nslave0:ip=127.0.0.1,port={},", b.port())), "{info}");
    for node in [&a, &b] {
        let info = node.wire().run("INFO replication").text();
        assert!(info.contains("connected_slaves:0") && !info.contains("slave0"), "{info}");
    }
}

#[test]
fn a_client_without_a_password_finds_its_master_and_gets_nothing_else() {
    let server = RedisServer::start();
    server.side_wire().run("CONFIG SET requirepass secret");
    let upstream = format!("redis://:secret@127.0.0.1:{}", server.port());
    let start = || Lockgate::serve(&["--upstream", &upstream], Some("nodes.master_name = 'mymaster'"));
    let a = start();
    eventually("the node has connected", || (a.wire().run("AUTH secret").text() == "OK").then_some(()));
    let b = start();
    let mut wire = a.wire();
    eventually("the nodes have met", || wire.run("SENTINEL replicas mymaster").items().first().cloned());
    eventually("HELLO is answered", || wire.call(&["HELLO", "3"]).starts_with(b"%").then_some(()));
    assert_eq!(wire.run("CLIENT TRACKING ON OPTIN").text(), "OK");
    assert_eq!(wire.run("UNSUBSCRIBE +switch-master").items()[2], Reply::Int(0));
    assert_eq!(wire.run("PING").text(), "PONG");
    let mut wire = subscribe(wire, "SUBSCRIBE +switch-master");
    for command in
        ["GET key", "INFO", "ROLE", "CLIENT LIST", "PSUBSCRIBE *", "SUBSCRIBE news", "PUBLISH +switch-master x"]
    {
        assert!(wire.call(&command.split(' ').collect::<Vec<_>>()).starts_with(b"-NOAUTH"), "{command}");
    }
    assert!(a.wire().call(&["PING"]).starts_with(b"-NOAUTH"));

    let mut lettuce = a.wire();
    lettuce.ask_line("SUBSCRIBE +slave +sdown -sdown -odown +sentinel +role-change +reset-master +switch-master failover-end fix-slave-config");
    assert!(lettuce.frames(10).ends_with(b"fix-slave-config\r\n:10\r\n"));
    assert!(a.wire().run("MGET 1 2 3 4 5 6 7 8 9 10").text().contains("unauthenticated multibulk length"));

    let mut late_login = a.wire();
    late_login.run("HELLO 3");
    late_login.run("CLIENT TRACKING ON");
    late_login.ask_line("AUTH secret");
    assert!(late_login.read_until_closed(TIMEOUT).is_ok(), "its cache would never be invalidated");

    a.terminate();
    assert_eq!(next_event(&mut wire), switch("mymaster", &a, &b));
}
