//! `LOCK.ACQUIRE … ASYNC` and `LOCK.POLL`.

use std::time::Instant;

use lockgate_testkit::{Fixture, MultiNodeFixture, Reply, TIMEOUT, Wire, eventually};

use crate::topologies::on_topologies;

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

fn await_blocked(fixture: &Fixture) {
    let mut observer = fixture.client();
    eventually("the poll waits", || observer.run("CLIENT LIST").text().contains("flags=b").then_some(()));
}

#[test]
fn a_free_lock_is_granted_at_once_and_has_no_outcome() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let fence = client.run("LOCK.ACQUIRE k ann WAIT 1000 ASYNC").int();
    assert!(fence > 0);
    assert_eq!(client.run("LOCK.PRIORITY k ann high ASYNC WAIT 1000"), Reply::Int(fence));
    assert_eq!(client.run("LOCK.POLL"), Reply::Array(Vec::new()));
    assert_eq!(client.run("LOCK.POLL WAIT 20"), Reply::Array(Vec::new()));
}

#[test]
fn tasks_on_one_connection_take_turns_by_priority_without_a_deadlock() {
    let fixture = Fixture::new();
    for mut client in [fixture.client(), fixture.client3()] {
        let mut fence = client.acquires("k", "holder");
        for (owner, options) in [("a", ""), ("b", "PRIORITY low"), ("c", ""), ("d", "PRIORITY high")] {
            enqueue(&mut client, "k", owner, options);
        }
        assert_eq!(client.run("LOCK.POSITION k c"), Reply::Int(3));
        for pair in ["holder", "d", "a", "c", "b"].windows(2) {
            client.releases("k", pair[0]);
            let granted = outcome(&mut client);
            assert_eq!(summary(&granted), format!("granted k {}", pair[1]));
            assert!(granted.field("fence").int() > fence);
            assert_eq!(granted.field("reason"), Reply::Nil);
            fence = granted.field("fence").int();
        }
        client.releases("k", "b");
    }
    assert_eq!(fixture.client().run("LOCK.STATS").field("successful_acquires"), Reply::Int(10));
}

#[test]
fn each_call_has_one_outcome_and_the_oldest_comes_first() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    fixture.client().acquires("k", "holder");
    for owner in ["cancelled", "released", "repeated", "repeated"] {
        enqueue(&mut client, "k", owner, "");
    }
    assert_eq!(client.run("LOCK.CANCEL k cancelled"), Reply::Int(1));
    assert_eq!(client.run("LOCK.RELEASE k released"), Reply::Int(0));
    assert_eq!(client.run("LOCK.ACQUIRE k late WAIT 1 ASYNC"), Reply::Int(0));
    let found = outcomes(&mut client, 4);
    let expected = ["cancelled k repeated", "cancelled k cancelled", "cancelled k released", "timeout k late"];
    assert_eq!(found.iter().map(summary).collect::<Vec<_>>(), expected);
    assert!(found.iter().all(|outcome| outcome.field("fence") == Reply::Nil && outcome.field("ttl") == Reply::Nil));
    let stats = client.run("LOCK.STATS");
    assert_eq!(["timeouts", "cancelled", "queue_depth"].map(|name| stats.field(name).int()), [1, 3, 1]);
}

#[test]
fn the_ttl_is_what_is_left_when_the_outcome_is_delivered() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let mut direct = fixture.direct_client();
    for key in ["long", "short"] {
        client.acquires(key, "holder");
    }
    enqueue(&mut client, "long", "ann", "TTL 60000");
    enqueue(&mut client, "short", "ann", "TTL 200");
    let released_at = Instant::now();
    client.releases("long", "holder");
    client.releases("short", "holder");
    fixture.await_free("short");
    let upstream_ms = direct.run("PTTL long").int();
    // The two keys are handed over independently.
    let mut found = outcomes(&mut client, 2);
    found.sort_by_key(|outcome| outcome.field("key").text());
    let ttl_ms = found[0].field("ttl").int();
    assert!(ttl_ms <= upstream_ms + 1, "{ttl_ms} > {upstream_ms}");
    assert!(ttl_ms >= 60_000 - released_at.elapsed().as_millis() as i64 - 1000, "{ttl_ms}");
    assert_eq!(found[1].field("ttl"), Reply::Int(0));
}

