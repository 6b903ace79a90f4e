//! An upstream that is busy with a script or paused. Calls wait as they would on a direct connection, errors are forwarded unchanged,
//! `SCRIPT KILL` gets through, and unrelated commands do not queue behind blocked ones.

use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, ServerKind, TIMEOUT, Wire, eventually, on_each_server};
use std::time::{Duration, Instant};

/// Lockgate probes a silent server early but does not give up on it during a test. All clients share their links.
const FAST_PROBE_CONFIG: &str = "workers = 1\n[links]\nshared = 1\nreply_timeout = '200ms'\nconnect_timeout = '30s'\n";

const ENDLESS: [&str; 3] = ["EVAL", "while true do end", "0"];

fn ok() -> Reply {
    Reply::Simple("OK".into())
}

/// Starts a fixture whose server replies `-BUSY` because of an endless script. Also returns the client that sent the script.
fn start_busy_fixture() -> (Fixture, Wire) {
    let fixture = Fixture::with_config(FAST_PROBE_CONFIG);
    assert_eq!(fixture.direct_client().run("CONFIG SET busy-reply-threshold 100"), ok());
    assert_eq!(fixture.client().run("SET k v"), ok());
    assert_eq!(fixture.client().run("EVAL return(1) 0"), Reply::Int(1));
    let mut ann = fixture.client();
    ann.ask(&ENDLESS);
    let mut look = fixture.direct_client();
    eventually("the server is busy", || look.run("PING").is_error("BUSY").then_some(()));
    (fixture, ann)
}

#[test]
fn while_the_server_says_nothing_at_all_calls_wait_for_their_answer() {
    let fixture = Fixture::with_config(FAST_PROBE_CONFIG);
    let mut holder = fixture.client();
    holder.acquires("orders:1", "ann");
    holder.acquires("orders:2", "ann");
    let lines = [
        ("SET lock:n v NX PX 60000", ok()),
        ("LOCK.RELEASE orders:1 ann", Reply::Int(1)),
        ("LOCK.EXTEND orders:2 ann 60000", Reply::Int(1)),
        ("LOCK.POSITION orders:2 ann", Reply::Int(0)),
        ("EVAL return(1) 0", Reply::Int(1)),
        ("GET none", Reply::Nil),
        ("SELECT 3", ok()),
    ];
    let mut sleeper = fixture.direct_client();
    sleeper.ask_line("DEBUG SLEEP 2");
    eventually("it sleeps", || {
        let mut look = fixture.direct_client();
        look.ask_line("PING");
        look.try_frame(Duration::from_millis(50)).is_err().then_some(())
    });
    let started_at = Instant::now();
    let mut asked: Vec<Wire> = lines
        .iter()
        .map(|(line, _)| {
            let mut wire = fixture.client();
            wire.ask_line(line);
            wire
        })
        .collect();
    for (wire, (line, reply)) in asked.iter_mut().zip(lines) {
        assert_eq!(wire.reply(), reply, "{line}");
    }
    assert!(started_at.elapsed() > Duration::from_secs(1), "it did sleep");
    assert_eq!(fixture.direct_client().run("GET lock:n"), Reply::bulk("v"));
}

#[test]
fn behind_an_endless_script_others_are_told_busy_at_once() {
    let (fixture, _ann) = start_busy_fixture();
    let mut bob = fixture.client();
    for line in
        ["GET k", "SET k v", "INFO server", "SET lock:1 v NX", "LOCK.ACQUIRE orders:1 bob", "LOCK.INFO orders:1"]
    {
        let started_at = Instant::now();
        let reply = bob.run(line);
        assert!(reply.is_error("BUSY"), "{line}: {reply:?}");
        assert!(started_at.elapsed() < Duration::from_secs(5), "{line}: {:?}", started_at.elapsed());
    }
    // Once the link is known to be stuck, another script uses a different one.
    let mut behind = Vec::new();
    eventually("another script is refused", || {
        let mut bob = fixture.client();
        bob.ask_line("EVAL return(1) 0");
        match bob.try_frame(Duration::from_millis(300)) {
            Ok(frame) => Reply::parse(&frame).is_error("BUSY").then_some(()),
            Err(_) => {
                behind.push(bob);
                None
            }
        }
    });
    // New clients get `-BUSY` too.
    for line in ["GET k", "SELECT 3"] {
        let reply = fixture.client3().run(line);
        assert!(reply.is_error("BUSY"), "{line}: {reply:?}");
    }
}

