//! The commands that inspect and administer the nodes.

use lockgate_testkit::{Reply, eventually};

use super::queue::SMALL_LIMITS;
use crate::fixture::Fixture;
use crate::reference;

cases! {
    the_slow_log_tells_the_longest_waits_and_holds.alone().on_one_node(),
    the_statistics_count_what_happened.alone().on_one_node(),
    neither_a_standby_nor_a_renewal_counts_as_a_wait.alone().on_one_node(),
    lock_config_get_omits_secrets.with_config("max_queue = 17\n[[lock_keys]]\nmatch = 'orders:*'"),
    what_can_change_while_lockgate_runs_changes_at_once.alone().on_one_node(),
    set_changes_one_node_and_setall_changes_both.alone(),
    each_node_lists_both_and_one_of_them_leads,
    health_describes_the_node_and_each_master,
    cleanup_leaves_the_waiters_of_live_nodes.with_config(SMALL_LIMITS),
    help_has_every_command_of_the_reference,
    ending_no_guard_changes_nothing,
}

fn ending_no_guard_changes_nothing(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.acquires("orders:1", "ann");
    assert_eq!(bob.run("LOCK.ENDGUARD"), Reply::Int(0));
    assert_eq!(bob.run("LOCK.ACQUIRE orders:1 bob"), Reply::Nil);
    ann.releases("orders:1", "ann");
}

fn the_slow_log_tells_the_longest_waits_and_holds(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client3();
    assert_eq!(ann.run("LOCK.SLOWLOG LEN"), Reply::Int(0));
    ann.acquires("orders:1", "ann");
    assert_eq!(bob.run("LOCK.ACQUIRE orders:1 bob WAIT 120"), Reply::Nil);
    ann.releases("orders:1", "ann");
    assert_eq!(ann.run("LOCK.SLOWLOG LEN"), Reply::Int(2));
    let entries = bob.run("LOCK.SLOWLOG GET");
    let [hold, wait] = entries.items() else { panic!("{entries:?}") };
    for (entry, kind, owner) in [(hold, "hold", "ann"), (wait, "wait", "bob")] {
        assert_eq!((entry.field("kind").text(), entry.field("owner").text()), (kind.into(), owner.into()));
        assert_eq!(entry.field("key"), Reply::bulk("orders:1"));
        assert!(entry.field("ms").int() >= 120 && entry.field("id").int() > 0, "{entry:?}");
        assert!(entry.field("when").int() > 1_600_000_000_000);
    }
    assert_eq!(ann.run("LOCK.SLOWLOG GET 1").items().len(), 1);
    assert_eq!(ann.run("LOCK.SLOWLOG GET -1").items().len(), 2);
    assert_eq!(ann.run("LOCK.SLOWLOG RESET"), Reply::Simple("OK".into()));
    assert_eq!(ann.run("LOCK.SLOWLOG GET"), Reply::Array(vec![]));
    for (line, error) in [
        ("LOCK.SLOWLOG NOPE", "ERR unknown subcommand 'NOPE'. Try LOCK.HELP."),
        ("LOCK.SLOWLOG LEN 1", "ERR wrong number of arguments for 'lock.slowlog|len' command"),
        ("LOCK.SLOWLOG GET x", "ERR count should be greater than or equal to -1"),
        ("LOCK.SLOWLOG", "ERR wrong number of arguments for 'lock.slowlog' command"),
    ] {
        assert_eq!(ann.run(line), Reply::Error(error.into()), "{line}");
    }
}

