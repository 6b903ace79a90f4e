//! Lock commands behave on a cluster, a quorum and managed services as on a stock server, although multi-key calls take several steps there.

use lockgate_testkit::{
    Cluster, Fixture, Lockgate, ManagedService, Profile, Quorum, Reply, ServerKind, Wire, eventually,
};
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

/// Sorted by name. In a cluster, the last two share a slot.
const KEYS: [&str; 4] = ["a", "b", "c", "d{c}"];
const OWNERS: [&str; 3] = ["ann", "bob", "cat"];
const HOUR_MS: i64 = 3_600_000;
const CONFIG: &str = "max_ttl = '10h'\n";

/// Runs `test` with two nodes in front of a cluster, a quorum and each managed service.
fn on_each_topology(test: impl Fn(&str, [&Lockgate; 2])) {
    let run = |topology, nodes: [&Lockgate; 2]| {
        println!("topology: {topology}");
        for node in nodes {
            eventually("the nodes know each other", || {
                (node.wire().run("LOCK.NODES").items().len() == 2).then_some(())
            });
        }
        test(topology, nodes);
    };
    let cluster = Cluster::with(ServerKind::Redis70, 3, false, &[]);
    run("cluster", [&cluster.lockgate_with(CONFIG), &cluster.lockgate_with(CONFIG)]);
    let quorum = Quorum::with(ServerKind::Redis70, "", CONFIG);
    run("quorum", [&quorum.lockgate, &quorum.start_another_node(CONFIG)]);
    for profile in Profile::selected() {
        run(profile.name, ManagedService::start(profile).two_nodes(CONFIG).each_ref());
    }
}

/// The holder, the lease rounded to hours, and the metadata; `None` if the lock is free.
fn hold(wire: &mut Wire, key: &str) -> Option<(String, i64, Reply)> {
    let info = Some(wire.run(&format!("LOCK.INFO {key}"))).filter(|info| *info != Reply::Nil)?;
    let owner = Some(info.field("owner")).filter(|owner| *owner != Reply::Nil)?;
    Some((owner.text(), (info.field("ttl").int() + HOUR_MS / 2) / HOUR_MS, info.field("meta")))
}

fn await_waiter(wire: &mut Wire, key: &str, owner: &str) {
    eventually("it waits", || (wire.run(&format!("LOCK.POSITION {key} {owner}")) == Reply::Int(1)).then_some(()));
}

fn some_keys(rng: &mut fastrand::Rng) -> Vec<&'static str> {
    let mut keys = KEYS.to_vec();
    rng.shuffle(&mut keys);
    keys.truncate(rng.usize(1..=KEYS.len()));
    keys
}

fn assert_acquireall_gives_back_the_key_it_waited_for(topology: &str, node: &Lockgate) {
    let mut ann = node.wire();
    let mut bob = node.wire();
    assert_eq!(bob.run(&format!("LOCK.ACQUIREALL 2 a b bob TTL {HOUR_MS}")).items().len(), 2);
    ann.ask_line(&format!("LOCK.ACQUIREALL 2 a b ann TTL {HOUR_MS} WAIT 120000"));
    await_waiter(&mut bob, "a", "ann");
    bob.releases("a", "bob");
    await_waiter(&mut bob, "b", "ann");
    eventually(&format!("{topology}: a is free"), || hold(&mut bob, "a").is_none().then_some(()));
    bob.releases("b", "bob");
    assert_eq!(ann.reply().items().len(), 2, "{topology}");
    assert_eq!(ann.run("LOCK.RELEASEALL 2 a b ann"), Reply::Int(2), "{topology}");
}