#[test]
fn script_kill_gets_through_and_all_is_well() {
    let (fixture, mut ann) = start_busy_fixture();
    let mut bob = fixture.client3();
    let started_at = Instant::now();
    assert_eq!(bob.run("SCRIPT KILL"), ok());
    assert!(started_at.elapsed() < Duration::from_secs(5), "{:?}", started_at.elapsed());
    let killed = ann.reply();
    assert!(matches!(&killed, Reply::Error(line) if line.contains("killed")), "{killed:?}");
    assert!(bob.run("SCRIPT KILL").is_error("NOTBUSY"));
    bob.acquires("orders:1", "bob");
    assert_eq!(bob.run("GET k"), Reply::bulk("v"));
    assert_eq!(ann.run("EVAL return(1) 0"), Reply::Int(1));
}

#[test]
fn function_kill_gets_through_from_any_database() {
    let fixture = Fixture::with_config(FAST_PROBE_CONFIG);
    let library = "#!lua name=lib\nredis.register_function('forever', function() while true do end end)";
    assert!(!matches!(fixture.direct_client().call(&["FUNCTION", "LOAD", library]).first(), Some(b'-')));
    assert_eq!(fixture.direct_client().run("CONFIG SET busy-reply-threshold 100"), ok());
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    assert_eq!(bob.run("SELECT 5"), ok());
    ann.ask_line("FCALL forever 0");
    eventually("the function is ended", || (bob.run("FUNCTION KILL") == ok()).then_some(()));
    assert!(matches!(ann.reply(), Reply::Error(_)));
}

#[test]
fn outside_database_0_busy_ends_only_a_connection_whose_transaction_cannot_begin() {
    let fixture = Fixture::with_config(FAST_PROBE_CONFIG);
    assert_eq!(fixture.direct_client().run("CONFIG SET busy-reply-threshold 100"), ok());
    let [mut ann, mut bob, mut watcher] = [(); 3].map(|()| fixture.client());
    for client in [&mut ann, &mut bob, &mut watcher] {
        assert_eq!(client.run("SELECT 5"), ok());
    }
    // Takes the idle link that the SELECTs left.
    assert_eq!(watcher.run("WATCH k"), ok());
    let mut script = fixture.direct_client();
    let mut direct = fixture.direct_client();
    script.ask(&ENDLESS);
    eventually("the server is busy", || direct.run("PING").is_error("BUSY").then_some(()));

    for line in ["BLPOP list 0", "SUBSCRIBE news", "MONITOR", "CLIENT TRACKING ON", "CLIENT REPLY OFF", "WAIT 0 0"] {
        assert_eq!(ann.run(line), direct.run(line), "{line}");
    }
    assert!(bob.run("MULTI").is_error("BUSY"));
    assert!(bob.read_until_closed(TIMEOUT).is_ok(), "what follows must not run outside the transaction");

    assert_eq!(direct.run("SCRIPT KILL"), ok());
    script.reply();
    assert_eq!(ann.run("SET k v"), ok());
}

/// Runs a script for three node timeouts, and checks that two nodes in that database are as before it.
fn nodes_recover_from_a_long_script(threshold_ms: &str, db: u32) {
    const SCRIPT: &str = "local function now() local t = redis.call('TIME') return t[1] + t[2] / 1e6 end \
                          local till = now() + 3 while now() < till do end";
    let server = RedisServer::start_with(ServerKind::Redis70, &["--busy-reply-threshold", threshold_ms]);
    let url = format!("{}/{db}", server.url());
    let config = format!("default_db = {db}\n[nodes]\nheartbeat = '100ms'\ntimeout = '1s'\n");
    let nodes = [(); 2].map(|()| Lockgate::serve(&["--upstream", &url], Some(&config)));
    let mut direct = server.wire();
    let await_whole = |direct: &mut Wire| {
        eventually("both watch links are subscribed and tracking", || {
            let list = direct.run("CLIENT LIST TYPE pubsub").text();
            let is_whole = |line: &&str| line.contains(" name=lockgate-watch ") && line.contains(" flags=Pt ");
            (list.lines().filter(is_whole).count() == 2).then_some(())
        });
        for node in &nodes {
            eventually("it sees its peer", || (node.wire().run("LOCK.NODES").items().len() == 2).then_some(()));
        }
    };
    for (node, key) in nodes.iter().zip(["a", "b"]) {
        node.wire().acquires(key, "ann");
    }
    await_whole(&mut direct);
    assert_eq!(direct.call(&["EVAL", SCRIPT, "0"]), b"$-1\r\n");
    await_whole(&mut direct);
    for node in &nodes {
        let log = node.output();
        // The first cleanup starts one node timeout after startup. If it meets the script, it rightly reports `-BUSY` and is retried.
        let reports_busy = |line: &str| line.contains("BUSY") && !line.contains("could not remove queue entries");
        assert!(
            !log.lines().any(reports_busy) && !log.contains("docs/deploy/permissions.md"),
            "nothing was denied: {log}"
        );
    }
}

