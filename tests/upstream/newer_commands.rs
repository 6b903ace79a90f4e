//! Commands of servers that are newer than Lockgate get their keys and masters from the upstream's command table.

use std::time::Duration;

use lockgate_testkit::{Cluster, Lockgate, NewerServer, RedisServer, Reply, ServerKind, Wire, command, eventually};

const OK: fn() -> Reply = || Reply::Simple("OK".into());

/// Sends `lines` in one write, and returns the last reply.
fn pipeline(wire: &mut Wire, lines: &[&str]) -> Reply {
    wire.send(&lines.iter().flat_map(|line| command(&line.split(' ').collect::<Vec<_>>())).collect::<Vec<_>>());
    lines.iter().map(|_| wire.reply()).fold(Reply::Nil, |_, reply| reply)
}

/// Sends each of `lines` after the reply to the one before it, and returns the last reply.
fn one_by_one(wire: &mut Wire, lines: &[&str]) -> Reply {
    lines.iter().map(|line| wire.run(line)).fold(Reply::Nil, |_, reply| reply)
}

/// A node with one worker, so that a test's clients share their links and the command table.
fn start_node(url: &str, config: &str) -> Lockgate {
    let node = Lockgate::serve(&["--upstream", url], Some(&format!("workers = 1\n{config}")));
    eventually("the node serves commands", || (node.wire().run("PING").text() == "PONG").then_some(()));
    node
}

struct NewerCluster {
    node: Lockgate,
    relays: Vec<NewerServer>,
    cluster: Cluster,
    /// One for each master.
    keys: Vec<String>,
}

impl NewerCluster {
    fn start() -> NewerCluster {
        let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
        let keys = (0..3).map(|at| cluster.key_on(at, "k")).collect();
        let (relays, url) = NewerServer::for_cluster(&cluster);
        NewerCluster { node: start_node(&url, ""), relays, cluster, keys }
    }
}

#[test]
fn a_fieldset_belongs_to_its_connection_on_every_master() {
    let NewerCluster { node, relays, cluster: _cluster, keys } = &NewerCluster::start();
    let mut ann = node.wire();
    let import_everywhere = |wire: &mut Wire, fieldset: &str| {
        for key in keys {
            let import = format!("HIMPORT SET {key} {fieldset} 1");
            assert_eq!(wire.run(&import), OK(), "{key}");
            assert_eq!(wire.run(&format!("HGET {key} {fieldset}")), Reply::bulk("1"));
            assert_eq!(pipeline(wire, &["MULTI", &import, "EXEC"]).items(), [OK()], "{key}");
        }
    };
    assert_eq!(ann.run("HIMPORT PREPARE a a"), OK());
    import_everywhere(&mut ann, "a");
    assert_eq!(pipeline(&mut ann, &["MULTI", "HIMPORT PREPARE b b", "EXEC"]).items(), [OK()]);
    import_everywhere(&mut ann, "b");

    // Each of these gives the connection new links.
    assert_eq!(ann.run("SELECT 0"), OK());
    import_everywhere(&mut ann, "a");
    let opened = relays[1].relay.link_count();
    relays[1].relay.close_links();
    eventually("the node has noticed", || (relays[1].relay.link_count() > opened).then_some(()));
    assert_eq!(node.wire().run(&format!("EXISTS {}", keys[1])), Reply::Int(1));
    import_everywhere(&mut ann, "a");

    assert_eq!(ann.run("HIMPORT DISCARD b"), Reply::Int(1));
    for key in keys {
        let import = |fieldset| format!("HIMPORT SET {key} {fieldset} 1");
        assert!(ann.run(&import("b")).is_error("ERR no such fieldset"));
        let other = pipeline(&mut node.wire(), &["MULTI", &import("a"), "EXEC"]);
        assert!(other.items()[0].is_error("ERR no such fieldset"), "another client has it: {other:?}");
    }
    ann.run("RESET");
    assert!(ann.run(&format!("HIMPORT SET {} a 1", keys[0])).is_error("ERR no such fieldset"));
}

#[test]
fn a_newer_command_waits_for_the_command_table_of_a_slow_cluster() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let (relays, url) = NewerServer::for_cluster(&cluster);
    relays.iter().for_each(|newer| newer.relay.delay_replies(Duration::from_millis(50)));
    let node = start_node(&url, "");
    let mut ann = node.wire();
    assert_eq!(ann.run("HIMPORT PREPARE a a"), OK());
    let import = format!("HIMPORT SET {} a 1", cluster.key_on(1, "k"));
    assert_eq!(pipeline(&mut ann, &["MULTI", &import, "EXEC"]).items(), [OK()]);
}

