//! The end of a library's lock reaches everything that its grant reached.

use lockgate_testkit::Quorum;

use super::*;

/// The start of what `sha256sum` prints for their tokens.
const DIGEST_OF_FIRST: &str = "sha256:04e08273cd90";
const DIGEST_OF_ANN: &str = "sha256:4aebd70d3e94";

fn subscribe(node: &Lockgate) -> Wire {
    let mut listener = node.wire();
    listener.run("SUBSCRIBE lockgate:events");
    listener
}

/// The next event with this name about `key`.
fn next_event(listener: &mut Wire, name: &str, key: &str) -> serde_json::Value {
    loop {
        let event: serde_json::Value = serde_json::from_str(&listener.reply().items()[2].text()).unwrap();
        if event["event"] == name && event["key"] == key {
            return event;
        }
    }
}

fn sum_stat(nodes: &[Lockgate], read: impl Fn(&Reply) -> Reply) -> i64 {
    nodes.iter().map(|node| read(&node.wire().run("LOCK.STATS")).int()).sum()
}

#[test]
fn every_way_to_release_is_reported_once() {
    let fixture = two_nodes(DETECT);
    let mut listener = subscribe(&fixture.nodes[0]);
    fixture.client(1).acquires("probe", "ann");
    next_event(&mut listener, "acquired", "probe");
    fixture.client(1).releases("probe", "ann");
    detect(&fixture.nodes, "order:0", "order:*");
    assert_eq!(next_event(&mut listener, "released", "order:0")["owner"], DIGEST_OF_FIRST);

    let ways: [fn(&mut Wire, &str); 3] = [
        |client, key| release(client, key, "ann"),
        |client, key| assert_eq!(client.run(&format!("DEL {key}")), Reply::Int(1)),
        |client, key| ["MULTI", &format!("UNLINK {key}"), "EXEC"].iter().for_each(|line| _ = client.run(line)),
    ];
    for (number, (way, node)) in ways.iter().flat_map(|way| [(way, 0), (way, 1)]).enumerate() {
        let key = format!("order:{}", number + 1);
        assert_eq!(fixture.client(0).run(&set_nx(&key, "ann")), ok());
        way(&mut fixture.client(node), &key);
        let event = next_event(&mut listener, "released", &key);
        assert!(event["owner"] == DIGEST_OF_ANN && event["held_ms"].is_number(), "{event}");
        let history = fixture.client(node).run(&format!("LOCK.HISTORY {key}"));
        let mut events: Vec<String> = history.items().iter().map(|event| event.field("event").text()).collect();
        events.sort();
        assert_eq!(events, ["acquired", "released"]);
    }
    assert_eq!(sum_stat(&fixture.nodes, |stats| stats.field("active_locks")), 0);
    assert_eq!(sum_stat(&fixture.nodes, |stats| stats.field("released")), 8);
    assert_eq!(sum_stat(&fixture.nodes, |stats| stats.field("hold_ms").field("count")), 8);
}

#[test]
fn a_release_is_reported_without_recovery_and_on_a_quorum() {
    let server = RedisServer::start();
    let quorum = Quorum::start();
    for node in [&start_node(&server, "failover.reclaim = false\n"), &quorum.lockgate] {
        let mut listener = subscribe(node);
        let mut client = node.wire();
        assert_eq!(client.run(&set_nx("lock:1", "ann")), ok());
        release(&mut client, "lock:1", "ann");
        assert_eq!(next_event(&mut listener, "released", "lock:1")["owner"], token("ann"));
        assert_eq!(client.run("LOCK.STATS").field("active_locks"), Reply::Int(0));
    }
}
