//! Locks on a quorum of three independent masters.

mod commands;
mod first_master;
mod health;
mod known_bugs;
mod limits;
mod objections;
mod restarts;
mod turns;
mod unnamed_keys;

use lockgate_core::domain::CallId;
use lockgate_testkit::{Quorum, RedisServer, Reply, ServerKind, Wire, eventually, on_each_server, poll_until, tools};
use std::process::Command;
use std::time::Duration;

const OK: fn() -> Reply = || Reply::Simple("OK".into());

/// Returns the `holders` result for three masters that agree.
fn everywhere(who: Option<&str>) -> Vec<Option<String>> {
    vec![who.map(str::to_owned); 3]
}

on_each_server!(a_lock_is_written_to_and_released_from_every_master);
fn a_lock_is_written_to_and_released_from_every_master(kind: ServerKind) {
    let quorum = Quorum::with(kind, "", "");
    let mut ann = quorum.lockgate.wire();
    let mut bob = quorum.lockgate.wire();
    let first = ann.acquires("job", "ann");
    eventually("all have it", || (quorum.holders("job") == everywhere(Some("ann"))).then_some(()));
    assert_eq!(bob.run("LOCK.ACQUIRE job bob"), Reply::Nil, "{kind:?}");
    assert_eq!(ann.acquires("job", "ann"), first, "the holder that asks again keeps the fence");
    assert_eq!(bob.run("LOCK.RELEASE job bob"), Reply::Int(0));
    let info = bob.run("LOCK.INFO job");
    assert_eq!((info.field("owner"), info.field("fence")), (Reply::bulk("ann"), Reply::Int(first)));
    assert_eq!(ann.run("LOCK.EXTEND job ann 60000"), Reply::Int(1));
    let moved = ann.run("LOCK.TRANSFER job ann cat").int();
    assert!(moved > first);
    assert_eq!(ann.run("LOCK.RELEASE job ann"), Reply::Int(0));
    assert_eq!(ann.run("LOCK.RELEASE job cat"), Reply::Int(1), "{kind:?}");
    assert_eq!(ann.run("LOCK.RELEASE job cat"), Reply::Int(-1));
    eventually("nobody has it", || (quorum.holders("job") == everywhere(None)).then_some(()));
    assert!(bob.acquires("job", "bob") > moved);
    assert_eq!(bob.run("LOCK.FORCE job"), Reply::Int(1));
    eventually("nobody has it", || (quorum.holders("job") == everywhere(None)).then_some(()));
}

#[test]
fn one_of_three_masters_may_fail() {
    for dead in 0..3 {
        let mut quorum = Quorum::start();
        let mut ann = quorum.lockgate.wire();
        let before = ann.acquires("old", "ann");
        quorum.masters[dead].kill();
        // Test both a new connection and an existing one.
        for mut wire in [quorum.lockgate.wire(), ann] {
            assert!(wire.acquires("job", "bob") > before, "without {dead}");
            assert_eq!(wire.run("LOCK.ACQUIRE job cat"), Reply::Nil);
            wire.releases("job", "bob");
            assert_eq!(wire.run("LOCK.EXTEND old ann 60000"), Reply::Int(1), "without {dead}");
        }
        let mut wire = quorum.lockgate.wire();
        wire.releases("old", "ann");
        quorum.masters[(dead + 1) % 3].kill();
        let refused = wire.run("LOCK.ACQUIRE job dan");
        assert!(refused.is_error("UNAVAILABLE"), "{refused:?}");
        let Reply::Error(line) = refused else { unreachable!() };
        assert!(line.contains("2 of 3 not answering"), "{line}");
    }
}

