//! The history and the profile say only what a node knows, and name what they lack.

use lockgate_testkit::deployment::await_discovery;
use lockgate_testkit::{Lockgate, RedisServer, Reply, Wire, eventually};

fn start(server: &RedisServer, id: &str, config: &str) -> Lockgate {
    Lockgate::for_server_with(server, &format!("nodes.id = '{id}'\n{config}"))
}

fn stop(mut node: Lockgate) {
    node.terminate();
    node.exit();
}

fn events(wire: &mut Wire, query: &str) -> Vec<String> {
    let describe = |event: &Reply| match event.field("event").text() {
        notice if notice.starts_with("history_") => format!("{notice} {}", event.field("node").text()),
        kind => format!("{kind} {}", event.field("owner").text()),
    };
    wire.run(&format!("LOCK.HISTORY {query}")).items().iter().map(describe).collect()
}

fn family(wire: &mut Wire, pattern: &str) -> Option<Reply> {
    wire.run("LOCK.PROFILE").items().iter().find(|family| family.field("pattern").text() == pattern).cloned()
}

#[test]
fn a_release_through_a_node_that_has_stopped_is_no_expiry_and_that_node_is_named() {
    let server = RedisServer::start();
    let nodes = ["a", "b"].map(|id| start(&server, id, ""));
    await_discovery(&nodes);
    let [a, b] = nodes;
    let mut wire = a.wire();
    for (key, mode) in [("job", ""), ("pool", " LIMIT 2")] {
        wire.run(&format!("LOCK.ACQUIRE {key} ann TTL 3000{mode}"));
        assert_eq!(b.wire().run(&format!("LOCK.RELEASE {key} ann")), Reply::Int(1));
    }
    wire.run("LOCK.ACQUIRE forgotten bob TTL 3000");
    stop(b);
    let expected = ["expired bob", "acquired bob", "history_missing b"];
    eventually("a real expiry is still shown", || (events(&mut wire, "forgotten") == expected).then_some(()));
    for key in ["job", "pool"] {
        assert_eq!(events(&mut wire, key), ["acquired ann", "history_missing b"]);
    }
    let now_ms = wire.run("LOCK.STATS").field("now").int();
    assert_eq!(events(&mut wire, &format!("job SINCE {now_ms}")), [""; 0], "it is not held any more");
    for command in ["LOCK.PROFILE", "LOCK.DEADLOCKS"] {
        assert_eq!(wire.run(command).items()[0].field("missing_nodes").items(), [Reply::bulk("b")], "{command}");
    }
    let _b = start(&server, "b", "");
    let expected = ["acquired ann", "history_start b"];
    eventually("its new history begins later", || (events(&mut wire, "job") == expected).then_some(()));
    assert_eq!(wire.run("LOCK.PROFILE").items()[0].field("missing_nodes").items(), [Reply::bulk("b")]);
    eventually("it is not taken for silent", || wire.run("LOCK.DEADLOCKS").items().is_empty().then_some(()));
}

#[test]
fn a_wait_counts_while_it_lasts_under_the_key_that_holds_it_up() {
    let server = RedisServer::start();
    let node = start(&server, "a", "");
    let mut wire = node.wire();
    let mut waiter = node.wire();
    wire.run("LOCK.ACQUIRE ledger:1 ann TTL 600000");
    waiter.ask_line("LOCK.ACQUIREALL 2 basket:1 ledger:1 bob WAIT 600000");
    eventually("the wait counts", || {
        family(&mut wire, "ledger:*").filter(|ledger| ledger.field("waited").int() >= 200)
    });
    wire.run("LOCK.RELEASE ledger:1 ann");
    assert_eq!(waiter.reply().items().len(), 2);
    wire.run("LOCK.RELEASE basket:1 bob");
    assert_eq!(wire.run("LOCK.ACQUIREALL 2 basket:1 ledger:1 cat WAIT 50"), Reply::Nil);
    let figures = |family: Reply| {
        [family.field("contended").int(), family.field("timeouts").int(), family.field("waited").int().min(200)]
    };
    assert_eq!(
        ["basket:*", "ledger:*"].map(|pattern| figures(family(&mut wire, pattern).unwrap())),
        [[0, 0, 0], [1, 1, 200]]
    );
}

