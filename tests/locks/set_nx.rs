//! `SET … NX` and `SETNX` on lock keys: each form compared with each server's own answer, long values, and an upstream that refuses or pauses.

use lockgate_testkit::{Fixture, Lockgate, RedisServer, Reply, ServerKind, Wire, command, eventually, tools};
use nix::sys::signal::Signal;
use std::collections::BTreeSet;

/// A rule with a visible effect: a `SET NX` that it matches gets a default TTL of one minute.
const DEFAULT_TTL_RULE: &str = "[[lock_keys]]\nmatch = 'lock:*'\ndefault_ttl = '60s'\n";

trait WireExt {
    fn set_nx_matches_rule(&mut self, key: &str) -> bool;
    fn has_lease(&mut self, key: &str) -> bool;
}

impl WireExt for Wire {
    /// Sends `SET NX` without an expiry for the free `key`. Returns true if a rule matched and added a TTL.
    #[track_caller]
    fn set_nx_matches_rule(&mut self, key: &str) -> bool {
        assert_eq!(self.call(&["SET", key, "v", "NX"]), b"+OK\r\n", "{key}");
        self.has_lease(key)
    }

    #[track_caller]
    fn has_lease(&mut self, key: &str) -> bool {
        let left = self.call(&["PTTL", key]);
        let left = Reply::parse(&left).int();
        assert!(left == -1 || (50_000..=60_000).contains(&left), "{key}: {left}");
        left != -1
    }
}

/// Returns every sequence of up to `length` `SET` options.
fn sequences(length: usize) -> Vec<Vec<&'static str>> {
    const OPTIONS: [&str; 13] = [
        "NX",
        "nX",
        "PX 100000",
        "ex 100",
        "PXAT 9000000000000",
        "exat 9000000000",
        "XX",
        "GET",
        "KEEPTTL",
        "PX 0",
        "EX x",
        "EX",
        "BOGUS",
    ];
    let mut all: Vec<Vec<&str>> = vec![vec![]];
    let mut last = all.clone();
    for _ in 0..length {
        last = last.iter().flat_map(|some| OPTIONS.iter().map(|one| [&some[..], &[*one]].concat())).collect();
        all.extend(last.clone());
    }
    all
}

/// The allowed difference between the two servers' TTLs. It covers the delay between the two reads, and is below the difference between any
/// two expiry options.
const MAX_TTL_DIFFERENCE_MS: u64 = 15_000;

/// Returns each form of the command, with the command that prepares the key for it. `SETNX` takes no options, so one surplus argument is
/// enough to test it.
fn forms(length: usize) -> BTreeSet<(&'static str, Vec<&'static str>)> {
    let mut forms = BTreeSet::new();
    for options in sequences(length) {
        let options: Vec<&str> = options.iter().flat_map(|option| option.split(' ')).collect();
        let set = [&["SET", "lock:1", "new"], &options[..]].concat();
        let setnx = ["SETNX", "lock:1", "new"].into_iter().chain(options.first().copied()).collect();
        forms.extend([("DEL lock:1", set.clone()), ("SET lock:1 old PX 50000", set), ("DEL lock:1", setnx)]);
    }
    forms
}

#[track_caller]
fn assert_all_forms_match_direct(kind: ServerKind, length: usize) {
    let alone = RedisServer::start_with(kind, &[]);
    let server = RedisServer::start_with(kind, &[]);
    let lockgate = Lockgate::for_server(&server);
    let forms = forms(length);
    let read_key = ["GET lock:1", "PTTL lock:1"].map(line).concat();
    for resp in ["2", "3"] {
        let mut direct = alone.wire();
        let mut through = lockgate.wire();
        for wire in [&mut direct, &mut through] {
            wire.call(&["HELLO", resp]);
        }
        for (before, form) in &forms {
            let prepare = line(before);
            let request = command(form);
            direct.send(&[&prepare[..], &request, &read_key].concat());
            direct.frame();
            let expected = direct.frames(2);
            let direct_ttl = direct.reply().int();
            // Lockgate gets the form on its own, because a pipelined command can take another path.
            through.send(&prepare);
            through.frame();
            through.send(&request);
            let reply = through.frame();
            through.send(&read_key);
            let actual = [reply, through.frame()].concat();
            let through_ttl = through.reply().int();
            assert_eq!(expected, actual, "RESP{resp}: {before}; {form:?}");
            // The TTLs are read at different times. A negative one means no expiry or no key.
            let is_same = direct_ttl == through_ttl
                || direct_ttl.min(through_ttl) >= 0 && direct_ttl.abs_diff(through_ttl) < MAX_TTL_DIFFERENCE_MS;
            assert!(is_same, "RESP{resp}: {before}; {form:?}: {direct_ttl} ms directly, {through_ttl} ms through");
        }
    }
}