#[test]
fn one_that_stands_still_holds_up_nobody() {
    let quorum = Quorum::start();
    let mut ann = quorum.lockgate.wire();
    ann.acquires("warm", "ann");
    for frozen in 0..3 {
        quorum.masters[frozen].freeze();
        let started_at = std::time::Instant::now();
        for round in 0..50 {
            ann.acquires("job", &format!("w{round}"));
            ann.releases("job", &format!("w{round}"));
        }
        println!("100 steps without master {frozen}: {:?}", started_at.elapsed());
        quorum.masters[frozen].thaw();
        // The resumed master's key is also free before it has run the delayed requests. A new lock reaches it only after them.
        eventually("the delayed requests leave no lock behind", || {
            ann.acquires("job", "probe");
            let has_arrived = quorum.holders("job") == everywhere(Some("probe"));
            ann.releases("job", "probe");
            has_arrived.then_some(())
        });
        eventually("nothing is left there", || (quorum.holders("job") == everywhere(None)).then_some(()));
    }
}

#[test]
fn a_master_that_comes_back_empty_does_not_say_that_a_lock_is_free() {
    let mut quorum = Quorum::with(ServerKind::Redis70, "", "max_ttl = \"4s\"\ndefault_ttl = \"4s\"");
    let mut ann = quorum.lockgate.wire();
    // Take the lock on the first two masters only.
    ann.acquires("other", "ann");
    quorum.masters[2].kill();
    ann.acquires("job", "ann");
    quorum.masters[1].restart_empty();
    quorum.masters[2].restart();
    // Two masters do not have the lock, but the one that restarted empty may not vote.
    let refused = ann.run("LOCK.ACQUIRE job bob");
    assert!(!matches!(refused, Reply::Int(_)), "{refused:?}");
    eventually("it counts again", || matches!(ann.run("LOCK.ACQUIRE job bob"), Reply::Int(_)).then_some(()));
}

#[test]
fn writes_to_lock_keys_reach_every_master_and_others_the_first() {
    let quorum = Quorum::start();
    let mut ann = quorum.lockgate.wire();
    assert_eq!(ann.run("SET lock:1 ann NX PX 60000"), OK());
    eventually("all have it", || (quorum.holders("lock:1") == everywhere(Some("ann"))).then_some(()));
    assert_eq!(ann.run("SET lock:1 bob NX PX 60000"), Reply::Nil);
    assert_eq!(ann.run("PEXPIRE lock:1 90000"), Reply::Int(1));
    let is_longer = |master: &RedisServer| master.side_wire().run("PTTL lock:1").int() > 60_000;
    eventually("all have it for longer", || quorum.masters.iter().all(is_longer).then_some(()));
    let release = "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end";
    assert_eq!(ann.call(&["EVAL", release, "1", "lock:1", "bob"]), b":0\r\n");
    assert_eq!(ann.call(&["EVAL", release, "1", "lock:1", "ann"]), b":1\r\n");
    eventually("nobody has it", || (quorum.holders("lock:1") == everywhere(None)).then_some(()));
    assert_eq!(ann.run("SET data 1"), OK());
    assert_eq!(quorum.holders("data"), [Some("1".to_owned()), None, None]);
    let refused = ann.run("LOCK.GUARD lock:1 1 SET data 2");
    assert!(refused.is_error("ERR LOCK.GUARD"), "{refused:?}");
}

#[test]
fn writing_the_same_value_frees_no_other_clients_lock() {
    let quorum = Quorum::start();
    let mut ann = quorum.lockgate.wire();
    let mut bob = quorum.lockgate.wire();
    assert_eq!(ann.run("SET lock:1 1 NX PX 60000"), OK());
    for _ in 0..20 {
        assert_eq!(bob.run("SET lock:1 1 NX PX 60000"), Reply::Nil);
        assert_eq!(ann.run("SET lock:1 1 NX PX 60000"), Reply::Nil);
    }
    eventually("all have it", || (quorum.holders("lock:1") == everywhere(Some("1"))).then_some(()));
    assert_eq!(ann.run("SET lock:2 1 NX PXAT 1000"), Reply::Nil, "it would be over");
}