#[test]
fn a_command_runs_on_the_masters_that_its_tips_and_keys_name() {
    let NewerCluster { node, relays: _relays, cluster, keys } = &NewerCluster::start();
    let mut ann = node.wire();
    for number in 0..40 {
        assert_eq!(ann.run(&format!("SET {{{}}}{number} v", keys[2])), OK());
    }
    assert!(ann.run("LARGESTSHARD").int() >= 40 && cluster.servers[0].side_wire().run("DBSIZE").int() < 40);
    assert_eq!(ann.run(&format!("MSET {} v {} v", keys[0], keys[1])), OK());
    assert_eq!(ann.run(&format!("COUNTKEYS {}", keys.join(" "))), Reply::Int(2));
    let lookup = format!("LOOKUP FROM {}", keys[1]);
    ann.send(&[&["MULTI"][..], &["GET", &keys[0]], &["LOOKUP", &keys[1]], &["EXEC"]].map(command).concat());
    let replies = [(); 4].map(|()| ann.reply());
    assert!(replies[2].is_error("CROSSSLOT") && replies[3].is_error("EXECABORT"), "{replies:?}");
    assert_eq!(ann.run(&lookup), Reply::bulk("v"));
    for send in [pipeline, one_by_one] {
        assert_eq!(send(&mut ann, &["MULTI", &lookup, "EXEC"]).items(), [Reply::bulk("v")]);
        let other_slot = format!("GET {}", keys[0]);
        assert!(send(&mut ann, &["MULTI", &other_slot, &lookup]).is_error("CROSSSLOT"));
        assert!(ann.run("EXEC").is_error("EXECABORT"));
    }
}

#[test]
fn the_conditions_of_exec_are_tested_in_their_slot() {
    let NewerCluster { node, relays: _relays, cluster: _cluster, keys } = &NewerCluster::start();
    let mut tracking = node.wire3();
    assert_eq!(tracking.run("CLIENT TRACKING ON"), OK());
    for mut wire in [node.wire(), tracking] {
        for send in [pipeline, one_by_one] {
            for (at, key) in keys.iter().enumerate() {
                let set = format!("SET {key} v");
                assert_eq!(send(&mut wire, &["MULTI", &set, &format!("EXEC NX {key}")]).items(), [OK()]);
                assert_eq!(send(&mut wire, &["MULTI", &set, &format!("EXEC NX {key}")]), Reply::Nil);
                assert_eq!(send(&mut wire, &["MULTI", "PING", &format!("EXEC IFEQ {key} v")]).items().len(), 1);
                let other_slot = format!("EXEC NX {}", keys[(at + 1) % 3]);
                assert!(send(&mut wire, &["MULTI", &set, &other_slot]).is_error("CROSSSLOT"));
                assert_eq!(wire.run(&format!("DEL {key}")), Reply::Int(1), "the transaction has ended");
            }
        }
    }
}

#[test]
fn a_lock_that_exec_takes_with_a_condition_is_on_the_whole_quorum() {
    let masters = [(); 3].map(|()| RedisServer::start());
    let relays = masters.each_ref().map(NewerServer::start);
    let addresses = relays.each_ref().map(|newer| newer.relay.addr().to_string());
    let node = start_node(&format!("redis-quorum://{}", addresses.join(",")), "");
    let await_value = |key: &str, value: &str| {
        let has_it = |master: &RedisServer| master.side_wire().run(&format!("GET {key}")) == Reply::bulk(value);
        eventually("every master has the lock", || masters.iter().all(has_it).then_some(()));
    };
    let mut ann = node.wire();
    assert_eq!(ann.run("SET lock:first ann NX PX 60000"), OK());
    await_value("lock:first", "ann");

    assert_eq!(pipeline(&mut ann, &["MULTI", "SET lock:a ann PX 60000", "EXEC NX lock:a"]).items(), [OK()]);
    await_value("lock:a", "ann");
    assert_eq!(node.wire().run("SET lock:a bob NX PX 60000"), Reply::Nil);

    // The first master tests the conditions, although it has missed the lock.
    for write in ["SET lock:a bob PX 60000", "SET data bob"] {
        masters[0].side_wire().run("DEL lock:a");
        assert_eq!(one_by_one(&mut node.wire(), &["MULTI", write, "EXEC NX lock:a"]), Reply::Nil, "{write}");
        await_value("lock:a", "ann");
    }
    masters[0].side_wire().run("SET lock:a stale PX 60000");
    assert!(pipeline(&mut ann, &["MULTI", "SET data bob", "EXEC IFEQ lock:a stale"]).is_error("EXECABORT"));
    assert_eq!(ann.run("GET data"), Reply::Nil);

    // A condition that is too large to be buffered elsewhere.
    let large = format!("EXEC NX lock:b NX {}", "x".repeat(1 << 20));
    assert_eq!(one_by_one(&mut ann, &["MULTI", "SET lock:b ann PX 60000", &large]).items(), [OK()]);
    await_value("lock:b", "ann");
}

const TEAM_USERS: &str =
    "acl.users = ['user default on nopass ~* &* +@all', 'user team on >pw ~team:* %W~inbox:* +@all']";

