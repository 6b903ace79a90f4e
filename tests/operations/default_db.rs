//! The database of clients and subcommands that name none, and that of Lockgate's own keys.

use std::process::{Command, Output};

use lockgate_testkit::deployment::await_discovery;
use lockgate_testkit::{Lockgate, RedisServer, Reply, Wire, eventually, tools};

fn run(line: &str) -> Output {
    Command::new(tools::binary()).args(line.split(' ')).output().unwrap()
}

#[track_caller]
fn stdout_of(line: &str) -> String {
    let output = run(line);
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

fn in_database(mut wire: Wire, db: u32) -> Wire {
    assert_eq!(wire.run(&format!("SELECT {db}")).text(), "OK");
    wire
}

#[test]
fn a_database_in_the_upstream_url_needs_default_db() {
    for url in [
        "redis://127.0.0.1:1/3",
        "redis://127.0.0.1:1?db=3",
        "127.0.0.1:1,defaultDatabase=3",
        "unix:///none.sock?db=3",
        "redis-sentinel://127.0.0.1:1/main/3",
        "redis-cluster://127.0.0.1:1/3",
        "redis-quorum://127.0.0.1:1,127.0.0.1:2,127.0.0.1:3/3",
    ] {
        for subcommand in ["config check", "config dump", "check", "serve --listen 127.0.0.1:0 --admin off"] {
            let output = run(&format!("{subcommand} --upstream {url}"));
            let advises = String::from_utf8_lossy(&output.stderr).contains("set default_db = 3 ");
            assert!(output.status.code() == Some(2) && advises, "{subcommand} {url}: {output:?}");
        }
        for db in [0, 3] {
            let dump = stdout_of(&format!("config dump --upstream {url} --default-db {db}"));
            assert!(dump.contains(&format!("\ndefault_db = {db} ")), "{dump}");
        }
    }
    stdout_of("config check --upstream redis://127.0.0.1:1/0");
}

#[test]
fn a_client_starts_in_default_db_and_lockgates_keys_stay_in_that_of_the_url() {
    let server = RedisServer::start();
    for (url_db, default_db, shared_links) in [(1, 0, 2), (1, 1, 2), (0, 2, 2), (1, 0, 0), (1, 2, 0)] {
        let config = format!("default_db = {default_db}\nlinks.shared = {shared_links}");
        server.wire().run("FLUSHALL");
        (0..3).for_each(|db| _ = in_database(server.wire(), db).run(&format!("SET db {db}")));
        let node = Lockgate::serve(&["--upstream", &format!("{}/{url_db}", server.url())], Some(&config));
        let mut client = node.wire();
        for before in [&[][..], &["SELECT 5", "RESET"], &["SELECT 5", "MULTI", "RESET"], &["SUBSCRIBE news", "RESET"]] {
            before.iter().for_each(|line| assert!(!client.run(line).is_error(""), "{config}: {line}"));
            assert_eq!(client.run("GET db").text(), default_db.to_string(), "{config}: {before:?}");
            assert!(client.run("CLIENT INFO").text().contains(&format!(" db={default_db} ")), "{config}: {before:?}");
        }
        let is_relayed = server.wire().run(&format!("CLIENT LIST ID {}", client.run("CLIENT ID").int())).text();
        assert!(shared_links > 0 || is_relayed.contains(" cmd=client|id "), "{config}: {is_relayed}");

        client.acquires("job", "ann");
        assert_eq!(client.run("LOCK.FREEZE other why").text(), "OK");
        assert_eq!(in_database(server.wire(), default_db).run("EXISTS job"), Reply::Int(1), "{config}");
        let own_keys = in_database(server.wire(), url_db).run("EXISTS lockgate:nodes lockgate:freezes");
        assert_eq!(own_keys, Reply::Int(2), "{config}");
    }
}

#[test]
fn a_subcommand_selects_the_database_that_its_url_names_even_0() {
    let server = RedisServer::start();
    let upstream = server.url();
    let node = Lockgate::serve(&["--upstream", &format!("{upstream}/1")], Some("default_db = 1"));
    let url = format!("redis://{}", node.addr());
    for (db, owner) in [(0, "ann"), (1, "bob")] {
        in_database(node.wire(), db).run(&format!("LOCK.ACQUIRE job{db} {owner} TTL 600000")).int();
    }
    for (route, db) in [
        (format!("--connect {url}"), 1),
        (format!("--connect {url}/0"), 0),
        (format!("--connect {url}?db=0"), 0),
        (format!("--connect {url}/1"), 1),
        (format!("--upstream {upstream}"), 0),
        (format!("--upstream {upstream}/1"), 1),
        (format!("--upstream {upstream} --default-db 1"), 1),
        (format!("--upstream {upstream}/0 --default-db 1"), 0),
    ] {
        let list = stdout_of(&format!("locks list {route}"));
        assert!(list.contains(&format!("job{db}")) && list.lines().count() == 2, "{route}: {list}");
        if route.starts_with("--connect") {
            let exec = |db| run(&format!("exec job{db} {route} --wait 0s -- true")).status.code();
            assert_eq!([exec(db), exec(1 - db)], [Some(75), Some(0)], "{route}");
        }
    }
}

#[test]
fn clients_are_sent_only_to_nodes_that_start_them_in_the_same_database() {
    let server = RedisServer::start();
    let nodes = [1, 1, 2].map(|db| Lockgate::for_server_with(&server, &format!("default_db = {db}")));
    await_discovery(&nodes);
    let sentinels = || nodes[0].wire().run("SENTINEL SENTINELS mymaster").items().to_vec();
    let others = eventually("it names its peer", || Some(sentinels()).filter(|others| !others.is_empty()));
    let ports = Vec::from_iter(others.iter().map(|other| other.field("port").text()));
    assert_eq!(ports, [nodes[1].port().to_string()]);
}
