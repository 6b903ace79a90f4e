//! `LOCK.STATS` agrees with the replies, although another client changes and flushes the keys behind the nodes' backs.

use lockgate_testkit::{Lockgate, RedisServer, Reply, Wire};

/// Counts of the replies received so far, across all nodes.
#[derive(Default)]
struct ReplyCounts {
    requested: i64,
    granted: i64,
    released: i64,
}

fn run_random_command(rng: &mut fastrand::Rng, wire: &mut Wire, direct: &mut Wire, counts: &mut ReplyCounts) {
    let key = ["a", "b", "lock:c", "lock:d"][rng.usize(..4)];
    let owner = ["ann", "bob", "cat"][rng.usize(..3)];
    let count = |reply: &Reply| i64::from(matches!(reply, Reply::Int(number) if *number > 0));
    match rng.u8(..12) {
        0..=3 => {
            let ttl = [20, 60_000][rng.usize(..2)];
            let reply = wire.run(&format!("LOCK.ACQUIRE {key} {owner} TTL {ttl}"));
            counts.requested += 1;
            counts.granted += count(&reply);
        }
        4..=6 => counts.released += count(&wire.run(&format!("LOCK.RELEASE {key} {owner}"))),
        7 => counts.released += count(&wire.run(&format!("LOCK.FORCE {key}"))),
        8 => counts.released += count(&wire.run(&format!("LOCK.TRANSFER {key} {owner} dan"))),
        9 => {
            let lease = ["", " PX 60000", " PX 30"][rng.usize(..3)];
            let reply = wire.run(&format!("SET lock:c {owner} NX{lease}"));
            counts.requested += 1;
            counts.granted += i64::from(reply == Reply::Simple("OK".into()));
        }
        10 => {
            counts.requested += 1;
            match wire.run(&format!("LOCK.ACQUIREALL 2 a b {owner} TTL 60000")) {
                Reply::Array(_) => counts.granted += 1,
                _ => counts.released += wire.run(&format!("LOCK.RELEASEALL 2 a b {owner}")).int(),
            }
        }
        _ => {
            let deed = ["DEL a", "SET lock:d ann PX 60000 NX", "SET lock:c bob", "FLUSHALL", "PEXPIRE b 90000"];
            direct.run(deed[rng.usize(..deed.len())]);
        }
    }
}

#[test]
fn every_release_that_is_counted_belongs_to_a_hold_that_is() {
    for seed in 0..4 {
        let server = RedisServer::start();
        let mut direct = server.wire();
        // Create holds that predate the nodes.
        for key in ["a", "b"] {
            direct.run(&format!("SET {key} ann\x1f17\x1f1\x1f1700000000000\x1fn:1\x1f PX 600000"));
        }
        let nodes = ["a", "b"].map(|id| Lockgate::for_server_with(&server, &format!("[nodes]\nid = \"{id}\"\n")));
        let mut wires: Vec<Wire> = nodes.iter().map(Lockgate::wire).collect();
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut counts = ReplyCounts::default();
        for step in 0..300 {
            let node = rng.usize(..2);
            run_random_command(&mut rng, &mut wires[node], &mut direct, &mut counts);
            if step % 20 > 0 {
                continue;
            }
            let stats: Vec<Reply> = wires.iter_mut().map(|wire| wire.run("LOCK.STATS")).collect();
            let sum = |name: &str| stats.iter().map(|stats| stats.field(name).int()).sum::<i64>();
            let story = format!("seed {seed}, step {step}: {stats:?}");
            assert_eq!(sum("total_requests"), counts.requested, "{story}");
            assert_eq!(sum("successful_acquires"), counts.granted, "{story}");
            assert_eq!(sum("released"), counts.released, "{story}");
            let ends = ["successful_acquires", "refused", "timeouts", "cancelled", "failed"].map(sum);
            assert_eq!(ends.iter().sum::<i64>(), counts.requested, "{story}");
            for stats in &stats {
                let [holds, released, active] =
                    ["holds", "released", "active_locks"].map(|name| stats.field(name).int());
                assert!(holds >= released + active, "{story}");
                assert!(stats.field("hold_ms").field("count").int() <= holds, "{story}");
            }
        }
    }
}
