//! `SUPERSEDE`, `LOCK.ACQUIREANY` and `LOCK.FREEZE … ALLOW`.

use lockgate_testkit::{Reply, eventually};

use crate::client::Client;
use crate::fixture::{Fixture, Node};
use crate::upstream::MANAGED_SERVICES;

const FROZEN: &str = "FROZEN incident (frozen by default)";
const AGING: &str = "promote_after = '1ms'\n";
const ONE_OF_EACH: &str = "[acl.limits.default]\nmax_waiting = 1\nmax_locks = 4\n";
const ONLY_LOW: &str = "[acl.limits.default]\nmax_priority = 'low'\n";

cases! {
    only_the_newest_build_waits_and_deploys.also_on(MANAGED_SERVICES),
    a_holder_an_equal_version_and_a_call_without_one_are_not_superseded,
    simultaneous_builds_deploy_only_the_newest,
    a_version_outlives_its_lock_until_that_is_forced,
    a_grant_that_no_client_has_heard_of_does_not_follow_a_newer_build,
    a_waiter_asserts_a_version_that_redis_has_lost.alone(),
    a_superseded_wait_is_an_outcome_and_is_in_the_history,
    each_job_gets_another_free_lock_and_a_repeat_gets_its_own.also_on(MANAGED_SERVICES),
    jobs_get_the_locks_that_become_free_in_order,
    a_job_that_is_offered_two_locks_passes_one_on,
    simultaneous_calls_of_one_owner_get_one_lock,
    a_cancel_on_one_key_ends_the_whole_wait,
    a_cancel_on_one_key_that_meets_the_grant_of_another_tells_the_truth,
    an_async_call_for_any_lock_has_one_outcome_with_its_key,
    a_wait_for_any_lock_is_counted_once.alone().on_one_node().with_config(ONE_OF_EACH),
    frozen_keys_are_passed_over,
    an_allowed_call_passes_the_waiters_that_a_freeze_holds_back.with_config(AGING),
    a_freeze_allows_every_kind_of_call_by_its_priority,
    a_freeze_holds_back_every_call_of_a_user_whose_limit_is_below_its_level.alone().with_config(ONLY_LOW),
    bad_versions_keys_and_levels_get_clear_errors,
}

#[track_caller]
fn assert_superseded(reply: &Reply) {
    assert!(reply.is_error("SUPERSEDED"), "{reply:?}");
}

#[track_caller]
fn key_of(grant: &Reply) -> String {
    assert!(grant.items()[1].int() > 0, "{grant:?}");
    grant.items()[0].text()
}

/// Returns the connection of a call that waits for `a` and `b`.
#[track_caller]
fn wait_for_any(node: Node<'_>, owner: &str) -> Client {
    let mut job = node.client();
    job.ask_line(&format!("LOCK.ACQUIREANY 2 a b {owner} TTL 600000 WAIT 600000"));
    ["a", "b"].into_iter().for_each(|key| node.await_queued(key, owner));
    job
}

#[track_caller]
fn hold_both(client: &mut Client) {
    assert_eq!(client.run("LOCK.ACQUIREALL 2 a b ann TTL 600000").items().len(), 2);
}

/// Returns once both nodes enforce the freeze.
#[track_caller]
fn freeze(fixture: &Fixture, pattern: &str, options: &str) {
    assert_eq!(
        fixture.node(0).client().run(&format!("LOCK.FREEZE {pattern} incident {options}")),
        Reply::Simple("OK".into())
    );
    let mut far = fixture.node(1).client();
    eventually("the other node has the freeze", || {
        far.run("LOCK.FREEZES").items().iter().any(|freeze| freeze.field("match") == Reply::bulk(pattern)).then_some(())
    });
}

fn only_the_newest_build_waits_and_deploys(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut ann = near.client();
    ann.run("LOCK.ACQUIRE env ann TTL 600000 SUPERSEDE 1").int();
    let mut second = far.enqueue("env", "second", "SUPERSEDE 2");
    let mut tenth = near.enqueue("env", "tenth", "SUPERSEDE 10");
    let error = "SUPERSEDED version 10 has asked for 'env', and this call has version 2";
    assert_eq!(second.reply(), Reply::Error(error.into()));
    assert_superseded(&second.run("LOCK.ACQUIRE env ninth WAIT 600000 SUPERSEDE 9"));
    ann.releases("env", "ann");
    tenth.expect_grant();
}