fn neither_a_standby_nor_a_renewal_counts_as_a_wait(fixture: &Fixture) {
    let [mut ann, mut bob, mut cat] = [(); 3].map(|()| fixture.client3());
    let fence = ann.acquires("leader", "ann");
    assert_eq!(ann.run(&format!("LOCK.ACQUIRE leader ann FENCE {fence} KEEPALIVE")), Reply::Int(fence));
    assert_eq!(bob.run("LOCK.ACQUIRE leader bob WAIT 20 STANDBY"), Reply::Nil);
    assert_eq!(bob.run("LOCK.ACQUIRE leader bob WAIT 60000 ASYNC STANDBY"), Reply::Int(0));
    cat.ask_line("LOCK.ACQUIRE leader cat WAIT 60000 STANDBY");
    fixture.await_waiters("leader", 2);
    assert_eq!(ann.run("LOCK.STATS").field("queue_depth"), Reply::Int(0));
    ann.releases("leader", "ann");
    assert_eq!(bob.run("LOCK.POLL WAIT 60000").items()[0].field("event"), Reply::bulk("granted"));
    bob.releases("leader", "bob");
    cat.expect_grant();
    let stats = ann.run("LOCK.STATS");
    let counts = ["total_requests", "successful_acquires", "timeouts", "refused"].map(|name| stats.field(name).int());
    assert_eq!((counts, stats.field("wait_ms").field("count").int()), ([3, 3, 0, 0], 0), "{stats:?}");
    let kind = ann.run("LOCK.PROFILE").items()[0].clone();
    assert_eq!(["grants", "contended", "timeouts", "waited"].map(|name| kind.field(name).int()), [3, 0, 0, 0]);
}

fn the_statistics_count_what_happened(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    ann.acquires("lock:1", "ann");
    ann.run("LOCK.ACQUIREALL 2 a b ann TTL 60000");
    assert_eq!(bob.run("LOCK.ACQUIRE lock:1 cat"), Reply::Nil);
    assert_eq!(bob.run("LOCK.ACQUIRE lock:1 dan WAIT 20"), Reply::Nil);
    bob.send_waiting_acquire("lock:1", "bob");
    fixture.await_waiters("lock:1", 1);
    let mut three = fixture.client3();
    let now = three.run("LOCK.STATS");
    assert_eq!((now.field("active_locks"), now.field("queue_depth")), (Reply::Int(3), Reply::Int(1)));
    ann.releases("lock:1", "ann");
    bob.expect_grant();
    bob.releases("lock:1", "bob");
    ann.run("LOCK.RELEASEALL 2 a b ann");
    assert_eq!(ann.run("LOCK.RELEASE a ann"), Reply::Int(-1));
    let stats = three.run("LOCK.STATS");
    for (field, count) in [
        ("active_locks", 0),
        ("total_requests", 5),
        ("successful_acquires", 3),
        ("refused", 1),
        ("timeouts", 1),
        ("cancelled", 0),
        ("failed", 0),
        ("expired", 0),
        ("deadlocks", 0),
        ("queue_depth", 0),
        ("bound_locks", 0),
    ] {
        assert_eq!(stats.field(field), Reply::Int(count), "{field}: {stats:?}");
    }
    assert!(stats.field("uptime").int() >= 0 && stats.field("memory").int() > 1 << 20);
    for (field, count) in [("wait_ms", 2), ("hold_ms", 4), ("hand_over_ms", 1)] {
        let spread = stats.field(field);
        assert_eq!(spread.field("count"), Reply::Int(count), "{field}: {stats:?}");
        let number = |name: &str| match spread.field(name) {
            Reply::Double(text) => text.parse::<f64>().unwrap(),
            other => panic!("{name} of {field}: {other:?}"),
        };
        assert!(number("p50") <= number("p95") && number("p95") <= number("p99") && number("p99") <= number("max"));
        assert!(number("average") > 0.0 && number("average") <= number("max"), "{spread:?}");
    }
    // `SET NX` on a lock key is counted too.
    for reply in [Reply::Simple("OK".into()), Reply::Nil] {
        assert_eq!(ann.run("SET lock:2 token NX PX 60000"), reply);
    }
    let after = three.run("LOCK.STATS");
    for (field, count) in [("total_requests", 7), ("successful_acquires", 4), ("refused", 2), ("active_locks", 1)] {
        assert_eq!(after.field(field), Reply::Int(count), "{field}: {after:?}");
    }
    let rule = stats.field("rules").items()[0].clone();
    assert_eq!((rule.field("match").text(), rule.field("requests").int()), ("lock:*".into(), 4));
    assert_eq!(rule.field("granted"), Reply::Int(2));
    let role = stats.field("roles").items()[0].clone();
    assert_eq!((role.field("role").text(), role.field("requests").int()), ("default".into(), 5));
    // RESP2 returns the same data as flat arrays and strings.
    let flat = ann.run("LOCK.STATS");
    assert!(matches!(flat.field("wait_ms").field("p99"), Reply::Bulk(_)), "{flat:?}");
}

