//! Plain Redis commands on lock keys are decided by a majority or refused, while data stays on the first master.

use super::*;

const RENEW: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('pexpire', KEYS[1], 900000) end return 0";
const ACQUIRE: &str = "return redis.call('set', KEYS[1], ARGV[1], 'NX', 'PX', 600000)";

fn eval(wire: &mut Wire, script: &str, rest: &str) -> Reply {
    Reply::parse(&wire.call(&["EVAL", script].into_iter().chain(rest.split(' ')).collect::<Vec<_>>()))
}

#[track_caller]
fn take(quorum: &Quorum, key: &str) {
    assert_eq!(quorum.lockgate.wire().run(&format!("SET {key} ann NX PX 600000")), OK());
    await_holder(quorum, key, Some("ann"));
}

fn first_only(value: &str) -> Vec<Option<String>> {
    vec![Some(value.to_owned()), None, None]
}

fn key_counts(quorum: &Quorum, key: &str) -> Vec<i64> {
    quorum.masters.iter().map(|master| master.side_wire().run(&format!("EXISTS {key}")).int()).collect()
}

/// Runs a file of `tests/clients` against the quorum's node, and requires success.
#[track_caller]
fn run_client(quorum: &Quorum, file: &str, arguments: &[&str]) {
    let output = tools::client_script(file).arg(quorum.lockgate.port().to_string()).args(arguments).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Sends `lines` in one write, and returns the last reply.
fn pipeline(wire: &mut Wire, lines: &[&str]) -> Reply {
    wire.send(
        &lines
            .iter()
            .flat_map(|line| lockgate_testkit::command(&line.split(' ').collect::<Vec<_>>()))
            .collect::<Vec<_>>(),
    );
    lines.iter().map(|_| wire.reply()).last().unwrap()
}

on_each_server!(a_script_with_a_lock_and_data_changes_the_data_once_and_the_lock_everywhere);
fn a_script_with_a_lock_and_data_changes_the_data_once_and_the_lock_everywhere(kind: ServerKind) {
    let quorum = Quorum::with(kind, "", "");
    for mut wire in [quorum.lockgate.wire(), quorum.lockgate.wire3()] {
        for (lock, data, keys) in [
            ("KEYS[1]", "KEYS[2]", "2 lock:a balance"),
            ("KEYS[2]", "KEYS[1]", "2 balance lock:a"),
            ("ARGV[1]", "KEYS[1]", "1 balance lock:a"),
            ("KEYS[1]", "ARGV[1]", "1 lock:a balance"),
            ("ARGV[1]", "ARGV[2]", "0 lock:a balance"),
        ] {
            wire.run("SET balance 100");
            take(&quorum, "lock:a");
            let script = format!("assert(redis.call('del', {lock}) == 1) return redis.call('decrby', {data}, 10)");
            assert_eq!(eval(&mut wire, &script, keys), Reply::Int(90), "{kind:?} {keys}");
            assert_eq!(quorum.holders("balance"), first_only("90"), "{kind:?} {keys}");
            await_holder(&quorum, "lock:a", None);
        }
    }
}

#[test]
fn commands_with_several_keys_keep_locks_everywhere_and_data_on_the_first_master() {
    let quorum = start_initialized_quorum();
    let mut wire = quorum.lockgate.wire();
    for (line, reply, lock, data) in [
        ("DEL data lock:a", Reply::Int(2), None, None),
        ("UNLINK lock:a data", Reply::Int(2), None, None),
        ("MSET data 2 lock:a bob", OK(), Some("bob"), Some("2")),
        ("MSETNX other 2 lock:a bob", Reply::Int(0), Some("ann"), Some("1")),
        ("RENAME lock:a data", OK(), None, Some("ann")),
        ("RENAME data lock:a", OK(), Some("1"), None),
        ("COPY data lock:a REPLACE", Reply::Int(1), Some("1"), Some("1")),
        ("APPEND lock:a e", Reply::Int(4), Some("anne"), Some("1")),
        ("GETSET lock:a bob", Reply::bulk("ann"), Some("bob"), Some("1")),
        ("MOVE lock:a 1", Reply::Int(1), None, Some("1")),
    ] {
        pipeline(&mut wire, &["DEL lock:a", "SET data 1"]);
        take(&quorum, "lock:a");
        assert_eq!(wire.run(line), reply, "{line}");
        await_holder(&quorum, "lock:a", lock);
        assert_eq!(quorum.holders("data"), [data.map(str::to_owned), None, None], "{line}");
    }
}

#[test]
fn a_transaction_takes_renews_and_releases_a_lock_on_every_master() {
    let quorum = start_initialized_quorum();
    for (mut ann, db) in [(quorum.lockgate.wire(), 0), (quorum.lockgate.wire3(), 3)] {
        let mut bob = quorum.lockgate.wire();
        let select = format!("SELECT {db}");
        ann.run(&select);
        bob.run(&select);
        let on_all = |line: &str, is_right: fn(i64) -> bool| {
            let is_right = |master: &RedisServer| is_right(pipeline(&mut master.side_wire(), &[&select, line]).int());
            eventually(line, || quorum.masters.iter().all(is_right).then_some(()));
        };
        let taken = pipeline(&mut ann, &["MULTI", "INCR count", "SET lock:n a NX EX 300", "GET lock:n", "EXEC"]);
        assert_eq!(taken.items(), [Reply::Int(1), OK(), Reply::bulk("a")]);
        assert_eq!(bob.run("SET lock:n b NX EX 300"), Reply::Nil);
        assert_eq!(pipeline(&mut bob, &["MULTI", "SETNX lock:n b", "EXEC"]).items(), [Reply::Int(0)]);
        pipeline(&mut bob, &["MULTI", "DEL lock:n", "DISCARD", "MULTI", "PING", "EXEC"]);
        assert!(pipeline(&mut bob, &["MULTI", "DEL lock:n", "SELECT 1", "EXEC"]).is_error("EXECABORT"));
        assert!(pipeline(&mut bob, &["MULTI", "SELECT 1", "DEL lock:n", "EXEC"]).is_error("EXECABORT"));
        ann.run("WATCH lock:n");
        assert_eq!(bob.run("PEXPIRE lock:n 400000"), Reply::Int(1));
        on_all("PTTL lock:n", |ms| ms > 300_000);
        assert_eq!(pipeline(&mut ann, &["MULTI", "DEL lock:n", "EXEC"]), Reply::Nil, "the watched key has changed");
        // Use a transaction, as StackExchange.Redis does.
        for (write, line, is_right) in [
            ("PEXPIRE lock:n 900000", "PTTL lock:n", (|ms| ms > 400_000) as fn(i64) -> bool),
            ("DEL lock:n", "EXISTS lock:n", |count| count == 0),
        ] {
            assert_eq!(pipeline(&mut ann, &["WATCH lock:n", "GET lock:n"]), Reply::bulk("a"));
            assert_eq!(pipeline(&mut ann, &["MULTI", write, "EXEC"]).items(), [Reply::Int(1)]);
            on_all(line, is_right);
        }
    }
    assert_eq!(quorum.holders("count"), first_only("1"));
}

#[test]
fn a_lock_that_the_first_master_has_missed_is_read_and_respected() {
    let quorum = start_initialized_quorum();
    take(&quorum, "lock:a");
    let mut wire = quorum.lockgate.wire();
    for (lines, expected) in [
        (&["GET lock:a"][..], Reply::bulk("ann")),
        (&["EXISTS lock:a"], Reply::Int(1)),
        (&["MGET data lock:a"], Reply::Array(vec![Reply::Nil, Reply::bulk("ann")])),
        (&["MSETNX data 1 lock:a bob"], Reply::Int(0)),
        (&["MULTI", "GET lock:a", "EXEC"], Reply::Array(vec![Reply::bulk("ann")])),
        (&["MULTI", "SETNX lock:a bob", "EXEC"], Reply::Array(vec![Reply::Int(0)])),
    ] {
        quorum.masters[0].side_wire().run("DEL lock:a");
        assert_eq!(pipeline(&mut wire, lines), expected, "{lines:?}");
    }
    quorum.masters[0].side_wire().run("SET lock:a stale PX 600000");
    assert_eq!(wire.run("GET lock:a"), Reply::bulk("ann"));
    assert!(wire.run("MSET data 1 lock:a bob").is_error("UNAVAILABLE"));
    assert!(pipeline(&mut wire, &["MULTI", "INCR data", "DEL lock:a", "EXEC"]).is_error("EXECABORT"));
    assert_eq!(quorum.holders("data"), everywhere(None));
}

#[test]
fn a_lock_that_only_the_first_master_still_has_is_lost() {
    let quorum = start_initialized_quorum();
    take(&quorum, "lock:a");
    for master in &quorum.masters[1..] {
        master.side_wire().run("DEL lock:a");
    }
    let mut wire = quorum.lockgate.wire();
    assert_eq!(wire.run("GET lock:a"), Reply::Nil);
    assert_eq!(eval(&mut wire, RENEW, "1 lock:a ann"), Reply::Int(0));
    assert!(eval(&mut wire, RENEW, "2 lock:a data ann").is_error("UNAVAILABLE"));
}

#[test]
fn a_forced_lock_stays_lost_if_its_grant_reaches_the_first_master_late() {
    let quorum = start_initialized_quorum();
    let other = quorum.start_another_node("");
    take(&quorum, "lock:a");
    let mut wire = other.wire();
    assert_eq!(wire.run("LOCK.FORCE lock:a"), Reply::Int(1));
    await_holder(&quorum, "lock:a", None);
    quorum.masters[0].side_wire().run("SET lock:a ann PX 600000");
    assert_eq!(eval(&mut wire, RENEW, "1 lock:a ann"), Reply::Int(0));
    assert_eq!(wire.run("GET lock:a"), Reply::Nil);
}

#[test]
fn restarted_masters_grant_nothing_to_a_script_or_a_transaction() {
    let mut quorum = start_initialized_quorum();
    take(&quorum, "lock:a");
    quorum.masters[..2].iter_mut().for_each(RedisServer::restart_empty);
    let mut bob = eventually("the guards are reported", || {
        let mut bob = quorum.lockgate.wire();
        let reply = eval(&mut bob, ACQUIRE, "1 lock:a bob");
        assert_ne!(reply, OK());
        format!("{reply:?}").contains("restarted").then_some(bob)
    });
    assert!(bob.run("SET lock:a bob NX GET").is_error("UNAVAILABLE"));
    assert!(pipeline(&mut bob, &["MULTI", "SET lock:a bob NX", "EXEC"]).is_error("EXECABORT"));
    assert!(eval(&mut bob, ACQUIRE, "2 lock:a data bob").is_error("UNAVAILABLE"));
    assert!(!quorum.holders("lock:a").contains(&Some("bob".to_owned())));
}

#[test]
fn data_whose_name_matches_a_rule_stays_on_the_first_master() {
    let quorum = start_initialized_quorum();
    let mut wire = quorum.lockgate.wire();
    wire.run("RPUSH jobs:lock a b c");
    assert_eq!(wire.run("SET jobs:lock x NX"), Reply::Nil);
    assert_eq!(wire.run("BLPOP jobs:lock 0").items()[1], Reply::bulk("a"));
    assert_eq!(
        pipeline(&mut wire, &["MULTI", "RPOPLPUSH jobs:lock done", "EXPIRE jobs:lock 600", "EXEC"]).items().len(),
        2
    );
    assert_eq!(eval(&mut wire, "return redis.call('rpush', KEYS[1], 'd')", "1 jobs:lock"), Reply::Int(2));
    assert_eq!(key_counts(&quorum, "jobs:lock"), [1, 0, 0]);
    assert_eq!(wire.run("DEL jobs:lock"), Reply::Int(1));
    // A script creates a lock beside its data without naming it, and another script renews it by name.
    eval(&mut wire, "redis.call('set', KEYS[1] .. ':lock', 'ann', 'PX', 600000)", "1 job");
    assert_eq!(eval(&mut wire, RENEW, "1 job:lock ann"), Reply::Int(1));
    assert_eq!(wire.run("SET job:lock bob NX"), Reply::Nil);
    assert_eq!(quorum.holders("job:lock"), first_only("ann"));
}

#[test]
fn a_lock_in_a_hash_is_released_everywhere_by_a_script_with_other_keys() {
    let quorum = start_initialized_quorum();
    let mut wire = quorum.lockgate.wire();
    let count = "local n = redis.call('hincrby', KEYS[1], 'ann', ARGV[1]) if n == 0 then redis.call('del', KEYS[1]) end return n";
    assert_eq!(eval(&mut wire, count, "1 lock:a 2"), Reply::Int(2));
    eventually("all have it", || (key_counts(&quorum, "lock:a") == [1; 3]).then_some(()));
    assert_eq!(eval(&mut wire, count, "2 lock:a latch -1"), Reply::Int(1));
    let is_one = |master: &RedisServer| master.side_wire().run("HGET lock:a ann") == Reply::bulk("1");
    eventually("all have the count", || quorum.masters.iter().all(is_one).then_some(()));
    assert_eq!(eval(&mut wire, count, "2 lock:a latch -1"), Reply::Int(0));
    eventually("nobody has it", || (key_counts(&quorum, "lock:a") == [0; 3]).then_some(()));
}

/// Redisson's refusal is the holder's remaining time.
#[test]
fn a_script_is_refused_with_the_remaining_time_if_only_two_masters_have_the_lock() {
    let mut quorum = start_initialized_quorum();
    let mut wire = quorum.lockgate.wire();
    let acquire = "if redis.call('exists', KEYS[1]) == 0 then redis.call('hincrby', KEYS[1], ARGV[1], 1) \
        redis.call('pexpire', KEYS[1], 600000) return nil end return redis.call('pttl', KEYS[1])";
    assert_eq!(eval(&mut wire, acquire, "1 lock:a ann"), Reply::Nil);
    eventually("all have it", || (key_counts(&quorum, "lock:a") == [1; 3]).then_some(()));
    assert_eq!(quorum.masters[1].side_wire().run("PEXPIRE lock:a 500000"), Reply::Int(1));
    assert_eq!(quorum.masters[2].side_wire().run("DEL lock:a"), Reply::Int(1));
    assert!((400_000..=600_000).contains(&eval(&mut wire, acquire, "1 lock:a bob").int()));
    quorum.masters[2].kill();
    assert!((400_000..=600_000).contains(&eval(&mut wire, acquire, "1 lock:a bob").int()));
}

#[test]
fn a_lock_in_a_hash_is_released_although_a_rival_has_overtaken_it_on_the_first_master() {
    let quorum = start_initialized_quorum();
    for (master, holder) in quorum.masters.iter().zip(["bob", "ann", "ann"]) {
        pipeline(&mut master.side_wire(), &[&format!("HSET lock:a {holder} 1"), "PEXPIRE lock:a 600000"]);
    }
    let release = "if redis.call('hexists', KEYS[1], 'ann') == 0 then return 0 end redis.call('set', KEYS[2], 1) \
        return redis.call('del', KEYS[1])";
    assert_eq!(eval(&mut quorum.lockgate.wire(), release, "2 lock:a latch"), Reply::Int(1));
    eventually("nobody has it", || (key_counts(&quorum, "lock:a") == [0; 3]).then_some(()));
}

#[test]
fn a_write_does_not_overtake_an_earlier_one_on_a_slow_master() {
    let quorum = start_initialized_quorum();
    let slow = &quorum.masters[2];
    let mut wire = quorum.lockgate.wire();
    let digest = Reply::parse(&wire.call(&["SCRIPT", "LOAD", ACQUIRE])).text().to_owned();
    // The slow master gets the first script only at the second attempt, after `NOSCRIPT`.
    slow.side_wire().run("SCRIPT FLUSH");
    slow.freeze();
    assert_eq!(wire.run(&format!("EVALSHA {digest} 1 lock:a ann")), OK());
    assert_eq!(eval(&mut wire, RENEW, "1 lock:a ann"), Reply::Int(1));
    slow.thaw();
    let stats = || slow.side_wire().run("INFO commandstats").text().to_owned();
    eventually("the renewal has found the lock", || stats().contains("cmdstat_pexpire:").then_some(()));
    assert!(slow.side_wire().run("PTTL lock:a").int() > 600_000);
}

#[test]
fn every_way_to_send_a_command_reaches_the_quorum() {
    let quorum = Quorum::with(ServerKind::Redis70, "", "mode = 'off'");
    let large = "x".repeat(200_000);
    let ways: [&dyn Fn(&mut Wire); 6] = [
        &|wire| wire.send(b"DEL data lock:a\r\n"),
        &|wire| ["CLIENT REPLY OFF", "MULTI", "DEL lock:a", "EXEC"].into_iter().for_each(|line| wire.ask_line(line)),
        &|wire| ["CLIENT TRACKING ON", "DEL data lock:a"].into_iter().for_each(|line| wire.ask_line(line)),
        &|wire| ["SUBSCRIBE news", "DEL data lock:a"].into_iter().for_each(|line| wire.ask_line(line)),
        &|wire| wire.ask(&["DEL", &large, "lock:a"]),
        &|wire| {
            wire.ask_line("MULTI");
            wire.ask(&["DEL", &large, "lock:a"]);
            wire.ask_line("EXEC");
        },
    ];
    for send in ways {
        take(&quorum, "lock:a");
        let mut wire = quorum.lockgate.wire3();
        send(&mut wire);
        await_holder(&quorum, "lock:a", None);
    }
    let mut wire = quorum.lockgate.wire();
    let too_large = "x".repeat(9 << 20);
    assert_eq!(wire.call(&["MSET", "data", &too_large, "other", "lock:a"]), b"+OK\r\n");
    wire.ask(&["MSET", "data", &too_large, "lock:a", "bob"]);
    assert!(wire.reply().is_error("ERR this command is longer"));
    assert_eq!(quorum.holders("lock:a"), everywhere(None));
}

#[test]
fn without_the_first_master_libraries_work_and_commands_with_data_are_refused() {
    let mut quorum = start_initialized_quorum();
    take(&quorum, "lock:a");
    quorum.masters[0].kill();
    run_client(&quorum, "locks_without_data.py", &[]);
    let mut wire = quorum.lockgate.wire();
    assert!(eval(&mut wire, "return redis.call('decrby', KEYS[2], 10)", "2 lock:a balance").is_error("UNAVAILABLE"));
    assert_eq!(quorum.masters[1].side_wire().run("GET balance"), Reply::Nil);
    assert_eq!(eval(&mut wire, ACQUIRE, "1 lock:b bob"), OK());
    assert_eq!(eval(&mut wire, RENEW, "1 lock:b bob"), Reply::Int(1));
}

#[test]
fn bull_and_bullmq_renew_their_locks_and_run_a_job_once() {
    let quorum = Quorum::start();
    for library in ["bull", "bullmq"] {
        run_client(&quorum, "bull.mjs", &[library]);
    }
}

#[test]
fn a_wait_that_ends_without_a_majority_has_one_error_code() {
    let config = "when_away = 'error'\n[links]\nhold = '100ms'\n[[lock_keys]]\nmatch = 'lock:*'\nwait = '100ms'";
    let mut quorum = Quorum::with(ServerKind::Redis70, "", config);
    let mut wire = quorum.lockgate.wire();
    wire.acquires("first", "ann");
    quorum.masters[1..].iter_mut().for_each(RedisServer::kill);
    for line in ["LOCK.ACQUIRE a ann WAIT 100", "SET lock:a ann NX", "LOCK.ACQUIREALL 2 a b ann WAIT 100", "DEL lock:a"]
    {
        let reply = wire.run(line);
        assert_eq!(format!("{reply:?}").matches("UNAVAILABLE").count(), 1, "{line}: {reply:?}");
    }
}

/// Each master writes its own time into the key of a shared lock, and needs a different while to compile a script again.
#[test]
fn commands_see_a_shared_lock_as_on_one_server_although_each_master_has_its_own_times() {
    let quorum = Quorum::start();
    let control = lockgate_testkit::Fixture::new();
    let mut differing_rounds = 0;
    for round in 0..30 {
        let key = format!("lock:{round}");
        quorum.masters.iter().for_each(|master| assert_eq!(master.side_wire().run("SCRIPT FLUSH"), OK()));
        if round % 2 == 0 {
            quorum.masters[round % 3].side_wire().run("CLIENT PAUSE 20 WRITE");
        }
        let [on_quorum, on_one] = [quorum.lockgate.wire(), control.client()].map(|mut wire| {
            wire.run(&format!("LOCK.ACQUIRE {key} ann SHARED TTL 600000")).int();
            [format!("EXISTS {key}"), format!("TYPE {key}"), format!("EXISTS data {key}"), format!("SETNX {key} x")]
                .map(|line| wire.run(&line))
        });
        assert_eq!(on_quorum, on_one, "round {round}");
        let mut markers = Vec::from_iter(quorum.masters.iter().map(|master| master.side_wire().call(&["GET", &key])));
        markers.dedup();
        differing_rounds += usize::from(markers.len() == 3);
        assert_eq!(quorum.lockgate.wire().run(&format!("DEL data {key}")), Reply::Int(1), "round {round}");
        assert!(key_counts(&quorum, &key).iter().sum::<i64>() <= 1, "round {round}");
    }
    assert!(differing_rounds > 0, "the masters always had the same times");
}

#[test]
fn a_tracking_client_is_told_of_changes_to_the_locks_that_its_scripts_have_read() {
    let attempt =
        "local r = redis.call('set', KEYS[1], ARGV[1], 'NX', 'PX', 600000) redis.call('get', KEYS[1]) return r";
    let quorum = Quorum::start();
    let control = RedisServer::start();
    take(&quorum, "lock:a");
    assert_eq!(control.wire().run("SET lock:a ann"), OK());
    for (mut holder, mut waiter) in [(control.wire(), control.wire()), (quorum.lockgate.wire(), quorum.lockgate.wire())]
    {
        waiter.run("HELLO 3");
        assert_eq!(waiter.run("CLIENT TRACKING ON OPTOUT"), OK());
        assert_eq!(eval(&mut waiter, attempt, "1 lock:a bob"), Reply::Nil);
        assert_eq!(holder.run("DEL lock:a"), Reply::Int(1));
        let keys = Reply::Array(vec![Reply::bulk("lock:a")]);
        assert_eq!(waiter.reply(), Reply::Push(vec![Reply::bulk("invalidate"), keys]));
    }
}

#[test]
fn a_delete_that_reaches_a_master_late_spares_the_next_holder() {
    use lockgate_testkit::Lockgate;
    use lockgate_testkit::relay::{Intercept, Interceptor};

    let quorum = Quorum::start();
    for (name, keys, reply) in [
        ("DEL", "lock:a", Reply::Int(1)),
        ("UNLINK", "lock:b lock:absent", Reply::Int(1)),
        ("GETDEL", "lock:c", Reply::bulk("ann")),
    ] {
        let key = keys.split(' ').next().unwrap();
        let interceptor = Interceptor::start(quorum.masters[2].addr(), format!("\r\n{name}\r\n").as_bytes());
        let first = quorum.masters[0].addr();
        let second = quorum.masters[1].addr();
        let third = interceptor.relay.addr();
        let url = format!("redis-quorum://{first},{second},{third}");
        let distant = Lockgate::serve(&["--upstream", &url], None);
        take(&quorum, key);
        // The third master had voted for a rival.
        quorum.masters[2].side_wire().run(&format!("DEL {key}"));
        interceptor.set_intercept(Intercept::DelayRequest);
        assert_eq!(distant.wire().run(&format!("{name} {keys}")), reply);
        eventually("the delete is delayed", || (interceptor.intercepted_count() > 0).then_some(()));
        // After some seconds the node would kill its silent link, and the delete with it.
        drop(distant);
        assert_eq!(quorum.lockgate.wire().run(&format!("SET {key} bob NX PX 600000")), OK());
        await_holder(&quorum, key, Some("bob"));
        interceptor.deliver_delayed();
        eventually("the delete has run", || {
            (interceptor.delivered_count() == interceptor.intercepted_count()).then_some(())
        });
        assert_eq!(quorum.holders(key), vec![Some("bob".to_owned()); 3], "{name}");
    }
}

#[test]
fn a_refused_script_leaves_no_token_on_a_minority() {
    let quorum = Quorum::start();
    take(&quorum, "lock:a");
    quorum.masters[0].side_wire().run("DEL lock:a");
    assert_eq!(eval(&mut quorum.lockgate.wire(), ACQUIRE, "1 lock:a the-token-of-a-rival"), Reply::Nil);
    let ann = Some("ann".to_owned());
    // The reply does not wait for the first master, so its command count shows that the script has run there.
    eventually("the token is written and deleted again", || {
        let stats = quorum.masters[0].side_wire().run("INFO commandstats").text();
        (!stats.contains("cmdstat_del:calls=1,") && quorum.holders("lock:a") == [None, ann.clone(), ann.clone()])
            .then_some(())
    });
}

#[test]
fn a_tracking_client_is_woken_if_the_first_master_does_not_have_the_holder() {
    let quorum = Quorum::start();
    take(&quorum, "lock:a");
    quorum.masters[0].side_wire().run("SET lock:a an-earlier-holder PX 600000");
    let mut waiter = quorum.lockgate.wire3();
    assert_eq!(waiter.run("CLIENT TRACKING ON OPTOUT"), OK());
    assert_eq!(eval(&mut waiter, ACQUIRE, "1 lock:a bob"), Reply::Nil);
    quorum.masters[1..].iter().for_each(|master| _ = master.side_wire().run("DEL lock:a"));
    let keys = Reply::Array(vec![Reply::bulk("lock:a")]);
    assert_eq!(waiter.reply(), Reply::Push(vec![Reply::bulk("invalidate"), keys]));
}