fn a_holder_an_equal_version_and_a_call_without_one_are_not_superseded(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut ann = near.client();
    let fence = ann.run("LOCK.ACQUIRE env ann TTL 600000 SUPERSEDE 1");
    let mut waiters = [("plain", ""), ("bob", "SUPERSEDE 5"), ("cat", "SUPERSEDE 5")]
        .map(|(owner, options)| (owner, far.enqueue("env", owner, options)));
    assert_eq!(far.client().run("LOCK.ACQUIRE env ann TTL 600000 SUPERSEDE 1"), fence);
    ann.releases("env", "ann");
    for (owner, waiter) in &mut waiters {
        waiter.expect_grant();
        waiter.releases("env", owner);
    }
    let shared = ann.run("LOCK.ACQUIRE env ann SHARED SUPERSEDE 5");
    ann.run("LOCK.ACQUIRE env bob SHARED SUPERSEDE 6").int();
    assert_eq!(ann.run("LOCK.ACQUIRE env ann SHARED SUPERSEDE 5"), shared);
    assert_superseded(&ann.run("LOCK.ACQUIRE env cat SHARED SUPERSEDE 5"));
}

fn simultaneous_builds_deploy_only_the_newest(fixture: &Fixture) {
    let mut ann = fixture.client();
    ann.run("LOCK.ACQUIRE env ann TTL 600000").int();
    let mut builds = [3, 1, 5, 2, 4].map(|version| (version, fixture.client()));
    for (version, build) in &mut builds {
        build.ask_line(&format!("LOCK.ACQUIRE env build-{version} WAIT 600000 SUPERSEDE {version}"));
    }
    builds.iter_mut().filter(|(version, _)| *version < 5).for_each(|(_, build)| assert_superseded(&build.reply()));
    ann.releases("env", "ann");
    builds[2].1.expect_grant();
}

fn a_version_outlives_its_lock_until_that_is_forced(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.run("LOCK.ACQUIRE env ann SUPERSEDE 9007199254740991").int();
    ann.releases("env", "ann");
    assert_superseded(&bob.run("LOCK.ACQUIRE env bob SUPERSEDE 9007199254740990"));
    assert_eq!(ann.run("LOCK.FORCE env OWNER ann"), Reply::Int(0));
    assert_superseded(&bob.run("LOCK.ACQUIRE env bob SUPERSEDE 0"));
    assert_eq!(ann.run("LOCK.FORCE env"), Reply::Int(0));
    assert!(ann.run("LOCK.ACQUIRE env bob SUPERSEDE 0").int() > 0);
}

fn a_grant_that_no_client_has_heard_of_does_not_follow_a_newer_build(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut ann = near.client();
    let newer = ann.run("LOCK.ACQUIRE env ann SUPERSEDE 7").int();
    ann.releases("env", "ann");
    let rollback = ann.run("LOCK.ACQUIRE env rollback TTL 5000");
    assert_eq!(far.client().run("LOCK.ACQUIRE env rollback TTL 5000 SUPERSEDE 5"), rollback);
    ann.releases("env", "rollback");
    // This is what a node leaves that crashes between a grant and its check.
    let unchecked = format!("old\x1f{}\x1f1\x1f1\x1fcrashed:1\x1f", newer + 1);
    fixture.direct_client().run_on_each(&format!("SET env {unchecked} PX 600000"));
    assert_eq!(fixture.holder("env").unwrap(), "old");
    assert_superseded(&far.client().run("LOCK.ACQUIRE env old SUPERSEDE 5"));
}

fn a_waiter_asserts_a_version_that_redis_has_lost(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut ann = near.client();
    ann.run("LOCK.ACQUIRE env ann TTL 600000").int();
    let _ninth = far.enqueue("env", "ninth", "SUPERSEDE 9");
    let mut direct = fixture.direct_client();
    let names = direct.run_on_each("KEYS [l]ockgate:v:*");
    let name = names.iter().flat_map(Reply::items).next().unwrap().text();
    assert!(direct.run(&format!("PTTL {name}")).int() > 86_000_000);
    direct.run_on_each(&format!("DEL {name}"));
    eventually("the version is back", || (direct.run(&format!("GET {name}")) == Reply::bulk("9")).then_some(()));
    direct.run_on_each(&format!("DEL {name}"));
    assert_superseded(&ann.run("LOCK.ACQUIRE env seventh WAIT 600000 SUPERSEDE 7"));
}

