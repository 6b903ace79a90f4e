//! A cluster behind Lockgate behaves like one server, for all kinds of commands and for locks, through slot migrations and failovers.

mod known_bugs;
pub mod redisson;
mod shards;

use lockgate_testkit::{Cluster, Lockgate, Reply, ServerKind, TIMEOUT, eventually, on_each_server};
use std::time::{Duration, Instant};

const OK: fn() -> Reply = || Reply::Simple("OK".into());

/// Runs a command on a new connection. Returns `None` if the connection is closed without a reply.
fn try_on_new_connection(lockgate: &Lockgate, line: &str) -> Option<Reply> {
    let mut wire = lockgate.wire();
    wire.ask_line(line);
    wire.try_frame(TIMEOUT).ok().map(|frame| Reply::parse(&frame))
}

on_each_server!(a_plain_client_sees_one_server);
fn a_plain_client_sees_one_server(kind: ServerKind) {
    let cluster = Cluster::with(kind, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire();
    for number in 0..50 {
        ann.ask_line(&format!("SET key:{number} {number}"));
    }
    for _ in 0..50 {
        assert_eq!(ann.reply(), OK(), "{kind:?}");
    }
    // Replies keep the order of the commands, whichever node serves them.
    for number in 0..50 {
        ann.ask_line(&format!("GET key:{number}"));
    }
    for number in 0..50 {
        assert_eq!(ann.reply(), Reply::bulk(number.to_string()), "{kind:?}");
    }
    assert_eq!(ann.run("DBSIZE"), Reply::Int(50));
    assert_eq!(ann.run("MSET a 1 b 2 c 3 d 4"), OK());
    let all = ["1", "2", "3", "4"].map(Reply::bulk);
    assert_eq!(
        ann.run("MGET a b nothing c d"),
        Reply::Array(vec![all[0].clone(), all[1].clone(), Reply::Nil, all[2].clone(), all[3].clone()])
    );
    assert_eq!(ann.run("EXISTS a b c d a nothing"), Reply::Int(5));
    assert_eq!(ann.run("DEL a b nothing"), Reply::Int(2));
    assert_eq!((ann.run("UNLINK c"), ann.run("TOUCH d key:1 key:2")), (Reply::Int(1), Reply::Int(3)));
    assert!(ann.run("RENAME d key:1").is_error("CROSSSLOT"));
    assert_eq!(ann.run("KEYS key:*").items().len(), 50);
    let mut cursor = "0".to_owned();
    let mut seen = Vec::new();
    loop {
        let reply = ann.run(&format!("SCAN {cursor} MATCH key:* COUNT 7"));
        seen.extend(reply.items()[1].items().iter().map(Reply::text));
        cursor = reply.items()[0].text();
        if cursor == "0" {
            break;
        }
    }
    seen.sort();
    seen.dedup();
    assert_eq!(seen.len(), 50);
    assert!(ann.run("RANDOMKEY").text().starts_with(['k', 'd']));
    assert!(ann.run("INFO keyspace").text().contains("db0:keys=51"));
    assert_eq!(ann.run("FLUSHALL"), OK());
    assert_eq!(ann.run("DBSIZE"), Reply::Int(0));
}

#[test]
fn scripts_are_on_every_node_and_run_where_their_keys_are() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire();
    let digest = Reply::parse(&ann.call(&["SCRIPT", "LOAD", "return redis.call('INCR', KEYS[1])"])).text();
    for number in 0..20 {
        assert_eq!(ann.run(&format!("EVALSHA {digest} 1 n:{number}")), Reply::Int(1));
    }
    assert_eq!(ann.run(&format!("SCRIPT EXISTS {digest} 0000")), Reply::Array(vec![Reply::Int(1), Reply::Int(0)]));
    assert_eq!(ann.run("SCRIPT FLUSH"), OK());
    assert!(ann.run(&format!("EVALSHA {digest} 1 n:1")).is_error("NOSCRIPT"));
}

