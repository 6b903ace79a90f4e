//! Bugs that other cluster proxies have had.

use super::OK;
use lockgate_testkit::{Cluster, Lockgate, Reply, ServerKind, Wire, command, eventually};
use std::collections::BTreeSet;

/// Starts two masters and a Lockgate, and returns them with a client that has reached both masters.
fn start(config: &str) -> (Cluster, Lockgate, Wire) {
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &["--cluster-node-timeout", "60000"]);
    let lockgate = cluster.lockgate_with(&format!("workers = 1\n{config}"));
    let mut wire = lockgate.wire();
    assert_eq!(wire.run("DBSIZE"), Reply::Int(0));
    (cluster, lockgate, wire)
}

/// Sends `lines` in one write and returns the replies.
fn pipeline(wire: &mut Wire, lines: &[&str]) -> Vec<Reply> {
    wire.send(&lines.iter().flat_map(|line| command(&line.split(' ').collect::<Vec<_>>())).collect::<Vec<_>>());
    lines.iter().map(|_| wire.reply()).collect()
}

fn ints(numbers: &[i64]) -> Vec<Reply> {
    numbers.iter().copied().map(Reply::Int).collect()
}

#[test]
fn no_redirect_reaches_a_transaction() {
    let (cluster, _lockgate, mut ann) = start("links.hold = '20s'");
    let migration = cluster.begin_migration("k", 1 - cluster.master_of("k"));
    assert_eq!(pipeline(&mut ann, &["MULTI", "INCR k", "INCR k", "EXEC"])[3].items(), ints(&[1, 2]));
    assert_eq!(pipeline(&mut ann, &["WATCH k", "MULTI", "INCR k", "EXEC"])[3].items(), ints(&[3]));
    migration.finish();
    assert_eq!((ann.run("MULTI"), ann.run("INCR k").text()), (OK(), "QUEUED".into()));
    cluster.migrate_slot("k", 1 - cluster.master_of("k"));
    assert_eq!(ann.run("EXEC").items(), ints(&[4]));
    // A `WATCH` does not survive the migration of its key.
    assert_eq!(ann.run("WATCH k"), OK());
    cluster.begin_migration("k", 1 - cluster.master_of("k")).migrate_keys();
    assert_eq!(pipeline(&mut ann, &["WATCH k", "MULTI", "INCR k", "EXEC"])[3], Reply::Nil);
}

#[test]
fn a_transaction_that_no_node_takes_gets_all_its_replies_and_does_not_run() {
    let (cluster, _lockgate, mut ann) = start("links.hold = '100ms'");
    assert_eq!(ann.run("MSET {k}a 1 {k}b 1"), OK());
    cluster.begin_migration("k", 1 - cluster.master_of("k")).migrate_key(b"{k}a");
    let replies = pipeline(&mut ann, &["MULTI", "MSET {k}a 2 {k}b 2", "INCR {k}b", "EXEC", "GET {k}b"]);
    assert!(replies[1].is_error("TRYAGAIN") && replies[3].is_error("EXECABORT"), "{replies:?}");
    assert_eq!(replies[4], Reply::bulk("1"));
}

#[test]
fn whole_transactions_get_the_replies_of_their_master() {
    let (cluster, _lockgate, mut ann) = start("");
    let mut direct = cluster.servers[cluster.master_of("k")].wire();
    let transactions: [&[&str]; 4] = [
        &["MULTI", "SET k v", "PING", "LPUSH k x", "EXEC", "GET k", "MULTI", "EXEC"],
        &["MULTI", "SET k w", "GET", "DEL k", "EXEC", "GET k"],
        &["MULTI", "SET k w", "INCR k", "EXEC", "MULTI", "STRLEN k", "EXEC"],
        &["MULTI", "SETRANGE k 900000 x", "GET k", "DEL k", "EXEC", "EXISTS k"],
    ];
    for rule in ["+@all", "-incr", "-multi"] {
        direct.run(&format!("ACL SETUSER default {rule}"));
        for lines in transactions.iter().filter(|lines| rule == "+@all" || lines.contains(&"INCR k")) {
            let lines = [&["SET k old"], *lines].concat();
            assert_eq!(pipeline(&mut ann, &lines), pipeline(&mut direct, &lines), "{rule}: {lines:?}");
        }
    }
}