fn log_in_as_team(node: &Lockgate) -> Wire {
    let mut wire = node.wire();
    assert_eq!(wire.run("AUTH team pw"), OK());
    wire
}

#[test]
fn a_user_reaches_only_its_keys_where_the_table_is_incomplete_on_redis_86() {
    let server = RedisServer::start_with(ServerKind::Redis86, &[]);
    let newer = NewerServer::start(&server);
    let node = start_node(&newer.relay.url(), TEAM_USERS);
    let mut admin = node.wire();
    let mut team = log_in_as_team(&node);
    for (owner, is_allowed) in [("team", true), ("other", false), ("inbox", false)] {
        admin.run(&format!("XGROUP CREATE {owner}:s g 0 MKSTREAM"));
        admin.run(&format!("SET {owner}:k v"));
        for lines in [
            &["XREADGROUP GROUP g c CLAIM 0 STREAMS {}:s >"][..],
            &["XREADGROUP GROUP g c STREAMS {}:s >"],
            &["LOOKUP FROM {}:k"],
            &["MULTI", "LOOKUP FROM {}:k", "EXEC"],
            &["MULTI", "PING", "EXEC IFEQ {}:k v"],
        ] {
            let lines: Vec<String> = lines.iter().map(|line| line.replace("{}", owner)).collect();
            let reply = pipeline(&mut team, &lines.iter().map(String::as_str).collect::<Vec<_>>());
            let is_denied = reply.is_error("NOPERM") || reply.is_error("EXECABORT");
            assert!(if is_allowed { !reply.is_error("") } else { is_denied }, "{lines:?}: {reply:?}");
        }
        assert_eq!(admin.run(&format!("ACL DRYRUN team LOOKUP FROM {owner}:k")) == OK(), is_allowed);
    }
    assert_eq!(pipeline(&mut team, &["MULTI", "PING", "EXEC"]).items().len(), 1);
}

#[test]
fn a_user_with_key_restrictions_is_refused_if_the_upstream_does_not_name_the_keys() {
    let server = RedisServer::start();
    let newer = NewerServer::start(&server);
    let node = start_node(&newer.relay.url(), TEAM_USERS);
    let mut team = log_in_as_team(&node);
    let unknown_option = "XREADGROUP GROUP g c NEWER 1 STREAMS team:s >";
    assert!(team.run(unknown_option).is_error("ERR syntax error"));
    server.side_wire().run("ACL SETUSER default -command|getkeys -command|getkeysandflags");
    assert!(team.run(unknown_option).is_error("NOPERM"));
    assert!(node.wire().run(unknown_option).is_error("ERR syntax error"), "an unrestricted user needs no keys");
    assert!(team.run("XREADGROUP GROUP g c COUNT 1 STREAMS team:s >").is_error("NOGROUP"));
}

#[test]
fn a_destination_is_checked_without_key_specifications_on_redis_62() {
    let server = RedisServer::start_with(ServerKind::Redis62, &[]);
    let node = start_node(&server.url(), TEAM_USERS);
    let mut team = log_in_as_team(&node);
    for line in ["SORT team:l STORE {}:l", "ZUNIONSTORE team:z 1 {}:z", "STRALGO LCS KEYS team:a {}:a"] {
        assert!(!team.run(&line.replace("{}", "team")).is_error(""), "{line}");
        assert!(team.run(&line.replace("{}", "other")).is_error("NOPERM"), "{line}");
    }
}

#[test]
fn an_exec_that_the_node_refuses_leaves_no_watch_to_the_next_client() {
    let server = RedisServer::start();
    let node = start_node(&server.url(), TEAM_USERS);
    let mut ann = log_in_as_team(&node);
    assert_eq!(ann.run("WATCH team:a"), OK());
    assert!(ann.run("EXEC x").is_error("EXECABORT"));
    assert_eq!(ann.run("SET team:a 1"), OK());
    assert_eq!(one_by_one(&mut log_in_as_team(&node), &["MULTI", "SET team:b 1", "EXEC"]).items(), [OK()]);
}

/// Redis' own ACL lets these pass.
#[test]
fn a_destination_that_the_key_specifications_miss_is_checked() {
    let server = RedisServer::start();
    let node = start_node(&server.url(), &TEAM_USERS.replace("inbox:*", "get"));
    let mut team = log_in_as_team(&node);
    for line in [
        "GEORADIUS team:g 50 50 1 km STORE team:x STORE {}:x",
        "GEORADIUSBYMEMBER team:g a 1 km STOREDIST team:x STOREDIST {}:x",
        "SORT team:l STORE get STORE {}:x",
        "PFMERGE {}:x",
    ] {
        assert!(!team.run(&line.replace("{}", "team")).is_error("NOPERM"), "{line}");
        assert!(team.run(&line.replace("{}", "other")).is_error("NOPERM"), "{line}");
    }
}
