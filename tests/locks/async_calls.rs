//! `LOCK.ACQUIRE … ASYNC` and `LOCK.POLL` with outages, permissions and limits.

use lockgate_testkit::{Fixture, Reply, TIMEOUT, Wire};

#[track_caller]
fn enqueue(client: &mut Wire, key: &str, owner: &str, options: &str) {
    assert_eq!(client.run(&format!("LOCK.ACQUIRE {key} {owner} WAIT 60000 ASYNC {options}")), Reply::Int(0));
}

/// Polls until there have been `count` outcomes.
#[track_caller]
fn outcomes(client: &mut Wire, count: usize) -> Vec<Reply> {
    let mut found = Vec::new();
    while found.len() < count {
        found.extend_from_slice(client.run("LOCK.POLL WAIT 60000").items());
    }
    assert_eq!(found.len(), count, "{found:?}");
    found
}

#[track_caller]
fn outcome(client: &mut Wire) -> Reply {
    outcomes(client, 1).remove(0)
}

fn summary(outcome: &Reply) -> String {
    ["event", "key", "owner"].map(|name| outcome.field(name).text()).join(" ")
}

#[test]
fn a_call_waits_through_an_outage_without_blocking_its_connection() {
    let mut fixture = Fixture::new();
    let mut client = fixture.client();
    client.acquires("other", "ann");
    fixture.server.kill();
    enqueue(&mut client, "k", "ann", "");
    assert_eq!(client.run("LOCK.POLL"), Reply::Array(Vec::new()));
    fixture.server.restart();
    assert_eq!(summary(&outcome(&mut client)), "granted k ann");
}

#[test]
fn a_node_that_stops_fails_the_calls_and_ends_the_polls() {
    let mut fixture = Fixture::with_config("drain_timeout = '60s'");
    let mut waiter = fixture.client();
    let mut holder = fixture.client();
    holder.acquires("k", "holder");
    enqueue(&mut waiter, "k", "ann", "");
    for client in [&mut waiter, &mut holder] {
        client.ask_line("LOCK.POLL WAIT 60000");
    }
    fixture.lockgate.terminate();
    let failed = waiter.reply().items()[0].clone();
    assert_eq!(summary(&failed), "failed k ann");
    assert!(failed.field("reason").text().starts_with("UNAVAILABLE"), "{failed:?}");
    assert_eq!(holder.read_until_closed(TIMEOUT), Ok(b"*0\r\n".to_vec()));
    assert!(fixture.lockgate.exit().success());
}

#[test]
fn a_call_fails_when_its_user_loses_the_key() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("users.acl");
    std::fs::write(&file, "user default on nopass ~* &* +@all\nuser app on >pw ~a ~b +@lock\n").unwrap();
    let fixture = Fixture::with_config(&format!("[acl]\nfile = '{}'\n", file.display()));
    let mut admin = fixture.client();
    let mut client = fixture.client();
    assert_eq!(client.run("AUTH app pw").text(), "OK");
    for key in ["a", "b"] {
        admin.acquires(key, "holder");
        enqueue(&mut client, key, "ann", "");
    }
    assert!(client.run("LOCK.ACQUIRE c ann WAIT 100 ASYNC").is_error("NOPERM"));
    assert_eq!(admin.run("ACL SETUSER app resetkeys ~a").text(), "OK");
    let failed = outcome(&mut client);
    assert_eq!(summary(&failed), "failed b ann");
    assert!(failed.field("reason").text().starts_with("NOPERM"), "{failed:?}");
    admin.releases("a", "holder");
    assert_eq!(summary(&outcome(&mut client)), "granted a ann");
}

#[test]
fn bad_calls_get_an_error_and_no_outcome() {
    let fixture = Fixture::with_config("max_queue = 1");
    let mut client = fixture.client();
    client.acquires("k", "holder");
    enqueue(&mut client, "k", "ann", "");
    for (line, error) in [
        ("LOCK.ACQUIRE k bob ASYNC", "ERR syntax error: ASYNC needs WAIT"),
        ("LOCK.PRIORITY k bob low WAIT 0 ASYNC", "ERR syntax error: ASYNC needs WAIT"),
        ("LOCK.ACQUIRE k bob WAIT 5 ASYNC ASYNC", "ERR syntax error"),
        ("LOCK.ACQUIREALL 1 k bob WAIT 5 ASYNC", "ERR syntax error"),
        ("LOCK.ACQUIRE lockgate:k bob WAIT 5 ASYNC", "ERR keys that begin with"),
        ("LOCK.ACQUIRE k bob WAIT 60000 ASYNC", "QUEUEFULL"),
        ("LOCK.POLL WAIT -1", "ERR"),
        ("LOCK.POLL 5", "ERR syntax error"),
    ] {
        let reply = client.run(line);
        assert!(reply.is_error(error), "{line}: {reply:?}");
    }
    assert_eq!(client.run("LOCK.POLL"), Reply::Array(Vec::new()));
}

#[test]
fn a_client_that_never_polls_is_refused_at_the_limit_and_loses_no_outcome() {
    let fixture = Fixture::with_config("limits.waiting_bytes = '64kb'");
    let mut client = fixture.client();
    client.run("LOCK.ACQUIRE k holder TTL 600000").int();
    // Each call ends the one before.
    let mut calls = 0;
    let refusal = loop {
        match client.run("LOCK.ACQUIRE k ann WAIT 60000 ASYNC") {
            Reply::Int(0) => calls += 1,
            refusal => break refusal,
        }
    };
    assert!(refusal.is_error("LIMIT ASYNC calls and their unread outcomes"), "{refusal:?}");
    assert!((950..=1024).contains(&calls), "{calls}");
    assert!(client.run("LOCK.ACQUIRE other ann KEEPALIVE").is_error("LIMIT"));
    client.releases("k", "holder");
    assert_eq!(summary(&outcomes(&mut client, calls)[calls - 1]), "granted k ann");
    assert!(client.run("LOCK.ACQUIRE other ann WAIT 5 ASYNC").int() >= 0);
}

#[test]
fn renewed_locks_on_a_connection_that_looks_pooled_are_logged() {
    const WARNING: &str = "seems to be used on a pooled or shared connection";
    let fixture = Fixture::new();
    let mut own = fixture.client();
    let mut polled = fixture.client();
    polled.run("LOCK.POLL");
    for key in ["a", "b"] {
        own.run(&format!("LOCK.ACQUIRE own:{key} ann EPHEMERAL")).int();
        polled.run(&format!("LOCK.ACQUIRE polled:{key} {key} KEEPALIVE")).int();
    }
    own.releases("own:a", "ann");
    assert_eq!(own.run("LOCK.ACQUIRE own:b bob WAIT 1"), Reply::Nil);
    fixture.lockgate.await_log(WARNING);
    let log = fixture.lockgate.output();
    assert!(log.lines().any(|line| line.contains(WARNING) && line.contains("own:b")), "{log}");

    let fixture = Fixture::new();
    let mut first = fixture.client();
    first.run("LOCK.ACQUIRE k ann KEEPALIVE").int();
    fixture.client().releases("k", "ann");
    fixture.lockgate.await_log(WARNING);
}
