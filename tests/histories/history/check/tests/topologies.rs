//! What the checker excuses on each topology, and what it still catches there.

use super::*;
use crate::history::record::Topology;

fn rules(topology: Topology, mut story: Story) -> Vec<&'static str> {
    if let Record::Run(setup) = &mut story.0[0] {
        setup.topology = topology;
    }
    check(&story.0).0.iter().map(|violation| violation.rule).collect()
}

#[test]
fn fences_are_compared_where_keys_share_a_counter() {
    let falls = |topology, key| {
        let story = Story::begins().granted("ann", 0, 1, 50, 9).granted("bob", 100, 101, 50, 5).at(key);
        rules(topology, story).contains(&"a fence did not grow")
    };
    assert!(falls(Topology::Sentinel, "l") && falls(Topology::Cluster, "l{k}") && falls(Topology::Quorum, KEY));
    assert!(!falls(Topology::Cluster, "l") && !falls(Topology::Quorum, "l"));
}

#[test]
fn a_failover_does_not_excuse_the_loss_of_a_confirmed_grant() {
    let story =
        |loss| Story::begins().lost(loss, 0, 50).granted("ann", 10, 11, 5000, 1).granted("bob", 100, 101, 5000, 2);
    assert_eq!(rules(Topology::Sentinel, story(Loss::Unconfirmed)), ["two holders"]);
    assert!(rules(Topology::Sentinel, story(Loss::Newest)).is_empty());
}

#[test]
fn a_quorum_keeps_order_within_a_node() {
    let story = Story::begins().waited("ann", 1, (0, 10, 300), 2).waited("bob", 1, (50, 60, 200), 1);
    assert_eq!(rules(Topology::Quorum, story), ["passed in line"]);
}