#[test]
fn locks_work_on_every_key_with_what_belongs_to_them_in_their_slot() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire();
    let mut bob = lockgate.wire();
    let keys: [&[u8]; 8] = [b"", b"k", b"{k}", b"a{b", b"}{", b"{}x", b"lock:\xff\x00", b"{user}:1"];
    for key in keys {
        let fence = Reply::parse(&ann.call(&[b"LOCK.ACQUIRE", key, b"ann", b"TTL", b"60000"])).int();
        assert!(fence > 0);
        bob.ask(&[b"LOCK.ACQUIRE", key, b"bob", b"TTL", b"60000", b"WAIT", b"60000"]);
        eventually("bob waits", || {
            (Reply::parse(&ann.call(&[b"LOCK.POSITION", key, b"bob"])) == Reply::Int(1)).then_some(())
        });
        assert_eq!(Reply::parse(&ann.call(&[b"LOCK.RELEASE", key, b"ann"])), Reply::Int(1));
        assert!(bob.reply().int() > fence);
        assert_eq!(Reply::parse(&bob.call(&[b"LOCK.RELEASE", key, b"bob"])), Reply::Int(1));
    }
    eventually("nothing but counters and rosters is left", || {
        let keys = ann.run("KEYS *");
        keys.items()
            .iter()
            .all(|key| ["lockgate:fence:{", "lockgate:nodes:{"].iter().any(|name| key.text().starts_with(name)))
            .then_some(())
    });
}

#[test]
fn a_lock_that_is_freed_around_lockgate_goes_to_the_next_at_once_on_every_master() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = cluster.lockgate();
    for at in 0..3 {
        let key = cluster.key_on(at, "lock");
        let mut ann = lockgate.wire();
        let mut bob = lockgate.wire();
        assert!(ann.run(&format!("LOCK.ACQUIRE {key} ann TTL 600000")).int() > 0);
        bob.ask_line(&format!("LOCK.ACQUIRE {key} bob TTL 60000 WAIT 60000"));
        eventually("bob waits", || (ann.run(&format!("LOCK.POSITION {key} bob")) == Reply::Int(1)).then_some(()));
        assert_eq!(cluster.servers[at].side_wire().run(&format!("DEL {key}")), Reply::Int(1));
        assert!(bob.reply().int() > 0, "{key}");
    }
}

#[test]
fn transactions_have_one_slot() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire();
    for line in ["MULTI", "SET {k}1 a", "INCR {k}2", "EXEC"] {
        ann.ask_line(line);
    }
    let queued = || Reply::Simple("QUEUED".into());
    assert_eq!((ann.reply(), ann.reply(), ann.reply()), (OK(), queued(), queued()));
    assert_eq!(ann.reply(), Reply::Array(vec![OK(), Reply::Int(1)]));
    assert_eq!((ann.run("MULTI"), ann.run("PING"), ann.run("SET a 1")), (OK(), queued(), queued()));
    assert!(ann.run("SET b 1").is_error("CROSSSLOT"));
    assert!(ann.run("EXEC").is_error("EXECABORT"));
    assert_eq!(ann.run("GET a"), Reply::Nil);
    // A change to a watched key aborts the transaction.
    let mut bob = lockgate.wire();
    assert_eq!(
        (ann.run("WATCH w"), bob.run("SET w 1"), ann.run("MULTI"), ann.run("SET w 2")),
        (OK(), OK(), OK(), queued())
    );
    assert_eq!(ann.run("EXEC"), Reply::Nil);
    assert_eq!((ann.run("WATCH w"), ann.run("MULTI"), ann.run("SET w 2")), (OK(), OK(), queued()));
    assert_eq!(ann.run("EXEC"), Reply::Array(vec![OK()]));
    assert_eq!(ann.run("GET w"), Reply::bulk("2"));
}

