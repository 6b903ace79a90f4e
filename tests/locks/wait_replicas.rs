//! With `wait_replicas`, a lease or a guarded write is reported only once the replicas have it. The tests use a real master with two replicas, which are
//! suspended or killed.

use std::time::{Duration, Instant};

use lockgate_testkit::{Lockgate, RedisServer, Reply, ServerKind, Wire, eventually};

mod other_connections;

/// A master with two replicas, and a Lockgate in front of it.
struct ReplicatedFixture {
    master: RedisServer,
    replicas: Vec<RedisServer>,
    lockgate: Lockgate,
}

impl ReplicatedFixture {
    fn of(kind: ServerKind, wait_replicas: &str) -> Self {
        Self::start(kind, &format!("wait_replicas = {wait_replicas}\n"))
    }

    fn start(kind: ServerKind, config: &str) -> Self {
        let quick = ["--repl-diskless-sync-delay", "0"];
        let master = RedisServer::start_with(kind, &quick);
        let port = master.port().to_string();
        let args = ["--replicaof", "127.0.0.1", &port, "--repl-diskless-sync-delay", "0"];
        let replicas: Vec<RedisServer> = (0..2).map(|_| RedisServer::start_with(kind, &args)).collect();
        eventually("both replicas follow", || {
            let info = String::from_utf8_lossy(&master.side_wire().call(&["INFO", "replication"])).into_owned();
            (info.matches("state=online").count() == 2).then_some(())
        });
        // A replica can be listed as online for a second before it gets any write.
        let mut direct = master.side_wire();
        direct.run("PUBLISH ready yes");
        assert_eq!(direct.run("WAIT 2 20000"), Reply::Int(2));
        let lockgate = Lockgate::for_server_with(&master, config);
        ReplicatedFixture { master, replicas, lockgate }
    }

    fn client(&self) -> Wire {
        self.lockgate.wire()
    }

    fn freeze(&self, count: usize) {
        self.replicas[..count].iter().for_each(RedisServer::freeze);
    }

    fn await_free(&self, key: &str) {
        eventually(&format!("{key} is free"), || {
            (self.master.side_wire().run(&format!("EXISTS {key}")) == Reply::Int(0)).then_some(())
        });
    }
}

#[track_caller]
fn assert_refused(reply: &Reply, key: &str) {
    let Reply::Error(line) = reply else { panic!("{reply:?}") };
    assert!(line.starts_with(&format!("NOREPLICAS '{key}' is not granted: ")), "{line}");
}

#[test]
fn a_shared_or_counted_hold_that_the_replicas_lack_is_undone_and_the_others_stay() {
    let fixture = ReplicatedFixture::of(ServerKind::Redis70, "2");
    let mut client = fixture.client();
    let modes = [("readers", "SHARED"), ("jobs", "LIMIT 2")];
    for (key, mode) in modes {
        assert!(client.run(&format!("LOCK.ACQUIRE {key} ann TTL 600000 {mode}")).int() > 0);
        assert_eq!(fixture.replicas[1].side_wire().run(&format!("EXISTS {key}")), Reply::Int(1));
    }
    fixture.freeze(1);
    for (key, mode) in modes {
        assert_refused(&client.run(&format!("LOCK.ACQUIRE {key} bob TTL 600000 {mode}")), key);
        eventually("only the first hold is left", || {
            let holders = client.run(&format!("LOCK.HOLDERS {key}"));
            (Vec::from_iter(holders.items().iter().map(|hold| hold.field("owner").text())) == ["ann"]).then_some(())
        });
    }
}

