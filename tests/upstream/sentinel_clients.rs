//! Sentinel-aware clients that are pointed at Lockgate keep using it, and never learn the addresses of the servers behind it.

mod master;

use lockgate_testkit::{Lockgate, RedisServer, Reply, ServerKind, eventually, on_each_server, tools};
use std::process::Command;

/// Runs the command, asserts that it succeeds, and returns its output.
#[track_caller]
fn run(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let said = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    assert!(output.status.success(), "{command:?}:\n{said}");
    said
}

#[test]
fn unmodified_clients_stay_with_lockgate() {
    let server = RedisServer::start();
    let lockgate = Lockgate::for_server(&server);
    let port = lockgate.port().to_string();
    for library in ["ioredis5", "ioredis6", "redis"] {
        let output = run(tools::client_script("sentinels.mjs").args([&*port, "orders", library]));
        assert!(output.contains("holds it"), "{output}");
    }
    for protocol in ["2", "3"] {
        assert!(run(tools::client_script("sentinels.py").args([&*port, "mymaster", protocol])).contains("holds it"));
    }
}

#[test]
fn other_nodes_are_the_other_sentinels() {
    let server = RedisServer::start();
    let a = Lockgate::for_server(&server);
    let b = Lockgate::for_server(&server);
    let mut wire = a.wire();
    let port = b.port().to_string();
    eventually("the other node is told", || {
        let others = wire.run("SENTINEL SENTINELS mymaster");
        let first = others.items().first().cloned()?;
        first.items().contains(&Reply::bulk(&port)).then_some(())
    });
    let own = [Reply::bulk("127.0.0.1"), Reply::bulk(a.port().to_string())];
    assert_eq!(wire.run("SENTINEL get-master-addr-by-name anything").items(), own);
    assert!(wire.run("SENTINEL replicas mymaster").items()[0].items().contains(&Reply::bulk(&port)));
}

on_each_server!(no_upstream_address_is_revealed);
fn no_upstream_address_is_revealed(kind: ServerKind) {
    let server = RedisServer::start_with(kind, &[]);
    let replica = RedisServer::start_with(kind, &["--replicaof", "127.0.0.1", &server.port().to_string()]);
    let lockgate = Lockgate::for_server_with(&server, "nodes.announce = 'locks.example:7000'");
    eventually("the replica is there", || {
        let info = server.side_wire().run("INFO replication").text().to_owned();
        info.contains("state=online").then_some(())
    });
    for mut wire in [lockgate.wire(), lockgate.wire3()] {
        let info = wire.run("INFO replication");
        let reported = info.text();
        assert!(reported.contains("slave0:ip=locks.example,port=7000,state=online"), "{kind:?}: {reported}");
        let role = wire.run("ROLE");
        let port = replica.port().to_string();
        assert!(!reported.contains(&port) && !format!("{role:?}").contains(&port), "{kind:?}: {role:?}");
        wire.send(
            &[&["MULTI"][..], &["ROLE"], &["INFO"], &["INFO", "all", "lockgate"], &["EXEC"]]
                .map(lockgate_testkit::command)
                .concat(),
        );
        wire.frames(4);
        let queued = wire.reply();
        assert_eq!(queued.items()[0].items()[2].items()[0].items()[1].text(), "7000", "{kind:?}");
        for info in [queued.items()[1].text(), queued.items()[2].text(), wire.run("INFO all lockgate").text()] {
            assert!(info.contains("tcp_port:7000") && !info.contains("=127.0.0.1"), "{kind:?}: {info}");
        }
        let reported = wire.run("SENTINEL get-master-addr-by-name mymaster");
        assert_eq!(reported.items(), [Reply::bulk("locks.example"), Reply::bulk("7000")]);
    }
}
