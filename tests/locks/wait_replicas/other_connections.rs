//! The master also lists connections as replicas that are no further server: backups, change feeds and second channels.

use lockgate_testkit::{Cluster, on_each_server};

use super::*;

const MAJORITY: &str = "\"majority\"";

impl ReplicatedFixture {
    fn await_replica_connections(&self, count: usize) {
        let mut direct = self.master.side_wire();
        eventually(&format!("the master has {count} connections of replicas"), || {
            (direct.run("CLIENT LIST TYPE replica").text().lines().count() == count).then_some(())
        });
    }

    #[track_caller]
    fn assert_granted(&self, key: &str) {
        let reply = self.client().run(&format!("LOCK.ACQUIRE {key} ann TTL 60000 WAIT 20000"));
        assert!(matches!(reply, Reply::Int(_)), "{reply:?}");
    }

    fn replicas_in_health(&self) -> i64 {
        let mut wire = self.lockgate.wire3();
        eventually("health has read INFO", || match wire.run("LOCK.HEALTH").field("replicas") {
            Reply::Int(count) => Some(count),
            _ => None,
        })
    }
}

on_each_server!(a_backup_does_not_raise_the_majority: redis_62, redis_70, redis_86, valkey_91);
fn a_backup_does_not_raise_the_majority(kind: ServerKind) {
    let mut fixture = ReplicatedFixture::of(kind, MAJORITY);
    // The delay keeps the backup waiting. It sends what `redis-cli --rdb` sends.
    let mut direct = fixture.master.side_wire();
    let mut backup = fixture.master.wire();
    direct.run("CONFIG SET repl-diskless-sync yes");
    direct.run("CONFIG SET repl-diskless-sync-delay 600");
    backup.run("REPLCONF capa eof");
    backup.run("REPLCONF rdb-only 1");
    backup.ask_line("SYNC");
    fixture.await_replica_connections(3);
    fixture.assert_granted("during");
    assert_eq!(fixture.replicas_in_health(), 2);
    drop(backup);
    fixture.replicas[0].kill();
    fixture.await_replica_connections(1);
    fixture.assert_granted("after");
}

on_each_server!(a_change_feed_does_not_stand_in_for_a_replica: redis_62, redis_70, redis_86, valkey_91);
fn a_change_feed_does_not_stand_in_for_a_replica(kind: ServerKind) {
    let fixture = ReplicatedFixture::of(kind, "2");
    let mut direct = fixture.master.side_wire();
    let mut feed = fixture.master.wire();
    feed.ask_line("PSYNC ? -1");
    eventually("the feed is online", || {
        (direct.run("INFO replication").text().matches("state=online").count() == 3).then_some(())
    });
    fixture.assert_granted("beside-a-silent-feed");
    // From now on the feed is always the first to acknowledge.
    feed.ask_line("REPLCONF ACK 1000000000");
    direct.run("SET written 1");
    assert_eq!(direct.run("WAIT 3 20000"), Reply::Int(3), "the master counts the feed");
    for number in 0..20 {
        fixture.assert_granted(&format!("lock:{number}"));
        for replica in &fixture.replicas {
            assert_eq!(replica.side_wire().run(&format!("EXISTS lock:{number}")), Reply::Int(1));
        }
    }
    fixture.freeze(1);
    assert_refused(&fixture.client().run("LOCK.ACQUIRE late ann TTL 60000"), "late");
}

on_each_server!(a_replica_that_syncs_over_two_channels_counts_once: redis_86, valkey_91);
fn a_replica_that_syncs_over_two_channels_counts_once(kind: ServerKind) {
    let mut fixture = ReplicatedFixture::of(kind, MAJORITY);
    let mut direct = fixture.master.side_wire();
    // The sync then outlasts the test.
    direct.run("MSET a 1 b 2 c 3");
    direct.run("CONFIG SET rdb-key-save-delay 20000000");
    let setting = if kind == ServerKind::Valkey91 { "dual-channel-replication-enabled" } else { "repl-rdb-channel" };
    direct.run(&format!("CONFIG SET {setting} yes"));
    fixture.replicas[0].restart_empty_with(&[&format!("--{setting}"), "yes"]);
    fixture.await_replica_connections(3);
    fixture.assert_granted("during");
    assert_eq!(fixture.replicas_in_health(), 2);
    fixture.await_replica_connections(3);
    // A flush ends the process that writes the snapshot, which would otherwise outlive the master.
    fixture.replicas[0].kill();
    direct.run("FLUSHALL");
}

#[test]
fn an_atomic_slot_migration_raises_neither_the_majority_nor_an_alarm_on_redis_88() {
    let cluster = Cluster::start(ServerKind::Redis88);
    let node = cluster.lockgate_with(&format!("wait_replicas = {MAJORITY}\nhealth.check_interval = '100ms'"));
    let [moved, staying, other] =
        [(0, "moved"), (0, "staying"), (2, "other")].map(|(at, name)| cluster.key_on(at, name));
    let mut client = node.wire3();
    let mut source = cluster.servers[0].side_wire();
    let mut assert_healthy = || {
        for key in [&staying, &other] {
            client.run(&format!("LOCK.ACQUIRE {key} ann TTL 60000 WAIT 10000")).int();
        }
        let health = client.run("LOCK.HEALTH");
        assert!(
            health.field("reasons").items().iter().all(|reason| reason.field("code").text() != "replicas"),
            "{health:?}"
        );
    };
    assert_healthy();
    source.run(&format!("SET {moved} data"));
    // The delay keeps the migration going.
    source.run("CONFIG SET rdb-key-save-delay 3000000");
    let slot = cluster.slot(&moved);
    cluster.servers[1].side_wire().run(&format!("CLUSTER MIGRATION IMPORT {slot} {slot}"));
    let mut counts = |count| source.run("INFO replication").text().contains(&format!("connected_slaves:{count}"));
    eventually("Redis counts the migration as two replicas", || counts(3).then_some(()));
    eventually("the migration ends", || {
        assert_healthy();
        counts(1).then_some(())
    });
    cluster.await_owner_known(&moved, 1..2);
    assert_healthy();
}