fn a_superseded_wait_is_an_outcome_and_is_in_the_history(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.run("LOCK.ACQUIRE env ann TTL 600000").int();
    assert_eq!(bob.run("LOCK.ACQUIRE env bob WAIT 600000 ASYNC SUPERSEDE 1"), Reply::Int(0));
    assert_eq!(ann.run("LOCK.ACQUIRE env cat SUPERSEDE 2"), Reply::Nil);
    let outcome = bob.run("LOCK.POLL WAIT 600000").items()[0].clone();
    assert_eq!(outcome.field("event"), Reply::bulk("failed"));
    assert!(outcome.field("reason").text().starts_with("SUPERSEDED"), "{outcome:?}");
    let latest = ann.run("LOCK.HISTORY env COUNT 1").items()[0].clone();
    assert_eq!([latest.field("event"), latest.field("owner")], [Reply::bulk("superseded"), Reply::bulk("bob")]);
}

fn each_job_gets_another_free_lock_and_a_repeat_gets_its_own(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    assert_eq!(key_of(&ann.run("LOCK.ACQUIREANY 3 a b c ann TTL 600000 PRIORITY high META FENCE")), "a");
    let grant = bob.run("LOCK.ACQUIREANY 3 a b c bob TTL 500000 WAIT 5000 WITHTTL");
    assert_eq!((key_of(&grant), grant.items()[2].int()), ("b".into(), 500_000));
    assert_eq!(key_of(&ann.run("LOCK.ACQUIREANY 3 a b c cat KEEPALIVE MAXHOLD 600000")), "c");
    assert_eq!(ann.run("LOCK.ACQUIREANY 3 a b c dan"), Reply::Nil);
    assert_eq!(ann.run("LOCK.ACQUIREANY 3 a b c dan WAIT 20 STANDBY"), Reply::Nil);
    ann.releases("a", "ann");
    assert_eq!(ann.run("LOCK.ACQUIREANY 3 a b c bob TTL 600000").items(), &grant.items()[..2]);
    assert!(fixture.lease_ms("b") > 500_000);
    assert_eq!(key_of(&ann.run("LOCK.ACQUIREANY 3 c b a dan TTL 600000 EPHEMERAL")), "a");
    drop(ann);
    fixture.await_free("a");
}

fn jobs_get_the_locks_that_become_free_in_order(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut ann = near.client();
    hold_both(&mut ann);
    let mut single = near.enqueue("b", "single", "");
    let mut first = wait_for_any(far, "first");
    let mut second = wait_for_any(near, "second");
    ann.releases("b", "ann");
    single.expect_grant();
    single.releases("b", "single");
    assert_eq!(key_of(&first.reply()), "b");
    fixture.await_waiters("a", 1);
    first.releases("b", "first");
    assert_eq!(key_of(&second.reply()), "b");
    // An owner that has had its turn starts at the end of each queue.
    second.releases("b", "second");
    ann.acquires("b", "ann");
    let _third = wait_for_any(far, "third");
    let _again = wait_for_any(near, "second");
    assert_eq!(ann.run("LOCK.POSITION a second"), Reply::Int(2));
}

fn a_job_that_is_offered_two_locks_passes_one_on(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut ann = near.client();
    hold_both(&mut ann);
    let mut jobs = [wait_for_any(near, "first"), wait_for_any(far, "second")];
    assert_eq!(ann.run("LOCK.RELEASEALL 2 a b ann"), Reply::Int(2));
    let keys = jobs.each_mut().map(|job| key_of(&job.reply()));
    assert_eq!(keys.map(|key| fixture.holder(&key)), [Some("first".into()), Some("second".into())]);
}