#[test]
fn blocking_commands_block_only_their_own_client() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire();
    let mut bob = lockgate.wire();
    ann.ask_line("BLPOP list 60");
    assert_eq!(bob.run("SET k v"), OK());
    cluster.servers[cluster.master_of("list")].await_blocked("blpop", 1);
    assert_eq!(bob.run("RPUSH list x"), Reply::Int(1));
    assert_eq!(ann.reply(), Reply::Array(vec![Reply::bulk("list"), Reply::bulk("x")]));
    // A client that has disconnected does not consume an element.
    ann.ask_line("BLPOP list 60");
    cluster.servers[cluster.master_of("list")].await_blocked("blpop", 1);
    drop(ann);
    cluster.servers[cluster.master_of("list")].await_blocked("blpop", 0);
    assert_eq!((bob.run("RPUSH list y"), bob.run("LLEN list")), (Reply::Int(1), Reply::Int(1)));
}

#[test]
fn who_subscribes_hears_what_is_published_through_whichever_node() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire();
    let mut bob = lockgate.wire3();
    let mut cat = lockgate.wire();
    ann.ask_line("SUBSCRIBE news talk");
    assert_eq!(ann.reply(), Reply::Array(vec![Reply::bulk("subscribe"), Reply::bulk("news"), Reply::Int(1)]));
    assert_eq!(ann.reply(), Reply::Array(vec![Reply::bulk("subscribe"), Reply::bulk("talk"), Reply::Int(2)]));
    bob.ask_line("SSUBSCRIBE shard");
    assert_eq!(bob.reply(), Reply::Push(vec![Reply::bulk("ssubscribe"), Reply::bulk("shard"), Reply::Int(1)]));
    assert_eq!(cat.run("PUBLISH news hello"), Reply::Int(1));
    assert_eq!(ann.reply(), Reply::Array(vec![Reply::bulk("message"), Reply::bulk("news"), Reply::bulk("hello")]));
    assert!(!cluster.servers[2].wire().run("PUBLISH talk you").is_error("ERR"));
    assert_eq!(ann.reply(), Reply::Array(vec![Reply::bulk("message"), Reply::bulk("talk"), Reply::bulk("you")]));
    assert_eq!(cat.run("SPUBLISH shard one"), Reply::Int(1));
    assert_eq!(bob.reply(), Reply::Push(vec![Reply::bulk("smessage"), Reply::bulk("shard"), Reply::bulk("one")]));
    // A sharded subscription follows its slot.
    let to = (cluster.master_of("shard") + 1) % 3;
    cluster.migrate_slot("shard", to);
    eventually("it is heard from there", || (cat.run("SPUBLISH shard two") == Reply::Int(1)).then_some(()));
    assert_eq!(bob.reply(), Reply::Push(vec![Reply::bulk("smessage"), Reply::bulk("shard"), Reply::bulk("two")]));
    assert_eq!(
        ann.run("UNSUBSCRIBE news"),
        Reply::Array(vec![Reply::bulk("unsubscribe"), Reply::bulk("news"), Reply::Int(1)])
    );
    drop(ann);
    eventually("the subscription of a client that left ends", || {
        (cat.run("PUBLISH talk x") == Reply::Int(0)).then_some(())
    });
}

#[test]
fn what_is_read_is_tracked_on_every_master() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire3();
    let mut bob = lockgate.wire();
    assert_eq!(ann.run("CLIENT TRACKING ON"), OK());
    for at in 0..3 {
        let key = cluster.key_on(at, "k");
        ann.run(&format!("GET {key}"));
        assert_eq!(bob.run(&format!("SET {key} 1")), OK());
        assert_eq!(ann.reply(), Reply::Push(vec![Reply::bulk("invalidate"), Reply::Array(vec![Reply::bulk(&key)])]));
    }
}

#[test]
fn reading_a_large_value_does_not_end_the_tracking() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire3();
    let mut bob = lockgate.wire();
    let value = "x".repeat(3 << 20);
    assert_eq!(Reply::parse(&bob.call(&["SET", "large", &value])), OK());
    assert_eq!(ann.run("CLIENT TRACKING ON"), OK());
    assert_eq!(ann.run("GET large"), Reply::bulk(value));
    assert_eq!(bob.run("SET large 1"), OK());
    assert_eq!(ann.reply(), Reply::Push(vec![Reply::bulk("invalidate"), Reply::Array(vec![Reply::bulk("large")])]));
}

