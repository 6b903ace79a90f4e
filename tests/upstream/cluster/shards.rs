//! Features that must work on every master of a cluster, also while another master hangs or is down.

use super::OK;
use lockgate_testkit::{Admin, Cluster, Lockgate, Reply, ServerKind, command, eventually};

/// A node timeout so long that the cluster detects no failure during a test.
const NO_FAILOVER: [&str; 2] = ["--cluster-node-timeout", "600000"];

#[test]
fn a_master_that_hangs_delays_only_its_own_keys() {
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &NO_FAILOVER);
    // Commands without keys go to the master with the lowest id.
    let hung = usize::from(cluster.id(1) < cluster.id(0));
    let stuck = cluster.key_on(hung, "k");
    let free = cluster.key_on(1 - hung, "k");
    let lockgate = cluster.lockgate_with("links.reply_timeout = '600s'");
    let [mut ann, mut bob, mut cat, mut dan] = [(); 4].map(|()| lockgate.wire());
    assert_eq!(ann.run(&format!("MSET {stuck} 0 {free} 0")), OK());
    cluster.servers[hung].freeze();
    ann.send(&[&free, &stuck, &free].map(|key| command(&["INCR", key])).concat());
    assert_eq!(ann.reply(), Reply::Int(1), "a reply does not wait for the later ones");
    cat.ask_line("SUBSCRIBE news");
    dan.ask_line("MULTI");
    assert_eq!(bob.run("PING").text(), "PONG");
    assert_eq!(bob.run(&format!("GET {free}")).text(), "2", "the pipeline went to all nodes at once");
    assert!(lockgate.wire3().run("INFO").text().contains("redis_version"));
    assert_eq!((cat.reply().items()[2].int(), dan.reply()), (1, OK()));
    assert_eq!(bob.run("PUBLISH news x"), Reply::Int(1));
    assert!(bob.run(&format!("LOCK.ACQUIRE {{{free}}}l bob TTL 1000")).int() > 0);
    assert!(bob.run(&format!("LOCK.ACQUIRE {{{free}}}l eve WAIT 60000")).int() > 0, "the lease expires");
    cluster.servers[hung].thaw();
    assert_eq!((ann.reply(), ann.reply()), (Reply::Int(1), Reply::Int(2)));
}

#[test]
fn a_call_behind_one_for_a_master_that_hangs_can_be_repeated_on_another_connection() {
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &NO_FAILOVER);
    let lockgate = cluster.lockgate_with("links.reply_timeout = '600s'");
    let mut first = lockgate.wire();
    let [hung, free] = [0, 1].map(|at| cluster.key_on(at, "k"));
    for key in [&hung, &free] {
        first.run(&format!("LOCK.ACQUIRE {{{key}}}earlier ann")).int();
    }
    cluster.servers[0].freeze();
    first.ask_line(&format!("LOCK.ACQUIRE {hung} ann"));
    first.ask_line(&format!("LOCK.ACQUIRE {free} ann TTL 600000"));
    let mut master = cluster.servers[1].side_wire();
    eventually("it has run", || (master.run(&format!("EXISTS {free}")).int() == 1).then_some(()));
    let fence = lockgate.wire().run(&format!("LOCK.ACQUIRE {free} ann TTL 600000")).int();
    cluster.servers[0].thaw();
    first.reply();
    assert_eq!(first.reply().int(), fence);
}

#[test]
fn a_lock_command_gives_up_on_a_master_that_hangs_and_each_master_has_its_breaker() {
    let mut cluster = Cluster::with(ServerKind::Redis70, 2, false, &NO_FAILOVER);
    let config = "[links]\nreply_timeout = '500ms'\nconnect_timeout = '1s'";
    let lockgate = Lockgate::serve(&["--upstream", &cluster.url(), "--admin", "127.0.0.1:0"], Some(config));
    let admin = Admin::of(&lockgate);
    let mut ann = lockgate.wire();
    let lines = [0, 1].map(|at| format!("LOCK.ACQUIRE {} ann TTL 600000", cluster.key_on(at, "k")));
    let addresses = [0, 1].map(|at| cluster.servers[at].addr());
    let breakers_are = |states: [u8; 2]| {
        let metrics = admin.ask("GET", "/metrics").body;
        let line = |at: usize| format!("lockgate_upstream_breaker{{upstream=\"{}\"}} {}\n", addresses[at], states[at]);
        (0..2).all(|at| metrics.contains(&line(at))).then_some(())
    };
    let grants = |wire: &mut lockgate_testkit::Wire| lines.iter().all(|line| matches!(wire.run(line), Reply::Int(_)));
    eventually("both masters grant", || grants(&mut ann).then_some(()));
    cluster.servers[0].freeze();
    let silent = ann.run(&lines[0]);
    cluster.servers[0].kill();
    eventually("one breaker is open", || breakers_are([2, 0]));
    for reply in [silent, ann.run(&lines[0])] {
        assert!(reply.is_error("UNAVAILABLE") && !format!("{reply:?}").contains("127.0.0.1"), "{reply:?}");
    }
    cluster.servers[0].restart();
    eventually("both breakers are closed", || grants(&mut ann).then(|| breakers_are([0, 0])).flatten());
}