fn simultaneous_calls_of_one_owner_get_one_lock(fixture: &Fixture) {
    let mut calls = fixture.nodes().map(Node::client);
    for round in 0..10 {
        calls[0].ask_line(&format!("LOCK.ACQUIREANY 2 a{round} b{round} bob TTL 600000 WAIT 600000"));
        calls[1].ask_line(&format!("LOCK.ACQUIREANY 2 b{round} a{round} bob TTL 600000 WAIT 600000"));
        let [grant, repeat] = calls.each_mut().map(Client::reply);
        assert_eq!(grant, repeat);
        fixture.await_free(&format!("{}{round}", if key_of(&grant).starts_with('a') { 'b' } else { 'a' }));
    }
    hold_both(&mut calls[0]);
    let mut waiting = fixture.nodes().map(|node| wait_for_any(node, "bob"));
    fixture.await_waiters("a", 2);
    fixture.await_waiters("b", 2);
    assert_eq!(calls[0].run("LOCK.RELEASEALL 2 a b ann"), Reply::Int(2));
    let [grant, repeat] = waiting.each_mut().map(Client::reply);
    assert_eq!(grant, repeat);
    fixture.await_free(if key_of(&grant) == "a" { "b" } else { "a" });
}

fn a_cancel_on_one_key_ends_the_whole_wait(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut ann = near.client();
    hold_both(&mut ann);
    let mut older = wait_for_any(far, "bob");
    let _behind = wait_for_any(far, "cat");
    let mut newer = wait_for_any(far, "bob");
    assert_eq!(older.reply(), Reply::Nil);
    eventually("the repeat has both positions", || {
        (["a", "b"].map(|key| ann.run(&format!("LOCK.POSITION {key} bob"))) == [Reply::Int(1), Reply::Int(1)])
            .then_some(())
    });
    ann.changes_waiter("LOCK.CANCEL b bob", 1);
    assert_eq!(newer.reply(), Reply::Nil);
    fixture.await_waiters("a", 1);
}

fn a_cancel_on_one_key_that_meets_the_grant_of_another_tells_the_truth(fixture: &Fixture) {
    let node = fixture.node(0);
    let mut ann = node.client();
    for _ in 0..10 {
        hold_both(&mut ann);
        let mut job = wait_for_any(node, "bob");
        ann.ask_lines(&["LOCK.RELEASE a ann", "LOCK.CANCEL b bob"]);
        assert_eq!(ann.reply(), Reply::Int(1));
        match (ann.reply(), job.reply()) {
            (Reply::Int(1), reply) => assert_eq!(reply, Reply::Nil),
            (_, grant) => job.releases(&key_of(&grant), "bob"),
        }
        fixture.await_free("a");
        ann.releases("b", "ann");
        fixture.await_free("b");
    }
}

fn an_async_call_for_any_lock_has_one_outcome_with_its_key(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut jobs = fixture.client();
    let outcome = |jobs: &mut Client| {
        let outcomes = jobs.run("LOCK.POLL WAIT 600000");
        let [outcome] = outcomes.items() else { panic!("{outcomes:?}") };
        ["event", "key", "owner"].map(|name| outcome.field(name).text()).join(" ")
    };
    hold_both(&mut ann);
    assert_eq!(jobs.run("LOCK.ACQUIREANY 2 a b late WAIT 20 ASYNC"), Reply::Int(0));
    assert_eq!(outcome(&mut jobs), "timeout a late");
    assert_eq!(jobs.run("LOCK.ACQUIREANY 2 a b bob TTL 600000 WAIT 600000 ASYNC"), Reply::Int(0));
    ann.releases("b", "ann");
    assert_eq!(outcome(&mut jobs), "granted b bob");
    // A grant that is never polled is undone.
    assert_eq!(jobs.run("LOCK.ACQUIREANY 2 a b cat TTL 600000 WAIT 600000 ASYNC"), Reply::Int(0));
    ann.releases("b", "bob");
    eventually("the job has the lock", || (fixture.holder("b")? == "cat").then_some(()));
    drop(jobs);
    fixture.await_free("b");
}

