//! Granting locks on one server: fences after a loss of data, the keys that remain, and the server's refusals.

use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, command};

#[test]
fn the_fence_grows_past_flushall_script_flush_and_a_new_lockgate() {
    let mut fixture = Fixture::new();
    let mut client = fixture.client();
    let mut last = client.acquires("orders:1", "ann");
    for loss in ["FLUSHALL", "SCRIPT FLUSH", "FLUSHDB"] {
        client.run("LOCK.RELEASE orders:1 ann");
        assert_eq!(fixture.direct_client().run(loss), Reply::Simple("OK".into()));
        let fence = client.acquires("orders:1", "ann");
        assert!(fence > last, "{fence} after {last} and {loss}");
        last = fence;
    }
    client.releases("orders:1", "ann");
    fixture.lockgate.kill();
    fixture.lockgate = Lockgate::for_server(&fixture.server);
    let fence = fixture.client().acquires("orders:1", "ann");
    assert!(fence > last, "{fence} after {last} and a new Lockgate");
}

#[test]
fn lost_scripts_are_loaded_again_in_the_middle_of_a_pipeline() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.acquires("orders:1", "ann");
    fixture.direct_client().run("SCRIPT FLUSH");
    let pipeline = [
        command(&["SET", "k", "v"]),
        command(&["LOCK.ACQUIRE", "orders:2", "ann"]),
        command(&["GET", "k"]),
        command(&["LOCK.RELEASE", "orders:2", "ann"]),
        command(&["LOCK.EXTEND", "orders:1", "ann", "5000"]),
        command(&["LOCK.RELEASE", "orders:1", "ann"]),
    ];
    client.send(&pipeline.concat());
    assert_eq!(client.reply(), Reply::Simple("OK".into()));
    assert!(client.reply().int() > 0);
    assert_eq!(client.reply(), Reply::bulk("v"));
    for _ in 0..3 {
        assert_eq!(client.reply(), Reply::Int(1));
    }
}

#[test]
fn del_frees_a_lock_for_the_next_try() {
    let fixture = Fixture::new();
    let (mut ann, mut bob) = (fixture.client(), fixture.client());
    for free in ["DEL orders:1", "UNLINK orders:1", "GETDEL orders:1", "RENAME orders:1 elsewhere", "FLUSHDB"] {
        let first = ann.acquires("orders:1", "ann");
        bob.run(free);
        let second = bob.acquires("orders:1", "bob");
        assert!(second > first, "{second} after {first} and {free}");
        assert_eq!(ann.run("LOCK.RELEASE orders:1 ann"), Reply::Int(0));
        bob.releases("orders:1", "bob");
    }
}

#[test]
fn lockgates_own_keys_cannot_be_locks() {
    let fixture = Fixture::new();
    let reply = fixture.client().run("LOCK.ACQUIRE lockgate:something ann");
    assert!(reply.is_error("ERR "), "{reply:?}");
    assert_eq!(fixture.direct_client().run("DBSIZE"), Reply::Int(0));
}

#[test]
fn locks_leave_nothing_behind_but_one_counter() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.run("SET k v");
    client.run("GET k");
    assert_eq!(fixture.direct_client().run("DBSIZE"), Reply::Int(1), "no key of ours before the first lock");
    client.run("DEL k");
    for i in 0..50 {
        client.acquires(&format!("orders:{i}"), "ann");
    }
    assert!(fixture.direct_client().run("DBSIZE").int() <= 52, "one key a lock, a counter and the roster");
    for i in 0..50 {
        client.releases(&format!("orders:{i}"), "ann");
    }
    let keys = fixture.direct_client().run("KEYS *");
    assert!(keys.items().len() <= 2, "{keys:?}");
    assert!(keys.items().iter().all(|key| key.text().starts_with("lockgate:")), "{keys:?}");
}

#[test]
fn the_upstreams_own_refusals_reach_the_client() {
    let fixture = Fixture::new();
    let (mut client, mut direct) = (fixture.client(), fixture.direct_client());
    assert_eq!(direct.run("CONFIG SET maxmemory 1"), Reply::Simple("OK".into()));
    let reply = client.run("LOCK.ACQUIRE orders:1 ann");
    assert!(reply.is_error("OOM"), "{reply:?}");
    direct.run("CONFIG SET maxmemory 0");
    direct.run("REPLICAOF 127.0.0.1 1");
    let reply = client.run("LOCK.ACQUIRE orders:1 ann");
    assert!(reply.is_error("READONLY"), "{reply:?}");
    direct.run("REPLICAOF NO ONE");
    client.acquires("orders:1", "ann");
}

/// Regression test for process simulation seed 15827.
#[test]
fn fences_jump_on_a_new_master_even_if_another_command_has_opened_the_link() {
    for rights in ["+@all", "+@all -info"] {
        let fixture = Fixture::new();
        let (mut ann, mut direct) = (fixture.client(), fixture.direct_client());
        direct.run(&format!("ACL SETUSER ann on >pw ~* {rights}"));
        assert_eq!(ann.run("AUTH ann pw"), Reply::Simple("OK".into()));
        let before = ann.acquires("orders:1", "ann");
        // Change the replication ID without the watch link noticing.
        direct.run("REPLICAOF 127.0.0.1 1");
        direct.run("REPLICAOF NO ONE");
        direct.run("CLIENT KILL USER ann");
        lockgate_testkit::eventually("a new link is open", || {
            (!ann.run("LOCK.INFO orders:1").is_error("")).then_some(())
        });
        // Unlike a single-key acquire, this call is not sent inline on the link for plain commands.
        let after = ann.run("LOCK.ACQUIREALL 1 orders:2 ann").items()[0].int();
        assert!(after - before > 1 << 31, "{rights}: {after} follows {before}");
    }
}

#[test]
fn locking_needs_permission_for_the_key() {
    let server = RedisServer::start_with(lockgate_testkit::ServerKind::Redis70, &["--requirepass", "secret"]);
    let lockgate = Lockgate::for_server(&server);
    let mut client = lockgate.wire();
    for line in ["LOCK.ACQUIRE orders:1 ann", "LOCK.ACQUIRE orders:1 ann WAIT 60000", "LOCK.RELEASE orders:1 ann"] {
        let reply = client.run(line);
        assert!(reply.is_error("NOAUTH"), "{line}: {reply:?}");
    }
    assert_eq!(client.run("AUTH secret"), Reply::Simple("OK".into()));
    client.acquires("orders:1", "ann");
    client.run("ACL SETUSER bob on >pw ~bob:* ~lockgate:* +@all");
    let mut bob = lockgate.wire();
    bob.run("AUTH bob pw");
    bob.acquires("bob:1", "bob");
    for line in ["LOCK.ACQUIRE orders:2 bob", "LOCK.RELEASE orders:1 ann", "LOCK.EXTEND orders:1 ann 1000"] {
        let reply = bob.run(line);
        assert!(reply.is_error("NOPERM"), "{line}: {reply:?}");
    }
    assert_eq!(client.run("LOCK.POSITION orders:1 ann"), Reply::Int(0));
}
