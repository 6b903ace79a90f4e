//! The default rules apply after the user's own, unless one of those says that the keys are data.

use lockgate_testkit::{Admin, Lockgate, RedisServer, Reply, eventually};

/// Which of `keys` are still there after they were set through a node with `rules`, and Redis has restarted empty.
fn restored<const N: usize>(rules: &str, keys: [&str; N]) -> [bool; N] {
    let mut server = RedisServer::start();
    let node = Lockgate::for_server_with(&server, rules);
    let mut wire = node.wire();
    for key in keys {
        let condition = if key.ends_with("plain") { "" } else { " NX" };
        assert_eq!(wire.run(&format!("SET {key} 0123456789abcdef0123 PX 600000{condition}")).text(), "OK");
    }
    server.restart_empty();
    let grants = || matches!(node.wire().run("LOCK.ACQUIRE probe ann"), Reply::Int(_));
    eventually("the node has recovered", || grants().then_some(()));
    keys.map(|key| server.wire().run(&format!("EXISTS {key}")) == Reply::Int(1))
}

#[test]
fn a_rule_for_other_keys_leaves_the_default_locks_protected() {
    for setting in ["", "wait = '1s'", "fair = true\nreclaim = 'all'"] {
        let rules = format!("[[lock_keys]]\nmatch = 'job:*'\n{setting}");
        assert_eq!(
            restored(&rules, ["job:1", "lock:1", "a:lock", "session:1"]),
            [true, true, true, false],
            "{setting}"
        );
    }
}

#[test]
fn a_listed_lock_is_restored_or_counted_whichever_command_has_written_it() {
    let mut server = RedisServer::start();
    let node = Lockgate::for_server_with(&server, "lock_keys = [{ match = 'job:*', fair = true }]");
    let unprotected = |node: &Lockgate| node.wire().run("LOCK.HEALTH").field("unprotected_locks").int();
    let mut wire = node.wire();
    let mut waiter = node.wire();
    // These show only by their waiters.
    ["SET job:endless ann", "SET job:awaited ann PX 600000"].iter().for_each(|line| drop(wire.run(line)));
    waiter.ask_line("LOCK.ACQUIRE job:awaited bob WAIT 600000");
    eventually("both have a holder or are counted", || {
        assert_eq!(wire.run("SET job:endless 0123456789abcdef NX"), Reply::Nil);
        (unprotected(&node) == 1 && wire.run("LOCK.INFO job:awaited").field("node") != Reply::Nil).then_some(())
    });
    // This node's first write to a lock is a plain one.
    let other_server = RedisServer::start();
    let other = Lockgate::for_server_with(&other_server, "lock_keys = [{ match = 'job:*' }]");
    ["SET session:1 ann", "MSET session:2 ann job:1 ann", "SET door:7:lock pin"]
        .iter()
        .for_each(|line| drop(other.wire().run(line)));
    assert_eq!(unprotected(&other), 1);
    server.restart_empty();
    eventually("it is restored", || (server.wire().run("GET job:awaited") == Reply::bulk("ann")).then_some(()));
}

#[test]
fn keys_that_a_rule_calls_data_are_left_alone() {
    let rules = "lock_keys = [{ match = 'account:*', data = true }]";
    assert_eq!(restored(rules, ["account:7:lock", "job:7:lock"]), [false, true]);
    assert_eq!(restored("", ["lock:plain", "cache:plain"]), [true, false]);
    assert_eq!(restored("lock_keys = []", ["lock:1"]), [false]);
}

#[test]
fn a_lock_without_an_expiry_is_listed_whichever_command_has_taken_it() {
    let server = RedisServer::start();
    let node = Lockgate::serve(&["--upstream", &server.url(), "--admin", "127.0.0.1:0"], None);
    let mut wire = node.wire();
    for line in [
        "SET door:7:lock pin-4711",
        "MSETNX door:7:lock pin-4711",
        "EVAL redis.call('set',KEYS[1],ARGV[1]) 1 door:7:lock pin-4712",
        "MULTI",
        "SETNX lock:in-multi ann",
        "EXEC",
        "MSETNX lock:of-several ann",
        "EVAL redis.call('setnx',KEYS[1],ARGV[1]) 1 lock:by-script ann",
        "SET lock:persisted 0123456789abcdef0123 NX EX 600",
        "PERSIST lock:persisted",
    ] {
        assert!(!wire.run(line).is_error(""), "{line}");
    }
    for path in ["/api/locks", "/api/locks?scan=false"] {
        let page = Admin::of(&node).get(path);
        let mut keys =
            Vec::from_iter(page["locks"].as_array().unwrap().iter().map(|lock| lock["key"].as_str().unwrap()));
        keys.sort_unstable();
        assert_eq!(keys, ["lock:by-script", "lock:in-multi", "lock:of-several", "lock:persisted"], "{path}");
    }
}