#[test]
fn replicas_have_a_grant_before_the_client_does() {
    let fixture = ReplicatedFixture::of(ServerKind::Redis70, "2");
    let mut ann = fixture.client();
    for number in 0..20 {
        let fence = ann.run(&format!("LOCK.ACQUIRE lock:{number} ann TTL 60000")).int();
        assert_eq!(ann.run(&format!("SET lock:plain:{number} x NX PX 60000")), Reply::Simple("OK".into()));
        for replica in &fixture.replicas {
            let value = replica.side_wire().run(&format!("GET lock:{number}"));
            assert!(format!("{value:?}").contains(&fence.to_string()), "{value:?}");
            assert_eq!(replica.side_wire().run(&format!("GET lock:plain:{number}")), Reply::bulk("x"));
        }
    }
}

#[test]
fn one_wait_serves_all_who_are_granted_meanwhile() {
    let fixture = ReplicatedFixture::of(ServerKind::Redis70, "1");
    let mut clients: Vec<Wire> = (0..60).map(|_| fixture.client()).collect();
    for round in 0..5 {
        for (number, client) in clients.iter_mut().enumerate() {
            client.ask_line(&format!("LOCK.ACQUIRE lock:{round}:{number} ann TTL 60000"));
        }
        clients.iter_mut().for_each(|client| assert!(client.reply().int() > 0));
    }
    let stats = String::from_utf8_lossy(&fixture.master.side_wire().call(&["INFO", "commandstats"])).into_owned();
    let waits = stats.lines().find_map(|line| line.strip_prefix("cmdstat_wait:calls="));
    let waits: u64 = waits.and_then(|rest| rest.split(',').next()).unwrap().parse().unwrap();
    println!("{waits} WAITs for 300 grants");
    assert!(waits < 200, "{waits}");
}

#[test]
fn what_too_few_replicas_have_is_taken_back() {
    let fixture = ReplicatedFixture::of(ServerKind::Redis70, "2");
    let mut ann = fixture.client();
    let held = ann.run("LOCK.ACQUIRE lock:held ann TTL 60000").int();
    fixture.freeze(1);
    assert_refused(&ann.run("LOCK.ACQUIRE lock:1 ann TTL 60000"), "lock:1");
    fixture.await_free("lock:1");
    assert_refused(&ann.run("SET lock:2 x NX PX 60000"), "lock:2");
    fixture.await_free("lock:2");
    assert_refused(&ann.run("SETNX lock:3 x"), "lock:3");
    fixture.await_free("lock:3");
    assert_refused(&ann.run("LOCK.ACQUIREALL 2 lock:4 lock:5 ann TTL 60000"), "lock:4");
    fixture.await_free("lock:4");
    fixture.await_free("lock:5");
    let Reply::Error(line) = ann.run("LOCK.ACQUIRE lock:held ann TTL 60000") else { panic!("a repeat is told") };
    assert!(line.contains("the existing hold is unchanged"), "{line}");
    assert_eq!(ann.run(&format!("LOCK.RELEASE lock:held ann FENCE {held}")), Reply::Int(1));
    fixture.replicas[0].thaw();
    eventually("locks are granted again", || matches!(ann.run("LOCK.ACQUIRE lock:1 ann"), Reply::Int(_)).then_some(()));
}