#[test]
fn nodes_recover_after_their_heartbeats_got_busy() {
    nodes_recover_from_a_long_script("100", 0);
}

#[test]
fn nodes_recover_after_their_new_watch_links_got_busy() {
    // As with the default settings, the server is silent for longer than the node timeout before it replies `-BUSY`.
    nodes_recover_from_a_long_script("2000", 0);
}

#[test]
fn nodes_recover_after_their_new_watch_links_could_not_select_a_database() {
    nodes_recover_from_a_long_script("2000", 5);
}

#[test]
fn shutdown_gets_through() {
    let (fixture, mut ann) = start_busy_fixture();
    let mut bob = fixture.client();
    bob.ask_line("SHUTDOWN NOSAVE");
    assert!(bob.read_until_closed(TIMEOUT).is_ok_and(|rest| rest.is_empty()));
    let _ = ann.read_until_closed(TIMEOUT).expect("its link is gone");
    assert!(Wire::try_connect(fixture.server.addr()).is_none());
}

#[test]
fn scripts_and_plain_commands_of_one_pipeline_run_in_order() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    let script = "return redis.call('INCR', KEYS[1])";
    let mut pipeline = Vec::new();
    let mut next = 0;
    for run in [1, 3, 1, 1, 40, 2, 500] {
        for _ in 0..run {
            pipeline.extend(lockgate_testkit::command(&["INCR", "n"]));
            next += 1;
        }
        pipeline.extend(lockgate_testkit::command(&["EVAL", script, "1", "n"]));
        pipeline.extend(b"EVAL \"return redis.call('INCR', KEYS[1])\" 1 n\r\n");
        next += 2;
    }
    ann.send(&pipeline);
    for number in 1..=next {
        assert_eq!(ann.reply(), Reply::Int(number));
    }
}

#[test]
fn while_writes_are_paused_reads_go_on_and_locks_wait_for_the_end() {
    let fixture = Fixture::with_config(FAST_PROBE_CONFIG);
    let mut reader = fixture.client();
    assert_eq!(reader.run("SET k v"), ok());
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.acquires("orders:1", "ann");
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    // Pause the server directly, so that Lockgate does not know about it.
    let mut direct = fixture.direct_client();
    assert_eq!(direct.run("CLIENT PAUSE 600000 WRITE"), ok());
    let started_at = Instant::now();
    let mut asked =
        ["LOCK.ACQUIRE orders:2 cat", "LOCK.RELEASE orders:1 ann", "SET lock:1 v NX PX 60000"].map(|line| {
            let mut wire = fixture.client();
            wire.ask_line(line);
            wire
        });
    // Keep reading for long enough that Lockgate probes its silent links several times.
    while started_at.elapsed() < Duration::from_secs(2) {
        let read = Instant::now();
        assert_eq!(reader.run("GET k"), Reply::bulk("v"));
        // The limit can be generous, because the pause outlasts the test.
        assert!(read.elapsed() < Duration::from_secs(15), "a read waited {:?}", read.elapsed());
    }
    asked.iter_mut().for_each(Wire::assert_waiting);
    assert_eq!(direct.run("CLIENT UNPAUSE"), ok());
    assert!(asked[0].expect_grant() > 0);
    assert_eq!(asked[1].reply(), Reply::Int(1));
    assert_eq!(asked[2].reply(), ok());
    bob.expect_grant();
}

