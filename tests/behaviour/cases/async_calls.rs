//! `LOCK.ACQUIRE … ASYNC` and `LOCK.POLL`.

use std::time::Instant;

use lockgate_testkit::{Reply, eventually};

use super::queue::SMALL_LIMITS;
use super::set_nx::QUEUEING_RULES;
use crate::client::Client;
use crate::fixture::Fixture;

cases! {
    a_free_lock_is_granted_at_once_and_has_no_outcome,
    tasks_on_one_connection_take_turns_by_priority_without_a_deadlock.alone().on_one_node(),
    each_call_has_one_outcome_and_the_oldest_comes_first.alone().on_one_node(),
    the_ttl_is_what_is_left_when_the_outcome_is_delivered,
    a_poll_returns_when_another_command_arrives_or_it_is_unblocked.on_one_node(),
    a_closed_connection_leaves_its_queues_and_only_unread_grants_are_undone.alone(),
    an_unread_grant_stays_if_its_owner_has_repeated_the_call,
    an_owner_that_reconnects_keeps_its_position.on_one_node(),
    a_loss_is_an_outcome_and_no_push,
    an_unread_grant_is_renewed_and_an_ephemeral_one_ends_with_its_connection.alone(),
    a_deadlock_between_owners_fails_one_call_also_across_nodes,
    readers_and_a_writer_take_turns,
    no_deadlock_passes_through_the_connection_of_an_async_call.with_config(QUEUEING_RULES),
    a_client_that_never_polls_is_refused_at_the_limit_and_loses_no_outcome.with_config(SMALL_LIMITS),
    renewed_locks_on_a_connection_that_looks_pooled_are_logged.alone(),
}

#[track_caller]
fn enqueue(client: &mut Client, key: &str, owner: &str, options: &str) {
    assert_eq!(client.run(&format!("LOCK.ACQUIRE {key} {owner} WAIT 60000 ASYNC {options}")), Reply::Int(0));
}

/// Polls until there have been `count` outcomes.
#[track_caller]
fn outcomes(client: &mut Client, count: usize) -> Vec<Reply> {
    let mut found = Vec::new();
    while found.len() < count {
        found.extend_from_slice(client.run("LOCK.POLL WAIT 60000").items());
    }
    assert_eq!(found.len(), count, "{found:?}");
    found
}

#[track_caller]
fn outcome(client: &mut Client) -> Reply {
    outcomes(client, 1).remove(0)
}

fn summary(outcome: &Reply) -> String {
    ["event", "key", "owner"].map(|name| outcome.field(name).text()).join(" ")
}

#[track_caller]
fn await_blocked(observer: &mut Client, id: i64) {
    eventually("the poll waits", || {
        observer.run(&format!("CLIENT LIST ID {id}")).text().contains("flags=b").then_some(())
    });
}

fn a_free_lock_is_granted_at_once_and_has_no_outcome(fixture: &Fixture) {
    let mut client = fixture.client();
    let fence = client.run("LOCK.ACQUIRE k ann WAIT 1000 ASYNC").int();
    assert!(fence > 0);
    assert_eq!(client.run("LOCK.PRIORITY k ann high ASYNC WAIT 1000"), Reply::Int(fence));
    assert_eq!(client.run("LOCK.POLL"), Reply::Array(Vec::new()));
    assert_eq!(client.run("LOCK.POLL WAIT 20"), Reply::Array(Vec::new()));
}