#[test]
fn a_poll_returns_when_another_command_arrives_or_it_is_unblocked() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    let id = client.run("CLIENT ID").int();
    client.ask_line("LOCK.POLL WAIT 60000");
    await_blocked(&fixture);
    client.ask_line("ECHO next");
    assert_eq!([client.reply(), client.reply()], [Reply::Array(Vec::new()), Reply::bulk("next")]);

    client.send(b"LOCK.POLL WAIT 60000\r\nECHO behind\r\n");
    assert_eq!([client.reply(), client.reply()], [Reply::Array(Vec::new()), Reply::bulk("behind")]);

    client.ask_line("LOCK.POLL WAIT 60000");
    await_blocked(&fixture);
    assert_eq!(fixture.client().run(&format!("CLIENT UNBLOCK {id}")), Reply::Int(1));
    assert_eq!(client.reply(), Reply::Array(Vec::new()));
}

#[test]
fn a_closed_connection_leaves_its_queues_and_only_unread_grants_are_undone() {
    let fixture = Fixture::new();
    let mut holder = fixture.client();
    let mut client = fixture.client();
    let calls = [("read", ""), ("unread", ""), ("renewed", "KEEPALIVE"), ("shared", "SHARED"), ("waiting", "")];
    for (key, options) in calls {
        holder.run(&format!("LOCK.ACQUIRE {key} holder TTL 600000")).int();
        enqueue(&mut client, key, "ann", &format!("TTL 600000 {options}"));
    }
    holder.releases("read", "holder");
    assert_eq!(summary(&outcome(&mut client)), "granted read ann");
    for key in ["unread", "renewed", "shared"] {
        holder.releases(key, "holder");
    }
    holder.send_waiting_acquire("unread", "bob");
    fixture.await_waiters("unread", 1);
    drop(client);
    holder.expect_grant();
    fixture.await_free("renewed");
    fixture.await_free("shared");
    fixture.await_waiters("waiting", 0);
    assert_eq!(fixture.holder("read").as_deref(), Some("ann"));
    assert_eq!(holder.run("LOCK.STATS").field("bound_locks"), Reply::Int(0));
}

#[test]
fn an_unread_grant_stays_if_its_owner_has_repeated_the_call() {
    let fixture = Fixture::new();
    let mut first = fixture.client();
    let mut second = fixture.client();
    for key in ["repeated", "unread"] {
        second.acquires(key, "holder");
        enqueue(&mut first, key, "ann", "TTL 600000");
        second.releases(key, "holder");
    }
    let fence = second.acquires("repeated", "ann");
    drop(first);
    fixture.await_free("unread");
    assert_eq!(second.run(&format!("LOCK.EXTEND repeated ann 60000 FENCE {fence}")), Reply::Int(1));
}

#[test]
fn an_owner_that_reconnects_keeps_its_position() {
    let fixture = Fixture::new();
    let mut first = fixture.client();
    let mut second = fixture.client();
    second.acquires("k", "holder");
    enqueue(&mut first, "k", "ann", "");
    enqueue(&mut second, "k", "bob", "");
    drop(first);
    fixture.await_waiters("k", 1);
    enqueue(&mut second, "k", "ann", "");
    assert_eq!(second.run("LOCK.POSITION k ann"), Reply::Int(1));
}