fn lock_config_get_omits_secrets(fixture: &Fixture) {
    let mut two = fixture.client();
    let mut three = fixture.client3();
    assert_eq!(two.call(&["LOCK.CONFIG", "GET", "max_queue"]), b"*2\r\n$9\r\nmax_queue\r\n$2\r\n17\r\n");
    assert_eq!(three.call(&["LOCK.CONFIG", "GET", "MAX_QUEUE"]), b"%1\r\n$9\r\nmax_queue\r\n$2\r\n17\r\n");
    let all = three.run("LOCK.CONFIG GET *");
    assert_eq!(all.field("default_ttl"), Reply::bulk("30s"));
    assert_eq!(all.field("links.shared"), Reply::bulk("2"));
    assert!(all.field("lock_keys").text().contains("match = \"orders:*\""), "{all:?}");
    let some = two.run("LOCK.CONFIG GET max_* links.own_max");
    assert_eq!(some.items().len(), 8, "{some:?}");
    assert_eq!(two.run("LOCK.CONFIG GET nothing*"), Reply::Array(vec![]));
}

fn what_can_change_while_lockgate_runs_changes_at_once(fixture: &Fixture) {
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    let ok = Reply::Simple("OK".into());
    assert_eq!(ann.run("LOCK.CONFIG SET default_ttl 7s max_ttl 9s"), ok);
    ann.acquires("orders:1", "ann");
    let ttl = fixture.lease_ms("orders:1");
    assert!(ttl > 5_000 && ttl <= 7_000, "{ttl}");
    assert_eq!(ann.run("LOCK.EXTEND orders:1 ann 9000"), Reply::Int(1));
    ann.run("LOCK.EXTEND orders:1 ann 60000");
    assert!(fixture.lease_ms("orders:1") <= 9_000);
    assert_eq!(ann.run("LOCK.CONFIG SET max_wait 30ms"), ok);
    assert_eq!(bob.run("LOCK.ACQUIRE orders:1 bob WAIT 60000"), Reply::Nil);
    assert_eq!(ann.run("LOCK.CONFIG SET max_wait 10m"), ok);
    assert_eq!(ann.run("LOCK.CONFIG SET max_queue 1"), ok);
    bob.send_waiting_acquire("orders:1", "bob");
    fixture.await_waiters("orders:1", 1);
    assert!(fixture.client().run("LOCK.ACQUIRE orders:1 cat WAIT 60000").is_error("QUEUEFULL"));
    assert_eq!(ann.run("LOCK.CONFIG SET max_queue 2"), ok, "also for a line that stands");
    let mut cat = fixture.client();
    cat.send_waiting_acquire("orders:1", "cat");
    fixture.await_waiters("orders:1", 2);
    assert_eq!(ann.run("LOCK.CONFIG SET log.level debug"), ok);
    assert_eq!(ann.run("LOCK.CONFIG GET log.level").field("log.level"), Reply::bulk("debug"));
    for (line, error) in [
        (
            "LOCK.CONFIG SET listen 127.0.0.1:1",
            "ERR listen cannot change while Lockgate runs; change the configuration file and restart",
        ),
        ("LOCK.CONFIG SET defualt_ttl 5s", "ERR unknown key 'defualt_ttl'; did you mean default_ttl?"),
        (
            "LOCK.CONFIG SET max_ttl 1s",
            "ERR default_ttl (7s) is longer than max_ttl (1s); lower default_ttl or raise max_ttl",
        ),
        ("LOCK.CONFIG SET max_ttl", "ERR wrong number of arguments for 'lock.config|set' command"),
        ("LOCK.CONFIG SET max_ttl 1s max_wait", "ERR wrong number of arguments for 'lock.config|set' command"),
        ("LOCK.CONFIG GET", "ERR wrong number of arguments for 'lock.config' command"),
        ("LOCK.CONFIG NOPE x", "ERR unknown subcommand 'NOPE'. Try LOCK.HELP."),
    ] {
        assert_eq!(ann.run(line), Reply::Error(error.into()), "{line}");
    }
    assert!(ann.run("LOCK.CONFIG SET max_queue 0").is_error("ERR max_queue: 0 is out of range"));
}

