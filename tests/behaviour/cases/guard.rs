//! `LOCK.GUARD`.

use lockgate_testkit::{Reply, eventually};

use super::shared::hold;
use crate::exclusions::{DATABASES, GUARD};
use crate::fixture::Fixture;

const FENCED: &str = "FENCED ";

cases! {
    a_guarded_command_runs_while_its_fence_holds_and_not_a_moment_longer.in_one_slot().except(GUARD),
    a_lock_without_a_fence_guards_nothing.in_one_slot().except(GUARD),
    writes_under_a_guard_keep_the_order_of_the_fences.in_one_slot().except(GUARD),
    a_guard_follows_its_own_hold_while_others_come_and_go.in_one_slot().except(GUARD),
    a_guarded_write_runs_unless_the_upstream_excludes_guards.in_one_slot(),
    a_guarded_reply_is_the_commands_own_byte_for_byte.in_one_slot().except(GUARD),
    what_blocks_subscribes_or_is_about_the_connection_is_not_guarded.in_one_slot().except(GUARD),
    a_guard_serves_connections_that_watch_subscribe_or_select.in_one_slot().except(GUARD),
    guards_leave_nothing_on_the_links_they_borrow.alone().in_one_slot().except(GUARD),
}

fn guarded(fence: i64, line: &str) -> String {
    format!("LOCK.GUARD orders:1 {fence} {line}")
}

fn a_guarded_command_runs_while_its_fence_holds_and_not_a_moment_longer(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let fence = ann.acquires("orders:1", "ann");
    assert_eq!(ann.run(&guarded(fence, "SET balance 10")), Reply::Simple("OK".into()));
    assert_eq!(bob.run(&guarded(fence, "INCRBY balance 5")), Reply::Int(15));
    assert!(ann.run(&guarded(fence + 1, "SET balance 0")).is_error(FENCED));
    ann.releases("orders:1", "ann");
    let reported = ann.run(&guarded(fence, "SET balance 0"));
    assert_eq!(reported, Reply::Error(format!("FENCED stale token {fence}: 'orders:1' is not held")));
    bob.acquires("orders:1", "bob");
    assert!(ann.run(&guarded(fence, "SET balance 0")).is_error(FENCED));
    assert_eq!(bob.run("GET balance"), Reply::bulk("15"));
}

fn a_lock_without_a_fence_guards_nothing(fixture: &Fixture) {
    let mut client = fixture.client();
    fixture.direct_client().run("SET lock:1 somebody NX PX 60000");
    fixture.direct_client().run("SET data something");
    fixture.direct_client().run("LPUSH list a");
    assert!(client.run("LOCK.GUARD lock:1 1 SET k v").is_error(FENCED));
    assert_eq!(client.run("LOCK.GUARD data 1 SET k v"), Reply::Error("ERR 'data' is not a lock".into()));
    assert!(client.run("LOCK.GUARD list 1 SET k v").is_error("WRONGTYPE"));
    assert!(client.run("LOCK.GUARD nothing 1 SET k v").is_error(FENCED));
    assert_eq!(client.run("EXISTS k"), Reply::Int(0));
}

fn writes_under_a_guard_keep_the_order_of_the_fences(fixture: &Fixture) {
    std::thread::scope(|scope| {
        for worker in 0..4 {
            let mut client = fixture.client();
            let mut late = fixture.client();
            scope.spawn(move || {
                let owner = format!("worker-{worker}");
                for _ in 0..60 {
                    let fence = client.run(&format!("LOCK.ACQUIRE orders:1 {owner} WAIT 60000")).int();
                    let push = guarded(fence, &format!("RPUSH log {fence}"));
                    client.run(&push).int();
                    // These writes race with the hand-over to the next holder.
                    late.ask_lines(&[&push, &push, &push]);
                    client.releases("orders:1", &owner);
                    for _ in 0..3 {
                        let reply = late.reply();
                        assert!(matches!(reply, Reply::Int(_)) || reply.is_error(FENCED), "{reply:?}");
                    }
                }
            });
        }
    });
    let log: Vec<i64> = fixture
        .direct_client()
        .run("LRANGE log 0 -1")
        .items()
        .iter()
        .map(|fence| fence.text().parse().unwrap())
        .collect();
    assert!(!log.is_empty() && log.is_sorted(), "{log:?}");
}

fn a_guard_follows_its_own_hold_while_others_come_and_go(fixture: &Fixture) {
    let mut ann = fixture.node(0).client();
    let mut other = fixture.node(1).client();
    let fence = hold(&mut ann, "k", "ann", "SHARED");
    let increment = format!("LOCK.GUARD k {fence} INCR count");
    std::thread::scope(|scope| {
        let writes = scope.spawn(|| (1..=300).for_each(|count| assert_eq!(ann.run(&increment), Reply::Int(count))));
        while !writes.is_finished() {
            hold(&mut other, "k", "bob", "SHARED");
            other.releases("k", "bob");
        }
    });
    for end in ["LOCK.RELEASE k ann", "LOCK.TRANSFER k ann cat", "LOCK.EXTEND k ann 1000", "LOCK.FORCE k"] {
        let increment = format!("LOCK.GUARD k {} INCR count", hold(&mut ann, "k", "ann", "SHARED"));
        hold(&mut other, "k", "bob", "SHARED");
        ann.run(&increment).int();
        other.run(end).int();
        eventually("the hold has ended", || other.run("LOCK.HOLDERS k OWNER ann").items().is_empty().then_some(()));
        assert!(ann.run(&increment).is_error("FENCED"), "{end}");
    }
}

