//! A recovery loses nothing, even if a rule takes data for locks.

use super::*;

/// Restarts the server from its last snapshot, and waits until both nodes have recovered it.
pub(super) fn restart_and_recover(fixture: &mut MultiNodeFixture) {
    fixture.server.restart();
    for node in &fixture.nodes {
        eventually("the node grants again", || {
            let mut client = node.wire();
            client.ask_line("LOCK.ACQUIRE probe ann TTL 1");
            let reply = Reply::parse(&client.try_frame(std::time::Duration::from_secs(30)).ok()?);
            matches!(reply, Reply::Int(_)).then_some(())
        });
    }
    for node in &fixture.nodes {
        assert_eq!(node.wire().run("LOCK.STATS").field("reclaim_conflicts"), Reply::Int(0));
    }
}

fn save(fixture: &MultiNodeFixture) {
    assert_eq!(fixture.server.wire().run("SAVE"), ok());
}

#[test]
fn a_restart_that_loses_nothing_changes_no_key() {
    let mut fixture = two_nodes(DECLARE_ALL);
    let mut client = fixture.client(0);
    let mut direct = fixture.server.wire();
    let many: Vec<String> = (0..100).map(|number| format!("paid:{number}")).collect();
    many.iter().for_each(|key| assert_eq!(client.run(&format!("SET {key} 1 NX EX 3600")), ok()));
    assert_eq!(client.run(&format!("DEL {}", many.join(" "))), Reply::Int(100));
    for line in [
        "SET seats 10 NX EX 3600",
        "DECR seats",
        "INCR seats",
        "SET hits 0 NX EX 3600",
        "INCR hits",
        "SET lock:x 1 NX EX 300",
        "DEL lock:x",
    ] {
        assert!(!client.run(line).is_error(""), "{line}");
    }
    assert_eq!(direct.run("SET lock:x 1 NX EX 300"), ok());
    let read_all = |wire: &mut Wire| {
        ["seats", "hits", "lock:x"]
            .map(|key| (wire.run(&format!("GET {key}")), wire.run(&format!("PEXPIRETIME {key}"))))
    };
    let before = read_all(&mut direct);
    save(&fixture);
    restart_and_recover(&mut fixture);
    assert_eq!(read_all(&mut fixture.server.wire()), before);
    assert_eq!(fixture.server.wire().run("KEYS paid:*").items(), []);
}

#[test]
fn only_a_token_that_was_released_with_it_is_deleted_again() {
    let mut fixture = two_nodes(DECLARE_ALL);
    let mut client = fixture.client(0);
    for key in ["released", "released-elsewhere", "deleted"] {
        assert_eq!(client.run(&set_nx(key, "ann")), ok());
    }
    assert_eq!(client.run("SET paid x NX EX 86400"), ok());
    save(&fixture);
    release(&mut client, "released", "ann");
    release(&mut fixture.client(1), "released-elsewhere", "ann");
    assert_eq!(client.run("DEL deleted paid"), Reply::Int(2));
    restart_and_recover(&mut fixture);
    let exists = |key| fixture.server.wire().run(&format!("EXISTS {key}")).int();
    assert_eq!(["released", "released-elsewhere", "deleted", "paid"].map(exists), [0, 0, 1, 1]);
}

#[test]
fn a_key_that_was_changed_through_any_node_is_restored_as_it_was_left() {
    let mut fixture = two_nodes(DECLARE_ALL);
    save(&fixture);
    assert_eq!(fixture.client(0).run(&set_nx("unchanged", "ann")), ok());
    // The second node learns that it has a peer with leases.
    assert_eq!(fixture.client(1).run(&set_nx("also-unchanged", "ann")), ok());
    let changes =
        ["INCR {}", "APPEND {} 0", "SETRANGE {} 0 7", "MSET {} 5", "PERSIST {}", "RENAME {} other", "GETDEL {}"];
    for (number, (change, node)) in changes.iter().flat_map(|change| [(change, 0), (change, 1)]).enumerate() {
        for is_queued in [false, true] {
            let key = format!("changed:{number}:{is_queued}");
            assert_eq!(fixture.client(0).run(&format!("SET {key} 1 NX EX 3600")), ok());
            let change = change.replace("{}", &key);
            let mut client = fixture.client(node);
            let lines = if is_queued { vec!["MULTI", &change, "EXEC"] } else { vec![&change[..]] };
            lines.iter().for_each(|line| assert!(!client.run(line).is_error(""), "{line}"));
        }
    }
    // The later changes have left no expiry, or no key.
    let keys: Vec<_> =
        (0..14).flat_map(|number| [false, true].map(|is_queued| format!("changed:{number}:{is_queued}"))).collect();
    let read_all = format!("MGET {}", keys.join(" "));
    let mut expected = fixture.server.wire().run(&read_all).items().to_vec();
    expected[12..].fill(Reply::Nil);
    restart_and_recover(&mut fixture);
    let mut direct = fixture.server.wire();
    assert_eq!(direct.run(&read_all).items(), expected);
    assert_eq!(direct.run("EXISTS unchanged also-unchanged"), Reply::Int(2));
}