#[test]
fn behind_a_plain_write_that_is_held_back_reads_take_another_link() {
    let fixture = Fixture::with_config(FAST_PROBE_CONFIG);
    assert_eq!(fixture.client().run("SET k v"), ok());
    let mut direct = fixture.direct_client();
    assert_eq!(direct.run("CLIENT PAUSE 600000 WRITE"), ok());
    let mut writer = fixture.client();
    writer.ask_line("SET k w");
    let mut stuck = Vec::new();
    let mut reader = eventually("a newcomer is served", || {
        let mut reader = fixture.client();
        reader.ask_line("GET k");
        match reader.try_frame(Duration::from_millis(300)) {
            Ok(_) => Some(reader),
            // A read that was sent right behind the write stays blocked.
            Err(_) => {
                stuck.push(reader);
                None
            }
        }
    });
    for _ in 0..100 {
        assert_eq!(reader.run("GET k"), Reply::bulk("v"));
    }
    writer.assert_waiting();
    assert_eq!(direct.run("CLIENT UNPAUSE"), ok());
    assert_eq!(writer.reply(), ok());
    for reader in &mut stuck {
        assert_eq!(reader.reply(), Reply::bulk("w"));
    }
}

#[test]
fn what_a_pause_through_lockgate_holds_back_never_shares_a_link_with_reads() {
    let fixture = Fixture::with_config("workers = 1\nlinks.shared = 1\n");
    let mut direct = fixture.client();
    assert_eq!(direct.run("PFADD h a"), Reply::Int(1));
    assert_eq!(direct.run("CLIENT PAUSE 600000 WRITE"), ok());
    // `PFCOUNT` may replicate and is therefore paused, although `COMMAND` flags it as read-only.
    for line in ["SET k v", "PFCOUNT h", "PUBLISH ch m", "EVAL return 0", "LOCK.ACQUIRE l ann", "SET lock:1 v NX"] {
        let mut writer = fixture.client();
        writer.ask_line(line);
        assert!(matches!(direct.run("GET h"), Reply::Bulk(_)), "behind {line}");
        writer.assert_waiting();
    }
    assert_eq!(direct.run("CLIENT UNPAUSE"), ok());
}

#[test]
fn what_lockgate_answers_itself_is_answered_while_writes_are_paused() {
    let fixture = Fixture::with_config(FAST_PROBE_CONFIG);
    assert_eq!(fixture.client().run("CLIENT PAUSE 600000 WRITE"), ok());
    assert!(fixture.client().run("INFO lockgate").text().starts_with("# Lockgate"));
    assert!(fixture.client().run("PUBLISH lockgate:nodes forged").is_error("NOPERM"));
    assert_eq!(fixture.client().run("ACL DELUSER nobody"), Reply::Int(0));
}

// Valkey 9 reads 16 KB at a time, and after a pause runs only the commands of the first read until more input arrives.
// The client sends one short command, but the first read behind it on a link has the text of its script.
on_each_server!(the_release_of_a_library_is_answered_after_a_pause);
fn the_release_of_a_library_is_answered_after_a_pause(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    let mut admin = fixture.direct_client();
    let mut holder = fixture.client();
    assert_eq!(holder.run("SET lock:n 0123456789abcdef NX PX 60000"), ok());
    assert_eq!(admin.run("CLIENT PAUSE 600000 WRITE"), ok());
    let release = "if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end";
    holder.ask(&["EVAL", release, "1", "lock:n", "0123456789abcdef"]);
    fixture.server.await_paused_script();
    assert_eq!(admin.run("CLIENT UNPAUSE"), ok());
    assert_eq!(holder.reply(), Reply::Int(1));
}

on_each_server!(a_pause_that_is_ended_around_lockgate_is_over);
fn a_pause_that_is_ended_around_lockgate_is_over(kind: ServerKind) {
    let fixture = Fixture::on_server(kind);
    let mut admin = fixture.direct_client();
    assert_eq!(fixture.client().run("CLIENT PAUSE 600000 WRITE"), ok());
    let mut asker = fixture.client();
    asker.ask_line("SET lock:n v NX PX 60000");
    // Lockgate holds the call back, and sends a write that does nothing to learn when the pause ends.
    fixture.server.await_blocked("publish", 1);
    assert_eq!(admin.run("CLIENT UNPAUSE"), ok());
    assert_eq!(asker.reply(), ok(), "{}", kind.name());
}
