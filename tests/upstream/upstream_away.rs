//! Upstream outages. Unsent commands are held, a command that was already sent closes its connection as a Redis restart would, and `LOCK.*`
//! calls fail immediately.

use lockgate_testkit::program::Program;
use lockgate_testkit::relay::Relay;
use lockgate_testkit::server::ServerKind;
use lockgate_testkit::wire::Silence;
use lockgate_testkit::{Lockgate, PATIENCE, RedisServer, Reply, Stage, Wire, eventually, tools};
use std::time::{Duration, Instant};

/// Commands are held for longer than any test takes.
const HELD: &str = "[links]\nhold = '60s'\n";
/// Commands are held briefly.
const BRIEFLY: &str = "[links]\nhold = '300ms'\n";
/// Commands get an error instead of a closed connection.
const TOLD: &str = "when_away = 'error'\n[links]\nhold = '300ms'\n";
const OK: fn() -> Reply = || Reply::Simple("OK".into());

/// Starts a fixture, kills its server, and waits until Lockgate has noticed.
fn deserted(config: &str) -> Stage {
    let mut stage = Stage::with(config);
    assert_eq!(stage.client().run("SET k v"), OK());
    stage.server.kill();
    is_away(&stage.lockgate);
    stage
}

fn is_away(lockgate: &Lockgate) {
    let mut ann = lockgate.wire();
    eventually("Lockgate finds its upstream away", || {
        ann.run("LOCK.RELEASE away ann").is_error("UNAVAILABLE").then_some(())
    });
}

/// Sends each command on a connection of its own.
fn ask_all(stage: &Stage, lines: &[&str]) -> Vec<Wire> {
    let ask = |line: &&str| {
        let mut wire = stage.client();
        wire.ask_line(line);
        wire
    };
    lines.iter().map(ask).collect()
}

#[track_caller]
fn is_closed_without_a_word(wire: &mut Wire) {
    match wire.try_frame(PATIENCE) {
        Err(Silence::Closed(rest)) if rest.is_empty() => {}
        other => panic!("a connection that ends, and nothing on it, not {other:?}"),
    }
}

/// One command for each code path: shared link, local reply that needs the upstream, dedicated link, `SET NX` lock, and handshake.
const KINDS: [&str; 8] = [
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
    let mut stage = deserted(HELD);
    let mut held = ask_all(&stage, &KINDS);
    held.iter_mut().for_each(Wire::still_waits);
    stage.server.restart();
    for (wire, line) in held.iter_mut().zip(KINDS) {
        let reply = wire.reply();
        assert!(!matches!(reply, Reply::Error(_)), "{line}: {reply:?}");
    }
    assert_eq!(stage.bypass().run("GET lock:1"), Reply::bulk("v"));
}

#[test]
fn a_pipeline_is_held_whole_and_in_order() {
    let mut stage = deserted(HELD);
    let mut ann = stage.client();
    for number in 0..200 {
        ann.ask_line(&format!("RPUSH list {number}"));
    }
    ann.ask_line("LRANGE list 0 1");
    ann.still_waits();
    stage.server.restart();
    for number in 1..=200 {
        assert_eq!(ann.reply(), Reply::Int(number));
    }
    assert_eq!(ann.reply(), Reply::Array(vec![Reply::bulk("0"), Reply::bulk("1")]));
}

#[test]
fn what_is_held_for_too_long_ends_its_connection() {
    let stage = deserted(BRIEFLY);
    for (mut wire, line) in ask_all(&stage, &KINDS).into_iter().zip(KINDS) {
        let begun = Instant::now();
        is_closed_without_a_word(&mut wire);
        assert!(begun.elapsed() < Duration::from_secs(5), "{line}: {:?}", begun.elapsed());
    }
}

#[test]
fn with_when_away_error_the_client_is_told_and_keeps_its_connection() {
    let mut stage = deserted(TOLD);
    let mut all = ask_all(&stage, &KINDS);
    for (wire, line) in all.iter_mut().zip(KINDS) {
        let reply = wire.reply();
        assert!(reply.is_error("UNAVAILABLE"), "{line}: {reply:?}");
        let Reply::Error(says) = &reply else { panic!("{reply:?}") };
        assert!(!says.contains("unknown") && !says.contains("may or may not"), "it was never sent: {says}");
    }
    stage.server.restart();
    for wire in &mut all {
        assert_eq!(wire.run("SET k v"), OK());
    }
}