#[test]
fn a_silent_master_does_not_vote() {
    let mut quorum = Quorum::start();
    let acquire = "if redis.call('exists',KEYS[1]) == 0 then return redis.call('set',KEYS[1],ARGV[1],'PX',60000) end";
    let take = |wire: &mut Wire, who: &str| Reply::parse(&wire.call(&["EVAL", acquire, "1", "lock:1", who]));
    let mut ann = quorum.lockgate.wire();
    assert_eq!(take(&mut ann, "ann"), OK());
    eventually("all have it", || (quorum.holders("lock:1") == everywhere(Some("ann"))).then_some(()));
    // One master has lost the lock, and another is down.
    quorum.masters[1].side_wire().run("DEL lock:1");
    quorum.masters[2].kill();
    let mut bob = quorum.lockgate.wire();
    let refused = take(&mut bob, "bob");
    assert!(refused.is_error("UNAVAILABLE"), "{refused:?}");
}

#[test]
fn a_library_that_signals_beside_its_lock_frees_it_everywhere() {
    let quorum = Quorum::start();
    let mut ann = quorum.lockgate.wire();
    assert_eq!(ann.run("SET lock:job ann NX"), OK());
    let release = "redis.call('del',KEYS[2]) redis.call('lpush',KEYS[2],1) redis.call('del',KEYS[1]) return 1";
    assert_eq!(ann.call(&["EVAL", release, "2", "lock:job", "lock-signal:job"]), b":1\r\n");
    eventually("nobody has it", || (quorum.holders("lock:job") == everywhere(None)).then_some(()));
    // The command is larger than one read.
    let keys: Vec<String> = (0..3000).map(|number| format!("lock:{number:030}")).collect();
    assert_eq!(ann.call(&["SET", &keys[2999], "ann", "NX"]), b"+OK\r\n");
    let names: Vec<&str> = ["DEL"].into_iter().chain(keys.iter().map(String::as_str)).collect();
    assert_eq!(ann.call(&names), b":1\r\n");
    eventually("nobody has it", || (quorum.holders(&keys[2999]) == everywhere(None)).then_some(()));
}

#[test]
fn clients_that_come_while_the_first_master_is_away_are_served_on_redis_86() {
    let mut quorum = Quorum::with(ServerKind::Redis86, "", "");
    assert_eq!(quorum.lockgate.wire().run("SET lock:0 a NX PX 60000"), OK());
    quorum.masters[0].kill();
    for (number, line) in
        ["HELLO 3", "CLIENT SETINFO LIB-NAME x", "CLIENT SETNAME x", "CLIENT ID", "PING", "INFO server", "SELECT 0"]
            .into_iter()
            .enumerate()
    {
        let mut wire = quorum.lockgate.wire();
        let output = wire.run(line);
        assert!(!output.is_error(""), "{line}: {output:?}");
        assert_eq!(wire.run(&format!("SET lock:new{number} a NX PX 60000")), OK(), "{line}");
    }
}

on_each_server!(a_shutdown_while_the_first_master_is_away_stops_no_other_master: redis_70, redis_86);
fn a_shutdown_while_the_first_master_is_away_stops_no_other_master(kind: ServerKind) {
    let mut quorum = Quorum::with(kind, "", "when_away = 'error'\n[links]\nhold = '100ms'\n");
    let mut ann = quorum.lockgate.wire();
    ann.acquires("job", "ann");
    quorum.masters[0].kill();
    eventually("the first master is missed", || {
        quorum.lockgate.wire().run("GET k").is_error("UNAVAILABLE").then_some(())
    });
    assert!(quorum.lockgate.wire().run("SHUTDOWN NOSAVE").is_error("UNAVAILABLE"));
    for master in &quorum.masters[1..] {
        assert_eq!(master.wire().run("PING"), Reply::Simple("PONG".into()));
    }
}

/// Runs a script from `tests/clients`, and asserts that it counts to 96 without losing an update.
#[track_caller]
fn assert_counts_correctly(command: &mut Command) {
    let output = command.output().unwrap();
    let said = [output.stdout, output.stderr].map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).concat();
    assert!(output.status.success() && said.contains("counted to 96"), "{command:?}:\n{said}");
}

#[test]
fn lock_libraries_lose_no_update() {
    let quorum = Quorum::start();
    let port = quorum.lockgate.port().to_string();
    assert_counts_correctly(tools::client_script("redis_py_lock.py").args([&*port, "py", "2"]));
    assert_counts_correctly(tools::client_script("redlock.mjs").args([&*port, "node", "ioredis5"]));
}

