//! Locks on a server that loses data, changes its role, stalls or refuses.

use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, ServerKind, command, eventually};

#[test]
fn the_fence_grows_past_flushall_script_flush_and_a_new_lockgate() {
    let mut fixture = Fixture::new();
    let mut client = fixture.client();
    let mut last = client.acquires("orders:1", "ann");
    for loss in ["FLUSHALL", "SCRIPT FLUSH", "FLUSHDB", "SET lockgate:fence 17"] {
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
fn the_upstreams_own_refusals_reach_the_client() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut direct = fixture.direct_client();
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
        let mut ann = fixture.client();
        let mut direct = fixture.direct_client();
        direct.run(&format!("ACL SETUSER ann on >pw ~* {rights}"));
        assert_eq!(ann.run("AUTH ann pw"), Reply::Simple("OK".into()));
        let before = ann.acquires("orders:1", "ann");
        // Change the replication ID without the watch link noticing.
        direct.run("REPLICAOF 127.0.0.1 1");
        direct.run("REPLICAOF NO ONE");
        direct.run("CLIENT KILL USER ann");
        eventually("a new link is open", || (!ann.run("LOCK.INFO orders:1").is_error("")).then_some(()));
        // Unlike a single-key acquire, this call is not sent inline on the link for plain commands.
        let after = ann.run("LOCK.ACQUIREALL 1 orders:2 ann").items()[0].int();
        assert!(after - before > 1 << 31, "{rights}: {after} follows {before}");
    }
}

#[test]
fn a_lease_that_ran_out_while_the_upstream_was_silent_is_told_as_expired() {
    let fixture = Fixture::new();
    let mut ann = fixture.client3();
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 300 KEEPALIVE");
    fixture.server.freeze();
    let started_at = std::time::Instant::now();
    eventually("the lease is over", || (started_at.elapsed().as_millis() > 700).then_some(()));
    fixture.server.thaw();
    assert_eq!(ann.reply(), Reply::Push(["lock.lost", "orders:1", "ann", "expired"].map(Reply::bulk).into()));
}

#[test]
fn the_upstreams_password_guards_the_locks_and_never_shows_in_the_configuration() {
    let server = RedisServer::start_with(ServerKind::Redis70, &["--requirepass", "hush-hush"]);
    let lockgate = Lockgate::serve(&["--upstream", &format!("redis://:hush-hush@{}", server.addr())], None);
    let mut client = lockgate.wire();
    for line in ["LOCK.ACQUIRE k ann", "LOCK.ACQUIRE k ann WAIT 60000", "LOCK.RELEASE k ann", "LOCK.CONFIG GET *"] {
        assert!(client.run(line).is_error("NOAUTH"), "{line}");
    }
    client.run("AUTH hush-hush");
    client.acquires("k", "ann");
    let all = client.call(&["LOCK.CONFIG", "GET", "*"]);
    let text = String::from_utf8_lossy(&all);
    assert!(text.contains("upstream") && !text.contains("hush-hush"), "{text}");
}