/// Increments `keys` on several connections while `meanwhile` runs, and asserts that no increment is lost.
fn assert_no_lost_increment(lockgate: &Lockgate, keys: &[String], meanwhile: impl FnOnce()) {
    let should_stop = std::sync::atomic::AtomicBool::new(false);
    std::thread::scope(|scope| {
        let writers: Vec<_> = keys
            .chunks(keys.len().div_ceil(4))
            .map(|keys| {
                let should_stop = &should_stop;
                scope.spawn(move || {
                    let mut wire = lockgate.wire();
                    let mut count = 0;
                    while !should_stop.load(std::sync::atomic::Ordering::Relaxed) {
                        count += 1;
                        // Pipeline the increments and check every reply.
                        let all: Vec<u8> =
                            keys.iter().flat_map(|key| lockgate_testkit::command(&["INCR", key])).collect();
                        wire.send(&all);
                        for key in keys {
                            assert_eq!(wire.reply(), Reply::Int(count), "{key}");
                        }
                        let args: Vec<&str> = std::iter::once("MGET").chain(keys.iter().map(String::as_str)).collect();
                        let all = Reply::parse(&wire.call(&args));
                        assert!(all.items().iter().all(|value| *value == Reply::bulk(count.to_string())), "{all:?}");
                    }
                    count
                })
            })
            .collect();
        {
            let _ends = lockgate_testkit::SetOnDrop(&should_stop);
            meanwhile();
        }
        for writer in writers {
            assert!(writer.join().unwrap() > 0);
        }
    });
}

on_each_server!(a_watched_key_that_has_moved_does_not_draw_writes_away_from_keys_that_have_not: redis_70, valkey_91);
/// Regression test for cluster history seed 1001, in which `MIGRATE` found a second copy of a key.
fn a_watched_key_that_has_moved_does_not_draw_writes_away_from_keys_that_have_not(kind: ServerKind) {
    let cluster = Cluster::start(kind);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire();
    let fence = ann.acquires("{a}lock", "ann");
    ann.run("SET {a}data 1");
    let migration = cluster.begin_migration("{a}lock", (cluster.master_of("{a}lock") + 1) % 3);
    migration.migrate_key(b"{a}lock");
    let guarded = format!("LOCK.GUARD {{a}}lock {fence} INCR {{a}}data");
    let refused = ann.run(&guarded);
    assert!(refused.is_error("UNAVAILABLE"), "{kind:?}: {refused:?}");
    let replies = ["WATCH {a}lock", "GET {a}data", "MULTI", "INCR {a}data", "EXEC"].map(|line| ann.run(line));
    assert_eq!((&replies[1], &replies[4]), (&Reply::bulk("1"), &Reply::Nil), "{kind:?}");
    migration.migrate_key(b"{a}data");
    assert_eq!(ann.run(&guarded), Reply::Int(2), "{kind:?}: both have arrived");
}

