//! `lockgate locks profile`, and the search of `lockgate locks history`.

use super::stdout_of;
use super::through_node::through;
use lockgate_testkit::{Fixture, Reply, eventually};
use serde_json::{Value, json};

#[test]
fn the_profile_ranks_the_families_and_names_their_busiest_keys() {
    let fixture = Fixture::new();
    let mut ann = fixture.client();
    for key in ["orders:1001", "orders:1002", "orders:1002", "deploy"] {
        ann.acquires(key, "ann");
        ann.releases(key, "ann");
    }
    let profile = |flags: &[&str]| {
        stdout_of(&through(fixture.lockgate.addr(), &[&["profile", "--by", "grants"], flags].concat()))
    };
    let families = eventually("the grants are counted", || {
        Some(serde_json::from_str::<Value>(&profile(&["--json"])).unwrap())
            .filter(|families| families[1]["grants"] == 1)
    });
    assert_eq!(families[0]["hottest"], json!(["orders:1002", "orders:1001"]), "{families}");
    let table = profile(&["--count", "1"]);
    let rows: Vec<Vec<&str>> = table.lines().map(|line| line.split_whitespace().collect()).collect();
    assert_eq!((rows.len(), rows[1].len(), rows[1][1], rows[1][11]), (2, 12, "3", "orders:1002"), "{table}");
}

#[test]
fn an_overlap_is_found_by_pattern_owner_and_time_and_names_both_holders() {
    let fixture = Fixture::new();
    let node = fixture.lockgate.addr();
    let mut ann = fixture.client();
    let mut bob = fixture.client();
    bob.run("CLIENT SETNAME shop");
    ann.acquires("deploy", "ann");
    ann.run("LOCK.ACQUIRE orders:1 ann TTL 50").int();
    bob.run("LOCK.ACQUIRE orders:1 bob TTL 600000 WAIT 600000").int();
    assert_eq!(ann.run("LOCK.RELEASE orders:1 ann"), Reply::Int(0));
    let history = |flags: &[&str]| stdout_of(&through(node, &[&["history"], flags].concat()));
    let overlap = eventually("the overlap is recorded", || {
        history(&["--match", "orders:*"]).lines().find(|line| line.contains("overlap")).map(str::to_owned)
    });
    for part in ["orders:1", "ann", &ann.local_addr().to_string(), &format!("bob from shop ({})", bob.local_addr())] {
        assert!(overlap.contains(part), "{part} in {overlap}");
    }
    assert!(!history(&["--match", "orders:*"]).contains("deploy"));
    assert!(!history(&["--owner", "bob"]).contains("deploy"));
    assert!(history(&["--owner", "ann", "--since", "1h"]).contains("deploy"));
    assert!(!history(&["deploy", "--until", "1h"]).contains("acquired"));
    let profile = stdout_of(&through(node, &["profile"]));
    for part in ["1 hold went on beside the next holder", "\n  orders:1: ann from ", "late, beside bob from shop"] {
        assert!(profile.contains(part), "{part} in {profile}");
    }
    for wrong in [&[][..], &["k", "--match", "*"], &["--since", "soon"], &["--since", "1h", "--until", "2h"]] {
        assert_eq!(through(node, &[&["history"], wrong].concat()).status.code(), Some(2), "{wrong:?}");
    }
}