fn set_changes_one_node_and_setall_changes_both(fixture: &Fixture) {
    let mut clients = fixture.nodes().map(|node| node.client());
    for (line, expected) in
        [("LOCK.CONFIG SETALL max_queue 7", ["7", "7"]), ("LOCK.CONFIG SET max_queue 8", ["8", "7"])]
    {
        assert_eq!(clients[0].run(line).text(), "OK");
        let values = clients.each_mut().map(|client| client.run("LOCK.CONFIG GET max_queue").field("max_queue").text());
        assert_eq!(values, expected, "{line}");
    }
}

fn each_node_lists_both_and_one_of_them_leads(fixture: &Fixture) {
    for (node, id) in fixture.nodes().into_iter().zip(["n0", "n1"]) {
        let mut client = node.client();
        let ids_with = |nodes: &Reply, flag: &str| {
            Vec::from_iter(
                nodes
                    .items()
                    .iter()
                    .filter(|node| node.field(flag) == Reply::Int(1))
                    .map(|node| node.field("id").text()),
            )
        };
        let nodes = eventually("one node leads", || {
            Some(client.run("LOCK.NODES")).filter(|nodes| ids_with(nodes, "is_leader").len() == 1)
        });
        assert_eq!(nodes.items().len(), 2);
        assert_eq!(ids_with(&nodes, "is_self"), [id]);
    }
}

fn health_describes_the_node_and_each_master(fixture: &Fixture) {
    for (node, id) in fixture.nodes().into_iter().zip(["n0", "n1"]) {
        let mut client = node.client();
        let health = eventually("the upstream has been checked", || {
            Some(client.run("LOCK.HEALTH")).filter(|health| health.field("server") != Reply::Nil)
        });
        assert_ne!(health.field("status").text(), "down", "{health:?}");
        assert_eq!(health.field("node").text(), id);
        assert_eq!(health.field("upstreams").items().len(), fixture.upstream.masters().len());
    }
}

/// A new node answers only after `nodes.timeout`.
fn cleanup_leaves_the_waiters_of_live_nodes(fixture: &Fixture) {
    let mut ann = fixture.node(0).client();
    ann.acquires("job", "ann");
    let mut bob = fixture.node(1).enqueue("job", "bob", "");
    assert_eq!(ann.run("LOCK.CLEANUP"), Reply::Int(0));
    ann.releases("job", "ann");
    bob.expect_grant();
}

fn help_has_every_command_of_the_reference(fixture: &Fixture) {
    let help = fixture.client().run("LOCK.HELP");
    let listed = Vec::from_iter(help.items().iter().map(|line| line.text().split(' ').next().unwrap().to_owned()));
    for command in reference::documented().iter().filter(|usage| usage.starts_with("LOCK.") && !usage.contains(' ')) {
        assert!(listed.contains(command), "{command}");
    }
    let transfer = "LOCK.TRANSFER <key> <from> <to> [TTL <ms>] [FENCE <fence>]";
    assert!(help.items().contains(&Reply::Simple(transfer.into())), "{help:?}");
}