#[test]
fn a_waiter_whose_grant_is_not_confirmed_keeps_its_position() {
    let fixture = ReplicatedFixture::start(
        ServerKind::Redis70,
        "wait_replicas = 1\n[[lock_keys]]\nmatch = \"lock:*\"\nwait = \"60s\"",
    );
    let other_node = Lockgate::for_server_with(&fixture.master, "wait_replicas = 1");
    other_node.await_log("discovered another node");
    let mut ann = fixture.client();
    let requests = [
        ("lock:1", "LOCK.ACQUIRE lock:1 bob TTL 3000 WAIT 60000"),
        ("lock:2", "SET lock:2 bob NX PX 3000"),
        ("lock:3", "LOCK.ACQUIREALL 2 lock:3 lock:free bob TTL 3000 WAIT 60000"),
    ];
    let mut waiters = requests.map(|(key, request)| {
        assert!(ann.run(&format!("LOCK.ACQUIRE {key} ann TTL 60000")).int() > 0);
        let mut bob = fixture.client();
        let mut cat = other_node.wire();
        bob.ask_line(request);
        eventually("bob waits", || (ann.run(&format!("LOCK.POSITION {key} bob")) == Reply::Int(1)).then_some(()));
        cat.ask_line(&format!("LOCK.ACQUIRE {key} cat TTL 60000 WAIT 60000"));
        eventually("cat waits", || (ann.run(&format!("LOCK.POSITION {key} cat")) == Reply::Int(2)).then_some(()));
        (key, bob, cat)
    });
    fixture.freeze(2);
    for (key, ..) in &waiters {
        assert_eq!(ann.run(&format!("LOCK.RELEASE {key} ann")), Reply::Int(1), "a release waits for nobody");
    }
    assert!(waiters[0].1.try_frame(Duration::from_millis(3500)).is_err(), "bob waits for longer than his lease");
    fixture.replicas[1].thaw();
    for (key, bob, _) in &mut waiters {
        let reply = bob.reply();
        assert!(!matches!(reply, Reply::Error(_) | Reply::Nil), "{key}: {reply:?}");
        assert_eq!(ann.run(&format!("LOCK.INFO {key}")).field("owner").text(), "bob");
    }
    for (key, _, cat) in &mut waiters {
        ann.run(&format!("DEL {key}"));
        assert!(cat.reply().int() > 0, "{key}");
    }
}

#[test]
fn the_wait_for_a_confirmed_grant_ends_at_its_deadline_or_on_cancel() {
    let fixture = ReplicatedFixture::of(ServerKind::Redis70, "1");
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let mut operator = fixture.client();
    fixture.freeze(2);
    let sent_at = Instant::now();
    ann.ask_line("LOCK.ACQUIRE lock:1 ann TTL 60000 WAIT 2500");
    bob.ask_line("LOCK.ACQUIRE lock:2 bob TTL 60000 WAIT 60000");
    assert_refused(&ann.reply(), "lock:1");
    assert!(sent_at.elapsed() >= Duration::from_millis(2500));
    // Bob's next try begins at about this moment, and is not found in the instant of its grant.
    eventually("the wait is cancelled", || (operator.run("LOCK.CANCEL lock:2 bob") == Reply::Int(1)).then_some(()));
    assert_eq!(bob.reply(), Reply::Nil);
    fixture.await_free("lock:1");
    fixture.await_free("lock:2");
}

#[test]
fn an_extension_and_a_guarded_write_wait_for_replicas_and_stay_in_effect_without_them() {
    let fixture = ReplicatedFixture::of(ServerKind::Redis70, "2");
    let mut ann = fixture.client();
    let mut master = fixture.master.side_wire();
    let fence = ann.run("LOCK.ACQUIRE lock:1 ann TTL 60000").int();
    assert_eq!(ann.run("LOCK.EXTEND lock:1 ann 600000"), Reply::Int(1));
    assert_eq!(ann.run(&format!("LOCK.GUARD lock:1 {fence} INCR data")), Reply::Int(1));
    for replica in &fixture.replicas {
        assert!(replica.side_wire().run("PTTL lock:1").int() > 60_000);
        assert_eq!(replica.side_wire().run("GET data"), Reply::bulk("1"));
    }
    fixture.freeze(1);
    for line in ["LOCK.EXTEND lock:1 ann 6000000".to_owned(), format!("LOCK.GUARD lock:1 {fence} INCR data")] {
        let Reply::Error(error) = ann.run(&line) else { panic!("{line} is acknowledged") };
        assert!(error.starts_with("NOREPLICAS ") && error.contains("stays in effect"), "{error}");
    }
    assert!(master.run("PTTL lock:1").int() > 600_000);
    assert_eq!(master.run("GET data"), Reply::bulk("2"));
    assert_eq!(ann.run("LOCK.EXTEND lock:1 bob 1000"), Reply::Int(0), "a refusal waits for nobody");
    assert!(ann.run("LOCK.GUARD lock:1 1 INCR data").is_error("FENCED"));
    fixture.replicas[0].thaw();
    assert_eq!(ann.run(&format!("LOCK.GUARD lock:1 {fence} DEL lock:1")), Reply::Int(1), "it may end its own lock");
}