#[test]
fn a_lock_command_that_need_not_wait_is_told_at_once_and_a_waiting_one_waits() {
    let mut stage = deserted(HELD);
    let mut bob = stage.client();
    bob.waits_for("orders:2", "bob");
    let mut ann = stage.client();
    let lines =
        ["LOCK.ACQUIRE orders:1 ann", "LOCK.RELEASE orders:1 ann", "LOCK.INFO orders:1", "LOCK.GUARD orders:1 1 GET x"];
    for line in lines {
        let begun = Instant::now();
        assert!(ann.run(line).is_error("UNAVAILABLE"), "{line}");
        assert!(begun.elapsed() < Duration::from_secs(5), "{line}: {:?}", begun.elapsed());
    }
    bob.still_waits();
    stage.server.restart();
    bob.is_granted();
    eventually("and the others too", || matches!(ann.run("LOCK.ACQUIRE orders:1 ann"), Reply::Int(1..)).then_some(()));
}

#[test]
fn how_things_are_is_told_while_the_upstream_is_away_to_those_who_may_know() {
    let stage = deserted(HELD);
    let health = stage.client().run("LOCK.HEALTH");
    assert_eq!((health.field("status").text(), health.field("health_score").int()), ("down".to_owned(), 0));
    assert_eq!(stage.client().run("LOCK.STATS").field("health_score"), Reply::Int(0));
    assert_eq!(stage.client().run("LOCK.NODES").items().len(), 1);
    // The upstream cannot authorize these commands, so they fail immediately.
    for line in ["LOCK.CONFIG SET mode off", "LOCK.CONFIG GET mode", "LOCK.SLOWLOG LEN", "LOCK.FORCE k", "LOCK.GRAPH"] {
        assert!(stage.client().run(line).is_error("UNAVAILABLE"), "{line}");
    }
}

#[test]
fn where_what_was_sent_may_have_run_the_connection_ends() {
    let mut stage = Stage::with(BRIEFLY);
    let (mut ann, mut bob, mut own) = (stage.client(), stage.client(), stage.client());
    assert_eq!(bob.run("SET k v"), OK());
    assert_eq!(own.run("WATCH k"), OK());
    stage.server.freeze();
    ann.ask_line("GET k");
    ann.still_waits();
    stage.server.kill();
    is_closed_without_a_word(&mut ann);
    is_closed_without_a_word(&mut own);
    // Bob had no request in flight, so his connection survives.
    stage.server.restart();
    assert_eq!(bob.run("GET k"), Reply::Nil);
}

#[test]
fn what_came_before_the_loss_is_still_delivered() {
    let mut stage = Stage::with(BRIEFLY);
    let mut ann = stage.client();
    stage.bypass().call(&["SET", "k", &"x".repeat(20_000)]);
    for _ in 0..5 {
        ann.ask_line("GET k");
    }
    assert_eq!(ann.frame().len(), "$20000\r\n".len() + 20_000 + 2);
    ann.ask_line("ECHO x");
    eventually("all of it has run", || {
        let calls = stage.bypass().run("INFO commandstats").text();
        calls.lines().any(|line| line.starts_with("cmdstat_echo:calls=")).then_some(())
    });
    // The server writes replies at the end of an event loop iteration, so one more round trip ensures that they are sent.
    stage.bypass().run("PING");
    stage.server.freeze();
    ann.ask_line("GET k");
    stage.server.kill();
    let came = ann.until_closed(PATIENCE).unwrap_or_else(|came| panic!("open, after {} bytes", came.len()));
    let whole = 4 * ("$20000\r\n".len() + 20_000 + 2) + "$1\r\nx\r\n".len();
    assert!(came.len() == whole, "{} bytes of {whole}", came.len());
}

#[test]
fn a_client_that_leaves_while_its_command_is_held_is_let_go() {
    let mut stage = deserted(BRIEFLY);
    drop(ask_all(&stage, &KINDS));
    stage.server.restart();
    let mut ann = stage.client();
    eventually("they are gone", || (ann.run("CLIENT LIST").text().lines().count() == 1).then_some(()));
}