on_each_server!(slots_that_move_key_by_key_under_load_go_unnoticed: redis_62, redis_70, redis_86);
fn slots_that_move_key_by_key_under_load_go_unnoticed(kind: ServerKind) {
    let cluster = Cluster::with(kind, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let keys: Vec<String> = (0..8).flat_map(|slot| (0..4).map(move |key| format!("{{s{slot}}}{key}"))).collect();
    assert_no_lost_increment(&lockgate, &keys, || {
        for round in 0..2 {
            for slot in 0..8 {
                let key = format!("{{s{slot}}}0");
                let to = (cluster.master_of(&key) + 1 + round) % 3;
                if to != cluster.master_of(&key) {
                    cluster.migrate_slot(&key, to);
                }
            }
        }
    });
}

#[test]
fn slots_that_move_in_one_piece_under_load_go_unnoticed_on_valkey_91() {
    let cluster = Cluster::with(ServerKind::Valkey91, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let keys: Vec<String> = (0..8).flat_map(|slot| (0..4).map(move |key| format!("{{s{slot}}}{key}"))).collect();
    assert_no_lost_increment(&lockgate, &keys, || {
        for slot in 0..8 {
            let key = format!("{{s{slot}}}0");
            let from = cluster.master_of(&key);
            let number = cluster.slot(&key);
            let to = (from + 1) % 3;
            let line = format!("CLUSTER MIGRATESLOTS SLOTSRANGE {number} {number} NODE {}", cluster.id(to));
            assert_eq!(cluster.servers[from].side_wire().run(&line), OK());
            eventually("the slot is there", || (cluster.master_of(&key) == to).then_some(()));
        }
    });
}

#[test]
fn a_lock_can_be_had_while_its_slot_is_on_its_way() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire();
    let mut bob = lockgate.wire();
    let mut fence = ann.run("LOCK.ACQUIRE lock ann TTL 60000").int();
    bob.ask_line("LOCK.ACQUIRE lock bob TTL 60000 WAIT 60000");
    eventually("bob waits", || (ann.run("LOCK.POSITION lock bob") == Reply::Int(1)).then_some(()));
    let to = (cluster.master_of("lock") + 1) % 3;
    cluster.migrate_slot("lock", to);
    assert_eq!(ann.run("LOCK.RELEASE lock ann"), Reply::Int(1));
    let next = bob.reply().int();
    assert!(next > fence);
    fence = next;
    assert_eq!(bob.run("LOCK.RELEASE lock bob"), Reply::Int(1));
    assert!(ann.run("LOCK.ACQUIRE lock ann TTL 60000").int() > fence);
}

#[test]
fn a_master_dies_and_its_replica_takes_over() {
    let mut cluster = Cluster::start(ServerKind::Redis70);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire();
    let dying = cluster.key_on(0, "lock");
    let living = cluster.key_on(1, "lock");
    let first = ann.run(&format!("LOCK.ACQUIRE {dying} ann TTL 600000")).int();
    assert!(ann.run(&format!("LOCK.ACQUIRE {living} ann TTL 600000")).int() > 0);
    ann.run("WAIT 1 5000");
    let mut bob = lockgate.wire();
    let mut cat = lockgate.wire();
    bob.ask_line(&format!("LOCK.ACQUIRE {dying} bob TTL 60000 WAIT 60000"));
    cat.ask_line(&format!("LOCK.ACQUIRE {living} cat TTL 60000 WAIT 60000"));
    for (key, who) in [(&dying, "bob"), (&living, "cat")] {
        eventually("both wait", || (ann.run(&format!("LOCK.POSITION {key} {who}")) == Reply::Int(1)).then_some(()));
    }
    cluster.servers[0].kill();
    // The other masters are unaffected.
    assert_eq!(lockgate.wire().run(&format!("LOCK.RELEASE {living} ann")), Reply::Int(1));
    assert!(cat.reply().int() > 0);
    eventually("the lock is released", || {
        (try_on_new_connection(&lockgate, &format!("LOCK.RELEASE {dying} ann")) == Some(Reply::Int(1))).then_some(())
    });
    assert!(bob.reply().int() > first, "fences grow over a failover");
}

/// The time after which a server has aborted an unsuccessful `CLUSTER FAILOVER`.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(6);

/// Runs a manual failover to the given replica.
fn promote(replica: &lockgate_testkit::RedisServer) {
    let mut asked = Instant::now() - FAILOVER_TIMEOUT;
    eventually("it is master now", || {
        let mut wire = replica.side_wire();
        // Repeat the request, because a busy server may abort the failover.
        if asked.elapsed() >= FAILOVER_TIMEOUT {
            asked = Instant::now();
            wire.run("CLUSTER FAILOVER");
        }
        (wire.run("ROLE").items()[0].text() == "master").then_some(())
    });
}

#[test]
fn a_master_that_was_down_is_used_again_when_it_is_promoted_later() {
    let mut cluster = Cluster::start(ServerKind::Redis70);
    let lockgate = cluster.lockgate_with("workers = 1");
    let key = cluster.key_on(0, "k");
    let writes = |what| {
        eventually(what, || (try_on_new_connection(&lockgate, &format!("SET {key} 1")) == Some(OK())).then_some(()))
    };
    writes("the master is used");
    cluster.servers[0].kill();
    writes("its replica is used");
    eventually("the map has changed", || (lockgate.output().matches("cluster masters").count() > 1).then_some(()));
    cluster.servers[0].restart();
    eventually("it is a replica", || {
        cluster.servers[0].side_wire().run("INFO replication").text().contains("master_link_status:up").then_some(())
    });
    promote(&cluster.servers[0]);
    eventually("the other one has stepped down", || {
        (cluster.servers[3].side_wire().run("ROLE").items()[0].text() != "master").then_some(())
    });
    writes("it is used again");
}

#[test]
fn masters_that_hand_over_to_their_replicas_under_load_go_unnoticed() {
    let cluster = Cluster::start(ServerKind::Redis70);
    let lockgate = cluster.lockgate();
    // Put all keys on the master that fails over, so that the writers have requests in flight there.
    let keys: Vec<String> = (0..32).map(|key| cluster.key_on(0, &format!("count{key}"))).collect();
    assert_no_lost_increment(&lockgate, &keys, || {
        // Fail over, and then back.
        for replica in [3, 0] {
            promote(&cluster.servers[replica]);
            assert_eq!(lockgate.wire().run("SET after 1"), OK());
        }
    });
    assert!(!lockgate.output().contains("panicked"), "{}", lockgate.output());
}

#[test]
fn a_node_of_another_cluster_at_a_listed_address_is_ignored() {
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &[]);
    let foreign = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    // The third master of the other cluster has the highest epoch of all.
    let lockgate = Lockgate::serve(&["--upstream", &format!("{},{}", cluster.url(), foreign.servers[2].addr())], None);
    let key = foreign.key_on(2, "lock:");
    assert_eq!(cluster.servers[cluster.master_of(&key)].side_wire().run(&format!("SET {key} ann")), OK());
    assert_eq!(lockgate.wire().run(&format!("SET {key} bob NX PX 60000")), Reply::Nil);
    lockgate.await_log("ignoring a node of another cluster");
    assert_eq!(foreign.servers[2].side_wire().run("DBSIZE"), Reply::Int(0));
}