#[test]
fn an_unconfirmed_renewal_is_retried_until_the_last_confirmed_lease_ends() {
    let fixture = ReplicatedFixture::of(ServerKind::Redis70, "1");
    let mut ann = fixture.lockgate.wire3();
    let mut bob = fixture.lockgate.wire3();
    ann.run("LOCK.ACQUIRE lock:1 ann TTL 3000 KEEPALIVE").int();
    bob.run("LOCK.ACQUIRE lock:2 bob TTL 9000 KEEPALIVE").int();
    fixture.freeze(2);
    let mut master = fixture.master.side_wire();
    let first_lease_end = master.run("PEXPIRETIME lock:2");
    assert_eq!(ann.reply(), Reply::Push(["lock.lost", "lock:1", "ann", "expired"].map(Reply::bulk).into()));
    eventually("bob's lease is renewed", || (master.run("PEXPIRETIME lock:2") != first_lease_end).then_some(()));
    assert!(bob.try_frame(Duration::from_millis(1200)).is_err(), "one wait for replicas has failed");
    fixture.replicas[0].thaw();
    fixture.await_free("lock:1");
    assert!(bob.try_frame(Duration::from_secs(3)).is_err(), "bob holds the lock beyond his first lease");
}

#[test]
fn a_waiter_is_refused_at_once_if_lockgate_may_not_wait_for_replicas() {
    let server = RedisServer::start();
    server.wire().run("ACL SETUSER default -wait");
    let lockgate = Lockgate::for_server_with(&server, "wait_replicas = 1");
    let reply = lockgate.wire().run("LOCK.ACQUIRE lock:1 ann WAIT 600000");
    assert_refused(&reply, "lock:1");
    assert!(format!("{reply:?}").contains("+append and +wait"), "{reply:?}");
}

#[test]
fn a_majority_bears_one_replica_that_stops_or_goes_and_no_replica_makes_it_smaller() {
    let mut fixture = ReplicatedFixture::of(ServerKind::Redis70, "\"majority\"");
    let mut ann = fixture.client();
    assert!(ann.run("LOCK.ACQUIRE lock:1 ann TTL 60000").int() > 0);
    fixture.freeze(1);
    assert!(ann.run("LOCK.ACQUIRE lock:2 ann TTL 60000").int() > 0);
    fixture.replicas[0].kill();
    assert!(ann.run("LOCK.ACQUIRE lock:3 ann TTL 60000").int() > 0);
    fixture.replicas[1].kill();
    eventually("the master knows that it is alone", || {
        let info = String::from_utf8_lossy(&fixture.master.side_wire().call(&["INFO", "replication"])).into_owned();
        info.contains("connected_slaves:0").then_some(())
    });
    assert_refused(&ann.run("LOCK.ACQUIRE lock:4 ann TTL 60000"), "lock:4");
    fixture.await_free("lock:4");
    assert_eq!(ann.run("LOCK.RELEASE lock:3 ann"), Reply::Int(1));
}

#[test]
fn who_leaves_while_replicas_are_waited_for_leaves_no_lock_behind() {
    let fixture = ReplicatedFixture::of(ServerKind::Redis70, "2");
    fixture.freeze(2);
    let mut ann = fixture.client();
    ann.ask_line("LOCK.ACQUIRE lock:1 ann TTL 600000");
    eventually("the master has it", || {
        (fixture.master.side_wire().run("EXISTS lock:1") == Reply::Int(1)).then_some(())
    });
    drop(ann);
    fixture.await_free("lock:1");
}