fn a_wait_for_any_lock_is_counted_once(fixture: &Fixture) {
    let mut ann = fixture.client();
    hold_both(&mut ann);
    let mut bob = wait_for_any(fixture.node(0), "bob");
    assert_eq!(ann.run("LOCK.STATS").field("queue_depth"), Reply::Int(1));
    let charged_families = eventually("the wait is in the profile", || {
        let profile = ann.run("LOCK.PROFILE");
        let waits_ms = Vec::from_iter(profile.items().iter().map(|family| family.field("waited").int()));
        waits_ms.iter().any(|ms| *ms > 100).then(|| waits_ms.iter().filter(|ms| **ms > 0).count())
    });
    assert_eq!(charged_families, 1);
    assert!(ann.run("LOCK.ACQUIREANY 2 a b cat WAIT 600000").is_error("LIMIT"));
    ann.releases("b", "ann");
    assert_eq!(key_of(&bob.reply()), "b");
    let profile = ann.run("LOCK.PROFILE");
    let contended = profile.items().iter().filter(|family| family.field("contended") != Reply::Int(0));
    let contended =
        Vec::from_iter(contended.map(|family| (family.field("pattern").text(), family.field("contended").int())));
    assert_eq!(contended, [("b".into(), 1)], "{profile:?}");
    assert_eq!(ann.run("LOCK.HISTORY b OWNER bob").items()[0].field("event"), Reply::bulk("acquired"));
    assert!(!ann.run("LOCK.HISTORY a").items().iter().any(|event| event.field("owner") == Reply::bulk("bob")));
}

fn frozen_keys_are_passed_over(fixture: &Fixture) {
    let mut ann = fixture.client();
    freeze(fixture, "a", "");
    assert_eq!(key_of(&ann.run("LOCK.ACQUIREANY 2 a b ann TTL 600000 WAIT 600000")), "b");
    assert_eq!(ann.run("LOCK.ACQUIREANY 2 a b bob"), Reply::Nil);
    freeze(fixture, "b", "");
    assert_eq!(ann.run("LOCK.ACQUIREANY 2 a b bob"), Reply::Error(FROZEN.into()));
    assert_eq!(ann.run("LOCK.ACQUIREANY 2 a b bob WAIT 20"), Reply::Error(FROZEN.into()));
    assert_eq!(key_of(&ann.run("LOCK.ACQUIREANY 2 a b ann TTL 600000")), "b");
    let mut bob = wait_for_any(fixture.node(1), "bob");
    assert_eq!(ann.run("LOCK.THAW a"), Reply::Int(1));
    assert_eq!(key_of(&bob.reply()), "a");
    assert_eq!(ann.run("LOCK.THAW b"), Reply::Int(1));
}

fn an_allowed_call_passes_the_waiters_that_a_freeze_holds_back(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut ann = near.client();
    ann.run("LOCK.ACQUIRE env ann TTL 600000").int();
    let mut first = near.enqueue("env", "first", "");
    let mut second = far.enqueue("env", "second", "PRIORITY high");
    let mut third = far.enqueue("env", "third", "");
    let mut earlier_hotfix = far.enqueue("env", "earlier", "PRIORITY critical");
    freeze(fixture, "env", "TTL 600000 ALLOW critical");
    eventually("the hotfix is first", || (ann.run("LOCK.POSITION env earlier") == Reply::Int(1)).then_some(()));
    ann.releases("env", "ann");
    earlier_hotfix.expect_grant();
    assert_eq!(ann.run("LOCK.ACQUIRE env hotfix PRIORITY critical"), Reply::Nil);
    earlier_hotfix.releases("env", "earlier");
    for mut client in [near.client(), far.client()] {
        assert_eq!(client.run("LOCK.ACQUIRE env other PRIORITY high"), Reply::Error(FROZEN.into()));
        client.run("LOCK.ACQUIRE env hotfix PRIORITY critical WAIT 600000").int();
        client.releases("env", "hotfix");
    }
    ann.run("LOCK.PROMOTE env third critical");
    third.expect_grant();
    first.assert_waiting();
    second.assert_waiting();
    assert_eq!(ann.run("LOCK.THAW env"), Reply::Int(1));
}