#[test]
fn a_transaction_that_arrives_command_by_command_is_opened_only_on_its_master() {
    let (cluster, _lockgate, mut ann) = start("");
    assert_eq!((ann.run("MULTI"), ann.run("DISCARD")), (OK(), OK()));
    let before = cluster.sum_info_field("cmdstat_multi:calls=");
    for key in [cluster.key_on(0, "k"), cluster.key_on(1, "k")] {
        for (end, reply) in [("DISCARD", OK()), ("EXEC", Reply::Array(ints(&[1])))] {
            let replies = ["MULTI", &format!("INCR {key}"), end].map(|line| ann.run(line));
            assert_eq!(replies, [OK(), Reply::Simple("QUEUED".into()), reply]);
        }
    }
    assert_eq!(cluster.sum_info_field("cmdstat_multi:calls=") - before, 4);
    assert_eq!(["MULTI", "EXEC"].map(|line| ann.run(line)), [OK(), Reply::Array(Vec::new())]);
    let replies = ["MULTI", "MULTI", "GET", "EXEC"].map(|line| ann.run(line));
    assert!(replies[1].is_error("ERR MULTI") && replies[3].is_error("EXECABORT"), "{replies:?}");

    cluster.servers.iter().for_each(|server| _ = server.wire().run("ACL SETUSER bob on nopass ~* +@all -multi"));
    assert_eq!(ann.run("AUTH bob any"), OK());
    assert!(ann.run("MULTI").is_error("NOPERM"));
}

#[test]
fn transactions_and_blocking_commands_open_no_connection_again() {
    let (cluster, _lockgate, mut ann) = start("");
    let keys = [cluster.key_on(0, "k"), cluster.key_on(1, "k")];
    let mut work = || {
        for key in &keys {
            let [watch, push, pop] = ["WATCH #", "LPUSH # job", "BRPOP # 1"].map(|line| line.replace('#', key));
            assert_eq!(pipeline(&mut ann, &[&watch, "MULTI", &push, "EXEC"])[3].items(), ints(&[1]));
            assert_eq!(ann.run(&pop).items()[1].text(), "job");
            assert_eq!(pipeline(&mut ann, &["MULTI", &push, "EXEC", &pop])[3].items()[1].text(), "job");
        }
    };
    let before = cluster.sum_info_field("total_connections_received:");
    (0..100).for_each(|_| work());
    let opened = cluster.sum_info_field("total_connections_received:") - before;
    assert!(opened < 50, "{opened} connections");
}

#[test]
fn a_key_behind_a_subcommand_finds_its_master() {
    let (cluster, _lockgate, mut ann) = start("");
    for key in [cluster.key_on(0, "k"), cluster.key_on(1, "k")] {
        assert_eq!(ann.run(&format!("SET {key} 1")), OK());
        assert!(ann.run(&format!("MEMORY USAGE {key}")).int() > 0);
        assert_eq!(ann.run(&format!("OBJECT ENCODING {key}")).text(), "int");
    }
    assert_eq!(cluster.sum_info_field("errorstat_MOVED:count="), 0);
}

#[test]
fn a_redirect_repeats_only_its_own_command() {
    let (cluster, _lockgate, mut ann) = start("");
    let migration = cluster.begin_migration("a", 1 - cluster.master_of("a"));
    let lines = ["INCR b", "INCR a", "INCR b", "INCR a", "INCR c"];
    assert_eq!(pipeline(&mut ann, &lines), ints(&[1, 1, 2, 2, 1]));
    migration.finish();
    assert_eq!(pipeline(&mut ann, &lines), ints(&[3, 3, 4, 4, 2]));
    assert_eq!(cluster.sum_info_field("cmdstat_incr:calls="), 10);
}

#[test]
fn keys_on_two_nodes_are_waited_for_before_a_command_is_split() {
    let (cluster, _lockgate, mut ann) = start("links.hold = '20s'");
    assert_eq!(ann.run("MSET {k}a 1 {k}b 1 other 3"), OK());
    assert!(ann.run("LOCK.ACQUIRE {k}lock ann TTL 600000").int() > 0);
    let migration = cluster.begin_migration("k", 1 - cluster.master_of("k"));
    migration.migrate_key(b"{k}a");
    let refusals = || cluster.sum_info_field("errorstat_TRYAGAIN:count=");
    assert_eq!(ann.run("MSET {k}a 2 {k}b 2"), OK());
    assert!(refusals() > 1, "it was tried whole more than once");
    assert_eq!(ann.run("MGET {k}a other {k}b").items(), ["2", "3", "2"].map(Reply::bulk));
    // A script cannot be split. It waits for the end of the migration.
    let before = refusals();
    ann.ask_line("LOCK.RELEASE {k}lock ann");
    eventually("the script is refused", || (refusals() > before).then_some(()));
    migration.finish();
    assert_eq!((ann.reply(), ann.run("EXISTS {k}lock")), (Reply::Int(1), Reply::Int(0)));
}

#[test]
fn a_script_is_loaded_where_ask_points_and_once_on_each_master() {
    let (mut cluster, _lockgate, mut ann) = start("");
    let digest = ann.run("SCRIPT LOAD return(7)").text();
    let newcomer = cluster.add_master();
    cluster.begin_migration("k", newcomer);
    assert_eq!(ann.run(&format!("EVALSHA {digest} 1 k")), Reply::Int(7));
    // A master would reject a second `FUNCTION LOAD` of the same library.
    let library = "#!lua name=l\nredis.register_function('f', function() return 8 end)";
    assert_eq!(Reply::parse(&ann.call(&["FUNCTION", "LOAD", library])).text(), "l");
    assert_eq!(ann.run("FCALL f 1 k"), Reply::Int(8));
}