#[test]
fn every_form_answers_as_redis_70_does() {
    assert_all_forms_match_direct(ServerKind::Redis70, 3);
}

#[test]
fn every_form_answers_as_redis_86_does() {
    assert_all_forms_match_direct(ServerKind::Redis86, 2);
}

#[test]
fn every_form_answers_as_valkey_91_does() {
    assert_all_forms_match_direct(ServerKind::Valkey91, 2);
}

#[test]
fn a_default_user_rule_applies_to_unauthenticated_clients() {
    let server = RedisServer::start_with(ServerKind::Redis70, &["--requirepass", "secret"]);
    let lockgate = Lockgate::for_server_with(&server, &format!("{DEFAULT_TTL_RULE}users = ['default']\n"));
    let mut ann = lockgate.wire();
    assert!(ann.run("SET lock:1 v NX").is_error("NOAUTH"));
    assert_eq!(ann.call(&["AUTH", "secret"]), b"+OK\r\n");
    assert!(ann.set_nx_matches_rule("lock:1"));
}

#[test]
fn rules_change_with_a_sighup() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("lockgate.toml");
    std::fs::write(&file, "").unwrap();
    let server = RedisServer::start();
    let lockgate = Lockgate::serve(&["--upstream", &server.url(), "--config", file.to_str().unwrap()], None);
    let mut ann = lockgate.wire();
    assert!(!ann.set_nx_matches_rule("lock:1"));
    std::fs::write(&file, DEFAULT_TTL_RULE).unwrap();
    tools::signal(lockgate.pid(), Signal::SIGHUP);
    eventually("the new rule acts, for connections that stand as well", || {
        ann.run("DEL lock:1");
        ann.set_nx_matches_rule("lock:1").then_some(())
    });
    lockgate.await_log("changed: lock_keys");
}

fn line(args: &str) -> Vec<u8> {
    command(&args.split(' ').collect::<Vec<_>>())
}

#[test]
fn long_values_are_stored_unchanged() {
    let fixture = Fixture::with_config(DEFAULT_TTL_RULE);
    let mut ann = fixture.client();
    for (size, is_held) in [(60_000, true), (70_000, true), (2 << 20, true), (9 << 20, false)] {
        let value = "x".repeat(size);
        for (count, args) in [vec!["SET", "lock:a", &value, "NX"], vec!["SETNX", "lock:b", &value]].iter().enumerate() {
            let (first, again): (&[u8], &[u8]) =
                if count == 0 { (b"+OK\r\n", b"$-1\r\n") } else { (b":1\r\n", b":0\r\n") };
            assert_eq!(ann.call(args), first, "{size}");
            assert_eq!(ann.call(args), again, "{size}");
            assert_eq!(ann.run(&format!("STRLEN {}", args[1])).int(), i64::try_from(size).unwrap());
            assert_eq!(ann.has_lease(args[1]), is_held, "{size}: longer ones pass as they are");
            ann.run(&format!("DEL {}", args[1]));
        }
        // Values of the same size also work in other forms of `SET`, and behind a small command.
        let mut sent = command(&["SET", "k", "1"]);
        sent.extend(command(&["SET", "lock:a", &value, "EX", "60"]));
        sent.extend(command(&["SET", "lock:a", "w", "NX"]));
        sent.extend(command(&["SET", "k", &value]));
        ann.send(&sent);
        assert_eq!(ann.frames(4), b"+OK\r\n+OK\r\n$-1\r\n+OK\r\n", "{size}");
        ann.run("DEL lock:a");
    }
}

