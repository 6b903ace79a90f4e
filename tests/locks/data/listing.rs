//! Lists find the locks without reading data, and the HTTP API shows none.

use super::*;

const FILL: &str = "for i = 1, 20000 do redis.call('set', KEYS[1] .. i, 'x', 'EX', 3600) end";

/// How many keys were read, as strings or for their type.
fn read_count(server: &RedisServer) -> i64 {
    let info = server.wire().run("INFO commandstats").text();
    let calls = |name| info.split_once(&format!("cmdstat_{name}:calls="))?.1.split(',').next()?.parse::<i64>().ok();
    ["get", "getrange", "pttl", "type"].into_iter().filter_map(calls).sum()
}

#[test]
fn the_first_page_has_the_locks_of_all_nodes_and_no_data_is_read() {
    for config in ["", DETECT] {
        let fixture = two_nodes(config);
        script(&mut fixture.server.wire(), FILL, &["cache:"]);
        let mut expected = Vec::new();
        for number in 0..10 {
            fixture.client(number % 2).acquires(&format!("job:{number}"), "ann");
            expected.push(format!("job:{number}"));
        }
        let reads_before = read_count(&fixture.server);
        assert_eq!(fixture.client(0).run("LOCK.LIST 0").items()[1].items().len(), 10);
        assert_eq!(listed_keys(&fixture.nodes[1]), expected);
        let (_, table) = run_lockgate(&["top", "--connect", &fixture.nodes[0].addr().to_string()]);
        assert_eq!(table.matches("job:").count(), 10, "{table}");
        assert!(read_count(&fixture.server) - reads_before < 2000);
    }
}

#[test]
fn a_lock_whose_node_has_crashed_is_still_listed() {
    let mut fixture = two_nodes("nodes.heartbeat = '100ms'\n");
    script(&mut fixture.server.wire(), FILL, &["cache:"]);
    assert!(fixture.client(1).run(&format!("LOCK.ACQUIRE job ann TTL {LEASE_MS}")).int() > 0);
    fixture.nodes[1].kill();
    eventually("the peer lists it", || (listed_keys(&fixture.nodes[0]) == ["job"]).then_some(()));
    let later = start_node(&fixture.server, "");
    eventually("a new node lists it", || (listed_keys(&later) == ["job"]).then_some(()));
}

#[test]
fn data_is_shown_by_name_to_a_client_and_not_over_http() {
    for config in ["", DETECT] {
        let server = RedisServer::start();
        let node = start_node(&server, config);
        let mut client = node.wire();
        assert_eq!(client.run(&set_nx("session:1", "secret")), ok());
        assert_eq!(client.run("LOCK.INFO session:1").field("owner").text(), token("secret"));
        for path in ["/api/locks", "/api/locks/session:1", "/api/locks/session:1/history", "/api/stats"] {
            let body = Admin::of(&node).ask("GET", path).body;
            assert!(!body.contains("secret"), "{path}: {body}");
        }
    }
}