/// No lease ends during the test, so a key that a call leaves behind stays visible.
fn assert_overlapping_sets_exclude_each_other_and_leave_nothing(topology: &str, nodes: [&Lockgate; 2]) {
    let in_use: HashMap<&str, AtomicBool> = KEYS.map(|key| (key, AtomicBool::new(false))).into();
    let work = |client: usize| {
        let mut wire = nodes[client % 2].wire();
        let mut rng = fastrand::Rng::with_seed(client as u64);
        for round in 0..40 {
            let keys = some_keys(&mut rng);
            let set = format!("{} {} c{client}.{round}", keys.len(), keys.join(" "));
            let wait_ms = rng.choice([0, 5, 30, 200]).unwrap();
            match wire.run(&format!("LOCK.ACQUIREALL {set} TTL {HOUR_MS} WAIT {wait_ms}")) {
                Reply::Nil => continue,
                Reply::Array(_) => {}
                other => panic!("{topology}: {set}: {other:?}"),
            }
            assert!(keys.iter().all(|key| !in_use[key].swap(true, Ordering::SeqCst)), "{topology}: two holders");
            wire.run("PING");
            keys.iter().for_each(|key| in_use[key].store(false, Ordering::SeqCst));
            assert_eq!(wire.run(&format!("LOCK.RELEASEALL {set}")).int(), keys.len() as i64, "{topology}: {set}");
        }
    };
    std::thread::scope(|scope| {
        for client in 0..5 {
            scope.spawn(move || work(client));
        }
    });
    for key in KEYS {
        eventually(&format!("{topology}: {key} is free"), || hold(&mut nodes[0].wire(), key).is_none().then_some(()));
    }
}

fn random_command(rng: &mut fastrand::Rng) -> String {
    let key = rng.choice(KEYS).unwrap();
    let owner = rng.choice(OWNERS).unwrap();
    let other = rng.choice(OWNERS).unwrap();
    let keys = some_keys(rng);
    let ttl = rng.i64(1..5) * HOUR_MS;
    let set = format!("{} {} {owner}", keys.len(), keys.join(" "));
    match rng.u8(..14) {
        0 => format!("LOCK.ACQUIRE {key} {owner} TTL {ttl}"),
        1 => format!("LOCK.ACQUIRE {key} {owner} TTL {ttl} META {other}"),
        2..=4 => format!("LOCK.ACQUIREALL {set} TTL {ttl}"),
        5 | 6 => format!("LOCK.RELEASEALL {set}"),
        7 => format!("LOCK.RELEASE {key} {owner}"),
        8 => format!("LOCK.RELEASE {key} {owner} FENCE 1"),
        9 => format!("LOCK.EXTEND {key} {owner} {ttl}"),
        10 => format!("LOCK.TRANSFER {key} {owner} {other}"),
        11 => format!("LOCK.TRANSFER {key} {owner} {other} TTL {ttl}"),
        12 => format!("LOCK.POSITION {key} {owner}"),
        _ => format!("LOCK.FORCE {key}"),
    }
}

fn without_fences(reply: Reply) -> Reply {
    match reply {
        Reply::Int(1000..) => Reply::bulk("a fence"),
        Reply::Array(items) => Reply::Array(items.into_iter().map(without_fences).collect()),
        other => other,
    }
}

fn assert_random_commands_act_as_on_one_server(topology: &str, node: &Lockgate) {
    let steps = std::env::var("LOCKGATE_STEPS").map_or(300, |steps| steps.parse().unwrap());
    let single = Fixture::with_config(CONFIG);
    let mut oracle = single.client();
    let mut wire = node.wire();
    let mut rng = fastrand::Rng::with_seed(1);
    for step in 0..steps {
        let command = random_command(&mut rng);
        let what = format!("{topology}, step {step}, {command}");
        assert_eq!(without_fences(wire.run(&command)), without_fences(oracle.run(&command)), "{what}");
        for key in KEYS {
            let expected = hold(&mut oracle, key);
            eventually(&format!("{what}: {key} is {expected:?}"), || (hold(&mut wire, key) == expected).then_some(()));
        }
    }
    KEYS.iter().for_each(|key| _ = wire.run(&format!("LOCK.FORCE {key}")));
}

#[test]
fn lock_commands_have_the_same_replies_and_effects_as_on_one_server() {
    on_each_topology(|topology, nodes| {
        assert_random_commands_act_as_on_one_server(topology, nodes[0]);
        assert_acquireall_gives_back_the_key_it_waited_for(topology, nodes[0]);
        assert_overlapping_sets_exclude_each_other_and_leave_nothing(topology, nodes);
    });
}
