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

/// Polls as a library does, and returns the entry of `key` once the list has it with both waiters.
fn poll_until_listed(fixture: &MultiNodeFixture, key: &str, tokens: [&[u8]; 2]) -> Reply {
    let mut clients = [0, 1].map(|node| fixture.client(node));
    eventually("the key is listed with its waiters", || {
        for (client, token) in clients.iter_mut().zip(tokens) {
            let reply = client.call(&[b"SET", key.as_bytes(), token, b"EX", b"600", b"NX"]);
            assert_eq!(Reply::parse(&reply), Reply::Nil);
        }
        let list = clients[0].run("LOCK.LIST 0 COUNT 1000");
        let is_wanted = |lock: &&Reply| lock.field("key") == Reply::bulk(key) && lock.field("waiters").int() == 2;
        list.items()[1].items().iter().find(is_wanted).cloned()
    })
}

#[test]
fn a_key_with_waiters_is_listed_whoever_holds_it() {
    let fixture = two_nodes(DETECT);
    let mut client = fixture.client(0);
    let mut direct = fixture.server.wire();
    direct.run(&format!("SET job:1 {} EX 600", token("ann")));
    client.run("SET job:2 1 NX EX 600");
    client.run(r#"SET job:3 {"secret":1} EX 600"#);
    for (key, owner) in [("job:1", &*token("ann")), ("job:2", "1"), ("job:3", "")] {
        let lock = poll_until_listed(&fixture, key, [token("bob").as_bytes(), token("cem").as_bytes()]);
        assert_eq!((lock.field("held"), lock.field("owner")), (Reply::Int(1), Reply::bulk(owner)));
    }
}

#[test]
fn waiters_with_tokens_that_java_has_serialized_show_a_lock() {
    let fixture = two_nodes(DETECT);
    let [ann, bob, cem] =
        ["ann", "bob", "cem"].map(|name| [b"\xac\xed\x00\x05t\x00\x14", token(name).as_bytes()].concat());
    fixture.client(0).call(&[&b"SET"[..], b"job:1", &ann, b"EX", b"600", b"NX"]);
    assert_eq!(poll_until_listed(&fixture, "job:1", [&bob, &cem]).field("held"), Reply::Int(1));
}

#[test]
fn a_key_that_is_free_between_two_holders_stays_in_the_list() {
    let fixture = two_nodes("lock_keys = [{ match = 'job:*', poll_ticket = '1m' }]");
    let mut holder = fixture.client(0);
    let mut waiter = fixture.client(1);
    assert_eq!(holder.run(&set_nx("job:1", "ann")), ok());
    assert_eq!(waiter.run(&set_nx("job:1", "bob")), Reply::Nil);
    release(&mut holder, "job:1", "ann");
    let list = holder.run("LOCK.LIST 0");
    let [lock] = list.items()[1].items() else { panic!("{list:?}") };
    assert_eq!(["held", "waiters"].map(|field| lock.field(field).int()), [0, 1]);
    assert_eq!(holder.run("LOCK.LIST 0 MATCH other").items()[1].items(), []);
}
