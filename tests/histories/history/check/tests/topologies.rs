//! What the checker excuses on each topology, and what it still catches there.

use super::*;
use crate::history::record::Topology;

fn rules(topology: Topology, mut history: HistoryBuilder) -> Vec<&'static str> {
    if let Record::Run(setup) = &mut history.0[0] {
        setup.topology = topology;
    }
    check(&history.0).0.iter().map(|violation| violation.rule).collect()
}

#[test]
fn fences_are_compared_where_keys_share_a_counter() {
    let falls = |topology, key| {
        let history = HistoryBuilder::new().granted("ann", 0, 1, 50, 9).granted("bob", 100, 101, 50, 5).on_key(key);
        rules(topology, history).contains(&"a fence did not grow")
    };
    assert!(falls(Topology::Sentinel, "l") && falls(Topology::Cluster, "l{k}") && falls(Topology::Quorum, KEY));
    assert!(!falls(Topology::Cluster, "l") && !falls(Topology::Quorum, "l"));
}

#[test]
fn a_failover_does_not_excuse_the_loss_of_a_confirmed_grant() {
    let history = |loss| {
        HistoryBuilder::new()
            .lost_with_node(loss, 0, 50)
            .granted("ann", 10, 11, 5000, 1)
            .granted("bob", 100, 101, 5000, 2)
    };
    assert_eq!(rules(Topology::Sentinel, history(Loss::Unconfirmed)), ["two holders"]);
    assert!(rules(Topology::Sentinel, history(Loss::Newest)).is_empty());
}

#[test]
fn a_quorum_keeps_order_too() {
    let history = HistoryBuilder::new().waited("ann", 1, (0, 10, 300), 2).waited("bob", 1, (50, 60, 200), 1);
    assert_eq!(rules(Topology::Quorum, history), ["passed in line"]);
}
