//! What Redisson sends when Lockgate stands for several masters: one renewal for all its locks, and a `WAIT` for the replicas in `INFO`.

use std::process::Command;

use lockgate_testkit::{Cluster, Reply, ServerKind, Wire, command, eventually, tools};

/// Reads the script of Redisson's watchdog from its library, because Lockgate recognizes it by its digest.
pub fn renewal_script() -> String {
    let files =
        std::fs::read_dir(tools::target_dir().join("drivers/java/lib")).unwrap().map(|file| file.unwrap().path());
    let library =
        files.filter(|path| path.file_name().unwrap().to_string_lossy().starts_with("redisson-")).min().unwrap();
    let unzip = "import sys, zipfile; sys.stdout.buffer.write(zipfile.ZipFile(sys.argv[1]).read(sys.argv[2]))";
    let class = Command::new("python3")
        .args(["-c", unzip])
        .arg(library)
        .arg("org/redisson/renewal/LockTask.class")
        .output()
        .unwrap()
        .stdout;
    // A class file has the length of a string in the two bytes before it.
    let start = class.windows(6).position(|bytes| bytes == b"local ").unwrap();
    let len = usize::from(u16::from_be_bytes([class[start - 2], class[start - 1]]));
    String::from_utf8(class[start..start + len].to_vec()).unwrap()
}

const TAKE_LOCK: &str = "return redis.call('hset', KEYS[1], ARGV[1], 1)";
const TOKEN: &str = "0f8fad5b-d9cb-469f-a165-70867728950e:17";

#[test]
fn redissons_renewal_extends_the_locks_of_all_masters() {
    let script = renewal_script();
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    let lockgate = cluster.lockgate();
    let mut wire = lockgate.wire();
    let keys = [(2, "a"), (0, "lost"), (1, "b"), (0, "c")].map(|(at, name)| cluster.key_on(at, name));
    let digest = Reply::parse(&wire.call(&["SCRIPT", "LOAD", &script])).text();
    let arguments = format!("4 {} 600000 t0 rival t2 t3", keys.join(" "));
    let arguments: Vec<&str> = arguments.split(' ').collect();
    for call in [["EVAL", &script], ["EVALSHA", &digest]] {
        for (at, key) in keys.iter().enumerate() {
            wire.run(&format!("HSET {key} t{at} 1"));
            wire.run(&format!("PERSIST {key}"));
        }
        let renewed = Reply::parse(&wire.call(&[&call[..], &arguments].concat()));
        assert_eq!(renewed.items(), [1, 0, 1, 1].map(Reply::Int));
        assert_eq!(keys.each_ref().map(|key| wire.run(&format!("PTTL {key}")).int() > 0), [true, false, true, true]);
    }
    let other_script = format!("{script} ");
    assert!(Reply::parse(&wire.call(&[&["EVAL", &other_script], &arguments[..]].concat())).is_error("CROSSSLOT"));
}

/// Runs a script with `token` on `key`, and returns the reply to the `WAIT` for one replica that follows it.
fn wait_after_script(wire: &mut Wire, key: &str, token: &str, timeout_ms: &str) -> i64 {
    wire.send(&[command(&["EVAL", TAKE_LOCK, "1", key, token]), command(&["WAIT", "1", timeout_ms])].concat());
    wire.reply().int();
    wire.reply().int()
}

#[test]
fn the_replica_check_of_a_lock_is_that_of_its_own_master() {
    let options = ["--cluster-node-timeout", "600000", "--repl-diskless-sync-delay", "0"];
    let mut cluster = Cluster::with(ServerKind::Redis70, 2, true, &options);
    // The text of `INFO` comes from the master with the lowest ID.
    let alone = usize::from(cluster.id(1) < cluster.id(0));
    let replicated = 1 - alone;
    let [key_alone, key_replicated] = [alone, replicated].map(|at| cluster.key_on(at, "k"));
    cluster.servers[2 + alone].kill();
    eventually("the master has lost its replica", || {
        cluster.servers[alone].side_wire().run("INFO replication").text().contains("connected_slaves:0").then_some(())
    });
    let lockgate = cluster.lockgate();
    let mut wire = lockgate.wire();
    eventually("the other replica is reported", || {
        wire.run("INFO ALL").text().contains("connected_slaves:1").then_some(())
    });
    assert_eq!(wait_after_script(&mut wire, &key_alone, TOKEN, "0"), 1, "there is no replica to wait for");
    assert_eq!(wait_after_script(&mut wire, &key_alone, "other", "10"), 0, "any other WAIT counts replicas");
    assert_eq!(wait_after_script(&mut wire, &key_replicated, TOKEN, "0"), 1);
    cluster.servers[2 + replicated].freeze();
    assert_eq!(wait_after_script(&mut wire, &key_replicated, TOKEN, "10"), 0, "a connected replica lacks the lock");
}

#[test]
fn info_does_not_wait_for_a_recovery() {
    let cluster = Cluster::with(ServerKind::Redis70, 2, false, &[]);
    let lockgate = cluster.lockgate();
    let mut wire = lockgate.wire();
    let keys = [0, 1].map(|at| cluster.key_on(at, "k"));
    keys.iter().for_each(|key| _ = wire.run(&format!("SET {key} v")));
    // A master that refuses writes cannot complete a recovery.
    cluster.servers[1].side_wire().run("CONFIG SET min-replicas-to-write 1");
    assert_eq!(wire.run(&format!("SET {} token NX PX 600000", cluster.key_on(0, "lock:x"))).text(), "OK");
    eventually("both masters are counted", || {
        let direct = cluster.sum_info_field("db0:keys=");
        wire.run("INFO keyspace").text().contains(&format!("db0:keys={direct},")).then_some(())
    });
}