/// Starts a quorum and grants a first lock, so that all masters may vote.
fn start_initialized_quorum() -> Quorum {
    let quorum = Quorum::start();
    acquire_on_all_masters(&quorum, "first", "first");
    quorum
}

/// Takes a lock that every master stores with its final fence. A grant needs only a majority: a master whose link is still connecting can
/// get the second round before the first, and then lacks the lock.
fn acquire_on_all_masters(quorum: &Quorum, key: &str, owner: &str) -> i64 {
    let mut wire = quorum.lockgate.wire();
    eventually("all have it", || {
        let fence = wire.acquires(key, owner);
        let has_it = |master: &RedisServer| {
            format!("{:?}", master.side_wire().run(&format!("GET {key}"))).contains(&fence.to_string())
        };
        let held = poll_until(Duration::from_secs(3), || quorum.masters.iter().all(has_it).then_some(fence));
        if held.is_none() {
            wire.releases(key, owner);
        }
        held
    })
}

#[track_caller]
fn await_holder(quorum: &Quorum, key: &str, owner: Option<&str>) {
    eventually("the masters agree", || {
        quorum.holders(key).iter().all(|holder| holder.as_deref() == owner).then_some(())
    });
}

/// Counts the commands on the key `job` that `server` receives while the closure runs, excluding those inside scripts.
fn requests_about_job(server: &RedisServer, action: impl FnOnce()) -> usize {
    let mut monitor = server.side_wire();
    monitor.run("MONITOR");
    action();
    server.side_wire().run("ECHO counted");
    let lines = std::iter::repeat_with(|| monitor.reply().text()).take_while(|line| !line.ends_with("\"counted\""));
    lines.filter(|line| line.contains("\"job\"") && !line.contains(" lua] ")).count()
}

#[test]
fn an_uncontended_lock_costs_at_most_one_round_trip_more_than_on_one_master() {
    let costs = |server: &RedisServer, wire: &mut Wire| {
        [
            requests_about_job(server, || _ = wire.acquires("job", "ann")),
            requests_about_job(server, || wire.releases("job", "ann")),
        ]
    };
    let server = RedisServer::start();
    let single = lockgate_testkit::Lockgate::for_server(&server);
    let mut wire = single.wire();
    // The first call also loads its script.
    costs(&server, &mut wire);
    assert_eq!(costs(&server, &mut wire), [1, 1]);
    let mut quorum = start_initialized_quorum();
    // Now every round needs the second master, so its requests are the rounds. That the masters are asked at the same time is shown by
    // `one_that_stands_still_holds_up_nobody`.
    quorum.masters[2].kill();
    let master = &quorum.masters[1];
    let mut ann = quorum.lockgate.wire();
    assert_eq!(costs(master, &mut ann), [2, 1], "a counter that is ahead of the node costs a second round");
    for _ in 0..10 {
        assert_eq!(costs(master, &mut ann), [1, 1]);
    }
}

#[test]
fn every_kind_of_write_to_a_lock_key_reaches_all_masters_on_valkey_91() {
    writes_reach_all_masters(ServerKind::Valkey91, "DELIFEQ K ann");
}

#[test]
fn every_kind_of_write_to_a_lock_key_reaches_all_masters_on_redis_88() {
    writes_reach_all_masters(ServerKind::Redis88, "DELEX K IFEQ ann");
}

fn writes_reach_all_masters(kind: ServerKind, delete_if_equal: &str) {
    let quorum = Quorum::with(kind, "", "");
    let mut ann = quorum.lockgate.wire();
    let library = "#!lua name=l\nredis.register_function('free', function(keys) return redis.call('del', keys[1]) end)";
    ann.call(&["FUNCTION", "LOAD", library]);
    let digest = Reply::parse(&ann.call(&["SCRIPT", "LOAD", "return redis.call('del', KEYS[1])"])).text();
    let by_digest = format!("EVALSHA {digest} 1 K");
    let deletes =
        ["DEL K", "UNLINK K", "GETDEL K", delete_if_equal, "EXPIRE K 0", "PEXPIREAT K 1", "FCALL free 1 K", &by_digest];
    let changes = ["SET K bob XX", "SET K bob keepttl", "SET K bob IFEQ ann"];
    let all = deletes.map(|line| (line, None)).into_iter().chain(changes.map(|line| (line, Some("bob"))));
    for (number, (line, holder)) in all.enumerate() {
        let key = format!("lock:{number}");
        assert_eq!(ann.run(&format!("SET {key} ann NX PX 60000")), OK());
        await_holder(&quorum, &key, Some("ann"));
        let reply = ann.run(&line.replace(" K", &format!(" {key}")));
        assert!(!reply.is_error(""), "{line}: {reply:?}");
        await_holder(&quorum, &key, holder);
    }
}