#[test]
fn detected_locks_are_restored_and_data_is_not() {
    let mut fixture = two_nodes(DETECT);
    save(&fixture);
    for key in ["order:1", "session:1"] {
        assert_eq!(fixture.client(1).run(&set_nx(key, "ann")), ok());
    }
    detect(&fixture.nodes, "order:2", "order:*");
    assert_eq!(fixture.client(0).run(&set_nx("order:3", "bob")), ok());
    eventually("both are listed", || (listed_keys(&fixture.nodes[0]) == ["order:1", "order:3"]).then_some(()));
    eventually("the second node has found its holder", || {
        (fixture.client(1).run("LOCK.STATS").field("active_locks") == Reply::Int(1)).then_some(())
    });
    restart_and_recover(&mut fixture);
    let values = fixture.server.wire().run("MGET order:1 order:2 order:3 session:1");
    assert_eq!(values.items(), [Reply::bulk(token("ann")), Reply::Nil, Reply::bulk(token("bob")), Reply::Nil]);
    eventually("the family is stored again", || {
        (fixture.server.wire().run("HLEN lockgate:detected").int() == 2).then_some(())
    });
}

#[test]
fn a_flush_through_another_node_is_not_undone() {
    let mut fixture = two_nodes(DECLARE_ALL);
    assert_eq!(fixture.client(0).run(&set_nx("saved", "ann")), ok());
    save(&fixture);
    assert_eq!(fixture.client(0).run(&set_nx("later", "ann")), ok());
    assert_eq!(fixture.client(1).run("FLUSHALL"), ok());
    // Redis may answer the flush before it reports it. The list asks the first node on the link that gets that report.
    assert!(listed_keys(&fixture.nodes[1]).is_empty());
    restart_and_recover(&mut fixture);
    assert_eq!(fixture.server.wire().run("MGET saved later").items(), [Reply::bulk(token("ann")), Reply::Nil]);
}

#[test]
fn a_lock_that_was_extended_through_a_peer_stays_protected_when_its_node_stops() {
    let mut fixture = two_nodes(DETECT);
    save(&fixture);
    detect(&fixture.nodes, "order:1", "order:*");
    assert_eq!(fixture.client(0).run(&set_nx("order:2", "ann")), ok());
    assert_eq!(script(&mut fixture.client(1), EXTEND, &["order:2", &token("ann"), "7200000"]), Reply::Int(1));
    let mut stopped = fixture.nodes.remove(0);
    stopped.terminate();
    stopped.exit();
    assert_eq!(listed_keys(&fixture.nodes[0]), ["order:2"]);
    restart_and_recover(&mut fixture);
    assert!(fixture.server.wire().run("PTTL order:2").int() > 3_600_000);
}

#[test]
fn a_placeholder_that_a_cached_value_has_replaced_is_data() {
    const FILL: &str =
        "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('set', KEYS[1], ARGV[2], 'PX', 3600000) end";
    let mut fixture = two_nodes(DETECT);
    detect(&fixture.nodes, "user:0", "user:*");
    save(&fixture);
    let mut clients = [fixture.client(0), fixture.client(1)];
    let values = [r#"{"name": "Ann"}"#.to_owned(), "7".to_owned(), "x".repeat(100_000)];
    for (number, (value, filler)) in values.iter().flat_map(|value| [(value, 0), (value, 1)]).enumerate() {
        let key = format!("user:{}", number + 1);
        assert_eq!(clients[0].run(&set_nx(&key, "first")), ok());
        assert_eq!(script(&mut clients[filler], FILL, &[&key, &token("first"), value]), ok());
    }
    assert_eq!(clients[0].run(&set_nx("user:99", "first")), ok());
    for node in &fixture.nodes {
        assert_eq!(listed_keys(node), ["user:99"]);
        assert_eq!(Admin::of(node).get("/api/health")["unprotected_locks"], 0);
    }
    restart_and_recover(&mut fixture);
    assert_eq!(fixture.server.wire().run("KEYS user:*").items(), [Reply::bulk("user:99")]);
}
