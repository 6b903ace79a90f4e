//! Upstream outages. Unsent commands are held, a command that was already sent closes its connection as a Redis restart would, and `LOCK.*`
//! calls fail immediately.

use lockgate_testkit::program::ClientScript;
use lockgate_testkit::relay::Relay;
use lockgate_testkit::server::ServerKind;
use lockgate_testkit::wire::ReadError;
use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, TIMEOUT, Wire, eventually, tools};
use std::time::{Duration, Instant};

/// Commands are held for longer than any test takes.
const LONG_HOLD: &str = "[links]\nhold = '60s'\n";
/// Commands are held briefly.
const SHORT_HOLD: &str = "[links]\nhold = '300ms'\n";
/// Commands get an error instead of a closed connection.
const ERROR_WHEN_AWAY: &str = "when_away = 'error'\n[links]\nhold = '300ms'\n";
const OK: fn() -> Reply = || Reply::Simple("OK".into());

/// Starts a fixture, kills its server, and waits until Lockgate has noticed.
fn fixture_with_dead_server(config: &str) -> Fixture {
    let mut fixture = Fixture::with_config(config);
    assert_eq!(fixture.client().run("SET k v"), OK());
    fixture.server.kill();
    await_outage_detected(&fixture.lockgate);
    fixture
}

fn await_outage_detected(lockgate: &Lockgate) {
    let mut ann = lockgate.wire();
    eventually("Lockgate finds its upstream away", || {
        ann.run("LOCK.RELEASE away ann").is_error("UNAVAILABLE").then_some(())
    });
}

#[test]
fn commands_wait_while_the_server_loads_its_data() {
    let mut fixture = Fixture::with_config(LONG_HOLD);
    let mut client = fixture.client();
    let fill = "for i = 1, 1000 do redis.call('set', 'k' .. i, redis.sha1hex(i)) end";
    client.call(&["EVAL", fill, "0"]);
    assert_eq!(client.run("SAVE"), OK());
    fixture.server.kill();
    await_outage_detected(&fixture.lockgate);
    client.ask_line("EXISTS k1 k1000");
    let mut transaction = fixture.client();
    transaction.send(b"MULTI\r\nINCR n\r\nEXEC\r\n");
    // It answers other commands while it loads, for 3 s.
    fixture.server.restart_with(&["--key-load-delay", "3000", "--loading-process-events-interval-bytes", "1024"]);
    assert_eq!(client.reply(), Reply::Int(2));
    assert_eq!([(); 3].map(|()| transaction.reply())[2].items(), [Reply::Int(1)]);
}

/// Sends each command on a connection of its own.
fn ask_all(fixture: &Fixture, lines: &[&str]) -> Vec<Wire> {
    let ask = |line: &&str| {
        let mut wire = fixture.client();
        wire.ask_line(line);
        wire
    };
    lines.iter().map(ask).collect()
}

#[track_caller]
fn assert_closed_without_reply(wire: &mut Wire) {
    match wire.try_frame(TIMEOUT) {
        Err(ReadError::Closed(rest)) if rest.is_empty() => {}
        other => panic!("a connection that ends, and nothing on it, not {other:?}"),
    }
}

/// One command for each code path: shared link, local reply that needs the upstream, dedicated link, `SET NX` lock, and handshake.
const ONE_COMMAND_PER_PATH: [&str; 8] = [
    "GET new",
    "COMMAND COUNT",
    "MULTI",
    "BLPOP list 0.1",
    "SET lock:1 v NX PX 60000",
    "HELLO 3 AUTH default any",
    "SELECT 3",
    "EVAL return(1) 0",
];