#[test]
fn a_deadlock_needs_each_of_its_locks_on_a_majority() {
    let mut quorum = start_initialized_quorum();
    let mut ann = quorum.lockgate.wire();
    let mut bob = quorum.lockgate.wire();
    acquire_on_all_masters(&quorum, "job", "ann");
    acquire_on_all_masters(&quorum, "other", "bob");
    let value = quorum.masters[0].side_wire().run("GET other").text();
    let restore = ["SET", "other", &value, "PX", "60000"];
    bob.releases("other", "bob");
    await_holder(&quorum, "other", None);
    // One master has missed the release, and another that got it is down.
    quorum.masters[0].side_wire().call(&restore);
    quorum.masters[2].kill();
    bob.send_waiting_acquire("job", "bob");
    eventually("bob waits", || (ann.run("LOCK.QUEUE job").items().len() == 1).then_some(()));
    assert_eq!(ann.run("LOCK.ACQUIRE other ann WAIT 1000"), Reply::Nil);
    bob.assert_waiting();
    // On two masters, the value counts as a hold.
    quorum.masters[1].side_wire().call(&restore);
    let reply = ann.run("LOCK.ACQUIRE other ann WAIT 60000");
    assert!(reply.is_error("DEADLOCK"), "{reply:?}");
}

#[test]
fn five_masters_bear_the_loss_of_two_and_persistent_ones_count_at_once() {
    let start = |_| RedisServer::start_with(ServerKind::Redis70, &["--appendonly", "yes"]);
    let mut quorum = Quorum::from_masters((0..5).map(start).collect(), "persistent=1", "");
    let first = acquire_on_all_masters(&quorum, "job", "ann");
    quorum.masters[3..].iter_mut().for_each(RedisServer::kill);
    // Release through a different node than the one that granted the lock.
    quorum.start_another_node("").wire().releases("job", "ann");
    quorum.masters[2].shut_down();
    quorum.masters[2].restart();
    assert!(quorum.lockgate.wire().run("LOCK.ACQUIRE job bob WAIT 15000").int() > first);
}

/// The undo of a failed vote can miss a master. The waiter's next vote then finds its own value there.
#[test]
fn a_waiter_is_not_granted_what_a_failed_vote_has_left_on_one_master() {
    let mut quorum = Quorum::start();
    let [mut ann, mut bob] = [(); 2].map(|()| quorum.lockgate.wire());
    let fence = ann.run("LOCK.ACQUIRE job ann TTL 600000").int();
    eventually("all have it", || (quorum.holders("job") == everywhere(Some("ann"))).then_some(()));
    bob.ask_line("LOCK.ACQUIRE job bob TTL 600000 WAIT 3000");
    eventually("it waits", || ann.run("LOCK.QUEUE job").items().first().cloned());
    let value = quorum.masters[0].side_wire().run("GET job").text();
    let [anns_call, bobs_call] = [0, 1].map(|later| {
        let call = value.rsplit_once(':').unwrap().1.trim_end_matches('\x1f');
        CallId(CallId::parse(call.as_bytes()).unwrap().0 + later).to_string()
    });
    let left_over = value.replace("ann", "bob").replace(&anns_call, &bobs_call);
    quorum.masters[2].kill();
    quorum.masters[1].side_wire().call(&["SET", "job", &left_over, "PX", "600000"]);
    quorum.masters[0].side_wire().run("DEL job");
    assert_ne!(bob.reply(), Reply::Int(fence));
}