#[test]
fn an_overlap_is_found_on_a_counted_lock_and_after_a_restart_with_an_audit_log() {
    for restarts in [false, true] {
        let server = RedisServer::start();
        let folder = tempfile::tempdir().unwrap();
        let config = format!("audit.file = {:?}", folder.path().join("audit.jsonl"));
        let mut node = start(&server, "a", &config);
        let locks = [("job", "", "overlap"), ("single", " LIMIT 1", "overlap"), ("pair", " LIMIT 2", "overrun")];
        for (key, mode, _) in locks {
            node.wire().run(&format!("LOCK.ACQUIRE {key} ann TTL 1000{mode}"));
        }
        if restarts {
            stop(node);
            node = start(&server, "a", &config);
        }
        let mut wire = node.wire();
        for (key, mode, expected) in locks {
            eventually("the lease ends", || {
                (wire.run(&format!("LOCK.INFO {key}")).field("held") == Reply::Int(0)).then_some(())
            });
            assert!(wire.run(&format!("LOCK.ACQUIRE {key} bob TTL 600000 WAIT 60000{mode}")).int() > 0);
            assert_ne!(wire.run(&format!("LOCK.RELEASE {key} ann")), Reply::Int(1));
            if restarts && expected == "overrun" {
                continue;
            }
            let is_late = |event: &&Reply| event.field("event").text().starts_with("over");
            let late =
                eventually(key, || wire.run(&format!("LOCK.HISTORY {key}")).items().iter().find(is_late).cloned());
            assert_eq!(late.field("event").text(), expected, "{key}");
            assert_eq!(late.maybe_field("other_owner"), (expected == "overlap").then(|| Reply::bulk("bob")), "{key}");
        }
    }
}

#[test]
fn a_release_that_only_an_absent_nodes_audit_log_has_makes_no_overlap() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let start_node = |id: &str| start(&server, id, &format!("audit.file = {:?}", folder.path().join(id)));
    let nodes = ["a", "b"].map(start_node);
    await_discovery(&nodes);
    nodes[0].wire().run("LOCK.ACQUIRE job ann TTL 60000").int();
    assert_eq!(nodes[1].wire().run("LOCK.RELEASE job ann"), Reply::Int(1));
    nodes.into_iter().for_each(stop);
    let node = start_node("a");
    let mut wire = node.wire();
    wire.run("LOCK.ACQUIRE job bob TTL 600000 WAIT 60000").int();
    assert_eq!(wire.run("LOCK.RELEASE job ann"), Reply::Int(0));
    // Late calls are judged in order.
    wire.run("LOCK.ACQUIRE late ann TTL 1000").int();
    wire.run("LOCK.ACQUIRE late bob WAIT 60000").int();
    wire.run("LOCK.RELEASE late ann");
    let overlap = "overlap ann".to_owned();
    eventually("a real overlap is shown", || events(&mut wire, "late").contains(&overlap).then_some(()));
    assert!(!events(&mut wire, "job").contains(&overlap));
}

#[test]
fn who_matches_the_owner_or_the_client_on_any_node() {
    let server = RedisServer::start();
    let nodes = ["a", "b"].map(|id| start(&server, id, ""));
    await_discovery(&nodes);
    let mut named = nodes[1].wire();
    named.run("CLIENT SETNAME payroll-7");
    named.run("LOCK.ACQUIRE job:1 ann");
    let mut wire = nodes[0].wire();
    wire.run("LOCK.ACQUIRE job:2 team-payroll");
    wire.run("LOCK.ACQUIRE job:3 cat");
    let mut found = events(&mut wire, "* GLOB WHO *payroll*");
    found.retain(|event| !event.starts_with("history_"));
    assert_eq!(found, ["acquired team-payroll", "acquired ann"]);
    assert!(wire.run("LOCK.HISTORY * GLOB WHO a OWNER b").is_error("ERR"));
}

#[test]
fn a_freeze_with_a_pasted_space_is_refused() {
    let server = RedisServer::start();
    let node = start(&server, "a", "");
    let mut wire = node.wire();
    for pattern in ["deploy:* ", " deploy:*", "deploy:*\n", "deploy:*\u{a0}", "\u{feff}deploy:*"] {
        assert!(
            Reply::parse(&wire.call(&["LOCK.FREEZE", pattern, "x"])).is_error("ERR the pattern begins or ends"),
            "{pattern:?}"
        );
    }
    assert_eq!(Reply::parse(&wire.call(&["LOCK.FREEZE", "nightly job[ ]", "x"])).text(), "OK");
}
