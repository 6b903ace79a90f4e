//! `LOCK.PROFILE`, overruns, and searches of `LOCK.HISTORY`.

use lockgate_testkit::{Reply, eventually};

use super::set_nx::RELEASE_SCRIPT;
use crate::client::Client;
use crate::exclusions::END_OF_LIBRARY_LOCKS;
use crate::fixture::Fixture;

/// Gives a case nodes of its own, whose profile has no families of other cases.
const OWN_NODES: &str = "history.memory = '8mb'";

cases! {
    the_profile_sums_a_family_over_all_nodes.alone().with_config(OWN_NODES),
    the_profile_has_the_locks_of_libraries.alone().with_config(OWN_NODES),
    // A node asks its peers about few late calls a second. Other cases must not use up those questions.
    a_late_release_while_another_holds_the_lock_is_an_overlap.alone(),
    a_late_extension_on_another_node_is_an_overrun.alone(),
    a_late_release_of_a_library_is_an_overlap.alone().except(END_OF_LIBRARY_LOCKS),
    the_history_is_searched_by_pattern_owner_and_time,
}

/// The family whose busiest key is `key`.
fn family_of(client: &mut Client, key: &str) -> Reply {
    let families = client.run("LOCK.PROFILE COUNT 100 BY GRANTS");
    let has_key = |family: &&Reply| family.field("hottest").items()[0] == Reply::bulk(key);
    families.items().iter().find(has_key).unwrap_or_else(|| panic!("{families:?}")).clone()
}

fn await_event(client: &mut Client, key: &str, name: &str) -> Reply {
    eventually("the event is recorded", || {
        let history = client.run(&format!("LOCK.HISTORY {key}"));
        history.items().iter().find(|event| event.field("event").text() == name).cloned()
    })
}

fn address(client: &Client) -> Reply {
    Reply::bulk(client.local_addr().to_string())
}

fn the_profile_sums_a_family_over_all_nodes(fixture: &Fixture) {
    let [mut ann, mut bob] = fixture.nodes().map(|node| node.client());
    for (client, key) in [(&mut ann, "order:1:pay"), (&mut bob, "order:22:pay")] {
        client.acquires(key, "first");
        client.releases(key, "first");
    }
    ann.acquires("order:22:pay", "ann");
    assert_eq!(bob.run("LOCK.ACQUIRE order:22:pay bob WAIT 50"), Reply::Nil);
    let mut cat = fixture.node(1).enqueue("order:22:pay", "cat", "");
    ann.releases("order:22:pay", "ann");
    cat.expect_grant();
    for client in [&mut ann, &mut bob] {
        let family = family_of(client, "order:22:pay");
        assert!(family.field("pattern").text().starts_with("order:*:pay"), "{family:?}");
        let counts = ["grants", "contended", "timeouts", "overruns"].map(|name| family.field(name).int());
        assert_eq!(counts, [4, 1, 1, 0], "{family:?}");
        assert!(["waited", "held", "hold_p99"].iter().all(|name| family.field(name).int() >= 45), "{family:?}");
        assert_eq!(family.field("hottest_grants").items(), [Reply::Int(3), Reply::Int(1)]);
    }
    assert!(ann.run("LOCK.PROFILE BY COLOUR").is_error("ERR BY takes"));
}

fn the_profile_has_the_locks_of_libraries(fixture: &Fixture) {
    for mut client in fixture.nodes().map(|node| node.client()) {
        assert_ne!(client.run("SET lock:7:job a NX PX 60000"), Reply::Nil);
        assert_eq!(client.run("SET lock:7:job b NX PX 60000"), Reply::Nil);
        assert_eq!(client.run_args(&["EVAL", RELEASE_SCRIPT, "1", "lock:7:job", "a"]), Reply::Int(1));
    }
    let family = family_of(&mut fixture.client(), "lock:7:job");
    assert_eq!(["grants", "refused"].map(|name| family.field(name).int()), [2, 2], "{family:?}");
}

