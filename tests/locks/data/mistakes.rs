//! Detection can mistake data for locks. Their values stay out of all records, and an operator can undo the mistake.

use super::recovery::restart_and_recover;
use super::*;

#[test]
fn a_forgotten_family_is_data_on_all_nodes_until_it_is_detected_again() {
    let mut fixture = two_nodes(DETECT);
    detect(&fixture.nodes, "reset:1", "reset:*");
    detect(&fixture.nodes, "order:1", "order:*");
    for (node, line) in [(0, set_nx("reset:2", "ann")), (1, set_nx("reset:3", "ann")), (1, set_nx("order:2", "ann"))] {
        assert_eq!(fixture.client(node).run(&line), ok());
    }
    fixture.client(1).run("LOCK.ACQUIRE reset:4 ann TTL 600000").int();
    let url = format!("redis://{}", fixture.nodes[0].addr());
    assert_eq!(run_lockgate(&["locks", "forget", "reset:*", "--connect", &url]), (true, "reset:*: forgotten\n".into()));
    assert!(!run_lockgate(&["locks", "forget", "reset:*", "--connect", &url]).0);
    let later = start_node(&fixture.server, DETECT);
    await_family(&later, "order:*");
    for node in fixture.nodes.iter().chain([&later]) {
        assert_eq!(
            (families(node), listed_keys(node)),
            (vec!["order:*".into()], vec!["order:2".into(), "reset:4".into()])
        );
    }
    assert_eq!(fixture.server.wire().run("EXISTS reset:2 reset:3"), Reply::Int(2));
    restart_and_recover(&mut fixture);
    let mut direct = fixture.server.wire();
    assert_eq!(["EXISTS reset:2 reset:3", "EXISTS order:2 reset:4"].map(|line| direct.run(line).int()), [0, 2]);
    detect(&fixture.nodes, "reset:5", "reset:*");
}

#[test]
fn a_new_rule_for_data_ends_the_locks_of_a_detected_family() {
    let mut fixture = two_nodes(DETECT);
    detect(&fixture.nodes, "reset:1", "reset:*");
    detect(&fixture.nodes, "order:1", "order:*");
    let mut client = fixture.client(0);
    for key in ["reset:2", "order:2"] {
        assert_eq!(client.run(&set_nx(key, "ann")), ok());
    }
    let rules = "[{ match = 'reset:*', data = true }, { match = '*', fair = true }]";
    assert_eq!(client.call(&["LOCK.CONFIG", "SETALL", "lock_keys", rules]), b"+OK\r\n");
    restart_and_recover(&mut fixture);
    assert_eq!(["EXISTS reset:2", "EXISTS order:2"].map(|line| fixture.server.wire().run(line).int()), [0, 1]);
}

#[test]
fn a_node_that_misses_the_message_forgets_too() {
    let server = RedisServer::start();
    server.wire().run("ACL SETUSER default resetchannels");
    let nodes = [(); 2].map(|()| start_node(&server, DETECT));
    detect(&nodes, "reset:1", "reset:*");
    assert_eq!(nodes[1].wire().run("LOCK.FORGET reset:*"), Reply::Int(1));
    eventually("the other node forgets", || families(&nodes[0]).is_empty().then_some(()));
    assert_eq!(server.wire().run("HEXISTS lockgate:detected family:0:reset:*"), Reply::Int(0));
}

#[test]
fn a_guessed_token_is_recorded_as_a_digest_and_found_by_its_value() {
    let server = RedisServer::start();
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("audit.jsonl");
    let config = format!(
        "log.level = 'debug'\naudit.file = '{}'\nlock_keys = [{{ match = 'job:*', fair = true }}, {{ match = '*', fair = true }}]",
        path.display()
    );
    let mut node = start_node(&server, &config);
    let mut client = node.wire();
    let mut subscriber = node.wire();
    subscriber.run("SUBSCRIBE lockgate:events");
    assert_eq!(client.run(&set_nx("reset:1", "secret1")), ok());
    release(&mut client, "reset:1", "secret1");
    assert_eq!(client.run(&set_nx("reset:2", "secret2")), ok());
    assert_eq!(client.run("LOCK.FORCE reset:2"), Reply::Int(1));
    assert_eq!(client.run(&set_nx("reset:5", "secret5")), ok());
    client.run(&format!("LOCK.TRANSFER reset:5 {} zed", token("secret5"))).int();
    assert_eq!(client.run(&format!("SET reset:3 {} NX PX 50", token("secret3"))), ok());
    assert_eq!(client.run(&set_nx("job:1", "named")), ok());
    client.run(&format!("LOCK.ACQUIRE reset:4 {}", token("stated1"))).int();
    client.run(&format!("LOCK.RELEASE reset:4 {}", token("stated1")));
    let mut events = String::new();
    while !events.contains("expired") || events.matches("stated1").count() < 2 {
        events += &subscriber.reply().items()[2].text();
    }
    node.terminate();
    node.exit();
    for record in [events, node.output(), std::fs::read_to_string(&path).unwrap()] {
        assert!(record.contains("sha256:") && !record.contains("secret1-") && !record.contains("secret2-"), "{record}");
        assert!(record.contains(&token("named")) && !record.contains("secret3-"), "{record}");
        assert!(!record.contains("secret5-"), "{record}");
    }

    let restarted = start_node(&server, &config);
    let mut client = restarted.wire3();
    let found = client.run(&format!("LOCK.HISTORY * GLOB OWNER {}", token("secret2")));
    let kinds: Vec<String> = found.items().iter().map(|event| event.field("event").text()).collect();
    assert_eq!(kinds[..2], ["forced", "acquired"]);
}