#[test]
fn databases_of_a_cluster_have_their_own_keys_locks_and_invalidations_on_valkey_91() {
    let cluster = Cluster::with(ServerKind::Valkey91, 2, false, &["--cluster-databases", "4"]);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire();
    let mut bob = lockgate.wire();
    let mut cat = lockgate.wire3();
    assert!(ann.run("SELECT 4").is_error("ERR"));
    assert_eq!([ann.run("SELECT 2"), ann.run("MSET a 2 b 2"), bob.run("SET a 0")], [OK(), OK(), OK()]);
    assert_eq!((ann.run("DBSIZE"), bob.run("DBSIZE")), (Reply::Int(2), Reply::Int(1)));
    assert!(ann.run("LOCK.ACQUIRE l ann TTL 600000").int() > 0 && bob.run("LOCK.ACQUIRE l bob TTL 600000").int() > 0);
    // Keys that were read before a `SELECT` stay tracked. Lockgate's change notifications for waiters rely on that.
    assert_eq!([cat.run("CLIENT TRACKING ON"), cat.run("GET a"), cat.run("SELECT 2")], [OK(), Reply::bulk("0"), OK()]);
    assert_eq!(bob.run("SET a 1"), OK());
    assert_eq!(cat.reply().items()[1].items(), [Reply::bulk("a")]);
    cat.ask_line("LOCK.ACQUIRE l cat WAIT 60000");
    eventually("cat waits", || (ann.run("LOCK.POSITION l cat") == Reply::Int(1)).then_some(()));
    // The lock and its queue move with their slot.
    let from = cluster.master_of("l");
    let slot = cluster.slot("l");
    let line = format!("CLUSTER MIGRATESLOTS SLOTSRANGE {slot} {slot} NODE {}", cluster.id(1 - from));
    assert_eq!(cluster.servers[from].side_wire().run(&line), OK());
    eventually("the slot has moved", || (cluster.master_of("l") != from).then_some(()));
    let mut direct = cluster.servers[1 - from].side_wire();
    assert_eq!((direct.run("SELECT 2"), direct.run("DEL l")), (OK(), Reply::Int(1)));
    // The move invalidates all of its keys.
    assert!(std::iter::repeat_with(|| cat.reply()).find(|reply| !matches!(reply, Reply::Push(_))).unwrap().int() > 0);
}

#[test]
fn settings_notifications_and_big_replies_involve_every_master() {
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &NO_FAILOVER);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire();
    let mut bob = lockgate.wire();
    assert_eq!(bob.run("CONFIG SET notify-keyspace-events E$"), OK());
    assert_eq!(ann.run("PSUBSCRIBE __keyevent@0__:set*").items()[2].int(), 1);
    let keys = [0, 1, 2].map(|at| cluster.key_on(at, "k"));
    let sizes = [6_000_000, 600, 5_000_000];
    for (key, size) in keys.iter().zip(sizes) {
        assert_eq!(bob.run(&format!("SETRANGE {key} {} x", size - 1)).int(), size);
        while ann.reply().items()[3].text() != *key {}
    }
    bob.send(&keys.map(|key| [command(&["GET", &key]), command(&["STRLEN", &key])].concat()).concat().repeat(2));
    for size in sizes.repeat(2) {
        assert_eq!((bob.reply().text().len() as i64, bob.reply().int()), (size, size));
    }
    for (line, advice) in [("SHUTDOWN", "connect to the node"), ("CLUSTER FAILOVER", "redis-cli --cluster")] {
        let reply = bob.run(line);
        assert!(matches!(&reply, Reply::Error(line) if line.contains(advice)), "{reply:?}");
    }
}

#[test]
fn an_invalidation_follows_the_reply_that_it_makes_stale() {
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &NO_FAILOVER);
    let lockgate = cluster.lockgate_with("links.reply_timeout = '600s'");
    let mut ann = lockgate.wire3();
    let [slow, fast] = [0, 1].map(|at| cluster.key_on(at, "k"));
    assert_eq!((ann.run("CLIENT TRACKING ON"), ann.run(&format!("GET {slow}"))), (OK(), Reply::Nil));
    cluster.servers[0].freeze();
    ann.send(&[&slow, &fast].map(|key| command(&["GET", key])).concat());
    let mut direct = cluster.servers[1].side_wire();
    eventually("the key is read", || direct.run("INFO stats").text().contains("tracking_total_keys:1").then_some(()));
    direct.run(&format!("SET {fast} new"));
    let invalidation = Reply::Push(vec![Reply::bulk("invalidate"), Reply::Array(vec![Reply::bulk(&fast)])]);
    assert_eq!(ann.reply(), invalidation, "it does not wait for the other master");
    cluster.servers[0].thaw();
    assert_eq!([(); 3].map(|()| ann.reply()), [Reply::Nil, Reply::Nil, invalidation]);
}

#[test]
fn the_slow_log_and_running_snapshots_of_every_master_are_shown() {
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &NO_FAILOVER);
    let lockgate = cluster.lockgate();
    let mut ann = lockgate.wire();
    for (at, server) in cluster.servers.iter().enumerate() {
        let mut direct = server.side_wire();
        let key = cluster.key_on(at, "k");
        direct.run("CONFIG SET slowlog-log-slower-than 0 rdb-key-save-delay 60000000");
        direct.run(&format!("SET {key} 1"));
        direct.run("CONFIG SET slowlog-log-slower-than -1");
        let entries = ann.run("SLOWLOG GET -1");
        assert!(entries.items().iter().any(|entry| entry.items()[3].items().get(1) == Some(&Reply::bulk(&key))));
        direct.run("BGSAVE");
        let info = ann.run("INFO persistence").text();
        // `FLUSHALL` aborts the snapshot.
        direct.run("FLUSHALL");
        assert!(info.contains("rdb_bgsave_in_progress:1"), "{info}");
        eventually("it has ended", || ann.run("INFO").text().contains("rdb_bgsave_in_progress:0").then_some(()));
    }
    assert_eq!(ann.run("SLOWLOG LEN").int(), ann.run("SLOWLOG GET -1").items().len() as i64);
    assert_eq!(ann.run("SLOWLOG GET 1").items().len(), 1);
}