#[test]
fn the_upstreams_refusal_is_the_answer() {
    let fixture = Fixture::with_config(DEFAULT_TTL_RULE);
    fixture.direct_client().run("ACL SETUSER reader on >pw ~* +@read");
    let mut reader = fixture.client();
    reader.run("AUTH reader pw");
    assert!(reader.run("SET lock:1 v NX").is_error("NOPERM"));
    assert!(reader.run("SETNX lock:1 v").is_error("NOPERM"));
    fixture.direct_client().run("CONFIG SET maxmemory 1");
    assert!(fixture.client().run("SET lock:1 v NX").is_error("OOM"));
    assert_eq!(fixture.direct_client().run("EXISTS lock:1"), Reply::Int(0));
}

#[test]
fn an_outage_gives_one_clear_error_line() {
    let mut fixture = Fixture::with_config(&format!("when_away = 'error'\n{DEFAULT_TTL_RULE}"));
    let mut ann = fixture.client();
    assert!(ann.set_nx_matches_rule("lock:1"));
    fixture.server.kill();
    eventually("the loss is noticed", || ann.run("SET lock:2 v NX").is_error("UNAVAILABLE").then_some(()));
    assert!(ann.run("SETNX lock:2 v").is_error("UNAVAILABLE"));
    fixture.server.restart();
    eventually("it is there again", || (ann.run("SET lock:2 v NX") == Reply::Simple("OK".into())).then_some(()));
}

#[test]
fn what_client_pause_holds_back_holds_nobody_else_up() {
    let fixture = Fixture::with_config(DEFAULT_TTL_RULE);
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    bob.run("CLIENT PAUSE 60000 WRITE");
    ann.ask_line("SET lock:1 v NX");
    ann.assert_waiting();
    assert_eq!(bob.run("GET lock:1"), Reply::Nil, "readers go on");
    bob.run("CLIENT UNPAUSE");
    assert_eq!(ann.reply(), Reply::Simple("OK".into()));
    assert!(ann.has_lease("lock:1"));
}

#[test]
fn a_paused_lock_call_does_not_delay_the_denial_of_another_write() {
    let fixture = Fixture::with_config(&format!("workers = 1\nlinks.shared = 1\n{DEFAULT_TTL_RULE}"));
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let mut reader = fixture.client();
    bob.run("ACL SETUSER reader on >pw ~* +@read");
    reader.run("AUTH reader pw");
    bob.run("LOCK.ACQUIRE lock:0 bob TTL 60000");
    bob.run("CLIENT PAUSE 60000 WRITE");
    ann.ask_line("LOCK.ACQUIRE lock:1 ann TTL 60000");
    eventually("the lock script is paused", || {
        let clients = fixture.server.wire().run("CLIENT LIST").text();
        clients.lines().any(|client| client.contains(" flags=b ") && client.contains(" name=lockgate:")).then_some(())
    });
    for write in ["SET lock:2 v NX", "DEL lock:0"] {
        assert!(reader.run(write).is_error("NOPERM"), "{write}");
    }
    bob.run("CLIENT UNPAUSE");
}

#[test]
fn wait_asks_about_the_locks_of_its_connection_too() {
    let fixture = Fixture::with_config(DEFAULT_TTL_RULE);
    fixture.direct_client().run("CONFIG SET repl-diskless-sync-delay 0");
    let address = fixture.server.port().to_string();
    let replica = RedisServer::start_with(ServerKind::Redis70, &["--replicaof", "127.0.0.1", &address]);
    let mut ann = fixture.client();
    eventually("the replica follows", || {
        ann.run("SET k v");
        (ann.run("WAIT 1 1000") == Reply::Int(1)).then_some(())
    });
    replica.freeze();
    ann.run("SET lock:1 v NX");
    assert_eq!(ann.run("WAIT 1 100"), Reply::Int(0), "it has not got the lock");
    replica.thaw();
    assert_eq!(ann.run("WAIT 1 20000"), Reply::Int(1));
    assert!(Wire::connect(replica.addr()).has_lease("lock:1"));
}