#[test]
fn a_subscriber_whose_node_has_left_is_disconnected() {
    let (mut cluster, lockgate, mut ann) = start("");
    ann.run("SUBSCRIBE news");
    let has_it = |at: &usize| cluster.servers[*at].side_wire().run("PUBLISH news x") == Reply::Int(1);
    let at = (0..2).find(has_it).unwrap();
    cluster.servers[at].kill();
    assert!(ann.read_until_closed(lockgate_testkit::TIMEOUT).is_ok(), "the client learns that it may miss messages");
    let mut ann = lockgate.wire();
    ann.run("SUBSCRIBE news");
    assert_eq!(cluster.servers[1 - at].side_wire().run("PUBLISH news again"), Reply::Int(1));
    assert_eq!(ann.reply().items()[2].text(), "again");
}

#[test]
fn a_scan_finds_a_key_that_moves_to_a_master_it_has_passed() {
    let (cluster, _lockgate, mut ann) = start("");
    let keys = [cluster.key_on(0, "k"), cluster.key_on(1, "k")];
    assert_eq!(ann.run(&format!("MSET {} 1 {} 1", keys[0], keys[1])), OK());
    let mut cursor = 0_u64;
    let mut seen = BTreeSet::new();
    while cursor != 0 || seen.is_empty() {
        let reply = ann.run(&format!("SCAN {cursor} MATCH k:* COUNT 1000"));
        seen.extend(reply.items()[1].items().iter().map(Reply::text));
        if cursor == 0 {
            let passed = usize::from(seen.contains(&keys[1]));
            cluster.migrate_slot(&keys[1 - passed], passed);
        }
        cursor = reply.items()[0].text().parse().unwrap();
        assert!(cursor < 1 << 53, "JavaScript can hold the cursor");
    }
    assert_eq!(seen, keys.into());
}

#[test]
fn a_command_does_not_overtake_one_whose_keys_have_partly_moved() {
    let (cluster, _lockgate, mut ann) = start("links.hold = '60s'");
    let earlier: [&[&str]; 3] = [
        &["MULTI", "SET #a 1", "SET #b 1", "EXEC"],
        &["MSET #a 1 #b 1"],
        &["EVAL return(redis.call('SET',KEYS[1],1)) 2 #a #b"],
    ];
    let later: [&[&str]; 3] =
        [&["INCR #a"], &["MULTI", "INCR #a", "EXEC"], &["EVAL return(redis.call('INCR',KEYS[1])) 1 #a"]];
    for (number, (earlier, later)) in earlier.iter().flat_map(|one| later.map(|other| (one, other))).enumerate() {
        let tag = format!("{{{}}}", cluster.key_on(0, &format!("k{number}-")));
        assert_eq!(ann.run(&format!("MSET {tag}a 10 {tag}b 10")), OK());
        let migration = cluster.begin_migration(&tag, 1);
        migration.migrate_key(format!("{tag}b").as_bytes());
        let postponed = || cluster.sum_info_field("errorstat_TRYAGAIN:count=");
        let before = postponed();
        let lines = [*earlier, later].concat();
        let lines = Vec::from_iter(lines.iter().map(|line| line.replace('#', &tag)));
        ann.send(&Vec::from_iter(lines.iter().flat_map(|line| command(&Vec::from_iter(line.split(' '))))));
        eventually("the first is postponed", || (postponed() > before).then_some(()));
        migration.migrate_keys();
        migration.finish();
        let replies = Vec::from_iter(lines.iter().map(|_| ann.reply()));
        assert_eq!(ann.run(&format!("GET {tag}a")).text(), "2", "{lines:?}: {replies:?}");
    }
}

#[test]
fn a_command_does_not_overtake_one_that_is_about_to_be_redirected() {
    let (cluster, lockgate, mut ann) = start("links.reply_timeout = '60s'");
    let key = cluster.key_on(0, "k");
    assert_eq!(ann.run(&format!("EXISTS {key}")), Reply::Int(0));
    let migration = cluster.begin_migration(&key, 1);
    cluster.servers[0].freeze();
    ann.ask_line(&format!("INCR {key}"));
    let mut target = cluster.servers[1].side_wire();
    assert_eq!(target.run(&format!("CLUSTER SETSLOT {} NODE {}", migration.slot, cluster.id(1))), OK());
    // By the old map, a command for that slot goes to the frozen server.
    eventually("Lockgate has the new map", || {
        let mut other = lockgate.wire();
        other.ask_line(&format!("EXISTS {{{key}}}other"));
        other.try_frame(std::time::Duration::from_millis(200)).ok()
    });
    ann.ask_line(&format!("INCR {key}"));
    assert_eq!(lockgate.wire().run(&format!("EXISTS {{{key}}}other")), Reply::Int(0));
    cluster.servers[0].thaw();
    assert_eq!([ann.reply(), ann.reply()], *ints(&[1, 2]));
}