#[test]
fn what_was_not_sent_is_held_until_the_upstream_is_back() {
    let mut fixture = fixture_with_dead_server(LONG_HOLD);
    let mut held = ask_all(&fixture, &ONE_COMMAND_PER_PATH);
    held.iter_mut().for_each(Wire::assert_waiting);
    fixture.server.restart();
    for (wire, line) in held.iter_mut().zip(ONE_COMMAND_PER_PATH) {
        let reply = wire.reply();
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
    assert_eq!(fixture.direct_client().run("GET lock:1"), Reply::bulk("v"));
}

#[test]
fn a_pipeline_is_held_whole_and_in_order() {
    let mut fixture = fixture_with_dead_server(LONG_HOLD);
    let mut ann = fixture.client();
    for number in 0..200 {
        ann.ask_line(&format!("RPUSH list {number}"));
    }
    ann.ask_line("LRANGE list 0 1");
    ann.assert_waiting();
    fixture.server.restart();
    for number in 1..=200 {
        assert_eq!(ann.reply(), Reply::Int(number));
    }
    assert_eq!(ann.reply(), Reply::Array(vec![Reply::bulk("0"), Reply::bulk("1")]));
}

#[test]
fn what_is_held_for_too_long_ends_its_connection() {
    let fixture = fixture_with_dead_server(SHORT_HOLD);
    for (mut wire, line) in ask_all(&fixture, &ONE_COMMAND_PER_PATH).into_iter().zip(ONE_COMMAND_PER_PATH) {
        let started_at = Instant::now();
        assert_closed_without_reply(&mut wire);
        assert!(started_at.elapsed() < Duration::from_secs(5), "{line}: {:?}", started_at.elapsed());
    }
}

#[test]
fn with_when_away_error_the_client_is_told_and_keeps_its_connection() {
    let mut fixture = fixture_with_dead_server(ERROR_WHEN_AWAY);
    let mut all = ask_all(&fixture, &ONE_COMMAND_PER_PATH);
    for (wire, line) in all.iter_mut().zip(ONE_COMMAND_PER_PATH) {
        let reply = wire.reply();
        assert!(reply.is_error("UNAVAILABLE"), "{line}: {reply:?}");
        let Reply::Error(says) = &reply else { panic!("{reply:?}") };
        assert!(!says.contains("unknown") && !says.contains("may or may not"), "it was never sent: {says}");
    }
    for first in ["MULTI", "WATCH k", "SELECT 1"] {
        let mut wire = fixture.client();
        wire.send(format!("{first}\r\nSET behind x\r\n").as_bytes());
        assert_eq!(wire.read_until_closed(Duration::from_secs(60)).unwrap(), b"", "what follows {first} depends on it");
    }
    fixture.server.restart();
    // The pause between two attempts to reconnect has outgrown `links.hold`.
    eventually("Lockgate has reconnected", || (all[0].run("SET k v") == OK()).then_some(()));
    for wire in &mut all {
        assert_eq!(wire.run("SET k v"), OK());
    }
}

#[test]
fn a_lock_command_that_need_not_wait_is_told_at_once_and_a_waiting_one_waits() {
    let mut fixture = fixture_with_dead_server(LONG_HOLD);
    let mut bob = fixture.client();
    bob.send_waiting_acquire("orders:2", "bob");
    let mut ann = fixture.client();
    let lines =
        ["LOCK.ACQUIRE orders:1 ann", "LOCK.RELEASE orders:1 ann", "LOCK.INFO orders:1", "LOCK.GUARD orders:1 1 GET x"];
    for line in lines {
        let started_at = Instant::now();
        assert!(ann.run(line).is_error("UNAVAILABLE"), "{line}");
        assert!(started_at.elapsed() < Duration::from_secs(5), "{line}: {:?}", started_at.elapsed());
    }
    bob.assert_waiting();
    fixture.server.restart();
    bob.expect_grant();
    eventually("and the others too", || matches!(ann.run("LOCK.ACQUIRE orders:1 ann"), Reply::Int(1..)).then_some(()));
}

#[test]
fn status_commands_work_during_an_outage_for_authorized_clients() {
    let fixture = fixture_with_dead_server(LONG_HOLD);
    let health = fixture.client().run("LOCK.HEALTH");
    assert_eq!((health.field("status").text(), health.field("health_score").int()), ("down".to_owned(), 0));
    assert_eq!(fixture.client().run("LOCK.STATS").field("health_score"), Reply::Int(0));
    assert_eq!(fixture.client().run("LOCK.NODES").items().len(), 1);
    // The upstream cannot authorize these commands, so they fail immediately.
    for line in ["LOCK.CONFIG SET mode off", "LOCK.CONFIG GET mode", "LOCK.SLOWLOG LEN", "LOCK.FORCE k", "LOCK.GRAPH"] {
        assert!(fixture.client().run(line).is_error("UNAVAILABLE"), "{line}");
    }
}

#[test]
fn a_connection_closes_if_its_command_may_have_run() {
    let mut fixture = Fixture::with_config(SHORT_HOLD);
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let mut own = fixture.client();
    assert_eq!(bob.run("SET k v"), OK());
    assert_eq!(own.run("WATCH k"), OK());
    fixture.server.freeze();
    ann.ask_line("GET k");
    ann.assert_waiting();
    fixture.server.kill();
    assert_closed_without_reply(&mut ann);
    assert_closed_without_reply(&mut own);
    // Bob had no request in flight, so his connection survives.
    fixture.server.restart();
    assert_eq!(bob.run("GET k"), Reply::Nil);
}

#[test]
fn what_came_before_the_loss_is_still_delivered() {
    let mut fixture = Fixture::with_config(SHORT_HOLD);
    let mut ann = fixture.client();
    fixture.direct_client().call(&["SET", "k", &"x".repeat(20_000)]);
    for _ in 0..5 {
        ann.ask_line("GET k");
    }
    assert_eq!(ann.frame().len(), "$20000\r\n".len() + 20_000 + 2);
    ann.ask_line("ECHO x");
    eventually("all of it has run", || {
        let calls = fixture.direct_client().run("INFO commandstats").text();
        calls.lines().any(|line| line.starts_with("cmdstat_echo:calls=")).then_some(())
    });
    // The server writes replies at the end of an event loop iteration, so one more round trip ensures that they are sent.
    fixture.direct_client().run("PING");
    fixture.server.freeze();
    ann.ask_line("GET k");
    fixture.server.kill();
    let received =
        ann.read_until_closed(TIMEOUT).unwrap_or_else(|received| panic!("open, after {} bytes", received.len()));
    let whole = 4 * ("$20000\r\n".len() + 20_000 + 2) + "$1\r\nx\r\n".len();
    assert!(received.len() == whole, "{} bytes of {whole}", received.len());
}

#[test]
fn a_client_that_leaves_while_its_command_is_held_is_let_go() {
    let mut fixture = fixture_with_dead_server(SHORT_HOLD);
    drop(ask_all(&fixture, &ONE_COMMAND_PER_PATH));
    fixture.server.restart();
    let mut ann = fixture.client();
    eventually("they are gone", || (ann.run("CLIENT LIST").text().lines().count() == 1).then_some(()));
}

#[test]
fn what_is_held_for_many_stays_small() {
    let fixture = fixture_with_dead_server(LONG_HOLD);
    let before = tools::resident_bytes(fixture.lockgate.pid());
    let mut crowd: Vec<Wire> = (0..50).map(|_| fixture.client()).collect();
    let some = lockgate_testkit::command(&["SET", "k", &"x".repeat(10_000)]).repeat(1000);
    std::thread::scope(|scope| {
        for wire in &mut crowd {
            // Lockgate reads part of the input and then stops.
            scope.spawn(|| assert!(wire.send_for(&some, Duration::from_millis(500)) < some.len()));
        }
    });
    let grown = tools::resident_bytes(fixture.lockgate.pid()).saturating_sub(before);
    assert!(grown < 40 << 20, "{grown} bytes for 50 clients with 10 MB each");
}

/// Runs the same program directly and through Lockgate, and asserts that both survive server restarts.
fn assert_survives_restart(program: impl Fn(&str) -> ClientScript) {
    let mut server = RedisServer::start();
    let lockgate = Lockgate::for_server(&server);
    let programs = [server.port(), lockgate.port()].map(|port| program(&port.to_string()));
    for _ in 0..2 {
        programs.iter().for_each(ClientScript::assert_progress);
        server.kill();
        // The length of the outage is what this test is about, so sleep for a fixed time.
        std::thread::sleep(Duration::from_millis(1300));
        server.restart();
        programs.iter().for_each(ClientScript::assert_progress);
    }
    for program in programs {
        program.finish();
    }
}

#[test]
fn redis_py_rides_out_a_restart() {
    assert_survives_restart(|port| ClientScript::start("ride_out.py", &[port]));
}

#[test]
fn ioredis_rides_out_a_restart() {
    for library in ["ioredis5", "ioredis6"] {
        assert_survives_restart(|port| ClientScript::start("ride-out.mjs", &[port, library]));
    }
}

#[test]
fn a_master_that_is_replaced_behind_its_address_is_left_although_its_links_stand() {
    let old = RedisServer::start();
    let of_old = old.port().to_string();
    let new = RedisServer::start_with(ServerKind::Redis70, &["--replicaof", "127.0.0.1", &of_old]);
    let address = Relay::start(old.addr());
    let lockgate = Lockgate::serve(&["--upstream", &format!("redis://{}", address.addr())], None);
    let mut shares = lockgate.wire();
    let mut owns = lockgate.wire();
    assert_eq!(shares.run("SET k before"), OK());
    assert_eq!(owns.run("WATCH k"), OK());
    assert!(matches!(shares.run("LOCK.ACQUIRE lock ann TTL 60000 KEEPALIVE"), Reply::Int(_)));
    eventually("the replica has it all", || (new.wire().run("EXISTS lock") == Reply::Int(1)).then_some(()));
    // Like a managed Redis or a Kubernetes Service, point the address at the new master without closing any connection.
    new.wire().run("REPLICAOF NO ONE");
    address.set_target(new.addr());
    old.wire().run(&format!("REPLICAOF 127.0.0.1 {}", new.port()));
    eventually("writes reach the new master", || (lockgate.wire().run("SET k after") == OK()).then_some(()));
    assert_eq!(new.wire().run("GET k"), Reply::Bulk(b"after".to_vec()));
    owns.read_until_closed(TIMEOUT).expect("what was watched on the old master is not watched any more");
    // Each worker, and the watch link, leaves the old master in its own time.
    let mut bob = lockgate.wire();
    eventually("locks reach the new master", || {
        matches!(bob.run("LOCK.ACQUIRE other bob"), Reply::Int(_)).then_some(())
    });
    assert_eq!(bob.run("LOCK.ACQUIRE lock bob"), Reply::Nil);
}

#[test]
fn a_first_retry_delay_above_the_longest_pause_causes_no_panic() {
    let mut fixture = Fixture::with_config("links.retry_base = '5s'\nlinks.retry_max = '5s'\n");
    fixture.server.await_watch_link();
    let mut client = fixture.client();
    client.acquires("k", "ann");
    // A lock command in flight when its link breaks makes Lockgate search for that link to kill it.
    fixture.server.side_wire().run("CLIENT PAUSE 60000 WRITE");
    client.send(&lockgate_testkit::command(&["LOCK.ACQUIRE", "other", "ann"]));
    fixture.server.await_paused_script();
    fixture.server.kill();
    fixture.server.restart();
    fixture.server.await_watch_link();
    eventually("locks work again", || {
        matches!(fixture.client().run("LOCK.ACQUIRE after ann"), Reply::Int(_)).then_some(())
    });
    assert!(!fixture.lockgate.output().contains("panic"), "{}", fixture.lockgate.output());
}