fn a_guarded_write_runs_unless_the_upstream_excludes_guards(fixture: &Fixture) {
    let mut ann = fixture.client();
    let fence = ann.acquires("orders:1", "ann");
    let reply = ann.run(&guarded(fence, "INCR count"));
    assert_eq!(reply.is_error("ERR"), !fixture.supports(GUARD), "{reply:?}");
    assert_eq!(ann.run("EXISTS count").int(), i64::from(fixture.supports(GUARD)));
}

fn a_guarded_reply_is_the_commands_own_byte_for_byte(fixture: &Fixture) {
    let mut client = fixture.client();
    let big = format!("SET big {}", "X".repeat(3_000_000));
    for line in ["HSET h a 1 b 2", "ZADD z 1.5 a 2 b", "RPUSH l a b c", "SET text some", &big] {
        client.run(line);
    }
    let fence = client.acquires("orders:1", "ann");
    for resp in ["2", "3"] {
        client.call(&["HELLO", resp]);
        for line in [
            "GET text",
            "GET nothing",
            "GET big",
            "HGETALL h",
            "ZRANGE z 0 -1 WITHSCORES",
            "LRANGE l 0 -1",
            "LPOP none",
            "LPOP none 2",
            "EXISTS text",
            "DEL none",
            "TYPE h",
            "SISMEMBER none a",
            "ZSCORE z a",
            "EVAL return{1,{2,'x'},false} 0",
            "EVAL return{err='MINE_no'} 0",
            "EVAL return(9007199254740993) 0",
            // Errors must match too, including those of malformed commands.
            "HGET text f",
            "INCR text",
            "GET",
            "SET text",
            "NOSUCH a b",
            "OBJECT NOSUCH text",
            "CONFIG GET maxmemory",
        ] {
            let [own, reply] = [line, &guarded(fence, line)].map(|line| client.call(&Vec::from_iter(line.split(' '))));
            assert!(own == reply, "{line}: {:?} for {:?}", Reply::parse(&reply), Reply::parse(&own));
        }
        client.assert_no_pending_reply();
    }
}

fn what_blocks_subscribes_or_is_about_the_connection_is_not_guarded(fixture: &Fixture) {
    let mut client = fixture.client();
    let fence = client.acquires("orders:1", "ann");
    for line in [
        "BLPOP l 0",
        "BRPOPLPUSH a b 0",
        "XREAD BLOCK 0 STREAMS s $",
        "WAIT 0 0",
        "SUBSCRIBE ch",
        "PSUBSCRIBE ch*",
        "MONITOR",
        "MULTI",
        "EXEC",
        "DISCARD",
        "WATCH k",
        "UNWATCH",
        "SELECT 1",
        "AUTH x",
        "HELLO 3",
        "CLIENT SETNAME x",
        "RESET",
        "QUIT",
        "LOCK.INFO orders:1",
        "LOCK.RELEASE orders:1 ann",
        "LOCK.GUARD orders:1 1 GET k",
    ] {
        let name = line.split(' ').next().unwrap().to_lowercase();
        let reply = client.run(&guarded(fence, line));
        assert!(reply.is_error(&format!("ERR Command '{name}' not allowed under LOCK.GUARD")), "{line}: {reply:?}");
    }
    assert_eq!(client.run(&guarded(fence, "SET k v")), Reply::Simple("OK".into()));
    for line in ["LOCK.GUARD orders:1 x GET k", "LOCK.GUARD orders:1 0 GET k", "LOCK.GUARD orders:1 -1 GET k"] {
        assert!(client.run(line).is_error("ERR FENCE must be an integer"), "{line}");
    }
}

fn a_guard_serves_connections_that_watch_subscribe_or_select(fixture: &Fixture) {
    let mut client = fixture.client3();
    if fixture.supports(DATABASES) {
        client.run("SELECT 4");
    }
    client.run("WATCH other");
    let fence = client.acquires("orders:1", "ann");
    client.run("SUBSCRIBE ch");
    assert_eq!(client.run(&guarded(fence, "SET k v")).text(), "OK");
    assert_eq!(client.run("GET k"), Reply::bulk("v"));
    client.ask_lines(&["CLIENT REPLY SKIP", &guarded(fence, "SET k x")]);
    assert_eq!(client.run("GET k"), Reply::bulk("x"));
}

fn guards_leave_nothing_on_the_links_they_borrow(fixture: &Fixture) {
    let mut client = fixture.client();
    let fence = client.acquires("orders:1", "ann");
    for round in 0..50 {
        assert_eq!(client.run(&guarded(fence, &format!("SET k {round}"))).text(), "OK");
        assert!(client.run(&guarded(fence + 1, "SET k no")).is_error(FENCED));
        assert!(client.run(&guarded(fence, "SET k")).is_error("ERR wrong number"));
    }
    for links in fixture.direct_client().run_on_each("CLIENT LIST").iter().map(Reply::text) {
        assert!(links.lines().count() < 40 && !links.contains("multi=0") && !links.contains("multi=1"), "{links}");
    }
}