fn tasks_on_one_connection_take_turns_by_priority_without_a_deadlock(fixture: &Fixture) {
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

fn each_call_has_one_outcome_and_the_oldest_comes_first(fixture: &Fixture) {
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
    let reasons = [Reply::bulk("replaced"), Reply::bulk("command"), Reply::bulk("command"), Reply::Nil];
    assert_eq!(found.iter().map(|outcome| outcome.field("reason")).collect::<Vec<_>>(), reasons);
    assert!(found.iter().all(|outcome| outcome.field("fence") == Reply::Nil && outcome.field("ttl") == Reply::Nil));
    let stats = client.run("LOCK.STATS");
    assert_eq!(["timeouts", "cancelled", "queue_depth"].map(|name| stats.field(name).int()), [1, 3, 1]);

    let ask_for_any = "LOCK.ACQUIREANY 1 k any WAIT 60000 ASYNC";
    assert_eq!(client.run(ask_for_any), Reply::Int(0));
    for (command, reason) in [(ask_for_any, "replaced"), ("LOCK.CANCEL k any", "command")] {
        client.run(command);
        assert_eq!(outcome(&mut client).field("reason"), Reply::bulk(reason));
    }
}

fn the_ttl_is_what_is_left_when_the_outcome_is_delivered(fixture: &Fixture) {
    let mut client = fixture.client();
    for key in ["long", "short"] {
        client.acquires(key, "holder");
    }
    enqueue(&mut client, "long", "ann", "TTL 60000");
    enqueue(&mut client, "short", "ann", "TTL 400");
    let released_at = Instant::now();
    client.releases("long", "holder");
    client.releases("short", "holder");
    fixture.await_free("short");
    let upstream_ms = fixture.lease_ms("long");
    // The two keys are handed over independently.
    let mut found = outcomes(&mut client, 2);
    found.sort_by_key(|outcome| outcome.field("key").text());
    let ttl_ms = found[0].field("ttl").int();
    assert!(ttl_ms <= upstream_ms + 1, "{ttl_ms} > {upstream_ms}");
    assert!(ttl_ms >= 60_000 - released_at.elapsed().as_millis() as i64 - 1000, "{ttl_ms}");
    assert_eq!(found[1].field("ttl"), Reply::Int(0));
}

fn a_poll_returns_when_another_command_arrives_or_it_is_unblocked(fixture: &Fixture) {
    let mut client = fixture.client();
    let mut observer = fixture.client();
    let id = client.run("CLIENT ID").int();
    client.ask_line("LOCK.POLL WAIT 60000");
    await_blocked(&mut observer, id);
    client.ask_line("ECHO next");
    assert_eq!([client.reply(), client.reply()], [Reply::Array(Vec::new()), Reply::bulk("next")]);

    client.wire().send(b"LOCK.POLL WAIT 60000\r\nECHO behind\r\n");
    assert_eq!([client.reply(), client.reply()], [Reply::Array(Vec::new()), Reply::bulk("behind")]);

    client.ask_line("LOCK.POLL WAIT 60000");
    await_blocked(&mut observer, id);
    assert_eq!(observer.run(&format!("CLIENT UNBLOCK {id}")), Reply::Int(1));
    assert_eq!(client.reply(), Reply::Array(Vec::new()));
}

fn a_closed_connection_leaves_its_queues_and_only_unread_grants_are_undone(fixture: &Fixture) {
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
    for node in fixture.nodes() {
        assert_eq!(node.client().run("LOCK.STATS").field("bound_locks"), Reply::Int(0));
    }
}

fn an_unread_grant_stays_if_its_owner_has_repeated_the_call(fixture: &Fixture) {
    let mut first = fixture.client();
    let mut second = fixture.client();
    for key in ["repeated", "unread"] {
        second.acquires(key, "holder");
        enqueue(&mut first, key, "ann", "TTL 600000");
        second.releases(key, "holder");
        eventually("it is handed over", || (fixture.holder(key).as_deref() == Some("ann")).then_some(()));
    }
    let fence = second.acquires("repeated", "ann");
    drop(first);
    fixture.await_free("unread");
    assert_eq!(second.run(&format!("LOCK.EXTEND repeated ann 60000 FENCE {fence}")), Reply::Int(1));
}

fn an_owner_that_reconnects_keeps_its_position(fixture: &Fixture) {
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

fn a_loss_is_an_outcome_and_no_push(fixture: &Fixture) {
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

fn an_unread_grant_is_renewed_and_an_ephemeral_one_ends_with_its_connection(fixture: &Fixture) {
    let mut client = fixture.client();
    client.acquires("k", "holder");
    enqueue(&mut client, "k", "ann", "TTL 600000 EPHEMERAL");
    client.releases("k", "holder");
    eventually("it is renewed", || (client.run("LOCK.STATS").field("bound_locks") == Reply::Int(1)).then_some(()));
    assert_eq!(summary(&outcome(&mut client)), "granted k ann");
    drop(client);
    fixture.await_free("k");
}

fn a_deadlock_between_owners_fails_one_call_also_across_nodes(fixture: &Fixture) {
    for second_node in [0, 1] {
        let mut ann = fixture.node(0).client();
        let mut bob = fixture.node(second_node).client();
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

fn readers_and_a_writer_take_turns(fixture: &Fixture) {
    let nodes = fixture.nodes();
    let [mut writer, mut readers] = nodes.map(|node| node.client());
    if writer.run("LOCK.ACQUIRE k writer WAIT 60000 ASYNC") == Reply::Int(0) {
        assert_eq!(summary(&outcome(&mut writer)), "granted k writer");
    }
    enqueue(&mut readers, "k", "ann", "SHARED");
    enqueue(&mut readers, "k", "bob", "SHARED");
    writer.releases("k", "writer");
    let mut granted: Vec<_> = outcomes(&mut readers, 2).iter().map(summary).collect();
    granted.sort();
    assert_eq!(granted, ["granted k ann", "granted k bob"]);
    enqueue(&mut writer, "k", "writer", "");
    readers.releases("k", "ann");
    readers.releases("k", "bob");
    let granted = outcome(&mut writer);
    assert_eq!(summary(&granted), "granted k writer");
    assert!(granted.field("ttl").int() > 0);
}

fn no_deadlock_passes_through_the_connection_of_an_async_call(fixture: &Fixture) {
    let mut client = fixture.client();
    assert_eq!(client.run("SET lock:a token NX PX 60000").text(), "OK");
    assert_eq!(client.run("LOCK.ACQUIRE lock:a ann WAIT 600 ASYNC"), Reply::Int(0));
    assert_eq!(summary(&outcome(&mut client)), "timeout lock:a ann");
}

fn a_client_that_never_polls_is_refused_at_the_limit_and_loses_no_outcome(fixture: &Fixture) {
    // The limit is that of a node, and no other case with this configuration makes such calls on this one.
    let mut client = fixture.node(1).client();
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

/// A node gives this warning seldom, so each node gets one cause.
fn renewed_locks_on_a_connection_that_looks_pooled_are_logged(fixture: &Fixture) {
    const WARNING: &str = "seems to be used on a pooled or shared connection";
    let [mut own, mut polled] = [(); 2].map(|()| fixture.node(0).client());
    polled.run("LOCK.POLL");
    for key in ["a", "b"] {
        own.run(&format!("LOCK.ACQUIRE own:{key} ann EPHEMERAL")).int();
        polled.run(&format!("LOCK.ACQUIRE polled:{key} {key} KEEPALIVE")).int();
    }
    own.releases("own:a", "ann");
    assert_eq!(own.run("LOCK.ACQUIRE own:b bob WAIT 1"), Reply::Nil);
    fixture.processes[0].await_log(WARNING);
    let log = fixture.processes[0].output();
    assert!(log.lines().any(|line| line.contains(WARNING) && line.contains("own:b")), "{log}");

    let mut first = fixture.node(1).client();
    first.run("LOCK.ACQUIRE k ann KEEPALIVE").int();
    fixture.node(1).client().releases("k", "ann");
    fixture.processes[1].await_log(WARNING);
}