fn a_freeze_allows_every_kind_of_call_by_its_priority(fixture: &Fixture) {
    let [near, far] = fixture.nodes();
    let mut ann = far.client();
    freeze(fixture, "lock:*", "ALLOW normal");
    let is_listed = |freeze: &Reply| {
        freeze.field("match") == Reply::bulk("lock:*") && freeze.field("allow") == Reply::bulk("normal")
    };
    assert!(ann.run("LOCK.FREEZES").items().iter().any(is_listed));
    let _held_back = [near.enqueue("lock:a", "bob", "PRIORITY low"), far.enqueue("lock:b", "bob", "PRIORITY low")];
    assert_eq!(ann.run("LOCK.ACQUIREALL 2 lock:a lock:b ann").items().len(), 2);
    assert_eq!(key_of(&ann.run("LOCK.ACQUIREANY 2 lock:a lock:c cat")), "lock:c");
    assert_eq!(ann.run("SET lock:d token NX PX 60000"), Reply::Simple("OK".into()));
    assert!(ann.run("LOCK.ACQUIRE lock:e ann SHARED").int() < ann.run("LOCK.ACQUIRE lock:e bob SHARED").int());
    for refused in ["LOCK.ACQUIRE lock:e cat SHARED", "LOCK.ACQUIREALL 1 lock:f cat", "LOCK.ACQUIREANY 1 lock:f cat"] {
        assert_eq!(ann.run(&format!("{refused} PRIORITY low")), Reply::Error(FROZEN.into()), "{refused}");
    }
    let mut reader = near.enqueue("lock:a", "reader", "SHARED");
    ann.releases("lock:a", "ann");
    reader.expect_grant();
    freeze(fixture, "lock:f", "");
    assert_eq!(ann.run("LOCK.ACQUIRE lock:f cat PRIORITY critical"), Reply::Error(FROZEN.into()));
    assert_eq!([ann.run("LOCK.THAW lock:f"), ann.run("LOCK.THAW lock:*")], [Reply::Int(1), Reply::Int(1)]);
}

fn a_freeze_holds_back_every_call_of_a_user_whose_limit_is_below_its_level(fixture: &Fixture) {
    let mut ann = fixture.client();
    freeze(fixture, "lock:*", "ALLOW normal");
    for line in [
        "LOCK.ACQUIRE lock:a ann",
        "LOCK.ACQUIREALL 2 lock:a lock:b ann",
        "LOCK.ACQUIREALL 2 lock:a lock:b ann WAIT 20",
        "LOCK.ACQUIREANY 2 lock:a lock:b ann",
        "SET lock:a token NX PX 60000",
    ] {
        assert_eq!(ann.run(line), Reply::Error(FROZEN.into()), "{line}");
    }
    assert_eq!(ann.run("LOCK.THAW lock:*"), Reply::Int(1));
}

fn bad_versions_keys_and_levels_get_clear_errors(fixture: &Fixture) {
    let mut ann = fixture.client();
    let keys = |count: usize| Vec::from_iter((0..count).map(|number| format!("k{number}"))).join(" ");
    for (line, error) in [
        ("LOCK.ACQUIRE env ann SUPERSEDE 1.2.3", "ERR SUPERSEDE must be an integer from 0 to"),
        ("LOCK.ACQUIRE env ann SUPERSEDE -1", "ERR SUPERSEDE must be an integer from 0 to"),
        ("LOCK.ACQUIRE env ann FENCE 1 KEEPALIVE SUPERSEDE 1", "ERR syntax error: FENCE resumes"),
        (&format!("LOCK.ACQUIREANY 129 {} ann", keys(129)), "ERR numkeys must be at most 128"),
        ("LOCK.ACQUIREANY 2 a a ann", "ERR 'a' is named twice"),
        (
            "LOCK.ACQUIREANY 1 a ann SUPERSEDE 1",
            "ERR syntax error: LOCK.ACQUIREANY takes one exclusive lock, and has no option SUPERSEDE",
        ),
        ("LOCK.ACQUIREANY 2 a lockgate:b ann", "ERR keys that begin with 'lockgate:' are reserved"),
        ("LOCK.FREEZE env incident ALLOW urgent", "ERR ALLOW must be"),
        ("LOCK.FREEZE env incident ALLOW low", "ERR ALLOW low would let every call pass"),
    ] {
        let reply = ann.run(line);
        assert!(reply.is_error(error), "{line}: {reply:?}");
    }
    assert_eq!(key_of(&ann.run(&format!("LOCK.ACQUIREANY 128 {} ann", keys(128)))), "k0");
}