#[test]
fn what_is_held_for_many_stays_small() {
    let stage = deserted(HELD);
    let before = tools::resident_bytes(stage.lockgate.pid());
    let mut crowd: Vec<Wire> = (0..50).map(|_| stage.client()).collect();
    let some = lockgate_testkit::command(&["SET", "k", &"x".repeat(10_000)]).repeat(1000);
    for wire in &mut crowd {
        // Lockgate reads part of the input and then stops.
        let taken = wire.send_for(&some, Duration::from_millis(100));
        assert!(taken < some.len());
    }
    let grown = tools::resident_bytes(stage.lockgate.pid()).saturating_sub(before);
    assert!(grown < 40 << 20, "{grown} bytes for 50 clients with 10 MB each");
}

/// Runs the same program directly and through Lockgate, and asserts that both survive server restarts.
fn rides_out(program: impl Fn(&str) -> Program) {
    let mut server = RedisServer::start();
    let lockgate = Lockgate::before(&server);
    let programs = [server.port(), lockgate.port()].map(|port| program(&port.to_string()));
    for _ in 0..2 {
        programs.iter().for_each(Program::goes_on);
        server.kill();
        // The length of the outage is what this test is about, so sleep for a fixed time.
        std::thread::sleep(Duration::from_millis(1300));
        server.restart();
        programs.iter().for_each(Program::goes_on);
    }
    for program in programs {
        program.ends_well();
    }
}

#[test]
fn redis_py_rides_out_a_restart() {
    rides_out(|port| Program::python("ride_out.py", &[port]));
}

#[test]
fn ioredis_rides_out_a_restart() {
    for library in ["ioredis5", "ioredis6"] {
        rides_out(|port| Program::node("ride-out.mjs", &[port, library]));
    }
}

#[test]
fn a_master_that_is_replaced_behind_its_address_is_left_although_its_links_stand() {
    let old = RedisServer::start();
    let of_old = old.port().to_string();
    let new = RedisServer::start_with(ServerKind::Redis70, &["--replicaof", "127.0.0.1", &of_old]);
    let address = Relay::before(vec![old.addr()]);
    let lockgate = Lockgate::serve(&["--upstream", &format!("redis://{}", address.addr())], None);
    let (mut shares, mut owns) = (lockgate.wire(), lockgate.wire());
    assert_eq!(shares.run("SET k before"), OK());
    assert_eq!(owns.run("WATCH k"), OK());
    assert!(matches!(shares.run("LOCK.ACQUIRE lock ann TTL 60000 KEEPALIVE"), Reply::Int(_)));
    eventually("the replica has it all", || (new.wire().run("EXISTS lock") == Reply::Int(1)).then_some(()));
    // Like a managed Redis or a Kubernetes Service, point the address at the new master without closing any connection.
    new.wire().run("REPLICAOF NO ONE");
    address.turns_to(new.addr());
    old.wire().run(&format!("REPLICAOF 127.0.0.1 {}", new.port()));
    eventually("writes reach the new master", || (lockgate.wire().run("SET k after") == OK()).then_some(()));
    assert_eq!(new.wire().run("GET k"), Reply::Bulk(b"after".to_vec()));
    owns.until_closed(PATIENCE).expect("what was watched on the old master is not watched any more");
    let mut bob = lockgate.wire();
    assert_eq!(bob.run("LOCK.ACQUIRE lock bob"), Reply::Nil);
    assert!(matches!(bob.run("LOCK.ACQUIRE other bob"), Reply::Int(_)));
}

#[test]
fn a_first_retry_delay_above_the_longest_pause_causes_no_panic() {
    let mut stage = Stage::with("links.retry_base = '5s'\nlinks.retry_max = '5s'\n");
    stage.server.await_watch_link();
    let mut client = stage.client();
    client.acquires("k", "ann");
    // A lock command in flight when its link breaks makes Lockgate search for that link to kill it.
    stage.server.side_wire().run("CLIENT PAUSE 60000 WRITE");
    client.send(&lockgate_testkit::command(&["LOCK.ACQUIRE", "other", "ann"]));
    stage.server.await_blocked(1);
    stage.server.kill();
    stage.server.restart();
    stage.server.await_watch_link();
    eventually("locks work again", || {
        matches!(stage.client().run("LOCK.ACQUIRE after ann"), Reply::Int(_)).then_some(())
    });
    assert!(!stage.lockgate.wrote().contains("panic"), "{}", stage.lockgate.wrote());
}
