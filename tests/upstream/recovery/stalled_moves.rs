//! While a slot's move stalls, an exclusive lock works the same whether or not its key has had shared holds before.

use lockgate_testkit::{Cluster, Reply, ServerKind, eventually};

use lockgate_testkit::client::{LONG_MS, RELEASE_SCRIPT, key};

#[test]
fn a_lock_whose_key_had_a_reader_works_in_a_stalled_move() {
    let cluster = Cluster::start(ServerKind::Redis70);
    let node = cluster.lockgate_with("links.hold = '300ms'\nlock_keys = [{ match = 'lock:*', wait = '60s' }]");
    let mut wire = node.wire();
    let mut renewed = node.wire();
    let [stays, moves, kept, library, read] = ["stays", "moves", "kept", "library", "read"].map(key);
    for key in [&stays, &moves, &kept, &library] {
        wire.run(&format!("LOCK.ACQUIRE {key} reader SHARED")).int();
        wire.releases(key, "reader");
    }
    for (key, mode) in [(&stays, ""), (&moves, ""), (&read, " SHARED")] {
        wire.run(&format!("LOCK.ACQUIRE {key} ann TTL {LONG_MS}{mode}")).int();
    }
    renewed.run(&format!("LOCK.ACQUIRE {kept} ann TTL 3000 KEEPALIVE")).int();
    let source = cluster.master_of(&stays);
    let migration = cluster.begin_migration(&stays, (source + 1) % 3);
    migration.migrate_key(moves.as_bytes());

    for key in [&stays, &moves] {
        assert_eq!(wire.run(&format!("LOCK.EXTEND {key} ann {LONG_MS}")), Reply::Int(1), "{key}");
        assert_eq!(wire.run(&format!("LOCK.INFO {key}")).field("owner"), Reply::bulk("ann"));
        assert_eq!(wire.run(&format!("LOCK.HOLDERS {key}")).items().len(), 1);
        assert_eq!(wire.run(&format!("LOCK.RELEASE {key} bob")), Reply::Int(0));
        wire.releases(key, "ann");
        assert_eq!(wire.run(&format!("EXISTS {key}")), Reply::Int(0));
    }

    assert_eq!(wire.run(&format!("SET {library} first NX PX {LONG_MS}")).text(), "OK");
    let mut waiter = node.wire();
    waiter.ask_line(&format!("SET {library} second NX PX {LONG_MS}"));
    let info = format!("LOCK.INFO {library}");
    eventually("the call waits", || (wire.run(&info).field("waiters") == Reply::Int(1)).then_some(()));
    assert_eq!(wire.call(&["EVAL", RELEASE_SCRIPT, "1", &library, "first"]), b":1\r\n");
    assert_eq!(waiter.reply().text(), "OK");

    let mut direct = cluster.servers[source].side_wire();
    let mut left_ms = i64::MAX;
    eventually("the lease is renewed", || {
        let before_ms = std::mem::replace(&mut left_ms, direct.run(&format!("PTTL {kept}")).int());
        (left_ms > before_ms).then_some(())
    });

    for line in [format!("LOCK.EXTEND {read} ann {LONG_MS}"), format!("LOCK.RELEASE {read} ann")] {
        assert!(wire.run(&line).is_error("TRYAGAIN"), "{line}");
    }
    migration.migrate_keys();
    migration.finish();
    eventually("the shared hold is released", || {
        (wire.run(&format!("LOCK.RELEASE {read} ann")) == Reply::Int(1)).then_some(())
    });
}