#[test]
fn monitor_is_acknowledged_again_after_reset() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let mut client = lockgate.wire();
    for (command, expected) in [("MONITOR", "OK"), ("RESET", "RESET"), ("MONITOR", "OK")] {
        client.ask_line(command);
        // Monitor output starts with a timestamp.
        let mut replies = std::iter::repeat_with(|| client.reply().text()).take(1000);
        assert_eq!(replies.find(|reply| !reply.starts_with(char::is_numeric)).as_deref(), Some(expected));
    }
}

#[test]
fn relay_mode_serves_clients_of_a_cluster_without_a_password() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = cluster.lockgate_with("links.shared = 0");
    let mut client = lockgate.wire();
    assert_eq!(client.run("SET a 1").text(), "OK");
    assert_eq!(client.run("MGET a b"), Reply::Array(vec![Reply::bulk("1"), Reply::Nil]));
    assert!(client.run("LOCK.ACQUIRE orders:1 ann WAIT 20000").int() > 0);
    assert_eq!(client.run("CLIENT SETNAME mine").text(), "OK");
    assert_eq!(lockgate.wire().run("CLIENT GETNAME"), Reply::Nil);
    assert_eq!(client.run("CLIENT GETNAME"), Reply::bulk("mine"));

    for server in &cluster.servers {
        assert_eq!(server.side_wire().run("ACL SETUSER app on >secret ~a +@all").text(), "OK");
    }
    assert_eq!(client.run("AUTH app secret").text(), "OK");
    assert!(client.run("GET b").is_error("NOPERM"));
}