fn a_late_release_while_another_holds_the_lock_is_an_overlap(fixture: &Fixture) {
    let [mut ann, mut bob] = fixture.nodes().map(|node| node.client());
    bob.run("CLIENT SETNAME second");
    ann.run("LOCK.ACQUIRE k ann TTL 400");
    bob.run("LOCK.ACQUIRE k bob TTL 60000 WAIT 60000");
    assert_eq!(ann.run("LOCK.RELEASE k ann"), Reply::Int(0));
    let event = await_event(&mut bob, "k", "overlap");
    let fields = ["owner", "client", "other_owner", "other_client", "other_client_name"].map(|name| event.field(name));
    assert_eq!(fields, [Reply::bulk("ann"), address(&ann), Reply::bulk("bob"), address(&bob), Reply::bulk("second")]);
    let families = bob.run("LOCK.PROFILE COUNT 1000 BY OVERRUNS");
    let mut overlaps = families.items().iter().flat_map(|family| family.field("latest_overlaps").items().to_vec());
    let overlap = overlaps.find(|overlap| overlap.field("key") == Reply::bulk("k")).unwrap();
    for name in ["at", "ms", "owner", "client", "other_owner", "other_client", "other_client_name"] {
        assert_eq!(overlap.field(name), event.field(name), "{name}");
    }
}

fn a_late_extension_on_another_node_is_an_overrun(fixture: &Fixture) {
    let [mut ann, mut elsewhere] = fixture.nodes().map(|node| node.client());
    ann.run("LOCK.ACQUIRE k ann TTL 400");
    await_event(&mut ann, "k", "expired");
    elsewhere.run("LOCK.RELEASE k stranger");
    elsewhere.run("LOCK.EXTEND k ann 60000");
    assert_eq!(await_event(&mut ann, "k", "overrun").field("owner"), Reply::bulk("ann"));
    assert_eq!(ann.run("LOCK.HISTORY k").items().len(), 3, "who never had the lock has no overrun");
}

fn a_late_release_of_a_library_is_an_overlap(fixture: &Fixture) {
    let [mut ann, mut bob] = fixture.nodes().map(|node| node.client());
    // The first lease of a node can end while the node announces it.
    eventually("the lock is granted", || (!ann.run("SET lock:1 a NX PX 50").is_error("UNAVAILABLE")).then_some(()));
    eventually("the lease ends", || (bob.run("SET lock:1 b NX PX 60000") != Reply::Nil).then_some(()));
    assert_eq!(ann.run_args(&["EVAL", RELEASE_SCRIPT, "1", "lock:1", "a"]), Reply::Int(0));
    let event = await_event(&mut bob, "lock:1", "overlap");
    let fields = ["owner", "client", "other_owner", "other_client"].map(|name| event.field(name));
    assert_eq!(fields, [Reply::bulk("a"), address(&ann), Reply::bulk("b"), address(&bob)]);
}

fn the_history_is_searched_by_pattern_owner_and_time(fixture: &Fixture) {
    let [mut ann, mut bob] = fixture.nodes().map(|node| node.client());
    ann.acquires("job:1", "ann");
    ann.acquires("other", "ann");
    // The wait puts the later grants into another millisecond.
    bob.run("LOCK.ACQUIRE other cat WAIT 20");
    bob.acquires("job:2", "bob");
    let first_at = ann.run("LOCK.HISTORY job:1").items()[0].field("at").int();
    let mut search = |options: &str| {
        let events = ann.run(&format!("LOCK.HISTORY job:* GLOB {options}"));
        let keys = events.items().iter().map(|event| event.field("key")).filter(|key| *key != Reply::Nil);
        Vec::from_iter(keys.map(|key| key.text()))
    };
    assert_eq!(search(""), ["job:2", "job:1"]);
    assert_eq!(search("COUNT 1"), ["job:2"]);
    assert_eq!(search("OWNER ann"), ["job:1"]);
    assert_eq!(search(&format!("SINCE {}", first_at + 10)), ["job:2", "job:1"], "the first hold still went on");
    assert_eq!(search(&format!("SINCE {0} UNTIL {0}", first_at + 10)), ["job:1"]);
    assert_eq!(search(&format!("SINCE {} OWNER bob", first_at + 10)), ["job:2"]);
    assert_eq!(search(&format!("UNTIL {}", first_at + 10)), ["job:1"]);
    assert!(ann.run("LOCK.HISTORY k SINCE yesterday").is_error("ERR SINCE"));
}