#[test]
fn a_loss_is_an_outcome_and_no_push() {
    let fixture = Fixture::new();
    for mut client in [fixture.client(), fixture.client3()] {
        assert_eq!(client.run("LOCK.POLL"), Reply::Array(Vec::new()));
        let fence = client.run("LOCK.ACQUIRE k ann KEEPALIVE").int();
        client.ask_line("LOCK.POLL WAIT 60000");
        assert_eq!(fixture.client().run("LOCK.FORCE k"), Reply::Int(1));
        let lost = client.reply().items()[0].clone();
        assert_eq!(summary(&lost), "lost k ann");
        assert_eq!([lost.field("fence"), lost.field("reason")], [Reply::Int(fence), Reply::bulk("freed")]);
        assert_eq!(client.run("ECHO x"), Reply::bulk("x"));
    }
}

#[test]
fn an_unread_grant_is_renewed_and_an_ephemeral_one_ends_with_its_connection() {
    let fixture = Fixture::new();
    let mut client = fixture.client();
    client.acquires("k", "holder");
    enqueue(&mut client, "k", "ann", "TTL 600000 EPHEMERAL");
    client.releases("k", "holder");
    eventually("it is renewed", || (client.run("LOCK.STATS").field("bound_locks") == Reply::Int(1)).then_some(()));
    assert_eq!(summary(&outcome(&mut client)), "granted k ann");
    drop(client);
    fixture.await_free("k");
}

#[test]
fn a_deadlock_between_owners_fails_one_call_also_across_nodes() {
    let fixture = MultiNodeFixture::start(2);
    for second_node in [0, 1] {
        let mut ann = fixture.client(0);
        let mut bob = fixture.client(second_node);
        let [one, two] = ["one", "two"].map(|name| format!("{name}:{second_node}"));
        ann.acquires(&one, "ann");
        bob.acquires(&two, "bob");
        enqueue(&mut ann, &two, "ann", "PRIORITY high");
        enqueue(&mut bob, &one, "bob", "");
        let failed = outcome(&mut bob);
        assert_eq!(summary(&failed), format!("failed {one} bob"));
        assert_eq!(failed.field("reason").text(), format!("DEADLOCK bob -> {one} -> ann -> {two} -> bob"));
        bob.releases(&two, "bob");
        assert_eq!(summary(&outcome(&mut ann)), format!("granted {two} ann"));
    }
}

#[test]
fn no_deadlock_passes_through_the_connection_of_an_async_call() {
    let fixture = Fixture::with_config("[[lock_keys]]\nmatch = 'lock:*'\nwait = '2s'\n");
    let mut client = fixture.client();
    assert_eq!(client.run("SET lock:a token NX PX 60000").text(), "OK");
    assert_eq!(client.run("LOCK.ACQUIRE lock:a ann WAIT 600 ASYNC"), Reply::Int(0));
    assert_eq!(summary(&outcome(&mut client)), "timeout lock:a ann");
}

#[test]
fn readers_and_a_writer_take_turns_on_every_topology() {
    on_topologies(&[], |topology, nodes| {
        let [mut writer, mut readers] = nodes.map(|node| node.wire());
        if writer.run("LOCK.ACQUIRE k writer WAIT 60000 ASYNC") == Reply::Int(0) {
            assert_eq!(summary(&outcome(&mut writer)), "granted k writer");
        }
        enqueue(&mut readers, "k", "ann", "SHARED");
        enqueue(&mut readers, "k", "bob", "SHARED");
        writer.releases("k", "writer");
        let mut granted: Vec<_> = outcomes(&mut readers, 2).iter().map(summary).collect();
        granted.sort();
        assert_eq!(granted, ["granted k ann", "granted k bob"], "{topology}");
        enqueue(&mut writer, "k", "writer", "");
        readers.releases("k", "ann");
        readers.releases("k", "bob");
        let granted = outcome(&mut writer);
        assert_eq!(summary(&granted), "granted k writer", "{topology}");
        assert!(granted.field("ttl").int() > 0, "{topology}");
    });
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
